//! Chunk I/O. A chunk is uploaded once to a placement group, and read from the first replica that returns intact data,
//! or directly from a local node's disk.

mod cache;
mod disk_cache;
mod get;
mod local;
mod local_file;
mod put;
mod uncommitted;

use std::time::Duration;

use weft_core::ids::{ChunkId, PgId};

pub(crate) use cache::{CachedPiece, PIECE_BYTES, Pieces, ReadCache};
pub(crate) use disk_cache::DiskCache;
pub use disk_cache::DiskCacheUsage;
pub(crate) use local::LocalReads;
pub use local::allow_blocking;
pub(crate) use uncommitted::{StoredChunk, UncommittedChunks, UncommittedGuard};

/// Capability renewals before a rejection is returned to the caller. One may not be enough: a chunk server may not yet
/// know the key that signed the new capability.
const MAX_RENEWALS: u32 = 6;
/// Delay between renewals. Chunk servers receive new keys with their heartbeats.
const RENEWAL_DELAY: Duration = Duration::from_millis(500);

/// The location of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChunkLocation {
    pub(crate) chunk: ChunkId,
    pub(crate) pg: PgId,
    /// Chunk length in bytes.
    pub(crate) len: u32,
}
