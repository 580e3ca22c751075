//! Keeps a partition from reusing offsets after a rollback, a promotion or a [failover](super::timeline).
//!
//! A path leads to a slot, which the volumes of one space occupy in turn. The cluster lists their swaps. For each one
//! that a log has not followed yet, its writer skips past the end of the log in the volume that left the slot, or takes a
//! blind gap if it cannot read that. The state is an extended attribute, which a full quota does not refuse.
//!
//! Invariant: the blind gaps of a log add up to [`BLIND_GAP`] times the number of the swap that caused the last one. A
//! log that was lost in an earlier swap has a smaller total, so it ends lower, whatever gaps it took.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use weft_client::{Ino, Refusal, SlotHistory, Swap, Timestamp, VolumeId};

use super::reader::Reader;
use super::timeline::{FAILOVER_GAP, Timeline, gap};
use crate::Code;
use crate::dir::Dir;
use crate::error::{Error, Result, found};
use crate::topic::{LOST_TIMELINE, Topic};
use crate::upkeep::read_time;

const HISTORY: &str = "user.weft.history";
/// Assumed to exceed the records that a lost log had beyond this one: as many offsets as one batch can stand for.
const BLIND_GAP: i64 = 1 << 31;
/// Bounds the empty batches that a damaged attribute can ask for.
const MAX_FLOOR: i64 = 1 << 48;
/// Earlier gaps count towards a group's lag.
const MAX_GAPS: usize = 64;
/// A log that returns to a forgotten slot follows all its swaps again.
const MAX_SLOTS: usize = 64;

/// Where a partition has been written. Snapshots, clones and mirrors inherit it. A swap is named by its map version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct History {
    /// That of the last writer.
    location: Option<Location>,
    /// By slot: the swap before which all offsets that were given out there are below this log's next one.
    followed: BTreeMap<u64, u64>,
    /// The swap that caused the last blind gap.
    blind: u64,
    /// The skipped offsets, in order. The log may not have reached the last of them yet.
    gaps: Vec<Range<i64>>,
    /// The end of the log when it last moved. It may lack batches that were acknowledged before then.
    pub(super) moved_at: i64,
    /// The next offset when a mirror was last promoted, a standby took over or the cluster was restored.
    failed_over_at: Option<i64>,
    /// When it last skipped offsets for such an event, or else was created.
    skipped_ms: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Location {
    timeline: String,
    volume: u64,
    slot: u64,
    /// The swap that brought the volume into the slot, or 0.
    arrived: u64,
}

/// Where a topic was created, which rules out some volumes as earlier holders of its offsets.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Birth {
    site: u32,
    volume: u64,
    /// The latest swap at that time, or 0.
    swap: u64,
}

impl Birth {
    /// That of a new topic. `None` if it would rule out nothing.
    pub(crate) fn of_new(dir: &Dir, slot: &SlotHistory) -> Option<Birth> {
        let swaps = slot.swaps.as_deref().unwrap_or_default();
        if swaps.is_empty() && dir.volume.info().origin.is_none() {
            return None;
        }

        let site = dir.volume.client().cluster_map().site.0;
        Some(Birth { site, volume: dir.volume.id().0, swap: swaps.last().map_or(0, |swap| swap.map_version) })
    }
}

/// The swap that brought the present volume into a slot, or 0.
pub(crate) fn arrival(slot: &SlotHistory) -> u64 {
    slot.swaps.iter().flatten().rfind(|swap| swap.former.is_some()).map_or(0, |swap| swap.map_version)
}

