//! The write-back task. It sends queued mutations in order, one batch at a time, and retries each batch until its
//! outcome is known.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::entry::Cred;
use weft_core::ids::{ClientId, Ino};
use weft_core::limits::{MAX_HELD_WEIGHT, MAX_LEASES_AT_ONCE};
use weft_core::namespace::lease::Held;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;

use super::{CACHE_BUDGET_BYTES, Inner, Queued, VolumeLeases, file_of, lowest_chunk};
use crate::client::Shared;
use crate::error::Error;
use crate::meta::Failed;
use crate::trial::Trial;

/// How long mutations are coalesced when no caller is waiting for them.
const COALESCE_DELAY: Duration = Duration::from_millis(100);
/// Limits on one batch: mutations and bytes.
const BATCH_MUTATIONS: usize = 512;
const BATCH_BYTES: usize = 1 << 20;
/// The retry deadline of a batch: as long as a session survives without heartbeats.
const BATCH_DEADLINE: Duration = Duration::from_secs(3600);
/// How often the idle task checks whether the client still exists.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the session or the client ends.
pub(super) async fn run(shared: Weak<Shared>, leases: Arc<VolumeLeases>) {
    loop {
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

/// The result of a queued mutation: `Ok(None)` if applied, `Ok(Some(_))` if rejected, `Err` if the outcome is unknown.
pub(super) type MutationResult = Result<Option<Refusal>, Error>;

/// Mutations that are sent in one log entry, in order.
struct Batch {
    items: Vec<Held>,
    /// The callers waiting for a result, by index in `items`.
    awaited: BTreeMap<u32, oneshot::Sender<MutationResult>>,
    /// The leases to release after the mutations.
    give_up: Vec<Ino>,
}

impl VolumeLeases {
    async fn send(&self, shared: &Arc<Shared>) {
        let Batch { items, mut awaited, give_up } = self.inner.lock().batch(self.session.client);
        let (own, give_up): (Vec<Ino>, Vec<Ino>) = {
            let inner = self.inner.lock();
            give_up.into_iter().partition(|root| inner.lowering.contains(root))
        };
        let count = items.len();
        let files: Vec<Option<Ino>> = items.iter().map(file_of).collect();
        let roots: Vec<Ino> = items.iter().map(|item| item.root).collect();
        let mut made = Ok(Outcome::Held { refused: Vec::new() });
        if count > 0 || !give_up.is_empty() {
            tracing::trace!(volume = %self.volume, count, ?give_up, "sending a write-back batch");
            let op = Op::Held { items, give_up: give_up.clone() };
            let mut trial = Trial::within(&shared.options, BATCH_DEADLINE);
            made = shared.apply_in_trial(&self.session, &Cred::root(), self.volume, &op, &mut trial).await;
        }
        let (own, distrusted) = {
            let mut inner = self.inner.lock();
            inner.stats.batches += u64::from(count > 0);
            let refused = match made {
                Ok(Outcome::Held { refused }) => Ok(refused),
                Ok(_) => Err(Error::unexpected("a write-back batch")),
                Err(Failed { error, .. }) => Err(error),
            };
            let mut lost: Vec<(Option<Ino>, Error)> = Vec::new();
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
                            Some(tell) => drop(tell.send(Ok(Some(refusal.clone())))),
                            None => {
                                let file = files.get(*at as usize).copied().flatten();
                                lost.push((file, Error::Refused(refusal.clone())));
                            }
                        }
                    }
                    inner.abandon_each(&wrong);
                }
                Err(error) => {
                    let answered = files.iter().zip(0u32..).filter(|(_, at)| !awaited.contains_key(at));
                    lost.extend(answered.map(|(file, _)| (*file, error.clone())));
                    inner.abandon_each(&roots);
                }
            }
            for tell in awaited.into_values() {
                let _ = tell.send(refused.as_ref().map(|_| None).map_err(Error::clone));
            }
            if let Some((_, error)) = lost.first() {
                tracing::error!(volume = %self.volume, lost = lost.len(), %error, "write-back failed; mutations queued under a write lease are lost");
                let mut noted = self.lost.lock();
                lost.iter().for_each(|(file, error)| noted.note(*file, error));
            }
            let files: Vec<Ino> = lost.iter().filter_map(|(file, _)| *file).collect();
            // Only after the errors are recorded: a woken caller checks them next.
            inner.in_flight.clear();
            inner.in_flight_chunk = None;
            inner.applied_below += count as u64;
            give_up.into_iter().for_each(|root| inner.finish_release(root));
            inner.enforce_budget();
            let own: Vec<Ino> = own.into_iter().filter(|root| inner.lowering.contains(root)).collect();
            (own, (!lost.is_empty()).then_some(files))
        };
        if let Some(files) = distrusted {
            shared.distrust(self.volume, &files);
        }
        self.changed.notify_waiters();
        for root in own {
            self.downgrade(shared, root, &mut Trial::within(&shared.options, BATCH_DEADLINE)).await;
        }
    }

    /// Drops all leases and records unconfirmed mutations as lost, because the session or the client has ended.
    pub(super) fn abandon_all(&self) {
        let mut inner = self.inner.lock();
        if !inner.queue.is_empty() || !inner.in_flight.is_empty() {
            let count = inner.queue.len();
            tracing::error!(volume = %self.volume, count, "the session ended; mutations queued under a write lease are lost");
            let error = self.session.end_error();
            let queued = inner.queue.iter().filter_map(|queued| file_of(&queued.item));
            self.lost.lock().note(queued.chain(inner.in_flight.iter().copied()), &error);
        }
        inner.applied_below += inner.queue.len() as u64;
        inner.queue.clear();
        inner.queued_bytes = 0;
        for root in inner.local.roots() {
            inner.abandon(root);
            inner.finish_release(root);
        }
        inner.abandon_reads();
        let told = std::mem::take(&mut inner.to_invalidate);
        inner.ending.clear();
        inner.closing.clear();
        inner.gone.clear();
        drop(inner);
        // Do not wait for the acknowledgements.
        drop(self.listeners.invalidate_dirs(self.volume, &told, &[]));
        self.changed.notify_waiters();
    }
}

