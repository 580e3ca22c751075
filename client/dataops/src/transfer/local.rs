//! Reads a local file, and notices if a writer has changed what was read. Appending to it is allowed, as for a log.

use std::fs::Metadata;
use std::io::{self, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use bytes::Bytes;
use rustix::io::Errno;
use tokio::io::AsyncSeekExt;

use super::data::read_piece;
use crate::error::{At, Result, blocking};

pub(super) struct LocalFile {
    file: tokio::fs::File,
    at_open: Metadata,
    pieces: Vec<Piece>,
}

/// A range that has been read.
struct Piece {
    offset: u64,
    len: usize,
    checksum: u32,
}

impl LocalFile {
    pub(super) async fn open(path: &Path) -> Result<LocalFile> {
        let path = path.to_path_buf();
        blocking(move || {
            let file = std::fs::File::open(&path).at(&path)?;
            let at_open = file.metadata().at(&path)?;
            Ok(LocalFile { file: file.into(), at_open, pieces: Vec::new() })
        })
        .await
    }

    /// Moves to the next data, and returns its range. A file without holes is read to its end, whatever size it claims.
    pub(super) async fn seek_data(&mut self, offset: u64) -> io::Result<Option<Range<u64>>> {
        if self.at_open.blocks() * 512 >= self.at_open.len() {
            return Ok(Some(offset..u64::MAX));
        }

        let start = match rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => return Ok(None),
            // Its file system does not report holes.
            Err(_) if offset == 0 => return Ok(Some(0..u64::MAX)),
            start => start?,
        };
        let end = rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Hole(start))?;

        self.file.seek(SeekFrom::Start(start)).await?;
        Ok(Some(start..end))
    }

    /// Up to `len` bytes from the current position, which is `offset`.
    pub(super) async fn read(&mut self, offset: u64, len: usize) -> io::Result<Bytes> {
        let data = read_piece(&mut self.file, len).await?;
        self.pieces.push(Piece { offset, len: data.len(), checksum: crc32fast::hash(&data) });
        Ok(data)
    }

    pub(super) async fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata().await?.len())
    }

    /// Fails unless the file still begins with the `size` bytes that were read or skipped as holes. Only a file that was
    /// written to is read again.
    pub(super) async fn check_unchanged(mut self, size: u64) -> io::Result<()> {
        let changed = || io::Error::other("it changed while it was being read: wait for its writer, and retry");
        let now = self.file.metadata().await?;
        if now.len() < self.at_open.len() {
            return Err(changed());
        }
        if now.len() == self.at_open.len() && now.modified()? == self.at_open.modified()? {
            return Ok(());
        }

        let mut checked = 0;
        for piece in &self.pieces {
            if self.has_data(checked..piece.offset)? {
                return Err(changed());
            }

            self.file.seek(SeekFrom::Start(piece.offset)).await?;
            if crc32fast::hash(&read_piece(&mut self.file, piece.len).await?) != piece.checksum {
                return Err(changed());
            }
            checked = piece.offset + piece.len as u64;
        }
        if self.has_data(checked..size)? { Err(changed()) } else { Ok(()) }
    }

    fn has_data(&self, range: Range<u64>) -> io::Result<bool> {
        if range.is_empty() {
            return Ok(false);
        }

        match rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Data(range.start)) {
            Err(Errno::NXIO) => Ok(false),
            start => Ok(start? < range.end),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::time::UNIX_EPOCH;

    use super::*;

    #[tokio::test]
    async fn only_appends_may_happen_during_a_read() {
        for (later, is_valid) in [("one", true), ("one two", true), ("two", false), ("two one", false), ("o", false)] {
            let source = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&source, "one").unwrap();
            source.as_file().set_modified(UNIX_EPOCH).unwrap();

            let mut file = LocalFile::open(source.path()).await.unwrap();
            assert_eq!(file.read(0, 100).await.unwrap(), "one");
            std::fs::write(&source, later).unwrap();
            assert_eq!(file.check_unchanged(3).await.is_ok(), is_valid, "{later}");
        }
    }

    #[tokio::test]
    async fn a_write_to_a_skipped_hole_is_a_change() {
        const MIB: u64 = 1 << 20;
        for (offset, is_valid) in [(0, false), (7 * MIB, false), (8 * MIB, true)] {
            let source = tempfile::NamedTempFile::new().unwrap();
            let writer = source.as_file();
            writer.set_len(8 * MIB).unwrap();
            writer.write_all_at(b"data", 4 * MIB).unwrap();
            writer.set_modified(UNIX_EPOCH).unwrap();

            let mut file = LocalFile::open(source.path()).await.unwrap();
            let data = file.seek_data(0).await.unwrap().unwrap();
            file.read(data.start, (data.end.min(8 * MIB) - data.start) as usize).await.unwrap();
            writer.write_all_at(b"late", offset).unwrap();
            assert_eq!(file.check_unchanged(8 * MIB).await.is_ok(), is_valid, "{offset}");
        }
    }
}
