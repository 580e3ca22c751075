//! `/readyz`, which holds a rolling update until the next node may stop.
//!
//! After a start, a node is ready once every replica in the cluster has caught up. From then on only its own replicas
//! count, so that the survivors of a failure stay ready.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use weft_core::ids::{NodeId, ReplicaId};
use weft_core::site::{ClusterMap, Group, MemberState, NodeStatus};
use weft_proto::convert::Envelope;
use weft_proto::pb;

use super::heartbeat::NodeState;
use crate::http::Pages;
use crate::peers::{Peers, client};

/// A quorum of fewer voters survives no stop.
const SAFE_VOTERS: usize = 3;
/// The entries that a follower may lag behind. The reports are not of one instant.
const MAX_LAG: u64 = 2000;
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The replicas of each node that has answered, unless it is reverted.
type Reports = BTreeMap<NodeId, Vec<pb::GroupStatus>>;

/// The HTTP pages of a running node.
pub(crate) struct Probes {
    node: Arc<NodeState>,
    peers: Peers,
    /// Whether the cluster could have spared a node since this one started.
    was_redundant: AtomicBool,
}

impl Probes {
    pub(crate) fn new(node: Arc<NodeState>, peers: Peers) -> Probes {
        Probes { node, peers, was_redundant: AtomicBool::new(false) }
    }

    async fn reports(&self, map: &ClusterMap) -> Reports {
        let voters: BTreeSet<NodeId> =
            map.groups.iter().flat_map(|group| &group.replicas).map(|each| each.node).collect();
        let report = |node| async move {
            let mut site = client(self.peers.node(node).ok()?);
            let request = pb::NodeStatusRequest { envelope: Some(Envelope::default().to_wire()) };
            let reply = tokio::time::timeout(REPORT_TIMEOUT, site.node_status(request)).await.ok()?.ok()?;
            let pb::NodeStatusReply { groups, findings, .. } = reply.into_inner();
            findings.is_none_or(|found| !found.reverted).then_some((node, groups))
        };
        join_all(voters.into_iter().map(report)).await.into_iter().flatten().collect()
    }
}

impl Pages for Probes {
    fn metrics(&self) -> BoxFuture<'_, String> {
        self.node.metrics()
    }

    fn health(&self) -> Result<String, String> {
        self.node.health()
    }

    fn readiness(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async {
            self.health()?;
            // The map still lists its replicas as complete.
            if self.node.is_reverted() {
                return Err("this node has started from an older copy of its disk, and is catching up".into());
            }

            let map = self.node.map.get();
            check_own_chunks(&map, self.node.identity.replica())?;

            if !self.was_redundant.load(Ordering::Relaxed) {
                check_chunks(&map)?;
                let reports = self.reports(&map).await;
                map.groups.iter().try_for_each(|group| check_group(&map, group, &reports))?;

                // A cluster that is still forming is checked again.
                let is_redundant = map.groups.iter().all(|group| group.replicas.len() >= SAFE_VOTERS);
                self.was_redundant.fetch_or(is_redundant, Ordering::Relaxed);
            }
            Ok("ok".into())
        })
    }
}

fn check_own_chunks(map: &ClusterMap, own: ReplicaId) -> Result<(), String> {
    let members =
        map.pgs.iter().filter(|pg| pg.factor > 1).flat_map(|pg| &pg.members).filter(|member| member.replica == own);
    match members.filter(|member| matches!(member.state, MemberState::Away | MemberState::Behind)).count() {
        0 => Ok(()),
        behind => Err(format!("this node is backfilling {behind} placement groups")),
    }
}

fn check_chunks(map: &ClusterMap) -> Result<(), String> {
    let chunk_nodes = map.nodes.iter().filter(|node| node.chunk && !node.draining).count();
    let is_up = |replica| map.node_of(replica).is_some_and(|node| node.status != NodeStatus::Away);

    // No wait makes a stop safe for data that has one replica.
    let factors = map.volumes.iter().map(|volume| volume.replication).filter(|factor| *factor > 1);
    for factor in factors.collect::<BTreeSet<u8>>() {
        let wanted = usize::from(factor).min(chunk_nodes.max(2));
        let pgs = map.pgs.iter().filter(|pg| pg.factor == factor);
        let copies = pgs.map(|pg| {
            pg.members.iter().filter(|member| member.state == MemberState::Serving && is_up(member.replica)).count()
        });

        let fewest = copies.min().unwrap_or(0);
        if fewest < wanted {
            return Err(format!("some chunks have {fewest} of {wanted} replicas: see `weft cluster status`"));
        }
    }
    Ok(())
}

