//! Replica placement for metadata groups.
//!
//! Invariants: a group replaces one replica at a time, and shrinks only if the extra replica adds no fault tolerance.
//! Raft removes a replica only once the others are voters. Rebalancing happens only while every group is fully
//! replicated, and moves one replica per planning round.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::Round;
use crate::ids::{NodeId, ReplicaId};
use crate::limits::MAX_VOTERS;
use crate::site::{Group, Node, NodeStatus, SiteCommand};

/// A drain never shrinks a group below this many replicas.
const MIN_DRAIN_REPLICAS: usize = 3;

/// The desired number of voters: odd, since an even number tolerates no more failures, except that two nodes give two.
fn voters(meta_nodes: usize) -> usize {
    match meta_nodes.min(MAX_VOTERS) {
        few @ 0..=2 => few,
        many => many - (many + 1) % 2,
    }
}

/// The desired number of replicas per group. Draining nodes count only if too few nodes would remain without them.
pub(super) fn wanted(nodes: &[Node]) -> usize {
    let meta = nodes.iter().filter(|node| node.meta).count();
    let staying = nodes.iter().filter(|node| node.meta && !node.draining).count();
    if staying >= MIN_DRAIN_REPLICAS { voters(staying) } else { voters(meta).min(MIN_DRAIN_REPLICAS) }
}

/// Whether a node is eligible for new replicas.
fn takes_replicas(round: &Round<'_>, node: &Node) -> bool {
    round.is_alive(node.id)
        && !round.is_log_failed(node.id)
        && !node.draining
        && !matches!(node.status, NodeStatus::Failed | NodeStatus::Packed)
}

/// Whether a replica is due for replacement.
fn needs_replacement(round: &Round<'_>, replica: ReplicaId) -> bool {
    round.needs_replacement_meta(replica) || round.is_log_failed_for_long(replica.node)
}

/// The commands that change the groups' replicas. A node keeps its replicas while it is down, unless it lost them by
/// reinitialising its data directory or discarding a corrupt log. A node that is draining or has been down or failed
/// for too long is replaced if another node is eligible.
pub(super) fn plan(round: &Round<'_>) -> Vec<SiteCommand> {
    let meta: Vec<&Node> = round.nodes.iter().filter(|node| node.meta).collect();
    let wanted = wanted(&round.nodes);
    let mut held: BTreeMap<NodeId, usize> = BTreeMap::new();
    let all = round.map.groups.iter().flat_map(|group| &group.replicas);
    all.for_each(|replica| *held.entry(replica.node).or_default() += 1);
    let mut commands = Vec::new();
    for Group { id, replicas: before } in &round.map.groups {
        let mut replicas: Vec<ReplicaId> =
            before.iter().filter(|replica| !round.is_lost_meta(**replica)).copied().collect();
        // Replace replicas on nodes that are not alive first.
        let goes = replicas.iter().copied().filter(|replica| needs_replacement(round, *replica));
        let goes = goes.min_by_key(|replica| (round.is_alive(replica.node), *replica));
        let mut next = |replicas: &[ReplicaId]| {
            let free = |node: &&&Node| takes_replicas(round, node) && !replicas.iter().any(|held| held.node == node.id);
            let next = meta.iter().filter(free).min_by_key(|node| (held.get(&node.id).copied().unwrap_or(0), node.id));
            let next = next?.meta_replica();
            *held.entry(next.node).or_default() += 1;
            Some(next)
        };
        if replicas.len() < wanted {
            while replicas.len() < wanted
                && let Some(next) = next(&replicas)
            {
                replicas.push(next);
            }
        } else if let Some(goes) = goes {
            let next = next(&replicas);
            // Without a replacement, remove the replica only if enough others remain.
            if next.is_some() || replicas.len() > wanted {
                replicas.retain(|replica| *replica != goes);
                replicas.extend(next.filter(|_| replicas.len() < wanted));
            }
        }
        if !replicas.is_empty() && replicas != *before {
            commands.push(SiteCommand::SetGroup { group: *id, replicas });
        }
    }
    if commands.is_empty() {
        commands.extend(rebalance(round, &meta, wanted, &held));
    }
    commands
}

/// Moves one replica from a more loaded node to one that is still no more loaded afterwards. The system group moves
/// last, because every node and client uses it.
fn rebalance(round: &Round<'_>, meta: &[&Node], wanted: usize, held: &BTreeMap<NodeId, usize>) -> Option<SiteCommand> {
    let groups = &round.map.groups;
    let is_there = |replica: &ReplicaId| {
        round.is_alive(replica.node) && !round.is_lost_meta(*replica) && !needs_replacement(round, *replica)
    };
    if groups.iter().any(|group| group.replicas.len() != wanted || !group.replicas.iter().all(is_there)) {
        return None;
    }
    let count = |node: NodeId| held.get(&node).copied().unwrap_or(0);
    let mut sources: Vec<NodeId> = meta.iter().map(|node| node.id).collect();
    sources.sort_by_key(|node| (Reverse(count(*node)), *node));
    let mut targets: Vec<&Node> = meta.iter().copied().filter(|node| takes_replicas(round, node)).collect();
    targets.sort_by_key(|node| (count(node.id), node.id));
    for from in sources {
        for to in targets.iter().take_while(|to| count(to.id) + 1 < count(from)) {
            let holds = |group: &Group, node: NodeId| group.replicas.iter().any(|replica| replica.node == node);
            let movable = groups.iter().rev().find(|group| holds(group, from) && !holds(group, to.id));
            if let Some(Group { id, replicas }) = movable {
                let stay = replicas.iter().copied().filter(|replica| replica.node != from);
                return Some(SiteCommand::SetGroup { group: *id, replicas: stay.chain([to.meta_replica()]).collect() });
            }
        }
    }
    None
}
