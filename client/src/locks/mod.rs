//! Advisory file locks: the locks of this client's owners, and their synchronisation with the metadata group.
//!
//! The rules are in [`weft_core::namespace::lock`]. The client tracks its own owners' locks and sends the full set to
//! the group in a *lock update*. If no other client locks a file, the client gets a *delegation* (`alone` in the
//! protocol) and grants locks without a request. One task for each session ([`listen`]) renews the lock lease, handles
//! recalls when other clients want to lock or append, and reconciles the state after a lost reply.
//!
//! Invariants:
//! - A lock is granted locally only under a delegation that is still valid by this client's clock. Otherwise the group
//!   grants it.
//! - A file's writes are committed before the group learns that one of its locks was released or its delegation
//!   returned. A client that is granted a lock by the group revalidates the file.
//! - Data is appended only under the append lock or a delegation, and is committed before another client gets the
//!   append lock.
//! - Fencing: if a client is unresponsive for too long while others wait for its locks, its session is ended. Its later
//!   writes are rejected, and every operation on its open files fails with EIO.

mod listen;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::{Ino, VolumeId};
use weft_core::limits::{LEASE_MS, MAX_LOCKS};
use weft_core::namespace::inode::Attr;
use weft_core::namespace::lock::{Lock, LockConflict, LockKind, LockSet};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::span::Span;

use crate::client::Shared;
use crate::env::{Clock, is_unexpired};
use crate::error::{Error, Result};
use crate::meta::Failed;
use crate::retry::Retry;
use crate::session::Session;

/// How long an owner waits for another owner in this client before waiting at the group. Only the group can detect
/// deadlocks that span clients.
const LOCAL_WAIT: Duration = Duration::from_secs(1);
/// After contention, the client does not request a delegation for this long. Each lock then costs one request, whereas
/// passing the delegation back and forth would cost several.
const CONTENTION_COOLDOWN: Duration = Duration::from_secs(5);
/// Minimum time to keep the append lock or a delegation, so that competing appenders get many writes in each turn.
const MIN_HOLD: Duration = Duration::from_millis(20);
/// How long a recall waits for appends that were already granted the append lock, or for the rest of a multi-part
/// append.
const APPEND_GRACE: Duration = Duration::from_millis(200);
/// Poll interval while waiting for a recall to finish or the lock lease to be renewed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The lease that protects a session's locks.
#[derive(Default)]
pub(crate) struct LockLease {
    /// The group will not give the locks to another client before this instant.
    until: Option<Instant>,
    listening: bool,
}

/// The lock state of all files in this client.
#[derive(Default)]
pub(crate) struct Locks {
    files: Mutex<BTreeMap<(VolumeId, Ino), Arc<FileLocks>>>,
}

/// The locks of one file in one session.
pub(crate) struct FileLocks {
    session: Arc<Session>,
    volume: VolumeId,
    ino: Ino,
    inner: Mutex<Inner>,
    /// Serialises lock updates.
    updating: tokio::sync::Mutex<()>,
    /// Notified on every change that a waiter may depend on.
    changed: Notify,
}

struct Inner {
    /// The locks granted to this client's owners.
    held: LockSet,
    /// The locks that the group has recorded; `None` after a lost reply. Irrelevant under a delegation.
    at_group: Option<LockSet>,
    /// Whether this client holds the delegation.
    delegated: bool,
    /// A recall is in progress. No lock is granted locally until it ends.
    recalling: bool,
    /// When another client last contended for the file.
    contended: Option<Instant>,
    used: Instant,
    /// When the group last granted the delegation or the append lock.
    since: Option<Instant>,
    /// Appends that were granted the append lock but have not been written yet.
    granted_appends: usize,
    /// A multi-part append is in progress.
    unfinished: bool,
}

/// The result of trying to grant a lock locally.
enum LocalGrant {
    Granted,
    /// It conflicts with the lock of another owner in this client.
    Conflict,
    /// It cannot be decided now: a recall is in progress or the lock lease has expired.
    Later,
    /// The group must decide.
    AskGroup,
    /// The file has reached `MAX_LOCKS`.
    TooMany,
}

