//! Watches on directories that other clients keep changing while this client keeps reading them.
//!
//! For a watched directory the leader sends an invalidation (a [`LeaseInvalidation`]) before each mutation instead of
//! recalling the read lease. Only the affected inodes are uncached, until the mutation has finished. The caller
//! supplies the time.
//!
//! Each invalidation costs the writer a round trip, so a watch lasts only while the directory is being queried. The
//! query rate says little: the kernel queries once after each mutation, then uses its own cache until the next.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::Ino;
use weft_core::limits::MAX_WATCHED;
use weft_core::namespace::lease::{InvalidationId, LeaseInvalidation, PendingMutation, ReadCache};

/// A watch ends after this many invalidations without a query.
const CREDIT: u32 = 64;
/// A watch ends after this long without an invalidation. One that did not pay off is not restarted for as long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(8);
/// Finished invalidations that are remembered. A result older than the last one evicted gets no TTL.
const MAX_FINISHED: usize = 64;

/// The watched directories and their invalidations.
#[derive(Default)]
pub(super) struct Watches {
    dirs: BTreeMap<Ino, Watch>,
    open: BTreeMap<InvalidationId, OpenNotice>,
    /// The most recently finished invalidations, each with the time at which the client learnt that.
    finished: VecDeque<(Instant, LeaseInvalidation)>,
    evicted_at: Option<Instant>,
}

struct Watch {
    /// Invalidations left before the watch ends, unless a query resets it; 0 once it has ended.
    credit: u32,
    last: Instant,
}

struct OpenNotice {
    notice: LeaseInvalidation,
    change: PendingMutation,
    /// Whether all downstream caches have acknowledged it.
    acknowledged: bool,
    /// The watched directories that it affects.
    watched: Vec<Ino>,
}

impl Watches {
    /// Starts watching a changing directory whose lease is being reacquired. Returns whether the watch is new, so that
    /// the leader must be told.
    pub(super) fn begin(&mut self, dir: Ino, now: Instant) -> bool {
        let is_new = self.dirs.len() < MAX_WATCHED && !self.dirs.contains_key(&dir);
        if is_new {
            self.dirs.insert(dir, Watch { credit: CREDIT, last: now });
        }
        is_new
    }

    /// Records a query on a directory, which refills the credit of its watch.
    pub(super) fn used(&mut self, dir: Ino) {
        if let Some(watch) = self.dirs.get_mut(&dir).filter(|watch| watch.credit > 0) {
            watch.credit = CREDIT;
        }
    }

    /// Whether a directory is watched.
    pub(super) fn has(&self, dir: Ino) -> bool {
        self.dirs.get(&dir).is_some_and(|watch| watch.credit > 0)
    }

    /// Expires idle watches and returns the active ones.
    pub(super) fn dirs(&mut self, now: Instant) -> Vec<Ino> {
        self.dirs.retain(|_, watch| now.saturating_duration_since(watch.last) < IDLE_TIMEOUT);
        self.dirs.keys().copied().filter(|dir| self.has(*dir)).collect()
    }

    /// The invalidations not known to be finished, in order, and whether each is acknowledged.
    pub(super) fn open(&self) -> Vec<(InvalidationId, bool)> {
        self.open.iter().map(|(id, open)| (*id, open.acknowledged)).collect()
    }

    /// Applies the leader's list of open invalidations; all others have finished. Returns the new ones, and the watched
    /// directories that they affect.
    pub(super) fn apply_notices(
        &mut self,
        seen: &mut ReadCache,
        notices: Vec<(InvalidationId, LeaseInvalidation)>,
        now: Instant,
    ) -> (Vec<(InvalidationId, LeaseInvalidation)>, Vec<Ino>) {
        for (_, open) in self.open.extract_if(.., |id, _| !notices.iter().any(|(still, _)| still == id)) {
            if !open.acknowledged {
                // The acknowledgement was too slow, and later ones would be too.
                self.dirs.extend(open.watched.iter().map(|dir| (*dir, Watch { credit: 0, last: now })));
            }
            seen.end_invalidation(open.change);
            self.finished.push_back((now, open.notice));
        }

        while self.finished.len() > MAX_FINISHED {
            self.evicted_at = self.finished.pop_front().map(|(at, _)| at);
        }

        let new: Vec<_> = notices.into_iter().filter(|(id, _)| !self.open.contains_key(id)).collect();
        let mut affected = Vec::new();
        for (id, notice) in &new {
            let homes: Vec<Ino> = notice.files.iter().filter_map(|file| seen.covering_dir(*file)).collect();
            // If the file's directory is unknown, charge every watch.
            let unknown = notice.dirs.is_empty() && homes.is_empty();

            let mut watched = Vec::new();
            for (dir, watch) in self.dirs.iter_mut().filter(|(_, watch)| watch.credit > 0) {
                if unknown || notice.dirs.contains(dir) || homes.contains(dir) {
                    *watch = Watch { credit: watch.credit - 1, last: now };
                    watched.push(*dir);
                }
            }

            affected.extend(&watched);
            self.open.insert(
                *id,
                OpenNotice { notice: notice.clone(), change: seen.invalidate(notice), acknowledged: false, watched },
            );
        }
        (new, affected)
    }

