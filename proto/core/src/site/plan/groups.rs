//! The number of metadata groups, and the placement of their replicas: first by failure domain, then by load.
//!
//! Invariants: a group replaces one replica at a time, and shrinks only if the extra replica adds no fault tolerance.
//! Raft removes a replica only once the others are voters. Separating failure domains comes before rebalancing, which
//! happens only while every group is fully replicated. Both move one replica per planning round.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::Round;
use super::choice::domain_overlap;
use crate::broken::Bug;
use crate::ids::{NodeId, ReplicaId};
use crate::limits::{MAX_GROUPS, MAX_VOTERS};
use crate::site::tolerance::{MIN_HOSTS, nodes_per_host, spare_hosts};
use crate::site::{Group, Node, NodeStatus, SiteCommand};

/// A drain never shrinks a group below this many replicas.
const MIN_DRAIN_REPLICAS: usize = 3;
/// Each metadata node gets one group to lead, and another whenever the groups hold this many volumes each.
const VOLUMES_PER_GROUP: usize = 8;
/// A group applies its log on one core, so more groups than this would gain a node little.
const MAX_GROUPS_PER_NODE: usize = 4;
/// The most groups that a round adds.
const MAX_NEW_GROUPS: usize = 8;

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
    let hosts = nodes_per_host(nodes.iter().filter(|node| node.meta && !node.draining));
    let staying = hosts.iter().sum();
    if staying < MIN_DRAIN_REPLICAS {
        return voters(meta).min(MIN_DRAIN_REPLICAS);
    }

    // Three voters on three hosts survive more than five of which one host has three.
    let can_spread = |count: &usize| hosts.iter().map(|nodes| (*nodes).min(count / 2)).sum::<usize>() >= *count;
    (MIN_HOSTS..=voters(staying)).rev().step_by(2).find(can_spread).unwrap_or(voters(staying))
}

/// Whether a node is eligible for new replicas.
pub(super) fn takes_replicas(round: &Round<'_>, node: &Node) -> bool {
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
    let mut held = count_by_node(round.map.groups.iter().flat_map(|group| &group.replicas));
    let mut commands = Vec::new();
    for Group { id, replicas: before } in &round.map.groups {
        let mut replicas: Vec<ReplicaId> =
            before.iter().filter(|replica| !round.is_lost_meta(**replica)).copied().collect();
        // Replace replicas on nodes that are not alive first.
        let outgoing = replicas.iter().copied().filter(|replica| needs_replacement(round, *replica));
        let outgoing = outgoing.min_by_key(|replica| (round.is_alive(replica.node), *replica));
        if replicas.len() < wanted {
            while replicas.len() < wanted
                && let Some(next) = assign(round, &replicas, None, &mut held)
            {
                replicas.push(next);
            }
        } else if let Some(outgoing) = outgoing {
            let next = assign(round, &replicas, Some(outgoing), &mut held);
            // Without a replacement, remove the replica only if enough others remain.
            if next.is_some() || replicas.len() > wanted {
                replicas.retain(|replica| *replica != outgoing);
                replicas.extend(next.filter(|_| replicas.len() < wanted));
            }
        }
        if !replicas.is_empty() && replicas != *before {
            commands.push(SiteCommand::SetGroup { group: *id, replicas });
        }
    }
    if commands.is_empty() && !Bug::VotersCrowded.is_on() {
        commands.extend(round.map.groups.iter().rev().find_map(|group| spread(round, group, wanted, &held)));
    }
    if commands.is_empty() {
        commands.extend(rebalance(round, &meta, wanted, &held));
    }
    commands
}

/// Adds groups until every metadata node has the same number to lead. They are added ahead of the volumes, because a
/// volume stays in the group that it was created in. `extra` groups come on top of those.
pub(super) fn add(round: &Round<'_>, extra: usize) -> Vec<SiteCommand> {
    let groups = &round.map.groups;
    let able: Vec<&Node> = round.nodes.iter().filter(|node| node.meta && takes_replicas(round, node)).collect();
    let wanted = wanted(&round.nodes);
    if able.len() < wanted.max(1) {
        return Vec::new();
    }
    let per_node = round.map.volumes.len().div_ceil(able.len() * VOLUMES_PER_GROUP).clamp(1, MAX_GROUPS_PER_NODE);
    let per_node = per_node.min(MAX_GROUPS / able.len()).max(1);
    let mut held = count_by_node(groups.iter().flat_map(|group| &group.replicas));
    let mut led = count_by_node(groups.iter().skip(1).filter_map(|group| group.replicas.first()));
    // The list of groups includes the system group.
    let missing = groups.len()..=(per_node * able.len() + extra).min(MAX_GROUPS);
    let add = |existing: usize| {
        let leader = able.iter().min_by_key(|node| (led.get(&node.id), held.get(&node.id), node.id))?;
        *led.entry(leader.id).or_default() += 1;
        *held.entry(leader.id).or_default() += 1;
        let mut replicas = vec![leader.meta_replica()];
        while replicas.len() < wanted {
            replicas.push(assign(round, &replicas, None, &mut held)?);
        }
        Some(SiteCommand::AddGroup { existing: existing as u32, replicas })
    };
    missing.take(MAX_NEW_GROUPS).map_while(add).collect()
}

