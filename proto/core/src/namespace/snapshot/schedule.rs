//! Scheduled snapshots and their retention.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::{NONE, Snapshot};
use crate::codec;
use crate::ids::{Epoch, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::clone;
use crate::namespace::records::{self, damaged};
use crate::time::Timestamp;
use crate::view::{View, ViewError};

/// The name pattern of scheduled snapshots; `0` stands for any digit. Snapshots with other names are never expired.
const NAME_PATTERN: &[u8] = b"auto-0000-00-00T0000Z";
const PREFIX: &str = "auto-";

/// A retention policy: keeps the first scheduled snapshot of each of the last N hours, days, weeks and months. One
/// snapshot is taken per shortest period in use. If all counts are zero, none is taken or expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    /// The number of hourly snapshots to keep.
    pub hourly: u32,
    /// The number of daily snapshots to keep. Days are in UTC.
    pub daily: u32,
    /// The number of weekly snapshots to keep. Weeks start on Monday.
    pub weekly: u32,
    /// The number of monthly snapshots to keep.
    pub monthly: u32,
}

/// The actions that a schedule requires at some time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// The name of the snapshot to take, if one is due.
    pub take: Option<Name>,
    /// The expired snapshots.
    pub delete: Vec<Name>,
}

/// Maps a time to the index of its hour, day, week or month.
type Period = fn(Timestamp) -> i64;

impl Schedule {
    /// Whether the schedule is disabled.
    pub fn is_none(&self) -> bool {
        *self == Schedule::default()
    }

    /// The actions due, given the existing scheduled snapshots, oldest first. Protected snapshots never expire.
    pub fn due(&self, now: Timestamp, taken: &[Snapshot]) -> Due {
        self.due_by(now, now, taken)
    }

    /// [`Schedule::due`] with a clock that may be wrong. A snapshot that is dated after the `settled` time displaces no
    /// other, and stays until every rule has its count of later ones.
    pub fn due_by(&self, now: Timestamp, settled: Timestamp, taken: &[Snapshot]) -> Due {
        let periods: [(Period, u32); 4] = [
            (|time| time.secs.div_euclid(3600), self.hourly),
            (|time| time.days(), self.daily),
            // 1970 began on a Thursday.
            (|time| (time.days() + 3).div_euclid(7), self.weekly),
            (|time| time.date().0 * 12 + time.date().1, self.monthly),
        ];
        let mut rules = periods.into_iter().filter(|(_, count)| *count > 0).peekable();
        let Some((shortest, _)) = rules.peek().copied() else { return Due::default() };
        let is_due = taken.iter().all(|snapshot| shortest(snapshot.made) != shortest(now));

        let (doubted, dated): (Vec<&Snapshot>, Vec<&Snapshot>) =
            taken.iter().partition(|snapshot| snapshot.made.is_ahead_of(settled));
        let mut kept = BTreeSet::new();
        let mut is_complete = true;
        for (period, count) in rules {
            let mut firsts: BTreeMap<i64, Epoch> = BTreeMap::new();
            for snapshot in &dated {
                firsts.entry(period(snapshot.made)).or_insert(snapshot.epoch);
            }
            is_complete &= firsts.len() >= count as usize;
            kept.extend(firsts.into_values().rev().take(count as usize));
        }
        let oldest = kept.first().copied().filter(|_| is_complete);
        kept.extend(doubted.iter().map(|snapshot| snapshot.epoch).filter(|epoch| Some(*epoch) > oldest));

        let expired = taken.iter().filter(|snapshot| !snapshot.protected && !kept.contains(&snapshot.epoch));
        Due { take: is_due.then(|| name(now)), delete: expired.map(|snapshot| snapshot.name.clone()).collect() }
    }
}

/// `auto-2026-12-17T0640Z`.
fn name(time: Timestamp) -> Name {
    let (year, month, day) = time.date();
    let minutes = time.secs.rem_euclid(86_400) / 60;
    let hour = minutes / 60;
    let minute = minutes % 60;
    let text = format!("{PREFIX}{year:04}-{month:02}-{day:02}T{hour:02}{minute:02}Z");
    Name::parse(text).expect("a formatted timestamp is a valid name")
}