impl Locks {
    /// The locks of a file in a session.
    ///
    /// # Errors
    /// The session has ended.
    pub(crate) fn of(&self, session: &Arc<Session>, volume: VolumeId, ino: Ino) -> Result<Arc<FileLocks>> {
        let mut files = self.files.lock();
        match files.get(&(volume, ino)) {
            Some(there) if Arc::ptr_eq(&there.session, session) => return Ok(there.clone()),
            // A handle from an earlier session must not replace the live session's entry.
            _ => session.check()?,
        }
        let made = Arc::new(FileLocks {
            session: session.clone(),
            volume,
            ino,
            inner: Mutex::new(Inner {
                held: LockSet::default(),
                at_group: Some(LockSet::default()),
                delegated: false,
                recalling: false,
                contended: None,
                used: Instant::now(),
                since: None,
                granted_appends: 0,
                unfinished: false,
            }),
            updating: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        });
        files.insert((volume, ino), made.clone());
        Ok(made)
    }

    /// Like `of`, for a file that the group has recalled.
    fn recalled_file(&self, session: &Arc<Session>, volume: VolumeId, ino: Ino) -> Option<Arc<FileLocks>> {
        let file = self.of(session, volume, ino).ok()?;
        let mut inner = file.inner.lock();
        if !inner.may_append() && !inner.recalling {
            // There is nothing to recall as far as this client knows, so the group's state must differ.
            inner.at_group = None;
        }
        drop(inner);
        Some(file)
    }

    fn all(&self, session: &Session) -> Vec<Arc<FileLocks>> {
        self.files.lock().values().filter(|file| file.session.client == session.client).cloned().collect()
    }

    /// Whether this client holds, or recently held, locks on a file.
    pub(crate) fn knows(&self, volume: VolumeId, ino: Ino) -> bool {
        self.files.lock().contains_key(&(volume, ino))
    }
}

impl Inner {
    fn try_lock(&mut self, lock: &Lock, now: Instant, until: Option<Instant>) -> LocalGrant {
        self.used = now;
        if self.held.first_conflict(lock).is_some() {
            return LocalGrant::Conflict;
        }
        if self.recalling || self.delegated && until.is_none_or(|until| now >= until) {
            return LocalGrant::Later;
        }

        let mut next = self.held.clone();
        next.set(*lock);
        if next.len() > MAX_LOCKS {
            return LocalGrant::TooMany;
        }

        if self.delegated || next == self.held && self.is_in_sync() {
            self.grant(lock);
            return LocalGrant::Granted;
        }
        LocalGrant::AskGroup
    }

    fn grant(&mut self, lock: &Lock) {
        self.held.set(*lock);
        self.granted_appends += usize::from(lock.kind == LockKind::End);
    }

    /// Whether this client may append.
    fn may_append(&self) -> bool {
        self.delegated || self.held.has(LockKind::End, Lock::END.owner)
    }

    /// The locks that survive a recall: all but the append lock.
    fn kept(&self) -> LockSet {
        let mut kept = self.held.clone();
        kept.clear(LockKind::End, Lock::END.owner, Lock::END.span);
        kept
    }

    /// Whether no lock update is needed.
    fn is_in_sync(&self) -> bool {
        self.delegated || self.at_group.as_ref() == Some(&self.held)
    }

    /// Whether neither this client nor the group has any of its lock state for the file.
    fn is_idle(&self) -> bool {
        !self.delegated && self.held.is_empty() && self.is_in_sync()
    }
}