fn count_by_node<'a>(replicas: impl Iterator<Item = &'a ReplicaId>) -> BTreeMap<NodeId, usize> {
    let mut counts = BTreeMap::new();
    replicas.for_each(|replica| *counts.entry(replica.node).or_default() += 1);
    counts
}

/// Chooses a new replica for a group, possibly in place of `leaving`, and counts it in `held`.
fn assign(
    round: &Round<'_>,
    replicas: &[ReplicaId],
    leaving: Option<ReplicaId>,
    held: &mut BTreeMap<NodeId, usize>,
) -> Option<ReplicaId> {
    let free = |node: &&Node| node.meta && takes_replicas(round, node) && !replicas.iter().any(|r| r.node == node.id);
    let staying = || replicas.iter().filter(|replica| Some(**replica) != leaving).map(|replica| replica.node);
    let rank = |node: &&Node| (domain_overlap(round, staying().chain([node.id])), held.get(&node.id).copied(), node.id);
    let next = round.nodes.iter().filter(free).min_by_key(rank)?.meta_replica();
    *held.entry(next.node).or_default() += 1;
    Some(next)
}

/// Moves one replica to a node that shares fewer failure domains with the others, or drops a surplus replica that lets
/// one host take the quorum with it.
fn spread(round: &Round<'_>, group: &Group, wanted: usize, held: &BTreeMap<NodeId, usize>) -> Option<SiteCommand> {
    let Group { id, replicas } = group;
    if replicas.len() < wanted || !replicas.iter().all(|replica| is_settled(round, *replica)) {
        return None;
    }
    let overlap = |replicas: &[ReplicaId]| domain_overlap(round, replicas.iter().map(|replica| replica.node));
    let before = overlap(replicas);
    if before == (0, 0, 0) {
        return None;
    }

    // The last replicas come first, so that the preferred leader stays if it can.
    let without = |gone: &ReplicaId| replicas.iter().copied().filter(|other| other != gone).collect::<Vec<_>>();
    let others = replicas.iter().rev().map(without).min_by_key(|others| overlap(others))?;

    let has_hosts = nodes_per_host(round.nodes.iter().filter(|node| node.meta && !node.draining)).len() >= MIN_HOSTS;
    let nodes = replicas.iter().filter_map(|replica| round.node(replica.node));
    if replicas.len() > wanted && has_hosts && spare_hosts(nodes, replicas.len() / 2 + 1) == 0 {
        return Some(SiteCommand::SetGroup { group: *id, replicas: others });
    }

    let is_free =
        |node: &&Node| node.meta && takes_replicas(round, node) && !replicas.iter().any(|r| r.node == node.id);
    let moved = |node: &Node| [&others[..], &[node.meta_replica()]].concat();
    let best = round.nodes.iter().filter(is_free).min_by_key(|node| (overlap(&moved(node)), held.get(&node.id)))?;
    (overlap(&moved(best)) < before).then(|| SiteCommand::SetGroup { group: *id, replicas: moved(best) })
}

/// Whether a replica's node is alive and keeps it.
fn is_settled(round: &Round<'_>, replica: ReplicaId) -> bool {
    round.is_alive(replica.node) && !round.is_lost_meta(replica) && !needs_replacement(round, replica)
}

/// Moves one replica from a more loaded node to one that is still no more loaded afterwards, unless that puts more
/// replicas into one failure domain. The system group moves last, because every node and client uses it.
fn rebalance(round: &Round<'_>, meta: &[&Node], wanted: usize, held: &BTreeMap<NodeId, usize>) -> Option<SiteCommand> {
    let groups = &round.map.groups;
    let is_there = |replica: &ReplicaId| is_settled(round, *replica);
    if groups.iter().any(|group| group.replicas.len() != wanted || !group.replicas.iter().all(is_there)) {
        return None;
    }
    let count = |node: NodeId| held.get(&node).copied().unwrap_or(0);
    let mut sources: Vec<NodeId> = meta.iter().map(|node| node.id).collect();
    sources.sort_by_key(|node| (Reverse(count(*node)), *node));
    let mut targets: Vec<&Node> = meta.iter().copied().filter(|node| takes_replicas(round, node)).collect();
    targets.sort_by_key(|node| (count(node.id), node.id));
    let fewest = count(targets.first()?.id);
    for from in sources.into_iter().take_while(|from| fewest + 1 < count(*from)) {
        let holds = |group: &Group, node: NodeId| group.replicas.iter().any(|replica| replica.node == node);
        let own: Vec<&Group> = groups.iter().rev().filter(|group| holds(group, from)).collect();
        for to in targets.iter().take_while(|to| count(to.id) + 1 < count(from)) {
            let separated = |group: &Group| {
                let nodes = || group.replicas.iter().map(|replica| replica.node);
                let moved = nodes().map(|node| if node == from { to.id } else { node });
                domain_overlap(round, moved) <= domain_overlap(round, nodes())
            };
            let movable = own.iter().find(|group| !holds(group, to.id) && separated(group));
            if let Some(Group { id, replicas }) = movable {
                let stay = replicas.iter().copied().filter(|replica| replica.node != from);
                return Some(SiteCommand::SetGroup { group: *id, replicas: stay.chain([to.meta_replica()]).collect() });
            }
        }
    }
    None
}
