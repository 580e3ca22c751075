//! Changes that holders of read leases are told of, instead of being asked to give the leases up
//! ([`weft_core::namespace::lease::Notice`]).
//!
//! # What always holds
//! - A change is proposed past a lease only after its holder has heeded the notice, and only in the term in which that was given.
//! - Holders are told all notices that are open, and take the others to be over. So one stays open until its change is applied here
//!   or never will be; and another leader, which knows none of them, answers only when it has applied all that came before.
//! - Nothing depends on it: who does not heed a notice soon is asked for the lease like everybody else.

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
use weft_core::namespace::lease::{self, Announcement, LeaseInfo, Notice, NoticeId};
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;

use super::group::Group;

/// How long a holder may take to heed a notice.
const PATIENCE: Duration = Duration::from_millis(250);
/// How often a change is announced where others come between, so that it changes something else than was told.
const TRIES: usize = 4;

/// The notices that a replica gave while it led, and that are not over. They outlive its lead, as its entries may.
#[derive(Default)]
pub(crate) struct Notices {
    table: Mutex<Table>,
    /// Rung when one was heeded.
    heeded: Notify,
}

#[derive(Default)]
struct Table {
    given: u64,
    open: BTreeMap<NoticeId, Open>,
}

struct Open {
    volume: VolumeId,
    notice: Notice,
    told: BTreeMap<ClientId, Told>,
    /// Its change was proposed, and that failed.
    failed: bool,
}

struct Told {
    heeded: bool,
    /// Wakes whoever listens for that client.
    bell: Arc<Notify>,
}

/// An open notice, which is over when this is dropped.
struct Given {
    notices: Arc<Notices>,
    id: NoticeId,
}

impl Notices {
    /// Tells clients by their bells; `None`: too many are open.
    fn give(
        self: &Arc<Self>,
        (term, leader): (u64, NodeId),
        (volume, notice): (VolumeId, Notice),
        bells: BTreeMap<ClientId, Arc<Notify>>,
    ) -> Option<Given> {
        let mut table = self.table.lock();
        if table.open.len() >= MAX_NOTICES {
            return None;
        }
        table.given += 1;
        let id = NoticeId { term, leader, number: table.given };
        bells.values().for_each(|bell| bell.notify_waiters());
        let told = bells.into_iter().map(|(client, bell)| (client, Told { heeded: false, bell })).collect();
        table.open.insert(id, Open { volume, notice, told, failed: false });
        Some(Given { notices: self.clone(), id })
    }

    /// What a client is to put aside in a volume, in order.
    pub(crate) fn open(&self, client: ClientId, volume: VolumeId) -> Vec<(NoticeId, Notice)> {
        let table = self.table.lock();
        let own = table.open.iter().filter(|(_, open)| open.volume == volume && open.told.contains_key(&client));
        own.map(|(id, open)| (*id, open.notice.clone())).collect()
    }

    /// A client has done so.
    pub(crate) fn heed(&self, client: ClientId, ids: &[NoticeId]) {
        let mut table = self.table.lock();
        for id in ids {
            if let Some(told) = table.open.get_mut(id).and_then(|open| open.told.get_mut(&client)) {
                told.heeded = true;
                self.heeded.notify_waiters();
            }
        }
    }

    /// Those of which nobody knows here what became of their changes. Either they never got into the log, or the lead is lost: once
    /// a read that begins from now on is answered, they are over.
    pub(crate) fn failed(&self) -> Vec<NoticeId> {
        self.table.lock().open.iter().filter(|(_, open)| open.failed).map(|(id, _)| *id).collect()
    }

    /// A change was made, or never will be.
    pub(crate) fn end(&self, id: NoticeId) {
        if let Some(open) = self.table.lock().open.remove(&id) {
            open.told.values().for_each(|told| told.bell.notify_waiters());
        }
    }

    async fn until_heeded(&self, id: NoticeId) {
        loop {
            let mut heeded = std::pin::pin!(self.heeded.notified());
            heeded.as_mut().enable();
            if self.table.lock().open.get(&id).is_some_and(|open| open.told.values().all(|told| told.heeded)) {
                return;
            }
            heeded.await;
        }
    }
}

impl Given {
    /// Its change may be made all the same.
    fn fail(self) {
        self.notices.table.lock().open.entry(self.id).and_modify(|open| open.failed = true);
    }
}

impl Drop for Given {
    fn drop(&mut self) {
        if self.notices.table.lock().open.get(&self.id).is_some_and(|open| !open.failed) {
            self.notices.end(self.id);
        }
    }
}

