//! Progress estimates for a chunk server that is backfilling.

use super::units;
use crate::CatchUp;

/// The rate and remaining time of a backfill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackfillEstimate {
    /// The percentage of bytes fetched, at most 99; `None` while the total is unknown or zero.
    pub percent: Option<u64>,
    /// The average rate so far.
    pub bytes_per_s: u64,
    /// The remaining time; `None` while the total or the rate is unknown.
    pub left_ms: Option<u64>,
}

impl BackfillEstimate {
    /// Extrapolates from a node's report.
    pub fn of(progress: &CatchUp) -> BackfillEstimate {
        let total = progress.bytes.saturating_add(progress.done_bytes);
        let bytes_per_s = progress.done_bytes.saturating_mul(1000) / progress.ms.max(1);
        let is_known = progress.unknown == 0;
        // A backfill is not done until every placement group is complete, even if no bytes remain.
        let percent = progress.done_bytes.saturating_mul(100).checked_div(total).map(|percent| percent.min(99));
        let left_ms = progress.bytes.saturating_mul(1000).checked_div(bytes_per_s);
        BackfillEstimate { percent: percent.filter(|_| is_known), bytes_per_s, left_ms: left_ms.filter(|_| is_known) }
    }
}

pub(super) fn describe(progress: &CatchUp) -> String {
    let estimate = BackfillEstimate::of(progress);
    let Some(percent) = estimate.percent else {
        return match progress.unknown {
            0 => "nothing is left to fetch".into(),
            unknown => format!("scanning {unknown} of {} placement groups for missing chunks", progress.groups),
        };
    };

    let left = estimate.left_ms.map_or_else(String::new, |ms| format!(", {} left", units::millis(ms)));
    let bytes = units::bytes(progress.bytes);
    let rate = units::bytes(estimate.bytes_per_s);
    format!("{} chunks ({bytes}) to fetch, {percent} % done, {rate}/s{left}", progress.chunks)
}
