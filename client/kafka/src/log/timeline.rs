//! Decides whether a log may have lost its tail in a failover or a restore.
//!
//! A log records the name of the timeline on which it was last written. On another one it skips offsets, so that a
//! consumer that has read the lost records still gets every new one.

use weft_client::{Refusal, SlotHistory, Timestamp};
use weft_core::ids::{SiteId, SpaceId};
use weft_core::mirror::State;
use weft_core::site::numbers::NumberSkip;

use crate::dir::Dir;
use crate::error::Result;

/// Assumed to exceed the records of a lost tail. With its random part, it is at most a quarter of a blind gap.
pub(super) const FAILOVER_GAP: i64 = 1 << 28;
/// The factor of a skip's random count, by which two restores of one backup go on at different offsets.
const SPREAD: i64 = 256;

/// A stretch of a volume's history in which no acknowledged write was lost.
pub(crate) struct Timeline {
    site: SiteId,
    space: SpaceId,
    /// The cluster's latest restore or failover.
    skip: Option<NumberSkip>,
    promotion: Option<Promotion>,
}

/// The end of the mirror that the volume was.
#[derive(Clone, Copy)]
struct Promotion {
    time: Timestamp,
    source: SiteId,
    /// The source has confirmed that it had nothing newer.
    is_complete: bool,
}

impl Timeline {
    pub(crate) async fn of(dir: &Dir, slot: &SlotHistory) -> Result<Timeline> {
        let mirror = match dir.volume.mirror_state(&dir.cred).await {
            // The site and the space still tell of a failover.
            Err(error) if error.refusal() == Some(&Refusal::Denied) => None,
            state => state?.target,
        };
        let promotion = mirror.and_then(|mirror| match mirror.state {
            State::Promoted(time) => {
                Some(Promotion { time, source: mirror.site, is_complete: mirror.was_promoted_whole() })
            }
            _ => None,
        });

        let site = dir.volume.client().cluster_map().site;
        Ok(Timeline { site, space: dir.volume.info().space, skip: slot.skip, promotion })
    }

    pub(crate) fn name(&self) -> String {
        let promoted = self.promotion.map(|promotion| promotion.time.millis().to_string());
        self.prefix() + &promoted.unwrap_or_default()
    }

    /// Whether this is the timeline `before`. A volume forgets its promotion in a rollback, or with its mirror's state.
    pub(super) fn continues(&self, before: &str) -> bool {
        before == self.name() || self.promotion.is_none() && before.starts_with(&self.prefix())
    }

    /// How many offsets a log skips that was last written on `before`. Weft 0.2.1 and earlier recorded none.
    pub(super) fn gap_after(&self, before: Option<&str>) -> i64 {
        let is_whole = match before {
            Some(before) => self.continues(before) || self.has_all_of(before),
            None => self.skip.is_none() && self.promotion.is_none_or(|promotion| promotion.is_complete),
        };
        if is_whole {
            return 0;
        }
        FAILOVER_GAP + self.skip.map_or(0, |skip| skip.count as i64 * SPREAD)
    }

    /// Whether `before` was at the source of a complete promotion, and this cluster has lost nothing since.
    fn has_all_of(&self, before: &str) -> bool {
        self.promotion.is_some_and(|Promotion { time, source, is_complete }| {
            is_complete && before.starts_with(&format!("{source}-")) && self.skip.is_none_or(|skip| skip.time < time)
        })
    }

    fn prefix(&self) -> String {
        format!("{}-{}-{}-", self.site, self.space.0, self.skip.map_or(0, |skip| skip.count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(secs: i64) -> Timestamp {
        Timestamp { secs, nanos: 0 }
    }

    fn site(id: u32) -> Timeline {
        Timeline { site: SiteId(id), space: SpaceId(1), skip: None, promotion: None }
    }

    fn promoted(id: u32, source: u32, is_complete: bool) -> Timeline {
        Timeline { promotion: Some(Promotion { time: at(50), source: SiteId(source), is_complete }), ..site(id) }
    }

    fn restored(timeline: Timeline, secs: i64, count: u64) -> Timeline {
        Timeline { skip: Some(NumberSkip::new(at(secs), count)), ..timeline }
    }

    fn skips(before: &Timeline, now: &Timeline) -> bool {
        now.gap_after(Some(&before.name())) > 0
    }

    #[test]
    fn only_a_promotion_that_its_source_has_confirmed_skips_nothing() {
        assert!(!skips(&site(1), &site(1)));
        assert!(skips(&site(1), &promoted(2, 1, false)));
        assert!(!skips(&site(1), &promoted(2, 1, true)));

        // The middle of a chain has confirmed it.
        assert!(skips(&site(1), &promoted(3, 2, true)));
        // The fail back is complete, but the reversal has discarded this site's tail.
        assert!(skips(&site(1), &promoted(1, 2, true)));
        assert!(skips(&site(1), &restored(promoted(2, 1, true), 60, 1000)));
        assert!(!skips(&site(1), &restored(promoted(2, 1, true), 40, 1000)));
    }

    #[test]
    fn a_forgotten_promotion_is_no_failover() {
        assert!(!skips(&promoted(2, 1, false), &site(2)));
    }

    #[test]
    fn two_restores_of_one_backup_go_on_at_different_offsets() {
        let gap = |count| restored(site(2), 60, count).gap_after(Some(&site(1).name()));
        assert!(gap(1000) > FAILOVER_GAP && gap(1001) > gap(1000));
    }

    #[test]
    fn a_log_without_a_record_skips_only_after_a_loss() {
        assert_eq!([site(1), promoted(2, 1, true)].map(|now| now.gap_after(None)), [0, 0]);
        assert!(promoted(2, 1, false).gap_after(None) > 0 && restored(site(2), 60, 1000).gap_after(None) > 0);
    }
}
