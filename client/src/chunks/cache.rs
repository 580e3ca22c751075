//! Readahead cache of chunk pieces. Chunks are immutable, so entries never need invalidation.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use weft_core::ids::{ChunkId, SpaceId};

use super::ChunkLocation;
use crate::buffers;
use crate::client::Shared;
use crate::error::{Error, Result};
use crate::pool::Pool;

/// Maximum length of a cached piece. Pieces are aligned to it within their chunk.
pub(crate) const PIECE_BYTES: u32 = 1 << 20;

/// A piece fetched longer ago than this may be evicted even if it was not read.
const EVICT_AFTER: Duration = Duration::from_secs(2);

/// One piece, cached or in flight.
pub(crate) struct CachedPiece {
    lo: u32,
    hi: u32,
    created: Instant,
    /// Set once the piece has been read to its end, which makes it evictable.
    consumed: AtomicBool,
    bytes: watch::Receiver<Option<Result<Vec<Bytes>>>>,
    task: AbortHandle,
}

impl Drop for CachedPiece {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl CachedPiece {
    /// Waits for the fetch and returns bytes `at..at + len` of the chunk, which must lie within the piece.
    pub(crate) async fn wait(&self, at: u32, len: u32) -> Result<Vec<Bytes>> {
        let mut bytes = self.bytes.clone();
        let found = match bytes.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(Ok(parts))) => Ok(buffers::slice(parts, (at - self.lo) as usize, len as usize)),
            Ok(Some(Err(error))) => Err(error.clone()),
            Ok(None) | Err(_) => Err(Error::Closed),
        };
        if found.is_ok() && at + len == self.hi {
            self.consumed.store(true, Ordering::Relaxed);
        }
        found
    }

    /// The exclusive end offset within the chunk.
    pub(crate) fn hi(&self) -> u32 {
        self.hi
    }
}

/// A client's access to the pieces of its pool. Their total is bounded in bytes.
pub(crate) struct ReadCache {
    limit: u64,
    pool: Arc<Pool>,
    /// Only the client that was allowed to fetch a piece finds it.
    owner: u64,
}

/// The cached pieces of all files of all clients in a pool.
#[derive(Default)]
pub(crate) struct Pieces {
    entries: Mutex<Entries>,
    owners: AtomicU64,
}

/// A chunk, for one owner.
type Owned = (u64, ChunkId);

#[derive(Default)]
struct Entries {
    cells: BTreeMap<(Owned, u32), Arc<CachedPiece>>,
    order: VecDeque<(Owned, u32)>,
    bytes: u64,
}

impl Entries {
    fn find(&self, chunk: Owned, at: u32) -> Option<Arc<CachedPiece>> {
        let (_, cell) = self.cells.range((chunk, 0)..=(chunk, at)).next_back()?;
        (at < cell.hi).then(|| cell.clone())
    }

    fn remove(&mut self, key: (Owned, u32)) {
        if let Some(cell) = self.cells.remove(&key) {
            self.bytes -= u64::from(cell.hi - cell.lo);
        }
    }

    /// Evicts consumed or expired pieces until `len` more bytes fit. Returns whether they do.
    fn evict_for(&mut self, len: u64, limit: u64) -> bool {
        let mut at = 0;
        while self.bytes + len > limit && at < self.order.len() {
            let key = self.order[at];
            let goes = match self.cells.get(&key) {
                Some(cell) => cell.consumed.load(Ordering::Relaxed) || cell.created.elapsed() > EVICT_AFTER,
                None => true,
            };
            match goes {
                true => {
                    self.remove(key);
                    self.order.remove(at);
                }
                false => at += 1,
            }
        }
        self.bytes + len <= limit
    }
}

impl ReadCache {
    pub(crate) fn new(limit: u64, pool: Arc<Pool>) -> ReadCache {
        let owner = pool.pieces.owners.fetch_add(1, Ordering::Relaxed);
        ReadCache { limit, pool, owner }
    }

    /// The piece that contains byte `at` of the chunk, if it is cached or in flight.
    pub(crate) fn find(&self, chunk: ChunkId, at: u32) -> Option<Arc<CachedPiece>> {
        self.entries().find((self.owner, chunk), at)
    }

    pub(crate) fn clear(&self) {
        let mut entries = self.entries();
        let (own, others) =
            std::mem::take(&mut entries.order).into_iter().partition(|((owner, _), _)| *owner == self.owner);
        entries.order = others;
        own.into_iter().for_each(|key| entries.remove(key));
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.pool.pieces.entries.lock()
    }
}

impl Shared {
    /// The piece that contains byte `at` of the chunk; starts a fetch on a miss. A new piece is clipped to
    /// `referenced`, the part of the chunk that the file uses. Returns `None` if the cache is full.
    pub(crate) fn piece(
        self: &Arc<Self>,
        space: SpaceId,
        place: ChunkLocation,
        referenced: Range<u32>,
        at: u32,
    ) -> Option<Arc<CachedPiece>> {
        let chunk = (self.cache.owner, place.chunk);
        let mut entries = self.cache.entries();
        if let Some(cell) = entries.find(chunk, at) {
            return Some(cell);
        }

        let mut start = (at / PIECE_BYTES * PIECE_BYTES).max(referenced.start);
        // A piece fetched for another file may overlap this one.
        if let Some((_, before)) = entries.cells.range((chunk, 0)..=(chunk, at)).next_back() {
            start = start.max(before.hi);
        }
        let mut end = (at / PIECE_BYTES * PIECE_BYTES).saturating_add(PIECE_BYTES).min(referenced.end);
        if let Some(((_, next), _)) = entries.cells.range((chunk, at + 1)..=(chunk, u32::MAX)).next() {
            end = end.min(*next);
        }

        let len = end - start;
        if !entries.evict_for(u64::from(len), self.cache.limit) {
            return None;
        }

        let (done, bytes) = watch::channel(None);
        // The task must not keep a dropped client alive.
        let shared = Arc::downgrade(self);
        let task = tokio::spawn(async move {
            let Some(shared) = shared.upgrade() else { return };
            let fetched = shared.get_chunk(space, place, start, len, false).await;
            if fetched.is_err() {
                let mut entries = shared.cache.entries();
                entries.remove((chunk, start));
            }
            // There may be no receiver.
            let _ = done.send(Some(fetched));
        });

        let cell = Arc::new(CachedPiece {
            lo: start,
            hi: end,
            created: Instant::now(),
            consumed: AtomicBool::new(false),
            bytes,
            task: task.abort_handle(),
        });

        entries.cells.insert((chunk, start), cell.clone());
        entries.order.push_back((chunk, start));
        entries.bytes += u64::from(len);
        Some(cell)
    }
}