impl Shared {
    /// Acquires a lock for an owner in this client. Returns whether the group granted it, in which case other clients
    /// may have changed the file.
    ///
    /// # Errors
    /// EAGAIN on a conflict without `wait`, EDEADLK, or ENOLCK. EIO once the session has ended.
    pub(crate) fn lock_file<'a>(
        self: &'a Arc<Self>,
        session: &'a Arc<Session>,
        volume: VolumeId,
        ino: Ino,
        lock: Lock,
        wait: bool,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move { self.locks.of(session, volume, ino)?.lock(self, lock, wait).await })
    }

    /// Releases an owner's locks in a range.
    ///
    /// # Errors
    /// EIO once the session has ended: another client may have held the lock for some time.
    pub(crate) fn unlock_file<'a>(
        self: &'a Arc<Self>,
        session: &'a Arc<Session>,
        volume: VolumeId,
        ino: Ino,
        kind: LockKind,
        owner: u64,
        span: Span,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            session.check()?;
            let file = self.locks.files.lock().get(&(volume, ino)).cloned();
            match file {
                Some(file) if file.session.client == session.client => file.unlock(self, kind, owner, span).await,
                _ => Ok(()),
            }
        })
    }

    /// Finds a conflicting lock of another owner, in this client or another.
    ///
    /// # Errors
    /// EIO once the session has ended.
    pub(crate) async fn find_conflict(
        self: &Arc<Self>,
        session: &Arc<Session>,
        volume: VolumeId,
        ino: Ino,
        lock: Lock,
    ) -> Result<Option<LockConflict>> {
        let file = self.locks.of(session, volume, ino)?;
        let until = session.locks.lock().valid_until(&*self.parts.clock);

        {
            let inner = file.inner.lock();
            if let Some(held) = inner.held.first_conflict(&lock) {
                return Ok(Some(LockConflict { client: session.client, lock: *held }));
            }
            if inner.delegated && !inner.recalling && until.is_some_and(|until| Instant::now() < until) {
                return Ok(None);
            }
        }

        match file.query_conflict(self, lock, false).await {
            // The file's creation is still in the write-back batch, so no other client can have locked it.
            Err(Error::Refused(Refusal::NoInode { .. })) => Ok(None),
            found => found,
        }
    }

    /// Whether an owner holds any lock of this kind.
    pub(crate) fn holds_locks(&self, volume: VolumeId, ino: Ino, kind: LockKind, owner: u64) -> bool {
        let file = self.locks.files.lock().get(&(volume, ino)).cloned();
        file.is_some_and(|file| file.inner.lock().held.has(kind, owner))
    }
}

impl FileLocks {
    /// Runs `write` if this client may append now. Otherwise returns `None`, and the caller must acquire [`Lock::END`]
    /// first. With `more`, the rest of the write follows, and no other client may append in between.
    pub(crate) fn at_end<T>(&self, more: bool, write: impl FnOnce() -> T) -> Option<T> {
        let mut inner = self.inner.lock();
        if !inner.may_append() || inner.recalling && inner.granted_appends == 0 && !inner.unfinished {
            return None;
        }

        inner.used = Instant::now();
        inner.granted_appends = inner.granted_appends.saturating_sub(1);
        inner.unfinished = more;
        let written = write();

        drop(inner);
        self.changed.notify_waiters();
        Some(written)
    }

