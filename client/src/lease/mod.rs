//! Leases: what this client answers on its own.
//!
//! Under read leases it keeps what it was answered ([`look`]), also over changes of others that it is told of ([`watch`]). Under
//! write leases it changes things and sends that in batches.
//! It takes one with the first thing that it makes in a directory of its own; in a directory of files that was there before,
//! after some changes ([`stirred`]), or at once where it has the read lease and knows what is in it. What is below is then its
//! own: requests about it are answered here by [`weft_core::namespace::lease::Local`], changes are held back in order and sent
//! by one task ([`push`]), another task keeps the leases and hears when one is wanted back ([`listen`]). What always holds:
//! - Nothing is answered here after the lease's end as this client counts it, nor from the moment in which it is being
//!   given up.
//! - Whoever goes on believing what was answered here ([`forget`]) has forgotten it before the lease is given up ([`end`]).
//! - Changes reach the group in the order in which they were answered, and all of them before any change that goes to
//!   the server directly.
//! - What is held back is older than a second only while the group can't be reached; then new changes wait.

mod end;
mod forget;
mod listen;
mod look;
mod push;
mod remove;
mod request;
mod stirred;
mod take;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::{ClientId, Ino, SpaceId, VolumeId};
use weft_core::namespace::inode::ExtentBody;
use weft_core::namespace::lease::{Held, Local};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::time::Timestamp;

pub use self::forget::Forget;
pub(crate) use self::forget::{BELIEVED, Listeners};
use self::look::Reads;
use self::push::Verdict;
use self::stirred::Stirred;
use self::watch::Watches;
use crate::client::Shared;
use crate::error::{Error, Result};
use crate::meta::Failed;
use crate::session::Session;
use crate::trial::Trial;

/// Lost files that are remembered one by one; of further ones only that there were some.
const MOST_LOST: usize = 64 << 10;
/// Memory for what is known below leased directories, in bytes: beyond it the maps of files are forgotten, and beyond
/// twice as much the leases are given up.
const MOST_KNOWN: usize = 64 << 20;

/// What the leases of a client have spared it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseStats {
    /// Write leases taken.
    pub taken: u64,
    /// Read leases taken.
    pub shared: u64,
    /// Leases wanted back by others.
    pub recalled: u64,
    /// Changes of others over which read leases were kept.
    pub noticed: u64,
    /// Write leases lost by silence, with what was held back under them.
    pub lost: u64,
    /// Read leases lost by silence.
    pub expired: u64,
    /// Questions answered without a request.
    pub answered: u64,
    /// Changes answered without a request.
    pub held: u64,
    /// Requests in which those changes went out.
    pub batches: u64,
}

/// The leases of a client, by volume.
#[derive(Default)]
pub(crate) struct Leases {
    volumes: Mutex<BTreeMap<VolumeId, Arc<VolumeLeases>>>,
    pub(crate) listeners: Arc<Listeners>,
}

/// What was answered in a volume and then lost, in whatever session, for those who ask for durability.
#[derive(Default)]
struct Lost {
    /// By file.
    files: BTreeMap<Ino, Error>,
    /// The last of all.
    last: Option<Error>,
}

/// The leases of one session in one volume.
pub(crate) struct VolumeLeases {
    session: Arc<Session>,
    volume: VolumeId,
    lost: Arc<Mutex<Lost>>,
    listeners: Arc<Listeners>,
    inner: Mutex<Inner>,
    /// One lease is taken at a time.
    taking: tokio::sync::Mutex<()>,
    /// Shared by changes on their way to the server: while what is in a leased directory is listed there are none.
    direct: tokio::sync::RwLock<()>,
    /// Rung at every change that somebody may wait for.
    changed: Notify,
    /// Rung when there is something to send.
    work: Notify,
    /// Rung when the leader has to hear of a watch or a notice.
    news: Notify,
}

