//! Files that were closed under a write lease and are still uploading in the background.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::ids::Ino;

#[derive(Default)]
pub(super) struct Uploads {
    /// The number of uploads under each lease that has any.
    by_lease: BTreeMap<Ino, usize>,
    /// Their sequence numbers, which follow the order of closing.
    running: BTreeSet<u64>,
    next: u64,
}

impl Uploads {
    /// Registers an upload under the lease on `root`, and returns its sequence number.
    pub(super) fn begin(&mut self, root: Ino) -> u64 {
        *self.by_lease.entry(root).or_default() += 1;
        let number = self.next;
        self.next += 1;
        self.running.insert(number);
        number
    }

    pub(super) fn finish(&mut self, root: Ino, number: u64) {
        self.running.remove(&number);
        if let Some(count) = self.by_lease.get_mut(&root) {
            *count -= 1;
            if *count == 0 {
                self.by_lease.remove(&root);
            }
        }
    }

    pub(super) fn any_under(&self, root: Ino) -> bool {
        self.by_lease.contains_key(&root)
    }

    /// A sequence number above those of all running uploads; `None` if there are none.
    pub(super) fn barrier(&self) -> Option<u64> {
        (!self.running.is_empty()).then_some(self.next)
    }

    /// Whether all uploads before `barrier` have finished.
    pub(super) fn has_passed(&self, barrier: u64) -> bool {
        self.running.first().is_none_or(|first| *first >= barrier)
    }
}
