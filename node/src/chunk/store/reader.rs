//! Reading an open chunk.
//!
//! Filling the page cache costs more than sending the data, and a scan reads each byte once. So a long range enters the
//! cache only when it is read for the second time.

use std::sync::Arc;

use bytes::Bytes;
use weft_core::checksum::first_bad_block;
use weft_core::ids::ClientId;
use weft_core::limits::BLOCK;
use weft_core::refusal::Refusal;

use super::{Inner, disk_failed};
use crate::chunk::format::head_len;
use crate::chunk::header_cache::ChunkHeader;
use crate::chunk::index::ChunkKey;
use crate::disk::MIN_DIRECT_BYTES;
use crate::env::{DiskFile, FileLocation};

/// An open chunk.
pub struct ChunkReader {
    pub(super) inner: Arc<Inner>,
    pub(super) key: ChunkKey,
    pub(super) head: Arc<ChunkHeader>,
    pub(super) file: Arc<dyn DiskFile>,
}

/// Whole blocks of a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocks {
    /// Offset within the chunk.
    pub offset: u32,
    /// The data.
    pub data: Bytes,
    /// Checksum of each block.
    pub sums: Vec<u32>,
}

/// Whether a read goes through the page cache.
#[derive(Clone, Copy)]
pub(super) enum Caching {
    Keep,
    Bypass,
}

impl Caching {
    pub(super) async fn read(self, file: &dyn DiskFile, offset: u64, len: usize) -> std::io::Result<Bytes> {
        match self {
            Caching::Keep => file.read(offset, len).await,
            Caching::Bypass => file.read_direct(offset, len).await,
        }
    }
}

impl ChunkReader {
    /// Chunk length in bytes.
    pub fn chunk_len(&self) -> u32 {
        self.head.place.len
    }

    /// The chunk's key.
    pub fn key(&self) -> ChunkKey {
        self.key
    }

    /// The client whose session uploaded the chunk.
    pub fn uploader(&self) -> ClientId {
        self.head.uploader
    }

    /// For short-circuit reads by other local processes: the segment file, the offset of the chunk's data in it, and
    /// all block checksums.
    pub fn outside(&self) -> Option<(FileLocation, u64, Vec<u32>)> {
        let at = self.head.place.offset + head_len(self.head.place.len) as u64;
        Some((self.file.outside()?, at, self.head.sums.clone()))
    }

    /// Read-ahead hint for bytes `start..end`.
    pub fn will_read(&self, start: u32, end: u32) {
        let at = self.head.place.offset + head_len(self.head.place.len) as u64 + u64::from(start);
        self.file.will_read(at, u64::from(end.saturating_sub(start)));
    }

    /// Reads and verifies the whole blocks that cover bytes `start..end`. `end` is clamped to the chunk's length.
    ///
    /// # Errors
    /// The data is corrupt, or the disk fails.
    pub async fn read(&self, start: u32, end: u32) -> Result<Blocks, Refusal> {
        let is_repeated = self.head.reads.note(start);
        let is_short = u64::from(end.min(self.chunk_len()).saturating_sub(start)) < MIN_DIRECT_BYTES;
        let caching = if is_repeated || is_short { Caching::Keep } else { Caching::Bypass };
        self.read_blocks(start, end, caching).await
    }

    /// Like [`Self::read`], for a check of what the disk holds.
    pub(crate) async fn read_stored(&self, start: u32, end: u32) -> Result<Blocks, Refusal> {
        self.read_blocks(start, end, Caching::Bypass).await
    }

    async fn read_blocks(&self, start: u32, end: u32, caching: Caching) -> Result<Blocks, Refusal> {
        let place = self.head.place;
        let end = end.min(place.len);
        if start >= end {
            return Ok(Blocks { offset: start.min(place.len), data: Bytes::new(), sums: Vec::new() });
        }
        let first = start / BLOCK;
        let last = end.div_ceil(BLOCK);
        let offset = first * BLOCK;
        let end = (last * BLOCK).min(place.len);
        let at = place.offset + head_len(place.len) as u64 + u64::from(offset);

        let data = caching.read(&*self.file, at, (end - offset) as usize).await;
        let data = data.map_err(|error| disk_failed(&format!("read segment {}", place.segment), &error))?;

        let sums = self.head.sums.get(first as usize..last as usize).unwrap_or_default().to_vec();
        match first_bad_block(self.key.chunk, first, &data, &sums) {
            Some(block) => Err(self.inner.checksum_error(self.key, place, &format!("block {block}"))),
            None => Ok(Blocks { offset, data, sums }),
        }
    }
}
