//! The write-back task. It sends queued mutations in order, one batch at a time, and retries each batch until its
//! outcome is known. A batch that the cluster rejects for its credential waits for a new one.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::{ClientId, Ino};
use weft_core::limits::MAX_LEASES_AT_ONCE;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;

use super::queue::{Batch, Subject, file_of};
use super::state::{LeaseState, LeaseStates};
use super::{CACHE_BUDGET_BYTES, Inner, VolumeLeases, tree_removal};
use crate::client::Shared;
use crate::error::Error;
use crate::meta::Failed;
use crate::retry::Retry;

/// How long mutations are coalesced when no caller is waiting for them.
const COALESCE_DELAY: Duration = Duration::from_millis(100);
/// The retry deadline of a batch: as long as a session survives without heartbeats.
const BATCH_DEADLINE: Duration = Duration::from_secs(3600);
/// How often the idle task checks whether the client still exists.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the session or the client ends.
pub(super) async fn run(shared: Weak<Shared>, leases: Arc<VolumeLeases>) {
    loop {
        leases.inner.lock().settle_tree_removal(Instant::now());
        leases.inner.lock().release_removed(Instant::now());
        leases.send_invalidations();

        let due = leases.inner.lock().due(Instant::now());
        match due {
            Due::Now => {
                let Some(shared) = shared.upgrade() else { return };
                leases.send(&shared).await;
            }
            Due::In(wait) => {
                let _ = tokio::time::timeout(wait, leases.wake_write_back.notified()).await;
            }
        }

        match shared.upgrade() {
            Some(shared) if shared.open().is_ok() && !leases.session.ended() => {}
            _ => {
                leases.abandon_all();
                return;
            }
        }
    }
}

enum Due {
    Now,
    In(Duration),
}

impl VolumeLeases {
    async fn send(&self, shared: &Arc<Shared>) {
        let (Batch { items, mut awaited }, sent) = self.inner.lock().begin_batch(self.session.client);
        let (own, give_up): (Vec<Ino>, Vec<Ino>) = {
            let inner = self.inner.lock();
            sent.into_iter().partition(|root| inner.states.get(*root).is_downgrade())
        };

        let count = items.len();
        let subjects: Vec<Subject> = items.iter().map(Subject::of).collect();
        let roots: Vec<Ino> = items.iter().map(|item| item.root).collect();

        let mut made = Ok(Outcome::Held { refused: Vec::new() });
        if count > 0 || !give_up.is_empty() {
            tracing::trace!(volume = %self.volume, count, ?give_up, "sending a write-back batch");
            let op = Op::Held { items, give_up: give_up.clone() };
            let mut retry = Retry::within(&shared.options, BATCH_DEADLINE).awaiting_credential();
            made = shared.apply_with_retry(&self.session, &Cred::root(), self.volume, &op, &mut retry).await;
        }

        let (own, distrusted) = {
            let mut inner = self.inner.lock();
            inner.stats.batches += u64::from(count > 0);
            let refused = match made {
                Ok(Outcome::Held { refused }) => Ok(refused),
                Ok(_) => Err(Error::unexpected("a write-back batch")),
                Err(Failed { error, .. }) => Err(error),
            };

            let mut lost: Vec<(Subject, Error)> = Vec::new();
            match &refused {
                Ok(refused) => {
                    let mut wrong: Vec<Ino> = Vec::new();
                    for (at, refusal) in refused {
                        let waits = awaited.remove(at);
                        // A rejected mutation makes the local state under its lease wrong, unless a caller is waiting
                        // for it: such a mutation has not been applied locally.
                        if waits.is_none() || matches!(refusal, Refusal::NoLease { .. }) {
                            wrong.extend(roots.get(*at as usize));
                        }
                        match waits {
                            Some(sender) => drop(sender.send(Ok(Some(refusal.clone())))),
                            None => {
                                let subject = subjects.get(*at as usize).cloned().unwrap_or_default();
                                lost.push((subject, Error::Refused(refusal.clone())));
                            }
                        }
                    }
                    inner.abandon_each(&wrong);
                }
                Err(error) => {
                    let answered = subjects.iter().zip(0u32..).filter(|(_, at)| !awaited.contains_key(at));
                    lost.extend(answered.map(|(subject, _)| (subject.clone(), error.clone())));
                    inner.abandon_each(&roots);
                }
            }

            for sender in awaited.into_values() {
                let _ = sender.send(refused.as_ref().map(|_| None).map_err(Error::clone));
            }

            if let Some((_, error)) = lost.first() {
                let subjects: Vec<Subject> = lost.iter().map(|(subject, _)| subject.clone()).collect();
                self.log_loss(&subjects, error);
                let mut noted = self.lost.lock();
                lost.iter().for_each(|(subject, error)| noted.note(subject.file, error));
            }
            let files: Vec<Ino> = lost.iter().filter_map(|(subject, _)| subject.file).collect();

            // Only after the errors are recorded: a woken caller checks them next.
            inner.queue.finish_batch(count);
            give_up.into_iter().for_each(|root| inner.finish_release(root));
            inner.enforce_budget();
            let own: Vec<Ino> = own.into_iter().filter(|root| inner.states.get(*root).is_downgrade()).collect();
            (own, (!lost.is_empty()).then_some(files))
        };

        if let Some(files) = distrusted {
            shared.distrust(self.volume, &files);
        }
        self.changed.notify_waiters();
        for root in own {
            self.downgrade(shared, root, &mut Retry::within(&shared.options, BATCH_DEADLINE)).await;
        }
    }