struct Inner {
    reads: Reads,
    /// Since when nobody else has changed what is under each lease, of either kind.
    since: BTreeMap<Ino, Instant>,
    /// Whether there are to be write leases.
    writes: bool,
    local: Local,
    queue: VecDeque<Queued>,
    queued_bytes: usize,
    /// The number of the next change, and the first that is not in the group.
    next: u64,
    made_below: u64,
    /// Up to where somebody waits.
    wanted_below: u64,
    /// Leases that are to end once nobody goes on believing what was told under them.
    ending: BTreeSet<Ino>,
    /// Of these and others, those of whom that has not been asked for yet.
    to_tell: Vec<Ino>,
    /// Leases that are being given up: nothing below is answered here.
    closing: BTreeSet<Ino>,
    /// Those of them that become read leases.
    lowering: BTreeSet<Ino>,
    /// Leases below which a request has gone to the server: what it changes is not known yet.
    busy: BTreeSet<Ino>,
    /// Of closed files below each lease, how many still upload.
    uploading: BTreeMap<Ino, usize>,
    /// Their numbers, in the order in which they were closed, and the next one.
    uploads: BTreeSet<u64>,
    next_upload: u64,
    /// Leases whose end is on its way.
    leaving: BTreeSet<Ino>,
    /// Directories that were removed with a write lease on them, which has yet to end, and when.
    gone: BTreeMap<Ino, Instant>,
    /// The directory of which the lease is being taken.
    taking: Option<Ino>,
    /// Directories that this session made and nobody has made anything in, as far as is known, and when it made them.
    fresh: VecDeque<(Ino, Instant)>,
    stirred: Stirred,
    watches: Watches,
    /// The group's time at a moment, and the last time given to a change.
    clock: Option<(Timestamp, Instant)>,
    last: Timestamp,
    /// How far the group's time may be ahead of `clock`: the round trip of the request that set it.
    clock_error: Duration,
    /// Until when each lease is held without hearing from the group.
    held_until: BTreeMap<Ino, Instant>,
    listening: bool,
    /// Files that the batch under way is about.
    in_flight: Vec<Ino>,
    /// The lowest number among the chunks of this session that they name.
    in_flight_chunk: Option<u64>,
    stats: LeaseStats,
}

struct Queued {
    item: Held,
    weight: usize,
    bytes: usize,
    since: Instant,
    /// Whoever waits for what comes of it. All others were answered.
    tell: Option<oneshot::Sender<Verdict>>,
}

