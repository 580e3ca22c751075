//! Transfers the leadership of a metadata group to the replica that the cluster map prefers, or away from a node that
//! holds back writes because its heartbeats are not answered.
//!
//! A transfer interrupts the group for one round of votes, and a failed one for an election timeout. So the successor
//! must have been responsive for a while, and attempts that do not last are retried with exponential backoff.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{GroupId, NodeId, ReplicaId};
use weft_core::level::FeatureLevel;
use weft_core::site::{ClusterMap, NodeStatus};

use crate::meta::Group;

/// How long a successor must be ready before the first attempt.
const MIN_WAIT: Duration = Duration::from_secs(3);
const MAX_WAIT: Duration = Duration::from_secs(600);

/// The timing of one group's transfers from this node.
#[derive(Default)]
pub(super) struct Transfers {
    ready_since: Option<(NodeId, Instant)>,
    /// The last attempt, and the wait before it.
    last: Option<(Instant, Duration)>,
}

impl Transfers {
    /// Notes which successor is ready now, and returns it if a transfer is due.
    pub(super) fn due(&mut self, successor: Option<NodeId>, now: Instant) -> Option<NodeId> {
        let kept = self.ready_since.filter(|(node, _)| Some(*node) == successor);
        self.ready_since = kept.or(successor.map(|node| (node, now)));
        let (node, since) = self.ready_since?;
        let wait = match self.last {
            Some((at, wait)) if since < at + wait.max(4 * MIN_WAIT) => (2 * wait).min(MAX_WAIT),
            _ => MIN_WAIT,
        };
        if now < since + wait {
            return None;
        }
        *self = Transfers { ready_since: None, last: Some((now, wait)) };
        Some(node)
    }
}

/// The node that should lead a group instead of this one, if it could take over now. `has_lease` tells whether this
/// node's heartbeats are answered.
pub(super) fn successor(group: &Group, map: &ClusterMap, own: NodeId, has_lease: bool) -> Option<NodeId> {
    let has_bad_disk = map.node(own).is_some_and(|node| node.status == NodeStatus::Failed);
    if (group.id() == GroupId::SYSTEM && !has_bad_disk) || group.cluster_level() < FeatureLevel::SCALE {
        return None;
    }

    let is_cut_off = !has_lease && group.leading() && group.holds_writes() == Ok(true);
    if !is_cut_off && !has_bad_disk && group.consensus().is_sending_snapshot() {
        return None;
    }

    let candidates = candidates(map, &map.group(group.id())?.replicas, is_cut_off || has_bad_disk);
    candidates.into_iter().find(|replica| group.consensus().can_take_over(*replica)).map(|replica| replica.node)
}

/// The preferred leader, if it is able. A leader that is cut off from that of the system group keeps its quorum, but
/// accepts no writes, and one with a bad disk delays them. For these (`is_unfit`), any replica is better.
fn candidates(map: &ClusterMap, replicas: &[ReplicaId], is_unfit: bool) -> Vec<ReplicaId> {
    let is_able = |replica: &ReplicaId| {
        let node = map.node(replica.node);
        node.is_some_and(|node| matches!(node.status, NodeStatus::Up | NodeStatus::Full) && !node.draining)
    };
    let count = if is_unfit { replicas.len() } else { 1 };
    replicas.iter().copied().take(count).filter(is_able).collect()
}

#[cfg(test)]
mod tests {
    use weft_core::site::Node;

    use super::*;

    const NODE: Option<NodeId> = Some(NodeId(2));

    /// The seconds at which a transfer is due, if the successor is ready at those for which `ready` holds.
    fn attempts(until: u64, ready: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut transfers = Transfers::default();
        let start = Instant::now();
        let due = |at: &u64| transfers.due(NODE.filter(|_| ready(*at)), start + Duration::from_secs(*at)).is_some();
        (0..until).filter(due).collect()
    }

    #[test]
    fn a_leader_that_is_cut_off_yields_to_any_able_replica() {
        let mut nodes: Vec<Node> = (1..=3).map(|id| Node { id: NodeId(id), ..Node::default() }).collect();
        nodes[1].status = NodeStatus::Away;
        let replicas: Vec<ReplicaId> = nodes.iter().map(Node::replica).collect();
        let map = ClusterMap { nodes, ..ClusterMap::default() };

        assert_eq!(candidates(&map, &replicas, false), [replicas[0]]);
        assert_eq!(candidates(&map, &replicas, true), [replicas[0], replicas[2]]);
    }

    #[test]
    fn a_successor_must_be_ready_without_a_gap() {
        assert_eq!(attempts(9, |at| at != 2), [6]);
    }

    #[test]
    fn failed_transfers_back_off_until_one_lasts() {
        assert_eq!(attempts(110, |at| !(49..100).contains(&at)), [3, 10, 23, 48, 103]);
    }
}
