//! All metadata groups of a node: opens them from the shared log and supervises them.

mod recovery;

pub(crate) use recovery::stopped_replicas;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;
use weft_core::broken::Bug;
use weft_core::ids::{GroupId, ReplicaId, VolumeId};
use weft_core::image::handover;
use weft_core::level::FeatureLevel;
use weft_core::mirror::MirrorFailure;
use weft_core::refusal::Refusal;
use weft_core::site::NewGroup;
use weft_proto::pb;

use super::advance::Advance;
use super::compact::Compacted;
use super::disk_space::{self, DiskSpace};
use super::garbage;
use super::group::Group;
use super::log::SegmentLog;
use super::log_reset::{self, Opened};
use super::machine::{Machine, Verify};
use super::maintenance;
use super::raft::{self, Consensus, Network, Pacer, Retention};
use super::write_gate::WriteGate;
use super::{snapshots, spool, verify};
use crate::env::{Disk, NodeEnv, Rng};
use crate::identity::Identity;
use crate::level::LevelFence;
use crate::map::SharedMap;
use crate::peers::Peers;
use crate::records::OpenError;
use crate::recovery::ReplicaGuard;
use crate::settings::{RaftSettings, Settings};

/// Directory of the record stores, relative to the data directory.
pub(crate) const RECORDS_DIR: &str = "records";
/// Directory of incoming Raft snapshots, relative to the data directory.
const SPOOL_DIR: &str = "incoming";
/// How long one attempt to reopen a failed log waits for its outstanding writes.
const LOG_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial and maximum backoff before a failed replica is reopened.
const MIN_REOPEN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_REOPEN_BACKOFF: Duration = Duration::from_secs(8);
/// Corrupt records that were left in place hardly get better, and each attempt may read them all.
const MAX_CORRUPT_BACKOFF: Duration = Duration::from_secs(3600);

/// The result of creating a replica, for all requests that wait for it.
type Creation = Shared<oneshot::Receiver<Result<(), String>>>;

/// All metadata groups of a node.
pub struct Groups {
    env: NodeEnv,
    settings: RaftSettings,
    gc_grace: Duration,
    disk_space: DiskSpace,
    compacted: Compacted,
    identity: Identity,
    fence: Arc<LevelFence>,
    guard: Arc<ReplicaGuard>,
    write_gate: Arc<WriteGate>,
    addr: String,
    records: PathBuf,
    map: SharedMap,
    /// Dedicated connections, so that Raft heartbeats do not queue behind chunk transfers.
    peers: Peers,
    log: RwLock<Arc<SegmentLog>>,
    /// When a heartbeat first found the log failed.
    log_failed_since: Mutex<Option<Instant>>,
    /// The error of each group whose records cannot be written or opened, oldest first. Cleared when they work again.
    records_failed: Mutex<Vec<(GroupId, String)>>,
    /// Number of logs discarded before the current one.
    lost_logs: AtomicU32,
    /// Number of times records were discarded for rebuilding since the node started.
    rebuilt: AtomicU64,
    /// Number of replicas set aside since the node started.
    set_aside: AtomicU32,
    open: Mutex<BTreeMap<GroupId, Arc<Group>>>,
    /// Held while a group is opened or closed. False once the node is shutting down.
    opening: tokio::sync::Mutex<bool>,
    /// The replicas that are being created.
    creating: Mutex<BTreeMap<GroupId, Creation>>,
    /// Groups that are receiving a snapshot.
    receiving: Mutex<BTreeSet<GroupId>>,
    /// The mirrors led here that cannot report their dependents to their sources.
    report_failures: Mutex<BTreeMap<VolumeId, MirrorFailure>>,
    tasks: Mutex<JoinSet<()>>,
}

