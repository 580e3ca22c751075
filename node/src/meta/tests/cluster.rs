//! An in-process test cluster. Each node's disk and records survive its restarts.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use weft_core::entry::Command;
use weft_core::ids::{GroupId, Incarnation, NodeId, ReplicaId, SiteId, TenantId};
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, Node, NodeJoin, SiteCommand, SiteOutcome};
use weft_core::time::Timestamp;
use weft_core::view::{Changes, View, ViewError};
use weft_proto::link::{self, Listen};

use super::support::capture_logs;
use crate::chunk::index::MemoryIndexes;
use crate::disk::MemDisk;
use crate::env::{Clock, NodeEnv, Rng};
use crate::identity::Identity;
use crate::map::SharedMap;
use crate::meta::{Group, Groups, MetaService, RaftService};
use crate::peers::Peers;
use crate::real::Udp;
use crate::records::{RecordStore, RecordStores};
use crate::settings::{RaftSettings, Settings};
use crate::test_net::TestNet;

/// The group under test.
pub(super) const GROUP: GroupId = GroupId(0);
/// How long a test waits, on the paused clock.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// The wall clock of all nodes. It advances only when a test moves it.
#[derive(Clone, Default)]
struct TestClock(Arc<AtomicU64>);

impl Clock for TestClock {
    fn now(&self) -> Timestamp {
        Timestamp { secs: 1_700_000_000 + self.0.load(Ordering::Relaxed) as i64, nanos: 0 }
    }
}

struct TestRng(AtomicU64);

impl Rng for TestRng {
    fn roll(&self) -> u64 {
        self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed)
    }
}

/// In-memory record stores that survive a restart of the node.
#[derive(Clone, Default)]
pub(super) struct TestStores {
    stores: Arc<Mutex<BTreeMap<GroupId, Arc<TestStore>>>>,
    /// How long creating or deleting a store takes.
    pub(super) latency: Duration,
    /// How often a store was deleted.
    pub(super) wipes: Arc<AtomicU64>,
    /// How long it takes to read a page or to load a batch.
    pub(super) bulk_latency: Duration,
}

#[derive(Default)]
struct TestStore {
    records: RwLock<BTreeMap<Bytes, Bytes>>,
    corrupt: AtomicBool,
}

impl TestStore {
    fn works(&self) -> Result<(), ViewError> {
        match self.corrupt.load(Ordering::Relaxed) {
            true => Err(ViewError("a record is corrupt".into())),
            false => Ok(()),
        }
    }
}

impl TestStores {
    /// Corrupts a group's records, so that reads fail.
    pub(super) fn corrupt(&self, group: GroupId) {
        let stores = self.stores.lock();
        stores.get(&group).expect("the group exists").corrupt.store(true, Ordering::Relaxed);
    }

    /// Deletes a group's records.
    pub(super) fn lose(&self, group: GroupId) {
        self.stores.lock().remove(&group);
    }

    /// All records of a group.
    pub(super) fn records(&self, group: GroupId) -> BTreeMap<Bytes, Bytes> {
        self.stores.lock().get(&group).map(|store| store.records.read().clone()).unwrap_or_default()
    }
}

impl View for TestStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.works()?;
        Ok(self.records.read().get(key).cloned())
    }
    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.works()?;
        self.records.read().scan(from, to, each)
    }
}

impl RecordStore for TestStore {
    fn write(&self, changes: &Changes) -> Result<(), ViewError> {
        let mut records = self.records.write();
        for (key, change) in changes {
            match change {
                Some(value) => records.insert(key.clone(), value.clone()),
                None => records.remove(key),
            };
        }
        Ok(())
    }
    fn snapshot(&self) -> Result<Arc<dyn View + Send + Sync>, ViewError> {
        self.works()?;
        Ok(Arc::new(self.records.read().clone()))
    }
    fn persist_blocking(&self) -> Result<(), ViewError> {
        Ok(())
    }
}

#[async_trait::async_trait]
impl RecordStores for TestStores {
    async fn open(&self, _: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, ViewError> {
        if !self.stores.lock().contains_key(&group) {
            tokio::time::sleep(self.latency).await;
        }
        let store = self.stores.lock().entry(group).or_default().clone();
        store.works()?;
        Ok(store)
    }
    async fn wipe(&self, _: &Path, group: GroupId) -> Result<(), ViewError> {
        self.wipes.fetch_add(1, Ordering::Relaxed);
        self.stores.lock().remove(&group);
        tokio::time::sleep(self.latency).await;
        Ok(())
    }
    async fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::time::sleep(self.bulk_latency).await;
        work();
    }
    async fn persist(&self, store: Arc<dyn RecordStore>) -> Result<(), ViewError> {
        store.persist_blocking()
    }
}

