//! Releasing and downgrading leases: the side effects of the transitions in [`super::state`].
//!
//! Downstream caches are invalidated first, while the lease still serves requests. Otherwise the invalidation could
//! deadlock with a request that waits for the release. Then local serving stops, the queue is flushed, and the lease is
//! released after its last mutation.
//!
//! A write lease that conflicts with this client's own request is downgraded to a read lease instead. Cached data stays
//! valid, so no invalidation has to run while that request waits.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::limits::{LEASE_MS, MAX_LEASES_AT_ONCE};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;

use super::state::LeaseState;
use super::{Inner, VolumeLeases};
use crate::client::Shared;
use crate::error::Result;
use crate::retry::Retry;

/// Leases on removed directories are released together: when there are this many, or the oldest has waited this long.
const REMOVED_BATCH: usize = 16;
const REMOVED_DELAY: Duration = Duration::from_secs(1);

impl Inner {
    /// Whether the release or downgrade of a lease has begun.
    pub(super) fn is_ending(&self, dir: Ino) -> bool {
        self.states.get(dir).is_ending()
    }

    /// Begins an orderly release.
    pub(super) fn begin_release(&mut self, dir: Ino) {
        if self.states.apply(dir, LeaseState::begin_release) {
            self.to_invalidate.push(dir);
        }
    }

    /// Handles a recall.
    pub(super) fn recall(&mut self, dir: Ino, now: Instant) {
        if !self.is_ending(dir) {
            self.begin_recall(dir, now);
        }

        // A fence does not wait for an expired write lease, so its renewal must serve only the write-back.
        if self.writes.expiry.get(&dir).is_some_and(|until| !self.is_unexpired(*until, now)) {
            self.abandon(dir);
        }
    }

    fn begin_recall(&mut self, dir: Ino, now: Instant) {
        self.stats.recalled += 1;
        if self.local.root_of(dir).is_none() {
            self.contention.remote_mutation(dir, now);
        } else if self.local.is_for_removal(dir) {
            self.contention.back_off(dir, now);
        }
        self.begin_release(dir);
    }

    /// Stops serving under a lease at once, because its cached state is wrong or about to be.
    pub(super) fn abandon(&mut self, dir: Ino) {
        let below = self.local.dirs_under(dir);
        self.to_invalidate.extend(below);
        self.to_invalidate.push(dir);
        self.states.apply(dir, LeaseState::cancel_downgrade);
        self.close(dir);
    }

    /// Abandons the leases of many mutations, visiting each lease only once.
    pub(super) fn abandon_each(&mut self, roots: &[Ino]) {
        let roots: BTreeSet<Ino> = roots.iter().copied().collect();
        roots.into_iter().for_each(|root| self.abandon(root));
    }

    /// Stops serving under a lease. It is released after its queued mutations.
    pub(super) fn close(&mut self, dir: Ino) {
        if !broken::is(Variant::LeaseRemembered) {
            self.reads.give_up(dir);
            self.unchanged_since.remove(&dir);
        }
        self.states.apply(dir, LeaseState::close);
    }

    /// Begins to downgrade a write lease that conflicts with this client's own request, or to release it if there is no
    /// room for read leases.
    pub(super) fn begin_downgrade(&mut self, root: Ino) {
        if self.local.root_of(root) != Some(root) || self.is_ending(root) {
            return;
        }
        if self.local.is_for_removal(root) {
            self.contention.back_off(root, Instant::now());
        }
        if self.reads.has_room(self.local.dirs_under(root).len()) {
            self.states.apply(root, LeaseState::begin_downgrade);
        } else {
            self.begin_release(root);
        }
    }

    /// Completes a downgrade: `taken` are the directories in `dirs` that now have a read lease. If the write lease
    /// `was_held` without a gap, cached data stays valid.
    fn finish_downgrade(&mut self, root: Ino, dirs: Vec<Ino>, taken: &BTreeSet<Ino>, was_held: bool, now: Instant) {
        let since = self.unchanged_since.get(&root).copied().filter(|_| was_held).unwrap_or(now);
        self.finish_release(root);

        for dir in dirs {
            self.reads.give_up(dir);
            self.unchanged_since.remove(&dir);
            let goes_on = taken.contains(&dir);
            // If the new lease is already recalled, the cache would outlive it.
            if goes_on && !self.is_ending(dir) {
                self.start_caching(dir, since);
            }
            if !goes_on || !was_held {
                self.to_invalidate.push(dir);
            }
        }
    }

    /// Records the removal of a write-leased directory. Only a client with a file from it still open can need the
    /// lease, so its release is deferred and batched.
    pub(super) fn removed(&mut self, dir: Ino, now: Instant) {
        self.local.release(dir);
        self.reads.give_up(dir);
        self.unchanged_since.remove(&dir);
        self.writes.expiry.remove(&dir);
        self.states.apply(dir, LeaseState::cancel_downgrade);
        self.writes.removed.insert(dir, now);
    }

    /// The time until the leases on removed directories are due for release, or `None` if none is waiting.
    pub(super) fn removed_due_in(&self, now: Instant) -> Option<Duration> {
        let waiting = self.writes.removed.iter().filter(|(dir, _)| !self.is_ending(**dir));
        let (count, oldest) = waiting.fold((0, now), |(count, oldest), (_, since)| (count + 1, oldest.min(*since)));
        match count {
            0 => None,
            REMOVED_BATCH.. => Some(Duration::ZERO),
            _ => Some(REMOVED_DELAY.saturating_sub(now.saturating_duration_since(oldest))),
        }
    }

