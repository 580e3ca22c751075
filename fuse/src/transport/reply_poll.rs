//! Busy polling for a node's reply.
//!
//! On a fast network, waking the runtime's thread is a large part of a small read's latency. So after a request has
//! started to wait, a task keeps the runtime polling its sockets for a moment. Like the [polling for
//! requests](super::busy_poll), it yields the CPU after each poll, and is suspended while the CPUs are busy.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::busy_poll::suspended_until;

/// How long the polling lasts after the latest request.
const POLL_WINDOW: Duration = Duration::from_micros(200);

#[derive(Default)]
pub(crate) struct ReplyPoll(Arc<Mutex<Policy>>);

impl ReplyPoll {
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
}

impl Policy {
    /// Extends the window, and returns whether to start the task.
    fn begin(&mut self, now: Instant) -> bool {
        self.not_before <= Some(now) && self.until.replace(now + POLL_WINDOW).is_none()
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