impl History {
    pub(crate) async fn read(dir: &Dir) -> Result<History> {
        let json = dir.xattr(dir.ino(), HISTORY).await?;
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default())
    }

    /// Brings the history up to date with that of the slot, and with the `position` of a consumer. The caller holds the
    /// lock of the log.
    pub(super) async fn update(
        topic: &Topic,
        index: i32,
        log: &Reader,
        slot: &SlotHistory,
        position: Option<i64>,
    ) -> Result<History> {
        let dir = &Dir { volume: log.dir.volume.fenced(), ..log.dir.clone() };
        let end = log.offsets().end;
        let stored = History::read(dir).await?;
        let timeline = Timeline::of(&topic.dir, slot).await?;

        let here = Location::of(dir, slot, timeline.name());

        let mut history = stored.clone();
        if history.skipped_ms.is_none() {
            // A copy of its files has a later birth, but keeps their times.
            history.skipped_ms = Some(earliest_birth(topic, dir).await?.min(log.last_append().await?).millis());
        }
        if history.location.as_ref() != Some(&here) {
            history.follow(topic, index, &here, slot.swaps.as_deref().unwrap_or_default(), end).await?;
            history.move_to(here, end);
        }

        // Below feature level 12, a gateway of Weft 0.2 must still be able to read the log.
        if slot.swaps.is_some() {
            if topic.settings.skips_after_failover() && stored.may_lack_tail(topic, log, &timeline).await? {
                let now = read_time(dir.volume.client()).await?.latest;
                history.skip_failover(end, now.millis())?;
            }
            if let Some(position) = position {
                history.skip_lost_tail(end, position)?;
            }
        }

        if history != stored {
            dir.set_xattr(dir.ino(), HISTORY, serde_json::to_vec(&history).expect("it is JSON").into()).await?;
        }
        Ok(history)
    }

    async fn may_lack_tail(&self, topic: &Topic, log: &Reader, timeline: &Timeline) -> Result<bool> {
        Ok(match (&self.location, &topic.timeline) {
            (Some(location), _) => timeline.has_lost(&location.timeline, location.arrived),
            // The log was unused when it was copied.
            (None, Some(created)) => timeline.has_lost(created, topic.birth.map_or(0, |birth| birth.swap)),
            (None, None) => timeline.has_lost_since(log.last_append().await?),
        })
    }

    fn skip_failover(&mut self, end: i64, now_ms: i64) -> Result<()> {
        let since_ms = self.skipped_ms.replace(now_ms).unwrap_or(now_ms);
        self.skip_to(end, end.max(self.floor()).saturating_add(gap(now_ms.saturating_sub(since_ms))))
    }

    /// No new record gets an offset below this.
    pub(super) fn floor(&self) -> i64 {
        self.gaps.last().map_or(0, |gap| gap.end.min(MAX_FLOOR))
    }

    /// The number of these offsets that were not skipped.
    pub(crate) fn used_among(&self, offsets: Range<i64>) -> i64 {
        let overlap = |gap: &Range<i64>| gap.end.min(offsets.end).saturating_sub(gap.start.max(offsets.start)).max(0);
        self.gaps.iter().map(overlap).fold(offsets.end - offsets.start, i64::saturating_sub).max(0)
    }

    /// Skips the offsets that other volumes gave out in this slot.
    async fn follow(&mut self, topic: &Topic, index: i32, here: &Location, swaps: &[Swap], end: i64) -> Result<()> {
        // Swaps count from 1. Those of a mirror's source are unknown here.
        let number = |version: u64| swaps.iter().position(|swap| swap.map_version == version).map_or(0, |at| at + 1);
        let followed = |history: &History| history.followed.get(&here.slot).map_or(0, |version| number(*version));
        let birth = topic.birth.unwrap_or_default();
        let is_native = birth.volume == here.volume && birth.site == topic.dir.volume.client().cluster_map().site.0;

        let mut next = end.max(self.floor());
        let mut covered = followed(self).max(number(birth.swap));
        let mut last_lost = 0;
        for (at, swap) in swaps.iter().enumerate().rev() {
            if at < covered {
                break;
            }
            let Some(former) = swap.former.filter(|former| former.0 != here.volume) else { continue };

            match accessible(read_former(topic, index, former).await)? {
                Some((theirs, reached)) => {
                    covered = covered.max(followed(&theirs));
                    if reached > next {
                        next = reached;
                        self.blind = theirs.blind;
                    }
                }
                // Only a later volume can have inherited the topic.
                None if is_native && former.0 < birth.volume => {}
                None => last_lost = last_lost.max(swap.map_version),
            }
        }

        let missing_gaps = number(last_lost).saturating_sub(number(self.blind));
        if missing_gaps > 0 {
            next = next.saturating_add(missing_gaps as i64 * BLIND_GAP);
            self.blind = last_lost;
        }
        self.skip_to(end, next)
    }

    /// Records that a log that ends at `end` goes on `here`, and has followed the swaps of that slot.
    fn move_to(&mut self, here: Location, end: i64) {
        self.moved_at = end;
        if self.location.as_ref().is_some_and(|before| before.timeline != here.timeline) {
            self.failed_over_at = Some(end.max(self.floor()));
        }

        if self.followed.len() >= MAX_SLOTS {
            self.followed.pop_last();
        }
        self.followed.insert(here.slot, here.arrived);
        self.location = Some(here);
    }

    /// After a failover, a position past the end proves that a tail was lost. Once there are new records, the consumer
    /// would miss them, and must get an error instead.
    fn skip_lost_tail(&mut self, end: i64, position: i64) -> Result<()> {
        let reached = end.max(self.floor());
        let next = reached.saturating_add(FAILOVER_GAP);
        if self.failed_over_at == Some(reached) && reached < position && position <= next {
            self.skip_to(end, next)?;
        }
        Ok(())
    }

    fn skip_to(&mut self, end: i64, next: i64) -> Result<()> {
        let reached = end.max(self.floor());
        if next <= reached {
            return Ok(());
        }
        if next > MAX_FLOOR {
            return Err(Error::new(Code::InvalidConfig, "the partition cannot skip more offsets: use a new topic"));
        }

        self.gaps.push(reached..next);
        if self.gaps.len() > MAX_GAPS {
            self.gaps.remove(0);
        }
        Ok(())
    }
}

