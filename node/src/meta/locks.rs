//! File locks on a group's leader: recalls of cached locks, the wait queue, and deadlock detection.
//!
//! The locks themselves are records ([`weft_core::namespace::lock`]), so a new leader knows them all. The state here is
//! soft and serves only waiters, which retry every second anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::entry::{Command, Entry};
use weft_core::ids::ClientId;
use weft_core::namespace::lock::{self, Lock, LockConflict, LockKind, LockRequest, LockSet};
use weft_core::namespace::op::Op;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;
use weft_core::view::View;

use super::group::{Group, RETRY_AFTER_MS};
use super::recall::end_of_wait;
use super::sessions::{InodeKey, SessionKey};

/// How long a lock that became free is reserved for its waiter.
const RESERVATION: Duration = Duration::from_secs(1);

/// The queue of lock waiters.
#[derive(Default)]
pub(crate) struct LockQueue {
    next: u64,
    waiting: BTreeMap<u64, LockRequest>,
    /// Reservations: waiters that were told their lock is free, each with its expiry.
    reservations: Vec<(LockRequest, Instant)>,
    /// For each file with waiters, notified whenever its locks change.
    notifiers: BTreeMap<InodeKey, Arc<Notify>>,
}

fn file(wait: &LockRequest) -> InodeKey {
    (wait.volume, wait.ino)
}

impl LockQueue {
    /// Drops all reservations and wakes all waiters, as on a leadership change.
    pub(super) fn lead(&mut self) {
        self.reservations.clear();
        self.notifiers.values().for_each(|notify| notify.notify_waiters());
    }

    /// The clients that are blocked on a lock of `holder`.
    pub(super) fn waiters(&self, at: InodeKey, holder: ClientId, lock: &Lock) -> BTreeSet<ClientId> {
        let is_blocked = |wait: &&LockRequest| {
            file(wait) == at && wait.lock.collides(lock) && (wait.client, wait.lock.owner) != (holder, lock.owner)
        };
        self.waiting.values().filter(is_blocked).map(|wait| wait.client).collect()
    }

    /// The waiters for byte-range locks, with their tickets.
    pub(super) fn range_waiters(&self) -> Vec<(u64, LockRequest)> {
        let waiting = self.waiting.iter().map(|(ticket, wait)| (*ticket, *wait));
        waiting.filter(|(_, wait)| wait.lock.kind == LockKind::Range).collect()
    }

    fn enter(&mut self, wait: LockRequest) -> u64 {
        self.next += 1;
        self.waiting.insert(self.next, wait);
        self.next
    }

    fn leave(&mut self, ticket: u64) {
        let Some(left) = self.waiting.remove(&ticket) else { return };
        if !self.waiting.values().any(|wait| file(wait) == file(&left)) {
            self.notifiers.remove(&file(&left));
        }
    }

    /// Returns the earlier waiters, and the notifier for the file. Deadlock detection considers only earlier waiters,
    /// so of two that block each other only the later one fails.
    fn earlier_waiters(&mut self, ticket: u64, wait: &LockRequest) -> (Vec<LockRequest>, Arc<Notify>) {
        let before = self.waiting.range(..ticket).map(|(_, wait)| *wait).collect();
        (before, self.notifiers.entry(file(wait)).or_default().clone())
    }

    /// Reserves a free lock for a waiter. Fails with the conflicting reservation if there is one.
    fn reserve(&mut self, wait: &LockRequest, now: Instant) -> Result<(), (LockRequest, Instant)> {
        let who = |wait: &LockRequest| (wait.client, wait.lock.owner);
        self.reservations
            .retain(|(other, until)| now < *until && (file(other) != file(wait) || who(other) != who(wait)));
        match self.reservations.iter().find(|(other, _)| file(other) == file(wait) && other.lock.collides(&wait.lock)) {
            Some(first) => Err(*first),
            None => {
                self.reservations.push((*wait, now + RESERVATION));
                Ok(())
            }
        }
    }

    /// The client, if any, that has a reservation conflicting with the locks that `client` wants.
    fn reserved_by(&self, at: InodeKey, client: ClientId, wanted: &LockSet, now: Instant) -> Option<ClientId> {
        let kept = |(wait, until): &&(LockRequest, Instant)| {
            let theirs = file(wait) == at && wait.client != client && now < *until;
            theirs && wanted.iter().any(|lock| lock.collides(&wait.lock))
        };
        self.reservations.iter().find(kept).map(|(wait, _)| wait.client)
    }

    /// A session has updated its locks on a file: drops its reservations and wakes the waiters.
    fn locks_changed(&mut self, at: InodeKey, client: Option<ClientId>) {
        self.reservations.retain(|(wait, _)| file(wait) != at || Some(wait.client) != client);
        if let Some(notify) = self.notifiers.get(&at) {
            notify.notify_waiters();
        }
    }
}

