//! Invalidations (*notices*): holders of read leases are told what a mutation will change and keep their leases,
//! instead of having them recalled ([`weft_core::namespace::lease::LeaseInvalidation`]).
//!
//! # Invariants
//! - A mutation bypasses a lease only after the holder has acknowledged the invalidation, and only in the term in which
//!   it was sent.
//! - Holders are sent all open invalidations, and treat any other as finished. So an invalidation stays open until its
//!   mutation is applied here or never will be. A new leader, which knows none of them, replies only after it has
//!   applied all earlier entries.
//! - This is only an optimisation: a holder that does not acknowledge promptly has its lease recalled as usual.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::entry::{Command, Entry};
use weft_core::ids::{ClientId, NodeId, VolumeId};
use weft_core::limits::MAX_NOTICES;
use weft_core::namespace::lease::{self, Announcement, InvalidationId, LeaseInfo, LeaseInvalidation};
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;

use super::group::Group;

/// How long a holder may take to acknowledge an invalidation.
const ACK_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum attempts to announce a mutation, when concurrent mutations change what it affects.
const MAX_ATTEMPTS: usize = 4;

/// The open invalidations that a replica sent as leader. They outlive its leadership, because its entries may too.
#[derive(Default)]
pub(crate) struct Invalidations {
    table: Mutex<Table>,
    /// Notified on each acknowledgement.
    acknowledged: Notify,
}

#[derive(Default)]
struct Table {
    given: u64,
    open: BTreeMap<InvalidationId, OpenInvalidation>,
}

struct OpenInvalidation {
    volume: VolumeId,
    notice: LeaseInvalidation,
    recipients: BTreeMap<ClientId, Recipient>,
    /// Its mutation was proposed, and the outcome is unknown.
    failed: bool,
}

struct Recipient {
    acknowledged: bool,
    /// Wakes that client's long poll.
    notify: Arc<Notify>,
}

/// An open invalidation, closed on drop.
struct InvalidationGuard {
    notices: Arc<Invalidations>,
    id: InvalidationId,
}

impl Invalidations {
    /// Opens an invalidation and wakes its recipients. Returns `None` if too many are open.
    fn send(
        self: &Arc<Self>,
        term: u64,
        leader: NodeId,
        volume: VolumeId,
        notice: LeaseInvalidation,
        notifiers: BTreeMap<ClientId, Arc<Notify>>,
    ) -> Option<InvalidationGuard> {
        let mut table = self.table.lock();
        if table.open.len() >= MAX_NOTICES {
            return None;
        }
        table.given += 1;
        let id = InvalidationId { term, leader, number: table.given };
        notifiers.values().for_each(|notify| notify.notify_waiters());
        let recipients =
            notifiers.into_iter().map(|(client, notify)| (client, Recipient { acknowledged: false, notify })).collect();
        table.open.insert(id, OpenInvalidation { volume, notice, recipients, failed: false });
        Some(InvalidationGuard { notices: self.clone(), id })
    }

    /// The open invalidations for a client in a volume, in order.
    pub(crate) fn open(&self, client: ClientId, volume: VolumeId) -> Vec<(InvalidationId, LeaseInvalidation)> {
        let table = self.table.lock();
        let own = table.open.iter().filter(|(_, open)| open.volume == volume && open.recipients.contains_key(&client));
        own.map(|(id, open)| (*id, open.notice.clone())).collect()
    }

    /// Records a client's acknowledgements.
    pub(crate) fn acknowledge(&self, client: ClientId, ids: &[InvalidationId]) {
        let mut table = self.table.lock();
        for id in ids {
            if let Some(recipients) = table.open.get_mut(id).and_then(|open| open.recipients.get_mut(&client)) {
                recipients.acknowledged = true;
                self.acknowledged.notify_waiters();
            }
        }
    }