    pub(crate) async fn lock(self: &Arc<Self>, shared: &Arc<Shared>, lock: Lock, wait: bool) -> Result<bool> {
        let begun = Instant::now();
        let mut unsure = None;
        loop {
            if lock.kind == LockKind::End {
                shared.pause_around_expiry().await;
            }

            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();

            self.session.check()?;
            let until = self.session.locks.lock().valid_until(&*shared.parts.clock);
            let here = self.inner.lock().try_lock(&lock, Instant::now(), until);

            match here {
                LocalGrant::Granted => return Ok(false),
                LocalGrant::TooMany => return Err(Error::Refused(Refusal::TooManyLocks { ino: self.ino })),
                LocalGrant::Conflict => {
                    self.convert(shared, &lock).await?;
                    if !wait {
                        return Err(Error::Refused(self.locked()));
                    }
                    match LOCAL_WAIT.checked_sub(begun.elapsed()) {
                        Some(left) if !left.is_zero() => {
                            let _ = tokio::time::timeout(left, changed).await;
                        }
                        _ => {
                            self.return_delegation(shared, true).await;
                            self.until_free(shared, lock).await?;
                        }
                    }
                }
                LocalGrant::Later => {
                    shared.require_credential(&self.session).await?;
                    let retry = unsure.get_or_insert_with(|| Retry::new(&shared.options));
                    let left = retry.left();
                    if left.is_zero() {
                        return Err(retry.over("cannot confirm the file's lock delegation with the metadata group"));
                    }
                    let _ = tokio::time::timeout(left.min(POLL_INTERVAL), changed).await;
                    continue;
                }
                LocalGrant::AskGroup => match self.update(shared, Some(lock)).await {
                    Ok(true) => return Ok(true),
                    // The state changed concurrently; retry.
                    Ok(false) => {}
                    Err(Error::Refused(Refusal::Locked { .. })) if wait => {
                        self.convert(shared, &lock).await?;
                        self.until_free(shared, lock).await?;
                    }
                    Err(error) => {
                        if matches!(error.refusal(), Some(Refusal::Locked { .. })) {
                            self.convert(shared, &lock).await?;
                        }
                        return Err(error);
                    }
                },
            }
            unsure = None;
        }
    }

    /// Implements `flock` conversion: if the new lock is not available immediately, the old one is released first, so
    /// that two owners upgrading at once do not deadlock.
    async fn convert(self: &Arc<Self>, shared: &Arc<Shared>, lock: &Lock) -> Result<()> {
        if lock.kind != LockKind::Whole || !self.inner.lock().held.has(lock.kind, lock.owner) {
            return Ok(());
        }
        self.unlock(shared, lock.kind, lock.owner, lock.span).await
    }

    fn locked(&self) -> Refusal {
        Refusal::Locked { ino: self.ino, client: self.session.client, space: self.session.space, yields: false }
    }

    async fn unlock(self: &Arc<Self>, shared: &Arc<Shared>, kind: LockKind, owner: u64, span: Span) -> Result<()> {
        self.session.check()?;
        let recorded = {
            let mut inner = self.inner.lock();
            inner.used = Instant::now();
            inner.held.clear(kind, owner, span);
            inner.is_in_sync() && !inner.recalling
        };

        self.changed.notify_waiters();
        if !recorded && let Err(error) = self.update(shared, None).await {
            // The background task retries the update, which then wakes the waiters.
            tracing::debug!(volume = %self.volume, ino = %self.ino, %error, "failed to send a lock release");
            self.session.check()?;
        }
        Ok(())
    }

    /// Asks the group for a conflicting lock. With `wait`, the query is a long poll.
    async fn query_conflict(&self, shared: &Arc<Shared>, lock: Lock, wait: bool) -> Result<Option<LockConflict>> {
        let query = Query::Obstacle { ino: self.ino, lock, wait };
        match shared.query_in(&self.session, &Cred::root(), self.volume, &query, &mut Instant::now()).await? {
            Answer::Obstacle(found) => Ok(found),
            _ => Err(Error::unexpected("a lock query")),
        }
    }

    /// Waits until the lock appears to be available.
    async fn until_free(&self, shared: &Arc<Shared>, lock: Lock) -> Result<()> {
        let at_group = async {
            while self.query_conflict(shared, lock, true).await?.is_some() {}
            Ok(())
        };
        tokio::select! {
            biased;
            free = at_group => free,
            () = self.until_delegated() => Ok(()),
        }
    }

    /// Another owner's lock update can bring the delegation back. The group then hears of no further release, so its
    /// answers are out of date. Each renewal of the lock lease counts as a change, so a missed one only delays this.
    async fn until_delegated(&self) {
        loop {
            self.changed.notified().await;
            if self.inner.lock().delegated {
                return;
            }
        }
    }

