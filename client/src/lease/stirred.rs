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
const ENOUGH: u32 = 3;
/// The same if another lease must be evicted for it.
const ENOUGH_TO_CHANGE: u32 = 32;
/// A write lease begins with a listing. Up to this size that is always worth it.
const SMALL_DIR_ENTRIES: u64 = 16 << 10;
/// In a larger directory, listing this many entries costs about as much as one change at the server.
const ENTRIES_PER_CHANGE: u64 = 1024;
/// The backoff after a lease was recalled or proved useless. It doubles each time.
const FIRST_REST: Duration = Duration::from_secs(1);
const LONGEST_REST: Duration = Duration::from_secs(64);
/// The backoff resets after this many backoff periods without a recall.
const QUIET: u32 = 4;
/// How long a mutation counts as recent.
const LATELY: Duration = Duration::from_secs(1);
/// This many of the client's own mutations, each within [`LATELY`] of the last, predict more.
const IN_A_ROW: u32 = 3;
/// Limit on the directories tracked.
const MOST: usize = 256;

#[derive(Default)]
pub(super) struct Stirred {
    dirs: BTreeMap<Ino, Dir>,
}

struct Dir {
    changes: u32,
    /// The number of changes that repays its listing, as of its last write lease.
    listing_cost: u64,
    /// Cache misses since the last known mutation.
    misses: u64,
    last: Instant,
    rest: Duration,
    rests_until: Instant,
    stirred_until: Instant,
    /// The length of the current burst of mutations.
    in_a_row: u32,
}

impl Dir {
    fn stir(&mut self, changes: u32, now: Instant) {
        self.in_a_row = if now < self.stirred_until { self.in_a_row.saturating_add(changes) } else { changes };
        (self.misses, self.stirred_until) = (0, now + LATELY);
    }
}

impl Stirred {
    /// Records this client's mutation of a directory at the server.
    pub(super) fn changed(&mut self, dir: Ino, now: Instant) {
        let dir = self.dir(dir, now);
        dir.changes += 1;
        dir.last = now;
        dir.stir(1, now);
    }

    /// Records that another client is about to mutate a read-leased directory.
    pub(super) fn wanted(&mut self, dir: Ino, now: Instant) {
        self.rest(dir, now);
        self.dir(dir, now).stir(IN_A_ROW, now);
    }

    /// Counts a cache miss in a changing directory, and returns whether the misses add up to `costs`. Paying for the
    /// lease or listing at that point costs at most twice as much as the offline optimum (the ski rental problem:
    /// Karlin et al., Competitive snoopy caching, 1988).
    pub(super) fn missed(&mut self, dir: Ino, costs: u64) -> bool {
        let Some(dir) = self.dirs.get_mut(&dir) else { return false };
        dir.misses += 1;
        dir.misses >= costs
    }

    /// Resets the miss count, once the lease or listing has been requested.
    pub(super) fn bought(&mut self, dir: Ino) {
        self.dirs.entry(dir).and_modify(|dir| dir.misses = 0);
    }

