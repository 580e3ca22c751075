//! Waiting for the next request without going to sleep.
//!
//! Whoever walks a tree asks again some microseconds after each answer. To wake a thread for that costs several times what the
//! answer does, most of all where an idle processor of a virtual machine has to be woken first. So a loop looks out for a moment
//! before it sleeps, as long as that has paid lately (like Linux's `haltpoll`).
//!
//! # What always holds
//! - It takes no processor that somebody else wants: it gives way after each look.
//! - One loop lingers at a time. Giving way may last a whole turn of another thread, and meanwhile the kernel wakes one that sleeps.

use std::fs::File;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// For so long a loop looks out. Callers that have to be woken themselves are back in half of it.
const MOMENT: Duration = Duration::from_micros(100);
/// So many pauses in a row that are longer end it, until there is a short one.
const IN_VAIN: u32 = 4;

/// What the loops of a mount know of the pauses between requests.
#[derive(Default)]
pub(super) struct Linger {
    /// Pauses for which it is still tried.
    tries: AtomicU32,
    is_taken: AtomicBool,
}

impl Linger {
    /// Waits for the next request by `read`, which sleeps while there is none.
    pub(super) fn next<T>(&self, device: &File, read: impl FnOnce() -> T) -> T {
        let since = Instant::now();
        if self.begin() {
            while !is_readable(device) && since.elapsed() < MOMENT {
                std::thread::yield_now();
            }
            self.end(since.elapsed());
        }
        let request = read();
        self.note(since.elapsed());
        request
    }

    /// Whether this loop is to linger.
    fn begin(&self) -> bool {
        self.tries.load(Ordering::Relaxed) > 0 && !self.is_taken.swap(true, Ordering::Relaxed)
    }

    fn end(&self, after: Duration) {
        if after >= MOMENT {
            let _ = self.tries.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |tries| tries.checked_sub(1));
        }
        self.is_taken.store(false, Ordering::Relaxed);
    }

    /// A request came after a pause.
    fn note(&self, pause: Duration) {
        if pause < MOMENT {
            self.tries.store(IN_VAIN, Ordering::Relaxed);
        }
    }
}

/// Whether a read would return at once. What is wrong with the device it says too.
fn is_readable(device: &File) -> bool {
    poll(&mut [PollFd::new(device, PollFlags::IN)], Some(&Timespec::default())) != Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_loop_lingers_and_only_while_pauses_are_short() {
        let linger = Linger::default();
        linger.note(MOMENT);
        assert!(!linger.begin(), "a mount that is asked now and then just sleeps");
        linger.note(MOMENT / 2);
        for _ in 0..IN_VAIN {
            assert!(linger.begin());
            assert!(!linger.begin(), "the others sleep");
            linger.end(MOMENT);
        }
        assert!(!linger.begin());
    }
}
