//! The client's routing state: the cached cluster map, group leaders, and recently failed nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::{ClientId, GroupId, NodeId, PgId, SpaceId};
use weft_core::refusal::Refusal;
use weft_core::site::plan::WriteWeights;
use weft_core::site::{ClusterMap, MapIndex, Node, NodeStatus, Pg};

use crate::client::Shared;
use crate::error::{Error, Result};
use crate::retry::Retry;
use crate::servers::Call;

/// How long a node that failed is tried last.
const FAILURE_PENALTY: Duration = Duration::from_secs(5);

/// Cached routing state. Any of it may be stale; server errors trigger a refresh.
#[derive(Default)]
pub(crate) struct Topology {
    map: Mutex<Arc<MapIndex>>,
    write_weights: Mutex<Arc<WriteWeights>>,
    leaders: Mutex<BTreeMap<GroupId, NodeId>>,
    failed: Mutex<BTreeMap<NodeId, Instant>>,
    refreshing: tokio::sync::Mutex<()>,
    /// When the last successful map request was sent.
    refreshed: Mutex<Option<Instant>>,
    turn: AtomicU64,
    rounds: AtomicU64,
}

impl Topology {
    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.map.lock().map().clone()
    }

    pub(crate) fn index(&self) -> Arc<MapIndex> {
        self.map.lock().clone()
    }

    pub(crate) fn write_weights(&self) -> Arc<WriteWeights> {
        self.write_weights.lock().clone()
    }

    pub(crate) fn set_write_weights(&self, weights: WriteWeights) {
        *self.write_weights.lock() = Arc::new(weights);
    }

    /// Caches a map if it is newer than the current one.
    pub(crate) fn offer(&self, map: ClusterMap) {
        let mut held = self.map.lock();
        if map.version > held.version {
            *held = Arc::new(MapIndex::new(map));
        }
    }

    /// Whether the map was validated against a node within the given time.
    pub(crate) fn is_fresh(&self, within: Duration) -> bool {
        self.refreshed.lock().is_some_and(|at| at.elapsed() <= within)
    }

    pub(crate) fn node(&self, id: NodeId) -> Option<Node> {
        self.map().node(id).cloned()
    }

    pub(crate) fn pg(&self, id: PgId) -> Option<Pg> {
        self.map().pg(id).cloned()
    }

    /// The metadata group that owns a space.
    pub(crate) fn group_of(&self, space: SpaceId) -> Option<GroupId> {
        self.index().volumes_of(space).next().map(|volume| volume.group)
    }

    /// The current replication factor of a space.
    pub(crate) fn replication_of(&self, space: SpaceId) -> Option<u8> {
        self.index().volumes_of(space).find(|volume| !volume.deleting).map(|volume| volume.replication)
    }

    pub(crate) fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.leaders.lock().get(&group).copied()
    }

    pub(crate) fn set_leader(&self, group: GroupId, node: NodeId) {
        self.leaders.lock().insert(group, node);
    }

    /// Clears the cached leader of a group, if it is `node`.
    pub(crate) fn drop_leader(&self, group: GroupId, node: NodeId) {
        let mut leaders = self.leaders.lock();
        if leaders.get(&group) == Some(&node) {
            leaders.remove(&group);
        }
    }

    /// Marks a node as unresponsive, so that others are tried first for a while.
    pub(crate) fn mark_failed(&self, node: NodeId) {
        self.failed.lock().insert(node, Instant::now());
    }

    pub(crate) fn clear_failed(&self, node: NodeId) {
        self.failed.lock().remove(&node);
    }

    /// Whether a node is neither marked down nor recently unresponsive.
    pub(crate) fn appears_up(&self, node: &Node) -> bool {
        node.status != NodeStatus::Away && !self.failed_recently(node.id)
    }

    pub(crate) fn failed_recently(&self, node: NodeId) -> bool {
        self.failed.lock().get(&node).is_some_and(|at| at.elapsed() < FAILURE_PENALTY)
    }

    /// The nodes that the map assigns replicas of a group to.
    pub(crate) fn replicas(&self, group: GroupId) -> Vec<NodeId> {
        let map = self.map();
        let group = map.group(group);
        group.map(|group| group.replicas.iter().map(|replica| replica.node).collect()).unwrap_or_default()
    }

    /// Node addresses in the order to try them: nodes that appear to be up first, seed addresses last. The starting
    /// point rotates with each call.
    pub(crate) fn addrs(&self, given: &[String]) -> Vec<String> {
        let map = self.map();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) as usize;

        let mut nodes: Vec<&Node> = map.nodes.iter().collect();
        if !nodes.is_empty() {
            let by = turn % nodes.len();
            nodes.rotate_left(by);
        }
        nodes.sort_by_key(|node| !self.appears_up(node));

        let mut addrs: Vec<String> = nodes.into_iter().map(|node| node.addr.clone()).collect();
        for at in 0..given.len() {
            let addr = &given[(at + turn) % given.len()];
            if !addrs.contains(addr) {
                addrs.push(addr.clone());
            }
        }
        addrs
    }
}

impl Shared {
    /// The envelope for a call outside any session.
    pub(crate) fn plain_call(&self, wait: Duration) -> Call {
        Call {
            client: ClientId(self.client_id.load(Ordering::Relaxed)),
            cred: Cred::root(),
            map_version: self.topology.map().version,
            wait,
            ..Call::default()
        }
    }

    /// Asks each node in turn for a newer map until one replies. Concurrent callers share one round.
    pub(crate) fn refresh(&self) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            let round = self.topology.rounds.load(Ordering::Relaxed);
            let _alone = self.topology.refreshing.lock().await;
            if self.topology.rounds.load(Ordering::Relaxed) != round {
                return Ok(());
            }

            let mut last = Refusal::Unknown { why: "no node address is known".into() };
            for addr in self.topology.addrs(&self.options.addrs) {
                let have = self.topology.map().version;
                let digest = self.topology.write_weights().digest();
                let ask = || self.servers.map(&addr, self.plain_call(self.options.attempt), have, digest);

                let asked = Instant::now();
                match self.with_reload(ask).await {
                    Ok(update) => {
                        if let Some(weights) = update.weights {
                            self.topology.set_write_weights(weights);
                        }
                        if let Some(map) = update.map {
                            self.topology.offer(map);
                        }
                        *self.topology.refreshed.lock() = Some(asked);
                        self.topology.rounds.fetch_add(1, Ordering::Relaxed);
                        return Ok(());
                    }
                    Err(refusal) => last = refusal,
                }
            }
            Err(last)
        })
    }

    /// Like `refresh`, retrying until the deadline.
    pub(crate) async fn refresh_with_retry(&self) -> Result<()> {
        let mut retry = Retry::new(&self.options);
        loop {
            self.open()?;
            match self.refresh().await {
                Ok(()) => return Ok(()),
                Err(refusal @ (Refusal::WrongVersion { .. } | Refusal::NotTrusted { .. })) => {
                    return Err(Error::Refused(refusal));
                }
                Err(refusal) => retry.pause(&*self.parts.dice, Duration::ZERO, &refusal.to_string()).await?,
            }
        }
    }
}