impl Group {
    /// [`Group::propose_once`], past the leases of those who can be told of it.
    pub(super) async fn propose_announced(&self, entry: &mut Entry, deadline: Instant) -> Result<Outcome, Refusal> {
        let mut refused = None;
        for _ in 0..TRIES {
            let reply = match (self.plan(entry, refused.is_some())?, refused) {
                (None, None) => self.propose_once(entry, deadline).await,
                (None, Some(refusal)) => return Err(refusal),
                (Some(plan), _) => match Box::pin(self.announce(entry, plan, deadline)).await {
                    Some(reply) => reply,
                    None => break,
                },
            };
            let Err(refusal @ Refusal::Leased { .. }) = reply else { return reply };
            refused = Some(refusal);
        }
        self.propose_once(entry, deadline).await
    }

    /// Whom to tell of a change, if that will do. It is tried out for that, unless nothing says that a lease is in its way.
    fn plan(&self, entry: &Entry, was_refused: bool) -> Result<Option<Announcement>, Refusal> {
        let (Command::Op { volume, .. }, Some(caller)) = (&entry.command, &entry.caller) else { return Ok(None) };
        if !was_refused && !self.leases().lock().is_watched(*volume) {
            return Ok(None);
        }
        self.read_local(|view| {
            // Two who share a directory and change it at once have both locked it, and neither could forget its names.
            let shares = |lease: &LeaseInfo| lease::has(view, lease.volume, lease.dir, caller.client) == Ok(true);
            lease::announce(view, self.id(), entry, |lease| shares(lease) || self.leases().lock().watches(lease))
        })
    }

    /// Gives notice of a change and makes it; `None`: not everybody has heeded it.
    async fn announce(&self, entry: &Entry, plan: Announcement, deadline: Instant) -> Option<Result<Outcome, Refusal>> {
        let Command::Op { volume, ref op } = entry.command else { return None };
        let mut entry = Entry { time: entry.time, caller: entry.caller.clone(), command: plan.command(volume, op) };
        if plan.notice.is_empty() {
            return Some(self.propose_once(&mut entry, deadline).await);
        }
        let term = self.led_term()?;
        let sessions = || plan.leases.iter().map(|lease| (lease.client, lease.space));
        let bells = sessions().map(|key| (key.0, self.leases().lock().wanted(key).bell)).collect();
        let given = self.notices().give((term, self.consensus().me().node), (volume, plan.notice.clone()), bells)?;
        self.lease_counts().noticed();
        for lease in &plan.leases {
            let mut leases = self.leases().lock();
            if !leases.watches(lease) {
                // Nobody waits for that. Whether its holder is silent is asked by who does.
                let _ = leases.recall((lease.client, lease.space), (volume, lease.dir), Instant::now());
            }
        }
        let heeded = tokio::time::timeout(PATIENCE, self.notices().until_heeded(given.id));
        if !broken::is(Variant::NoticeUnheeded) && heeded.await.is_err() {
            sessions().for_each(|key| self.leases().lock().watch(key, volume, Vec::new()));
            return None;
        }
        let (_slot, bytes) = match self.admit(&mut entry) {
            Ok(admitted) => admitted,
            Err(refusal) => return Some(Err(refusal)),
        };
        let proposed = self.consensus().propose_in(term, bytes);
        // Whoever asked may be gone before it is applied.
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

    fn give(notices: &Arc<Notices>) -> Option<Given> {
        let notice = Notice { dirs: vec![Ino(7)], files: Vec::new() };
        notices.give((1, NodeId(1)), (VOLUME, notice), CLIENTS.map(|client| (client, Arc::default())).into())
    }

    #[test]
    fn a_notice_is_heeded_when_all_who_were_told_say_so() {
        let notices = Arc::default();
        let given = give(&notices).expect("there is room");
        assert_eq!(notices.open(CLIENTS[0], VOLUME).len(), 1);
        assert!(notices.open(ClientId(3), VOLUME).is_empty() && notices.open(CLIENTS[0], VolumeId(2)).is_empty());
        notices.heed(CLIENTS[0], &[given.id]);
        notices.heed(ClientId(3), &[given.id]);
        notices.heed(CLIENTS[1], &[NoticeId { leader: NodeId(2), ..given.id }]);
        assert!(notices.until_heeded(given.id).now_or_never().is_none());
        notices.heed(CLIENTS[1], &[given.id]);
        assert!(notices.until_heeded(given.id).now_or_never().is_some());
        drop(given);
        assert!(notices.open(CLIENTS[0], VOLUME).is_empty());
    }

    #[test]
    fn a_notice_stays_open_while_its_change_may_be_made_and_so_many_do() {
        let notices = Arc::default();
        (0..MAX_NOTICES).for_each(|_| give(&notices).expect("there is room").fail());
        assert!(give(&notices).is_none());
        assert_eq!(notices.open(CLIENTS[0], VOLUME).len(), MAX_NOTICES);
        notices.failed().into_iter().for_each(|id| notices.end(id));
        assert!(notices.open(CLIENTS[0], VOLUME).is_empty());
    }
}
