//! Recognises the removal of a tree, and chooses the directories to lease for it. The caller supplies the time.
//!
//! The client cannot know where the tree ends. So it leases only downwards, from a directory in which it has removed
//! two entries, and each rmdir earns credit for [`CREDIT_PER_RMDIR`] leases. A removal that stops has therefore wasted
//! work only in proportion to what it has done.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::Ino;
use weft_core::limits::MAX_LEASES_AT_ONCE;
use weft_core::namespace::op::Op;

/// The rmdirs, with no longer gap between two removals than [`MAX_GAP`], that make the removal of a tree.
const MIN_RMDIRS: usize = 3;
pub(in crate::lease) const MAX_GAP: Duration = Duration::from_secs(1);
const CREDIT_PER_RMDIR: usize = 8;
const MAX_CREDIT: usize = 2 * MAX_LEASES_AT_ONCE;
/// The background task waits until it may lease this many directories, or all that are known.
const MIN_BATCH: usize = 32;
const MAX_FOUND: usize = 64 << 10;
const MAX_TOUCHED: usize = 256;
/// How long no removal lease is requested after a request has failed, as it does below its feature level.
const PAUSE: Duration = Duration::from_secs(60);

/// The state of the current removal in a volume.
#[derive(Default)]
pub(in crate::lease) struct Progress {
    last: Option<Instant>,
    rmdirs: usize,
    credit: usize,
    /// Directories in which the last mutation at the server was a removal.
    touched: BTreeSet<Ino>,
    /// Subdirectories of leased directories: a stack, because removals go depth first.
    found: Vec<Ino>,
    paused_until: Option<Instant>,
    /// Whether the background task is running.
    pub(super) running: bool,
}

impl Progress {
    /// Records a mutation that was made at the server.
    pub(in crate::lease) fn note_direct(&mut self, op: &Op, now: Instant) {
        let Some(dir) = op.removes_from() else {
            return op.footprint().dirs().for_each(|dir| _ = self.touched.remove(&dir));
        };
        self.note_removal(matches!(op, Op::Rmdir { .. }), now);

        if self.touched.len() >= MAX_TOUCHED {
            self.touched.clear();
        }
        self.touched.insert(dir);
    }

    /// Records a removal. `is_rmdir` is set for that of a directory that existed before its parent was leased.
    pub(super) fn note_removal(&mut self, is_rmdir: bool, now: Instant) {
        if self.last.is_none_or(|last| now >= last + MAX_GAP) {
            *self = Progress { paused_until: self.paused_until, running: self.running, ..Progress::default() };
        }
        self.last = Some(now);

        if is_rmdir {
            self.rmdirs += 1;
            self.credit = (self.credit + CREDIT_PER_RMDIR).min(MAX_CREDIT);
        }
    }

    /// Whether a tree is being removed.
    pub(in crate::lease) fn is_active(&self, now: Instant) -> bool {
        self.rmdirs >= MIN_RMDIRS
            && self.last.is_some_and(|last| now < last + MAX_GAP)
            && self.paused_until <= Some(now)
    }

    /// The time that a request has waited for a lease is no gap.
    pub(super) fn resume(&mut self, now: Instant) {
        self.last = Some(now);
    }

    pub(super) fn pause(&mut self, now: Instant) {
        self.paused_until = Some(now + PAUSE);
    }

    /// Whether an entry of the directory has just been removed at the server.
    pub(super) fn has_touched(&self, dir: Ino) -> bool {
        self.touched.contains(&dir)
    }

    /// Whether the directory lies in a leased one, and has yet to be leased.
    pub(super) fn expects(&self, dir: Ino) -> bool {
        self.found.iter().rev().any(|found| *found == dir)
    }

    /// Adds the subdirectories of a leased directory, in the order of their removal.
    pub(super) fn push(&mut self, subdirs: impl Iterator<Item = Ino>) {
        let before = self.found.len();
        self.found.extend(subdirs.take(MAX_FOUND.saturating_sub(before)));
        self.found[before..].reverse();
    }

    /// Whether a batch of at most `room` directories is worth a request of its own.
    pub(super) fn has_batch(&self, room: usize) -> bool {
        !self.found.is_empty() && self.credit.min(room) >= MIN_BATCH.min(self.found.len())
    }

    /// Takes `needed`, and up to `room` of the directories that are expected next.
    pub(super) fn next_batch(&mut self, needed: Option<Ino>, room: usize) -> Vec<Ino> {
        if let Some(dir) = needed {
            self.touched.remove(&dir);
            self.found.retain(|found| *found != dir);
        }

        let count = self.found.len().min(self.credit).min(room).min(MAX_LEASES_AT_ONCE - 1);
        let next = self.found.split_off(self.found.len() - count);
        self.credit -= count;
        needed.into_iter().chain(next.into_iter().rev()).collect()
    }
}

#[cfg(test)]
mod tests {
    use weft_core::name::Name;

    use super::*;

    const DIR: Ino = Ino(7);

    fn rmdir() -> Op {
        Op::Rmdir { parent: DIR, name: Name::parse("sub").expect("a name") }
    }

    #[test]
    fn only_rmdirs_in_quick_succession_are_the_removal_of_a_tree() {
        for (gap, is_active) in [(MAX_GAP / 2, true), (MAX_GAP, false)] {
            let mut progress = Progress::default();
            let mut now = Instant::now();
            for _ in 0..MIN_RMDIRS {
                assert!(!progress.is_active(now));
                now += gap;
                progress.note_direct(&rmdir(), now);
            }

            assert_eq!(progress.is_active(now), is_active);
            assert!(!progress.is_active(now + MAX_GAP));
        }
    }

    #[test]
    fn a_lock_directory_that_comes_and_goes_does_not_get_its_parent_leased() {
        let mut progress = Progress::default();
        let mkdir = Op::Mkdir { parent: DIR, name: Name::parse("sub").expect("a name"), mode: 0o755 };

        progress.note_direct(&rmdir(), Instant::now());
        assert!(progress.has_touched(DIR));
        progress.note_direct(&mkdir, Instant::now());
        assert!(!progress.has_touched(DIR));
    }

    #[test]
    fn batches_go_depth_first_and_are_bounded_by_the_rmdirs_so_far() {
        let mut progress = Progress::default();
        progress.note_direct(&rmdir(), Instant::now());
        progress.push((100..200).map(Ino));
        progress.push((10..13).map(Ino));

        let batch = progress.next_batch(Some(Ino(101)), usize::MAX);
        assert_eq!(batch, [101, 10, 11, 12, 100, 102, 103, 104, 105].map(Ino));
        assert!(!progress.has_batch(usize::MAX) && !progress.expects(Ino(101)) && progress.expects(Ino(106)));
        assert_eq!(progress.next_batch(Some(DIR), usize::MAX), [DIR]);
    }
}
