//! Detects that this machine was suspended.
//!
//! Leases are timed by `CLOCK_MONOTONIC`, which stops during a suspend while their grantor's clock goes on.
//! `CLOCK_BOOTTIME` does not stop, so the gap between the two grows. Only the real implementations of the injected
//! clocks call this.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// A smaller growth of the gap is ignored. It is well within the margin by which a grantor outwaits a lease.
const TOLERANCE: Duration = Duration::from_millis(100);

/// Whether the machine may have been suspended since `at`. A suspend is dated by the call that first notices it, and
/// none is noticed before the process's first call.
pub fn since(at: tokio::time::Instant) -> bool {
    static ORIGIN: LazyLock<(Instant, Duration)> = LazyLock::new(|| (Instant::now(), boot_time()));
    static DETECTOR: Detector = Detector::new();

    // The order of the readings is such that a delay between them never looks like a suspend.
    let (origin, booted) = *ORIGIN;
    let with_suspends = boot_time().saturating_sub(booted);
    let resumed = DETECTOR.observe(with_suspends, origin.elapsed());
    resumed.is_some_and(|resumed| at.into_std() <= origin + resumed)
}

fn boot_time() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
}

/// It takes no lock, because every cached request consults it.
struct Detector {
    gap_ns: AtomicU64,
    /// When the gap last grew, in running time; 0 if never.
    resumed_ns: AtomicU64,
}

impl Detector {
    const fn new() -> Detector {
        Detector { gap_ns: AtomicU64::new(0), resumed_ns: AtomicU64::new(0) }
    }

    /// Takes a reading of both clocks. Returns the running time at which the last suspend was noticed.
    fn observe(&self, with_suspends: Duration, running: Duration) -> Option<Duration> {
        let gap = with_suspends.saturating_sub(running);
        if gap > Duration::from_nanos(self.gap_ns.load(Ordering::SeqCst)) + TOLERANCE {
            // A thread that sees the new gap must see this too.
            self.resumed_ns.fetch_max(running.as_nanos() as u64, Ordering::SeqCst);
            self.gap_ns.fetch_max(gap.as_nanos() as u64, Ordering::SeqCst);
        }

        let resumed_ns = self.resumed_ns.load(Ordering::SeqCst);
        (resumed_ns > 0).then_some(Duration::from_nanos(resumed_ns))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspend_is_dated_by_the_first_reading_after_it() {
        let detector = Detector::new();
        let ms = Duration::from_millis;
        assert_eq!(detector.observe(ms(1001), ms(1000)), None, "jitter");
        assert_eq!(detector.observe(ms(9000), ms(2000)), Some(ms(2000)));
        assert_eq!(detector.observe(ms(9000), ms(3000)), Some(ms(2000)), "a delay between the readings");
        assert_eq!(detector.observe(ms(11_000), ms(4000)), Some(ms(2000)));
        assert_eq!(detector.observe(ms(13_000), ms(5000)), Some(ms(5000)));
    }
}