impl Groups {
    /// Opens every group found in the node's log.
    ///
    /// # Errors
    /// The log or a record store cannot be opened.
    pub async fn open(
        env: &NodeEnv,
        settings: &Settings,
        identity: &Identity,
        map: SharedMap,
        _peers: Peers,
    ) -> io::Result<Arc<Groups>> {
        let fence = LevelFence::open(env.disk.clone()).await.map_err(io::Error::other)?;
        let guard = ReplicaGuard::open(env.disk.clone()).await.map_err(io::Error::other)?;
        let records = settings.data.join(RECORDS_DIR);
        let opened = log_reset::open(env, &settings.raft, &records, identity.replica(), &map.get()).await?;
        let Opened { log, groups: recovered, lost } = opened;
        let disk_space = DiskSpace::new(settings.chunks.reserve_mib << 20);
        log.leave_free(disk_space.floor());
        let addr = if settings.advertise.is_empty() { &settings.listen } else { &settings.advertise };
        let groups = Arc::new(Groups {
            env: env.clone(),
            settings: settings.raft.clone(),
            gc_grace: settings.chunks.gc_grace(),
            disk_space,
            compacted: Compacted::default(),
            identity: identity.clone(),
            fence,
            guard,
            write_gate: Arc::default(),
            addr: addr.clone(),
            records,
            peers: Peers::new(env.dial.clone(), map.clone()),
            map,
            log: RwLock::new(log),
            log_failed_since: Mutex::default(),
            records_failed: Mutex::default(),
            lost_logs: AtomicU32::new(lost),
            rebuilt: AtomicU64::new(0),
            set_aside: AtomicU32::new(0),
            open: Mutex::default(),
            opening: tokio::sync::Mutex::new(true),
            creating: Mutex::default(),
            receiving: Mutex::default(),
            report_failures: Mutex::default(),
            tasks: Mutex::default(),
        });
        for id in recovered.into_keys() {
            // The system group is small, and the rest of the start reads it.
            let verify = if id == GroupId::SYSTEM { Verify::AtOpen } else { Verify::Later };
            groups.clone().open_group(id, verify).await?;
        }
        if groups.may_have_standby() {
            groups.write_gate.close();
        }

        let weak = Arc::downgrade(&groups);
        groups.in_background(maintenance::persist(weak.clone()));
        groups.in_background(maintenance::reclaim_space(weak.clone()));
        groups.in_background(maintenance::run(weak.clone()));
        groups.in_background(disk_space::purge_logs(weak.clone()));
        groups.in_background(verify::run(weak.clone()));
        groups.in_background(garbage::run(weak.clone()));
        groups.in_background(snapshots::run(weak.clone()));
        groups.in_background(snapshots::run_schedules(weak));
        Ok(groups)
    }

    /// As far as this node can tell by itself.
    fn may_have_standby(&self) -> bool {
        match self.group(GroupId::SYSTEM) {
            Some(system) => !system.read_local(handover::possible_successors).is_ok_and(|sites| sites.is_empty()),
            None => self.fence.level() >= FeatureLevel::HANDOVER && !self.map.get().peers.is_empty(),
        }
    }

