//! When a policy's next search starts: requests are coalesced, and failures back off exponentially.

use std::time::{Duration, Instant};

/// Leaves the search to a governor's command that is running, and lets the rules reach all nodes.
const GRACE: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(30);
/// The longest that failures delay the search after a new event.
const MAX_DELAY: Duration = Duration::from_secs(15 * 60);
/// About four hours.
const MAX_DOUBLINGS: u32 = 9;

#[derive(Default)]
pub(super) struct Schedule {
    pending_since: Option<Instant>,
    last_end: Option<Instant>,
    /// The policy's count of events at the last search.
    last_events: u64,
    /// In a row.
    failures: u32,
}

impl Schedule {
    /// Notes that a search is pending, and returns its earliest start.
    pub(super) fn start(&mut self, events: u64, now: Instant) -> Instant {
        let earliest = *self.pending_since.get_or_insert(now) + GRACE;
        let backoff = INTERVAL * 2u32.pow(self.failures.saturating_sub(1).min(MAX_DOUBLINGS));
        let pause = if events == self.last_events {
            backoff
        } else {
            // A search that fails on one result still restricts the other results.
            backoff.min(MAX_DELAY)
        };
        self.last_end.map_or(earliest, |end| earliest.max(end + pause))
    }

    /// Notes that no search is pending. Returns whether the last one could still delay the next.
    pub(super) fn idle(&mut self, now: Instant) -> bool {
        self.pending_since = None;
        self.failures = 0;
        self.last_end.is_some_and(|end| now < end + INTERVAL)
    }

    pub(super) fn ended(&mut self, events: u64, is_success: bool, now: Instant) {
        let failures = if is_success { 0 } else { self.failures + 1 };
        *self = Schedule { pending_since: None, last_end: Some(now), last_events: events, failures };
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failures > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn searches_are_spaced_and_failures_back_off() {
        let now = Instant::now();
        let mut schedule = Schedule::default();
        assert_eq!(schedule.start(1, now), now + GRACE);
        assert_eq!(schedule.start(2, now + GRACE), now + GRACE);

        schedule.ended(2, true, now);
        assert!(schedule.idle(now));
        assert_eq!(schedule.start(4, now), now + INTERVAL);

        for _ in 0..40 {
            schedule.ended(4, false, now);
        }
        assert_eq!(schedule.start(4, now), now + INTERVAL * 512);
        assert_eq!(schedule.start(5, now), now + MAX_DELAY);
    }
}