/// A test node.
pub(super) struct TestNode {
    pub(super) identity: Identity,
    pub(super) stores: TestStores,
    pub(super) disk: MemDisk,
    clock: TestClock,
    addr: String,
    running: Option<Running>,
}

impl TestNode {
    /// The node's environment, backed by its disk and stores.
    pub(super) fn env(&self) -> NodeEnv {
        NodeEnv {
            clock: Arc::new(self.clock.clone()),
            dice: Arc::new(TestRng(AtomicU64::new(u64::from(self.identity.node.0)))),
            disk: Arc::new(self.disk.clone()),
            dial: Arc::new(TestNet),
            listen: Arc::new(TestNet),
            datagrams: Arc::new(Udp),
            records: Arc::new(self.stores.clone()),
            indexes: Arc::new(MemoryIndexes),
        }
    }
}

struct Running {
    groups: Arc<Groups>,
    stop: oneshot::Sender<()>,
    server: JoinHandle<()>,
}

/// A set of nodes that share a cluster map.
pub(super) struct Cluster {
    pub(super) nodes: Vec<TestNode>,
    clock: TestClock,
    raft: RaftSettings,
    map: SharedMap,
}

impl Cluster {
    /// Starts `count` nodes without any group.
    pub(super) async fn new(count: u32, raft: RaftSettings) -> Cluster {
        capture_logs();
        let clock = TestClock::default();
        let mut cluster = Cluster { nodes: Vec::new(), clock: clock.clone(), raft, map: SharedMap::default() };
        for node in 1..=count {
            let identity = Identity {
                site: SiteId(1),
                site_name: "test".into(),
                node: NodeId(node),
                incarnation: Incarnation(u64::from(node) << 32),
            };
            cluster.nodes.push(TestNode {
                identity,
                stores: TestStores::default(),
                disk: MemDisk::new(),
                clock: clock.clone(),
                addr: TestNet::new_address(),
                running: None,
            });
        }
        for at in 0..cluster.nodes.len() {
            cluster.start(at).await;
        }
        cluster
    }

    /// Advances the clock of all nodes.
    pub(super) fn pass(&self, secs: u64) {
        self.clock.0.fetch_add(secs, Ordering::Relaxed);
    }

    /// Bootstraps the group on the first node and initialises it as the system group.
    pub(super) async fn begin(&self) {
        self.groups(0).bootstrap(GROUP).await.expect("a single node elects itself");
        let first =
            NodeJoin { incarnation: self.nodes[0].identity.incarnation, addr: self.addr(0), meta: true, chunk: true };
        let command = SiteCommand::Init { site: SiteId(1), name: "test".into(), groups: 1, replication: 1, first };
        self.group(0).propose(None, Command::Site(command)).await.expect("the cluster is initialised");
    }

    /// Three nodes that are all members of the group.
    pub(super) async fn three(raft: RaftSettings) -> Cluster {
        let cluster = Cluster::new(3, raft).await;
        cluster.begin().await;
        cluster.members(&[0, 1, 2]).await;
        cluster
    }

    /// Starts a node that is stopped.
    pub(super) async fn start(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        assert!(node.running.is_none());
        let accept = TestNet.listen(&node.addr).await.expect("the address is free");
        let env = node.env();
        let settings = Settings { advertise: node.addr.clone(), raft: self.raft.clone(), ..Settings::default() };
        let peers = Peers::new(env.dial.clone(), self.map.clone());
        let groups =
            Groups::open(&env, &settings, &node.identity, self.map.clone(), peers).await.expect("log and records open");
        let router = link::server()
            .add_service(RaftService::new(groups.clone()).server())
            .add_service(MetaService::new(groups.clone()).server());
        let (stop, stopped) = oneshot::channel::<()>();
        let server = tokio::spawn(async move {
            let stopped = async move { drop(stopped.await) };
            router.serve_with_incoming_shutdown(link::incoming(accept), stopped).await.expect("serves until the end");
        });
        node.running = Some(Running { groups, stop, server });
        self.publish_map();
    }

    /// Publishes a cluster map with the current state of all nodes.
    pub(super) fn publish_map(&self) {
        let nodes = self.nodes.iter().map(|node| Node {
            id: node.identity.node,
            incarnation: node.identity.incarnation,
            addr: node.addr.clone(),
            meta: true,
            chunk: false,
            lost_logs: node.running.as_ref().map_or(0, |running| running.groups.lost_logs()),
            ..Node::default()
        });
        let version = self.map.get().version + 1;
        self.map.offer(ClusterMap { version, site: SiteId(1), nodes: nodes.collect(), ..ClusterMap::default() });
    }

    /// Publishes the given cluster map.
    pub(super) fn publish(&self, map: ClusterMap) {
        let version = map.version.max(self.map.get().version + 1);
        self.map.offer(ClusterMap { version, ..map });
    }

