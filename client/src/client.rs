//! The client handle: connecting, volume management, and the state shared by all its clones.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::{Ino, NodeId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::name::Name;
use weft_core::namespace::inode::SlotRef;
use weft_core::namespace::query::Found;
use weft_core::refusal::{Reason, Refusal};
use weft_core::site;

use crate::ClusterMap;
use crate::address::parse_address;
use crate::atimes::Atimes;
use crate::budget::Budget;
use crate::chunks::{LocalReads, ReadCache, UncommittedChunks};
use crate::env::ClientEnv;
use crate::error::{Error, Result};
use crate::expiry::{ClusterClock, follow_cluster_clock};
use crate::fence::Fencing;
use crate::file::FileTable;
use crate::findings::Findings;
use crate::grpc::Grpc;
use crate::lease::Leases;
use crate::locks::Locks;
use crate::options::ConnectOptions;
use crate::pool::Pool;
use crate::read_reports::{self, ReadReports};
use crate::releases::HeldReleases;
use crate::retry::Retry;
use crate::servers::{Call, Deletion, NewVolume, Servers};
use crate::session::Sessions;
use crate::snapshot::HandleState;
use crate::snapshot_cache::SnapshotCache;
use crate::status::NodeReport;
use crate::topology::Topology;
use crate::trash::UsedJunctions;
use crate::volume::Volume;

/// Interval between scans for files that are due for a background flush.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between periodic refreshes of the cluster map.
const MAP_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How long following a junction waits for a cluster map refresh.
const JUNCTION_REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection to one cluster. Clones share the connection; [`Client::close`] closes it.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    /// The [origin](crate::origins) of its requests that take no `Cred`.
    pub(crate) origin_tag: u32,
}

/// State shared by all clones of a [`Client`].
pub(crate) struct Shared {
    pub(crate) options: ConnectOptions,
    pub(crate) parts: ClientEnv,
    pub(crate) servers: Arc<dyn Servers>,
    pub(crate) topology: Topology,
    pub(crate) sessions: Sessions,
    pub(crate) files: FileTable,
    pub(crate) leases: Leases,
    pub(crate) snapshot_cache: SnapshotCache,
    pub(crate) locks: Locks,
    pub(crate) read_reports: ReadReports,
    pub(crate) atimes: Atimes,
    pub(crate) cluster_clock: ClusterClock,
    /// The effective uid of a real process.
    pub(crate) process_uid: std::sync::OnceLock<u32>,
    pub(crate) used_junctions: UsedJunctions,
    /// How many times changes acknowledged under a write lease were lost.
    pub(crate) losses: AtomicU64,
    pub(crate) cache: ReadCache,
    pub(crate) pool: Arc<Pool>,
    pub(crate) budget: Budget,
    /// The client id assigned on connecting; 0 until then.
    pub(crate) client_id: AtomicU64,
    pub(crate) uncommitted: UncommittedChunks,
    /// `None` unless short-circuit local reads are enabled and available.
    pub(crate) local: Option<LocalReads>,
    pub(crate) disk_cache: std::sync::OnceLock<Arc<crate::chunks::DiskCache>>,
    closed: AtomicBool,
}

impl Shared {
    /// Fails with [`Error::Closed`] once the client is closed.
    pub(crate) fn open(&self) -> Result<()> {
        match self.closed.load(Ordering::Acquire) {
            true => Err(Error::Closed),
            false => Ok(()),
        }
    }
}

impl Client {
    /// Connects through any reachable node and obtains a client id.
    ///
    /// # Errors
    /// A URL is not a node's address, no address replied within the deadline, or the cluster uses a different
    /// protocol version.
    pub async fn connect(options: ConnectOptions, env: ClientEnv) -> Result<Client> {
        Client::connect_in(Arc::default(), options, env).await
    }

