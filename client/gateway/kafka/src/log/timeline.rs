//! Decides whether a log may have lost its tail in a failover or a restore.
//!
//! A log records the name of the timeline on which it was last written. On another one it skips offsets, so that a
//! consumer that has read the lost records still gets every new one.

use weft_client::{SlotHistory, Timestamp};
use weft_core::ids::SiteId;
use weft_core::mirror::promotion::LossMarks;
use weft_core::site::numbers::NumberSkip;

use super::history::arrival;
use crate::dir::Dir;
use crate::error::Result;

/// Assumed to exceed the records of a lost tail.
pub(super) const FAILOVER_GAP: i64 = 1 << 28;
/// Assumed to exceed a partition's average rate, in records for each millisecond.
const MAX_RATE: i64 = 64;
/// Bounds the effect of a clock that is far ahead: about 35 years.
const MAX_GAP: i64 = 1 << 46;

/// A stretch of a volume's history in which no acknowledged write was lost.
#[derive(Clone, Copy)]
pub(crate) struct Timeline {
    site: SiteId,
    /// That of the topic's directory, which tells a copy of its files from the original.
    born: Timestamp,
    /// When the volume was made, if it is a clone.
    cloned: Option<Timestamp>,
    /// The swap that brought the volume into its slot, or 0.
    arrived: u64,
    /// The cluster's latest restore or failover.
    skip: Option<NumberSkip>,
    /// When the volume was last a mirror.
    promoted: Option<Timestamp>,
    /// Those of that mirror's source, if it had nothing newer.
    source: Option<LossMarks>,
}

impl Timeline {
    /// `dir` is the topic's.
    pub(crate) async fn of(dir: &Dir, slot: &SlotHistory) -> Result<Timeline> {
        let promotion = dir.volume.mirror_promotion(&dir.cred).await?;
        Ok(Timeline {
            site: dir.volume.client().cluster_map().site,
            born: dir.attr.btime,
            cloned: dir.volume.info().origin.as_ref().map(|_| dir.volume.info().created),
            arrived: arrival(slot),
            skip: slot.skip,
            promoted: promotion.map(|promotion| promotion.time),
            source: promotion.and_then(|promotion| promotion.source),
        })
    }

    pub(crate) fn name(&self) -> String {
        self.name_at(self.site, self.skip_count(), self.promoted)
    }

    fn name_at(&self, site: SiteId, skip: u64, promoted: Option<Timestamp>) -> String {
        format!("{site}-{skip}-{}-{}", promoted.map_or(0, Timestamp::millis), self.born.millis())
    }

    /// Whether it may lack records of a log that was last written on `before`, in a volume that came by the swap `arrived`.
    pub(super) fn has_lost(&self, before: &str, arrived: u64) -> bool {
        let own = self.name();
        // A switchover changes only the site. So does a clone of a mirror, which may be behind.
        let is_same_volume = self.cloned.is_none() || arrived != 0 && arrived == self.arrived;
        let is_switchover = is_same_volume && without_site(before) == without_site(&own);
        let is_complete_promotion = self.source.is_some_and(|source| {
            let is_latest = self.skip.is_none_or(|skip| Some(skip.time) < self.promoted);
            is_latest && before == self.name_at(source.site, source.skip, source.promoted) && arrived == source.swap
        });
        before != own && !is_switchover && !is_complete_promotion
    }

    /// The same for a log of Weft 0.2.1 or earlier, of which only the time of its last append is known.
    pub(super) fn has_lost_since(&self, appended: Timestamp) -> bool {
        self.last_loss() >= Some(appended)
    }

    /// Whether a topic of this name may ever have been lost. A cluster's restore counts for later volumes too, since it
    /// may have lost a whole volume.
    pub(crate) fn may_replace_lost_topic(&self) -> bool {
        self.arrived != 0 || self.last_loss().is_some()
    }

    /// The latest failover or restore that may have lost writes.
    fn last_loss(&self) -> Option<Timestamp> {
        let is_lossless = |source: LossMarks| source.skip == 0 && source.swap == 0 && source.promoted.is_none();
        let incomplete = self.promoted.filter(|_| !self.source.is_some_and(is_lossless));
        self.skip.map(|skip| skip.time).max(incomplete)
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
        Timeline { site: SiteId(id), born: at(1), cloned: None, arrived: 0, skip: None, promoted: None, source: None }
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

        let clone = Timeline { cloned: Some(at(5)), ..site(2) };
        assert!(skips(site(1), clone));
        assert!(!Timeline { arrived: 7, ..clone }.has_lost(&site(1).name(), 7), "it was rolled back before");
    }

    #[test]
    fn a_new_topic_may_replace_one_that_any_loss_took() {
        let rolled_back = Timeline { cloned: Some(at(50)), arrived: 7, ..site(1) };
        let failed_back = promoted(1, Some(promoted(2, None)));
        for lossy in [rolled_back, failed_back, promoted(2, None), restored(site(1), 50)] {
            for born in [0, 60, 1 << 40] {
                assert!(Timeline { born: at(born), ..lossy }.may_replace_lost_topic());
            }
        }

        let clone = Timeline { cloned: Some(at(50)), ..site(1) };
        for whole in [site(1), clone, promoted(2, Some(site(1)))] {
            assert!(!whole.may_replace_lost_topic());
        }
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
