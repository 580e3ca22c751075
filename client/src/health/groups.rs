//! Checks of each metadata group: leader, membership and replicas.

use weft_core::site::Group;

use super::{ClusterState, Problem};
use crate::{GroupReport, Incarnation, NodeId, ReplicaId};

/// The voters of a group, given enough metadata nodes.
const DEFAULT_VOTERS: usize = 3;

pub(super) fn check(state: &ClusterState, problems: &mut Vec<Problem>) {
    let meta_nodes = state.map.nodes.iter().filter(|node| node.meta && !node.draining).count();
    // Two voters tolerate no more failures than one, so the planner may stay at one.
    let wanted = if meta_nodes < DEFAULT_VOTERS { 1 } else { DEFAULT_VOTERS };
    for group in &state.map.groups {
        check_group(state, group, wanted, problems);
    }
}

fn check_group(state: &ClusterState, record: &Group, wanted: usize, problems: &mut Vec<Problem>) {
    let group = record.id;
    let Some((_, leader)) = state.leader(group) else {
        problems.push(Problem::NoLeader { group });
        return;
    };

    let mut assigned = record.replicas.clone();
    assigned.sort_unstable();
    if assigned.len() < wanted {
        problems.push(Problem::GroupUnderReplicated { group, replicas: assigned.len(), wanted });
    }
    if leader.changing || voters(leader, &assigned) != assigned {
        problems.push(Problem::MembershipChanging { group });
    }

    for replica in &assigned {
        if !state.map.nodes.iter().any(|node| node.meta_replica() == *replica) {
            problems.push(Problem::ReplicaLost { group, node: replica.node });
        }
    }
    for (node, _) in state.replicas(group).filter(|(_, replica)| replica.rebuilding) {
        problems.push(Problem::ReplicaRebuilding { group, node });
    }
    for node in assigned.iter().map(|replica| replica.node) {
        // An unreachable node is reported once, not again for each group.
        if state.reports.contains_key(&node) && !state.replicas(group).any(|(running, _)| running == node) {
            problems.push(Problem::ReplicaNotRunning { group, node });
        }
    }
}

/// The leader's voters, sorted. Each includes its incarnation, so that a wiped node is not mistaken for its old self.
fn voters(leader: &GroupReport, assigned: &[ReplicaId]) -> Vec<ReplicaId> {
    let incarnation = |at: usize, node: NodeId| {
        if leader.voter_lives.len() == leader.voters.len() {
            return leader.voter_lives[at];
        }
        // Older versions do not report incarnations: assume the assigned one.
        assigned.iter().find(|replica| replica.node == node).map_or(Incarnation(0), |replica| replica.incarnation)
    };

    let voters = leader.voters.iter().enumerate();
    let mut voters: Vec<_> = voters.map(|(at, &node)| ReplicaId { node, incarnation: incarnation(at, node) }).collect();
    voters.sort_unstable();
    voters
}
