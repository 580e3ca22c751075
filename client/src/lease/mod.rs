//! Directory leases: the client's metadata cache and write-back queue.
//!
//! Under a read lease the client caches query results ([`read_cache`]), and can keep them across other clients'
//! mutations if it receives an invalidation for each ([`watch`]). Under a write lease it executes mutations locally,
//! with [`Local`], and queues them ([`queue`]). One task sends the queue in batches ([`write_back`]); another renews
//! the leases and receives recalls ([`renew`]).
//!
//! A write lease is acquired with the first create in a directory that this client made. In an existing directory that
//! has only files it is acquired after a few mutations ([`contention`]), or at once if the client has the read lease
//! and a full listing. While a tree is being removed, its directories are leased ahead ([`tree_removal`]).
//!
//! Invariants:
//! - No request is served locally after the lease has expired by the client's clock, or once it is closed ([`state`]).
//! - Downstream caches ([`invalidate`]) are invalidated before a recalled lease is released ([`release`]).
//! - Queued mutations reach the metadata group in the order in which they were acknowledged, and before any later
//!   mutation that is sent directly.
//! - A queued mutation is older than a second only while the group is unreachable or rejects the credential; new
//!   mutations then block or fail.

mod acquire;
mod clock;
mod contention;
mod invalidate;
mod queue;
mod read_cache;
mod release;
mod remove;
mod renew;
mod request;
mod state;
#[cfg(test)]
mod tests;
mod tree_removal;
mod uploads;
mod walk;
mod watch;
mod write_back;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::{ClientId, Ino, SpaceId, VolumeId};
use weft_core::namespace::lease::WriteBackCache;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::time::Timestamp;

use self::clock::GroupClock;
use self::contention::Contention;
pub use self::invalidate::Invalidation;
pub(crate) use self::invalidate::{Listeners, MAX_TTL};
use self::queue::{MAX_QUEUE_AGE, WriteBackQueue};
use self::read_cache::Reads;
use self::state::LeaseStates;
use self::uploads::Uploads;
use self::watch::Watches;
use crate::client::Shared;
use crate::env::Clock;
use crate::error::{Error, Result};
use crate::fence::Target;
use crate::meta::Failed;
use crate::options::ConnectOptions;
use crate::pool::{MetadataShare, Pool};
use crate::retry::Retry;
use crate::session::Session;

/// Limit on the files for which a write-back error is recorded. Beyond it only the volume's last error is kept.
const MAX_LOST_FILES: usize = 64 << 10;
/// Memory budget for metadata cached under leases, in bytes. Above it, extent maps are evicted; above twice as much,
/// the leases are released.
const CACHE_BUDGET_BYTES: usize = 64 << 20;

/// A client's lease counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseStats {
    /// Write leases acquired.
    pub taken: u64,
    /// Read leases acquired.
    pub shared: u64,
    /// Leases recalled for other clients.
    pub recalled: u64,
    /// Invalidations received in place of a recall.
    pub noticed: u64,
    /// Write leases revoked because they were not renewed. Mutations queued under them are lost.
    pub lost: u64,
    /// Read leases that expired because they were not renewed.
    pub expired: u64,
    /// Queries served from the cache.
    pub answered: u64,
    /// Mutations executed locally and queued for write-back.
    pub held: u64,
    /// Write-back batches in which those mutations were sent.
    pub batches: u64,
}

/// The leases of a client, by volume.
#[derive(Default)]
pub(crate) struct Leases {
    volumes: Mutex<BTreeMap<VolumeId, Arc<VolumeLeases>>>,
    pub(crate) listeners: Arc<Listeners>,
}

/// A volume's write-back errors: acknowledged mutations that were lost. They outlive the session, and the next sync
/// reports them.
#[derive(Default)]
struct WriteBackErrors {
    files: BTreeMap<Ino, Error>,
    /// The most recent error, for any file.
    last: Option<Error>,
}

/// The leases of one session in one volume.
pub(crate) struct VolumeLeases {
    session: Arc<Session>,
    volume: VolumeId,
    lost: Arc<Mutex<WriteBackErrors>>,
    listeners: Arc<Listeners>,
    inner: Mutex<Inner>,
    /// Serialises the acquisition of write leases.
    acquiring: tokio::sync::Mutex<()>,
    /// Held shared by mutations sent directly to the server, and exclusively while a newly leased directory is listed.
    direct: tokio::sync::RwLock<()>,
    /// Notified on every state change that a request may be waiting for.
    changed: Notify,
    /// Wakes the write-back task.
    wake_write_back: Notify,
    /// Wakes the renewal task, to report a new watch or acknowledge an invalidation.
    wake_renewal: Notify,
}