impl Leases {
    /// The leases of a session in a volume.
    ///
    /// # Errors
    /// The session has ended.
    fn of(&self, shared: &Arc<Shared>, session: &Arc<Session>, volume: VolumeId) -> Result<Arc<VolumeLeases>> {
        let mut volumes = self.volumes.lock();
        let lost = match volumes.get(&volume) {
            Some(there) if Arc::ptr_eq(&there.session, session) => return Ok(there.clone()),
            // A file that was opened in an earlier session: it must not take the place of what lives.
            Some(_) if session.ended() => return Err(session.end_error()),
            // What the earlier session held back is lost from now on, also for whoever asks in the new one.
            Some(before) => {
                before.lose_all();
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
                (shared.options.write_leases, shared.options.read_leases),
                volume,
                session.client,
                session.space,
            )),
            taking: tokio::sync::Mutex::new(()),
            direct: tokio::sync::RwLock::new(()),
            changed: Notify::new(),
            work: Notify::new(),
            news: Notify::new(),
        });
        volumes.insert(volume, made.clone());
        drop(volumes);
        tokio::spawn(push::run(Arc::downgrade(shared), made.clone()));
        Ok(made)
    }

    fn all(&self) -> Vec<Arc<VolumeLeases>> {
        self.volumes.lock().values().cloned().collect()
    }

    fn find(&self, volume: VolumeId) -> Option<Arc<VolumeLeases>> {
        self.volumes.lock().get(&volume).cloned()
    }

    /// What they have spared so far, in the sessions that are open.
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
    /// Changes a volume: here, where it is leased, else at the server.
    pub(crate) async fn apply_in(
        self: &Arc<Self>,
        session: &Arc<Session>,
        cred: &Cred,
        volume: VolumeId,
        op: &Op,
    ) -> Result<Outcome, Failed> {
        let spoken = self.speak(cred).map_err(|error| Failed { error, ambiguous: false })?;
        let cred = &*spoken;
        match self.options.write_leases || self.options.read_leases {
            true => {
                let leases = self.leases.of(self, session, volume);
                leases.map_err(|error| Failed { error, ambiguous: false })?.apply(self, cred, op).await
            }
            false => self.apply_at_server(session, cred, volume, op).await,
        }
    }

    /// Asks about a volume: here, where it is leased, else the server. What was asked for at `asked` or later is answered.
    pub(crate) async fn query_in(
        self: &Arc<Self>,
        session: &Arc<Session>,
        cred: &Cred,
        volume: VolumeId,
        query: &Query,
        asked: &mut Instant,
    ) -> Result<Answer> {
        let spoken = self.speak(cred)?;
        let cred = &*spoken;
        let leases = self.options.write_leases || self.options.read_leases;
        match query {
            // What a snapshot saw is changed by nobody, and takes no lease.
            Query::At { epoch, query } if self.options.read_leases => {
                self.query_past(session, cred, (volume, *epoch), query).await
            }
            Query::At { .. } => self.query_at_server(session, cred, volume, query).await,
            _ if leases => self.leases.of(self, session, volume)?.query(self, cred, query, asked).await,
            _ => self.query_at_server(session, cred, volume, query).await,
        }
    }

    /// Makes what was held back in a volume durable.
    ///
    /// # Errors
    /// Some of what was answered is lost (told once), or the group can't be reached within the deadline.
    pub(crate) async fn settle_leases(&self, volume: VolumeId) -> Result<()> {
        match self.leases.find(volume) {
            Some(leases) => leases.settle(self).await,
            None => Ok(()),
        }
    }

    /// The same for a file: what was held back of it, and before that.
    pub(crate) async fn settle_file(&self, volume: VolumeId, ino: Ino) -> Result<()> {
        let Some(leases) = self.leases.find(volume) else { return Ok(()) };
        if self.is_leased(volume, ino) {
            leases.pushed(self).await?;
        }
        self.tell_lost(volume, ino)
    }

    /// Whether bytes of any file of a volume were given up, and nobody who asked for them was told.
    pub(crate) fn has_lost(&self, volume: VolumeId) -> bool {
        self.leases.find(volume).is_some_and(|leases| !leases.lost.lock().files.is_empty())
    }

    /// What was answered about a file and is lost, if anything: told once, to whoever would build on it.
    pub(crate) fn tell_lost(&self, volume: VolumeId, ino: Ino) -> Result<()> {
        self.take_lost(volume, ino).map_or(Ok(()), Err)
    }

    /// The same for whoever replaces what is lost.
    pub(crate) fn take_lost(&self, volume: VolumeId, ino: Ino) -> Option<Error> {
        self.leases.find(volume)?.lost.lock().files.remove(&ino)
    }

    /// Something failed behind an answer about a file; whoever asks for durability is told.
    pub(crate) fn note_lost(&self, volume: VolumeId, ino: Ino, error: &Error) {
        if let Some(leases) = self.leases.find(volume) {
            leases.lost.lock().note([ino], error);
        }
    }

    /// Gives all leases up, after all that was held back.
    pub(crate) async fn end_leases(&self) -> Result<()> {
        let mut result = Ok(());
        for leases in self.leases.all() {
            let ended = match leases.end_all(self).await {
                Ok(()) => leases.settle(self).await,
                Err(error) => Err(error),
            };
            result = result.and(ended);
        }
        result
    }

    /// Whether changes of an inode are held back.
    fn is_leased(&self, volume: VolumeId, ino: Ino) -> bool {
        self.options.write_leases
            && self.leases.find(volume).is_some_and(|leases| leases.inner.lock().local.root_of(ino).is_some())
    }

    /// Whether a file was made below a write lease that goes on: nobody else has seen it since without all that was written to it.
    pub(crate) fn is_own(&self, volume: VolumeId, ino: Ino) -> bool {
        let leases = self.options.write_leases.then(|| self.leases.find(volume)).flatten();
        leases.is_some_and(|leases| leases.inner.lock().local.is_new(ino))
    }

    /// The time of a write to a file. Under a write lease its commit is stamped by the lease's clock and can keep no later
    /// time, so both must agree.
    pub(crate) fn write_time(&self, volume: VolumeId, ino: Ino) -> Timestamp {
        let local = self.parts.clock.now();
        let Some(leases) = self.options.write_leases.then(|| self.leases.find(volume)).flatten() else { return local };
        let mut inner = leases.inner.lock();
        if inner.local.is_new(ino) { inner.reconcile_time(local, Instant::now()) } else { local }
    }

    /// Makes all held-back changes durable, in every volume.
    pub(crate) async fn settle_all_leases(&self) -> Result<()> {
        let mut result = Ok(());
        for leases in self.leases.all() {
            result = result.and(leases.settle(self).await);
        }
        result
    }

    /// A file below a lease is closed, and its bytes may go on being stored behind the answer: whoever wants the lease
    /// back waits for them. `None` if it is not below one, or below one that is being given up.
    pub(crate) fn begin_upload(&self, volume: VolumeId, ino: Ino) -> Option<Uploading> {
        let leases = self.options.write_leases.then(|| self.leases.find(volume)).flatten()?;
        let mut inner = leases.inner.lock();
        let root = inner.local.root_of(ino).filter(|root| !inner.closing.contains(root) && inner.local.is_new(ino))?;
        *inner.uploading.entry(root).or_default() += 1;
        let number = inner.next_upload;
        inner.next_upload += 1;
        inner.uploads.insert(number);
        drop(inner);
        Some(Uploading { leases, root, number })
    }

    /// Returns when the bytes of all files of a volume that were closed before are stored, and what says so waits with the other
    /// changes: a name that is given from now on, by which others find them, comes behind it.
    pub(crate) async fn settle_closed(&self, volume: VolumeId) -> Result<()> {
        let Some(leases) = self.leases.find(volume) else { return Ok(()) };
        let below = {
            let inner = leases.inner.lock();
            if inner.uploads.is_empty() {
                return Ok(());
            }
            inner.next_upload
        };
        loop {
            let changed = leases.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if leases.inner.lock().uploads.first().is_none_or(|first| *first >= below) {
                return Ok(());
            }
            leases.session.check()?;
            // Each ends by itself, and later than a request does where servers are busy.
            changed.await;
        }
    }

    /// Makes sure that the group has what was held back in a volume, for a request in another one.
    pub(crate) async fn push_leases(&self, volume: VolumeId) -> Result<()> {
        match self.leases.find(volume) {
            Some(leases) => leases.pushed(self).await,
            None => Ok(()),
        }
    }

    /// What this client believes of files is not so: what it answered about them is lost.
    fn distrust(&self, volume: VolumeId, files: &[Ino]) {
        self.losses.fetch_add(1, Ordering::AcqRel);
        for state in files.iter().filter_map(|file| self.files.find(volume, *file)) {
            state.distrust();
        }
    }
}

