//! The ages of segments, although a clock may be or have been wrong. Pure.
//!
//! A segment's mtime comes from its writer's clock, and its ctime and btime from the cluster's.

use weft_client::{Attr, Timestamp};

/// The present time, as two bounds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    /// The real time is not earlier. Only this bound lets records expire.
    pub(crate) settled: Timestamp,
    /// The settled time lags after a long stop, so rolling and new deadlines use this bound.
    pub(crate) latest: Timestamp,
}

impl Now {
    pub(crate) fn exactly(time: Timestamp) -> Now {
        Now { settled: time, latest: time }
    }

    /// Whether a right clock can have shown `time` by now.
    pub(super) fn is_plausible(self, time: Timestamp) -> bool {
        time >= Timestamp::EARLIEST && !time.is_ahead_of(self.latest)
    }
}

/// The size and the times of a segment's file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stat {
    pub(super) size: u64,
    pub(super) btime: Timestamp,
    pub(super) mtime: Timestamp,
    pub(super) ctime: Timestamp,
}

impl Stat {
    pub(super) fn of(attr: &Attr) -> Stat {
        Stat { size: attr.size, btime: attr.btime, mtime: attr.mtime, ctime: attr.ctime }
    }
}

/// The time of the last append to each segment of a partition.
///
/// An implausible mtime gives way to an upper bound: the append preceded the segment's ctime, and the creation of every
/// later segment.
pub(super) fn last_appends(segments: &[Stat], now: Now) -> Vec<Timestamp> {
    let lowered = |bound: Timestamp, time: Timestamp| if now.is_plausible(time) { bound.min(time) } else { bound };

    let mut bound = now.latest;
    let mut times = Vec::new();
    for segment in segments.iter().rev() {
        bound = lowered(bound, segment.ctime);
        times.push(if now.is_plausible(segment.mtime) { segment.mtime } else { bound });
        bound = lowered(bound, segment.btime);
    }

    times.reverse();
    times
}