    /// The invalidations whose mutations have an unknown outcome: either they never entered the log, or leadership was
    /// lost. They can be closed once a read barrier that starts after this call succeeds.
    pub(crate) fn failed(&self) -> Vec<InvalidationId> {
        self.table.lock().open.iter().filter(|(_, open)| open.failed).map(|(id, _)| *id).collect()
    }

    /// Closes an invalidation: its mutation was applied, or never will be.
    pub(crate) fn end(&self, id: InvalidationId) {
        if let Some(open) = self.table.lock().open.remove(&id) {
            open.recipients.values().for_each(|recipients| recipients.notify.notify_waiters());
        }
    }

    async fn until_acknowledged(&self, id: InvalidationId) {
        loop {
            let mut acknowledged = std::pin::pin!(self.acknowledged.notified());
            acknowledged.as_mut().enable();
            if self
                .table
                .lock()
                .open
                .get(&id)
                .is_some_and(|open| open.recipients.values().all(|recipients| recipients.acknowledged))
            {
                return;
            }
            acknowledged.await;
        }
    }
}

impl InvalidationGuard {
    /// Keeps the invalidation open, because its mutation may still be applied.
    fn fail(self) {
        self.notices.table.lock().open.entry(self.id).and_modify(|open| open.failed = true);
    }
}

impl Drop for InvalidationGuard {
    fn drop(&mut self) {
        if self.notices.table.lock().open.get(&self.id).is_some_and(|open| !open.failed) {
            self.notices.end(self.id);
        }
    }
}

impl Group {
    /// [`Group::propose_once`], bypassing the read leases of holders that can be sent an invalidation.
    pub(super) async fn propose_with_invalidation(
        &self,
        entry: &mut Entry,
        fence_version: u64,
        deadline: Instant,
    ) -> Result<Outcome, Refusal> {
        // Only the log gets the fence: the leader's own checks look at the bare command.
        let mut fenced = None;
        if fence_version > 0 {
            let command = entry.command.clone().fenced(fence_version);
            fenced = Some(Entry { time: entry.time, caller: entry.caller.clone(), command });
        }

        let mut refused = None;
        for _ in 0..MAX_ATTEMPTS {
            let reply = match (self.plan(entry, refused.is_some())?, refused) {
                (None, None) => self.propose_once(fenced.as_mut().unwrap_or(&mut *entry), deadline).await,
                (None, Some(refusal)) => return Err(refusal),
                (Some(plan), _) => match Box::pin(self.announce(entry, plan, fence_version, deadline)).await {
                    Some(reply) => reply,
                    None => break,
                },
            };
            let Err(refusal @ Refusal::Leased { .. }) = reply else { return reply };
            refused = Some(refusal);
        }
        self.propose_once(fenced.as_mut().unwrap_or(&mut *entry), deadline).await
    }

    /// Plans the invalidation for a mutation, if one is sufficient. Planning is a dry run of the mutation, so it is
    /// skipped unless a lease conflict is likely.
    fn plan(&self, entry: &Entry, was_refused: bool) -> Result<Option<Announcement>, Refusal> {
        let Command::Op { volume, .. } = &entry.command else { return Ok(None) };
        let Some(caller) = &entry.caller else { return Ok(None) };
        if !was_refused && !self.leases().lock().is_watched(*volume) {
            return Ok(None);
        }
        self.read_local(|view| {
            // If two holders of a read lease on a directory mutate it at once, both have it locked, and neither could
            // invalidate its entries.
            let shares = |lease: &LeaseInfo| lease::has(view, lease.volume, lease.dir, caller.client) == Ok(true);
            lease::announce(view, self.id(), entry, |lease| self.leases().lock().watches(lease) || shares(lease))
        })
    }