fn is_scheduled(name: &Name) -> bool {
    let name = name.as_bytes();
    let fits = |(byte, like): (&u8, &u8)| if *like == b'0' { byte.is_ascii_digit() } else { byte == like };
    name.len() == NAME_PATTERN.len() && name.iter().zip(NAME_PATTERN).all(fits)
}

/// The schedule of a volume.
pub(crate) fn schedule(view: &dyn View, volume: VolumeId) -> Result<Schedule, ViewError> {
    Ok(records::get(view, &keys::schedule(volume))?.unwrap_or_default())
}

/// The actions due for all volumes of a group, at `now` or the group's clock, whichever is later.
///
/// # Errors
/// The store failed.
pub fn due(view: &dyn View, now: Timestamp) -> Result<Vec<(VolumeId, Due)>, ViewError> {
    let now = now.max(records::get(view, &keys::clock())?.unwrap_or(now));
    due_by(view, now, now)
}

/// [`due`], as [`Schedule::due_by`] decides it.
///
/// # Errors
/// The store failed.
pub fn due_by(view: &dyn View, now: Timestamp, settled: Timestamp) -> Result<Vec<(VolumeId, Due)>, ViewError> {
    let now = now.max(records::get(view, &keys::clock())?.unwrap_or(now));
    let mut all: Vec<(VolumeId, Schedule)> = Vec::new();
    records::scan(view, keys::schedules(), |key, value| {
        let volume = keys::head_volume(key).map_err(|err| damaged(key, &err))?;
        all.push((volume, codec::decode(value).map_err(|err| damaged(key, &err))?));
        Ok(ControlFlow::Continue(()))
    })?;
    let mut due = Vec::new();
    for (volume, schedule) in all {
        let taken = taken(view, volume)?;
        let Due { take, delete } = schedule.due_by(now, settled, &taken);
        let unwanted: BTreeSet<Name> = delete.into_iter().collect();
        let mut delete = Vec::new();
        for snapshot in taken.iter().filter(|snapshot| unwanted.contains(&snapshot.name)) {
            // The origin of a clone does not expire.
            if clone::dependent_clones(view, volume, Some(snapshot.epoch), 1)?.is_empty() {
                delete.push(snapshot.name.clone());
            }
        }
        let of_volume = Due { take, delete };
        if of_volume != Due::default() {
            due.push((volume, of_volume));
        }
    }
    Ok(due)
}