/// An entry in the wait queue, removed on drop.
struct QueueEntry<'a> {
    group: &'a Group,
    ticket: u64,
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        self.group.locks().lock().leave(self.ticket);
    }
}

impl Group {
    /// Detects a conflicting lock request without writing a log entry, which keeps polling cheap. Checks the local
    /// records first, and confirms a conflict with a linearizable read.
    ///
    /// # Errors
    /// `NotLeader`, `DiskFailed`.
    pub(super) async fn precheck_lock(&self, entry: &Entry) -> Result<Option<Refusal>, Refusal> {
        let Entry { caller: Some(caller), command: Command::Op { volume, op: Op::Lock { ino, held, .. } }, .. } = entry
        else {
            return Ok(None);
        };
        let kept = self.locks().lock().reserved_by((*volume, *ino), caller.client, held, Instant::now());
        if let Some(client) = kept
            // A client that manages the file's locks locally only reports locks that it has already granted.
            && !self.read_local(|view| lock::yields(view, *volume, *ino, caller.client))?
        {
            return Ok(Some(Refusal::Locked { ino: *ino, client, space: caller.space, yields: false }));
        }
        let check = |view: &dyn View| lock::refusal(view, *volume, *ino, caller.client, held);
        match self.read_local(check)? {
            Some(_) => self.read(check).await,
            None => Ok(None),
        }
    }