impl Inner {
    fn due(&self, now: Instant) -> Due {
        let Some(oldest) = self.queue.front() else {
            let wait = self.removed_due_in(now).unwrap_or(IDLE_INTERVAL);
            return if self.releasable().is_empty() { Due::In(wait) } else { Due::Now };
        };
        let gathered = now.saturating_duration_since(oldest.since);
        let urgent = self.wanted_below > self.applied_below || !self.closing.is_empty();
        if urgent || self.has_batch() || gathered >= COALESCE_DELAY {
            Due::Now
        } else {
            Due::In(COALESCE_DELAY - gathered)
        }
    }

    /// Whether the mutation just queued moves the next batch forward. Only then is the write-back task woken.
    pub(super) fn is_sooner_due(&self) -> bool {
        self.queue.len() == 1 || self.has_batch()
    }

    fn has_batch(&self) -> bool {
        self.queue.len() >= BATCH_MUTATIONS || self.queued_bytes >= BATCH_BYTES
    }

    /// Takes the next batch from the queue, with the leases to release after it.
    fn batch(&mut self, client: ClientId) -> Batch {
        let (mut items, mut weight, mut size): (Vec<Held>, usize, usize) = (Vec::new(), 0, 0);
        let mut awaited = BTreeMap::new();
        while let Some(next) = self.queue.front() {
            let full = items.len() >= BATCH_MUTATIONS
                || weight + next.weight > MAX_HELD_WEIGHT
                || size + next.bytes > BATCH_BYTES;
            if full && !items.is_empty() {
                break;
            }
            let Some(Queued { item, weight: more, bytes, waiter, .. }) = self.queue.pop_front() else { break };
            weight += more;
            size += bytes;
            self.queued_bytes -= bytes;
            awaited.extend(waiter.map(|tell| (items.len() as u32, tell)));
            items.push(item);
        }
        if broken::is(Variant::HeldReordered)
            && let [.., one, last] = &mut items[..]
            && [&*one, &*last].iter().all(|item| matches!(item.op, Op::Commit(_) | Op::Truncate { .. }))
        {
            std::mem::swap(one, last);
        }
        self.in_flight = items.iter().filter_map(file_of).collect();
        self.in_flight_chunk = items.iter().filter_map(|item| lowest_chunk(item, client)).min();
        let give_up = self.releasable();
        self.leaving.extend(&give_up);
        Batch { items, awaited, give_up }
    }

    /// The closing leases that no queued or running work depends on, as many as one log entry can release.
    fn releasable(&self) -> Vec<Ino> {
        let waiting: BTreeSet<Ino> = self.queue.iter().map(|queued| queued.item.root).collect();
        let waits = |root: &Ino| {
            waiting.contains(root)
                || self.ending.contains(root)
                || self.busy.contains(root)
                || self.acquiring == Some(*root)
                || self.reads.acquiring.contains(root)
                // Once the lease has expired, an upload would commit too late anyway.
                || self.uploading.contains_key(root) && self.is_held(*root, Instant::now())
        };
        self.closing.iter().copied().filter(|root| !waits(root)).take(MAX_LEASES_AT_ONCE).collect()
    }

    /// Enforces the memory budget.
    fn enforce_budget(&mut self) {
        if self.local.bytes() > CACHE_BUDGET_BYTES {
            let held: BTreeSet<Ino> = self.queue.iter().filter_map(|queued| file_of(&queued.item)).collect();
            self.local.forget_maps(&held);
        }
        if self.local.bytes() > 2 * CACHE_BUDGET_BYTES {
            self.local.roots().into_iter().for_each(|root| self.begin_release(root));
        }
    }
}
