//! The client's estimate of the metadata group's time, which stamps the mutations executed under a write lease.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::time::Timestamp;

#[derive(Default)]
pub(super) struct GroupClock {
    /// The group's time at a local instant.
    base: Option<(Timestamp, Instant)>,
    /// How far the group's time may be ahead of `base`: the round trip of the request that set it.
    error: Duration,
    /// The last timestamp issued or observed.
    last: Timestamp,
}

impl GroupClock {
    /// The estimate of the group's time. It is monotonic.
    pub(super) fn time(&mut self, now: Instant) -> Timestamp {
        if let Some((time, at)) = self.base {
            self.last = self.last.max(time.after(now.saturating_duration_since(at)));
        }
        self.last
    }

    /// Ensures that no later timestamp precedes `time`.
    pub(super) fn observe(&mut self, time: Timestamp) {
        self.last = self.last.max(time);
    }

    /// The time closest to `local` that the group's clock may show `now`. The clock runs on from there, so that later
    /// mutations do not all get this same time until it has caught up.
    pub(super) fn reconcile(&mut self, local: Timestamp, now: Instant) -> Timestamp {
        let Some((time, at)) = self.base else { return local };

        let running = time.after(now.saturating_duration_since(at));
        let latest = running.after(self.error);
        if local > running {
            let lead = Duration::from_nanos(u64::try_from(nanos(local.min(latest)) - nanos(running)).unwrap_or(0));
            self.base = Some((running.after(lead), now));
            self.error -= lead;
        }
        self.time(now)
    }

    /// Takes the group's `time` from a reply to a request that was `sent` and came back `now`. A late reply must not
    /// set the clock back: mutations would all get the same timestamp until it had caught up.
    pub(super) fn set(&mut self, time: Timestamp, sent: Instant, now: Instant) {
        let running = self.base.map_or(time, |(earlier, at)| earlier.after(now.saturating_duration_since(at)));
        self.base = Some((running.min(time.after(now.saturating_duration_since(sent))).max(time), now));
        self.error = now.saturating_duration_since(sent);
        if self.last.is_ahead_of(time.after(self.error)) {
            // The group's clock was ahead, and has been corrected.
            self.last = time;
        }
    }
}

fn nanos(time: Timestamp) -> i128 {
    i128::from(time.secs) * 1_000_000_000 + i128::from(time.nanos)
}