/// The lease state that one mutex guards.
struct Inner {
    states: LeaseStates,
    /// Directories whose invalidation has yet to be sent to downstream caches.
    to_invalidate: Vec<Ino>,
    /// For each lease, read or write: since when no other client can have changed what it covers.
    unchanged_since: BTreeMap<Ino, Instant>,
    reads: Reads,
    walk: walk::Walk,
    removal: tree_removal::Progress,
    writes: Writes,
    /// The metadata under the write leases, with all queued mutations applied.
    local: WriteBackCache,
    queue: WriteBackQueue,
    uploads: Uploads,
    clock: GroupClock,
    contention: Contention,
    watches: Watches,
    /// Whether the renewal task is running.
    renewing: bool,
    stats: LeaseStats,
}

/// The facts about write leases that are independent of their [`state::LeaseState`].
#[derive(Default)]
struct Writes {
    /// Whether the options allow write leases, and the credential did at the last mutation.
    enabled: bool,
    /// When each lease expires unless it is renewed.
    expiry: BTreeMap<Ino, Instant>,
    /// The directories for which a lease, or more inode numbers, are being acquired.
    acquiring: BTreeSet<Ino>,
    /// The removal leases, until their release is complete.
    for_removal: BTreeSet<Ino>,
    /// Leased directories whose rmdir is queued under their parent's lease, each with the queue's barrier after it.
    rmdir_queued: BTreeMap<Ino, u64>,
    /// Whether the volume was found to have a quota, so that a lease has to reserve part of it.
    has_quota: bool,
    /// Leases under which a request is at the server, so that the local state may be out of date.
    busy: BTreeSet<Ino>,
    /// Removed directories whose lease has yet to be released, with the time of removal.
    removed: BTreeMap<Ino, Instant>,
    /// Candidates for a lease: directories that this session created and that are still empty as far as it knows, with
    /// the time of creation.
    fresh: VecDeque<(Ino, Instant)>,
}

impl Leases {
    /// Returns a session's leases in a volume, creating the state on first use.
    ///
    /// # Errors
    /// The session has ended.
    fn of(&self, shared: &Arc<Shared>, session: &Arc<Session>, volume: VolumeId) -> Result<Arc<VolumeLeases>> {
        let mut volumes = self.volumes.lock();
        let lost = match volumes.get(&volume) {
            Some(there) if Arc::ptr_eq(&there.session, session) => return Ok(there.clone()),
            // The caller is a file opened in an earlier session, which must not replace the live session's state.
            Some(_) if session.ended() => return Err(session.end_error()),
            // The earlier session's queued mutations are lost; the new session reports the errors.
            Some(before) => {
                before.abandon_all();
                before.lost.clone()
            }
            None => Arc::default(),
        };

        let made = Arc::new(VolumeLeases {
            session: session.clone(),
            volume,
            lost,
            listeners: self.listeners.clone(),
            inner: Mutex::new(Inner::new(
                &shared.options,
                shared.pool.clone(),
                shared.parts.clock.clone(),
                volume,
                session.client,
                session.space,
            )),
            acquiring: tokio::sync::Mutex::new(()),
            direct: tokio::sync::RwLock::new(()),
            changed: Notify::new(),
            wake_write_back: Notify::new(),
            wake_renewal: Notify::new(),
        });

        volumes.insert(volume, made.clone());
        drop(volumes);

        tokio::spawn(write_back::run(Arc::downgrade(shared), made.clone()));
        Ok(made)
    }

    fn all(&self) -> Vec<Arc<VolumeLeases>> {
        self.volumes.lock().values().cloned().collect()
    }

    fn find(&self, volume: VolumeId) -> Option<Arc<VolumeLeases>> {
        self.volumes.lock().get(&volume).cloned()
    }

    /// Begins to release all write leases, each after its queued mutations and uploads.
    pub(crate) fn begin_releasing_writes(&self) {
        for leases in self.all() {
            let mut inner = leases.inner.lock();
            inner.writes.enabled = false;
            let roots = inner.local.roots();
            roots.iter().for_each(|root| inner.begin_release(*root));
            drop(inner);

            if !roots.is_empty() {
                leases.wake_write_back.notify_one();
            }
        }
    }

