//! Busy polling for a node's reply.
//!
//! On a fast network, waking the runtime's thread is a large part of a small read's latency. So after a request has
//! started to wait, a task keeps the runtime polling its sockets for a moment. Like the [polling for
//! requests](super::busy_poll), it yields the CPU after each poll, and is suspended while the CPUs are busy. It also stops
//! while requests take longer than it would last, as those that wait for a flush do.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::busy_poll::suspended_until;

/// How long the polling lasts after the latest request.
const POLL_WINDOW: Duration = Duration::from_micros(200);
const SLOW_REQUEST: Duration = Duration::from_micros(500);
/// This many slow requests in a row disable polling, until there is a fast one.
const MAX_SLOW_REQUESTS: u32 = 4;

#[derive(Default)]
pub(crate) struct ReplyPoll(Arc<Mutex<Policy>>);

impl ReplyPoll {
    /// A request has been answered after waiting this long.
    pub(crate) fn answered(&self, waited: Duration) {
        self.0.lock().answered(waited);
    }

    /// A request has started to wait.
    pub(crate) fn expect_reply(&self, runtime: &Handle) {
        if !self.0.lock().begin(Instant::now()) {
            return;
        }
        let policy = self.0.clone();
        runtime.spawn(async move {
            loop {
                let yielded = Instant::now();
                std::thread::yield_now();
                if !policy.lock().continues(yielded, Instant::now()) {
                    return;
                }
                tokio::task::yield_now().await;
            }
        });
    }
}

#[derive(Default)]
struct Policy {
    /// Set while the task runs.
    until: Option<Instant>,
    not_before: Option<Instant>,
    slow_requests: u32,
}

impl Policy {
    /// Extends the window, and returns whether to start the task.
    fn begin(&mut self, now: Instant) -> bool {
        self.slow_requests < MAX_SLOW_REQUESTS
            && self.not_before <= Some(now)
            && self.until.replace(now + POLL_WINDOW).is_none()
    }

    fn answered(&mut self, waited: Duration) {
        self.slow_requests = if waited > SLOW_REQUEST { self.slow_requests.saturating_add(1) } else { 0 };
    }

    fn continues(&mut self, yielded: Instant, now: Instant) -> bool {
        self.not_before = suspended_until(yielded, now);
        self.until.take_if(|until| *until < now || self.not_before.is_some()).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_pauses_while_requests_are_slow() {
        let mut policy = Policy::default();
        (0..MAX_SLOW_REQUESTS).for_each(|_| policy.answered(2 * SLOW_REQUEST));
        assert!(!policy.begin(Instant::now()));

        policy.answered(SLOW_REQUEST);
        assert!(policy.begin(Instant::now()));
    }

    #[test]
    fn one_task_polls_until_the_window_ends_or_the_cpu_is_busy() {
        let mut policy = Policy::default();
        let start = Instant::now();
        let at = |micros| start + Duration::from_micros(micros);
        assert!(policy.begin(at(0)) && !policy.begin(at(150)));
        assert!(policy.continues(at(300), at(310)) && !policy.continues(at(350), at(360)));
        assert!(policy.begin(at(400)) && !policy.begin(at(2300)) && !policy.continues(at(400), at(2400)));
        assert!(!policy.begin(at(3000)) && policy.begin(at(100_000)));
    }
}
