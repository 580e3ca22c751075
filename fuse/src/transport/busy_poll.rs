//! Adaptive busy polling for the next request.
//!
//! A tree walk sends its next request microseconds after each reply. Waking a thread for it costs several times as much
//! as the reply, especially if an idle virtual CPU has to be woken first. So a thread polls briefly before it blocks,
//! as long as that has recently paid off (like Linux's `haltpoll`).
//!
//! # Invariants
//! - Polling takes no CPU from other threads: it yields after each poll.
//! - It is suspended while the CPUs are busy. None has to be woken then, and a thread that yields is scheduled last.
//! - Only one thread polls at a time. A yield may last a whole time slice, and meanwhile the kernel can wake a blocked
//!   thread.

use std::os::fd::OwnedFd;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// How long a thread polls. A caller that has to be woken itself returns in half of this time.
const POLL_WINDOW: Duration = Duration::from_micros(100);
/// This many longer gaps in a row disable polling, until there is a short one.
const MAX_EMPTY_POLLS: u32 = 4;
/// A poll that took this long means that the CPU is busy with other work. Polling is then suspended for the following
/// multiple of that time.
const BUSY_THRESHOLD: Duration = Duration::from_millis(1);
const BACKOFF_FACTOR: u32 = 32;

/// The polling state shared by a mount's request threads.
#[derive(Default)]
pub(super) struct BusyPoll {
    device: OnceLock<OwnedFd>,
    policy: Mutex<PollPolicy>,
}

impl BusyPoll {
    /// Sets the descriptor to poll. All clones of a FUSE device share one request queue.
    pub(super) fn watch(&self, device: OwnedFd) {
        self.device.get_or_init(|| device);
    }

    /// Whether a request is waiting to be received.
    pub(super) fn has_requests(&self) -> bool {
        self.device.get().is_some_and(is_readable)
    }

    /// A thread has received a request.
    pub(super) fn received(&self) {
        self.policy.lock().received(Instant::now());
    }

    /// Polls briefly for the next request, before the thread returns to fuser's blocking read.
    pub(super) fn poll(&self) {
        let Some(device) = self.device.get() else { return };
        let since = Instant::now();
        if self.policy.lock().begin(since) {
            while !is_readable(device) && since.elapsed() < POLL_WINDOW {
                std::thread::yield_now();
            }
            self.policy.lock().end(since, Instant::now());
        }
    }
}

/// Whether a read would return at once, with a request or an error.
fn is_readable(device: &OwnedFd) -> bool {
    poll(&mut [PollFd::new(device, PollFlags::IN)], Some(&Timespec::default())) != Ok(0)
}

/// When polling may resume, if a poll took so long that the CPU must be busy.
pub(super) fn suspended_until(begun: Instant, now: Instant) -> Option<Instant> {
    let took = now.saturating_duration_since(begun);
    (took >= BUSY_THRESHOLD).then(|| now + took.min(BUSY_THRESHOLD * BACKOFF_FACTOR) * BACKOFF_FACTOR)
}

#[derive(Default)]
struct PollPolicy {
    /// When any thread last finished a request. It is shared because the kernel wakes blocked threads in turn.
    since: Option<Instant>,
    /// Unsuccessful polls left before polling is disabled.
    tries: u32,
    not_before: Option<Instant>,
    is_polling: bool,
}

impl PollPolicy {
    /// Records that a thread has finished a request, and returns whether it should poll.
    fn begin(&mut self, now: Instant) -> bool {
        self.since = Some(now);
        self.tries > 0 && self.not_before <= Some(now) && !std::mem::replace(&mut self.is_polling, true)
    }

    fn end(&mut self, begun: Instant, now: Instant) {
        self.not_before = suspended_until(begun, now).or(self.not_before);
        self.tries = self.tries.saturating_sub(u32::from(now.saturating_duration_since(begun) >= POLL_WINDOW));
        self.is_polling = false;
    }

    /// Records that a thread has received a request.
    fn received(&mut self, now: Instant) {
        if self.since.is_some_and(|since| now.saturating_duration_since(since) < POLL_WINDOW) {
            self.tries = MAX_EMPTY_POLLS;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_thread_polls_and_only_while_gaps_are_short() {
        let mut policy = PollPolicy::default();
        let mut now = Instant::now();
        for pause in [10 * POLL_WINDOW, POLL_WINDOW, POLL_WINDOW / 2] {
            assert!(!policy.begin(now), "a lightly used mount does not poll");
            now += pause;
            policy.received(now);
        }
        for _ in 0..MAX_EMPTY_POLLS {
            assert!(policy.begin(now));
            assert!(!policy.begin(now), "the other threads block");
            policy.end(now, now + POLL_WINDOW);
        }
        assert!(!policy.begin(now));
    }

    #[test]
    fn polling_is_suspended_while_the_cpu_is_busy() {
        let mut policy = PollPolicy { tries: MAX_EMPTY_POLLS, ..PollPolicy::default() };
        let begun = Instant::now();
        assert!(policy.begin(begun));
        let now = begun + 3 * BUSY_THRESHOLD;
        policy.end(begun, now);
        assert!(
            !policy.begin(now + 2 * BACKOFF_FACTOR * BUSY_THRESHOLD)
                && policy.begin(now + 3 * BACKOFF_FACTOR * BUSY_THRESHOLD)
        );
    }
}
