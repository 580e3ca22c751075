//! Accounting of the client's dirty memory: written bytes that are not yet on chunk servers.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

/// The total over all open files.
#[derive(Default)]
pub(crate) struct Budget {
    held: AtomicU64,
    shrunk: Notify,
}

impl Budget {
    pub(crate) fn held(&self) -> u64 {
        self.held.load(Ordering::Acquire)
    }

    /// Records that one file's dirty bytes went from `before` to `now`.
    pub(crate) fn changed(&self, before: u64, now: u64) {
        if now > before {
            self.held.fetch_add(now - before, Ordering::AcqRel);
        } else if now < before {
            self.held.fetch_sub(before - now, Ordering::AcqRel);
            self.shrunk.notify_waiters();
        }
    }

    /// Notified whenever a file releases memory.
    pub(crate) fn shrunk(&self) -> &Notify {
        &self.shrunk
    }
}
