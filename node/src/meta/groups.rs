//! All meta groups of a node: opened from what the shared log holds, and watched while they run.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::task::JoinSet;
use tokio::time::Instant;
use weft_core::ids::{GroupId, ReplicaId};
use weft_core::refusal::Refusal;
use weft_proto::pb;

use super::compact::Compacted;
use super::duties;
use super::forsake::{self, Opened};
use super::garbage;
use super::group::Group;
use super::log::SegmentLog;
use super::machine::Machine;
use super::raft::{self, Consensus, Network, Pace};
use super::room::Room;
use super::{snapshots, spool};
use crate::identity::Identity;
use crate::level::LevelFence;
use crate::parts::{Dice, Disk, Parts};
use crate::records::OpenError;
use crate::settings::{RaftSettings, Settings};
use crate::site::map::MapCell;
use crate::site::peers::Peers;

/// The folder of the record stores, in the data folder.
pub(super) const RECORDS_FOLDER: &str = "records";
/// The folder of snapshots being received, in the data folder.
const SPOOL_FOLDER: &str = "incoming";
/// How long writes of a log that failed are waited for at a time.
const LOG_OVER: Duration = Duration::from_secs(10);
/// First and longest pause before a replica that stopped by itself is opened again.
const REOPEN_AFTER: Duration = Duration::from_secs(1);
const REOPEN_AFTER_MAX: Duration = Duration::from_secs(8);

/// All meta groups of a node.
pub struct Groups {
    parts: Parts,
    settings: RaftSettings,
    keep_freed: Duration,
    room: Room,
    compacted: Compacted,
    identity: Identity,
    fence: Arc<LevelFence>,
    addr: String,
    records: PathBuf,
    map: MapCell,
    /// Channels of their own, so that heartbeats don't queue behind chunks.
    peers: Peers,
    log: RwLock<Arc<SegmentLog>>,
    /// Since when the log takes nothing, as of the last heartbeat.
    log_failed_since: Mutex<Option<Instant>>,
    /// Why the records of groups cannot be written or opened, until they work again.
    records_failed: Mutex<BTreeMap<GroupId, String>>,
    /// How many damaged logs were given up before this one.
    lost_logs: AtomicU32,
    /// How often records were found damaged and rebuilt, since the start.
    rebuilt: AtomicU64,
    open: Mutex<BTreeMap<GroupId, Arc<Group>>>,
    /// Held while a group is opened or closed.
    opening: tokio::sync::Mutex<bool>,
    /// Groups that are receiving a snapshot.
    receiving: Mutex<BTreeSet<GroupId>>,
    tasks: Mutex<JoinSet<()>>,
}

impl Groups {
    /// Opens every group that the node's log knows.
    ///
    /// # Errors
    /// The log or a record store can't be opened.
    pub async fn open(
        parts: &Parts,
        settings: &Settings,
        identity: &Identity,
        map: MapCell,
        _peers: Peers,
    ) -> io::Result<Arc<Groups>> {
        let fence = LevelFence::open(parts.disk.clone()).await.map_err(io::Error::other)?;
        let records = settings.data.join(RECORDS_FOLDER);
        let opened = forsake::open(parts, &settings.raft, &records, identity.replica(), &map.get()).await?;
        let Opened { log, groups: recovered, lost } = opened;
        let room = Room::new(settings.chunks.reserve_mib << 20);
        log.leave_free(room.floor());
        let addr = if settings.advertise.is_empty() { &settings.listen } else { &settings.advertise };
        let groups = Arc::new(Groups {
            parts: parts.clone(),
            settings: settings.raft.clone(),
            keep_freed: Duration::from_secs(settings.chunks.keep_freed_s),
            room,
            compacted: Compacted::default(),
            identity: identity.clone(),
            fence,
            addr: addr.clone(),
            records,
            peers: Peers::new(parts.dial.clone(), map.clone()),
            map,
            log: RwLock::new(log),
            log_failed_since: Mutex::default(),
            records_failed: Mutex::default(),
            lost_logs: AtomicU32::new(lost),
            rebuilt: AtomicU64::new(0),
            open: Mutex::default(),
            opening: tokio::sync::Mutex::new(true),
            receiving: Mutex::default(),
            tasks: Mutex::default(),
        });
        for id in recovered.into_keys() {
            groups.clone().open_group(id).await?;
        }
        let weak = Arc::downgrade(&groups);
        groups.in_background(duties::persist(weak.clone()));
        groups.in_background(duties::tidy(weak.clone()));
        groups.in_background(duties::lead(weak.clone()));
        groups.in_background(garbage::run(weak.clone()));
        groups.in_background(snapshots::run(weak.clone()));
        groups.in_background(snapshots::keep_schedules(weak));
        Ok(groups)
    }

