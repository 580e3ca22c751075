//! The sparse index of a segment. Pure.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::batch::{Batch, MAX_BATCH_BYTES};

/// A span ends with the first batch that takes it to this size.
const SPAN_BYTES: u64 = 64 << 10;
/// The highest timestamp of a batch whose producer left it out, as Weft 0.2 stored it.
pub(super) const UNKNOWN_TIME: i64 = -1;

/// Divides a prefix of a segment into spans of whole batches.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Index {
    pub(super) size: u64,
    pub(super) next_offset: i64,
    /// The offsets whose records compaction has removed.
    #[serde(default)]
    pub(super) removed: i64,
    spans: Vec<Span>,
}

/// The first offset, the position in the file, and the highest timestamp or [`UNKNOWN_TIME`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Span(i64, u64, i64);

impl Index {
    pub(super) fn empty(base_offset: i64) -> Index {
        Index { size: 0, next_offset: base_offset, removed: 0, spans: Vec::new() }
    }

    /// Adds the batch that follows.
    pub(super) fn push(&mut self, batch: &Batch) {
        let highest = if batch.count == 0 { i64::MIN } else { batch.max_timestamp };
        match self.spans.last_mut() {
            Some(Span(_, position, time)) if self.size - *position < SPAN_BYTES => {
                *time = if [highest, *time].contains(&UNKNOWN_TIME) { UNKNOWN_TIME } else { highest.max(*time) }
            }
            _ => self.spans.push(Span(self.next_offset, self.size, highest)),
        }

        self.size += batch.bytes().len() as u64;
        self.next_offset = self.next_offset.saturating_add(batch.width());
        self.removed += batch.width() - i64::from(batch.count);
    }

    /// Whether an index that was read from a file can belong to this segment.
    pub(super) fn fits(&self, base_offset: i64, file_size: u64) -> bool {
        let points: Vec<_> =
            self.spans.iter().map(|span| (span.0, span.1)).chain([(self.next_offset, self.size)]).collect();
        let follows = |pair: &[(i64, u64)]| {
            pair[0].0 < pair[1].0
                && (1..SPAN_BYTES + MAX_BATCH_BYTES as u64).contains(&pair[1].1.saturating_sub(pair[0].1))
        };
        self.size <= file_size && points[0] == (base_offset, 0) && points.windows(2).all(follows)
    }

    /// The span that holds `offset`, and as many of the next ones as fit into `max_bytes`.
    pub(super) fn range(&self, offset: i64, max_bytes: u64) -> Option<Range<u64>> {
        let next = self.spans.partition_point(|span| span.0 <= offset);
        let start = self.spans.get(next.checked_sub(1).filter(|_| offset < self.next_offset)?)?.1;
        let ends = self.spans[next..].iter().map(|span| span.1).chain([self.size]);
        let end = ends.enumerate().take_while(|(nth, end)| *nth == 0 || end - start <= max_bytes).last()?.1;
        Some(start..end)
    }

    /// The first offset of each span that may have a timestamp of at least `time_ms`.
    pub(super) fn spans_at(&self, time_ms: i64) -> Vec<i64> {
        self.spans.iter().filter(|span| span.latest() >= time_ms).map(|span| span.0).collect()
    }

    /// No record is later than this.
    pub(super) fn max_timestamp(&self) -> i64 {
        self.spans.iter().map(Span::latest).max().unwrap_or(i64::MIN)
    }

    /// The bound on the timestamps of each span, and its first offset.
    pub(super) fn bounds(&self) -> Vec<(i64, i64)> {
        self.spans.iter().map(|span| (span.latest(), span.0)).collect()
    }
}

impl Span {
    fn latest(&self) -> i64 {
        if self.2 == UNKNOWN_TIME { i64::MAX } else { self.2 }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn ranges_are_whole_batches_around_the_offset(batches in prop::collection::vec((0..50_000usize, 0..99i64), 1..30), max in 0..300_000u64) {
            let mut index = Index::empty(5);
            let mut starts = vec![0];
            for (len, time) in &batches {
                index.push(&Batch::of_values(&[vec![0; *len].into()], *time, None).unwrap());
                starts.push(index.size);
            }
            prop_assert!(index.fits(5, index.size) && !index.fits(5, index.size - 1) && !index.fits(4, index.size));
            prop_assert_eq!((index.range(4, max), index.range(index.next_offset, max)), (None, None));
            for (nth, (_, time)) in batches.iter().enumerate() {
                let range = index.range(5 + nth as i64, max).unwrap();
                prop_assert!(starts[..=nth].contains(&range.start) && starts[nth + 1..].contains(&range.end));
                prop_assert!(range.end - range.start <= max.max(SPAN_BYTES + 50_100));
                let first = batches.iter().position(|(_, other)| other >= time).unwrap();
                prop_assert!(index.range(index.spans_at(*time)[0], 0).unwrap().contains(&starts[first]));
            }
        }
    }
}