    /// Adds up the counters of each volume's current session.
    pub(crate) fn stats(&self) -> LeaseStats {
        let mut sum = LeaseStats::default();
        for leases in self.all() {
            let stats = leases.inner.lock().stats;
            let LeaseStats { taken, shared, recalled, noticed, lost, expired, answered, held, batches } = stats;
            sum.taken += taken;
            sum.shared += shared;
            sum.recalled += recalled;
            sum.noticed += noticed;
            sum.lost += lost;
            sum.expired += expired;
            sum.answered += answered;
            sum.held += held;
            sum.batches += batches;
        }
        sum
    }
}

impl Shared {
    /// Applies a mutation: locally under a write lease, otherwise at the server.
    pub(crate) fn apply_in<'a>(
        self: &'a Arc<Self>,
        session: &'a Arc<Session>,
        cred: &'a Cred,
        target: impl Into<Target>,
        op: &'a Op,
    ) -> BoxFuture<'a, Result<Outcome, Failed>> {
        let target: Target = target.into();
        Box::pin(async move {
            self.refresh_if_deleted(target).await.map_err(|error| Failed { error, ambiguous: false })?;

            let spoken = self.speak(cred).map_err(|error| Failed { error, ambiguous: false })?;
            let cred = &*spoken;
            match self.options.write_leases || self.options.read_leases {
                true => {
                    let leases = self.leases.of(self, session, target.volume);
                    leases.map_err(|error| Failed { error, ambiguous: false })?.apply(self, cred, target, op).await
                }
                false => self.apply_at_server(session, cred, target, op).await,
            }
        })
    }

    /// Runs a query: locally under a lease, otherwise at the server. The result reflects the state at `asked` or later.
    pub(crate) fn query_in<'a>(
        self: &'a Arc<Self>,
        session: &'a Arc<Session>,
        cred: &'a Cred,
        volume: VolumeId,
        query: &'a Query,
        asked: &'a mut Instant,
    ) -> BoxFuture<'a, Result<Answer>> {
        Box::pin(async move {
            let spoken = self.speak(cred)?;
            let cred = &*spoken;
            let leases = self.options.write_leases || self.options.read_leases;
            match query {
                // Snapshots are immutable, so they are cached without a lease. Rights to them are not.
                Query::At { epoch, query } if self.options.read_leases && !self.servers.is_guarded(session.space) => {
                    self.query_snapshot(session, cred, volume, *epoch, query).await
                }
                Query::At { .. } => self.query_at_server(session, cred, volume, query).await,
                _ if leases => self.leases.of(self, session, volume)?.query(self, cred, query, asked).await,
                _ => self.query_at_server(session, cred, volume, query).await,
            }
        })
    }

    /// Makes a volume's queued mutations durable.
    ///
    /// # Errors
    /// An acknowledged mutation was lost (reported once), or the group is unreachable until the deadline.
    pub(crate) async fn sync_leases(&self, volume: VolumeId) -> Result<()> {
        match self.leases.find(volume) {
            Some(leases) => leases.sync(self).await,
            None => Ok(()),
        }
    }

    /// Makes a file's queued mutations durable, and all that precede them.
    pub(crate) async fn sync_leased_file(&self, volume: VolumeId, ino: Ino) -> Result<()> {
        let Some(leases) = self.leases.find(volume) else { return Ok(()) };
        if self.is_leased(volume, ino) {
            leases.flush(self).await?;
        }
        self.check_write_back_error(volume, ino)
    }

    /// Whether any file in the volume has an unreported write-back error.
    pub(crate) fn has_write_back_errors(&self, volume: VolumeId) -> bool {
        self.leases.find(volume).is_some_and(|leases| !leases.lost.lock().files.is_empty())
    }

    /// Returns and clears a file's write-back error, for a caller that depends on the lost mutations.
    pub(crate) fn check_write_back_error(&self, volume: VolumeId, ino: Ino) -> Result<()> {
        self.take_write_back_error(volume, ino).map_or(Ok(()), Err)
    }

    /// Takes a file's write-back error, for a caller that overwrites the lost data.
    pub(crate) fn take_write_back_error(&self, volume: VolumeId, ino: Ino) -> Option<Error> {
        self.leases.find(volume)?.lost.lock().files.remove(&ino)
    }

    /// Records that an acknowledged operation on a file failed later. The next sync reports it.
    pub(crate) fn record_write_back_error(&self, volume: VolumeId, ino: Ino, error: &Error) {
        if let Some(leases) = self.leases.find(volume) {
            leases.lost.lock().note([ino], error);
        }
    }

    /// Flushes the write-back queues and releases all write leases.
    pub(crate) fn release_leases(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut result = Ok(());
            for leases in self.leases.all() {
                let ended = match leases.release_all(self).await {
                    // The leases then expire, and only the queue matters.
                    Err(error) if error.reason().rejects_credential() => leases.sync(self).await,
                    Ok(()) => leases.sync(self).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = &ended {
                    leases.log_unconfirmed(error);
                }
                result = result.and(ended);
            }
            result
        })
    }

    /// Whether an inode is under a write lease, so that its mutations are queued.
    fn is_leased(&self, volume: VolumeId, ino: Ino) -> bool {
        self.options.write_leases
            && self.leases.find(volume).is_some_and(|leases| leases.inner.lock().local.root_of(ino).is_some())
    }

    /// Whether a file was created under a write lease that is still held, so that no other client has seen it partly
    /// written.
    pub(crate) fn is_new_under_lease(&self, volume: VolumeId, ino: Ino) -> bool {
        let leases = self.options.write_leases.then(|| self.leases.find(volume)).flatten();
        leases.is_some_and(|leases| leases.inner.lock().local.is_new(ino))
    }

    /// The time of a write to a file. Under a write lease its commit is stamped by the lease's clock and can keep no
    /// later time, so both must agree.
    pub(crate) fn write_time(&self, volume: VolumeId, ino: Ino) -> Timestamp {
        let local = self.parts.clock.now();
        let Some(leases) = self.options.write_leases.then(|| self.leases.find(volume)).flatten() else { return local };
        let mut inner = leases.inner.lock();
        if inner.local.is_new(ino) { inner.clock.reconcile(local, Instant::now()) } else { local }
    }

    /// Makes the queued mutations of every volume durable.
    pub(crate) async fn sync_all_leases(&self) -> Result<()> {
        let mut result = Ok(());
        for leases in self.leases.all() {
            result = result.and(leases.sync(self).await);
        }
        result
    }

    /// Registers a closed file whose data goes on uploading in the background. A recall of its write lease waits for
    /// the upload. Returns `None` if the file was not created under a write lease, the lease is closed, its reservation
    /// of quota has no room for `size` bytes, or the credential is ending.
    pub(crate) fn begin_upload(&self, volume: VolumeId, ino: Ino, size: u64) -> Option<Uploading> {
        let leases = self.options.write_leases.then(|| self.leases.find(volume)).flatten()?;
        if !self.may_defer(&leases.session) {
            return None;
        }

        let mut inner = leases.inner.lock();
        let root =
            inner.local.root_of(ino).filter(|root| !inner.states.get(*root).is_closed() && inner.local.is_new(ino))?;

        let is_busy = inner.writes.busy.contains(&root);
        let pledged = match inner.local.budget(root).filter(|_| size > 0) {
            Some(budget) => Some((!is_busy && budget.pledge(ino, size)).then_some(ino)?),
            None => None,
        };

        let number = inner.uploads.begin(root);
        drop(inner);
        Some(Uploading { leases, root, number, pledged })
    }

    /// Waits until all files closed so far in a volume are uploaded and their commits queued. A later rename or link,
    /// through which other clients may find them, is then ordered after their data.
    pub(crate) async fn wait_for_closed_files(&self, volume: VolumeId) -> Result<()> {
        let Some(leases) = self.leases.find(volume) else { return Ok(()) };
        let Some(barrier) = leases.inner.lock().uploads.barrier() else { return Ok(()) };

        loop {
            let changed = leases.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();

            if leases.inner.lock().uploads.has_passed(barrier) {
                return Ok(());
            }
            leases.session.check()?;
            self.require_credential(&leases.session).await?;
            // No deadline here: each upload has its own, which is longer than a request's when servers are busy.
            let _ = tokio::time::timeout(MAX_QUEUE_AGE, changed).await;
        }
    }

    /// Flushes a volume's write-back queue, before a request in another volume that depends on it.
    pub(crate) async fn flush_leases(&self, volume: VolumeId) -> Result<()> {
        match self.leases.find(volume) {
            Some(leases) => leases.flush(self).await,
            None => Ok(()),
        }
    }

    /// Invalidates the cached state of files whose acknowledged mutations were lost.
    fn distrust(&self, volume: VolumeId, files: &[Ino]) {
        self.losses.fetch_add(1, Ordering::AcqRel);
        for state in files.iter().filter_map(|file| self.files.find(volume, *file)) {
            state.distrust();
        }
    }
}