    pub(crate) async fn connect_in(pool: Arc<Pool>, mut options: ConnectOptions, env: ClientEnv) -> Result<Client> {
        // Other addresses are left to the environment's dialler, which may have names of its own.
        for addr in options.addrs.iter_mut().filter(|addr| addr.contains('/')) {
            let invalid = |error| Refusal::Invalid { why: format!("{addr}: {error}") };
            *addr = parse_address(addr).map_err(invalid)?;
        }

        let servers = Arc::new(Grpc::new(env.dial.clone(), options.data_connections));
        Client::connect_to(options, env, servers, pool).await
    }

    pub(crate) fn connect_to(
        options: ConnectOptions,
        parts: ClientEnv,
        servers: Arc<dyn Servers>,
        pool: Arc<Pool>,
    ) -> BoxFuture<'static, Result<Client>> {
        Box::pin(async move {
            // The real clock notices only the suspends after its first reading.
            parts.clock.was_suspended_since(tokio::time::Instant::now());

            let shared = Arc::new(Shared {
                topology: Topology::default(),
                sessions: Sessions::default(),
                files: FileTable::default(),
                leases: Leases::default(),
                snapshot_cache: SnapshotCache::default(),
                locks: Locks::default(),
                read_reports: ReadReports::default(),
                atimes: Atimes::default(),
                cluster_clock: ClusterClock::default(),
                process_uid: std::sync::OnceLock::new(),
                used_junctions: UsedJunctions::default(),
                losses: AtomicU64::new(0),
                cache: ReadCache::new(options.read_cache_bytes, pool.clone()),
                pool,
                budget: Budget::default(),
                client_id: AtomicU64::new(0),
                uncommitted: UncommittedChunks::starting_at(parts.dice.roll()),
                local: if options.read_near { LocalReads::new() } else { None },
                disk_cache: std::sync::OnceLock::new(),
                closed: AtomicBool::new(false),
                options,
                parts,
                servers,
            });
            shared.refresh_with_retry().await?;
            shared.client_id.store(shared.new_client_id().await?.0, Ordering::Relaxed);
            tokio::spawn(maintain(Arc::downgrade(&shared)));
            if shared.parts.dial.shown_until().is_some() {
                tokio::spawn(follow_cluster_clock(Arc::downgrade(&shared)));
            }
            if shared.parts.dial.shown().is_some() {
                tokio::spawn(read_reports::run(Arc::downgrade(&shared)));
            }
            Ok(Client { shared, origin_tag: 0 })
        })
    }

    /// Whether this client presents a credential, which means that the cluster has users.
    pub fn is_authenticated(&self) -> bool {
        self.shared.parts.dial.shown().is_some()
    }

    /// The newest cluster map that this client has seen.
    pub fn cluster_map(&self) -> Arc<ClusterMap> {
        self.shared.topology.map()
    }

    /// Refreshes the cluster map now.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn refresh_map(&self) -> Result<Arc<ClusterMap>> {
        self.shared.refresh_with_retry().await?;
        Ok(self.cluster_map())
    }

    /// Lists the cluster's volumes, ordered by id.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn volumes(&self) -> Result<Vec<site::Volume>> {
        Ok(self.refresh_map().await?.volumes.clone())
    }

    /// Creates a volume with `replication` replicas of each chunk (1 to 3) and waits until it is ready. With `at`, also
    /// creates a junction to it at that path, whose parent must exist.
    ///
    /// # Errors
    /// The name is in use, or the junction cannot be created. In the latter case the volume exists without it.
    pub async fn create_volume(&self, name: &str, replication: u8, at: Option<&[u8]>) -> Result<Volume> {
        self.create_tenant_volume(0, name, replication, at).await
    }

    /// Like [`Client::create_volume`], for a tenant. Other tenants cannot see the volume by name or by id. Tenant 0
    /// means this client's tenant; if it has none, the volume is visible to all tenants.
    ///
    /// # Errors
    /// As [`Client::create_volume`]; also if this client is an administrator of a different tenant.
    pub async fn create_tenant_volume(
        &self,
        tenant: u32,
        name: &str,
        replication: u8,
        at: Option<&[u8]>,
    ) -> Result<Volume> {
        let token = self.shared.parts.dice.roll();
        let new = NewVolume { name: name.to_string(), replication, token, tenant, ..NewVolume::default() };
        self.new_volume(new, at).await
    }

    /// Like [`Client::create_tenant_volume`], in a metadata group that holds only this volume and its clones. A volume
    /// never changes its group, so use it for one that will be very large or very busy.
    ///
    /// # Errors
    /// As [`Client::create_tenant_volume`]; also below [`FeatureLevel::REFERENCES`], or if no group can be added.
    pub async fn create_volume_in_own_group(
        &self,
        tenant: u32,
        name: &str,
        replication: u8,
        at: Option<&[u8]>,
    ) -> Result<Volume> {
        // A node of an earlier release would ignore the request for a group, and create the volume.
        let reports = self.node_reports(&self.cluster_map()).await;
        let unknown = || Refusal::Unknown { why: "no node has reported the cluster's feature level".into() };
        crate::cluster_level(&reports).ok_or_else(unknown)?.require(FeatureLevel::REFERENCES)?;

        let token = self.shared.parts.dice.roll();
        let new = NewVolume { name: name.into(), replication, token, tenant, own_group: true, ..NewVolume::default() };
        self.new_volume(new, at).await
    }

    /// Creates a volume and, optionally, a junction to it.
    pub(crate) async fn new_volume(&self, new: NewVolume, at: Option<&[u8]>) -> Result<Volume> {
        let place = match at {
            Some(path) => Some(self.resolve_parent(&Cred::root(), path).await?),
            None => None,
        };

        let name = new.name.clone();
        let id = self.shared.create_volume(new).await?;
        let volume = self.ready_volume(|map| map.volume(id), &name).await?;

        if let Some(place) = place {
            let slot = SlotRef { space: volume.info.space, slot: volume.info.slot };
            if place.name.as_bytes() == name.as_bytes() {
                Box::pin(place.volume.remove_dead_junction(place.parent, &place.name)).await?;
            }
            place.volume.create_junction(&Cred::root(), place.parent, place.name, slot).await?;
        }
        Ok(volume)
    }

    /// Permanently deletes a volume and its contents. The name is free on return, and shortly afterwards operations on
    /// its open files fail. Its records and chunks are removed in the background; until then the cluster map lists it
    /// as deleting. A junction to it at `/NAME` is removed too. Junctions elsewhere are left dangling.
    ///
    /// From [`crate::FeatureLevel::REFERENCES`] on, it returns once no write by path can reach the volume.
    ///
    /// # Errors
    /// The volume does not exist, is the root volume, or has dependent clones (EBUSY; flatten or delete them first).
    pub async fn delete_volume(&self, name: &str) -> Result<()> {
        self.delete_volume_with(name, HeldReleases::Discard).await
    }

    /// As [`Client::delete_volume`], which discards releases.
    ///
    /// # Errors
    /// Also EBUSY for releases that are to be kept.
    pub async fn delete_volume_with(&self, name: &str, held: HeldReleases) -> Result<()> {
        self.remove_volume(name, held, false).await
    }

    pub(crate) async fn remove_volume(&self, name: &str, held: HeldReleases, retain: bool) -> Result<()> {
        if name == site::ROOT_VOLUME {
            return Err(Error::Refused(Refusal::Invalid { why: "the root volume cannot be deleted".into() }));
        }
        let volume = self.volume(name).await?;
        let is_lost = tokio::select! {
            biased;
            checked = self.check_no_clones(&volume) => match checked {
                Err(Error::Refused(refusal)) if refusal.reason() == Reason::RecordsLost => true,
                checked => checked.map(|()| false)?,
            },
            () = self.wait_for_lost_records(volume.id()) => true,
        };
        // Only a reply about its clones shows whether the volume is guarded.
        let may_be_guarded = is_lost || self.shared.servers.is_guarded(volume.info.space);

        let slot = SlotRef { space: volume.info.space, slot: volume.info.slot };
        let detached = self.detach_volume(name, slot, may_be_guarded).await?;
        let id = volume.id();
        let how = Deletion { held, retain, had_junction: detached.is_some() };
        let deleted = self
            .shared
            .at_any_node(|addr, call| async move { self.shared.servers.delete_volume(&addr, call, id, how).await });
        let deleted = deleted.await;
        // The junction goes first, so that a deletion that was interrupted can be repeated.
        if let Err(Error::Refused(refusal)) = &deleted
            && let Some((root, entry)) = detached
            && !matches!(refusal, Refusal::NoVolume { .. } | Refusal::Unknown { .. })
        {
            reattach(&root, entry, &volume, refusal).await?;
        }
        let reply = deleted?;

        let mut retry = Retry::new(&self.shared.options);
        while self.refresh_map().await?.volumes.iter().any(|volume| volume.id == id && !volume.deleting) {
            // The node that served the map has not seen the deletion yet.
            let why = format!("volume {name} is still in the cluster map");
            retry.pause(&*self.shared.parts.dice, Duration::ZERO, &why).await?;
        }

        if reply.unfenced {
            self.shared.wait_for_deletion_fence(id, name).await?;
        }
        Ok(())
    }

    /// Removes the junction `/NAME` if it leads to `slot` and no tombstone is missing, and returns where it was.
    async fn detach_volume(&self, name: &str, slot: SlotRef, is_guarded: bool) -> Result<Option<(Volume, Name)>> {
        let Ok(entry) = Name::parse(name.as_bytes().to_vec()) else { return Ok(None) };
        let root = self.volume(site::ROOT_VOLUME).await?;
        match root.lookup(&Cred::root(), Ino::ROOT, entry.clone()).await {
            Ok(Found::Junction(leads)) if leads == slot => {
                if !Box::pin(root.update_tombstone(&entry, is_guarded)).await? {
                    return Ok(None);
                }

                root.remove_junction(&Cred::root(), Ino::ROOT, entry.clone()).await?;
                Ok(Some((root, entry)))
            }
            Ok(_) | Err(Error::Refused(Refusal::NoEntry)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Looks up a volume by name.
    ///
    /// # Errors
    /// ENOENT if it does not exist.
    pub async fn volume(&self, name: &str) -> Result<Volume> {
        self.find_volume(|map| map.volume_named(name), name).await
    }

    /// Looks up a volume by id.
    ///
    /// # Errors
    /// ENOENT if it does not exist.
    pub async fn volume_by_id(&self, id: VolumeId) -> Result<Volume> {
        self.find_volume(|map| map.volume(id).filter(|volume| !volume.is_retained()), &format!("id {id}")).await
    }

    /// Follows a junction: returns the volume in its slot, by a cluster map that may be a second old.
    /// [`Client::cross_junction`] is never behind.
    ///
    /// # Errors
    /// ENOENT if the slot does not exist.
    pub async fn follow_junction(&self, slot: SlotRef) -> Result<Volume> {
        if !self.shared.topology.is_fresh(self.shared.options.map_ttl) {
            // Volumes rarely change slots, so use the cached map if no node replies quickly.
            let asked = tokio::time::timeout(JUNCTION_REFRESH_TIMEOUT, self.shared.refresh()).await;
            tracing::trace!(?asked, "refreshed the cluster map to follow a junction");
        }
        self.volume_in_slot(slot).await
    }

    /// The volume that the cached cluster map shows in a slot.
    pub(crate) async fn volume_in_slot(&self, slot: SlotRef) -> Result<Volume> {
        let is_there = |volume: &&site::Volume| volume.slot == slot.slot && !volume.deleting;
        match self.find_volume(|map| map.volumes_of(slot.space).find(is_there), "in a slot").await {
            Err(Error::Refused(Refusal::NoVolume { .. })) => Err(Error::Refused(Refusal::NoSlot { slot: slot.slot })),
            found => found,
        }
    }

    /// Fetches a node's status report.
    ///
    /// # Errors
    /// The cluster has no such node, or the node does not reply. There is no retry.
    pub async fn node_status(&self, node: NodeId) -> Result<NodeReport> {
        Ok(self.node_status_with_findings(node).await?.0)
    }

    pub(crate) async fn node_status_with_findings(&self, node: NodeId) -> Result<(NodeReport, Findings)> {
        self.shared.open()?;
        let Some(node) = self.shared.topology.node(node) else {
            return Err(Error::Refused(Refusal::Invalid { why: format!("the cluster has no node {node}") }));
        };
        let shared = &self.shared;
        let ask = || shared.servers.node_status(&node.addr, shared.plain_call(shared.options.attempt));
        Ok(shared.with_reload(ask).await?)
    }

    /// Makes all of this client's writes and other changes durable, in every volume.
    ///
    /// # Errors
    /// As [`Volume::sync`].
    pub async fn sync(&self) -> Result<()> {
        let mut result = Ok(());
        for file in self.shared.files.all() {
            result = result.and(file.settle().await);
        }
        result.and(self.shared.sync_all_leases().await)
    }

    /// How long an operation is retried.
    pub fn deadline(&self) -> std::time::Duration {
        self.shared.options.deadline
    }

    /// Flushes every file, ends the client's sessions, and stops its tasks. Later calls fail with [`Error::Closed`].
    ///
    /// # Errors
    /// Written data could not be made durable. The client is closed regardless.
    pub async fn close(&self) -> Result<()> {
        let mut result = Ok(());
        for file in self.shared.files.all() {
            if let Err(error) = file.settle().await {
                result = result.and(Err(error));
            }
        }
        result = result.and(self.shared.release_leases().await);

        if !read_reports::flush(&self.shared).await {
            tracing::warn!("the last reads could not be reported to the audit trail");
        }
        self.shared.atimes.finish().await;
        self.shared.end_sessions().await;
        self.shared.closed.store(true, Ordering::Release);
        self.shared.cache.clear();
        result
    }

    /// Finds a volume in the cached cluster map, refreshing it on a miss.
    async fn find_volume(&self, find: impl Fn(&site::MapIndex) -> Option<&site::Volume>, what: &str) -> Result<Volume> {
        self.shared.open()?;
        if let Some(found) = find(&self.shared.topology.index()).filter(|volume| volume.ready) {
            return Ok(self.make_volume(found));
        }
        self.refresh_map().await?;
        match find(&self.shared.topology.index()) {
            Some(found) if found.ready => Ok(self.make_volume(found)),
            Some(_) => self.ready_volume(find, what).await,
            None => Err(Error::Refused(Refusal::NoVolume { what: what.to_string() })),
        }
    }

    /// Polls the cluster map until a volume appears and is ready.
    pub(crate) async fn ready_volume(
        &self,
        find: impl Fn(&site::MapIndex) -> Option<&site::Volume>,
        what: &str,
    ) -> Result<Volume> {
        let mut retry = Retry::new(&self.shared.options);
        loop {
            self.refresh_map().await?;
            if let Some(found) = find(&self.shared.topology.index()).filter(|volume| volume.ready) {
                return Ok(self.make_volume(found));
            }

            let why = format!("volume {what} is not ready");
            retry.pause(&*self.shared.parts.dice, Duration::ZERO, &why).await?;
        }
    }

    pub(crate) fn make_volume(&self, info: &site::Volume) -> Volume {
        Volume { client: self.clone(), info: Arc::new(info.clone()), state: HandleState::Live, fencing: Fencing::Off }
    }
}

impl Shared {
    /// Creates a volume, retrying until the outcome is known. The token makes the request idempotent.
    async fn create_volume(&self, new: NewVolume) -> Result<VolumeId> {
        let new = &new;
        self.at_any_node(|addr, call| async move { self.servers.create_volume(&addr, call, new.clone()).await }).await
    }

    /// Sends a cluster-level request to each node in turn until the outcome is known. The request must be idempotent.
    pub(crate) async fn at_any_node<T, F>(&self, ask: impl Fn(String, Call) -> F) -> Result<T>
    where
        F: Future<Output = Result<T, Refusal>>,
    {
        let mut retry = Retry::new(&self.options);
        let mut unreturned: Option<Refusal> = None;
        loop {
            self.open()?;
            // The attempts near the deadline are too short to learn of a slow holder again.
            if retry.left() > self.options.attempt {
                unreturned = None;
            }

            let mut last = Refusal::Unknown { why: "no node address is known".into() };
            for addr in self.topology.addrs(&self.options.addrs) {
                match self.with_reload(|| ask(addr.clone(), self.plain_call(retry.wait()))).await {
                    Ok(answer) => return Ok(answer),
                    Err(refusal) if refusal.reason() == Reason::Unreturned => unreturned = Some(refusal),
                    Err(
                        refusal @ (Refusal::NotLeader { .. }
                        | Refusal::NotServed { .. }
                        | Refusal::Unknown { .. }
                        | Refusal::Busy { .. }
                        | Refusal::WrongRecipient { .. }
                        | Refusal::DiskFailed { .. }),
                    ) if !refusal.is_offline() => last = refusal,
                    Err(refusal) => return Err(Error::Refused(refusal)),
                }
            }
            let why = unreturned.as_ref().unwrap_or(&last).to_string();
            retry.pause(&*self.parts.dice, Duration::ZERO, &why).await?;
        }
    }
}

/// Restores the junction `/NAME` after a refused deletion. If a writer has created that path meanwhile, the volume is
/// attached beside it, and the error says where.
async fn reattach(root: &Volume, entry: Name, volume: &Volume, refusal: &Refusal) -> Result<()> {
    let slot = SlotRef { space: volume.info.space, slot: volume.info.slot };
    match root.create_junction(&Cred::root(), Ino::ROOT, entry, slot).await {
        Err(Error::Refused(Refusal::Exists { .. })) => {}
        attached => return attached.map(drop),
    }

    let name = &volume.info.name;
    let beside = format!("{name}.{}", volume.id());
    root.create_junction(&Cred::root(), Ino::ROOT, Name::parse(beside.as_bytes().to_vec())?, slot).await?;

    let why = format!("{refusal}; another client has created /{name} meanwhile, so the volume is now at /{beside}");
    Err(Error::Local { what: "the volume was not deleted", why })
}

/// Background maintenance: flushes files that are due, writes everything back before the credential expires, expires
/// local chunk locations, and refreshes the cluster map.
async fn maintain(shared: Weak<Shared>) {
    let mut map_at = Instant::now() + MAP_REFRESH_INTERVAL;
    loop {
        tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        let Some(shared) = shared.upgrade() else { return };
        if shared.open().is_err() {
            return;
        }

        if shared.is_credential_ending() {
            shared.files.all().iter().for_each(|file| file.flush_if_possible());
            shared.leases.begin_releasing_writes();
        } else {
            shared.files.all().iter().for_each(|file| file.flush_if_idle());
        }
        if let Some(local) = &shared.local {
            local.expire();
        }

        if Instant::now() >= map_at {
            if let Err(refusal) = shared.refresh().await {
                tracing::debug!(%refusal, "failed to refresh the cluster map");
            }
            map_at = Instant::now() + MAP_REFRESH_INTERVAL;
        }
    }
}
