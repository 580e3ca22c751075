//! Deleting old records: by age, by size, and on request. None of it needs room in the quota.

use weft_client::{Expect, Timestamp};

use super::index::Index;
use super::marks::Marks;
use super::segment::{self, INDEX, LOG, file_name};
use super::writer::Writer;
use crate::Code;
use crate::error::Result;
use crate::records::millis;
use crate::settings::Settings;
use crate::topic::Config;

impl Writer {
    /// Deletes the oldest segments that the configuration does not keep.
    pub async fn enforce_retention(&mut self, config: &Config, now: Timestamp) -> Result<()> {
        self.retain(config, None, now).await
    }

    /// Enforces retention, and begins a segment if the last one has reached its age.
    pub async fn keep_up(&mut self, settings: &Settings, now: Timestamp) -> Result<()> {
        self.retain(settings.config(), settings.segment_ms.map(i64::unsigned_abs), now).await?;
        self.checkpoint_if_idle().await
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

    async fn retain(&mut self, config: &Config, segment_ms: Option<u64>, now: Timestamp) -> Result<()> {
        let age_ms = |time: Timestamp| millis(now).saturating_sub(millis(time)).max(0) as u64;
        let has_expired = |time: Timestamp| config.retention_ms.is_some_and(|limit| age_ms(time) > limit);
        let logs = segment::list(&self.reader().dir).await?;
        let Some(((_, last), full)) = logs.split_last() else { return Ok(()) };

        let mut total: u64 = logs.iter().map(|(_, attr)| attr.size).sum();
        for (base, attr) in full {
            total -= attr.size;
            if !has_expired(attr.mtime) && config.retention_bytes.is_none_or(|limit| total < limit) {
                break;
            }
            self.remove_segment(*base).await?;
        }

        // Only full segments are deleted or compacted, so a slow partition needs a new one now and then.
        let longest_ms = config.retention_ms.map(|limit| limit / 2).into_iter().chain(segment_ms).min();
        if last.size == 0 || longest_ms.is_none_or(|longest| age_ms(last.btime) <= longest) {
            return Ok(());
        }
        match self.roll().await {
            Err(error) if error.is_full() && has_expired(last.mtime) => self.empty_last().await,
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
