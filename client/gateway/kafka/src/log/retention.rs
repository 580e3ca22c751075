//! Deleting old records: by age, by size, and on request. None of it needs room in the quota.

use weft_client::{Expect, Timestamp};

use super::age::{self, Now, Stat};
use super::index::Index;
use super::marks::Marks;
use super::segment::{self, INDEX, LOG, file_name};
use super::writer::Writer;
use crate::Code;
use crate::error::Result;
use crate::records::millis;
use crate::settings::Settings;
use crate::topic::Config;

/// What retention does with a partition's segments.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    /// How many of the oldest segments are deleted.
    deleted: usize,
    /// Whether a new segment begins.
    rolls: bool,
    /// Whether the last segment is emptied if there is no room for a new one.
    may_empty_last: bool,
    /// Whether the last segment gets the cluster's time, which then bounds the wrong times before it.
    touches_last: bool,
}

impl Plan {
    fn new(segments: &[Stat], config: &Config, segment_ms: Option<i64>, now: Now) -> Plan {
        let Some((last, full)) = segments.split_last() else { return Plan::default() };
        let last_appends = age::last_appends(segments, now);
        let has_expired = |time: Timestamp| config.retention_ms.is_some_and(|limit| age_ms(time, now.settled) > limit);

        let mut total: u64 = segments.iter().map(|segment| segment.size).sum();
        let mut deleted = 0;
        for (segment, last_append) in full.iter().zip(&last_appends) {
            total -= segment.size;
            if !has_expired(*last_append) && config.retention_bytes.is_none_or(|limit| total < limit) {
                break;
            }
            deleted += 1;
        }

        // Only full segments are deleted or compacted, so a slow partition needs a new one now and then.
        let half_retention_ms = config.retention_ms.map(|limit| limit / 2);
        let longest_ms = half_retention_ms.into_iter().chain(segment_ms.map(i64::unsigned_abs)).min();
        let is_too_old = |longest: u64| age_ms(last.btime, now.latest) > longest || last.btime.is_ahead_of(now.latest);
        let rolls = last.size > 0 && longest_ms.is_some_and(is_too_old);

        let may_empty_last = rolls && has_expired(last_appends[full.len()].max(last.ctime));
        Plan { deleted, rolls, may_empty_last, touches_last: !now.is_plausible(last.ctime) }
    }
}

fn age_ms(time: Timestamp, now: Timestamp) -> u64 {
    millis(now).saturating_sub(millis(time)).max(0) as u64
}

impl Writer {
    /// Deletes the oldest segments that the configuration does not keep. `now` must not be ahead of the real time.
    pub async fn enforce_retention(&mut self, config: &Config, now: Timestamp) -> Result<()> {
        self.retain(config, None, Now::exactly(now)).await
    }

    /// Enforces retention, and begins a segment if the last one has reached its age. `now` must not be ahead of the
    /// real time.
    pub async fn keep_up(&mut self, settings: &Settings, now: Timestamp) -> Result<()> {
        self.keep_up_at(settings, Now::exactly(now)).await
    }

    pub(crate) async fn keep_up_at(&mut self, settings: &Settings, now: Now) -> Result<()> {
        self.retain(settings.config(), settings.segment_ms, now).await?;
        self.checkpoint_if_idle().await
    }

    /// Whether [`Writer::keep_up`] would change a segment.
    pub(crate) async fn needs_upkeep(&self, settings: &Settings, now: Timestamp) -> Result<bool> {
        let (_, plan) = self.plan(settings.config(), settings.segment_ms, Now::exactly(now)).await?;
        Ok(plan != Plan::default())
    }

    /// Deletes the records before `offset`, and returns the first offset that is kept. The segment that holds it stays.
    ///
    /// # Errors
    /// [`Code::OffsetOutOfRange`], after which the writer may go on.
    pub async fn delete_before(&mut self, offset: i64) -> Result<i64> {
        let offsets = self.reader().offsets();
        if !(0..=offsets.end).contains(&offset) {
            return Err(Code::OffsetOutOfRange.into());
        }
        let start = offset.max(offsets.start);
        self.mark(Marks { start, ..self.reader().marks() }).await?;

        while let Some(base) = self.first_segment_before(start) {
            self.remove_segment(base).await?;
        }
        if start == offsets.end {
            self.empty_last().await?;
        }
        Ok(start)
    }

    fn first_segment_before(&self, offset: i64) -> Option<i64> {
        let state = self.reader().state.lock();
        let mut bases = state.full.keys().copied().chain([state.last.base_offset]);
        let first = bases.next();
        first.filter(|_| bases.next().is_some_and(|next| next <= offset))
    }

    /// Also returns the base offsets of the segments.
    async fn plan(&self, config: &Config, segment_ms: Option<i64>, now: Now) -> Result<(Vec<i64>, Plan)> {
        let logs = segment::list(&self.reader().dir).await?;
        let (bases, segments): (Vec<i64>, Vec<Stat>) = logs.iter().map(|(base, attr)| (*base, Stat::of(attr))).unzip();
        Ok((bases, Plan::new(&segments, config, segment_ms, now)))
    }