fn check_group(map: &ClusterMap, group: &Group, reports: &Reports) -> Result<(), String> {
    let id = group.id;
    let on = |node| reports.get(&node)?.iter().find(|status| status.group == id.0);
    let leader =
        reports.keys().filter_map(|node| on(*node)).filter(|status| status.leader).max_by_key(|each| each.term);
    let leader = leader.ok_or_else(|| format!("metadata group {id} has no leader"))?;

    let meta_nodes = map.nodes.iter().filter(|node| node.meta && !node.draining).count();
    if leader.changing || meta_nodes >= SAFE_VOTERS && group.replicas.len() < SAFE_VOTERS {
        return Err(format!("metadata group {id} is still getting its replicas"));
    }

    for replica in &group.replicas {
        let is_current = map.nodes.iter().any(|node| node.meta_replica() == *replica);
        let mut voters = leader.voters.iter().zip(&leader.voter_incarnations);
        let is_voter = voters.any(|voter| voter == (&replica.node.0, &replica.incarnation.0));
        let has_caught_up =
            on(replica.node).is_some_and(|status| !status.rebuilding && status.applied + MAX_LAG >= leader.committed);

        if !(is_current && is_voter && has_caught_up) {
            return Err(format!("the replica of metadata group {id} on node {} is down or behind", replica.node));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{GroupId, Incarnation, PgEpoch, PgId};
    use weft_core::site::{Node, Pg, PgMember, Volume};

    use super::*;

    fn cluster() -> (ClusterMap, Reports) {
        let node =
            |id| Node { id: NodeId(id), incarnation: Incarnation(7), meta: true, chunk: true, ..Node::default() };
        let nodes = Vec::from([1, 2, 3].map(node));
        let members = nodes.iter().map(|node| PgMember { replica: node.replica(), state: MemberState::Serving });
        let group = Group { id: GroupId(1), replicas: nodes.iter().map(Node::meta_replica).collect() };

        let status = |id| pb::GroupStatus {
            group: 1,
            leader: id == 1,
            committed: 10_000,
            applied: 10_000,
            voters: vec![1, 2, 3],
            voter_incarnations: group.replicas.iter().map(|replica| replica.incarnation.0).collect(),
            ..Default::default()
        };
        let reports = [1, 2, 3].map(|id| (NodeId(id), vec![status(id)])).into();

        let pgs = vec![Pg { id: PgId(1), factor: 3, epoch: PgEpoch(1), members: members.collect() }];
        let volumes = vec![Volume { replication: 3, ..Volume::default() }];
        (ClusterMap { nodes, groups: vec![group], pgs, volumes, ..ClusterMap::default() }, reports)
    }

    #[test]
    fn any_replica_that_is_down_behind_or_replaced_holds_the_update() {
        let is_ready = |change: fn(&mut ClusterMap, &mut Reports)| {
            let (mut map, mut reports) = cluster();
            change(&mut map, &mut reports);
            check_chunks(&map).and(check_group(&map, &map.groups[0], &reports)).is_ok()
        };

        assert!(is_ready(|_, _| {}));
        assert!(is_ready(|map, _| map.volumes.push(Volume { replication: 1, ..Volume::default() })));
        assert!(!is_ready(|map, _| map.pgs[0].members[2].state = MemberState::Behind));
        assert!(!is_ready(|map, _| map.nodes[2].status = NodeStatus::Away));
        assert!(!is_ready(|map, _| map.nodes[2].incarnation = Incarnation(8)));
        assert!(!is_ready(|map, _| map.groups[0].replicas.truncate(2)));
        assert!(!is_ready(|_, reports| drop(reports.remove(&NodeId(3)))));
        assert!(!is_ready(|_, reports| reports.get_mut(&NodeId(3)).unwrap()[0].applied = 0));
        assert!(!is_ready(|_, reports| reports.get_mut(&NodeId(1)).unwrap()[0].voters.truncate(2)));
    }
}