/// See [`Shared::begin_upload`].
pub(crate) struct Uploading {
    leases: Arc<VolumeLeases>,
    root: Ino,
    number: u64,
}

impl Drop for Uploading {
    fn drop(&mut self) {
        let mut inner = self.leases.inner.lock();
        inner.uploads.remove(&self.number);
        if let Some(count) = inner.uploading.get_mut(&self.root) {
            *count -= 1;
            if *count == 0 {
                inner.uploading.remove(&self.root);
            }
        }
        let awaited = inner.closing.contains(&self.root);
        drop(inner);
        self.leases.changed.notify_waiters();
        if awaited {
            self.leases.work.notify_one();
        }
    }
}

impl VolumeLeases {
    /// Returns when all that is held back now is in the group, or lost.
    async fn pushed(&self, shared: &Shared) -> Result<()> {
        let below = {
            let mut inner = self.inner.lock();
            if inner.made_below == inner.next {
                return Ok(());
            }
            inner.wanted_below = inner.next;
            inner.next
        };
        self.work.notify_one();
        self.until(shared, |inner| inner.made_below >= below).await
    }

    /// The same, and whether anything was lost since somebody last asked.
    async fn settle(&self, shared: &Shared) -> Result<()> {
        self.pushed(shared).await?;
        self.lost.lock().last.take().map_or(Ok(()), Err)
    }

