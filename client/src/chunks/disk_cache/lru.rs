//! The disk cache's accounting: the bytes of each cached chunk, in order of use.

use std::collections::BTreeMap;

use super::Key;

#[derive(Default)]
pub(super) struct Lru {
    /// Each chunk's time of last use and its size on disk.
    chunks: BTreeMap<Key, (u64, u64)>,
    by_use: BTreeMap<u64, Key>,
    clock: u64,
    pub(super) bytes: u64,
}

impl Lru {
    pub(super) fn size(&self, key: Key) -> u64 {
        self.chunks.get(&key).map_or(0, |(_, bytes)| *bytes)
    }

    /// Marks a chunk as used. Returns whether it is cached.
    pub(super) fn touch(&mut self, key: Key) -> bool {
        self.remove(key).map(|bytes| self.insert(key, bytes)).is_some()
    }

    /// Records a chunk's size, which concurrent writers may report out of order: it only grows.
    pub(super) fn insert(&mut self, key: Key, bytes: u64) {
        let bytes = self.remove(key).unwrap_or(0).max(bytes);
        self.clock += 1;
        self.chunks.insert(key, (self.clock, bytes));
        self.by_use.insert(self.clock, key);
        self.bytes += bytes;
    }

    pub(super) fn remove(&mut self, key: Key) -> Option<u64> {
        let (used, bytes) = self.chunks.remove(&key)?;
        self.by_use.remove(&used);
        self.bytes -= bytes;
        Some(bytes)
    }

    /// Removes and returns the least recently used chunks, until at most `limit` bytes remain.
    pub(super) fn shrink_to(&mut self, limit: u64) -> Vec<Key> {
        let evict = || {
            let oldest = *self.by_use.first_key_value().filter(|_| self.bytes > limit)?.1;
            self.remove(oldest).map(|_| oldest)
        };
        std::iter::from_fn(evict).collect()
    }
}
