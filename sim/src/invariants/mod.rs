//! The invariants, one per file. Each checks the results that clients observed, the cluster's stored state, or both.
//!
//! | guarantee | checked by |
//! |---|---|
//! | acknowledged data reads back unchanged, during and after the faults | `readable` |
//! | close-to-open consistency; no torn reads | `register`, and `workload/shared.rs`, where clients read each other's files |
//! | the namespace is linearizable | `namespace`, using the checker in `linearizable` |
//! | a retried mutation is applied exactly once | `namespace` and `readable`: an exchange of two names applied twice cancels out; the state machine simulation counts each request (`small/group/sessions.rs`) |
//! | a deposed leader serves no stale reads | `stale`; also `namespace` and `register`, whose histories include read-only clients |
//! | service recovers within a bounded simulated time after the faults stop | `liveness` |
//! | placement groups return to full replication | `placement` |
//! | replicas are byte-equal at the same applied id | `replicas` |
//! | referenced chunks are durable on enough replicas, so none was deleted | `copies` |
//! | no freed chunk is referenced; counts equal a full recount | `counts` |
//! | unreferenced chunks are deleted | `garbage` |
//! | no id names two things | `ids`, in the drills |
//! | a cluster that says it survives the loss of a host does | `drill/hosts.rs` |
//! | only a reverted node is reported as one | `reverts` |
//! | a deep fsck is clean | `fsck` |
//! | concurrent appends are atomic and ordered; no update under a lock is lost; a dead client's locks are released | `appends` and `workload/locked.rs` |
//! | a snapshot is immutable and point-in-time; a new clone and a rolled-back volume match it | `snapshots` |
//! | a diff transforms the old state into the new one | `diffs`, in the state machine simulation; `workload/snapshots.rs`, for a clone and its origin |
//! | mirrors match a snapshot of their source, never go backwards, and converge; promote and reverse lose no data | `mirrors` |
//! | a referenced chunk whose replicas may be deleted has its object; no object outlives its chunk | `locators` |

pub mod appends;
pub mod copies;
pub mod counts;
pub mod diffs;
pub mod fsck;
pub mod garbage;
pub mod ids;
pub mod linearizable;
pub mod liveness;
pub mod locators;
pub mod mirrors;
pub mod namespace;
pub mod placement;
pub mod readable;
pub mod register;
pub mod replicas;
pub mod reverts;
pub mod snapshots;
pub mod stale;

use std::sync::Arc;

use weft_core::ids::{GroupId, ReplicaId};
use weft_core::site::ClusterMap;
use weft_node::records::RecordStore;

use crate::site::node_at;
use crate::state::NodeState;

/// The newest cluster map on any node.
fn map(nodes: &[NodeState]) -> ClusterMap {
    nodes.iter().map(NodeState::map).max_by_key(|map| map.version).unwrap_or_default()
}

/// The harness's index of the node that holds a metadata replica, if the cluster map lists it.
fn at(map: &ClusterMap, replica: ReplicaId) -> Option<usize> {
    node_at(&map.nodes.iter().find(|node| node.meta_replica() == replica)?.addr)
}

/// A group's records on a current member. Former members have stale records.
fn records(nodes: &[NodeState], map: &ClusterMap, group: GroupId) -> Option<Arc<dyn RecordStore>> {
    let members = map.groups.iter().filter(|record| record.id == group).flat_map(|record| &record.replicas);
    members.filter_map(|replica| at(map, *replica)).find_map(|node| nodes[node].records.group(group))
}
