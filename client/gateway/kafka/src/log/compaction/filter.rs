//! Decides which records compaction keeps. Pure.

use std::collections::HashMap;

use weft_client::Timestamp;
use weft_core::time::MAX_SKEW_S;
use xxhash_rust::xxh3::xxh3_128;

use crate::batch::Batch;
use crate::error::Result;
use crate::log::age::Now;
use crate::records::{self, Record, millis};

/// What a key costs at the worst moment: an entry of 25 bytes, in a table that is being copied to one of twice the size.
const BYTES_PER_KEY: u64 = 86;
/// Clients hold time differences in nanoseconds. A tombstone that must stay for longer gets no horizon.
const LONGEST_HORIZON_MS: i64 = 100 * 365 * 86_400_000;

/// The latest offset of each key in a range of the log, by a hash of 128 bits.
pub(super) struct Latest {
    offsets: HashMap<[u64; 2], i64>,
    max_keys: usize,
    /// The end of the range.
    pub(super) until: i64,
}

impl Latest {
    pub(super) fn new(from: i64, memory_bytes: u64) -> Latest {
        Latest { offsets: HashMap::new(), max_keys: (memory_bytes / BYTES_PER_KEY).max(1) as usize, until: from }
    }

    /// Extends the range by the batch that follows. `false` if only a part of it fitted.
    pub(super) fn add(&mut self, batch: &Batch) -> Result<bool> {
        for record in records::decode(batch)? {
            let record = record?;
            let Some(key) = record.key.as_deref().filter(|_| record.offset >= self.until).map(hash) else { continue };

            if let Some(offset) = self.offsets.get_mut(&key) {
                *offset = record.offset;
            } else if self.offsets.len() < self.max_keys {
                self.offsets.insert(key, record.offset);
            } else {
                self.until = record.offset;
                return Ok(false);
            }
        }

        self.until = self.until.max(batch.next_offset());
        Ok(true)
    }

    fn supersedes(&self, record: &Record) -> bool {
        let latest = record.key.as_deref().and_then(|key| self.offsets.get(&hash(key)));
        latest.is_some_and(|latest| *latest > record.offset)
    }
}

fn hash(key: &[u8]) -> [u64; 2] {
    let hash = xxh3_128(key);
    [hash as u64, (hash >> 64) as u64]
}

/// One pass over the log, in the order of its offsets.
pub(super) struct Filter {
    pub(super) latest: Latest,
    /// The records before it were deleted.
    pub(super) start: i64,
    pub(super) now: Now,
    pub(super) delete_retention_ms: i64,
    /// Whether the pass has left nothing out so far. Only then are the values before a tombstone known to be gone.
    pub(super) is_complete: bool,
    /// The earliest time at which a tombstone that was kept may go.
    pub(super) next_horizon_ms: Option<i64>,
}

impl Filter {
    /// What takes the place of a batch. `None` if it stays as it is.
    pub(super) fn apply(&mut self, batch: &Batch) -> Result<Option<Vec<Batch>>> {
        let stored = batch.horizon_ms().filter(|ms| !is_wrong_horizon(*ms, self.delete_retention_ms, self.now));
        let has_expired = stored.is_some_and(|horizon| horizon <= millis(self.now.settled));

        let mut kept = Vec::new();
        for record in records::decode(batch)? {
            let record = record?;
            let is_gone = record.offset < self.start || has_expired && is_tombstone(&record);
            if !is_gone && !self.latest.supersedes(&record) {
                kept.push(record);
            }
        }

        let last_tombstone = kept.iter().rfind(|record| is_tombstone(record));
        let horizon_ms = last_tombstone.and_then(|last| stored.or(self.new_horizon(last)));
        self.next_horizon_ms = self.next_horizon_ms.into_iter().chain(horizon_ms).min();

        if kept.len() == batch.count as usize && horizon_ms == batch.horizon_ms() {
            return Ok(None);
        }
        batch.with_only(&kept, horizon_ms).map(Some)
    }

    fn new_horizon(&self, tombstone: &Record) -> Option<i64> {
        let has_done_its_work = self.is_complete && tombstone.offset < self.latest.until;
        (has_done_its_work && self.delete_retention_ms <= LONGEST_HORIZON_MS)
            .then(|| millis(self.now.latest) + self.delete_retention_ms)
    }
}

/// Whether a horizon was set by a clock that was ahead, or that had not been set. Its tombstones get a new one.
pub(super) fn is_wrong_horizon(horizon_ms: i64, delete_retention_ms: i64, now: Now) -> bool {
    let furthest_ms = millis(now.latest).saturating_add(delete_retention_ms).saturating_add(MAX_SKEW_S * 1000);
    let was_unset = horizon_ms < millis(Timestamp::EARLIEST) && now.latest >= Timestamp::EARLIEST;
    horizon_ms > furthest_ms || was_unset
}

fn is_tombstone(record: &Record) -> bool {
    record.key.is_some() && record.value.is_none()
}

/// Keeps the offsets of a segment contiguous: a batch also stands for the removed records that follow it.
pub(super) struct Joiner {
    last: Option<Batch>,
    /// The first offset that nothing returned so far stands for.
    next: i64,
}

impl Joiner {
    pub(super) fn new(base_offset: i64) -> Joiner {
        Joiner { last: None, next: base_offset }
    }

