//! Compaction: rewrites full segments without the records that a later one of the same key supersedes.
//!
//! It reads and writes beside the appends, and only [`Writer::install`] makes them wait.
//!
//! Invariants:
//! - A new segment takes the name of the first that it stands for, in one step. The others are removed after that, in
//!   order. Any that a kill leaves hold a superset of its records, and reach to its end.
//! - Segments are rewritten in order, so the values before a tombstone are gone before its time starts to run.

mod filter;
mod install;
mod output;
mod plan;

use futures::future::BoxFuture;
use weft_client::Timestamp;

use self::filter::{Filter, Joiner, Latest};
pub use self::install::Change;
use self::install::{Kind, Replacement};
use self::output::Output;
use self::plan::Part;
#[cfg(doc)]
use super::Writer;
use super::age::{self, Now, Stat};
use super::reader::Reader;
use super::segment::{self, Segment};
use crate::Code;
use crate::batch::Batch;
use crate::error::{Error, Result};
use crate::pace::Pace;
use crate::records::millis;
use crate::settings::{Compacting, Settings};

/// Compacts one partition, while its [`Writer`] is alive.
#[non_exhaustive]
pub struct Compactor<'a> {
    reader: &'a Reader,
    settings: &'a Settings,
    memory_bytes: u64,
    now: &'a (dyn Fn() -> Timestamp + Sync),
    /// `None` if `now` is known to be right.
    settled: Option<Timestamp>,
    install: &'a Install<'a>,
    pace: Option<&'a Pace<'a>>,
}

/// Passes a change to [`Writer::install`].
pub type Install<'a> = dyn Fn(Change) -> BoxFuture<'static, Result<()>> + Sync + 'a;

