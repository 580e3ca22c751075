//! The repair queue: a bounded list of corrupt or missing chunks, with a retry time for each. It does no I/O.
//!
//! A chunk is queued once, however often it is reported, and is removed when it is intact or deleted. A chunk of which
//! no member has an intact copy stays queued, is retried with exponential backoff, and is logged once.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_core::ids::PgId;

use super::index::ChunkKey;

/// Queue capacity. Further reports are dropped; scrub and replica comparison find those chunks again.
const MAX_QUEUED: usize = 16_384;
/// Initial backoff after an attempt in which a member did not answer.
const TRANSIENT_BACKOFF: Duration = Duration::from_millis(500);
const MAX_TRANSIENT_BACKOFF: Duration = Duration::from_secs(30);
/// Initial backoff after an attempt in which all members answered.
const NO_COPY_BACKOFF: Duration = Duration::from_secs(30);
const MAX_NO_COPY_BACKOFF: Duration = Duration::from_secs(1800);

/// The kind of damage that a chunk has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Defect {
    /// Reported as corrupt, but not verified yet.
    Suspected,
    /// Verified to be corrupt.
    Damaged,
    /// Absent here, but present on other members.
    Missing {
        /// Chunk length in bytes.
        len: u32,
    },
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    defect: Defect,
    tries: u32,
    /// Time of the next attempt; `None` while one is in progress.
    due: Option<Duration>,
    /// All members answered at the last attempt, and none had an intact copy.
    no_intact_copy: bool,
    logged: bool,
}

/// The queue. Times are measured from an arbitrary fixed instant.
#[derive(Debug, Default)]
pub(crate) struct RepairQueue {
    entries: BTreeMap<ChunkKey, Entry>,
}

impl RepairQueue {
    /// Queues a chunk for an immediate attempt. Returns true if it was added, or if the report confirms a suspicion.
    pub(crate) fn report(&mut self, key: ChunkKey, defect: Defect, now: Duration) -> bool {
        if let Some(case) = self.entries.get_mut(&key) {
            let news = case.defect == Defect::Suspected && defect != Defect::Suspected;
            if news {
                case.defect = defect;
            }
            return news;
        }
        if self.entries.len() >= MAX_QUEUED {
            return false;
        }
        self.entries.insert(key, Entry { defect, tries: 0, due: Some(now), no_intact_copy: false, logged: false });
        true
    }

    /// Queues a missing chunk of which no member has an intact copy. Returns false if the queue is full.
    pub(crate) fn report_lost(&mut self, key: ChunkKey, len: u32, now: Duration) -> bool {
        self.report(key, Defect::Missing { len }, now);
        if !self.entries.contains_key(&key) {
            return false;
        }
        self.failed(key, true, now);
        true
    }

    /// Takes up to `limit` due chunks, most overdue first. The caller must finish each with `done` or `failed`.
    pub(crate) fn take_due(&mut self, limit: usize, now: Duration) -> Vec<(ChunkKey, Defect)> {
        let mut due: Vec<(Duration, ChunkKey)> =
            self.entries.iter().filter_map(|(key, case)| Some((case.due.filter(|due| *due <= now)?, *key))).collect();
        due.sort_unstable();
        let taken = due.into_iter().take(limit);
        taken.filter_map(|(_, key)| self.entries.get_mut(&key).map(|case| (key, take(case)))).collect()
    }