/// The scheduled snapshots, oldest first. There may be thousands, and log application waits meanwhile, so they are read
/// in one sequential scan.
fn taken(view: &dyn View, volume: VolumeId) -> Result<Vec<Snapshot>, ViewError> {
    let mut taken = Vec::new();
    records::scan(view, keys::snapshots(volume, NONE), |key, value| {
        let snapshot: Snapshot = codec::decode(value).map_err(|err| damaged(key, &err))?;
        if is_scheduled(&snapshot.name) {
            taken.push(snapshot);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(secs: i64) -> Timestamp {
        Timestamp { secs, nanos: 5 }
    }

    fn snapshot(epoch: u64, made: Timestamp) -> Snapshot {
        Snapshot {
            id: 0,
            epoch: Epoch(epoch),
            name: name(made),
            made,
            protected: false,
            bytes: 0,
            inodes: 0,
            before: Epoch(0),
        }
    }

    #[test]
    fn scheduled_names_encode_the_time_and_match_only_the_pattern() {
        let made = name(at(1_766_000_000));
        assert_eq!(made.as_bytes(), b"auto-2025-12-17T1933Z");
        assert!(is_scheduled(&made));
        for other in ["auto-2025-12-17T1933", "auto-2025-12-17T193xZ", "auto-", "monday"] {
            assert!(!is_scheduled(&Name::parse(other).expect("a valid name")), "{other}");
        }
    }

    #[test]
    fn retention_keeps_the_first_snapshot_of_each_period() {
        let schedule = Schedule { hourly: 3, daily: 2, weekly: 0, monthly: 1 };
        let mut taken = Vec::new();
        let mut epoch = 0;
        // Every 15 minutes for 40 days from 2025-11-20, with occasional outages of several hours.
        let start = 1_763_596_800;
        for quarter in (0..40 * 96).filter(|quarter| quarter % 300 > 20) {
            let now = at(start + quarter * 900);
            let due = schedule.due(now, &taken);
            taken.retain(|snapshot: &Snapshot| !due.delete.contains(&snapshot.name));
            if due.take.is_some() {
                epoch += 1;
                taken.push(snapshot(epoch, now));
            }
            assert!(taken.len() <= 3 + 2 + 1 + 1, "{} at {now:?}", taken.len());
        }
        let last = start + (40 * 96 - 1) * 900;
        let due = schedule.due(at(last), &taken);
        taken.retain(|snapshot| !due.delete.contains(&snapshot.name));
        let names: Vec<String> = taken.iter().map(|snapshot| snapshot.name.to_string()).collect();
        // The first of the month, of the last two days, of the last three hours.
        assert_eq!(
            names,
            [
                "auto-2025-12-01T0000Z",
                "auto-2025-12-28T0000Z",
                "auto-2025-12-29T0000Z",
                "auto-2025-12-29T2100Z",
                "auto-2025-12-29T2200Z",
                "auto-2025-12-29T2300Z"
            ]
        );
        assert_eq!(due.take, None, "at most one snapshot per hour");
    }

    #[test]
    fn protected_snapshots_never_expire_nor_any_without_a_schedule() {
        let mut taken: Vec<Snapshot> = (1..6).map(|hour| snapshot(hour, at(hour as i64 * 3600))).collect();
        taken[1].protected = true;
        let schedule = Schedule { hourly: 2, ..Schedule::default() };
        let due = schedule.due(at(5 * 3600 + 10), &taken);
        assert_eq!(due, Due { take: None, delete: vec![taken[0].name.clone(), taken[2].name.clone()] });
        assert_eq!(Schedule::default().due(at(9 * 3600), &taken), Due::default());
        assert!(schedule.due(at(6 * 3600), &taken).take.is_some());
        // No snapshot is due if the clock went back to an hour that has one.
        assert_eq!(schedule.due(at(3600 + 10), &taken).take, None);
    }

    /// The snapshots of a volume that keeps three hourly ones. Times are in hours.
    #[derive(Default)]
    struct Hourly {
        taken: Vec<Snapshot>,
        epoch: u64,
    }

    impl Hourly {
        /// Takes and expires as a leader does, and returns the times of the snapshots that are left.
        fn run(&mut self, now: i64, settled: i64) -> Vec<i64> {
            let schedule = Schedule { hourly: 3, ..Schedule::default() };
            loop {
                let due = schedule.due_by(at(now * 3600), at(settled * 3600), &self.taken);
                if due == Due::default() {
                    return self.taken.iter().map(|snapshot| snapshot.made.secs / 3600).collect();
                }

                self.taken.retain(|snapshot| !due.delete.contains(&snapshot.name));
                if due.take.is_some() {
                    self.epoch += 1;
                    assert!(self.epoch < 100, "a snapshot is taken and expires again and again");
                    self.taken.push(snapshot(self.epoch, at(now * 3600)));
                }
            }
        }

        fn since(first: i64) -> Hourly {
            let mut hourly = Hourly::default();
            for hour in first..first + 3 {
                hourly.run(hour, hour);
            }
            hourly
        }
    }

    #[test]
    fn a_snapshot_from_the_future_displaces_none_and_expires_in_its_turn() {
        const AHEAD: i64 = 30 * 24;
        let mut hourly = Hourly::since(0);
        assert_eq!(hourly.run(AHEAD, 2), [0, 1, 2, AHEAD]);

        assert_eq!(hourly.run(3, 3), [1, 2, AHEAD, 3]);
        assert_eq!(hourly.run(4, 4), [2, AHEAD, 3, 4]);
        assert_eq!(hourly.run(5, 5), [3, 4, 5]);
    }

    #[test]
    fn a_clock_that_is_behind_for_a_while_expires_no_snapshot() {
        let mut hourly = Hourly::since(100);
        assert!(hourly.run(50, 50).starts_with(&[100, 101, 102]));
        assert_eq!(hourly.run(103, 103), [101, 102, 103]);
    }
}
