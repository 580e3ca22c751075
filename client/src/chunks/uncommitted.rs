//! Tracks this client's uncommitted chunks: those that a commit may still reference for the first time. The lowest such
//! chunk number is a watermark. Each keep-alive reports it, so that the metadata group can drop the tombstones it keeps
//! to reject late references below it.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use super::ChunkLocation;

/// Allocates the chunk numbers of this process, across all its client ids.
#[derive(Default)]
pub(crate) struct UncommittedChunks(Arc<Mutex<Counters>>);

#[derive(Default)]
struct Counters {
    last: u64,
    live: BTreeSet<u64>,
}

/// Keeps the watermark at or below its chunk while alive. It is held by the upload attempt, and then by the uploaded
/// data until that is committed or overwritten.
pub(crate) struct UncommittedGuard {
    counters: Arc<Mutex<Counters>>,
    counter: u64,
}

/// A durable chunk that may not be referenced yet.
#[derive(Clone)]
pub(crate) struct StoredChunk {
    pub(crate) place: ChunkLocation,
    pub(crate) ticket: Arc<UncommittedGuard>,
}

impl UncommittedChunks {
    /// Starts at a random number. A cluster that is restored from an older copy may give out a client id again, and a
    /// chunk id must still name only one chunk.
    pub(crate) fn starting_at(random: u64) -> UncommittedChunks {
        UncommittedChunks(Arc::new(Mutex::new(Counters { last: random >> 2, live: BTreeSet::new() })))
    }

    /// Allocates a chunk number.
    pub(crate) fn begin(&self) -> UncommittedGuard {
        let mut counters = self.0.lock();
        counters.last += 1;
        let counter = counters.last;
        counters.live.insert(counter);
        UncommittedGuard { counters: self.0.clone(), counter }
    }

    /// The watermark: no chunk with a lower number will be referenced for the first time.
    pub(crate) fn below(&self) -> u64 {
        let counters = self.0.lock();
        counters.live.first().copied().unwrap_or(counters.last + 1)
    }
}

impl UncommittedGuard {
    pub(crate) fn counter(&self) -> u64 {
        self.counter
    }
}

impl Drop for UncommittedGuard {
    fn drop(&mut self) {
        self.counters.lock().live.remove(&self.counter);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watermark_is_the_lowest_live_ticket() {
        let uncommitted = UncommittedChunks::default();
        assert_eq!(uncommitted.below(), 1);
        let [one, two, three] = [uncommitted.begin(), uncommitted.begin(), uncommitted.begin()];
        assert_eq!(([one.counter(), two.counter(), three.counter()], uncommitted.below()), ([1, 2, 3], 1));
        drop(two);
        assert_eq!(uncommitted.below(), 1);
        drop(one);
        assert_eq!(uncommitted.below(), 3, "2 was dropped, but 3 may still be referenced");
        drop(three);
        assert_eq!(uncommitted.below(), 4);
        let four = uncommitted.begin();
        assert_eq!((four.counter(), uncommitted.below()), (4, 4));
    }
}
