//! Decides when to compact, and which segments become one. Pure.

use super::filter::is_wrong_horizon;
use crate::log::age::Now;
use crate::log::marks::Marks;
use crate::records::millis;
use crate::settings::Compacting;
use crate::topic::Config;

/// Each costs two calls while appends wait.
const MAX_MERGED: usize = 32;

/// A full segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) base: i64,
    /// Where the next one begins.
    pub(super) end: i64,
    pub(super) size: u64,
    pub(super) created_ms: i64,
    pub(super) last_append_ms: i64,
}

/// The offset up to which to compact now, if that is due.
pub(super) fn due(parts: &[Part], marks: Marks, settings: Compacting, now: Now) -> Option<i64> {
    let settled_ms = millis(now.settled);
    let age = |time_ms: i64| settled_ms.saturating_sub(time_ms).max(0);
    let (clean, dirty) = parts.split_at(parts.partition_point(|part| part.end <= marks.cleaned));
    let ripe = dirty.iter().take_while(|part| age(part.last_append_ms) >= settings.min_lag_ms).count();
    let dirty = &dirty[..ripe];

    let bytes = |parts: &[Part]| parts.iter().map(|part| part.size).sum::<u64>() as f64;
    let is_worthwhile = bytes(dirty) >= settings.min_dirty_ratio * (bytes(clean) + bytes(dirty));
    let is_wanted = |first: &Part| is_worthwhile || age(first.created_ms) >= settings.max_lag_ms;
    let is_due = |horizon: i64| horizon <= settled_ms || is_wrong_horizon(horizon, settings.delete_retention_ms, now);

    let end = dirty.last().map_or(marks.cleaned, |last| last.end);
    (dirty.first().is_some_and(is_wanted) || marks.horizon_ms.is_some_and(is_due)).then_some(end)
}

/// Runs of segments that together are no larger than one. Retention goes by a segment's last append, so it limits how
/// different their ages may be.
pub(super) fn groups<'a>(mut parts: &'a [Part], config: &Config) -> Vec<&'a [Part]> {
    let period = |part: &Part| config.retention_ms.map(|limit| part.last_append_ms.unsigned_abs() / (limit / 4).max(1));

    let mut groups = Vec::new();
    while let [first, others @ ..] = parts {
        let mut size = first.size;
        let joins = |part: &&Part| {
            size += part.size;
            size <= config.segment_bytes && period(part) == period(first)
        };

        let (group, rest) = parts.split_at(1 + others.iter().take(MAX_MERGED - 1).take_while(joins).count());
        groups.push(group);
        parts = rest;
    }
    groups
}

#[cfg(test)]
mod tests {
    use weft_client::Timestamp;

    use super::*;

    const USUAL: Compacting =
        Compacting { delete_retention_ms: 0, min_lag_ms: 0, max_lag_ms: i64::MAX, min_dirty_ratio: 0.5 };

    /// The n-th has ten offsets from 10 n, and was written at 100 n ms.
    fn parts(sizes: &[u64]) -> Vec<Part> {
        let part = |(nth, size): (i64, &u64)| Part {
            base: nth * 10,
            end: nth * 10 + 10,
            size: *size,
            created_ms: nth * 100,
            last_append_ms: nth * 100,
        };
        (0..).zip(sizes).map(part).collect()
    }

    #[test]
    fn compaction_waits_for_enough_old_records() {
        let parts = parts(&[30, 10, 20]);
        let marks = Marks { cleaned: 10, ..Marks::default() };
        let lagging = Compacting { min_lag_ms: 150, ..USUAL };
        let now = Now::exactly(Timestamp::from_nanos(300_000_000));

        assert_eq!(due(&parts, marks, USUAL, now), Some(30));
        assert_eq!(due(&parts, marks, lagging, now), None);
        assert_eq!(due(&parts, marks, lagging, Now { latest: Timestamp::EARLIEST, ..now }), None);
        assert_eq!(due(&parts, marks, Compacting { max_lag_ms: 200, ..lagging }, now), Some(20));

        let clean = |horizon_ms| due(&parts, Marks { cleaned: 30, horizon_ms, ..marks }, USUAL, now);
        assert_eq!([None, Some(300), Some(301), Some(1_000_000)].map(clean), [None, Some(30), None, Some(30)]);
    }

    #[test]
    fn small_segments_of_one_age_become_one() {
        let parts = parts(&[10, 10, 10, 2000, 10]);
        let lengths = |retention_ms| {
            let config = Config { partitions: 1, retention_ms, retention_bytes: None, segment_bytes: 1024 };
            groups(&parts, &config).iter().map(|group| group.len()).collect::<Vec<_>>()
        };
        assert_eq!((lengths(None), lengths(Some(800))), (vec![3, 1, 1], vec![2, 1, 1, 1]));
    }
}
