//! The policy of a mirror: its schedule and bandwidth limit.

pub use crate::deprecated::mirror_terms::*;
use crate::time::Timestamp;

const DAY_MINUTES: u16 = 24 * 60;

/// A mirror's schedule and bandwidth limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MirrorPolicy {
    /// The polling interval in seconds; 0 for continuous replication.
    pub every_s: u32,
    /// The bandwidth limit in kilobits per second; 0 for none.
    pub limit_kbit: u64,
    /// The start and end of the daily transfer window, in minutes since midnight UTC. Equal values mean always. The
    /// window may span midnight.
    pub window: (u16, u16),
    /// Whether the destination waits for the source to connect and never connects itself.
    pub waits: bool,
}

impl MirrorPolicy {
    /// Whether `now` is within the transfer window.
    pub fn open(&self, now: Timestamp) -> bool {
        let (from, until) = self.window;
        let minute = (now.secs.rem_euclid(86_400) / 60) as u16;
        match from.cmp(&until) {
            std::cmp::Ordering::Equal => true,
            std::cmp::Ordering::Less => (from..until).contains(&minute),
            std::cmp::Ordering::Greater => minute >= from || minute < until,
        }
    }

    /// Whether the window's bounds are valid times of day.
    pub(crate) fn is_valid(&self) -> bool {
        self.window.0 < DAY_MINUTES && self.window.1 < DAY_MINUTES
    }

    /// The bandwidth limit in bytes per second, if any.
    pub fn bytes_per_s(&self) -> Option<u64> {
        (self.limit_kbit > 0).then(|| self.limit_kbit.saturating_mul(125))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(hour: i64, minute: i64) -> Timestamp {
        Timestamp { secs: 20_000 * 86_400 + hour * 3600 + minute * 60 + 59, nanos: 0 }
    }

    #[test]
    fn a_window_may_span_midnight() {
        let night = MirrorPolicy { window: (22 * 60, 6 * 60), ..MirrorPolicy::default() };
        for (hour, minute, open) in
            [(22, 0, true), (23, 59, true), (0, 0, true), (5, 59, true), (6, 0, false), (21, 59, false)]
        {
            assert_eq!(night.open(at(hour, minute)), open, "{hour}:{minute}");
        }
        let day = MirrorPolicy { window: (8 * 60, 9 * 60), ..MirrorPolicy::default() };
        assert!(day.open(at(8, 30)) && !day.open(at(9, 0)) && !day.open(at(7, 59)));
        assert!(MirrorPolicy::default().open(at(3, 0)));
    }

    #[test]
    fn the_bandwidth_limit_converts_kilobits_to_bytes() {
        assert_eq!(MirrorPolicy { limit_kbit: 50_000, ..MirrorPolicy::default() }.bytes_per_s(), Some(6_250_000));
        assert_eq!(MirrorPolicy::default().bytes_per_s(), None);
    }
}