    /// Resolves a conflict with another session: recalls its locks if it `yields`, and ends it if it has expired.
    /// Returns whether to retry.
    ///
    /// # Errors
    /// `Busy`: the recall is still unanswered shortly before `deadline`. `NotLeader`, `DiskFailed`.
    pub(super) async fn resolve_lock_conflict(
        &self,
        at: InodeKey,
        key: SessionKey,
        yields: bool,
        deadline: Instant,
    ) -> Result<bool, Refusal> {
        let mut applied = self.watch_applied();
        let wait_ends = end_of_wait(deadline);
        loop {
            if !self.leading() {
                return Err(Refusal::NotLeader { group: self.id(), leader: self.leader() });
            }
            applied.borrow_and_update();
            if yields && !self.read_local(|view| lock::yields(view, at.0, at.1, key.0))? {
                self.lockers().lock().gone(key, at);
                return Ok(true);
            }
            let Err(silent_at) = self.check_expired(key, at, yields) else {
                self.end_expired(key, at, deadline).await?;
                return Ok(true);
            };
            if !yields {
                return Ok(false);
            }
            tokio::select! {
                biased;
                changed = applied.changed() => {
                    if changed.is_err() {
                        return Err(Refusal::NotLeader { group: self.id(), leader: None });
                    }
                }
                () = tokio::time::sleep_until(silent_at.min(wait_ends)) => {
                    if Instant::now() >= wait_ends {
                        return Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS });
                    }
                }
            }
        }
    }

    /// `Ok` if a conflicting session has expired, otherwise the time at which it will. If it `yields`, also sends it a
    /// recall.
    fn check_expired(&self, key: SessionKey, at: InodeKey, yields: bool) -> Result<(), Instant> {
        let mut lockers = self.lockers().lock();
        let now = Instant::now();
        let silent = if yields { lockers.recall(key, at, now) } else { lockers.silent(key, at, now) };
        if broken::is(Variant::LocksKept) { Err(now + RESERVATION) } else { silent }
    }

    /// Ends an expired session that holds contended locks. Ending the whole session fences it: writes that it made
    /// under its locks, to any file, can no longer be committed.
    async fn end_expired(&self, key: SessionKey, at: InodeKey, deadline: Instant) -> Result<(), Refusal> {
        let (client, space) = key;
        tracing::warn!(group = %self.id(), %client, %space, volume = %at.0, ino = %at.1, "revoking the locks of an unresponsive client");
        let command = Command::EndSession { client, space };
        self.propose_once(&mut Entry { time: Timestamp::default(), caller: None, command }, deadline).await?;
        self.lockers().lock().gone(key, at);
        Ok(())
    }

    /// Waits until a lock is free and returns `None`. With `reserves`, it is then kept briefly for the waiter. At
    /// `until`, returns a conflicting lock instead.
    ///
    /// # Errors
    /// `Deadlock`; `NotLeader`, `Busy`, `DiskFailed`.
    pub(super) async fn until_free(
        &self,
        wait: LockRequest,
        reserves: bool,
        until: Instant,
    ) -> Result<Option<LockConflict>, Refusal> {
        let place = QueueEntry { group: self, ticket: self.locks().lock().enter(wait) };
        loop {
            let (before, notify) = self.locks().lock().earlier_waiters(place.ticket, &wait);
            let rings = notify.notified();
            tokio::pin!(rings);
            rings.as_mut().enable();
            let check = |view: &dyn View| {
                let circle = lock::would_deadlock(view, &wait, &before)?;
                Ok((lock::conflicting_locks(view, &wait)?, circle, lock::space_of(view, wait.volume)?))
            };
            let (found, circle, space) = self.read(check).await?;
            let mut in_the_way = match found {
                Ok(found) => found,
                Err(Refusal::Locked { client, space, yields: true, .. }) => {
                    self.resolve_lock_conflict(file(&wait), (client, space), true, until).await?;
                    continue;
                }
                Err(refusal) => return Err(refusal),
            };
            if circle {
                return Err(Refusal::Deadlock);
            }
            let now = Instant::now();
            let mut wake = until;
            if in_the_way.is_empty() {
                let reservations = if reserves { self.locks().lock().reserve(&wait, now) } else { Ok(()) };
                let Err((first, kept_until)) = reservations else { return Ok(None) };
                in_the_way.push(LockConflict { client: first.client, lock: first.lock });
                wake = wake.min(kept_until);
            } else if let Some(space) = space {
                let mut ended = false;
                for LockConflict { client, .. } in in_the_way.iter().filter(|other| other.client != wait.client) {
                    match self.check_expired((*client, space), file(&wait), false) {
                        Err(silent_at) => wake = wake.min(silent_at),
                        Ok(()) => {
                            self.end_expired((*client, space), file(&wait), until + RESERVATION).await?;
                            ended = true;
                        }
                    }
                }
                if ended {
                    continue;
                }
            }
            if now >= until {
                return Ok(in_the_way.first().copied());
            }
            // Notified or timed out: the next iteration checks either way.
            let _ = tokio::time::timeout_at(wake, rings).await;
        }
    }

    /// Wakes waiters after an entry that may have released a lock.
    pub(super) fn wake_lockers(&self, entry: &Entry) {
        match entry.command.unfenced() {
            Command::Op { volume, op: Op::Lock { ino, .. } } => {
                let client = entry.caller.as_ref().map(|caller| caller.client);
                self.locks().lock().locks_changed((*volume, *ino), client);
            }
            Command::EndSession { .. } | Command::Step(Step::DropVolume { .. }) => self.locks().lock().lead(),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{Ino, VolumeId};
    use weft_core::span::Span;

    use super::*;

    const AT: InodeKey = (VolumeId(1), Ino(7));

    fn wait(client: u64, start: u64, write: bool) -> LockRequest {
        let lock = Lock { kind: LockKind::Range, owner: 1, span: Span { start, end: start + 10 }, write, pid: 0 };
        LockRequest { volume: AT.0, ino: AT.1, client: ClientId(client), lock }
    }

    fn set(wait: &LockRequest) -> LockSet {
        LockSet::parse(vec![wait.lock]).unwrap()
    }

    #[test]
    fn a_free_lock_is_reserved_for_its_waiter() {
        let mut line = LockQueue::default();
        let now = Instant::now();
        let first = wait(1, 0, true);
        let second = wait(2, 5, true);
        let reader = wait(3, 20, false);
        assert_eq!(line.reserve(&first, now), Ok(()));
        assert_eq!(line.reserve(&first, now), Ok(()), "reserving is idempotent");
        assert_eq!(line.reserve(&second, now), Err((first, now + RESERVATION)));
        assert_eq!(line.reserve(&reader, now), Ok(()), "a different byte range");
        assert_eq!(line.reserved_by(AT, ClientId(9), &set(&second), now), Some(ClientId(1)));
        assert_eq!(line.reserved_by(AT, ClientId(1), &set(&first), now), None, "its own reservation");
        assert_eq!(line.reserved_by(AT, ClientId(9), &set(&reader), now), None, "read locks do not conflict");
        assert_eq!(
            line.reserved_by(AT, ClientId(9), &set(&second), now + RESERVATION),
            None,
            "the reservation expired"
        );
        line.locks_changed(AT, Some(ClientId(1)));
        assert_eq!(line.reserve(&second, now), Ok(()));
    }

    #[tokio::test]
    async fn waiters_are_woken_by_lock_changes_on_their_file() {
        let mut line = LockQueue::default();
        let one = wait(1, 0, true);
        let other = wait(2, 5, true);
        let ticket = line.enter(one);
        let second = line.enter(other);
        let (before, notify) = line.earlier_waiters(ticket, &one);
        assert!(before.is_empty());
        assert_eq!(line.earlier_waiters(second, &other).0, [one]);
        let rings = notify.notified();
        tokio::pin!(rings);
        rings.as_mut().enable();
        line.locks_changed((VolumeId(1), Ino(8)), None);
        assert!(futures::FutureExt::now_or_never(rings.as_mut()).is_none());
        line.locks_changed(AT, None);
        rings.await;
        line.leave(ticket);
        assert_eq!(line.notifiers.len(), 1);
        line.leave(second);
        assert!(line.notifiers.is_empty() && line.waiting.is_empty());
    }
}
