//! Sends a fetch response without letting a consumer that does not read hold the gateway's memory.
//!
//! Java's consumer asks ahead, and reads the answer only in its next `poll()`. So once the socket stalls, the records are
//! dropped, and read from their files again piece by piece as it drains.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout, timeout_at};
use weft_client::File;

/// How long the memory is held for a socket that takes nothing, and for one that is slow.
const STALL: Duration = Duration::from_millis(25);
const PATIENCE: Duration = Duration::from_millis(500);
const PIECE_BYTES: usize = 128 << 10;

pub(crate) struct Answer {
    pub(super) frame: Bytes,
    /// In the order of the frame.
    pub(super) stored: Vec<Stored>,
    pub(super) memory: Option<OwnedSemaphorePermit>,
}

/// A range of the frame that is also in a file.
pub(super) struct Stored {
    pub(super) range: Range<usize>,
    pub(super) file: File,
    pub(super) position: u64,
}

enum Piece {
    Kept(Bytes),
    Dropped { file: File, position: u64, len: usize, crc: u32 },
}

impl Answer {
    /// Fails if the consumer takes nothing for `idle`.
    pub(crate) async fn send(self, output: &mut (impl AsyncWrite + Unpin), idle: Duration) -> io::Result<()> {
        let mut rest = self.frame.clone();
        let deadline = Instant::now() + PATIENCE;
        while rest.has_remaining()
            && let Ok(written) = timeout_at(deadline.min(Instant::now() + STALL), output.write_buf(&mut rest)).await
        {
            if written? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }

        let sent = self.frame.len() - rest.len();
        drop(rest);
        for piece in self.into_pieces(sent) {
            timeout(idle, output.write_all(&piece.read().await?)).await??;
        }
        timeout(idle, output.flush()).await?
    }

    /// The frame from `at` on.
    fn into_pieces(self, mut at: usize) -> Vec<Piece> {
        let kept = |range: Range<usize>| Piece::Kept(Bytes::copy_from_slice(&self.frame[range]));
        let mut pieces = Vec::new();
        for Stored { range, file, position } in &self.stored {
            if at < range.start {
                pieces.push(kept(at..range.start));
                at = range.start;
            }
            for data in self.frame.get(at..range.end).unwrap_or_default().chunks(PIECE_BYTES) {
                let position = position + (at - range.start) as u64;
                pieces.push(Piece::Dropped {
                    file: file.clone(),
                    position,
                    len: data.len(),
                    crc: crc32c::crc32c(data),
                });
                at += data.len();
            }
        }
        pieces.push(kept(at..self.frame.len()));

        drop(self.memory);
        pieces
    }
}

impl Piece {
    async fn read(self) -> io::Result<Bytes> {
        match self {
            Piece::Kept(data) => Ok(data),
            Piece::Dropped { file, position, len, crc } => {
                let data = file.read_at(position, len).await.map_err(io::Error::other)?;
                match data.len() == len && crc32c::crc32c(&data) == crc {
                    // A slice would keep a whole block of the cache alive.
                    true => Ok(Bytes::copy_from_slice(&data)),
                    false => Err(io::Error::other("the records were deleted before the consumer read them")),
                }
            }
        }
    }
}