    /// Sends a lock update with the held locks plus `wanted`, and returns whether it was sent. If the future is
    /// dropped, the update still completes but grants nothing.
    async fn update(self: &Arc<Self>, shared: &Arc<Shared>, wanted: Option<Lock>) -> Result<bool> {
        let (sender, granted) = oneshot::channel();
        let file = self.clone();
        let shared = shared.clone();
        tokio::spawn(async move { file.update_task(&shared, wanted, sender).await });
        let mut waiting = GrantGuard { file: self, wanted, granted };
        // The sender is dropped only with the runtime.
        (&mut waiting.granted).await.unwrap_or(Err(Error::Closed)).map(|before| before.is_some())
    }

    async fn update_task(
        &self,
        shared: &Arc<Shared>,
        wanted: Option<Lock>,
        sender: oneshot::Sender<Result<PreviousLocks>>,
    ) {
        let _alone = self.updating.lock().await;

        // Capture the lock set before the flush. If data is written and its lock released meanwhile, both the data and
        // the release wait for the next update.
        let (next, alone) = {
            let inner = self.inner.lock();
            let mut next = inner.held.clone();
            let free = wanted.is_none_or(|lock| next.first_conflict(&lock).is_none());
            if inner.delegated || !free || wanted.is_none() && inner.is_in_sync() {
                let _ = sender.send(Ok(None));
                return;
            }

            wanted.into_iter().for_each(|lock| next.set(lock));
            (next, inner.contended.is_none_or(|came| came.elapsed() >= CONTENTION_COOLDOWN))
        };

        if !self.write_back(shared).await {
            let rejected = shared.check_credential(&self.session).err();
            let _ = sender.send(Err(rejected.unwrap_or_else(|| Error::Refused(self.locked()))));
            return;
        }

        let asked = Instant::now();
        let alone = alone && !next.is_empty() && !shared.is_credential_ending();
        let at_group = self.send_update(shared, &next, alone).await;
        if let (Ok((attr, _)), Some(lock)) = (&at_group, wanted) {
            self.revalidate_files(shared, attr, asked, lock.kind);
        }

        let mut inner = self.inner.lock();
        match at_group {
            Ok((_, alone)) => {
                inner.delegated = alone;
                inner.at_group = Some(next);
                inner.since = Some(Instant::now());
                let before = wanted.map(|lock| of_owner(&inner.held, &lock)).unwrap_or_default();
                // Grant the lock only if the caller is still waiting.
                if sender.send(Ok(Some(before))).is_ok() {
                    wanted.iter().for_each(|lock| inner.grant(lock));
                }
            }
            Err(failed) => {
                if is_ambiguous(&failed) {
                    inner.at_group = None;
                }
                let _ = sender.send(Err(failed.error));
            }
        }

        drop(inner);
        self.changed.notify_waiters();
        listen::begin(shared, &self.session);
    }

    /// Sends a lock update. Returns the file's current attributes, and whether this client holds the delegation.
    async fn send_update(&self, shared: &Arc<Shared>, held: &LockSet, alone: bool) -> Result<(Attr, bool), Failed> {
        let sent = Instant::now();
        let op = Op::Lock { ino: self.ino, held: held.clone(), alone };
        match shared.apply_in(&self.session, &Cred::root(), self.volume, &op).await? {
            Outcome::Locked { attr, alone } => {
                self.session.locks.lock().extend(sent + Duration::from_millis(LEASE_MS.into()));
                Ok((attr, alone))
            }
            _ => Err(Failed { error: Error::unexpected("a lock update"), ambiguous: true }),
        }
    }

    /// Makes the writes of earlier lock holders visible, in this file and in any other file that the lock may protect.
    fn revalidate_files(&self, shared: &Shared, attr: &Attr, asked: Instant, kind: LockKind) {
        if kind != LockKind::End {
            shared.files.all().iter().for_each(|file| file.require_revalidation());
        }
        if let Some(file) = shared.files.find(self.volume, self.ino) {
            file.renew(attr.clone(), asked);
        }
    }