    /// Stops a node.
    pub(super) async fn stop(&mut self, at: usize) {
        let running = self.nodes[at].running.take().expect("the node runs");
        drop(running.stop);
        running.groups.shutdown().await;
        let closed = tokio::time::timeout(TIMEOUT, running.server).await;
        closed.expect("all streams end with their group").expect("serves until the end");
    }

    /// Stops a node and wipes its data directory, giving it a new incarnation.
    pub(super) async fn wipe(&mut self, at: usize) {
        self.stop(at).await;
        let node = &mut self.nodes[at];
        node.disk = MemDisk::new();
        node.stores = TestStores::default();
        node.identity.incarnation.0 += 1;
    }

    pub(super) fn groups(&self, at: usize) -> &Arc<Groups> {
        &self.nodes[at].running.as_ref().expect("the node runs").groups
    }

    pub(super) fn group(&self, at: usize) -> Arc<Group> {
        self.groups(at).group(GROUP).expect("the node holds the group")
    }

    pub(super) fn replica(&self, at: usize) -> ReplicaId {
        self.groups(at).me()
    }

    pub(super) fn addr(&self, at: usize) -> String {
        self.nodes[at].addr.clone()
    }

    fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].running.is_some())
    }

    /// Waits for a leader and returns its index.
    pub(super) async fn leader(&self) -> usize {
        eventually("a leader", || async {
            self.running().find(|at| self.groups(*at).group(GROUP).is_some_and(|group| group.leading()))
        })
        .await
    }

    /// Reconciles the group's membership until it is `wanted`.
    pub(super) async fn members(&self, wanted: &[usize]) {
        let wanted: Vec<ReplicaId> = wanted.iter().map(|at| self.replica(*at)).collect();
        eventually("the membership to converge", || async {
            let leader = self.leader().await;
            let settled = self.group(leader).reconcile_members(&wanted).await;
            settled.is_ok_and(|settled| settled).then_some(())
        })
        .await;
    }

    /// Allocates `count` client ids from the group's counter, retrying on the current leader until it succeeds.
    pub(super) async fn take(&self, count: u32) -> u64 {
        eventually("a proposal to be answered", || async {
            let group = self.group(self.leader().await);
            take(&group, count).await.ok()
        })
        .await
    }

    /// Creates a volume record, retrying on the current leader until it succeeds.
    pub(super) async fn create_volume(&self, name: &str, token: u64) {
        let command = SiteCommand::CreateVolume { name: name.into(), replication: 1, token, tenant: TenantId(0) };
        eventually("a volume to be created", || async {
            let group = self.group(self.leader().await);
            group.propose(None, Command::Site(command.clone())).await.ok()
        })
        .await;
    }

    /// Settles, and waits until all running nodes have purged their logs.
    pub(super) async fn settle_and_purge(&self) {
        self.settle().await;
        eventually("the logs to be purged", || async {
            let mut all = self.running().map(|at| self.group(at).status());
            all.all(|status| status.purged > 0).then_some(())
        })
        .await;
    }

    /// Waits until all running nodes have applied the same entries, and compares their records.
    pub(super) async fn settle(&self) {
        eventually("all replicas to be equal", || async {
            let leader = self.group(self.leader().await);
            let last = leader.status().last_log;
            let all: Vec<usize> = self.running().collect();
            let applied = |at: &usize| self.groups(*at).group(GROUP).map(|group| group.status().applied);
            all.iter().all(|at| applied(at) == Some(last)).then_some(())
        })
        .await;
        let first = self.nodes[self.leader().await].stores.records(GROUP);
        for at in self.running() {
            assert_eq!(self.nodes[at].stores.records(GROUP), first, "node {} differs", at + 1);
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &self.nodes {
            if let Some(running) = &node.running {
                running.server.abort();
            }
        }
    }
}

/// Allocates client ids from a group's counter.
pub(super) async fn take(group: &Group, count: u32) -> Result<u64, Refusal> {
    match group.propose(None, Command::Site(SiteCommand::ClientIds { count })).await? {
        Outcome::Site(SiteOutcome::ClientIds { first, .. }) => Ok(first),
        other => panic!("unexpected outcome: {other:?}"),
    }
}

/// Polls `attempt` until it returns a value.
pub(super) async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, mut attempt: impl FnMut() -> F) -> T {
    let work = async {
        loop {
            if let Some(found) = attempt().await {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    match tokio::time::timeout(TIMEOUT, work).await {
        Ok(found) => found,
        Err(_) => panic!("timed out waiting for {what}"),
    }
}

/// A disk in memory holds each segment twice, so they are small.
pub(super) fn quick() -> RaftSettings {
    RaftSettings { segment_mib: 8, ..RaftSettings::default() }
}