    /// Logs the mutations that a client still has when it is closed.
    pub(super) fn log_unconfirmed(&self, error: &Error) {
        let unconfirmed = self.inner.lock().queue.unconfirmed();
        if !unconfirmed.is_empty() {
            self.log_loss(&unconfirmed, error);
        }
    }

    fn log_loss(&self, lost: &[Subject], error: &Error) {
        let files = Subject::list(lost);
        let count = lost.len();
        tracing::error!(volume = %self.volume, count, %error, ?files, "mutations queued under a write lease are lost");
    }

    /// Drops all leases and records unconfirmed mutations as lost, because the session or the client has ended.
    pub(super) fn abandon_all(&self) {
        let mut inner = self.inner.lock();
        let unconfirmed = inner.queue.unconfirmed();
        if !unconfirmed.is_empty() {
            let error = self.session.end_error();
            self.log_loss(&unconfirmed, &error);
            self.lost.lock().note(unconfirmed.iter().filter_map(|subject| subject.file), &error);
        }

        inner.queue.discard();
        for root in inner.local.roots() {
            inner.abandon(root);
            inner.finish_release(root);
        }
        inner.abandon_reads();

        let to_invalidate = std::mem::take(&mut inner.to_invalidate);
        inner.states = LeaseStates::default();
        inner.writes.removed.clear();
        inner.writes.for_removal.clear();
        inner.writes.rmdir_queued.clear();
        drop(inner);

        // Do not wait for the acknowledgements.
        drop(self.listeners.invalidate_dirs(self.volume, &to_invalidate, &[]));
        self.changed.notify_waiters();
    }
}

impl Inner {
    fn due(&self, now: Instant) -> Due {
        let Some(age) = self.queue.age(now) else {
            let idle = if self.writes.for_removal.is_empty() { IDLE_INTERVAL } else { tree_removal::MAX_GAP };
            let wait = self.removed_due_in(now).unwrap_or(idle);
            return if self.releasable().is_empty() { Due::In(wait) } else { Due::Now };
        };

        let urgent = self.queue.is_flush_requested() || self.states.any_closed();
        if urgent || self.queue.has_full_batch() || age >= COALESCE_DELAY {
            Due::Now
        } else {
            Due::In(COALESCE_DELAY - age)
        }
    }

    /// Takes the next batch from the queue, with the leases to release or downgrade after it.
    fn begin_batch(&mut self, client: ClientId) -> (Batch, Vec<Ino>) {
        let batch = self.queue.begin_batch(client);
        let drained = self.releasable();
        for root in &drained {
            self.states.apply(*root, LeaseState::send);
        }
        (batch, drained)
    }

    /// The closed leases that no queued or running work depends on, as many as one log entry can release.
    fn releasable(&self) -> Vec<Ino> {
        let waiting: BTreeSet<Ino> = self.queue.items().map(|item| item.root).collect();
        let waits = |root: &Ino| {
            waiting.contains(root)
                || self.states.get(*root).awaits_invalidation()
                || self.writes.busy.contains(root)
                || self.writes.acquiring.contains(root)
                || self.writes.rmdir_queued.contains_key(root)
                || self.reads.acquiring.contains(root)
                // Once the lease has expired, an upload would commit too late anyway.
                || self.uploads.any_under(*root) && self.is_held(*root, Instant::now())
        };
        self.states.closed().filter(|root| !waits(root)).take(MAX_LEASES_AT_ONCE).collect()
    }

    /// Enforces the memory budget.
    fn enforce_budget(&mut self) {
        if self.local.bytes() > CACHE_BUDGET_BYTES {
            let held: BTreeSet<Ino> = self.queue.items().filter_map(file_of).collect();
            self.local.forget_maps(&held);
        }
        if self.local.bytes() > 2 * CACHE_BUDGET_BYTES {
            self.local.roots().into_iter().for_each(|root| self.begin_release(root));
        }
    }
}
