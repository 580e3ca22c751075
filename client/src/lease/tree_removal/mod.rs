//! Removal leases, with which `rm -rf` needs a log entry for each batch of directories instead of several for each.
//!
//! [`progress`] chooses the directories, and [`acquire`] leases and lists them. This file routes the requests under
//! those leases. An rmdir is queued under the parent's lease if the directory itself is write-leased too.
//!
//! Invariants:
//! - A subdirectory's attributes are used only while its own lease is open.
//! - A directory keeps its lease and its local state until its queued rmdir is applied or lost.

mod acquire;
mod progress;

use std::collections::BTreeSet;

use tokio::time::Instant;
use weft_core::broken::Bug;
use weft_core::ids::Ino;
use weft_core::namespace::inode::Kind;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};

pub(super) use self::progress::{MAX_GAP, Progress};
use super::Inner;
use super::request::Step;

impl Inner {
    /// Whether a removal in an unleased directory should wait for a removal lease.
    pub(super) fn is_removal_due(&self, dir: Ino, now: Instant) -> bool {
        self.can_lease_for_removal(dir, now) && (self.removal.has_touched(dir) || self.is_expected(dir))
    }

    /// The directory of a listing, if the removal is about to lease it.
    pub(super) fn listed_for_removal(&self, query: &Query, now: Instant) -> Option<Ino> {
        let Query::Readdir { dir, after: None, .. } = query else { return None };
        Some(*dir).filter(|dir| self.can_lease_for_removal(*dir, now) && self.is_expected(*dir))
    }

    /// What must happen before an rmdir under the lease on `root` can be queued.
    pub(super) fn before_rmdir(&self, root: Ino, op: &Op, now: Instant) -> Option<Step<Outcome>> {
        let Op::Rmdir { name, .. } = op else { return None };
        let subdir = self.local.subdir(root, name).filter(|_| self.local.is_for_removal(root))?;

        if self.local.root_of(subdir).is_some() {
            (!self.is_open(subdir, now)).then_some(Step::Wait)
        } else if self.can_lease_for_removal(subdir, now) {
            Some(Step::AcquireForRemoval(subdir))
        } else {
            Some(Step::Break(vec![root]))
        }
    }

    /// What must happen in place of answering a query under the lease on `root` locally.
    ///
    /// At the server the query does not make the lease busy: it may wait for another client's lease on a subdirectory,
    /// and changes nothing that the local state would miss.
    pub(super) fn before_query(&self, root: Ino, query: &Query, now: Instant) -> Option<Step<Answer>> {
        if !self.local.is_for_removal(root) {
            return None;
        }
        let missing = self.local.subdirs_in_answer(query).into_iter().find(|subdir| !self.is_open(*subdir, now))?;

        if self.local.root_of(missing).is_some() {
            Some(Step::Wait)
        } else if self.can_lease_for_removal(missing, now) && self.is_expected(missing) {
            Some(Step::AcquireForRemoval(missing))
        } else {
            Some(Step::PassThrough(Vec::new()))
        }
    }

    /// Records the mutation that was just queued under the lease on `root`.
    pub(super) fn note_queued(&mut self, root: Ino, outcome: &Outcome, now: Instant) {
        let Outcome::Removed { attr } = outcome else { return };
        let is_leased_dir = attr.kind == Kind::Directory && self.local.is_for_removal(root);
        self.removal.note_removal(is_leased_dir, now);

        if is_leased_dir && Bug::RemovedTooSoon.is_on() {
            self.removed(attr.ino, now);
        } else if is_leased_dir {
            self.writes.rmdir_queued.insert(attr.ino, self.queue.barrier());
        }
    }

    /// Forgets the directories whose rmdir is done, and releases all removal leases once the removal has stopped. No
    /// batch may be in flight.
    pub(super) fn settle_tree_removal(&mut self, now: Instant) {
        let passed = self.writes.rmdir_queued.iter().filter(|(_, barrier)| self.queue.has_passed(**barrier));
        let mut done: BTreeSet<Ino> = passed.map(|(dir, _)| *dir).collect();
        if !done.is_empty() {
            // A file that is still open may have been written to after the rmdir.
            let in_use = self.queue.items().map(|item| item.root).chain(self.writes.busy.iter().copied());
            in_use.for_each(|root| _ = done.remove(&root));
        }
        for dir in done {
            self.writes.rmdir_queued.remove(&dir);
            self.removed(dir, now);
        }

        if !self.removal.is_active(now) {
            let unused: Vec<Ino> = self.writes.for_removal.iter().copied().collect();
            unused.into_iter().for_each(|dir| self.begin_release(dir));
        }
    }

    fn is_expected(&self, dir: Ino) -> bool {
        self.writes.acquiring.contains(&dir) || self.removal.expects(dir)
    }
}
