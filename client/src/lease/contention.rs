//! Per-directory contention tracking, which decides when a lease pays off.
//!
//! An existing directory that this client mutates repeatedly is worth a write lease. After a recall, the directory is
//! not leased again for a period that grows exponentially, unless this client reads it far more often than it changes.
//! The caller supplies the time.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::Ino;

/// Mutations at the server before a write lease is worth its cost: a log entry, a listing, and another entry to release
/// it.
const CHANGES_BEFORE_LEASE: u32 = 3;
/// The same if another lease must be evicted for it.
const CHANGES_BEFORE_EVICTION: u32 = 32;
/// A write lease begins with a listing. Up to this size that is always worth it.
const SMALL_DIR_ENTRIES: u64 = 16 << 10;
/// In a larger directory, listing this many entries costs about as much as one change at the server.
const ENTRIES_PER_CHANGE: u64 = 1024;
/// The backoff after a lease was recalled or proved useless. It doubles each time.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(64);
/// The backoff resets after this many backoff periods without a recall.
const BACKOFF_RESET_PERIODS: u32 = 4;
/// How long a mutation counts as recent.
const RECENT: Duration = Duration::from_secs(1);
/// This many of the client's own mutations, each within [`RECENT`] of the last, predict more.
const BURST_LEN: u32 = 3;
/// Limit on the directories tracked.
const MAX_TRACKED_DIRS: usize = 256;

#[derive(Default)]
pub(super) struct Contention {
    dirs: BTreeMap<Ino, DirHistory>,
}

struct DirHistory {
    changes: u32,
    /// The number of changes that repays its listing, as of its last write lease.
    listing_cost: u64,
    /// Cache misses since the last known mutation.
    misses: u64,
    last: Instant,
    backoff: Duration,
    backoff_until: Instant,
    recent_until: Instant,
    /// The length of the current burst of mutations.
    burst: u32,
}

impl DirHistory {
    fn mutate(&mut self, changes: u32, now: Instant) {
        self.burst = if now < self.recent_until { self.burst.saturating_add(changes) } else { changes };
        (self.misses, self.recent_until) = (0, now + RECENT);
    }
}

impl Contention {
    /// Records this client's mutation of a directory at the server.
    pub(super) fn local_mutation(&mut self, dir: Ino, now: Instant) {
        let dir = self.dir(dir, now);
        dir.changes += 1;
        dir.last = now;
        dir.mutate(1, now);
    }

    /// Records that another client is about to mutate a read-leased directory.
    pub(super) fn remote_mutation(&mut self, dir: Ino, now: Instant) {
        self.back_off(dir, now);
        self.dir(dir, now).mutate(BURST_LEN, now);
    }

    /// Counts a cache miss in a changing directory, and returns whether the misses add up to `costs`. Paying for the
    /// lease or listing at that point costs at most twice as much as the offline optimum (the ski rental problem:
    /// Karlin et al., Competitive snoopy caching, 1988).
    pub(super) fn count_miss(&mut self, dir: Ino, costs: u64) -> bool {
        let Some(dir) = self.dirs.get_mut(&dir) else { return false };
        dir.misses += 1;
        dir.misses >= costs
    }

    /// Resets the miss count, once the lease or listing has been requested.
    pub(super) fn reset_misses(&mut self, dir: Ino) {
        self.dirs.entry(dir).and_modify(|dir| dir.misses = 0);
    }

    /// Whether to request a write lease. `full` says that another lease must be evicted for it.
    pub(super) fn is_worth_leasing(&self, dir: Ino, full: bool, now: Instant) -> bool {
        let enough = if full { CHANGES_BEFORE_EVICTION } else { CHANGES_BEFORE_LEASE };
        let repaid = |dir: &DirHistory| u64::from(dir.changes) >= dir.listing_cost.max(enough.into());
        self.dirs.get(&dir).is_some_and(|dir| repaid(dir) && now >= dir.backoff_until)
    }

    /// Records the size of a directory, and returns whether the mutations so far have cost as much as listing it.
    pub(super) fn repays_listing(&mut self, dir: Ino, entries: u64, now: Instant) -> bool {
        if entries <= SMALL_DIR_ENTRIES {
            return true;
        }
        let dir = self.dir(dir, now);
        dir.listing_cost = entries / ENTRIES_PER_CHANGE;
        u64::from(dir.changes) >= dir.listing_cost
    }