/// Guard for a background upload; see [`Shared::begin_upload`].
pub(crate) struct Uploading {
    leases: Arc<VolumeLeases>,
    root: Ino,
    number: u64,
    pledged: Option<Ino>,
}

impl Drop for Uploading {
    fn drop(&mut self) {
        let mut inner = self.leases.inner.lock();
        inner.uploads.finish(self.root, self.number);
        if let Some((budget, file)) = inner.local.budget(self.root).zip(self.pledged) {
            budget.end_pledge(file);
        }
        let awaited = inner.states.get(self.root).is_closed();
        drop(inner);

        self.leases.changed.notify_waiters();
        if awaited {
            self.leases.wake_write_back.notify_one();
        }
    }
}

impl VolumeLeases {
    /// Waits until every mutation queued so far is applied or lost.
    fn flush<'a>(&'a self, shared: &'a Shared) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Some(barrier) = self.inner.lock().queue.request_flush() else { return Ok(()) };
            self.wake_write_back.notify_one();
            self.until(shared, |inner| inner.queue.has_passed(barrier)).await
        })
    }

    /// Flushes the queue, then returns and clears the volume's last write-back error.
    async fn sync(&self, shared: &Shared) -> Result<()> {
        self.flush(shared).await?;
        self.lost.lock().last.take().map_or(Ok(()), Err)
    }

    /// Flushes the queue and releases all write leases, at shutdown. Read leases end with the session.
    async fn release_all(&self, shared: &Shared) -> Result<()> {
        {
            let mut inner = self.inner.lock();
            inner.local.roots().into_iter().for_each(|root| inner.close(root));
        }
        self.wake_write_back.notify_one();
        self.until(shared, |inner| inner.local.roots().is_empty()).await
    }

    async fn until(&self, shared: &Shared, is_so: impl Fn(&Inner) -> bool) -> Result<()> {
        let retry = Retry::new(&shared.options);
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();

            if is_so(&self.inner.lock()) {
                return Ok(());
            }
            self.session.check()?;
            self.wait(shared, &retry, changed).await?;
        }
    }
}

