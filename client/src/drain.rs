//! Whether a node that is being drained is safe to stop.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Serialize;
use weft_core::ids::NodeId;
use weft_core::refusal::Refusal;
use weft_core::site::plan::drain::{Remaining, remaining, shortages};
use weft_core::site::{ClusterMap, MemberState, Node, NodeStatus};

use crate::client::Client;
use crate::error::Result;
use crate::stall::{LONG_GRACE, StallTimer, stalled};
use crate::status::NodeReport;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The progress of a drain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct DrainStatus {
    /// The node's id.
    pub node: u32,
    /// False if the drain was cancelled, or never started.
    pub draining: bool,
    /// Whether the node can be removed without losing a replica.
    pub safe: bool,
    /// Placement groups of which it is a member.
    pub pgs: usize,
    /// Of these, the ones being migrated.
    pub moving: usize,
    /// Bytes of its chunks in them; `None` if it is unreachable.
    pub bytes: Option<u64>,
    /// Metadata groups of which it has a replica, according to the cluster map or the group's leader.
    pub groups: Vec<u32>,
    /// Reasons why the drain cannot progress.
    pub stalls: Vec<String>,
}

impl Client {
    /// What remains on a node, according to the cluster map and the nodes' reports.
    ///
    /// # Errors
    /// The node does not exist, or no node replied within the deadline.
    pub async fn drain_status(&self, node: NodeId) -> Result<DrainStatus> {
        let map = self.refresh_map().await?;
        let Some(record) = map.nodes.iter().find(|known| known.id == node) else {
            return Err(Refusal::Invalid { why: format!("node {node} is not in the cluster") }.into());
        };
        Ok(DrainStatus::new(&map, record, &self.node_reports(&map).await))
    }

