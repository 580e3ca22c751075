//! Stages an incoming Raft snapshot as small files in a directory of its group. Only a complete snapshot replaces the
//! records, so a sender that fails midway does no harm.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::raft::codec::{self, SnapshotEnd, SnapshotPiece};
use crate::env::Disk;

/// A snapshot being received.
pub(crate) struct SpoolWriter {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The checksum of each piece.
    pieces: Vec<u32>,
    records: u64,
    sum: crc32fast::Hasher,
}

impl SpoolWriter {
    /// Starts an empty spool in `dir`, removing any previous contents.
    ///
    /// # Errors
    /// The disk failed.
    pub(crate) async fn begin(disk: Arc<dyn Disk>, dir: PathBuf) -> io::Result<SpoolWriter> {
        clear(&*disk, &dir).await?;
        disk.make_folder(&dir).await?;
        Ok(SpoolWriter { disk, dir, pieces: Vec::new(), records: 0, sum: crc32fast::Hasher::new() })
    }

    /// Stores the next encoded piece.
    ///
    /// # Errors
    /// It is malformed, or the disk failed.
    pub(crate) async fn add(&mut self, body: Bytes) -> io::Result<()> {
        let piece: SnapshotPiece = codec::decode(body.clone())?;
        self.records += piece.records.len() as u64;
        self.sum.update(&body);

        let path = piece_path(&self.dir, self.pieces.len() as u64);
        self.pieces.push(crc32fast::hash(&body));
        // No spool is used after a crash. Its first piece only explains why the records are missing.
        match self.pieces.len() {
            1 => self.disk.write_small(&path, &body).await?,
            _ => self.disk.write_scratch(&path, vec![body]).await?,
        }
        Ok(())
    }

    /// Completes the snapshot, verifying it against the sender's record count and checksum.
    ///
    /// # Errors
    /// They do not match.
    pub(crate) fn finish(self, end: SnapshotEnd) -> io::Result<Spool> {
        if end.records != self.records || end.sum != self.sum.finalize() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the received snapshot does not match its record count or checksum",
            ));
        }
        Ok(Spool { disk: self.disk, dir: self.dir, pieces: self.pieces })
    }
}

/// A completely received snapshot.
pub(crate) struct Spool {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The checksum of each piece.
    pieces: Vec<u32>,
}

impl Spool {
    /// Number of pieces.
    pub(crate) fn pieces(&self) -> u64 {
        self.pieces.len() as u64
    }

    /// The records of a piece.
    ///
    /// # Errors
    /// The disk failed, or the piece is corrupt.
    pub(crate) async fn read(&self, at: u64) -> io::Result<Vec<(Bytes, Bytes)>> {
        let body = self.disk.read_small(&piece_path(&self.dir, at)).await?;
        if self.pieces.get(at as usize) != Some(&crc32fast::hash(&body)) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("piece {at} of the snapshot is corrupt")));
        }

        let piece: SnapshotPiece = codec::decode(body)?;
        Ok(piece.records)
    }

    /// Deletes the spool's files.
    pub(crate) async fn remove(self) {
        if let Err(error) = clear(&*self.disk, &self.dir).await {
            tracing::warn!(%error, folder = %self.dir.display(), "failed to delete the files of an installed snapshot");
        }
    }
}

/// Deletes the files of a spool, such as those left by a crash. Returns whether there were any.
///
/// # Errors
/// The disk failed.
pub(crate) async fn clear(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    let names = disk.list(dir).await?;
    let Some((last, others)) = names.split_last() else { return Ok(false) };
    for name in others {
        disk.remove_scratch(&dir.join(name)).await?;
    }

    // This flushes the directory.
    disk.remove(&dir.join(last)).await?;
    Ok(true)
}

fn piece_path(dir: &Path, at: u64) -> PathBuf {
    dir.join(format!("{at:08}"))
}
