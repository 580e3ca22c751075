//! Page invalidation for a file that is being read, without deadlock.
//!
//! A read waits for a lease's release so that it can reacquire the lease. The release waits for the page invalidation,
//! and the kernel blocks that until the read is answered. To break the cycle, such a read proceeds without a lease, and
//! the pages are invalidated again after it.

use std::io;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::request::NodeId;

/// Rounds in which reads may proceed. After that they wait, or a continuous reader would block the release forever.
const MAX_ROUNDS: usize = 3;

/// The page invalidations in progress.
#[derive(Default)]
pub(super) struct Pages {
    dropping: Mutex<Dropping>,
    begun: Notify,
}

#[derive(Default)]
struct Dropping {
    /// One element for each thread that is invalidating the file.
    files: Vec<NodeId>,
    /// The number of reads that have proceeded without a lease.
    passed: u64,
}

impl Pages {
    /// Invalidates a file's pages with the blocking call `kernel`. The last call follows every read that was allowed to
    /// proceed.
    pub(super) fn drop_all(&self, node: NodeId, kernel: impl Fn() -> io::Result<()>) -> io::Result<()> {
        for _ in 0..MAX_ROUNDS {
            let before = {
                let mut dropping = self.dropping.lock();
                dropping.files.push(node);
                dropping.passed
            };
            self.begun.notify_waiters();
            let dropped = kernel();
            let mut dropping = self.dropping.lock();
            if let Some(at) = dropping.files.iter().position(|file| *file == node) {
                dropping.files.swap_remove(at);
            }
            if dropping.passed == before {
                return dropped;
            }
        }
        kernel()
    }

    /// Completes when a read of the file must proceed without a lease.
    pub(super) async fn bypass_lease(&self, node: NodeId) {
        loop {
            let begun = self.begun.notified();
            {
                let mut dropping = self.dropping.lock();
                if dropping.files.contains(&node) {
                    dropping.passed += 1;
                    return;
                }
            }
            begun.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    const FILE: NodeId = NodeId(8);

    /// Simulates `reads` successive reads, and returns for each invalidation round whether one was allowed to proceed.
    fn turns(read: NodeId, reads: usize) -> Vec<bool> {
        let pages = Pages::default();
        let turns = RefCell::new(Vec::new());
        let passes = || pin!(pages.bypass_lease(read)).poll(&mut Context::from_waker(Waker::noop())).is_ready();
        let kernel = || {
            let mut turns = turns.borrow_mut();
            let comes = turns.len() < reads;
            turns.push(comes && passes());
            Ok(())
        };
        pages.drop_all(FILE, kernel).expect("dropped");
        assert!(!passes(), "no invalidation would follow this read");
        turns.into_inner()
    }

    #[test]
    fn read_that_blocks_an_invalidation_proceeds_and_is_invalidated_too() {
        assert_eq!(turns(FILE, 0), [false]);
        assert_eq!(turns(NodeId(9), 1), [false]);
        assert_eq!(turns(FILE, 1), [true, false]);
        assert_eq!(turns(FILE, usize::MAX), [true, true, true, false]);
    }
}