    /// Takes the next batch that is kept, and returns those that are final now.
    pub(super) fn push(&mut self, batch: Batch) -> Result<Vec<Batch>> {
        if batch.count == 0 {
            return Ok(Vec::new());
        }
        let done = self.finish(batch.base_offset)?;
        self.last = Some(batch);
        Ok(done)
    }

    /// The batches that stand for the remaining offsets before `end`.
    pub(super) fn finish(&mut self, end: i64) -> Result<Vec<Batch>> {
        let mut done = Vec::new();
        while self.next < end {
            let batch = self.last.take().map_or_else(|| Batch::empty(self.next), Ok)?.extended_to(end)?;
            self.next = batch.next_offset();
            done.push(batch);
        }
        Ok(done)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    fn log_of(batches: &[Vec<(u8, bool)>]) -> Vec<Batch> {
        let mut log: Vec<Batch> = Vec::new();
        for (codec, records) in (0..5).cycle().zip(batches) {
            let offset = log.last().map_or(0, Batch::next_offset);
            let pair = |(key, has_value): &(u8, bool)| (Some(vec![*key].into()), has_value.then(|| "value".into()));
            let batch = Batch::of_pairs(&records.iter().map(pair).collect::<Vec<_>>(), offset, None).unwrap();
            let mut batch = batch.recompressed(codec).unwrap();
            batch.base_offset = offset;
            log.push(batch);
        }
        log
    }

    fn records_of(log: &[Batch]) -> Vec<Record> {
        log.iter().flat_map(|batch| records::decode(batch).unwrap()).map(Result::unwrap).collect()
    }

    fn values_of(log: &[Batch]) -> BTreeMap<Option<Bytes>, Record> {
        let mut latest: BTreeMap<_, _> =
            records_of(log).into_iter().map(|record| (record.key.clone(), record)).collect();
        latest.retain(|_, record| record.value.is_some());
        latest
    }

    fn time(ms: i64) -> Timestamp {
        Timestamp::from_nanos(ms as u64 * 1_000_000)
    }

    fn pass(log: &[Batch], from: i64, max_keys: u64, now_ms: i64) -> (Vec<Batch>, i64) {
        pass_at(log, from, max_keys, Now::exactly(time(now_ms)))
    }

    /// Returns the new log, and how far it is clean.
    fn pass_at(log: &[Batch], from: i64, max_keys: u64, now: Now) -> (Vec<Batch>, i64) {
        let mut latest = Latest::new(from, max_keys * BYTES_PER_KEY);
        log.iter().all(|batch| latest.add(batch).unwrap());
        let mut filter =
            Filter { latest, start: 0, now, delete_retention_ms: 10, is_complete: true, next_horizon_ms: None };

        let mut joiner = Joiner::new(0);
        let mut joined = Vec::new();
        for batch in log {
            for kept in filter.apply(batch).unwrap().unwrap_or(vec![batch.clone()]) {
                joined.extend(joiner.push(kept).unwrap());
            }
        }
        joined.extend(joiner.finish(log.last().unwrap().next_offset()).unwrap());
        (joined, filter.latest.until)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 48, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn every_pass_keeps_the_latest_values_and_all_offsets(
            batches in prop::collection::vec(prop::collection::vec((0..8u8, prop::bool::weighted(0.7)), 1..6), 1..8),
            max_keys in 1..10u64,
        ) {
            let original = log_of(&batches);
            let end = original.last().unwrap().next_offset();
            let mut log = original.clone();
            let mut cleaned = 0;
            let mut now_ms = 0;
            while cleaned < end {
                now_ms += 6;
                (log, cleaned) = pass(&log, cleaned, max_keys, now_ms);
                prop_assert_eq!(values_of(&log), values_of(&original));
                prop_assert!(log.windows(2).all(|pair| pair[0].next_offset() == pair[1].base_offset));
                prop_assert_eq!((log[0].base_offset, log.last().unwrap().next_offset()), (0, end));
            }

            let (log, _) = pass(&log, cleaned, max_keys, now_ms + 10);
            prop_assert_eq!(records_of(&log).len(), values_of(&original).len());
        }
    }

    #[test]
    fn a_tombstone_stays_for_its_retention_after_the_first_pass() {
        let (log, cleaned) = pass(&log_of(&[vec![(1, true), (1, false)]]), 0, 9, 100);
        let offsets =
            |now_ms| records_of(&pass(&log, cleaned, 9, now_ms).0).iter().map(|r| r.offset).collect::<Vec<_>>();
        assert_eq!((offsets(109), offsets(110)), (vec![1], vec![]));
    }

    #[test]
    fn a_wrong_clock_neither_drops_a_tombstone_nor_keeps_it() {
        let today_ms = millis(Timestamp::EARLIEST);
        let future_ms = 2 * today_ms;
        let original = log_of(&[vec![(1, false)]]);

        for wrong_ms in [100, future_ms] {
            let (log, cleaned) = pass(&original, 0, 9, wrong_ms);
            let (log, _) = pass(&log, cleaned, 9, today_ms);
            assert_eq!(log[0].horizon_ms(), Some(today_ms + 10));
        }

        let (log, cleaned) = pass(&original, 0, 9, today_ms);
        let (log, _) = pass_at(&log, cleaned, 9, Now { settled: time(today_ms), latest: time(future_ms) });
        assert_eq!(records_of(&log).len(), 1);
    }

    #[test]
    fn a_gap_may_be_wider_than_a_batch() {
        let batches = Joiner::new(7).finish(5_000_000_000).unwrap();
        assert_eq!((batches.len(), batches[2].next_offset()), (3, 5_000_000_000));
    }
}
