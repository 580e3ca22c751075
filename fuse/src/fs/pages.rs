//! Dropping the pages of a file that is being read.
//!
//! A read waits for a lease that is being given up, to have the next one. The lease waits for the pages to be dropped, and the kernel
//! drops none while its read is unanswered. So such a read is let through, and the pages are dropped once more behind it.

use std::io;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::request::NodeId;

/// How often reads are let through. Then they wait, or whoever reads all the time would keep the lease.
const TURNS: usize = 3;

/// See the module.
#[derive(Default)]
pub(super) struct Pages {
    dropping: Mutex<Dropping>,
    begun: Notify,
}

#[derive(Default)]
struct Dropping {
    /// Each as often as threads are at it.
    files: Vec<NodeId>,
    /// Reads that were let through so far.
    passed: u64,
}

impl Pages {
    /// Has the pages of a file dropped by `kernel`, which blocks: for the last time after all reads that were let through.
    pub(super) fn drop_all(&self, node: NodeId, kernel: impl Fn() -> io::Result<()>) -> io::Result<()> {
        for _ in 0..TURNS {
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

    /// Returns when a read of a file is to be answered without a lease.
    pub(super) async fn let_through(&self, node: NodeId) {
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

    /// For each time that the pages are dropped, whether a read was let through; so many come, one after the other.
    fn turns(read: NodeId, reads: usize) -> Vec<bool> {
        let (pages, turns) = (Pages::default(), RefCell::new(Vec::new()));
        let passes = || pin!(pages.let_through(read)).poll(&mut Context::from_waker(Waker::noop())).is_ready();
        let kernel = || {
            let mut turns = turns.borrow_mut();
            let comes = turns.len() < reads;
            turns.push(comes && passes());
            Ok(())
        };
        pages.drop_all(FILE, kernel).expect("dropped");
        assert!(!passes(), "nobody would drop what it reads");
        turns.into_inner()
    }

    #[test]
    fn a_read_that_is_in_the_way_is_answered_and_its_pages_go_too() {
        assert_eq!(turns(FILE, 0), [false]);
        assert_eq!(turns(NodeId(9), 1), [false]);
        assert_eq!(turns(FILE, 1), [true, false]);
        assert_eq!(turns(FILE, usize::MAX), [true, true, true, false]);
    }
}