    /// Commits this client's writes for the next lock holder. Returns `false` if the outcome is unknown; the locks must
    /// then not be handed over.
    async fn write_back(&self, shared: &Shared) -> bool {
        match shared.files.find(self.volume, self.ino) {
            Some(file) => file.hand_over().await,
            None => true,
        }
    }

    /// Returns the delegation and the append lock, and sends the held locks to the group. `wanted` means contention:
    /// another client is waiting, or the group needs the locks for deadlock detection.
    async fn return_delegation(self: &Arc<Self>, shared: &Arc<Shared>, wanted: bool) {
        let file = self.clone();
        let shared = shared.clone();
        // Spawned, so that it completes even if this future is dropped.
        let given = tokio::spawn(async move { file.return_delegation_task(&shared, wanted).await });
        let _ = given.await;
    }

    async fn return_delegation_task(&self, shared: &Arc<Shared>, wanted: bool) {
        let since = self.inner.lock().since;
        if let Some(since) = since {
            tokio::time::sleep_until(since + MIN_HOLD).await;
        }

        self.inner.lock().recalling = true;
        let _alone = self.updating.lock().await;
        // Set it again, because a preceding recall may have cleared it. No lock is granted from here on.
        self.inner.lock().recalling = true;
        self.finish_appends().await;

        // Capture the lock set before the flush, as for any lock update.
        let (due, held) = {
            let inner = self.inner.lock();
            (inner.may_append() || !inner.is_in_sync(), inner.kept())
        };

        if due && self.write_back(shared).await {
            let result = self.send_update(shared, &held, false).await;
            let mut inner = self.inner.lock();
            inner.contended = inner.contended.max(wanted.then(Instant::now));
            if !matches!(&result, Err(failed) if !is_ambiguous(failed)) {
                inner.held = inner.kept();
            }

            match result {
                Ok((_, alone)) => (inner.delegated, inner.at_group) = (alone, Some(held)),
                Err(failed) => {
                    let error = &failed.error;
                    tracing::debug!(volume = %self.volume, ino = %self.ino, %error, "failed to return a delegation");
                    match error.refusal() {
                        Some(Refusal::NoInode { .. } | Refusal::NoVolume { .. }) => {
                            // The file was deleted, and its locks with it.
                            (inner.delegated, inner.held) = (false, LockSet::default());
                            inner.at_group = Some(LockSet::default());
                        }
                        // The group may have granted locks to another client since.
                        _ if is_ambiguous(&failed) => (inner.delegated, inner.at_group) = (false, None),
                        _ => {}
                    }
                }
            }
        }

        self.inner.lock().recalling = false;
        self.changed.notify_waiters();
    }

    /// Waits briefly for appends that were granted the append lock, so that every waiter makes progress, and for the
    /// rest of a multi-part append.
    async fn finish_appends(&self) {
        let until = Instant::now() + APPEND_GRACE;
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();

            {
                let mut inner = self.inner.lock();
                if inner.granted_appends == 0 && !inner.unfinished || Instant::now() >= until {
                    (inner.granted_appends, inner.unfinished) = (0, false);
                    return;
                }
            }
            let _ = tokio::time::timeout_at(until, changed).await;
        }
    }
}

/// Whether the group may have applied the failed request.
fn is_ambiguous(failed: &Failed) -> bool {
    failed.ambiguous || failed.error.refusal().is_none()
}

/// The owner's locks before a grant, used to roll back on cancellation. `None` if no update was sent.
type PreviousLocks = Option<Vec<Lock>>;

fn of_owner(held: &LockSet, lock: &Lock) -> Vec<Lock> {
    held.iter().filter(|held| (held.kind, held.owner) == (lock.kind, lock.owner)).copied().collect()
}

/// A waiter's cancellation guard. If the waiter is dropped just as the grant arrives, the grant is rolled back.
struct GrantGuard<'a> {
    file: &'a FileLocks,
    wanted: Option<Lock>,
    granted: oneshot::Receiver<Result<PreviousLocks>>,
}