    /// Waits until a node is safe to stop and remove, or is not draining; the result says which. `progress` sees each
    /// status before that.
    ///
    /// # Errors
    /// As [`Client::drain_status`]. [`crate::Reason::Stalled`] if the cluster has too few other nodes with free space,
    /// even counting those that are down, and none joins for two minutes. The drain then goes on once it has enough.
    pub async fn wait_for_drain(&self, node: NodeId, mut progress: impl FnMut(&DrainStatus)) -> Result<DrainStatus> {
        let mut was_safe = false;
        let mut timer = StallTimer::default();
        loop {
            // A placement that was planned before the drain began may be applied just after it, so one poll is not enough.
            let status = self.drain_status(node).await?;
            if (status.safe && was_safe) || !status.draining {
                return Ok(status);
            }

            was_safe = status.safe;
            progress(&status);

            let shortage = shortage(&self.cluster_map(), node);
            let lasted = timer.observe(shortage.is_some());
            if let Some(why) = shortage
                && lasted >= LONG_GRACE
            {
                return Err(stalled(format!("{why}. Add nodes or free space, or run `weft node undrain {node}`")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl DrainStatus {
    /// Removal is safe only once every group's leader confirms that the node is not a member.
    pub fn new(map: &ClusterMap, node: &Node, reports: &BTreeMap<NodeId, NodeReport>) -> DrainStatus {
        let Remaining { pgs, moving, groups, mut stalls } = remaining(map, node.id);
        let mut groups: Vec<u32> = groups.iter().map(|group| group.0).collect();
        for group in &map.groups {
            let replicas = reports.values().flat_map(|report| &report.groups).filter(|of| of.group == group.id);
            match replicas.filter(|of| of.leader).max_by_key(|of| of.term) {
                Some(leader) if leader.voters.contains(&node.id) || leader.learners.contains(&node.id) => {
                    groups.push(group.id.0);
                }
                Some(_) => {}
                None => {
                    groups.push(group.id.0);
                    stalls.push(format!("metadata group {} has no leader that is reachable", group.id));
                }
            }
        }
        groups.sort_unstable();
        groups.dedup();

        stalls.extend(unreachable_replicas(map, node.id));
        let safe = node.draining && pgs == 0 && groups.is_empty();
        let bytes = reports.get(&node.id).map(|report| report.member_bytes);
        DrainStatus { node: node.id.0, draining: node.draining, safe, pgs, moving, bytes, groups, stalls }
    }
}

/// Describes a lack of nodes for a drain. A node that is down may be restarting, so it counts as up.
fn shortage(map: &ClusterMap, id: NodeId) -> Option<String> {
    let mut map = map.clone();
    for node in map.nodes.iter_mut().filter(|node| node.status == NodeStatus::Away) {
        node.status = NodeStatus::Up;
    }

    let found = shortages(&map, id);
    (!found.is_empty()).then(|| found.join("; "))
}

/// Describes the node's placement groups that cannot be copied because all their serving members are down.
fn unreachable_replicas(map: &ClusterMap, id: NodeId) -> Option<String> {
    let is_away = |id: NodeId| map.nodes.iter().any(|node| node.id == id && node.status == NodeStatus::Away);

    let mut pgs = 0;
    let mut away = BTreeSet::new();
    for pg in map.pgs.iter().filter(|pg| pg.members.iter().any(|member| member.replica.node == id)) {
        let serving = pg.members.iter().filter(|member| member.state == MemberState::Serving);
        let serving: Vec<NodeId> = serving.map(|member| member.replica.node).collect();
        if !serving.is_empty() && serving.iter().all(|node| is_away(*node)) {
            pgs += 1;
            away.extend(serving);
        }
    }

    let away: Vec<String> = away.iter().map(ToString::to_string).collect();
    (pgs > 0).then(|| {
        format!(
            "{pgs} placement groups have complete replicas only on nodes that are down: start node {}",
            away.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{GroupId, PgEpoch, PgId};
    use weft_core::site::{Group, Pg, PgMember};

    use super::*;
    use crate::status::GroupReport;

    type Reports = BTreeMap<NodeId, NodeReport>;

    /// Four nodes, the last one draining; a group led by node 1; one placement group.
    fn site(members: &[(u32, MemberState)], voters: &[u32]) -> (ClusterMap, Reports) {
        let node = |id| Node { id: NodeId(id), meta: true, chunk: true, draining: id == 4, ..Node::default() };
        let nodes: Vec<Node> = (1..=4).map(node).collect();
        let member = |(id, state): &(u32, MemberState)| PgMember { replica: node(*id).replica(), state: *state };
        let members = members.iter().map(member).collect();
        let map = ClusterMap {
            nodes: nodes.clone(),
            groups: vec![Group { id: GroupId(0), replicas: nodes[..3].iter().map(Node::replica).collect() }],
            pgs: vec![Pg { id: PgId(1), factor: 2, epoch: PgEpoch(1), members }],
            ..ClusterMap::default()
        };
        let voters = voters.iter().copied().map(NodeId).collect();
        let group = GroupReport { leader: true, term: 1, voters, ..GroupReport::default() };
        (map, [(NodeId(1), NodeReport { groups: vec![group], ..NodeReport::default() })].into())
    }

    #[test]
    fn only_a_lack_of_nodes_or_space_ends_the_wait_for_a_drain() {
        let is_short = |status: NodeStatus| {
            let (mut map, _) = site(&[(1, MemberState::Serving), (4, MemberState::Serving)], &[1, 2, 3]);
            map.nodes[1].chunk = false;
            map.nodes[2].status = status;
            shortage(&map, NodeId(4)).is_some()
        };
        assert_eq!([NodeStatus::Up, NodeStatus::Away].map(is_short), [false, false]);
        assert_eq!([NodeStatus::Full, NodeStatus::Failed].map(is_short), [true, true]);
    }

    #[test]
    fn removal_is_safe_only_when_the_node_holds_no_replica() {
        use MemberState::{Away, Leaving, Serving};
        let judged = |members: &[_], voters: &[u32]| {
            let (map, reports) = site(members, voters);
            DrainStatus::new(&map, &map.nodes[3], &reports)
        };
        let there = [(1, Serving), (2, Serving)];
        assert!(judged(&there, &[1, 2, 3]).safe);
        let leaving = judged(&[there[0], there[1], (4, Leaving)], &[1, 2, 3]);
        assert_eq!((leaving.safe, leaving.pgs, leaving.moving), (false, 1, 1));
        let votes = judged(&there, &[1, 2, 3, 4]);
        assert_eq!((votes.safe, votes.groups), (false, vec![0]), "the leader still lists it as a voter");
        let (map, _) = site(&there, &[]);
        let unknown = DrainStatus::new(&map, &map.nodes[3], &Reports::new());
        assert!(!unknown.safe && unknown.stalls[0].contains("no leader"), "{unknown:?}");
        let (mut map, reports) = site(&[(1, Away), (4, Serving)], &[1, 2, 3]);
        map.nodes[3].status = NodeStatus::Away;
        let dead = DrainStatus::new(&map, &map.nodes[3], &reports);
        assert!(
            !dead.safe && dead.stalls[0].contains("start node 4"),
            "its only complete replica cannot be copied: {dead:?}"
        );
        let (mut map, reports) = site(&there, &[1, 2, 3]);
        map.nodes[3].draining = false;
        assert!(
            !DrainStatus::new(&map, &map.nodes[3], &reports).safe,
            "a node that is not draining may receive data at any time"
        );
    }
}