    /// Whether to request a write lease. `full` says that another lease must be evicted for it.
    pub(super) fn is_worth(&self, dir: Ino, full: bool, now: Instant) -> bool {
        let enough = if full { ENOUGH_TO_CHANGE } else { ENOUGH };
        let repaid = |dir: &Dir| u64::from(dir.changes) >= dir.listing_cost.max(enough.into());
        self.dirs.get(&dir).is_some_and(|dir| repaid(dir) && now >= dir.rests_until)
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
    pub(super) fn is_stirred(&self, dir: Ino, now: Instant) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| now < dir.stirred_until)
    }

    /// Whether more mutations are likely: another client made one recently, or this client made several.
    pub(super) fn is_changing(&self, dir: Ino, now: Instant) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| now < dir.stirred_until && dir.in_a_row >= IN_A_ROW)
    }

    /// Whether the directory is in backoff.
    pub(super) fn rests(&self, dir: Ino, now: Instant) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| now < dir.rests_until)
    }

    /// Starts or extends the backoff, because a lease was recalled or is useless.
    pub(super) fn rest(&mut self, dir: Ino, now: Instant) {
        let dir = self.dir(dir, now);
        dir.changes = 0;
        if now < dir.rests_until {
            // This is the same episode of contention, so do not double the backoff.
            dir.rests_until = dir.rests_until.max(now + FIRST_REST);
            return;
        }
        if now.saturating_duration_since(dir.rests_until) > dir.rest * QUIET {
            dir.rest = FIRST_REST;
        }
        dir.rests_until = now + dir.rest;
        dir.rest = (dir.rest * 2).min(LONGEST_REST);
    }

    fn dir(&mut self, ino: Ino, now: Instant) -> &mut Dir {
        if self.dirs.len() >= MOST && !self.dirs.contains_key(&ino) {
            let oldest = self.dirs.iter().min_by_key(|(_, dir)| dir.last).map(|(ino, _)| *ino);
            oldest.and_then(|oldest| self.dirs.remove(&oldest));
        }
        let new = Dir {
            changes: 0,
            listing_cost: 0,
            misses: 0,
            last: now,
            rest: FIRST_REST,
            rests_until: now,
            stirred_until: now,
            in_a_row: 0,
        };
        self.dirs.entry(ino).or_insert(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: Ino = Ino(7);

    #[test]
    fn a_directory_is_worth_a_lease_after_some_changes_and_rests_longer_each_time() {
        let mut stirred = Stirred::default();
        let mut now = Instant::now();
        let stir = |stirred: &mut Stirred, times, now| (0..times).for_each(|_| stirred.changed(DIR, now));
        stir(&mut stirred, ENOUGH - 1, now);
        assert!(!stirred.is_worth(DIR, false, now));
        stir(&mut stirred, 1, now);
        assert!(stirred.is_worth(DIR, false, now) && !stirred.is_worth(DIR, true, now));
        for rest in [1, 2, 4, 8, 16, 32, 64, 64] {
            stirred.rest(DIR, now);
            stir(&mut stirred, ENOUGH, now);
            now += Duration::from_secs(rest) - Duration::from_millis(1);
            assert!(!stirred.is_worth(DIR, false, now), "{rest} s");
            now += Duration::from_millis(1);
            assert!(stirred.is_worth(DIR, false, now), "{rest} s");
            assert!(!stirred.rests(DIR, now));
        }
        now += (QUIET + 1) * LONGEST_REST;
        stirred.rest(DIR, now);
        assert!(
            stirred.rests(DIR, now) && !stirred.rests(DIR, now + FIRST_REST),
            "the backoff resets after a quiet period"
        );
    }

    #[test]
    fn a_large_directory_is_listed_only_after_changes_that_cost_as_much() {
        let (mut stirred, now) = (Stirred::default(), Instant::now());
        assert!(stirred.repays_listing(DIR, SMALL_DIR_ENTRIES, now));
        for _ in 0..100 {
            assert!(!stirred.repays_listing(DIR, 100 * ENTRIES_PER_CHANGE, now) && !stirred.is_worth(DIR, false, now));
            stirred.changed(DIR, now);
        }
        assert!(stirred.is_worth(DIR, false, now) && stirred.repays_listing(DIR, 100 * ENTRIES_PER_CHANGE, now));
    }

    #[test]
    fn a_change_is_the_last_thing_for_a_moment() {
        let (mut stirred, now) = (Stirred::default(), Instant::now());
        assert!(!stirred.is_stirred(DIR, now));
        stirred.changed(DIR, now);
        assert!(stirred.is_stirred(DIR, now) && !stirred.is_stirred(DIR, now + LATELY));
    }

    #[test]
    fn more_changes_are_expected_after_one_of_others_or_several_of_this_client() {
        let (mut stirred, mut now) = (Stirred::default(), Instant::now());
        for _ in 0..2 {
            for _ in 0..IN_A_ROW {
                assert!(!stirred.is_changing(DIR, now));
                now += LATELY / 2;
                stirred.changed(DIR, now);
            }
            assert!(stirred.is_changing(DIR, now));
            now += LATELY;
        }
        stirred.wanted(DIR, now);
        assert!(stirred.is_changing(DIR, now) && !stirred.is_changing(DIR, now + LATELY));
    }

    #[test]
    fn what_happens_during_a_rest_does_not_double_it() {
        let (mut stirred, mut now) = (Stirred::default(), Instant::now());
        for _ in 0..100 {
            now += FIRST_REST / 2;
            stirred.wanted(DIR, now);
        }
        assert!(stirred.is_stirred(DIR, now) && stirred.rests(DIR, now) && !stirred.rests(DIR, now + FIRST_REST));
    }

    #[test]
    fn only_the_last_directories_are_remembered() {
        let (mut stirred, start) = (Stirred::default(), Instant::now());
        for at in 0..2 * MOST as u64 {
            (0..ENOUGH).for_each(|_| stirred.changed(Ino(at), start + Duration::from_millis(at)));
        }
        let later = start + Duration::from_secs(1);
        assert!(stirred.dirs.len() == MOST && stirred.is_worth(Ino(2 * MOST as u64 - 1), false, later));
        assert!(!stirred.is_worth(Ino(0), false, later));
    }
}
