//! Which directories this client changes again and again at the server, though others may know what is in them: those are
//! worth a write lease. And which of them others want to change: those are left alone for a while, unless
//! this client looks there far more often than anybody changes something. Decides with the time it is given.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::Ino;

/// Changes at the server before a lease is worth what it costs: an entry, a listing, and another entry at its end.
const ENOUGH: u32 = 3;
/// The same where another lease must be given up for it.
const ENOUGH_TO_CHANGE: u32 = 32;
/// A write lease begins with a listing. Up to this size that is always worth it.
const SMALL_DIR_ENTRIES: u64 = 16 << 10;
/// In a larger directory, listing this many entries costs about as much as one change at the server.
const ENTRIES_PER_CHANGE: u64 = 1024;
/// How long a directory is left to the server after its lease was wanted back or was of no use; doubled each time.
const FIRST_REST: Duration = Duration::from_secs(1);
const LONGEST_REST: Duration = Duration::from_secs(64);
/// After so many rests without a recall the next one is short again.
const QUIET: u32 = 4;
/// For so long a change is the last thing that happened.
const LATELY: Duration = Duration::from_secs(1);
/// So many changes of this client alone, each within [`LATELY`] of the last, say that more will follow.
const IN_A_ROW: u32 = 3;
/// Directories remembered.
const MOST: usize = 256;

#[derive(Default)]
pub(super) struct Stirred {
    dirs: BTreeMap<Ino, Dir>,
}

struct Dir {
    changes: u32,
    /// The number of changes that repays its listing, as of its last write lease.
    listing_cost: u64,
    /// Looks at the server since anybody was known to change it.
    misses: u64,
    last: Instant,
    rest: Duration,
    rests_until: Instant,
    stirred_until: Instant,
    /// Changes since it was last left alone.
    in_a_row: u32,
}

impl Dir {
    fn stir(&mut self, changes: u32, now: Instant) {
        self.in_a_row = if now < self.stirred_until { self.in_a_row.saturating_add(changes) } else { changes };
        (self.misses, self.stirred_until) = (0, now + LATELY);
    }
}

impl Stirred {
    /// A change was made in a directory at the server.
    pub(super) fn changed(&mut self, dir: Ino, now: Instant) {
        let dir = self.dir(dir, now);
        dir.changes += 1;
        dir.last = now;
        dir.stir(1, now);
    }

    /// Somebody else wants to change a directory on which there is a read lease.
    pub(super) fn wanted(&mut self, dir: Ino, now: Instant) {
        self.rest(dir, now);
        self.dir(dir, now).stir(IN_A_ROW, now);
    }

    /// A look into a directory that changes goes to the server. Whether something pays now that `costs` as much as so many of them.
    /// Whoever buys it then pays at most twice what it would if it knew when the next change comes (the ski rental problem: Karlin et
    /// al., Competitive snoopy caching, 1988).
    pub(super) fn missed(&mut self, dir: Ino, costs: u64) -> bool {
        let Some(dir) = self.dirs.get_mut(&dir) else { return false };
        dir.misses += 1;
        dir.misses >= costs
    }

    /// What paid is asked for: looks are counted anew.
    pub(super) fn bought(&mut self, dir: Ino) {
        self.dirs.entry(dir).and_modify(|dir| dir.misses = 0);
    }

    /// Whether a lease should be asked for. `full`: another one must go for it.
    pub(super) fn is_worth(&self, dir: Ino, full: bool, now: Instant) -> bool {
        let enough = if full { ENOUGH_TO_CHANGE } else { ENOUGH };
        let repaid = |dir: &Dir| u64::from(dir.changes) >= dir.listing_cost.max(enough.into());
        self.dirs.get(&dir).is_some_and(|dir| repaid(dir) && now >= dir.rests_until)
    }

    /// Notes the size of a directory, and says whether the changes so far have cost as much as listing it.
    pub(super) fn repays_listing(&mut self, dir: Ino, entries: u64, now: Instant) -> bool {
        if entries <= SMALL_DIR_ENTRIES {
            return true;
        }
        let dir = self.dir(dir, now);
        dir.listing_cost = entries / ENTRIES_PER_CHANGE;
        u64::from(dir.changes) >= dir.listing_cost
    }

    /// Whether a directory was changed just now, by this client or by others.
    pub(super) fn is_stirred(&self, dir: Ino, now: Instant) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| now < dir.stirred_until)
    }

    /// Whether more changes are likely to follow: others made one just now, or this client several.
    pub(super) fn is_changing(&self, dir: Ino, now: Instant) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| now < dir.stirred_until && dir.in_a_row >= IN_A_ROW)
    }

    /// Whether a directory is left alone.
    pub(super) fn rests(&self, dir: Ino, now: Instant) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| now < dir.rests_until)
    }

    /// A lease was wanted back, or is of no use there.
    pub(super) fn rest(&mut self, dir: Ino, now: Instant) {
        let dir = self.dir(dir, now);
        dir.changes = 0;
        if now < dir.rests_until {
            // It is the same unrest.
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
        assert!(stirred.rests(DIR, now) && !stirred.rests(DIR, now + FIRST_REST), "it was quiet for long");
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
