//! Spreads the leaders of the metadata groups. A group's preferred leader is its first replica, as in Kafka, so
//! balancing only reorders replicas. The system group has no preferred leader: a change of it delays failure detection.
//!
//! Busy groups are spread by their requests. The others are spread by their volumes, and that never moves a busy group.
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

/// The requests per second from which a group is busy.
const MIN_BUSY: u64 = 5;
/// Higher reports count as this, so that sums cannot overflow.
const MAX_BUSY: u64 = 1 << 32;

/// A group's share in the load of the node that it prefers.
#[derive(Clone, Copy)]
struct Share<'a> {
    group: &'a Group,
    weight: u64,
    /// By how much its transfer must improve the balance, or `None` if it stays.
    min_gain: Option<u64>,
}

/// The groups that prefer each eligible node, the lightest first.
type Led<'a> = BTreeMap<NodeId, Vec<Share<'a>>>;

/// One chain of transfers that lowers the load of a node, if there is one.
pub(super) fn plan(round: &Round<'_>, loads: &BTreeMap<GroupId, u64>) -> Vec<SiteCommand> {
    let requests =
        |group: &Group| loads.get(&group.id).map(|load| MAX_BUSY.min(*load)).filter(|load| *load >= MIN_BUSY);
    let groups = round.map.groups.iter().filter(|group| group.id != GroupId::SYSTEM);
    let volumes = round.map.volumes_per_group();

    // Measured loads fluctuate, so a transfer must gain half of its weight (hysteresis).
    let by_requests = groups.clone().filter_map(|group| {
        let weight = requests(group)?;
        Some(Share { group, weight, min_gain: Some(weight / 2) })
    });
    let by_volumes = groups.map(|group| Share {
        group,
        weight: 1 + volumes.get(&group.id).copied().unwrap_or(0) as u64,
        min_gain: requests(group).is_none().then_some(0),
    });
    balance(round, by_requests).or_else(|| balance(round, by_volumes)).unwrap_or_default()
}

fn balance<'a>(round: &Round<'_>, shares: impl Iterator<Item = Share<'a>>) -> Option<Vec<SiteCommand>> {
    let able = round.nodes.iter().filter(|node| node.meta && takes_replicas(round, node));
    let mut led: Led<'_> = able.map(|node| (node.id, Vec::new())).collect();
    for share in shares {
        if let Some(shares) = share.group.replicas.first().and_then(|first| led.get_mut(&first.node)) {
            shares.push(share);
        }
    }
    led.values_mut().for_each(|shares| shares.sort_by_key(|share| (share.weight, Reverse(share.group.id))));

    let mut sources: Vec<NodeId> = led.keys().copied().filter(|node| led[node].len() > 1).collect();
    sources.sort_by_key(|node| Reverse(load(&led, *node)));
    // A node that could not relieve a busier node is not tried again, which keeps the search linear.
    let mut visited = BTreeSet::new();
    sources.into_iter().find_map(|source| chain_from(&led, source, &mut visited))
}

fn load(led: &Led<'_>, node: NodeId) -> u64 {
    led[&node].iter().map(|share| share.weight).sum()
}

fn chain_from(led: &Led<'_>, source: NodeId, visited: &mut BTreeSet<NodeId>) -> Option<Vec<SiteCommand>> {
    let limit = load(led, source);
    visited.insert(source);
    // For each node reached: the group that it would take, and from which node.
    let mut takes: BTreeMap<NodeId, (&Group, NodeId)> = BTreeMap::new();
    let mut queue = VecDeque::from([(source, limit)]);
    while let Some((from, from_load)) = queue.pop_front() {
        for &Share { group, weight, min_gain } in &led[&from] {
            let Some(min_gain) = min_gain.filter(|min_gain| from_load - weight + min_gain < limit) else { continue };

            for to in group.replicas.iter().map(|replica| replica.node).filter(|to| led.contains_key(to)) {
                let to_load = load(led, to) + weight;
                if to_load + min_gain < limit && to != source && !takes.contains_key(&to) {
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
