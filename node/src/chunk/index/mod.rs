//! The chunk index: maps each chunk to its location. It can always be rebuilt from the segments.

mod encoding;
mod growing;
pub mod memory;
pub mod sled;
mod tables;

use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use weft_core::ids::{ChunkId, PgId, SpaceId};

pub use self::growing::GrowingIndexes;
pub use self::memory::MemoryIndexes;
pub use self::sled::SledIndexes;
pub use crate::deprecated::chunk_index::*;

/// Key of a chunk on a server. Ordered by placement group first, so that a group's chunks are adjacent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkKey {
    /// The chunk's placement group, which never changes.
    pub pg: PgId,
    /// The space that the chunk belongs to.
    pub space: SpaceId,
    /// The chunk id.
    pub chunk: ChunkId,
}

/// Location of a chunk on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkLocation {
    /// Segment number.
    pub segment: u64,
    /// Offset of the chunk's record in the segment.
    pub offset: u64,
    /// Chunk length in bytes.
    pub len: u32,
}

/// The index's checkpoint for a segment: all records below `offset` are reflected in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentCheckpoint {
    /// Segment number.
    pub segment: u64,
    /// The segment generation that the checkpoint applies to.
    pub generation: u64,
    /// First byte that is not covered.
    pub offset: u64,
}

/// The number of a page of the store's manifest and its contents, or `None` to remove it.
pub type ManifestPage = (u64, Option<Vec<u8>>);

/// The index could not be read or written. It is discarded and rebuilt from the segments at the next startup.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("chunk index: {0}")]
pub struct IndexError(pub String);

impl IndexError {
    /// The index's disk has no space for a commit. The index is intact, and `persist` can be repeated.
    pub fn full() -> IndexError {
        IndexError("its disk is full; free some space there, or set `chunks.index_dir` to another disk".into())
    }
}

/// The index of one chunk store. Writes need not be durable immediately: the index keeps a checkpoint for each segment,
/// and startup replays the records past it. A crash may lose only whole batches, newest first.
pub trait ChunkIndex: Send + Sync + 'static {
    /// Looks up a chunk's location.
    ///
    /// # Errors
    /// The index is corrupt.
    fn get(&self, key: ChunkKey) -> Result<Option<ChunkLocation>, IndexError>;

    /// Applies inserts, removals and segment checkpoints in one atomic batch.
    ///
    /// # Errors
    /// The index is corrupt or its disk failed.
    fn write(
        &self,
        changes: &[(ChunkKey, Option<ChunkLocation>)],
        covered: &[SegmentCheckpoint],
    ) -> Result<(), IndexError>;

    /// Drops the checkpoint of a segment that was recycled or removed.
    ///
    /// # Errors
    /// The index is corrupt or its disk failed.
    fn forget(&self, segment: u64) -> Result<(), IndexError>;

    /// The checkpoints of all segments.
    ///
    /// # Errors
    /// The index is corrupt.
    fn covered(&self) -> Result<Vec<SegmentCheckpoint>, IndexError>;

    /// Lists up to `limit` chunks of a placement group in key order, starting after `after`.
    ///
    /// # Errors
    /// The index is corrupt.
    fn list(
        &self,
        pg: PgId,
        after: Option<(SpaceId, ChunkId)>,
        limit: usize,
    ) -> Result<Vec<(ChunkKey, ChunkLocation)>, IndexError>;

    /// Calls `each` for every chunk, verifying every value.
    ///
    /// # Errors
    /// The index is corrupt.
    fn scan(&self, each: &mut dyn FnMut(ChunkKey, ChunkLocation)) -> Result<(), IndexError>;

    /// Makes all earlier writes durable; with a manifest, those up to the last [`stage`](Self::stage).
    ///
    /// # Errors
    /// The disk failed.
    fn persist(&self) -> Result<(), IndexError>;

    /// [`persist`](Self::persist), without blocking the runtime.
    fn persist_apart(self: Arc<Self>) -> BoxFuture<'static, Result<(), IndexError>> {
        Box::pin(async move { self.persist() })
    }

    /// The checkpoint of one segment.
    ///
    /// # Errors
    /// The index is corrupt.
    fn checkpoint(&self, segment: u64) -> Result<Option<SegmentCheckpoint>, IndexError> {
        Ok(self.covered()?.into_iter().find(|covered| covered.segment == segment))
    }

    /// Whether a store of this size should keep a manifest in the index. Always true once it has one.
    ///
    /// Such an index is not scanned at startup, so it must promise more. It reopens exactly as it was at a call of
    /// [`stage`](Self::stage), and it reports damage as an error, never as an absent chunk.
    fn takes_manifest(&self, _segments: usize, _chunks: u64) -> bool {
        false
    }

    /// Changes pages of the manifest, in order, and fixes the state that the next `persist` writes. Does no I/O.
    fn stage(&self, _pages: Vec<ManifestPage>) {}

    /// Calls `each` for the pages of the manifest, in order.
    ///
    /// # Errors
    /// The index is corrupt.
    fn manifest(&self, _each: &mut dyn FnMut(u64, &[u8])) -> Result<(), IndexError> {
        Ok(())
    }
}

/// Opens chunk indexes.
#[async_trait::async_trait]
pub trait ChunkIndexes: Send + Sync + 'static {
    /// Opens or creates the index in `dir`, relative to the node's data directory.
    ///
    /// # Errors
    /// The index is corrupt and must be wiped.
    async fn open(&self, dir: &Path) -> Result<Arc<dyn ChunkIndex>, IndexError>;

    /// Deletes the index, which must not be open.
    ///
    /// # Errors
    /// The disk failed.
    async fn wipe(&self, dir: &Path) -> Result<(), IndexError>;
}

#[cfg(test)]
mod tests;