impl Location {
    fn of(dir: &Dir, slot: &SlotHistory, timeline: String) -> Location {
        let info = dir.volume.info();
        Location { timeline, volume: info.id.0, slot: info.slot.0, arrived: arrival(slot) }
    }
}

/// That of the partition in `dir`, or of a lost one that it may replace.
async fn earliest_birth(topic: &Topic, dir: &Dir) -> Result<Timestamp> {
    if topic.timeline.as_deref() != Some(LOST_TIMELINE) {
        return Ok(dir.attr.btime);
    }
    Ok(dir.volume.getattr(&dir.cred, Ino::ROOT).await?.btime)
}

/// The history and the next offset of the partition in another volume.
async fn read_former(topic: &Topic, index: i32, volume: VolumeId) -> Result<(History, i64)> {
    let dir = topic.dir_in(volume).await?.child(&index.to_string()).await?;
    let history = History::read(&dir).await?;
    let next = Reader::open(dir).await?.offsets().end.max(history.floor());
    Ok((history, next))
}

/// `None` for a lasting failure, with which another volume must not block this one.
fn accessible<T>(result: Result<T>) -> Result<Option<T>> {
    use Refusal::{Denied, NotPermitted};
    match result {
        Err(Error::Refused(..)) => Ok(None),
        Err(error) if matches!(error.refusal(), Some(Denied | NotPermitted)) => Ok(None),
        Err(error) if error.refusal().is_some_and(Refusal::is_offline) => Ok(None),
        result => found(result),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(timeline: &str) -> Location {
        Location { timeline: timeline.into(), volume: 1, slot: 1, arrived: 0 }
    }

    #[test]
    fn skipped_offsets_count_once_and_not_as_lag() {
        let mut history = History::default();
        for (end, next, floor) in [(5, 5, 0), (10, 30, 30), (10, 40, 40)] {
            history.skip_to(end, next).unwrap();
            assert_eq!(history.floor(), floor);
        }
        assert_eq!([4..10, 4..42, 20..42].map(|offsets| history.used_among(offsets)), [6, 8, 2]);
    }

    #[test]
    fn a_consumer_moves_the_end_only_once_between_a_failover_and_the_next_record() {
        let mut history = History::default();
        history.move_to(on("source"), 10);
        history.skip_lost_tail(10, 15).unwrap();

        history.move_to(on("mirror"), 10);
        for (end, position) in [(10, 10), (10, i64::MAX), (11, 15)] {
            history.skip_lost_tail(end, position).unwrap();
        }
        assert_eq!(history.floor(), 0);

        for position in [15, 15 + FAILOVER_GAP] {
            history.skip_lost_tail(10, position).unwrap();
            assert_eq!(history.floor(), 10 + FAILOVER_GAP);
        }
    }
}