impl WriteBackErrors {
    fn note(&mut self, files: impl IntoIterator<Item = Ino>, error: &Error) {
        for file in files {
            if self.files.len() < MAX_LOST_FILES {
                self.files.insert(file, error.clone());
            }
        }
        self.last = Some(error.clone());
    }
}

impl Inner {
    fn new(
        options: &ConnectOptions,
        pool: Arc<Pool>,
        clock: Arc<dyn Clock>,
        volume: VolumeId,
        client: ClientId,
        space: SpaceId,
    ) -> Inner {
        Inner {
            states: LeaseStates::default(),
            to_invalidate: Vec::new(),
            unchanged_since: BTreeMap::new(),
            reads: Reads::new(options.read_leases, volume, space, MetadataShare::new(pool), clock),
            walk: walk::Walk::default(),
            removal: tree_removal::Progress::default(),
            writes: Writes { enabled: options.write_leases, ..Writes::default() },
            local: WriteBackCache::new(volume, client, space),
            queue: WriteBackQueue::default(),
            uploads: Uploads::default(),
            clock: GroupClock::default(),
            contention: Contention::default(),
            watches: Watches::default(),
            renewing: false,
            stats: LeaseStats::default(),
        }
    }
}

impl Shared {
    /// A low-water mark: the session will add no first reference to a chunk with a lower counter. It covers the chunks
    /// of open files and of queued commits. A chunk moves from its file to the queue, so the files must be checked
    /// first.
    pub(crate) fn named_below(&self, session: &Session) -> u64 {
        let below = self.uncommitted.below();
        let volumes = self.leases.volumes.lock();
        let own = volumes.values().filter(|leases| leases.session.client == session.client);
        let held = own.filter_map(|leases| leases.inner.lock().queue.lowest_chunk(session.client));
        held.min().unwrap_or(below).min(below)
    }
}
