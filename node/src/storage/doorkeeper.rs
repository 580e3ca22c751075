//! Keeps scans out of a tier's cache, where they would cost a write of each chunk and evict what is in use.
//!
//! A run of misses without a pause is a scan once it has passed a quarter of the cache. Its further chunks only enter a
//! *ghost list*, as in 2Q, and are admitted if they miss again while they are on it.

use std::collections::{BTreeSet, VecDeque};

use weft_core::limits::MAX_CHUNK;

use super::cache::Key;

/// A longer run is a scan, however large the cache is.
const MAX_RUN_BYTES: u64 = 64 << 20;

/// The admission policy of one pool.
#[derive(Default)]
pub(super) struct Doorkeeper {
    run_bytes: u64,
    /// The oldest first. They add up to at most the cache's size, so a scan that cannot fit is never admitted.
    ghosts: VecDeque<(Key, u32)>,
    ghost_bytes: u64,
    known: BTreeSet<Key>,
}

impl Doorkeeper {
    /// Whether to cache a chunk that has missed.
    pub(super) fn admits(&mut self, key: Key, len: u32, budget: u64) -> bool {
        if self.known.contains(&key) {
            return true;
        }

        self.run_bytes += u64::from(len);
        if self.run_bytes <= (budget / 4).clamp(MAX_CHUNK.into(), MAX_RUN_BYTES) {
            return true;
        }

        self.ghosts.push_back((key, len));
        self.ghost_bytes += u64::from(len);
        self.known.insert(key);
        self.trim(budget);
        false
    }

    pub(super) fn end_run(&mut self) {
        self.run_bytes = 0;
    }

    pub(super) fn trim(&mut self, budget: u64) {
        while self.ghost_bytes > budget
            && let Some((key, len)) = self.ghosts.pop_front()
        {
            self.ghost_bytes -= u64::from(len);
            self.known.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{ChunkId, SpaceId};

    use super::*;

    /// How many chunks of a scan are admitted to a cache for 16.
    fn scan(doorkeeper: &mut Doorkeeper, counters: std::ops::Range<u64>) -> usize {
        doorkeeper.end_run();
        let key = |counter| (SpaceId(1), ChunkId { counter, ..ChunkId::default() });
        counters.filter(|counter| doorkeeper.admits(key(*counter), MAX_CHUNK, 16 * u64::from(MAX_CHUNK))).count()
    }

    #[test]
    fn a_scan_is_cached_only_if_it_is_repeated_and_fits() {
        let mut doorkeeper = Doorkeeper::default();
        assert_eq!([scan(&mut doorkeeper, 0..100), scan(&mut doorkeeper, 0..100)], [4, 4]);
        assert_eq!([scan(&mut doorkeeper, 200..212), scan(&mut doorkeeper, 200..212)], [4, 12]);
    }
}
