//! Prefetch for tree walks such as `find` and `du`: leases and lists the directories below those that were just listed.
//!
//! A walk is recognised by a run of listings of directories whose parents are cached. Each one earns credit for
//! [`CREDIT_PER_LISTING`] prefetches, so a walk that stops wastes work only in proportion to what it has used.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::limits::{MAX_LEASES_AT_ONCE, MAX_READ_LEASES};

use super::VolumeLeases;
use crate::client::Shared;

/// The listings, each within [`MAX_GAP`] of the last, that make a walk.
const MIN_LISTINGS: usize = 4;
const MAX_GAP: Duration = Duration::from_secs(1);
const CREDIT_PER_LISTING: usize = 32;
/// The most directories that are prefetched and not yet visited. Further ahead, they would be evicted before their use.
const MAX_AHEAD: usize = MAX_READ_LEASES as usize / 2;
const MAX_FOUND: usize = 16 << 10;
/// Listings in flight. They share leadership confirmations and system calls.
const CONCURRENCY: usize = 32;

/// The state of the current walk in a volume.
#[derive(Default)]
pub(super) struct Walk {
    last: Option<(Ino, Instant)>,
    listings: usize,
    credit: usize,
    /// Directories to prefetch: a stack, because walks go depth first.
    found: Vec<Ino>,
    ahead: BTreeSet<Ino>,
    running: bool,
}

impl Walk {
    /// Records a listing by a caller. `subdirs` are taken only if the directory was not prefetched.
    fn visit(&mut self, dir: Ino, subdirs: impl Iterator<Item = Ino>, now: Instant) {
        match self.last {
            Some((last, _)) if last == dir => return,
            Some((_, at)) if now < at + MAX_GAP => {}
            _ => *self = Walk { running: self.running, ..Walk::default() },
        }

        self.last = Some((dir, now));
        self.listings += 1;
        self.credit = (self.credit + CREDIT_PER_LISTING).min(MAX_AHEAD);

        if !self.ahead.remove(&dir) {
            if self.ahead.len() >= MAX_AHEAD {
                // The walk has skipped these.
                self.ahead.clear();
            }
            self.push(subdirs);
        }
    }

    fn push(&mut self, subdirs: impl Iterator<Item = Ino>) {
        let before = self.found.len();
        self.found.extend(subdirs.take(MAX_FOUND.saturating_sub(before)));
        self.found[before..].reverse();
    }

    /// The number of directories that may be prefetched now.
    fn allowed(&self) -> usize {
        let room = MAX_AHEAD.saturating_sub(self.ahead.len()).min(self.credit).min(self.found.len());
        if self.listings < MIN_LISTINGS { 0 } else { room.min(MAX_LEASES_AT_ONCE) }
    }

    fn next_batch(&mut self) -> Vec<Ino> {
        let mut batch = self.found.split_off(self.found.len() - self.allowed());
        batch.reverse();
        batch.retain(|dir| self.ahead.insert(*dir));
        self.credit -= batch.len();
        batch
    }
}

impl VolumeLeases {
    /// Called after a caller has listed the first page of a directory.
    pub(super) fn walk_on(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, dir: Ino, with_attrs: bool) {
        {
            let inner = &mut *self.inner.lock();
            let walk = &mut inner.walk;
            let seen = &inner.reads.seen;
            // A removal leases and lists the directories itself.
            if seen.above(dir).is_none() || inner.removal.is_active(Instant::now()) {
                return;
            }

            walk.visit(dir, seen.below(dir, Ino(0)), Instant::now());
            if walk.allowed() == 0 || std::mem::replace(&mut walk.running, true) {
                return;
            }
        }

        let leases = self.clone();
        let shared = shared.clone();
        let cred = cred.clone();
        tokio::spawn(async move { while leases.prefetch_batch(&shared, &cred, with_attrs).await {} });
    }

    /// Returns false, and ends the task, if there was nothing to do.
    async fn prefetch_batch(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, with_attrs: bool) -> bool {
        let (batch, unleased) = {
            let mut inner = self.inner.lock();
            let now = Instant::now();
            inner.walk.running = inner.walk.allowed() > 0 && inner.reads.seen.bytes() < inner.reads.budget_bytes() / 2;
            if !inner.walk.running {
                return false;
            }

            let batch = inner.walk.next_batch();
            let unleased = batch.iter().copied().filter(|dir| inner.is_unleased(*dir, now)).collect();
            (batch, unleased)
        };

        self.request_reads(shared, unleased).await;
        let list = |dir| async move {
            if self.inner.lock().needs_listing(dir, with_attrs) {
                self.prefetch_listing(shared, cred, dir, with_attrs).await;
            }
        };
        stream::iter(batch.clone()).for_each_concurrent(CONCURRENCY, list).await;

        let inner = &mut *self.inner.lock();
        batch.into_iter().rev().for_each(|dir| inner.walk.push(inner.reads.seen.below(dir, Ino(0))));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Visits `count` directories that have 100 subdirectories each, `gap` apart. Returns the number prefetched.
    fn prefetched(count: u64, gap: Duration) -> usize {
        let mut walk = Walk::default();
        let start = Instant::now();
        let mut total = 0;
        for nth in 1..=count {
            walk.visit(Ino(nth), (0..100).map(|sub| Ino(nth * 1000 + sub)), start + gap * nth as u32);
            total += walk.next_batch().len();
        }
        total
    }

    #[test]
    fn prefetch_is_bounded_by_what_the_walk_has_listed() {
        assert_eq!(prefetched(3, Duration::ZERO), 0);
        assert_eq!(prefetched(20, Duration::ZERO), 20 * CREDIT_PER_LISTING);
        assert_eq!(prefetched(20, MAX_GAP), 0, "occasional listings are no walk");
    }
}