    /// Begins to release the leases on removed directories, if they are due.
    pub(super) fn release_removed(&mut self, now: Instant) {
        if self.removed_due_in(now) == Some(Duration::ZERO) {
            let gone: Vec<Ino> = self.writes.removed.keys().copied().collect();
            gone.into_iter().for_each(|dir| self.begin_release(dir));
        }
    }

    /// Completes the release of a lease.
    pub(super) fn finish_release(&mut self, dir: Ino) {
        if self.local.is_adopted(dir) {
            self.contention.back_off(dir, Instant::now());
        }
        if self.local.root_of(dir) == Some(dir) {
            self.local.release(dir);
        }

        self.writes.expiry.remove(&dir);
        self.unchanged_since.remove(&dir);
        self.writes.removed.remove(&dir);
        self.writes.for_removal.remove(&dir);
        self.states.apply(dir, LeaseState::finish_release);
    }
}

impl VolumeLeases {
    /// Sends the pending invalidations to downstream caches, and closes the affected leases once they are acknowledged.
    pub(super) fn send_invalidations(self: &Arc<Self>) {
        let (dirs, to_invalidate, removed) = {
            let mut inner = self.inner.lock();
            let dirs = std::mem::take(&mut inner.to_invalidate);
            if dirs.is_empty() {
                return;
            }

            let below = dirs.iter().flat_map(|dir| inner.local.dirs_under(*dir));
            let to_invalidate: BTreeSet<Ino> = below.chain(dirs.iter().copied()).collect();
            let removed: Vec<Ino> =
                to_invalidate.iter().copied().filter(|dir| inner.writes.removed.contains_key(dir)).collect();
            (dirs, to_invalidate.into_iter().collect::<Vec<Ino>>(), removed)
        };

        match self.listeners.invalidate_dirs(self.volume, &to_invalidate, &removed) {
            Some(invalidated) => {
                let leases = self.clone();
                tokio::spawn(async move {
                    invalidated.await;
                    leases.on_invalidated(&dirs);
                });
            }
            None => self.on_invalidated(&dirs),
        }
    }

    fn on_invalidated(&self, dirs: &[Ino]) {
        let mut inner = self.inner.lock();
        for dir in dirs {
            if inner.states.apply(*dir, LeaseState::finish_invalidation) {
                inner.close(*dir);
            }
        }

        drop(inner);
        self.changed.notify_waiters();
        self.wake_write_back.notify_one();
    }

    /// Downgrades or releases write leases that conflict with this client's own request, and waits for that.
    pub(super) async fn downgrade_or_release(&self, shared: &Shared, roots: Vec<Ino>) -> Result<()> {
        {
            let mut inner = self.inner.lock();
            roots.iter().for_each(|root| inner.begin_downgrade(*root));
        }
        self.wake_write_back.notify_one();
        self.until(shared, |inner| !roots.iter().any(|root| inner.is_ending(*root))).await
    }

    /// Converts a write lease with no queued mutations into read leases on its directory and all subdirectories, as
    /// many per log entry as fit.
    pub(super) async fn downgrade(&self, shared: &Shared, root: Ino, retry: &mut Retry) {
        let (mut dirs, held_until) = {
            let inner = self.inner.lock();
            (inner.local.dirs_under(root), inner.writes.expiry.get(&root).copied())
        };

        // The root comes last: until then its write lease keeps other clients out of the subdirectories.
        dirs.retain(|dir| *dir != root);
        dirs.push(root);

        let mut taken: BTreeSet<Ino> = BTreeSet::new();
        let mut answered: Option<(u64, Instant)> = None;
        for some in dirs.chunks(MAX_LEASES_AT_ONCE) {
            let sent = Instant::now();
            let op = Op::Share { dirs: some.to_vec() };
            match shared.apply_with_retry(&self.session, &Cred::root(), self.volume, &op, retry).await {
                // If the session's read leases were revoked between two requests, the earlier grants are void.
                Ok(Outcome::Shared { dirs, lost }) if answered.is_none_or(|(before, _)| before == lost) => {
                    taken.extend(dirs);
                    answered = Some((lost, sent + Duration::from_millis(LEASE_MS.into())));
                }
                _ => break,
            }
        }

        let mut inner = self.inner.lock();
        let is_shared = taken.contains(&root) && answered.is_some_and(|(lost, until)| inner.renew_reads(lost, until));
        if is_shared {
            // Use the expiry from before the request: a renewal since then may have been for the new lease.
            let now = Instant::now();
            let was_held = held_until.is_some_and(|until| inner.is_unexpired(until, now));
            inner.finish_downgrade(root, dirs, &taken, was_held, now);
        } else {
            tracing::debug!(volume = %self.volume, %root, "could not downgrade a write lease");
            // The downgrade may have been applied. Stop serving, invalidate, then release the lease together with the
            // read leases acquired on its subdirectories.
            inner.abandon(root);
            inner.states.apply(root, LeaseState::fail_downgrade);
            taken.into_iter().for_each(|dir| inner.begin_release(dir));
        }

        drop(inner);
        self.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{DIR, inner};
    use super::*;

    #[test]
    fn read_lease_recalled_before_downgrade_completes_is_not_cached() {
        let mut inner = inner();
        let now = Instant::now();
        let kept = Ino(8);
        let wanted = Ino(9);
        // The recall of the new read lease overtook the reply that granted it.
        inner.close(wanted);
        inner.finish_downgrade(DIR, vec![kept, wanted, DIR], &BTreeSet::from([kept, wanted, DIR]), true, now);
        assert_eq!([kept, wanted, DIR].map(|dir| inner.reads.seen.has(dir)), [true, false, true]);
        assert!(inner.is_ending(wanted) && inner.to_invalidate.is_empty());
    }
}
