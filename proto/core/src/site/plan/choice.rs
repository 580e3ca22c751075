//! Selection of placement group members.
//!
//! Invariant: the member to remove follows from the map and the nodes' health, never from a load. A move lists its
//! source last, so it ends as it was planned, whatever is written meanwhile and whichever node leads by then.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::Round;
use super::loads::Loads;
use crate::ids::NodeId;
use crate::limits::MOVES_PER_NODE;
use crate::site::{Labels, MemberState, Node, NodeStatus, Pg};

/// The numbers of member pairs that share a host, a rack and a zone. Lower is better.
pub(super) type Overlap = (usize, usize, usize);

/// Chooses the members to keep, at most as many as the replication factor. Among equals, the last one goes.
pub(super) fn choose(round: &Round<'_>, pg: &Pg) -> Vec<NodeId> {
    let mut kept = stay(round, pg);
    let state = |node: NodeId| pg.members.iter().find(|member| member.replica.node == node).map(|member| member.state);
    let takes = |node: NodeId| state(node).is_some_and(MemberState::is_live) && !round.refuses(node);
    while kept.len() > usize::from(pg.factor) {
        let is_degraded = !kept.iter().copied().all(takes);
        let worst = kept.iter().copied().rev().min_by_key(|node| {
            // A repair goes on under a new leader, which does not know for how long the missing member has been down.
            let repairs = is_degraded && takes(*node) && state(*node) == Some(MemberState::Behind);
            // Hosts come next: a brief outage during a move within a host must not leave both copies there.
            let without = domain_overlap(round, kept.iter().copied().filter(|other| other != node));
            (repairs, without.0, takes(*node), without)
        });
        kept.retain(|node| Some(*node) != worst);
    }
    kept
}

/// The best server to add to the members `kept`, if it can start now.
pub(super) fn candidate<'a>(round: &'a Round<'_>, loads: &Loads<'_>, pg: &Pg, kept: &[NodeId]) -> Option<&'a Node> {
    let is_member = |node: &Node| pg.members.iter().any(|member| member.replica.node == node.id);
    // A new leader has yet to hear from some servers that are up.
    let waits = |node: &Node| loads.of(node.id).backfills >= MOVES_PER_NODE || !round.is_eligible(node);
    let free = |node: NodeId| round.report(node).map_or(0, |report| report.free_bytes);
    // Move data off a full disk only to a server with ample free space, or the moves would never end.
    let for_room = pg.members.iter().any(|member| round.is_full_for_long(member.replica.node));
    let is_long = loads.measure.bytes(pg) > 0;

    let up = round.nodes.iter().filter(|node| node.chunk && node.status == NodeStatus::Up && !node.draining);
    let able = up.filter(|node| !is_member(node) && (!for_room || loads.has_room(round, pg, node.id)));
    let best = able.min_by_key(|node| {
        // Better separation is worth waiting for, and so is a disk that the group fits. Among equals, prefer the shortest
        // queue, which spreads a repair over all disks.
        let overlap = domain_overlap(round, kept.iter().copied().chain([node.id]));
        let low_on_space = !loads.has_room(round, pg, node.id);
        let queue = if is_long { loads.of(node.id).long_backfills } else { 0 };
        let load = (queue, loads.share_with(pg, node.id), Reverse(free(node.id)));
        (overlap, !loads.fits(round, pg, node.id), waits(node), low_on_space, load, node.id)
    });
    best.filter(|node| !waits(node))
}

/// The members that may stay: those that are not leaving, not due for replacement, and still useful.
pub(super) fn stay(round: &Round<'_>, pg: &Pg) -> Vec<NodeId> {
    let staying = pg.members.iter().filter(|member| match member.state {
        MemberState::Leaving => round.is_briefly_closed(member.replica),
        // A move of an only copy ends with its target's data directory, which may yet return in place of the new one.
        _ if round.is_lost(member.replica) && pg.factor == 1 && round.is_served(pg) => false,
        // The node's new incarnation takes over its membership.
        _ if round.is_lost(member.replica) => round.node(member.replica.node).is_some_and(|node| !node.draining),
        MemberState::Away if round.is_silent(member.replica) => {
            !round.needs_replacement(member.replica) && round.ever_served(pg.id, member)
        }
        _ => !round.needs_replacement(member.replica),
    });
    staying.map(|member| member.replica.node).collect()
}

/// Counts the pairs of nodes that share each failure domain. An unknown label matches no other.
pub(super) fn domain_overlap(round: &Round<'_>, nodes: impl Iterator<Item = NodeId>) -> Overlap {
    let labels: Vec<&Labels> = nodes.filter_map(|node| round.node(node)).map(|node| &node.labels).collect();
    let mut close = (0, 0, 0);
    for (at, one) in labels.iter().enumerate() {
        for other in &labels[at + 1..] {
            let same = |label: fn(&Labels) -> &String| !label(one).is_empty() && label(one) == label(other);
            close.0 += usize::from(same(|labels| &labels.host));
            close.1 += usize::from(same(|labels| &labels.rack));
            close.2 += usize::from(same(|labels| &labels.zone));
        }
    }
    close
}

/// A lower bound of the overlap of `factor` members among `nodes`.
pub(super) fn least_overlap(nodes: &[&Node], factor: u8) -> Overlap {
    let pairs = |label: fn(&Labels) -> &String| {
        let labels = nodes.iter().map(|node| (label(&node.labels), label(&node.labels).is_empty().then_some(node.id)));
        let domains = labels.collect::<BTreeSet<_>>().len().max(1);
        (0..usize::from(factor)).map(|placed| placed / domains).sum()
    };
    (pairs(|labels| &labels.host), pairs(|labels| &labels.rack), pairs(|labels| &labels.zone))
}
