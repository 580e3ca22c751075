//! Cache of the headers of recently read chunks. On a hit, a random 4 KiB read costs one 4 KiB disk read and no index
//! lookup.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weft_core::ids::ClientId;
use weft_core::recent_reads::RecentReads;

use super::index::{ChunkKey, ChunkLocation};

/// The metadata needed to read a chunk.
#[derive(Debug)]
pub(crate) struct ChunkHeader {
    pub(crate) place: ChunkLocation,
    /// The client whose session uploaded the chunk.
    pub(crate) uploader: ClientId,
    /// Checksum of each block.
    pub(crate) sums: Vec<u32>,
    /// The reads since the header was cached.
    pub(crate) reads: RecentReads,
}

impl ChunkHeader {
    pub(crate) fn new(place: ChunkLocation, uploader: ClientId, sums: Vec<u32>) -> ChunkHeader {
        ChunkHeader { place, uploader, sums, reads: RecentReads::default() }
    }
}

/// A two-generation approximate LRU cache, bounded in bytes. When the young generation is full it becomes the old one,
/// and the entries of the previous old generation are dropped. A hit promotes an entry to the young generation.
pub(crate) struct HeaderCache(Mutex<Generations>, usize);

#[derive(Default)]
struct Generations {
    young: BTreeMap<ChunkKey, Arc<ChunkHeader>>,
    young_bytes: usize,
    old: BTreeMap<ChunkKey, Arc<ChunkHeader>>,
}

impl HeaderCache {
    /// An empty cache of about `bytes`.
    pub(crate) fn new(bytes: usize) -> HeaderCache {
        HeaderCache(Mutex::default(), bytes / 2)
    }

    pub(crate) fn get(&self, key: ChunkKey) -> Option<Arc<ChunkHeader>> {
        let halves = &mut *self.0.lock();
        if let Some(head) = halves.young.get(&key) {
            return Some(head.clone());
        }
        let head = halves.old.remove(&key)?;
        halves.insert(key, head.clone(), self.1);
        Some(head)
    }

    pub(crate) fn insert(&self, key: ChunkKey, head: Arc<ChunkHeader>) {
        self.0.lock().insert(key, head, self.1);
    }

    pub(crate) fn remove(&self, key: ChunkKey) {
        let halves = &mut *self.0.lock();
        halves.young.remove(&key);
        halves.old.remove(&key);
    }
}

impl Generations {
    fn insert(&mut self, key: ChunkKey, head: Arc<ChunkHeader>, limit: usize) {
        self.young_bytes += 200 + 4 * head.sums.len();
        self.young.insert(key, head);
        if self.young_bytes > limit {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
    }
}
