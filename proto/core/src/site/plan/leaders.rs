//! Spreads the leaders of the metadata groups. A group's preferred leader is its first replica, as in Kafka, so
//! balancing only reorders replicas. The system group has no preferred leader: a change of it delays failure detection.
//!
//! A node's load is the weight of the groups that prefer it. The least loaded node may hold no replica of the busiest
//! node's groups, so a breadth-first search finds a chain of transfers between them (an augmenting path).
//!
//! Invariant: every node of a chain ends up below the load that its first node had, so planning converges.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Round;
use super::groups::takes_replicas;
use crate::ids::{GroupId, NodeId};
use crate::site::{Group, SiteCommand};

/// The groups that prefer each eligible node, with their weights, the lightest first.
type Led<'a> = BTreeMap<NodeId, Vec<(usize, &'a Group)>>;

/// One chain of transfers that lowers the load of a node, if there is one.
pub(super) fn plan(round: &Round<'_>) -> Vec<SiteCommand> {
    let able = round.nodes.iter().filter(|node| node.meta && takes_replicas(round, node));
    let mut led: Led<'_> = able.map(|node| (node.id, Vec::new())).collect();
    let volumes = round.map.volumes_per_group();
    for group in round.map.groups.iter().filter(|group| group.id != GroupId::SYSTEM) {
        if let Some(groups) = group.replicas.first().and_then(|first| led.get_mut(&first.node)) {
            groups.push((1 + volumes.get(&group.id).copied().unwrap_or(0), group));
        }
    }
    led.values_mut().for_each(|groups| groups.sort_by_key(|(weight, group)| (*weight, Reverse(group.id))));
    let mut sources: Vec<NodeId> = led.keys().copied().filter(|node| led[node].len() > 1).collect();
    sources.sort_by_key(|node| Reverse(load(&led, *node)));
    // A node that could not relieve a busier node is not tried again, which keeps the search linear.
    let mut visited = BTreeSet::new();
    sources.into_iter().find_map(|source| chain_from(&led, source, &mut visited)).unwrap_or_default()
}

fn load(led: &Led<'_>, node: NodeId) -> usize {
    led[&node].iter().map(|(weight, _)| weight).sum()
}

fn chain_from(led: &Led<'_>, source: NodeId, visited: &mut BTreeSet<NodeId>) -> Option<Vec<SiteCommand>> {
    let limit = load(led, source);
    visited.insert(source);
    // For each node reached: the group that it would take, and from which node.
    let mut takes: BTreeMap<NodeId, (&Group, NodeId)> = BTreeMap::new();
    let mut queue = VecDeque::from([(source, limit)]);
    while let Some((from, from_load)) = queue.pop_front() {
        for &(weight, group) in led[&from].iter().filter(|(weight, _)| from_load - weight < limit) {
            for to in group.replicas.iter().map(|replica| replica.node).filter(|to| led.contains_key(to)) {
                let to_load = load(led, to) + weight;
                if to_load < limit && to != source && !takes.contains_key(&to) {
                    takes.insert(to, (group, from));
                    return Some(transfers(&takes, to));
                }
                if visited.insert(to) {
                    takes.insert(to, (group, from));
                    queue.push_back((to, to_load));
                }
            }
        }
    }
    None
}

/// The commands for the chain that ends at `to`.
fn transfers(takes: &BTreeMap<NodeId, (&Group, NodeId)>, mut to: NodeId) -> Vec<SiteCommand> {
    let mut commands = Vec::new();
    while let Some(&(group, from)) = takes.get(&to) {
        let mut replicas = group.replicas.clone();
        replicas.sort_by_key(|replica| replica.node != to);
        commands.push(SiteCommand::SetGroup { group: group.id, replicas });
        to = from;
    }
    commands
}
