//! The progress of a node's drain, computed from the cluster map alone.

use super::groups;
use crate::ids::{GroupId, NodeId};
use crate::site::{ClusterMap, Group, MemberState, Node, NodeStatus, Pg, PgMember};

/// The replicas that remain on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remaining {
    /// The number of placement groups of which it is a member.
    pub pgs: usize,
    /// How many of these are migrating: another server is backfilling them, or the node is their draining member.
    pub moving: usize,
    /// The metadata groups that are assigned a replica on it.
    pub groups: Vec<GroupId>,
    /// The reasons why some replicas cannot move.
    pub stalls: Vec<String>,
}

impl Remaining {
    /// Whether the cluster map assigns nothing to the node any more.
    pub fn is_none(&self) -> bool {
        self.pgs == 0 && self.groups.is_empty()
    }
}

/// The replicas that remain on a node, and the reasons for any that are stalled.
pub fn remaining(map: &ClusterMap, id: NodeId) -> Remaining {
    let held: Vec<&Pg> = pgs_on(map, id).collect();
    let mut stalls = shortages(map, id);

    let serves = |pg: &Pg| pg.members.iter().any(|member| member.state == MemberState::Serving);
    let unserved = held.iter().filter(|pg| !serves(pg)).count();
    if unserved > 0 {
        stalls.push(format!("{unserved} placement groups have no serving member"));
    }

    let groups = map.groups.iter().filter(|group| holds(group, id)).map(|group| group.id).collect();
    Remaining { pgs: held.len(), moving: held.iter().filter(|pg| is_moving(pg, id)).count(), groups, stalls }
}

/// Describes the replicas on a node for which the cluster has too few other nodes.
pub fn shortages(map: &ClusterMap, id: NodeId) -> Vec<String> {
    let mut found = Vec::new();
    let others: Vec<&Node> = map.nodes.iter().filter(|node| node.id != id).collect();
    let takes_chunks = |node: &Node| node.chunk && !node.draining && node.status == NodeStatus::Up;
    let servers = others.iter().filter(|node| takes_chunks(node)).count();
    for factor in 1..=crate::limits::MAX_REPLICATION {
        let waiting = pgs_on(map, id).filter(|pg| pg.factor == factor && !is_moving(pg, id)).count();
        if waiting > 0 && servers < usize::from(factor) {
            let why = format!(
                "{waiting} placement groups have {factor} copies: {factor} other chunk nodes with free space \
                 are needed, {}",
                describe_eligible(others.iter().copied().filter(|node| node.chunk), takes_chunks)
            );
            found.push(why);
        }
    }

    // As in the planner: a replica can go if another node replaces it, or if enough remain without it.
    let wanted = groups::wanted(&map.nodes);
    let takes_replicas =
        |node: &Node| node.meta && !node.draining && matches!(node.status, NodeStatus::Up | NodeStatus::Full);
    let stays = |group: &Group| {
        group.replicas.len() <= wanted && !others.iter().any(|node| takes_replicas(node) && !holds(group, node.id))
    };
    let staying = map.groups.iter().filter(|group| holds(group, id) && stays(group)).count();
    if staying > 0 {
        found.push(format!(
            "{staying} metadata groups have {wanted} replicas: {wanted} other metadata nodes are needed, {}",
            describe_eligible(others.iter().copied().filter(|node| node.meta), takes_replicas)
        ));
    }
    found
}

fn pgs_on(map: &ClusterMap, id: NodeId) -> impl Iterator<Item = &Pg> {
    map.pgs.iter().filter(move |pg| pg.members.iter().any(|member| member.replica.node == id))
}

fn is_moving(pg: &Pg, from: NodeId) -> bool {
    let state = |of: &dyn Fn(&PgMember) -> bool| pg.members.iter().any(of);
    // A full server is also `Leaving`, but stays a member until it is replaced.
    let serving = pg.members.iter().filter(|member| member.state == MemberState::Serving).count();
    (serving >= usize::from(pg.factor)
        && state(&|member| member.replica.node == from && member.state == MemberState::Leaving))
        || state(&|member| member.replica.node != from && member.state == MemberState::Behind)
}

fn holds(group: &Group, node: NodeId) -> bool {
    group.replicas.iter().any(|replica| replica.node == node)
}

/// Describes how many of `nodes` are eligible, and why the others are not.
fn describe_eligible<'a>(nodes: impl Iterator<Item = &'a Node>, able: impl Fn(&Node) -> bool) -> String {
    let (able, others): (Vec<&Node>, Vec<&Node>) = nodes.partition(|node| able(node));
    let mut text = format!("{} available", able.len());
    for node in others {
        let why = match node.status {
            _ if node.draining => "is draining",
            NodeStatus::Away => "is down",
            NodeStatus::Full | NodeStatus::Packed => "is full",
            NodeStatus::Failed => "has a failed disk",
            NodeStatus::Up => continue,
        };
        text += &format!(", node {} {why}", node.id);
    }
    text
}