    /// A group, if this node holds a replica of it.
    pub fn group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.open.lock().get(&id).cloned()
    }

    /// All groups of which this node holds a replica, by id.
    pub fn all(&self) -> Vec<Arc<Group>> {
        self.open.lock().values().cloned().collect()
    }

    /// Makes this node the only member of a new group. Repeating it changes nothing.
    ///
    /// # Errors
    /// The group can't be opened, or is not led after a while.
    pub async fn bootstrap(self: &Arc<Self>, id: GroupId) -> Result<(), Refusal> {
        let group = self.ensure(id).await?;
        if !group.consensus().initialized().await {
            group.consensus().initialize(&self.addr).await?;
        }
        group.consensus().elect_if_alone().await;
        let mut leading = group.watch_leading();
        match tokio::time::timeout(Duration::from_secs(10), leading.wait_for(|leading| *leading)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Refusal::Unknown { why: format!("group {id} has no leader yet") }),
        }
    }

    /// What this node knows of its groups, as `weft cluster status` shows it.
    pub fn status(&self) -> Vec<pb::GroupStatus> {
        let status = |group: Arc<Group>| {
            let status = group.status();
            pb::GroupStatus {
                group: group.id().0,
                leader: status.leading,
                leader_node: status.leader.map_or(0, |leader| leader.node.0),
                term: status.term,
                last_log: status.last_log,
                committed: status.committed,
                applied: status.applied,
                voters: status.voters.iter().map(|id| id.node.0).collect(),
                learners: status.learners.iter().map(|id| id.node.0).collect(),
                snapshot: status.snapshot,
                purged: status.purged,
                changing: status.changing,
                rebuilding: status.rebuilding,
                voter_incarnations: status.voters.iter().map(|id| id.incarnation.0).collect(),
                level: group.level().unwrap_or_default().0,
            }
        };
        self.all().into_iter().map(status).collect()
    }

    /// Stops all groups and makes their records durable, so that the next start has little to replay.
    pub async fn shutdown(&self) {
        *self.opening.lock().await = false;
        self.tasks.lock().abort_all();
        let open = std::mem::take(&mut *self.open.lock());
        for group in open.values() {
            group.close().await;
        }
        for group in open.values() {
            if let Err(error) = group.machine().persist_if_dirty().await {
                tracing::warn!(group = %group.id(), %error, "make records durable");
            }
        }
        let log = self.log.read().clone();
        if let Err(error) = log.flush().await {
            tracing::warn!(%error, "flush the log");
        }
    }

    /// The group, opened as an empty replica if it is not here yet.
    ///
    /// # Errors
    /// It can't be opened, or the node is being stopped.
    pub(crate) async fn ensure(self: &Arc<Self>, id: GroupId) -> Result<Arc<Group>, Refusal> {
        if let Some(group) = self.group(id) {
            return Ok(group);
        }
        self.clone().open_group(id).await.map_err(|error| Refusal::NotServed { what: format!("group {id}: {error}") })
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(crate) fn fence(&self) -> &Arc<LevelFence> {
        &self.fence
    }

    /// Who this node is in its meta groups.
    pub(crate) fn me(&self) -> ReplicaId {
        self.identity.replica().after_lost_logs(self.lost_logs())
    }

    /// How many damaged logs this node gave up.
    pub fn lost_logs(&self) -> u32 {
        self.lost_logs.load(Ordering::Acquire)
    }

    /// Why the log takes nothing now, if its disk failed: it is opened again until that works.
    pub fn log_failed(&self) -> Option<String> {
        self.log.read().failed()
    }

    /// Why the record store does not work now. It is reopened until it does.
    pub fn records_failed(&self) -> Option<String> {
        self.records_failed.lock().values().next().cloned()
    }

    /// Keeps the first cause, because later failures follow from it.
    fn note_records_failed(&self, id: GroupId, why: String) {
        self.records_failed.lock().entry(id).or_insert(why);
    }

    pub(super) fn note_records_work(&self, id: GroupId) {
        self.records_failed.lock().remove(&id);
    }

    /// For how many milliseconds the log has taken nothing, since its disk failed; 0: it does. Asked for each
    /// heartbeat.
    pub(crate) fn log_failed_ms(&self) -> u64 {
        let mut since = self.log_failed_since.lock();
        if self.log_failed().is_none() {
            *since = None;
            return 0;
        }
        (since.get_or_insert_with(Instant::now).elapsed().as_millis() as u64).max(1)
    }

    /// How often records of a group were found damaged or lost and were thrown away, since the start.
    pub fn records_thrown_away(&self) -> u64 {
        self.rebuilt.load(Ordering::Relaxed)
    }

    /// For how long a chunk that is named no more stays at least.
    pub(crate) fn keep_freed(&self) -> Duration {
        self.keep_freed
    }

    /// What was moved from records into chunks since the start.
    pub(crate) fn compacted(&self) -> &Compacted {
        &self.compacted
    }

    /// Extent records whose bytes this node moved into chunks since its start.
    pub fn compacted_extents(&self) -> u64 {
        self.compacted.extents.load(Ordering::Relaxed)
    }

    /// Whether the disk is so full that metadata must not grow.
    pub fn is_packed(&self) -> bool {
        self.room.is_packed()
    }

    /// How many segments the entries fill that all groups keep.
    pub(super) fn log_fills(&self) -> u64 {
        let status = self.log.read().status();
        status.live_bytes / status.segment_bytes
    }

    pub(super) fn room(&self) -> &Room {
        &self.room
    }

    pub(super) fn disk(&self) -> &dyn Disk {
        &*self.parts.disk
    }

    pub(crate) fn dice(&self) -> &dyn Dice {
        &*self.parts.dice
    }

    pub(crate) fn map(&self) -> &MapCell {
        &self.map
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.peers
    }

    pub(crate) fn settings(&self) -> &RaftSettings {
        &self.settings
    }

    /// Where a snapshot of a group is received, if none is being received already.
    pub(crate) fn receive(self: &Arc<Self>, id: GroupId) -> Option<Receiving> {
        self.receiving.lock().insert(id).then(|| Receiving { groups: self.clone(), id })
    }

    /// Runs something that ends with the node.
    pub(crate) fn in_background(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(work);
    }

    async fn open_group(self: Arc<Self>, id: GroupId) -> io::Result<Arc<Group>> {
        let opening = self.opening.lock().await;
        if !*opening {
            return Err(io::Error::other("the node is being stopped"));
        }
        self.mend_log().await?;
        match self.group(id) {
            Some(group) => Ok(group),
            None => self.open_locked(id).await,
        }
    }

    /// Whether the site says that this node's log is lost: it went on without it.
    fn is_log_lost(&self) -> bool {
        forsake::lost_by(&self.map.get(), self.identity.replica()) > self.lost_logs()
    }

    /// Gives the log up if the site has gone on without it.
    pub(crate) async fn heed_loss(self: &Arc<Self>) {
        if !self.is_log_lost() {
            return;
        }
        let opening = self.opening.lock().await;
        if *opening && let Err(error) = self.mend_log().await {
            tracing::error!(%error, "give up the log that the site has gone on without");
        }
    }

    /// A log that failed takes nothing more, and what it knows may not be on media: no replica may start on it; nor on one
    /// that the site has gone on without. All groups are opened again, on the log as it is on media. While nobody else opens or closes one.
    async fn mend_log(self: &Arc<Self>) -> io::Result<()> {
        if !self.log.read().status().broken && !self.is_log_lost() {
            return Ok(());
        }
        if !self.room.fits_log(self.parts.disk.space().await?.free_bytes, u64::from(self.settings.segment_mib) << 20) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk has no room for the log"));
        }
        self.close_all().await;
        let failed = self.log.read().clone();
        if tokio::time::timeout(LOG_OVER, failed.over()).await.is_err() {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the disk still holds writes of the log that failed"));
        }
        drop(failed);
        let map = self.map.get();
        let opened = forsake::open(&self.parts, &self.settings, &self.records, self.identity.replica(), &map).await?;
        let Opened { log, groups: recovered, lost } = opened;
        log.leave_free(self.room.floor());
        *self.log.write() = log;
        self.lost_logs.store(lost, Ordering::Release);
        for id in recovered.into_keys() {
            self.open_locked(id).await?;
        }
        Ok(())
    }

    /// Stops all replicas and drops their stores. Each one's `watch_over` opens it again.
    async fn close_all(&self) {
        let all = std::mem::take(&mut *self.open.lock());
        for group in all.values() {
            group.close().await;
            group.machine().release();
        }
    }

    /// A group that could not be rebuilt if the record database were emptied: its log is purged, and no other node holds it.
    fn sole_copy(&self, opening: GroupId) -> io::Result<Option<GroupId>> {
        let (map, log) = (self.map.get(), self.log.read().clone());
        for id in map.groups.iter().map(|group| group.id).chain([opening]) {
            let Some(voters) = raft::voters_at_purge(&log.group(id))? else { continue };
            let listed = map.groups.iter().filter(|group| group.id == id).flat_map(|group| &group.replicas);
            if voters.iter().chain(listed).all(|holder| holder.node == self.identity.node) {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    async fn open_machine(&self, id: GroupId) -> io::Result<(Arc<Machine>, Option<Bytes>)> {
        let sole_copy = self.sole_copy(id)?;
        let open =
            || Machine::open(id, self.parts.records.clone(), self.records.clone(), self.fence.clone(), sole_copy);
        let mut opened = open().await;
        if matches!(opened, Err(OpenError::Poisoned)) {
            // All groups share the database.
            self.close_all().await;
            opened = open().await;
        }
        opened.inspect_err(|error| self.note_records_failed(id, error.to_string())).map_err(io::Error::other)
    }

    /// Opens a group that is not open, while nobody else opens or closes one.
    async fn open_locked(self: &Arc<Self>, id: GroupId) -> io::Result<Arc<Group>> {
        spool::clear(&*self.parts.disk, &spool_folder(id)).await?;
        let (machine, position) = self.open_machine(id).await?;
        let network = Network {
            site: self.identity.site,
            group: id,
            me: self.me(),
            map: self.map.clone(),
            peers: self.peers.clone(),
            pace: Pace::new(self.me()),
        };
        let log = self.log.read().group(id);
        let consensus = Consensus::start(&self.settings, network, log, machine.clone(), position).await?;
        if machine.were_lost() {
            self.rebuilt.fetch_add(1, Ordering::Relaxed);
        }
        let group = Arc::new(Group::new(id, consensus, machine, self.parts.clock.clone(), self.map.clone()));
        self.open.lock().insert(id, group.clone());
        self.in_background(watch_over(Arc::downgrade(self), group.clone()));
        group.consensus().elect_if_alone().await;
        Ok(group)
    }

    /// Opens a group again whose replica stopped by itself.
    async fn reopen(self: &Arc<Self>, stopped: &Arc<Group>) -> io::Result<()> {
        let opening = self.opening.lock().await;
        let id = stopped.id();
        let open = self.group(id);
        if !*opening || open.as_ref().is_some_and(|open| !Arc::ptr_eq(open, stopped)) {
            return Ok(());
        }
        self.open.lock().remove(&id);
        stopped.close().await;
        stopped.machine().release();
        self.mend_log().await?;
        match self.group(id) {
            Some(_) => Ok(()),
            None => self.open_locked(id).await.map(drop),
        }
    }
}

/// Follows a replica; where it stops by itself (its disk failed, say), opens it again from what is on media.
fn watch_over(node: Weak<Groups>, group: Arc<Group>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let why = group.follow().await;
        if let (Some(groups), Some(failure)) = (node.upgrade(), group.machine().failure()) {
            groups.note_records_failed(group.id(), failure);
        }
        let mut pause = REOPEN_AFTER;
        loop {
            tracing::error!(group = %group.id(), why, ?pause, "the replica stopped: opening it again");
            tokio::time::sleep(pause).await;
            let Some(groups) = node.upgrade() else { return };
            match groups.reopen(&group).await {
                Ok(()) => return,
                Err(error) => tracing::error!(group = %group.id(), %error, "open the replica again"),
            }
            pause = (pause * 2).min(REOPEN_AFTER_MAX);
        }
    })
}

/// The right to receive a snapshot of a group, held by one at a time.
pub(crate) struct Receiving {
    groups: Arc<Groups>,
    id: GroupId,
}

impl Receiving {
    /// An empty spool.
    ///
    /// # Errors
    /// The disk failed.
    pub(crate) async fn begin(&self) -> io::Result<spool::SpoolWriter> {
        spool::SpoolWriter::begin(self.groups.parts.disk.clone(), spool_folder(self.id)).await
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        self.groups.receiving.lock().remove(&self.id);
    }
}

fn spool_folder(id: GroupId) -> PathBuf {
    Path::new(SPOOL_FOLDER).join(format!("group-{id}"))
}