    /// Whether any client mutated the directory recently.
    pub(super) fn changed_recently(&self, dir: Ino, now: Instant) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| now < dir.recent_until)
    }

    /// Whether more mutations are likely: another client made one recently, or this client made several.
    pub(super) fn is_changing(&self, dir: Ino, now: Instant) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| now < dir.recent_until && dir.burst >= BURST_LEN)
    }

    /// Whether the directory is in backoff.
    pub(super) fn is_backing_off(&self, dir: Ino, now: Instant) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| now < dir.backoff_until)
    }

    /// Starts or extends the backoff, because a lease was recalled or is useless.
    pub(super) fn back_off(&mut self, dir: Ino, now: Instant) {
        let dir = self.dir(dir, now);
        dir.changes = 0;
        if now < dir.backoff_until {
            // This is the same episode of contention, so do not double the backoff.
            dir.backoff_until = dir.backoff_until.max(now + MIN_BACKOFF);
            return;
        }

        if now.saturating_duration_since(dir.backoff_until) > dir.backoff * BACKOFF_RESET_PERIODS {
            dir.backoff = MIN_BACKOFF;
        }
        dir.backoff_until = now + dir.backoff;
        dir.backoff = (dir.backoff * 2).min(MAX_BACKOFF);
    }

    fn dir(&mut self, ino: Ino, now: Instant) -> &mut DirHistory {
        if self.dirs.len() >= MAX_TRACKED_DIRS && !self.dirs.contains_key(&ino) {
            let oldest = self.dirs.iter().min_by_key(|(_, dir)| dir.last).map(|(ino, _)| *ino);
            oldest.and_then(|oldest| self.dirs.remove(&oldest));
        }
        let new = DirHistory {
            changes: 0,
            listing_cost: 0,
            misses: 0,
            last: now,
            backoff: MIN_BACKOFF,
            backoff_until: now,
            recent_until: now,
            burst: 0,
        };
        self.dirs.entry(ino).or_insert(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: Ino = Ino(7);

    #[test]
    fn write_lease_pays_off_after_a_few_mutations_and_backoff_doubles() {
        let mut contention = Contention::default();
        let mut now = Instant::now();
        let mutate =
            |contention: &mut Contention, times, now| (0..times).for_each(|_| contention.local_mutation(DIR, now));
        mutate(&mut contention, CHANGES_BEFORE_LEASE - 1, now);
        assert!(!contention.is_worth_leasing(DIR, false, now));
        mutate(&mut contention, 1, now);
        assert!(contention.is_worth_leasing(DIR, false, now) && !contention.is_worth_leasing(DIR, true, now));
        for backoff in [1, 2, 4, 8, 16, 32, 64, 64] {
            contention.back_off(DIR, now);
            mutate(&mut contention, CHANGES_BEFORE_LEASE, now);
            now += Duration::from_secs(backoff) - Duration::from_millis(1);
            assert!(!contention.is_worth_leasing(DIR, false, now), "{backoff} s");
            now += Duration::from_millis(1);
            assert!(contention.is_worth_leasing(DIR, false, now), "{backoff} s");
            assert!(!contention.is_backing_off(DIR, now));
        }
        now += (BACKOFF_RESET_PERIODS + 1) * MAX_BACKOFF;
        contention.back_off(DIR, now);
        assert!(
            contention.is_backing_off(DIR, now) && !contention.is_backing_off(DIR, now + MIN_BACKOFF),
            "the backoff resets after a quiet period"
        );
    }

    #[test]
    fn large_directory_is_listed_only_after_mutations_of_equal_cost() {
        let mut contention = Contention::default();
        let now = Instant::now();
        assert!(contention.repays_listing(DIR, SMALL_DIR_ENTRIES, now));
        for _ in 0..100 {
            assert!(
                !contention.repays_listing(DIR, 100 * ENTRIES_PER_CHANGE, now)
                    && !contention.is_worth_leasing(DIR, false, now)
            );
            contention.local_mutation(DIR, now);
        }
        assert!(
            contention.is_worth_leasing(DIR, false, now)
                && contention.repays_listing(DIR, 100 * ENTRIES_PER_CHANGE, now)
        );
    }

    #[test]
    fn mutation_counts_as_recent_for_a_limited_time() {
        let mut contention = Contention::default();
        let now = Instant::now();
        assert!(!contention.changed_recently(DIR, now));
        contention.local_mutation(DIR, now);
        assert!(contention.changed_recently(DIR, now) && !contention.changed_recently(DIR, now + RECENT));
    }

    #[test]
    fn more_mutations_are_expected_after_one_remote_or_several_local() {
        let mut contention = Contention::default();
        let mut now = Instant::now();
        for _ in 0..2 {
            for _ in 0..BURST_LEN {
                assert!(!contention.is_changing(DIR, now));
                now += RECENT / 2;
                contention.local_mutation(DIR, now);
            }
            assert!(contention.is_changing(DIR, now));
            now += RECENT;
        }
        contention.remote_mutation(DIR, now);
        assert!(contention.is_changing(DIR, now) && !contention.is_changing(DIR, now + RECENT));
    }

    #[test]
    fn recall_during_backoff_does_not_double_it() {
        let mut contention = Contention::default();
        let mut now = Instant::now();
        for _ in 0..100 {
            now += MIN_BACKOFF / 2;
            contention.remote_mutation(DIR, now);
        }
        assert!(
            contention.changed_recently(DIR, now)
                && contention.is_backing_off(DIR, now)
                && !contention.is_backing_off(DIR, now + MIN_BACKOFF)
        );
    }

    #[test]
    fn only_the_most_recent_directories_are_tracked() {
        let mut contention = Contention::default();
        let start = Instant::now();
        for at in 0..2 * MAX_TRACKED_DIRS as u64 {
            (0..CHANGES_BEFORE_LEASE)
                .for_each(|_| contention.local_mutation(Ino(at), start + Duration::from_millis(at)));
        }
        let later = start + Duration::from_secs(1);
        assert!(
            contention.dirs.len() == MAX_TRACKED_DIRS
                && contention.is_worth_leasing(Ino(2 * MAX_TRACKED_DIRS as u64 - 1), false, later)
        );
        assert!(!contention.is_worth_leasing(Ino(0), false, later));
    }
}
