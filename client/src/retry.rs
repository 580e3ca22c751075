//! Retry policy: an overall deadline, and exponential backoff with jitter.

use std::time::Duration;

use tokio::time::Instant;

use crate::env::Rng;
use crate::error::{Error, Result};
use crate::options::ConnectOptions;

const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// Busy replies can extend an operation to at most this many times its deadline.
const MAX_DEADLINES: u32 = 10;

/// The retry state of one operation.
pub(crate) struct Retry {
    started: Instant,
    within: Duration,
    deadline: Instant,
    attempt: Duration,
    pause: Duration,
    awaits_credential: bool,
}

impl Retry {
    /// Starts now, with the configured deadline.
    pub(crate) fn new(options: &ConnectOptions) -> Retry {
        Retry::within(options, options.deadline)
    }

    /// Starts now, with the given deadline.
    pub(crate) fn within(options: &ConnectOptions, deadline: Duration) -> Retry {
        let started = Instant::now();
        let within = deadline;
        let attempt = options.attempt;
        Retry { started, within, deadline: started + within, attempt, pause: INITIAL_BACKOFF, awaits_credential: false }
    }

    /// Makes a mutation wait for a new credential, where it would otherwise fail for the lack of one.
    pub(crate) fn awaiting_credential(self) -> Retry {
        Retry { awaits_credential: true, ..self }
    }

    /// Whether a mutation that failed with `error` is sent again under a new credential.
    pub(crate) fn outlasts(&self, error: &Error) -> bool {
        self.awaits_credential && error.reason().needs_new_credential()
    }

    /// Restarts the deadline after a busy reply, up to [`MAX_DEADLINES`]. An overloaded server is worth waiting for
    /// longer than an unreachable one.
    pub(crate) fn extend_for_busy(&mut self) {
        self.deadline = (Instant::now() + self.within).min(self.started + self.within * MAX_DEADLINES);
    }

    /// The timeout for the next attempt. Never zero, so that a final attempt can be made.
    pub(crate) fn wait(&self) -> Duration {
        self.left().min(self.attempt).max(Duration::from_millis(10))
    }

    /// The timeout for transferring a chunk. It grows with the elapsed time, so that a slow link eventually succeeds.
    pub(crate) fn transfer_timeout(&self) -> Duration {
        self.left().min(self.started.elapsed().max(self.attempt * 2)).max(Duration::from_millis(10))
    }

    /// The time remaining until the deadline.
    pub(crate) fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Sleeps before the next attempt, for at least `min_delay` but not beyond the deadline.
    ///
    /// # Errors
    /// [`Error::Unknown`] once the deadline has passed.
    pub(crate) async fn pause(&mut self, rng: &dyn Rng, min_delay: Duration, why: &str) -> Result<()> {
        if self.left().is_zero() {
            return Err(self.over(why));
        }

        let half = self.pause / 2;
        let jitter = Duration::from_micros(rng.roll() % (half.as_micros() as u64 + 1));
        tokio::time::sleep((half + jitter).max(min_delay).min(self.left())).await;
        self.pause = (self.pause * 2).min(MAX_BACKOFF);
        Ok(())
    }

    /// The error for an expired deadline.
    pub(crate) fn over(&self, why: &str) -> Error {
        Error::Unknown { waited_ms: self.started.elapsed().as_millis() as u64, why: why.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_chunk_timeout_doubles_the_elapsed_time() {
        let retry = Retry::new(&ConnectOptions::new(["node:7400"]));
        for seconds in [6, 6, 12, 24, 12] {
            assert_eq!(retry.transfer_timeout().as_secs(), seconds);
            tokio::time::advance(retry.transfer_timeout()).await;
        }
    }
}
