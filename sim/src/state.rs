//! The state of a node that survives crashes: its disk, its simulated databases, and its machine's clock.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::mpsc;
use weft_core::ids::{GroupId, NodeId};
use weft_core::site::ClusterMap;
use weft_core::time::Timestamp;
use weft_node::chunk::ChunkServer;
use weft_node::env::Clock;
use weft_node::meta::{GroupStatus, Groups};
use weft_node::node::Node;
use weft_node::records::memory::MemoryRecords;
use weft_node::trust::token::JoinToken;

use crate::det;
use crate::disk::{Behaviour, SimDisk};
use crate::index::{Damage, SimIndexes};
use crate::records::Rot;
use crate::{trust, world};

/// A node's persistent state. Clones share it.
#[derive(Clone)]
pub struct NodeState {
    /// Its files.
    pub disk: SimDisk,
    /// Its record stores.
    pub records: MemoryRecords,
    pub(crate) rot: Rot,
    /// Its chunk index.
    pub indexes: SimIndexes,
    /// Its wall clock.
    pub clock: SimClock,
    /// Whether the node has been wiped: it then joins, even if it initialised the cluster.
    pub joins: Arc<AtomicBool>,
    /// Its join token, once issued, in a cluster with TLS.
    pub token: Arc<Mutex<Option<JoinToken>>>,
    /// Record stores rolled back by crashes.
    pub stale_records: Arc<AtomicU64>,
    /// Restarts after the node exited by itself.
    pub restarts: Arc<AtomicU64>,
    /// Leadership transfers that it made.
    pub handed_over: Arc<AtomicU64>,
    /// Drain orders that it committed as leader of the system group.
    pub drains: Arc<AtomicU64>,
    /// Whether it has ever returned to a copy.
    pub was_restored: Arc<AtomicBool>,
    running: Arc<Mutex<Option<Running>>>,
}

/// A copy of a node's data directory.
pub struct DataCopy(NodeState);

/// The harness's handles to a running node.
struct Running {
    orders: mpsc::UnboundedSender<Order>,
    groups: Weak<Groups>,
    chunks: Weak<ChunkServer>,
}

/// A command from the harness to a running node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Transfer leadership of a group, if the node leads it.
    TransferLeader {
        /// The group.
        group: GroupId,
        /// The new leader.
        to: NodeId,
    },
    /// Start or cancel a drain, if the node leads the system group.
    Drain {
        /// The node to drain.
        node: NodeId,
        /// True to start, false to cancel.
        on: bool,
    },
}

impl Default for NodeState {
    fn default() -> Self {
        NodeState::new(SimDisk::new(0, Behaviour::default()))
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl NodeState {
    /// A fresh machine with this disk.
    pub fn new(disk: SimDisk) -> NodeState {
        NodeState {
            disk,
            records: MemoryRecords::new(),
            rot: Rot::default(),
            indexes: SimIndexes::default(),
            clock: SimClock::default(),
            joins: Arc::default(),
            token: Arc::default(),
            stale_records: Arc::default(),
            restarts: Arc::default(),
            handed_over: Arc::default(),
            drains: Arc::default(),
            was_restored: Arc::default(),
            running: Arc::default(),
        }
    }

    /// Simulates a power loss: unflushed writes are lost or torn, record stores roll back to some batch since their
    /// last persist, and the chunk index rolls back or is damaged. Call while the node is down.
    pub fn crash(&self, rng: &mut SmallRng) -> Damage {
        self.disk.crash();
        self.stale_records.fetch_add(self.records.crash(rng.random()), Ordering::Relaxed);
        self.indexes.crash(rng)
    }

    /// Erases the data directory. Call while the node is down.
    pub fn wipe(&self) {
        self.disk.wipe();
        self.records.clear();
        self.indexes.clear();
        self.joins.store(true, Ordering::Relaxed);
        // A join token is valid for one data directory.
        *locked(&self.token) = None;
    }

    /// Copies the data directory in one instant.
    pub fn copy(&self) -> DataCopy {
        let copy = NodeState::default();
        copy.copy_from(self);
        DataCopy(copy)
    }

    /// Puts a copy back. Call while the node is down.
    pub fn restore(&self, copy: &DataCopy) {
        self.copy_from(&copy.0);
        self.was_restored.store(true, Ordering::Relaxed);
    }

    fn copy_from(&self, other: &NodeState) {
        self.disk.copy_from(&other.disk);
        self.records.copy_from(&other.records);
        self.indexes.copy_from(&other.indexes);
    }

    /// The node's join token. Cached, so that a retry after a lost reply uses the same one.
    ///
    /// # Errors
    /// The cluster is not reachable yet.
    pub async fn join_token(&self) -> Result<Option<JoinToken>, weft_client::Error> {
        let known = locked(&self.token).clone();
        if known.is_some() {
            return Ok(known);
        }
        let token = trust::token().await?;
        locked(&self.token).clone_from(&token);
        Ok(token)
    }

    /// Registers a started node, and returns its channel of orders.
    pub fn listen(&self, node: &Node) -> mpsc::UnboundedReceiver<Order> {
        let (orders, receiver) = mpsc::unbounded_channel();
        let groups = node.groups().map(Arc::downgrade).unwrap_or_default();
        let chunks = node.chunk().map(Arc::downgrade).unwrap_or_default();
        *locked(&self.running) = Some(Running { orders, groups, chunks });
        receiver
    }

    /// Sends an order to the node. Returns false if it is not running.
    pub fn order(&self, order: Order) -> bool {
        locked(&self.running).as_ref().is_some_and(|running| running.orders.send(order).is_ok())
    }

    /// The node's status of a group, if it is running and holds a replica.
    pub fn group(&self, group: GroupId) -> Option<GroupStatus> {
        let groups = locked(&self.running).as_ref()?.groups.upgrade()?;
        Some(groups.group(group)?.status())
    }

    /// The node's chunk server, if it runs and has one.
    pub fn chunks(&self) -> Option<Arc<ChunkServer>> {
        locked(&self.running).as_ref()?.chunks.upgrade()
    }

    /// The cluster map in the node's records; empty if it holds none.
    pub fn map(&self) -> ClusterMap {
        let store = self.records.group(GroupId::SYSTEM);
        store.and_then(|store| weft_core::site::map(&*store).ok()).unwrap_or_default()
    }
}

/// A simulated machine's wall clock: simulated time plus an offset that may jump. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct SimClock(Arc<AtomicI64>);

impl SimClock {
    /// Sets the offset in nanoseconds.
    pub fn set_ahead(&self, nanos: i64) {
        self.0.store(nanos, Ordering::Relaxed);
    }
}

impl Clock for SimClock {
    fn now(&self) -> Timestamp {
        let nanos = det::EPOCH_S * 1_000_000_000 + world::now().as_nanos() as u64;
        Timestamp::from_nanos(nanos.saturating_add_signed(self.0.load(Ordering::Relaxed)))
    }
}

impl weft_client::env::Clock for SimClock {
    fn now(&self) -> Timestamp {
        Clock::now(self)
    }
}
