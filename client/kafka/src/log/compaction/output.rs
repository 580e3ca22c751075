//! A segment that is being written by compaction. It has no name, so the cluster reclaims it after a kill.

use bytes::BytesMut;
use weft_client::{File, FileMetadata, Source};
use weft_core::limits::MAX_INLINE;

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
    pub(super) source: Source,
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

    /// A small segment is created in the step that replaces the old one, by which time the old checkpoint has made room.
    pub(super) async fn finish(mut self) -> Result<Content> {
        let metadata = FileMetadata::default();
        if self.index.size <= MAX_INLINE.into() {
            let source = Source::Inline { data: self.buffer.freeze(), mode: self.mode, metadata };
            return Ok(Content { source, index: self.index, _file: None });
        }

        let file = self.flush().await?;
        file.sync().await?;
        Ok(Content { source: Source::Unnamed { ino: file.ino(), metadata }, index: self.index, _file: Some(file) })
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
