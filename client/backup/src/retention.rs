//! Which backups a prune keeps.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::ids::SiteId;
use weft_core::time::Timestamp;

/// A backup is kept if any rule selects it. Each rule counts only the periods that have a backup, in UTC, and counts
/// those of each cluster apart, and anew once it has taken over from another or lost changes. Without any rule, all
/// are kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Retention {
    /// The latest backups.
    pub last: u32,
    /// The last backup of each of the latest days.
    pub daily: u32,
    /// Likewise of weeks, which start on Monday.
    pub weekly: u32,
    /// Likewise of months.
    pub monthly: u32,
    /// The ids of backups that are removed whatever the rules say.
    pub remove: Vec<String>,
}

/// What the rules need of a backup.
#[derive(Clone, Copy)]
pub(crate) struct Dated {
    pub(crate) site: SiteId,
    pub(crate) branch: Branch,
    pub(crate) time: Timestamp,
    /// Whether the clock may have been ahead.
    pub(crate) is_doubted: bool,
    /// Whether it lacks data.
    pub(crate) is_incomplete: bool,
}

/// A stretch of a cluster's history. A later one may lack changes of an earlier one, which a fail back or a start from
/// an older copy has discarded.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Branch {
    pub(crate) term: u64,
    pub(crate) skip: u64,
}

impl Retention {
    /// Whether there is a rule.
    pub fn has_rules(&self) -> bool {
        [self.last, self.daily, self.weekly, self.monthly] != [0; 4]
    }

    /// The positions of the backups to keep, which are given in the order in which they were made. One whose time may be
    /// wrong, or that is incomplete, is kept like any other, but displaces none.
    pub(crate) fn select(&self, backups: &[Dated]) -> BTreeSet<usize> {
        if !self.has_rules() {
            return (0..backups.len()).collect();
        }

        let all: Vec<(usize, Dated)> = backups.iter().copied().enumerate().collect();
        let is_in_order = |(at, one): &(usize, Dated)| {
            let mut later = backups[*at..].iter().filter(|later| later.site == one.site);
            !one.is_doubted && !later.any(|later| one.time.is_ahead_of(later.time))
        };
        let in_order: Vec<(usize, Dated)> = all.iter().copied().filter(is_in_order).collect();

        let mut kept = BTreeSet::new();
        for (rules, mut some) in [(self.clone(), all), (Retention { last: 0, ..self.clone() }, in_order)] {
            kept.extend(rules.select_among(&some));
            some.retain(|(_, one)| !one.is_incomplete);
            kept.extend(rules.select_among(&some));
        }
        kept
    }

    fn select_among(&self, backups: &[(usize, Dated)]) -> BTreeSet<usize> {
        type Period = fn(usize, Timestamp) -> i64;
        let rules: [(u32, Period); 4] = [
            (self.last, |at, _| at as i64),
            (self.daily, |_, time| time.days()),
            // The first of January 1970 was a Thursday.
            (self.weekly, |_, time| (time.days() + 3).div_euclid(7)),
            (self.monthly, |_, time| time.date().0 * 12 + time.date().1),
        ];

        let mut kept = BTreeSet::new();
        for (count, period) in rules {
            let mut seen: BTreeMap<(SiteId, Branch), BTreeSet<i64>> = BTreeMap::new();
            for &(at, Dated { site, branch, time, .. }) in backups.iter().rev() {
                let periods = seen.entry((site, branch)).or_default();
                if periods.len() < count as usize && periods.insert(period(at, time)) {
                    kept.insert(at);
                }
            }
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 28 December 2026, a Monday.
    const MONDAY: i64 = 20_815;
    /// The hour of the backups that lack data.
    const INCOMPLETE: i64 = 13;

    fn kept(retention: &Retention, backups: &[(u32, i64, i64)]) -> Vec<usize> {
        let at = |(site, day, hour): &(u32, i64, i64)| {
            let time = Timestamp { secs: (MONDAY + day) * 86_400 + hour * 3600, nanos: 0 };
            Dated {
                site: SiteId(*site),
                branch: Branch::default(),
                time,
                is_doubted: false,
                is_incomplete: *hour == INCOMPLETE,
            }
        };
        retention.select(&backups.iter().map(at).collect::<Vec<_>>()).into_iter().collect()
    }

    #[test]
    fn each_rule_keeps_the_last_backup_of_its_periods() {
        let backups = [(1, -40, 0), (1, -8, 0), (1, -2, 0), (1, -1, 23), (1, 0, 0), (1, 2, 1), (1, 2, 2)];
        assert_eq!(kept(&Retention { daily: 2, ..Retention::default() }, &backups), [4, 6]);
        assert_eq!(kept(&Retention { weekly: 3, ..Retention::default() }, &backups), [1, 3, 6]);
        assert_eq!(kept(&Retention { last: 2, monthly: 9, ..Retention::default() }, &backups), [0, 5, 6]);
        assert_eq!(kept(&Retention::default(), &backups).len(), backups.len());
    }

    #[test]
    fn a_backup_from_the_future_displaces_none_and_goes_in_its_turn() {
        let backups = [(1, 0, 0), (1, 1, 0), (1, 400, 0), (1, 2, 0), (1, 3, 0), (1, 4, 0)];
        let daily = Retention { daily: 3, ..Retention::default() };
        assert_eq!(kept(&daily, &backups[..4]), [0, 1, 2, 3]);
        assert_eq!(kept(&daily, &backups), [3, 4, 5]);
        assert_eq!(kept(&Retention { last: 1, ..Retention::default() }, &backups[..4]), [3]);
    }

    #[test]
    fn incomplete_backups_displace_no_complete_one() {
        let backups = [(1, 0, 0), (1, 1, 0), (1, 1, INCOMPLETE), (1, 2, INCOMPLETE), (1, 3, INCOMPLETE)];
        assert_eq!(kept(&Retention { last: 1, ..Retention::default() }, &backups), [1, 4]);
        assert_eq!(kept(&Retention { daily: 2, ..Retention::default() }, &backups), [0, 1, 3, 4]);
    }

    #[test]
    fn a_new_cluster_does_not_displace_the_backups_of_the_lost_one() {
        let retention = Retention { daily: 1, ..Retention::default() };
        assert_eq!(kept(&retention, &[(1, 0, 0), (1, 1, 0), (2, 2, 0), (2, 3, 0)]), [1, 3]);
    }
}