impl Drop for GrantGuard<'_> {
    fn drop(&mut self) {
        self.granted.close();
        // The channel is empty if the waiter received the grant.
        if let (Some(lock), Ok(Ok(Some(before)))) = (self.wanted, self.granted.try_recv()) {
            let mut inner = self.file.inner.lock();
            inner.held.clear(lock.kind, lock.owner, Span { start: 0, end: u64::MAX });
            before.into_iter().for_each(|lock| inner.held.set(lock));
            inner.granted_appends = inner.granted_appends.saturating_sub(usize::from(lock.kind == LockKind::End));
        }
    }
}

impl LockLease {
    fn valid_until(&self, clock: &dyn Clock) -> Option<Instant> {
        self.until.filter(|until| is_unexpired(clock, *until, Instant::now()))
    }

    fn extend(&mut self, until: Instant) {
        self.until = self.until.max(Some(until));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::Name;
    use crate::fake::{Fake, Faults};

    #[tokio::test(start_paused = true)]
    async fn no_local_grant_during_the_second_of_two_concurrent_recalls() {
        let fake = Fake::new(79);
        let client = fake.client_with(|options| options.deadline = Duration::from_secs(2)).await;
        let shared = &client.shared;
        let volume = client.volume("root").await.expect("exists");
        let name = Name::parse("file").expect("a name");
        let (file, ..) = volume.create_file(&Cred::root(), Ino::ROOT, name, 0o644, true).await.expect("created");
        let byte = |start| {
            let span = Span { start, end: start + 1 };
            Lock { kind: LockKind::Range, owner: 1, span, write: true, pid: 7 }
        };
        file.lock(byte(0), false).await.expect("free");
        file.write_at(0, Bytes::from(vec![1; 100_000])).await.expect("buffered");
        fake.faults(Faults { busy_puts: 1000, ..Faults::default() });

        let session = shared.session(volume.info().space).await.expect("open");
        let locks = shared.locks.of(&session, volume.id(), file.ino()).expect("open");
        let return_delegation =
            async { tokio::join!(locks.return_delegation(shared, true), locks.return_delegation(shared, true)) };
        let try_lock = async {
            // Busy servers are retried for twenty seconds: by now the first recall has given up and the second has not.
            tokio::time::sleep(Duration::from_secs(33)).await;
            let granted = tokio::time::timeout(Duration::from_secs(1), file.lock(byte(5), false)).await;
            assert!(granted.is_err(), "the group would not learn of this lock: {granted:?}");
            fake.faults(Faults::default());
        };
        tokio::join!(return_delegation, try_lock);
        assert!(!fake.has_delegation(session.client, volume.id(), file.ino()));
        file.lock(byte(5), false).await.expect("free");
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_notices_a_release_under_a_later_delegation() {
        let fake = Fake::new(80);
        let client = fake.client_with(|_| {}).await;
        let volume = client.volume("root").await.expect("exists");
        let name = Name::parse("file").expect("a name");
        let (file, ..) = volume.create_file(&Cred::root(), Ino::ROOT, name, 0o644, true).await.expect("created");
        let byte = |owner, start| {
            let span = Span { start, end: start + 1 };
            Lock { kind: LockKind::Range, owner, span, write: true, pid: 7 }
        };
        file.lock(byte(1, 0), false).await.expect("free");

        let waiter = tokio::time::timeout(Duration::from_secs(60), file.lock(byte(2, 0), true));
        let holder = async {
            // By now the waiter polls the group, and the next lock update brings the delegation back.
            tokio::time::sleep(LOCAL_WAIT + 2 * CONTENTION_COOLDOWN).await;
            file.lock(byte(1, 5), false).await.expect("free");
            file.unlock(LockKind::Range, 1, byte(1, 0).span).await.expect("held");
        };
        let (granted, ()) = tokio::join!(waiter, holder);
        granted.expect("the lock is free").expect("granted");
    }
}
