//! Limits the byte rate of background transfers.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A token bucket. By default there is no limit.
#[derive(Default)]
pub struct RateLimiter {
    bytes_per_s: u64,
    free_at: Mutex<Option<Instant>>,
}

impl RateLimiter {
    /// Maximum unused time that is credited. Needed because timers fire later than a small transfer takes.
    const BURST: Duration = Duration::from_millis(10);

    /// A limit of `bytes_per_s`; 0 means unlimited.
    pub fn new(bytes_per_s: u64) -> RateLimiter {
        RateLimiter { bytes_per_s, free_at: Mutex::new(None) }
    }

    /// 0 if there is no limit.
    pub fn bytes_per_s(&self) -> u64 {
        self.bytes_per_s
    }

    /// Whether there is a limit.
    pub fn is_limited(&self) -> bool {
        self.bytes_per_s > 0
    }

    /// Waits until `bytes` may be transferred.
    pub async fn wait(&self, bytes: u64) {
        if self.bytes_per_s == 0 {
            return;
        }
        let now = Instant::now();
        let begin = {
            let mut free_at = self.free_at.lock();
            let begin = free_at.unwrap_or(now).max(now.checked_sub(RateLimiter::BURST).unwrap_or(now));
            *free_at = Some(begin + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64));
            begin
        };
        if begin > now {
            tokio::time::sleep_until(begin).await;
        }
    }

    /// As [`RateLimiter::wait`], but also for the time that these bytes take. So even a job's last transfer keeps to the rate.
    pub async fn pay(&self, bytes: u64) {
        self.wait(bytes).await;
        self.wait(0).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn small_transfers_reach_the_configured_rate() {
        let pace = RateLimiter::new(25_000_000);
        let since = Instant::now();
        for _ in 0..20_000 {
            pace.wait(1250).await;
        }
        assert!((990..1010).contains(&since.elapsed().as_millis()), "{:?}", since.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn the_configured_rate_is_not_exceeded() {
        let about = |since: Instant, ms: u64| (ms..ms + 20).contains(&(since.elapsed().as_millis() as u64));
        let pace = RateLimiter::new(1000);
        let since = Instant::now();
        for _ in 0..5 {
            pace.wait(500).await;
        }
        assert!(about(since, 2000), "the first transfer is not delayed: {:?}", since.elapsed());
        // Idle time earns at most one burst.
        tokio::time::sleep(Duration::from_secs(60)).await;
        let since = Instant::now();
        for _ in 0..3 {
            pace.wait(1000).await;
        }
        assert!(about(since, 1990), "{:?}", since.elapsed());
        let since = Instant::now();
        RateLimiter::new(0).wait(u64::MAX).await;
        assert!(about(since, 0), "{:?}", since.elapsed());
    }
}