    /// Gives all write leases up, after what is held back. Nobody asks here any more; read leases end with the session.
    async fn end_all(&self, shared: &Shared) -> Result<()> {
        {
            let mut inner = self.inner.lock();
            inner.local.roots().into_iter().for_each(|root| inner.close(root));
        }
        self.work.notify_one();
        self.until(shared, |inner| inner.local.roots().is_empty()).await
    }

    async fn until(&self, shared: &Shared, is_so: impl Fn(&Inner) -> bool) -> Result<()> {
        let trial = Trial::new(&shared.options);
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if is_so(&self.inner.lock()) {
                return Ok(());
            }
            self.session.check()?;
            self.wait(&trial, changed).await?;
        }
    }
}

impl Lost {
    fn note(&mut self, files: impl IntoIterator<Item = Ino>, error: &Error) {
        for file in files {
            if self.files.len() < MOST_LOST {
                self.files.insert(file, error.clone());
            }
        }
        self.last = Some(error.clone());
    }
}

impl Inner {
    /// Nothing is leased yet. `writes` and `reads`: whether there are to be leases of that kind.
    fn new((writes, reads): (bool, bool), volume: VolumeId, client: ClientId, space: SpaceId) -> Inner {
        Inner {
            reads: Reads::new(reads, volume, space),
            since: BTreeMap::new(),
            writes,
            local: Local::new(volume, client, space),
            queue: VecDeque::new(),
            queued_bytes: 0,
            next: 0,
            made_below: 0,
            wanted_below: 0,
            ending: BTreeSet::new(),
            to_tell: Vec::new(),
            closing: BTreeSet::new(),
            lowering: BTreeSet::new(),
            busy: BTreeSet::new(),
            uploading: BTreeMap::new(),
            uploads: BTreeSet::new(),
            next_upload: 0,
            leaving: BTreeSet::new(),
            gone: BTreeMap::new(),
            taking: None,
            fresh: VecDeque::new(),
            stirred: Stirred::default(),
            watches: Watches::default(),
            clock: None,
            last: Timestamp::default(),
            clock_error: Duration::ZERO,
            held_until: BTreeMap::new(),
            listening: false,
            in_flight: Vec::new(),
            in_flight_chunk: None,
            stats: LeaseStats::default(),
        }
    }
}

impl Shared {
    /// No chunk of the session with a lower number will be named for the first time: none that a file has, nor one of what
    /// is held back, which a file lets go of once it is in the queue, and so is looked at second.
    pub(crate) fn named_below(&self, session: &Session) -> u64 {
        let below = self.naming.below();
        let volumes = self.leases.volumes.lock();
        let held = volumes.values().filter(|leases| leases.session.client == session.client).filter_map(|leases| {
            let inner = leases.inner.lock();
            let queued = inner.queue.iter().filter_map(|queued| lowest_chunk(&queued.item, session.client));
            queued.chain(inner.in_flight_chunk).min()
        });
        held.min().unwrap_or(below).min(below)
    }
}

/// The file that a change makes or is about.
fn file_of(item: &Held) -> Option<Ino> {
    item.new_ino.or(match &item.op {
        Op::Commit(commit) => Some(commit.ino),
        Op::Truncate { ino, .. } | Op::Setattr { ino, .. } | Op::SetXattr { ino, .. } | Op::RemoveXattr { ino, .. } => {
            Some(*ino)
        }
        _ => None,
    })
}

/// The lowest number among the chunks of a client that a change names.
fn lowest_chunk(item: &Held, client: ClientId) -> Option<u64> {
    let Op::Commit(commit) = &item.op else { return None };
    let own = commit.extents.iter().filter_map(|extent| match extent.body {
        ExtentBody::Chunk { chunk, .. } => (chunk.client == client).then_some(chunk.counter),
        _ => None,
    });
    own.min()
}