    /// Records that all downstream caches have acknowledged an invalidation.
    pub(super) fn acknowledge(&mut self, id: InvalidationId) {
        self.open.entry(id).and_modify(|open| open.acknowledged = true);
    }

    /// Whether another client is mutating an inode and no longer waits for this client's acknowledgement.
    pub(super) fn is_changing(&self, ino: Ino) -> bool {
        let about = || self.open.values().filter(|open| open.notice.is_about(ino));
        about().next().is_some() && about().all(|open| open.acknowledged)
    }

    /// Whether another client may have mutated a leased inode since `asked`, or may be doing so now.
    pub(super) fn may_change(&self, ino: Ino, asked: Instant) -> bool {
        let since = self.finished.iter().rev().take_while(|(at, _)| *at >= asked).map(|(_, notice)| notice);
        let mut notices = self.open.values().map(|open| &open.notice).chain(since);
        self.evicted_at >= Some(asked) || notices.any(|notice| notice.is_about(ino))
    }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{NodeId, SpaceId, VolumeId};

    use super::*;

    const DIR: Ino = Ino(7);
    const FILE: Ino = Ino(8);
    const MS: Duration = Duration::from_millis(1);

    fn notice(number: u64, files: &[Ino]) -> Vec<(InvalidationId, LeaseInvalidation)> {
        vec![(
            InvalidationId { term: 1, leader: NodeId(1), number },
            LeaseInvalidation { dirs: vec![DIR], files: files.into() },
        )]
    }

    fn receive_and_ack(watches: &mut Watches, seen: &mut ReadCache, number: u64, now: Instant) {
        let (new, _) = watches.apply_notices(seen, notice(number, &[]), now);
        new.into_iter().for_each(|(id, _)| watches.acknowledge(id));
    }

    fn watching() -> (Watches, ReadCache, Instant) {
        let mut watches = Watches::default();
        let now = Instant::now();
        assert!(watches.begin(DIR, now));
        (watches, ReadCache::new(VolumeId(1), SpaceId(1)), now)
    }

    #[test]
    fn result_from_before_an_invalidation_finished_gets_no_ttl() {
        let (mut watches, mut seen, start) = watching();
        assert_eq!(watches.apply_notices(&mut seen, notice(1, &[FILE]), start).0.len(), 1);
        assert!(watches.apply_notices(&mut seen, notice(1, &[FILE]), start).0.is_empty(), "it is not new");
        assert!(watches.may_change(FILE, start + MS) && !watches.may_change(Ino(9), start));
        watches.apply_notices(&mut seen, Vec::new(), start + 2 * MS);
        assert!(watches.may_change(FILE, start + MS) && !watches.may_change(FILE, start + 3 * MS));
        for number in 0..=MAX_FINISHED as u64 {
            watches.apply_notices(&mut seen, notice(2 + number, &[]), start + 4 * MS);
        }
        assert!(watches.may_change(FILE, start + MS), "also after the invalidation is evicted");
        assert!(!watches.may_change(FILE, start + 3 * MS));
    }

    #[test]
    fn watch_lasts_while_the_directory_is_queried() {
        let (mut watches, mut seen, now) = watching();
        for number in 0..1000 {
            watches.used(DIR);
            receive_and_ack(&mut watches, &mut seen, number, now);
        }
        assert_eq!(watches.dirs(now), [DIR]);
        for number in 1..CREDIT {
            assert!(watches.has(DIR));
            receive_and_ack(&mut watches, &mut seen, number.into(), now);
        }
        assert!(watches.dirs(now).is_empty() && !watches.begin(DIR, now));
        assert!(watches.dirs(now + IDLE_TIMEOUT).is_empty() && watches.begin(DIR, now + IDLE_TIMEOUT));
    }

    #[test]
    fn watch_ends_when_an_invalidation_finishes_unacknowledged() {
        let (mut watches, mut seen, now) = watching();
        receive_and_ack(&mut watches, &mut seen, 1, now);
        watches.apply_notices(&mut seen, notice(2, &[]), now);
        assert!(watches.has(DIR));
        watches.apply_notices(&mut seen, Vec::new(), now);
        assert!(!watches.has(DIR) && !watches.begin(DIR, now));
    }
}
