//! Decides whether a log may have lost its tail in a failover or a restore.
//!
//! A log records the name of the timeline on which it was last written. On another one it skips offsets, so that a
//! consumer that has read the lost records still gets every new one.

use weft_client::{SlotHistory, Timestamp};
use weft_core::ids::SiteId;
use weft_core::mirror::promotion::LossMarks;
use weft_core::site::numbers::NumberSkip;

use crate::dir::Dir;
use crate::error::Result;

/// Assumed to exceed the records of a lost tail.
pub(super) const FAILOVER_GAP: i64 = 1 << 28;
/// Assumed to exceed a partition's average rate, in records for each millisecond.
const MAX_RATE: i64 = 64;
/// Bounds the effect of a clock that is far ahead: about 35 years.
const MAX_GAP: i64 = 1 << 46;
/// For this long after a loss, a missing topic may be one that the copy lacks.
const RECENT_S: i64 = 7 * 86_400;

/// A stretch of a volume's history in which no acknowledged write was lost.
#[derive(Clone, Copy)]
pub(crate) struct Timeline {
    site: SiteId,
    is_clone: bool,
    /// The cluster's latest restore or failover.
    skip: Option<NumberSkip>,
    /// When the volume was last a mirror.
    promoted: Option<Timestamp>,
    /// Those of that mirror's source, if it had nothing newer.
    source: Option<LossMarks>,
}

impl Timeline {
    pub(crate) async fn of(dir: &Dir, slot: &SlotHistory) -> Result<Timeline> {
        let promotion = dir.volume.mirror_promotion(&dir.cred).await?;
        Ok(Timeline {
            site: dir.volume.client().cluster_map().site,
            is_clone: dir.volume.info().origin.is_some(),
            skip: slot.skip,
            promoted: promotion.map(|promotion| promotion.time),
            source: promotion.and_then(|promotion| promotion.source),
        })
    }

    pub(crate) fn name(&self) -> String {
        name(self.site, self.skip_count(), self.promoted)
    }

    /// Whether it may lack records of a log that was last written on `before`, in a volume that came by the swap `arrived`.
    pub(super) fn has_lost(&self, before: &str, arrived: u64) -> bool {
        let own = self.name();
        // A switchover changes only the site. So does a clone of a mirror, which may be behind.
        let is_switchover = !self.is_clone && without_site(before) == without_site(&own);
        let is_complete_promotion = self.source.is_some_and(|source| {
            let is_latest = self.skip.is_none_or(|skip| Some(skip.time) < self.promoted);
            is_latest && before == name(source.site, source.skip, source.promoted) && arrived == source.swap
        });
        before != own && !is_switchover && !is_complete_promotion
    }

    /// The same for a log of Weft 0.2.1 or earlier, of which only the time of its last append is known.
    pub(super) fn has_lost_since(&self, appended: Timestamp) -> bool {
        let incomplete = self.promoted.filter(|_| self.source.is_none());
        self.skip.map(|skip| skip.time).max(incomplete) >= Some(appended)
    }

    pub(crate) fn has_lost_recently(&self, now: Timestamp) -> bool {
        self.has_lost_since(Timestamp { secs: now.secs.saturating_sub(RECENT_S), nanos: 0 })
    }

    fn skip_count(&self) -> u64 {
        self.skip.map_or(0, |skip| skip.count)
    }
}

/// How many offsets a log skips, `elapsed_ms` after its creation or its last such gap.
///
/// Two copies of one log may each go on in turn, and share no counter. The later one thus starts above the earlier one.
pub(super) fn gap(elapsed_ms: i64) -> i64 {
    FAILOVER_GAP + elapsed_ms.saturating_mul(MAX_RATE).clamp(0, MAX_GAP)
}

fn name(site: SiteId, skip: u64, promoted: Option<Timestamp>) -> String {
    format!("{site}-{skip}-{}", promoted.map_or(0, Timestamp::millis))
}

fn without_site(name: &str) -> Option<&str> {
    Some(name.split_once('-')?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(secs: i64) -> Timestamp {
        Timestamp { secs, nanos: 0 }
    }

    fn site(id: u32) -> Timeline {
        Timeline { site: SiteId(id), is_clone: false, skip: None, promoted: None, source: None }
    }

    fn promoted(id: u32, confirmed_by: Option<Timeline>) -> Timeline {
        let source = confirmed_by.map(|source| {
            let mut marks = LossMarks::default();
            marks.site = source.site;
            marks.skip = source.skip_count();
            marks.promoted = source.promoted;
            marks
        });
        Timeline { promoted: Some(at(50)), source, ..site(id) }
    }

    fn restored(timeline: Timeline, secs: i64) -> Timeline {
        Timeline { skip: Some(NumberSkip::new(at(secs), 1000)), ..timeline }
    }

    fn skips(before: Timeline, now: Timeline) -> bool {
        now.has_lost(&before.name(), 0)
    }

    #[test]
    fn a_switchover_loses_nothing() {
        assert!(!skips(site(1), site(1)) && !skips(site(1), site(2)));
        assert!(skips(site(1), restored(site(1), 60)) && skips(site(1), restored(site(2), 60)));
        assert!(skips(site(1), Timeline { is_clone: true, ..site(2) }));
    }

    #[test]
    fn a_confirmation_covers_only_what_was_written_on_the_timeline_of_the_source() {
        let complete = promoted(2, Some(site(1)));
        assert!(skips(site(1), promoted(2, None)));
        assert!(!skips(site(1), complete));

        assert!(skips(site(3), complete), "the source was the middle of a chain");
        assert!(skips(site(2), complete), "the reversal has discarded this site's tail");
        assert!(skips(site(1), promoted(2, Some(restored(site(1), 40)))), "the source was restored");
        assert!(complete.has_lost(&site(1).name(), 7), "the source was rolled back");
        assert!(skips(site(1), restored(complete, 60)) && !skips(site(1), restored(complete, 40)));
    }

    #[test]
    fn a_log_without_a_record_skips_only_for_a_loss_after_its_last_append() {
        for now in [site(1), promoted(2, Some(site(1)))] {
            assert!(!now.has_lost_since(at(10)));
        }
        for now in [promoted(2, None), restored(site(2), 60)] {
            assert!(now.has_lost_since(at(10)) && !now.has_lost_since(at(70)));
        }
    }

    #[test]
    fn a_wrong_clock_gives_a_gap_within_the_bounds() {
        assert_eq!([-5, 0, 1, i64::MAX].map(|elapsed_ms| gap(elapsed_ms) - FAILOVER_GAP), [0, 0, MAX_RATE, MAX_GAP]);
    }
}