    /// When the next attempt is due.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        self.entries.values().filter_map(|case| case.due).min()
    }

    /// Removes a chunk that is now intact or deleted.
    pub(crate) fn done(&mut self, key: ChunkKey) {
        self.entries.remove(&key);
    }

    /// Marks a suspected chunk as corrupt. Returns true if that was not known before.
    pub(crate) fn confirmed(&mut self, key: ChunkKey) -> bool {
        let Some(case) = self.entries.get_mut(&key).filter(|case| case.defect == Defect::Suspected) else {
            return false;
        };
        case.defect = Defect::Damaged;
        true
    }

    /// Schedules a retry after a failed repair. Returns true if the failure should be logged as an error, which happens
    /// once per chunk.
    pub(crate) fn failed(&mut self, key: ChunkKey, no_intact_copy: bool, now: Duration) -> bool {
        let Some(case) = self.entries.get_mut(&key) else { return false };
        let (first, longest) = if no_intact_copy {
            (NO_COPY_BACKOFF, MAX_NO_COPY_BACKOFF)
        } else {
            (TRANSIENT_BACKOFF, MAX_TRANSIENT_BACKOFF)
        };
        let wait = first.saturating_mul(1 << case.tries.min(10)).min(longest);
        case.tries = case.tries.saturating_add(1);
        case.due = Some(now + wait);
        case.no_intact_copy = no_intact_copy;
        no_intact_copy && !std::mem::replace(&mut case.logged, true)
    }

    /// Resets the backoff of a group's chunks after a membership change, because a member that has them may be back.
    pub(crate) fn reset_backoff(&mut self, pg: PgId, now: Duration) {
        for (_, case) in self.entries.iter_mut().filter(|(key, _)| key.pg == pg) {
            case.tries = 0;
            if case.due.is_some() {
                case.due = Some(now);
            }
        }
    }

    /// Ends a chunk's backoff. Returns false if it is not waiting for an attempt.
    pub(crate) fn make_due(&mut self, key: ChunkKey, now: Duration) -> bool {
        let Some(due) = self.entries.get_mut(&key).and_then(|case| case.due.as_mut()) else { return false };
        *due = now;
        true
    }

    /// All queued chunks.
    pub(crate) fn keys(&self) -> Vec<ChunkKey> {
        self.entries.keys().copied().collect()
    }

    /// The number of chunks known to need repair, and how many of them have no intact copy on any member.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let defect = self.entries.values().filter(|case| case.defect != Defect::Suspected);
        let no_intact_copy = defect.clone().filter(|case| case.no_intact_copy);
        (defect.count() as u64, no_intact_copy.count() as u64)
    }
}

fn take(case: &mut Entry) -> Defect {
    case.due = None;
    case.defect
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{ChunkId, ClientId, SpaceId};

    use super::*;

    fn key(counter: u64) -> ChunkKey {
        ChunkKey { pg: PgId(1), space: SpaceId(1), chunk: ChunkId { client: ClientId(1), counter } }
    }

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_chunk_has_one_attempt_at_a_time_with_exponential_backoff() {
        let mut list = RepairQueue::default();
        assert!(list.report(key(1), Defect::Suspected, s(0)));
        assert!(!list.report(key(1), Defect::Suspected, s(0)));
        assert_eq!(list.counts(), (0, 0), "not verified yet");
        assert_eq!(list.take_due(9, s(0)), vec![(key(1), Defect::Suspected)]);
        assert_eq!((list.take_due(9, s(99)), list.next_due()), (vec![], None), "an attempt is in progress");
        assert!(list.confirmed(key(1)) && !list.confirmed(key(1)));
        assert!(!list.failed(key(1), false, s(1)), "a transient failure is not reported");
        assert_eq!((list.counts(), list.next_due()), ((1, 0), Some(s(1) + TRANSIENT_BACKOFF)));
        assert_eq!(list.take_due(9, s(2)), vec![(key(1), Defect::Damaged)]);
        assert!(list.failed(key(1), true, s(2)), "reported the first time");
        let mut now = s(2);
        let mut waits = Vec::new();
        for _ in 0..8 {
            let due = list.next_due().unwrap();
            waits.push(due - now);
            now = due;
            assert_eq!(list.take_due(9, now).len(), 1);
            assert!(!list.failed(key(1), true, now), "not reported again");
        }
        assert!(waits.is_sorted() && waits[7] == MAX_NO_COPY_BACKOFF, "{waits:?}");
        assert_eq!(list.counts(), (1, 1));
        list.reset_backoff(PgId(2), now);
        assert!(list.take_due(9, now).is_empty());
        list.reset_backoff(PgId(1), now);
        assert_eq!(list.take_due(9, now).len(), 1);
        list.done(key(1));
        assert_eq!((list.counts(), list.next_due()), ((0, 0), None));
    }

    #[test]
    fn the_queue_is_bounded_and_the_most_overdue_comes_first() {
        let mut list = RepairQueue::default();
        for n in 0..MAX_QUEUED as u64 {
            assert!(list.report(key(n), Defect::Damaged, s(100 - n % 100)));
        }
        assert!(!list.report(key(MAX_QUEUED as u64), Defect::Damaged, s(0)));
        assert!(!list.report_lost(key(MAX_QUEUED as u64), 5, s(0)));
        let taken = list.take_due(3, s(200));
        assert_eq!(taken.iter().map(|(key, _)| key.chunk.counter).collect::<Vec<_>>(), vec![99, 199, 299]);
        assert!(list.report_lost(key(99), 5, s(0)), "already queued");
    }
}
