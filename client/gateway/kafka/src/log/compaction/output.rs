//! A segment that is being written by compaction. It has no name, so the cluster reclaims it after a kill.

use bytes::{Bytes, BytesMut};
use weft_client::{File, FileMetadata, Source};
use weft_core::limits::{MAX_INLINE, MAX_XATTR_VALUE};

use crate::batch::Batch;
use crate::dir::Dir;
use crate::error::Result;
use crate::log::index::Index;

const WRITE_BYTES: usize = 1 << 20;

pub(super) struct Output<'a> {
    dir: &'a Dir,
    mode: u16,
    index: Index,
    buffer: BytesMut,
    file: Option<File>,
}

/// A durable segment without a name.
pub(super) struct Content {
    /// `None` if the quota had no room for it.
    pub(super) source: Option<Source>,
    /// Its bytes, if they are so few that they need no room.
    pub(super) small: Option<Bytes>,
    pub(super) index: Index,
    /// Keeps the source alive.
    _file: Option<File>,
}

impl Output<'_> {
    pub(super) fn new(dir: &Dir, base_offset: i64, mode: u16) -> Output<'_> {
        Output { dir, mode, index: Index::empty(base_offset), buffer: BytesMut::new(), file: None }
    }

    pub(super) async fn write(&mut self, batches: Vec<Batch>) -> Result<()> {
        for batch in batches {
            self.buffer.extend_from_slice(batch.bytes());
            self.index.push(&batch);
        }
        if self.buffer.len() >= WRITE_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    pub(super) async fn finish(mut self) -> Result<Content> {
        let small = (self.index.size <= MAX_XATTR_VALUE as u64).then(|| Bytes::copy_from_slice(&self.buffer));
        let source = match self.source().await {
            Err(error) if error.is_full() && small.is_some() => None,
            source => Some(source?),
        };
        Ok(Content { source, small, index: self.index, _file: self.file })
    }

    async fn source(&mut self) -> Result<Source> {
        let metadata = FileMetadata::default();
        if self.index.size <= MAX_INLINE.into() {
            return Ok(Source::Inline { data: self.buffer.split().freeze(), mode: self.mode, metadata });
        }

        let file = self.flush().await?;
        file.sync().await?;
        Ok(Source::Unnamed { ino: file.ino(), metadata })
    }

    async fn flush(&mut self) -> Result<File> {
        let file = match self.file.clone() {
            Some(file) => file,
            None => self.dir.volume.create_tmpfile(&self.dir.cred, self.dir.ino(), self.mode).await?.0,
        };
        self.file = Some(file.clone());

        let data = std::mem::take(&mut self.buffer).freeze();
        file.write_at(self.index.size - data.len() as u64, data).await?;
        Ok(file)
    }
}
