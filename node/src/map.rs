//! The latest cluster map that this node has seen, shared by the whole process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use crate::deprecated::map::*;
use parking_lot::Mutex;
use tokio::sync::watch;
use weft_core::ids::{NodeId, PgId, ReplicaId};
use weft_core::site::plan::WriteWeights;
use weft_core::site::{ClusterMap, MapIndex, Node, Pg};
use weft_proto::pb;

/// Holds the latest cluster map. Clones share it.
#[derive(Clone, Default)]
pub struct SharedMap {
    latest: Arc<watch::Sender<Arc<ClusterMap>>>,
    index: Arc<Mutex<Arc<MapIndex>>>,
    moved: Arc<Mutex<BTreeMap<NodeId, Moved>>>,
    write_weights: Arc<Mutex<Arc<WriteWeights>>>,
    recoveries: Arc<AtomicU64>,
}

/// An address change reported by the node itself. The map changes only by a commit, which needs a quorum whose members
/// can already reach each other.
struct Moved {
    from: String,
    to: String,
}

impl SharedMap {
    /// The latest map; version 0 until the first is seen.
    pub fn get(&self) -> Arc<ClusterMap> {
        self.latest.borrow().clone()
    }

    /// The latest map with its indexes.
    pub(crate) fn index(&self) -> Arc<MapIndex> {
        self.index.lock().clone()
    }

    /// Stores a map if it is newer than the current one.
    pub fn offer(&self, map: ClusterMap) {
        self.latest.send_if_modified(|held| {
            let newer = map.version > held.version;
            if newer {
                let index = Arc::new(MapIndex::new(map));
                *held = index.map().clone();
                *self.index.lock() = index;
            }
            newer
        });
    }

    /// The latest advice of the system group's leader to writers.
    pub(crate) fn write_weights(&self) -> Arc<WriteWeights> {
        self.write_weights.lock().clone()
    }

    pub(crate) fn set_write_weights(&self, weights: WriteWeights) {
        *self.write_weights.lock() = Arc::new(weights);
    }

    /// The write weights for a caller that has asked for them with the digest of others.
    pub(crate) fn other_weights(&self, have: Option<u64>) -> Option<pb::WriteWeights> {
        let weights = self.write_weights();
        (weights.digest() != have?).then(|| weights.as_ref().into())
    }

    /// Changes when a chunk server has started, and may have lost chunks. 0 if none has.
    pub(crate) fn recoveries(&self) -> u64 {
        self.recoveries.load(Ordering::Relaxed)
    }

    pub(crate) fn set_recoveries(&self, recoveries: u64) {
        self.recoveries.store(recoveries, Ordering::Relaxed);
    }

    /// Subscribes to map updates.
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.latest.subscribe()
    }

    /// Waits up to `within` for a map that satisfies `wanted`. Returns whether one arrived.
    pub async fn watch_until(&self, within: Duration, wanted: impl FnMut(&ClusterMap) -> bool) -> bool {
        let mut wanted = wanted;
        let mut maps = self.watch();
        let came = tokio::time::timeout(within, maps.wait_for(|map| wanted(map))).await;
        matches!(came, Ok(Ok(_)))
    }

    /// A node's record.
    pub fn node(&self, id: NodeId) -> Option<Node> {
        self.get().node(id).cloned()
    }

    /// Records that a node reported its address as `addr`. This overrides the map until the map changes that node's
    /// address.
    pub(crate) fn note_address(&self, replica: ReplicaId, addr: &str) {
        let Some(node) = self.node(replica.node).filter(|node| node.replica() == replica) else { return };
        let mut moved = self.moved.lock();
        match node.addr == addr {
            true => moved.remove(&node.id),
            false => moved.insert(node.id, Moved { from: node.addr, to: addr.to_string() }),
        };
    }

    /// The current address of a node that is recorded at `addr`.
    pub(crate) fn locate(&self, id: NodeId, addr: &str) -> String {
        self.moved.lock().get(&id).filter(|moved| moved.from == addr).map_or(addr, |moved| &moved.to).to_string()
    }

    /// A placement group's record.
    pub fn pg(&self, id: PgId) -> Option<Pg> {
        self.get().pg(id).cloned()
    }
}
