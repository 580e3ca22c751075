//! Transfers the leadership of a metadata group to the replica that the cluster map prefers.
//!
//! A transfer interrupts the group for one round of votes, and a failed one for an election timeout. So the successor
//! must have been responsive for a while, and attempts that do not last are retried with exponential backoff.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{GroupId, NodeId};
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

/// The preferred leader of a group that this node leads, if it is another node and could take over now.
pub(super) fn successor(group: &Group, map: &ClusterMap) -> Option<NodeId> {
    if group.id() == GroupId::SYSTEM || group.cluster_level() < FeatureLevel::SCALE {
        return None;
    }
    let preferred = *map.group(group.id())?.replicas.first()?;
    let node = map.node(preferred.node)?;
    let able = matches!(node.status, NodeStatus::Up | NodeStatus::Full) && !node.draining;
    (able && group.consensus().can_take_over(preferred)).then_some(node.id)
}

#[cfg(test)]
mod tests {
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
    fn a_successor_must_be_ready_without_a_gap() {
        assert_eq!(attempts(9, |at| at != 2), [6]);
    }

    #[test]
    fn failed_transfers_back_off_until_one_lasts() {
        assert_eq!(attempts(110, |at| !(49..100).contains(&at)), [3, 10, 23, 48, 103]);
    }
}