    /// Sends the invalidation and proposes the mutation. Returns `None` if it could not be sent or some holder did not
    /// acknowledge it.
    async fn announce(
        &self,
        entry: &Entry,
        plan: Announcement,
        fence_version: u64,
        deadline: Instant,
    ) -> Option<Result<Outcome, Refusal>> {
        let Command::Op { volume, ref op } = entry.command else { return None };
        let command = plan.command(volume, op).fenced(fence_version);
        let mut entry = Entry { time: entry.time, caller: entry.caller.clone(), command };
        if plan.notice.is_empty() {
            return Some(self.propose_once(&mut entry, deadline).await);
        }
        let term = self.led_term()?;
        let sessions = || plan.leases.iter().map(|lease| (lease.client, lease.space));
        let notifiers = sessions().map(|key| (key.0, self.leases().lock().wanted(key).notify)).collect();
        let given = self.notices().send(term, self.consensus().me().node, volume, plan.notice.clone(), notifiers)?;
        self.lease_counts().noticed();
        for lease in &plan.leases {
            let mut leases = self.leases().lock();
            if !leases.watches(lease) {
                // Do not wait for this recall. Expiry is handled by any request that does wait.
                let _ = leases.recall((lease.client, lease.space), (volume, lease.dir), Instant::now());
            }
        }
        let acknowledged = tokio::time::timeout(ACK_TIMEOUT, self.notices().until_acknowledged(given.id));
        if !broken::is(Variant::NoticeUnheeded) && acknowledged.await.is_err() {
            sessions().for_each(|key| self.leases().lock().watch(key, volume, Vec::new()));
            return None;
        }
        let (_slot, bytes) = match self.admit(&mut entry) {
            Ok(admitted) => admitted,
            Err(refusal) => return Some(Err(refusal)),
        };
        let proposed = self.consensus().propose_in(term, bytes);
        // Spawned, because the caller may be cancelled before the entry is applied.
        let decided = tokio::spawn(async move { proposed.await.inspect_err(|_| given.fail()) });
        Some(match tokio::time::timeout_at(deadline, decided).await {
            Ok(Ok(Ok(reply))) => reply,
            Ok(Ok(Err(refusal))) => Err(refusal),
            Ok(Err(_)) | Err(_) => Err(Refusal::Unknown { why: "the entry was not applied in time".into() }),
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use weft_core::ids::Ino;

    use super::*;

    const VOLUME: VolumeId = VolumeId(1);
    const CLIENTS: [ClientId; 2] = [ClientId(1), ClientId(2)];

    fn send(notices: &Arc<Invalidations>) -> Option<InvalidationGuard> {
        let notice = LeaseInvalidation { dirs: vec![Ino(7)], files: Vec::new() };
        notices.send(1, NodeId(1), VOLUME, notice, CLIENTS.map(|client| (client, Arc::default())).into())
    }

    #[test]
    fn an_invalidation_needs_an_acknowledgement_from_every_recipient() {
        let notices = Arc::default();
        let given = send(&notices).expect("below the limit");
        assert_eq!(notices.open(CLIENTS[0], VOLUME).len(), 1);
        assert!(notices.open(ClientId(3), VOLUME).is_empty() && notices.open(CLIENTS[0], VolumeId(2)).is_empty());
        notices.acknowledge(CLIENTS[0], &[given.id]);
        notices.acknowledge(ClientId(3), &[given.id]);
        notices.acknowledge(CLIENTS[1], &[InvalidationId { leader: NodeId(2), ..given.id }]);
        assert!(notices.until_acknowledged(given.id).now_or_never().is_none());
        notices.acknowledge(CLIENTS[1], &[given.id]);
        assert!(notices.until_acknowledged(given.id).now_or_never().is_some());
        drop(given);
        assert!(notices.open(CLIENTS[0], VOLUME).is_empty());
    }

    #[test]
    fn invalidations_with_unknown_outcome_stay_open_up_to_the_limit() {
        let notices = Arc::default();
        (0..MAX_NOTICES).for_each(|_| send(&notices).expect("below the limit").fail());
        assert!(send(&notices).is_none());
        assert_eq!(notices.open(CLIENTS[0], VOLUME).len(), MAX_NOTICES);
        notices.failed().into_iter().for_each(|id| notices.end(id));
        assert!(notices.open(CLIENTS[0], VOLUME).is_empty());
    }
}
