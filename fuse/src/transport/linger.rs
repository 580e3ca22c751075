//! Waiting for the next request without going to sleep.
//!
//! Whoever walks a tree asks again some microseconds after each answer. To wake a thread for that costs several times what the
//! answer does, most of all where an idle processor of a virtual machine has to be woken first. So a loop looks out for a moment
//! before it sleeps, as long as that has paid lately (like Linux's `haltpoll`).
//!
//! # What always holds
//! - It takes no processor that somebody else wants: it gives way after each look.
//! - Where processors are busy it is left off: none has to be woken there, and who gives way is served last.
//! - One loop lingers at a time. Giving way may last a whole turn of another thread, and meanwhile the kernel wakes one that sleeps.

use std::os::fd::OwnedFd;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// For so long a loop looks out. Callers that have to be woken themselves are back in half of it.
const MOMENT: Duration = Duration::from_micros(100);
/// So many pauses in a row that are longer end it, until there is a short one.
const IN_VAIN: u32 = 4;
/// Whoever had the processor for so long meanwhile has other work than to ask. Nobody lingers for so many times as long then.
const BUSY: Duration = Duration::from_millis(1);
const LEFT_OFF: u32 = 32;

/// What the loops of a mount know of the pauses between requests.
#[derive(Default)]
pub(super) struct Linger {
    device: OnceLock<OwnedFd>,
    pauses: Mutex<Pauses>,
}

impl Linger {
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
        self.pauses.lock().asked(Instant::now());
    }

    /// Polls briefly for the next request, before the thread returns to fuser's blocking read.
    pub(super) fn poll(&self) {
        let (Some(device), since) = (self.device.get(), Instant::now()) else { return };
        if self.pauses.lock().begin(since) {
            while !is_readable(device) && since.elapsed() < MOMENT {
                std::thread::yield_now();
            }
            self.pauses.lock().end(since, Instant::now());
        }
    }
}

/// Whether a read would return at once. What is wrong with the device it says too.
fn is_readable(device: &OwnedFd) -> bool {
    poll(&mut [PollFd::new(device, PollFlags::IN)], Some(&Timespec::default())) != Ok(0)
}

#[derive(Default)]
struct Pauses {
    /// When any loop was last through with a request: loops that sleep are woken in turns.
    since: Option<Instant>,
    /// Pauses for which it is still tried.
    tries: u32,
    not_before: Option<Instant>,
    is_taken: bool,
}

impl Pauses {
    /// A loop is through with a request: whether it is to linger.
    fn begin(&mut self, now: Instant) -> bool {
        self.since = Some(now);
        self.tries > 0 && self.not_before <= Some(now) && !std::mem::replace(&mut self.is_taken, true)
    }

    fn end(&mut self, begun: Instant, now: Instant) {
        let after = now.saturating_duration_since(begun);
        if after >= BUSY {
            self.not_before = Some(now + after.min(BUSY * LEFT_OFF) * LEFT_OFF);
        }
        self.tries = self.tries.saturating_sub(u32::from(after >= MOMENT));
        self.is_taken = false;
    }

    /// A loop has the next request.
    fn asked(&mut self, now: Instant) {
        if self.since.is_some_and(|since| now.saturating_duration_since(since) < MOMENT) {
            self.tries = IN_VAIN;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_loop_lingers_and_only_while_pauses_are_short() {
        let (mut pauses, mut now) = (Pauses::default(), Instant::now());
        for pause in [10 * MOMENT, MOMENT, MOMENT / 2] {
            assert!(!pauses.begin(now), "a mount that is asked now and then just sleeps");
            now += pause;
            pauses.asked(now);
        }
        for _ in 0..IN_VAIN {
            assert!(pauses.begin(now));
            assert!(!pauses.begin(now), "the others sleep");
            pauses.end(now, now + MOMENT);
        }
        assert!(!pauses.begin(now));
    }

    #[test]
    fn nobody_lingers_for_a_while_where_others_keep_the_processor() {
        let (mut pauses, begun) = (Pauses { tries: IN_VAIN, ..Pauses::default() }, Instant::now());
        assert!(pauses.begin(begun));
        let now = begun + 3 * BUSY;
        pauses.end(begun, now);
        assert!(!pauses.begin(now + 2 * LEFT_OFF * BUSY) && pauses.begin(now + 3 * LEFT_OFF * BUSY));
    }
}
