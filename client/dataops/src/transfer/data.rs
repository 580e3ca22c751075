//! The copy of one file's data between this machine and the cluster, without its holes.

use std::io::{self, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use weft_client::fs::Fs;
use weft_client::{Download, SetAttr, local_tree};

use super::Observer;
use super::local::LocalFile;
use crate::error::{At, Result};

const PIECE_BYTES: usize = 1 << 20;

pub(super) enum Reader {
    Stream(Box<dyn AsyncRead + Send + Unpin>),
    Local(Box<LocalFile>),
    /// Reads the `size` bytes that the file had when it was opened.
    Cluster {
        file: weft_client::File,
        size: u64,
        download: Box<Download>,
    },
}

pub(super) enum Writer {
    Local { file: tokio::fs::File, position: u64, path: PathBuf, mode: u16 },
    Cluster(weft_client::File),
}

/// A file that is being copied, with the paths that its errors name.
pub(super) struct FileCopy<'a> {
    pub(super) reader: Reader,
    pub(super) from: &'a Path,
    pub(super) writer: Writer,
    pub(super) to: &'a Path,
}

impl FileCopy<'_> {
    /// Copies the data, sets the times, closes both files, and returns the size.
    pub(super) async fn run(mut self, fs: &Fs, times: Option<SetAttr>, observer: &dyn Observer) -> Result<u64> {
        let mut offset = 0;
        let mut written_to = 0;
        let size = 'ranges: loop {
            let Some(data) = self.reader.next_data(offset, self.from).await? else {
                // The file may end in a hole.
                break self.reader.size(self.from).await?.max(offset);
            };
            observer.advance(data.start - offset);
            offset = data.start;

            while offset < data.end {
                let len = (data.end - offset).min(PIECE_BYTES as u64) as usize;
                let piece = self.reader.read(offset, len, self.from).await?;
                if piece.is_empty() {
                    // The end of a stream, or of a file that is shorter than it claims, as in /sys.
                    break 'ranges offset;
                }

                let len = piece.len() as u64;
                self.writer.write(offset, piece, self.to).await?;
                offset += len;
                written_to = offset;
                observer.advance(len);
            }
        };
        observer.advance(size - offset);

        match self.reader {
            Reader::Stream(_) => {}
            Reader::Local(file) => file.check_unchanged(size).await.at(self.from)?,
            Reader::Cluster { file, .. } => file.close().await.at(self.from)?,
        }
        self.writer.close((written_to < size).then_some(size), times, fs, self.to).await?;
        Ok(size)
    }
}

impl Reader {
    /// The next range at or after `offset` that is not a hole.
    async fn next_data(&mut self, offset: u64, path: &Path) -> Result<Option<Range<u64>>> {
        match self {
            Reader::Stream(_) => Ok(Some(offset..u64::MAX)),
            Reader::Local(file) => file.seek_data(offset).await.at(path),
            Reader::Cluster { size, .. } if offset == *size => Ok(None),
            Reader::Cluster { file, size, download } => {
                let start = file.seek_data(offset).await.at(path)?.unwrap_or(*size).min(*size);
                if start > offset {
                    download.confirm_hole(start - offset).await.at(path)?;
                }
                if start == *size {
                    return Ok(None);
                }
                Ok(Some(start..file.seek_hole(start).await.at(path)?.unwrap_or(start).min(*size)))
            }
        }
    }

    /// Up to `len` bytes. `offset` is where the last read ended, or where [`Reader::next_data`] found data.
    async fn read(&mut self, offset: u64, len: usize, path: &Path) -> Result<Bytes> {
        match self {
            Reader::Stream(stream) => read_piece(stream, len).await.at(path),
            Reader::Local(file) => file.read(offset, len).await.at(path),
            Reader::Cluster { file, download, .. } => {
                let piece = file.read_at(offset, len).await.at(path)?;
                download.confirm(std::slice::from_ref(&piece)).await.at(path)?;
                Ok(piece)
            }
        }
    }

    async fn size(&mut self, path: &Path) -> Result<u64> {
        match self {
            Reader::Stream(_) => Ok(0),
            Reader::Local(file) => file.size().await.at(path),
            Reader::Cluster { size, .. } => Ok(*size),
        }
    }
}

pub(super) async fn read_piece(source: impl AsyncRead + Unpin, len: usize) -> io::Result<Bytes> {
    let mut source = source.take(len as u64);
    let mut piece = BytesMut::with_capacity(len);
    while piece.len() < len && source.read_buf(&mut piece).await? > 0 {}

    // A short piece must not keep its whole buffer until the commit.
    Ok(if piece.len() < len / 2 { Bytes::copy_from_slice(&piece) } else { piece.freeze() })
}

impl Writer {
    /// Creates a file that only its owner can read until it is complete, and gets `mode` then.
    pub(super) fn local(path: &Path, mode: u16) -> io::Result<Writer> {
        let mut file = tokio::fs::File::from_std(local_tree::create_file(path, 0o600)?);
        file.set_max_buf_size(PIECE_BYTES);
        Ok(Writer::Local { file, position: 0, path: path.into(), mode })
    }

    async fn write(&mut self, offset: u64, piece: Bytes, shown: &Path) -> Result<()> {
        match self {
            Writer::Cluster(file) => file.write_at(offset, piece).await.at(shown),
            Writer::Local { file, position, .. } => {
                if *position != offset {
                    file.seek(SeekFrom::Start(offset)).await.at(shown)?;
                }
                *position = offset + piece.len() as u64;
                file.write_all(&piece).await.at(shown)
            }
        }
    }

    /// Extends the file to `size` with a hole, sets its times, and flushes it. `shown` is the name that it will get.
    async fn close(self, size: Option<u64>, times: Option<SetAttr>, fs: &Fs, shown: &Path) -> Result<()> {
        match self {
            Writer::Cluster(file) => {
                if let Some(size) = size {
                    file.truncate(size).await.at(shown)?;
                }
                if let Some(times) = times {
                    file.setattr(fs.cred(), times).await.at(shown)?;
                }
                file.close().await.at(shown)
            }
            Writer::Local { mut file, path, mode, .. } => {
                file.flush().await.at(shown)?;
                if let Some(size) = size {
                    file.set_len(size).await.at(shown)?;
                }
                let attributes = SetAttr { mode: Some(mode), ..times.unwrap_or_default() };
                local_tree::set_attributes(&path, &attributes).at(shown)?;

                // After a crash, the rename could otherwise leave an empty file in place of the old one.
                if shown.symlink_metadata().is_ok_and(|replaced| replaced.is_file()) {
                    file.sync_all().await.at(shown)?;
                }
                Ok(())
            }
        }
    }
}
