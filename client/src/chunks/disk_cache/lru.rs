//! The disk cache's accounting: the bytes of each cached chunk, in order of use.

use ::lru::LruCache;

use super::Key;

pub(super) struct Lru {
    /// Each chunk's size on disk.
    chunks: LruCache<Key, u64>,
    pub(super) bytes: u64,
}

impl Default for Lru {
    fn default() -> Lru {
        Lru { chunks: LruCache::unbounded(), bytes: 0 }
    }
}

impl Lru {
    pub(super) fn size(&self, key: Key) -> u64 {
        self.chunks.peek(&key).copied().unwrap_or(0)
    }

    /// Marks a chunk as used. Returns whether it is cached.
    pub(super) fn touch(&mut self, key: Key) -> bool {
        self.chunks.get(&key).is_some()
    }

    /// Records a chunk's size, which concurrent writers may report out of order: it only grows.
    pub(super) fn insert(&mut self, key: Key, bytes: u64) {
        let size = self.chunks.get_or_insert_mut(key, || 0);
        self.bytes += bytes.saturating_sub(*size);
        *size = bytes.max(*size);
    }

    pub(super) fn remove(&mut self, key: Key) {
        self.bytes -= self.chunks.pop(&key).unwrap_or(0);
    }

    /// Removes and returns the least recently used chunks, until at most `limit` bytes remain.
    pub(super) fn shrink_to(&mut self, limit: u64) -> Vec<Key> {
        let mut evicted = Vec::new();
        while self.bytes > limit
            && let Some((key, bytes)) = self.chunks.pop_lru()
        {
            self.bytes -= bytes;
            evicted.push(key);
        }
        evicted
    }
}