    async fn retain(&mut self, config: &Config, segment_ms: Option<i64>, now: Now) -> Result<()> {
        let (bases, plan) = self.plan(config, segment_ms, now).await?;
        for base in &bases[..plan.deleted] {
            self.remove_segment(*base).await?;
        }

        if plan.touches_last {
            self.touch_last().await.or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })?;
        }
        if !plan.rolls {
            return Ok(());
        }
        match self.roll().await {
            Err(error) if error.is_full() && plan.may_empty_last => self.empty_last().await,
            Err(error) if error.is_full() => Ok(()),
            rolled => rolled,
        }
    }

    pub(super) async fn remove_segment(&mut self, base: i64) -> Result<()> {
        let reader = self.reader().clone();
        reader.state.lock().forget(base);
        for suffix in [INDEX, LOG] {
            self.fenced(reader.dir.remove(&file_name(base, suffix), Expect::Any)).await?;
        }
        Ok(())
    }

    /// Deletes the records of the only segment, by giving its file the name of the next. After a kill they are out of
    /// place there, and the next writer cuts them off.
    async fn empty_last(&mut self) -> Result<()> {
        let reader = self.reader().clone();
        let last = reader.state.lock().last.clone();
        let next = last.index.next_offset;
        if last.index.size == 0 || !reader.state.lock().full.is_empty() {
            return Ok(());
        }

        // Whatever the quota says, the producers' state stays in memory.
        self.save_if_room(next).await?;
        self.fenced(reader.dir.rename(&file_name(last.base_offset, LOG), &file_name(next, LOG))).await?;
        self.begin_segment(segment::Segment::empty(next, last.file.clone()));
        self.fenced(async { Ok(last.file.truncate(0).await?) }).await?;

        self.fenced(reader.dir.remove(&file_name(last.base_offset, INDEX), Expect::Any)).await?;
        self.save_if_room(next).await
    }

    async fn save_if_room(&self, base: i64) -> Result<()> {
        match self.save(base, Index::empty(base)).await {
            Err(error) if error.is_full() => Ok(()),
            saved => saved,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: Config =
        Config { partitions: 1, retention_ms: Some(7 * 86_400_000), retention_bytes: None, segment_bytes: 1024 };
    const UNSET: Timestamp = Timestamp { secs: 5, nanos: 0 };

    fn day(number: i64) -> Timestamp {
        Timestamp { secs: Timestamp::EARLIEST.secs + number * 86_400, nanos: 0 }
    }

    fn written(time: Timestamp) -> Stat {
        Stat { size: 1, btime: time, mtime: time, ctime: time }
    }

    fn plan_on(number: i64, segments: &[Stat]) -> Plan {
        Plan::new(segments, &WEEK, None, Now::exactly(day(number)))
    }

    #[test]
    fn only_the_settled_time_lets_records_expire() {
        let segments = [1, 5, 9].map(|number| written(day(number)));
        let plan = Plan::new(&segments, &WEEK, None, Now { settled: day(10), latest: day(100) });
        assert_eq!(plan, Plan { deleted: 1, rolls: true, ..Plan::default() });
        assert_eq!(
            plan_on(100, &segments),
            Plan { deleted: 2, rolls: true, may_empty_last: true, touches_last: false }
        );
    }

    #[test]
    fn a_settled_time_that_lags_begins_no_segment() {
        let plan = Plan::new(&[written(day(9))], &WEEK, None, Now { settled: day(1), latest: day(9) });
        assert_eq!(plan, Plan::default());
    }

    #[test]
    fn a_segment_with_a_wrong_time_is_kept_for_one_retention() {
        for wrong in [UNSET, day(1000)] {
            let by_its_writer = Stat { mtime: wrong, ..written(day(1)) };
            for first in [by_its_writer, written(wrong)] {
                let segments = [first, written(day(1))];
                assert_eq!((plan_on(8, &segments).deleted, plan_on(9, &segments).deleted), (0, 1), "{first:?}");
            }
        }
    }

    #[test]
    fn a_last_segment_with_a_wrong_time_is_followed_or_touched() {
        for wrong in [UNSET, day(1000)] {
            assert_eq!(plan_on(1, &[written(wrong)]), Plan { rolls: true, touches_last: true, ..Plan::default() });

            let empty = Stat { size: 0, ..written(wrong) };
            assert_eq!(plan_on(1, &[written(wrong), empty]), Plan { touches_last: true, ..Plan::default() });

            let touched = Stat { mtime: day(1), ctime: day(1), ..empty };
            assert_eq!(plan_on(9, &[written(wrong), touched]), Plan { deleted: 1, ..Plan::default() });
        }
    }
}