impl<'a> Compactor<'a> {
    /// `reader` is the writer's. `memory_bytes` bounds the table of keys: more keys take several passes.
    pub fn new(
        reader: &'a Reader,
        settings: &'a Settings,
        memory_bytes: u64,
        now: &'a (dyn Fn() -> Timestamp + Sync),
        install: &'a Install<'a>,
    ) -> Compactor<'a> {
        Compactor { reader, settings, memory_bytes, now, settled: None, install, pace: None }
    }

    pub(crate) fn paced(self, pace: &'a Pace<'a>) -> Compactor<'a> {
        Compactor { pace: Some(pace), ..self }
    }

    /// Judges expiry by this time. `now` then only sets the horizons of tombstones.
    pub(crate) fn settled_at(self, settled: Timestamp) -> Compactor<'a> {
        Compactor { settled: Some(settled), ..self }
    }

    /// Returns whether compaction was due. It may be cancelled at any time.
    pub async fn run(&self) -> Result<bool> {
        let Some(compacting) = self.settings.compaction else { return Ok(false) };
        let Some(end) = plan::due(&self.parts().await?, self.reader.marks(), compacting, self.time()) else {
            return Ok(false);
        };

        self.remove_leftovers().await?;
        while self.pass(compacting, end).await? < end {}
        Ok(true)
    }

    fn time(&self) -> Now {
        let now = (self.now)();
        let settled = self.settled.unwrap_or(now);
        Now { settled, latest: now.max(settled) }
    }

    async fn parts(&self) -> Result<Vec<Part>> {
        // A segment that is being created is in the directory before the writer has it.
        let last = self.reader.state.lock().last.base_offset;
        let logs = segment::list(&self.reader.dir).await?;
        let segments: Vec<Stat> = logs.iter().map(|(_, attr)| Stat::of(attr)).collect();
        let last_appends = age::last_appends(&segments, self.time());

        let part = |nth: usize| Part {
            base: logs[nth].0,
            end: logs[nth + 1].0,
            size: segments[nth].size,
            created_ms: millis(segments[nth].btime.min(last_appends[nth])),
            last_append_ms: millis(last_appends[nth]),
        };
        Ok((0..logs.len().saturating_sub(1)).map(part).filter(|part| part.end <= last).collect())
    }

    /// Removes the segments that an interrupted merge has replaced.
    async fn remove_leftovers(&self) -> Result<()> {
        let mut covered = i64::MIN;
        for part in self.parts().await? {
            match part.base < covered {
                true => (self.install)(Change(Kind::Remove(part.base))).await?,
                false => covered = Segment::open(&self.reader.dir, part.base, false).await?.0.index.next_offset,
            }
        }
        Ok(())
    }

    /// Returns how far the log is clean.
    async fn pass(&self, compacting: Compacting, end: i64) -> Result<i64> {
        let mut parts = self.parts().await?;
        parts.retain(|part| part.base < end);
        let start = self.reader.offsets().start;
        let latest = self.latest(&parts, self.reader.marks().cleaned.max(start)).await?;
        parts.retain(|part| part.base < latest.until);

        let delete_retention_ms = compacting.delete_retention_ms;
        let mut filter =
            Filter { latest, start, now: self.time(), delete_retention_ms, is_complete: true, next_horizon_ms: None };

        let mut refusal = None;
        for group in plan::groups(&parts, self.settings.config()) {
            filter.now = self.time();
            filter.is_complete = refusal.is_none();
            match self.rewrite(group, &mut filter).await {
                // A later segment may keep so little that it needs no room.
                Err(error) if error.is_full() => refusal = Some(error),
                rewritten => rewritten?,
            }
        }
        refusal.map_or(Ok(()), Err)?;

        let cleaned = filter.latest.until;
        (self.install)(Change(Kind::Finish { cleaned, horizon_ms: filter.next_horizon_ms })).await?;
        Ok(cleaned)
    }

    async fn latest(&self, parts: &[Part], from: i64) -> Result<Latest> {
        let mut latest = Latest::new(from, self.memory_bytes);
        for part in parts.iter().filter(|part| part.end > from) {
            let mut batches = self.batches(part).await?;
            while let Some(batch) = batches.next().await? {
                if batch.next_offset() > from && !latest.add(&batch)? {
                    return Ok(latest);
                }
            }
        }
        Ok(latest)
    }

    async fn rewrite(&self, group: &[Part], filter: &mut Filter) -> Result<()> {
        // An empty file has its batches in an attribute, and gets them back.
        if let [only] = group
            && only.size > 0
            && !self.would_change(only, filter).await?
        {
            return Ok(());
        }

        let first = self.reader.dir.lookup(&segment::file_name(group[0].base, segment::LOG)).await?;
        let mut output = Output::new(&self.reader.dir, group[0].base, first.mode);
        let mut joiner = Joiner::new(group[0].base);
        for part in group {
            let mut batches = self.batches(part).await?;
            while let Some(batch) = batches.next().await? {
                for kept in filter.apply(&batch)?.unwrap_or_else(|| vec![batch]) {
                    output.write(joiner.push(kept)?).await?;
                }
            }
        }
        output.write(joiner.finish(group[group.len() - 1].end)?).await?;

        let replacement = Replacement {
            bases: group.iter().map(|part| part.base).collect(),
            last_append_ms: group.iter().map(|part| part.last_append_ms).max().unwrap_or_default(),
            first,
            content: output.finish().await?,
        };
        (self.install)(Change(Kind::Replace(Box::new(replacement)))).await
    }

    /// Spares mirrors and snapshots a copy of a segment that stays as it is.
    async fn would_change(&self, part: &Part, filter: &mut Filter) -> Result<bool> {
        let mut batches = self.batches(part).await?;
        while let Some(batch) = batches.next().await? {
            if filter.apply(&batch)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn batches(&self, part: &Part) -> Result<Batches<'a>> {
        let (segment, ..) = Segment::open(&self.reader.dir, part.base, false).await?;
        let batches = Batches { next: part.base, segment, read: bytes::Bytes::new(), pace: self.pace };
        if batches.segment.index.next_offset == part.end { Ok(batches) } else { Err(batches.damaged()) }
    }
}

/// Reads a segment from its start. Rewriting a damaged batch would give it a valid checksum, so each is verified.
struct Batches<'a> {
    segment: Segment,
    next: i64,
    read: bytes::Bytes,
    pace: Option<&'a Pace<'a>>,
}

impl Batches<'_> {
    async fn next(&mut self) -> Result<Option<Batch>> {
        const READ_BYTES: u64 = 1 << 20;
        if self.read.is_empty() {
            if let Some(pace) = self.pace {
                pace.give_way().await;
            }
            let Some(range) = self.segment.index.range(self.next, READ_BYTES) else { return Ok(None) };
            self.read = self.segment.read(range).await?;
        }
        tokio::task::consume_budget().await;

        let batch = Batch::take(&mut self.read)?.filter(|batch| batch.base_offset == self.next && batch.is_intact());
        let batch = batch.ok_or_else(|| self.damaged())?;
        self.next = batch.next_offset();
        Ok(Some(batch))
    }

    fn damaged(&self) -> Error {
        let name = segment::file_name(self.segment.base_offset, segment::LOG);
        Error::new(Code::CorruptMessage, format!("{name} is damaged, or the segment after it is missing"))
    }
}