    /// A group, if this node holds a replica of it.
    pub fn group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.open.lock().get(&id).cloned()
    }

    /// All groups of which this node holds a replica, by id.
    pub fn all(&self) -> Vec<Arc<Group>> {
        self.open.lock().values().cloned().collect()
    }

    /// The groups that this node leads.
    pub(crate) fn led(&self) -> Vec<Arc<Group>> {
        self.open.lock().values().filter(|group| group.leading()).cloned().collect()
    }

    /// Those of [`Groups::led`] that do background work on their volumes.
    pub(crate) fn at_work(&self) -> Vec<Arc<Group>> {
        self.led().into_iter().filter(|group| !group.is_frozen()).collect()
    }

    /// Initialises an added group, if this replica is one of its initial members and has no state of it. A node that
    /// has lost its log is a different replica, so it never initialises a group twice.
    pub(crate) async fn initialise(self: &Arc<Self>, new: &NewGroup) -> Result<(), Refusal> {
        let is_recovered = self.guard.markers.group(new.id).era > 0;
        if is_recovered || !new.members.iter().any(|(replica, _)| *replica == self.me()) {
            return Ok(());
        }
        let group = self.ensure(new.id).await?;
        if group.consensus().initialized().await {
            return Ok(());
        }
        group.consensus().initialize_with(&new.members).await
    }

    /// Makes this node the only member of a new group. Idempotent.
    ///
    /// # Errors
    /// The group cannot be opened, or this node does not become its leader within ten seconds.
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

    /// The status of the local replicas, as `weft cluster status` shows it.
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
                tracing::warn!(group = %group.id(), %error, "failed to persist records");
            }
        }
        let log = self.log.read().clone();
        if let Err(error) = log.flush().await {
            tracing::warn!(%error, "failed to flush the Raft log");
        }
    }

    /// Returns the group, creating an empty replica if there is none.
    ///
    /// # Errors
    /// It cannot be opened, or the node is shutting down.
    pub(crate) async fn ensure(self: &Arc<Self>, id: GroupId) -> Result<Arc<Group>, Refusal> {
        if let Some(group) = self.group(id) {
            return Ok(group);
        }

        let created = if Bug::CreationCancelled.is_on() {
            Ok(self.clone().open_group(id, Verify::AtOpen).await.map(drop).map_err(|error| error.to_string()))
        } else {
            let creation = self.creating.lock().entry(id).or_insert_with(|| self.create(id)).clone();
            creation.await
        };

        let not_served = |why: &str| Refusal::NotServed { what: format!("group {id}: {why}") };
        created.map_err(|_| not_served("the node is shutting down"))?.map_err(|why| not_served(&why))?;
        self.group(id).ok_or_else(|| not_served("its replica has stopped"))
    }

    /// Creates a replica in a task of its own. That takes dozens of flushes, which is longer than a leader waits.
    fn create(self: &Arc<Self>, id: GroupId) -> Creation {
        let (done, creation) = oneshot::channel();
        let node = Arc::downgrade(self);
        self.in_background(async move {
            let Some(groups) = node.upgrade() else { return };
            let began = Instant::now();
            let opened = groups.open_group(id, Verify::AtOpen).await.map(drop).map_err(|error| error.to_string());

            // The requests may all have been cancelled.
            let _ = done.send(opened.clone());
            match opened {
                Ok(()) => tracing::info!(group = %id, took = ?began.elapsed(), "created a replica"),
                Err(error) => {
                    tracing::error!(group = %id, error, "failed to create a replica");
                    tokio::time::sleep(MIN_REOPEN_BACKOFF).await;
                }
            }

            if let Some(groups) = node.upgrade() {
                groups.creating.lock().remove(&id);
            }
        });
        creation.shared()
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(crate) fn fence(&self) -> &Arc<LevelFence> {
        &self.fence
    }

    pub(crate) fn guard(&self) -> &Arc<ReplicaGuard> {
        &self.guard
    }

    pub(crate) fn write_gate(&self) -> &WriteGate {
        &self.write_gate
    }

    /// This node's Raft identity.
    pub(crate) fn me(&self) -> ReplicaId {
        self.identity.replica().after_lost_logs(self.lost_logs())
    }

    /// Number of Raft logs that this node has discarded.
    pub fn lost_logs(&self) -> u32 {
        self.lost_logs.load(Ordering::Acquire)
    }

    /// The I/O error that made the log fail, if any. The log is reopened until it works.
    pub fn log_failed(&self) -> Option<String> {
        self.log.read().failed()
    }

    /// The error that made the record store fail, if any. The store is reopened until it works.
    pub fn records_failed(&self) -> Option<String> {
        self.records_failed.lock().first().map(|(_, why)| why.clone())
    }

    /// Keeps the first cause, because later failures follow from it.
    fn note_records_failed(&self, id: GroupId, why: String) {
        let mut failed = self.records_failed.lock();
        if failed.iter().all(|(group, _)| *group != id) {
            failed.push((id, why));
        }
    }

    pub(super) fn note_records_work(&self, id: GroupId) {
        self.records_failed.lock().retain(|(group, _)| *group != id);
    }

    /// Milliseconds since the log failed, or 0 if it works. Called for each heartbeat.
    pub(crate) fn log_failed_ms(&self) -> u64 {
        let mut since = self.log_failed_since.lock();
        if self.log_failed().is_none() {
            *since = None;
            return 0;
        }
        (since.get_or_insert_with(Instant::now).elapsed().as_millis() as u64).max(1)
    }

    /// Number of times a group's records were found corrupt or missing and were discarded, since the node started.
    pub fn records_thrown_away(&self) -> u64 {
        self.rebuilt.load(Ordering::Relaxed)
    }

    /// The grace period before an unreferenced chunk is deleted.
    pub(crate) fn gc_grace(&self) -> Duration {
        self.gc_grace
    }

    /// Compaction totals since the node started.
    pub(crate) fn compacted(&self) -> &Compacted {
        &self.compacted
    }

    /// Number of inline extents that this node has compacted into chunks since it started.
    pub fn compacted_extents(&self) -> u64 {
        self.compacted.extents.load(Ordering::Relaxed)
    }

    /// Whether the disk is critically full, so that metadata must not grow.
    pub fn is_packed(&self) -> bool {
        self.disk_space.is_packed()
    }

    /// The live log data of all groups, in whole segments.
    pub(super) fn live_log_segments(&self) -> u64 {
        let status = self.log.read().status();
        status.live_bytes / status.segment_bytes
    }

    pub(super) fn disk_space(&self) -> &DiskSpace {
        &self.disk_space
    }

    pub(crate) fn disk(&self) -> &dyn Disk {
        &*self.env.disk
    }

    pub(crate) fn rng(&self) -> &dyn Rng {
        &*self.env.dice
    }

    pub(crate) fn map(&self) -> &SharedMap {
        &self.map
    }

    pub(crate) fn report_failures(&self) -> &Mutex<BTreeMap<VolumeId, MirrorFailure>> {
        &self.report_failures
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.peers
    }

    pub(crate) fn settings(&self) -> &RaftSettings {
        &self.settings
    }

    /// Takes the permit to receive a snapshot of a group; `None` if one is being received already.
    pub(crate) fn receive(self: &Arc<Self>, id: GroupId) -> Option<SnapshotPermit> {
        self.receiving.lock().insert(id).then(|| SnapshotPermit { groups: self.clone(), id })
    }

    /// Spawns a task that is aborted at shutdown.
    pub(crate) fn in_background(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(work);
    }

    async fn open_group(self: Arc<Self>, id: GroupId, verify: Verify) -> io::Result<Arc<Group>> {
        let opening = self.opening.lock().await;
        if !*opening {
            return Err(io::Error::other("the node is shutting down"));
        }
        self.reopen_log().await?;
        match self.group(id) {
            Some(group) => Ok(group),
            None => self.open_locked(id, verify).await,
        }
    }

    /// Whether the cluster map records this node's log as lost.
    fn is_log_lost(&self) -> bool {
        log_reset::lost_by(&self.map.get(), self.identity.replica()) > self.lost_logs()
    }

    /// Discards the log if the cluster map records it as lost.
    pub(crate) async fn discard_log_if_lost(self: &Arc<Self>) {
        if !self.is_log_lost() {
            return;
        }
        let opening = self.opening.lock().await;
        if *opening && let Err(error) = self.reopen_log().await {
            tracing::error!(%error, "failed to discard the Raft log that the cluster has recorded as lost");
        }
    }

    /// Reopens the log and all groups from disk, if the log has failed or is recorded as lost. No replica may start on
    /// such a log: a failed log accepts no writes, and its in-memory state may not be durable. The caller holds
    /// `opening`.
    async fn reopen_log(self: &Arc<Self>) -> io::Result<()> {
        if !self.log.read().status().broken && !self.is_log_lost() {
            return Ok(());
        }
        if !self
            .disk_space
            .fits_log(self.env.disk.space().await?.free_bytes, u64::from(self.settings.segment_mib) << 20)
        {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "not enough free disk space for the Raft log"));
        }
        self.close_all().await;
        let failed = self.log.read().clone();
        if tokio::time::timeout(LOG_CLOSE_TIMEOUT, failed.close()).await.is_err() {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "writes to the failed Raft log are still in flight"));
        }
        drop(failed);
        let map = self.map.get();
        let opened = log_reset::open(&self.env, &self.settings, &self.records, self.identity.replica(), &map).await?;
        let Opened { log, groups: recovered, lost } = opened;
        log.leave_free(self.disk_space.floor());
        *self.log.write() = log;
        self.lost_logs.store(lost, Ordering::Release);
        for id in recovered.into_keys() {
            self.open_locked(id, Verify::AtOpen).await?;
        }
        Ok(())
    }

    /// Stops all replicas and drops their stores. Each one's `supervise` task reopens it.
    async fn close_all(&self) {
        let all = std::mem::take(&mut *self.open.lock());
        for group in all.values() {
            group.close().await;
            group.machine().release();
        }
    }

    /// A group that could not be rebuilt if the record database were emptied: its log is purged, and no other node holds it.
    fn sole_copy(&self, opening: GroupId) -> io::Result<Option<GroupId>> {
        let map = self.map.get();
        let log = self.log.read().clone();
        for id in std::iter::once(opening).chain(map.groups.iter().map(|group| group.id)) {
            let Some(voters) = raft::voters_at_purge(&log.group(id))? else { continue };
            let listed = map.groups.iter().filter(|group| group.id == id).flat_map(|group| &group.replicas);
            if voters.iter().chain(listed).all(|holder| holder.node == self.identity.node) {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    async fn open_machine(&self, id: GroupId, verify: Verify) -> io::Result<(Arc<Machine>, Option<Bytes>)> {
        let sole_copy = self.sole_copy(id)?;
        let open =
            || Machine::open(id, self.env.records.clone(), self.records.clone(), self.fence.clone(), sole_copy, verify);
        let mut opened = open().await;
        if matches!(opened, Err(OpenError::Poisoned)) {
            // All groups share the database.
            self.close_all().await;
            opened = open().await;
        }
        opened.inspect_err(|error| self.note_records_failed(id, error.to_string())).map_err(io::Error::other)
    }

    /// Opens a group that is not open. The caller holds `opening`.
    async fn open_locked(self: &Arc<Self>, id: GroupId, verify: Verify) -> io::Result<Arc<Group>> {
        let had_spool = spool::clear(&*self.env.disk, &spool_dir(id)).await?;
        let (machine, position) = self.open_machine(id, verify).await?;
        // Installing a snapshot deletes the records first, so their absence after a crash is no fault of the disk.
        let was_installing = had_spool && position.is_none() && !machine.were_lost();
        self.finish_force(id).await?;
        let log = self.log.read().group(id);
        let has_log = log.state().last.is_some() || log.state().purge.is_some();
        let network = Network {
            site: self.identity.site,
            group: id,
            me: self.me(),
            map: self.map.clone(),
            peers: self.peers.clone(),
            pace: Pacer::new(self.me()),
            guard: self.guard.clone(),
            era: self.guard.markers.group(id).era,
            followers: Arc::default(),
            retention: Arc::new(Retention::new(&self.settings)),
            term_skip: if has_log {
                Arc::new(super::raft::TermSkip::new(self.env.dice.roll()))
            } else {
                Arc::default()
            },
        };
        let advance = Advance::new(self.env.dice.clone(), self.guard.clone(), has_log);
        let consensus = Consensus::start(&self.settings, network, log, machine.clone(), position).await?;
        if machine.were_lost() && !was_installing {
            self.rebuilt.fetch_add(1, Ordering::Relaxed);
        }
        let clock = self.env.clock.clone();
        let group = Group::new(id, consensus, machine, clock, self.map.clone(), advance, self.write_gate.clone());
        let group = Arc::new(group);
        self.open.lock().insert(id, group.clone());
        self.in_background(supervise(Arc::downgrade(self), group.clone()));
        group.consensus().elect_if_alone().await;
        Ok(group)
    }

    /// Reopens a group whose replica has failed.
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
        self.reopen_log().await?;
        match self.group(id) {
            Some(_) => Ok(()),
            None => self.open_locked(id, Verify::AtOpen).await.map(drop),
        }
    }
}

/// Supervises a replica: if it stops (after a disk failure, for example), reopens it from disk with exponential
/// backoff.
fn supervise(node: Weak<Groups>, group: Arc<Group>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let why = group.follow().await;
        if group.is_retired() {
            return;
        }
        if let (Some(groups), Some(failure)) = (node.upgrade(), group.machine().failure()) {
            groups.note_records_failed(group.id(), failure);
        }
        let mut pause = MIN_REOPEN_BACKOFF;
        loop {
            tracing::error!(group = %group.id(), why, ?pause, "the replica stopped; reopening it");
            tokio::time::sleep(pause).await;
            let Some(groups) = node.upgrade() else { return };
            let Err(error) = groups.reopen(&group).await else { return };
            tracing::error!(group = %group.id(), %error, "failed to reopen the replica");

            let is_corrupt = matches!(error.downcast(), Ok(OpenError::Corrupt(_)));
            pause = (pause * 2).min(if is_corrupt { MAX_CORRUPT_BACKOFF } else { MAX_REOPEN_BACKOFF });
        }
    })
}

/// The exclusive permit to receive a snapshot of a group.
pub(crate) struct SnapshotPermit {
    groups: Arc<Groups>,
    id: GroupId,
}

impl SnapshotPermit {
    /// Creates an empty spool.
    ///
    /// # Errors
    /// The disk failed.
    pub(crate) async fn begin(&self) -> io::Result<spool::SpoolWriter> {
        spool::SpoolWriter::begin(self.groups.env.disk.clone(), spool_dir(self.id)).await
    }
}

impl Drop for SnapshotPermit {
    fn drop(&mut self) {
        self.groups.receiving.lock().remove(&self.id);
    }
}

fn spool_dir(id: GroupId) -> PathBuf {
    Path::new(SPOOL_DIR).join(format!("group-{id}"))
}
