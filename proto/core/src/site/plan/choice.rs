//! Selection of placement group members: first by failure domain separation, then by load.
//!
//! Invariant: the member chosen for removal leaves the group at least as well separated as any other choice, and among
//! equal choices its server is the most loaded. A member that was added as an improvement is therefore never the next
//! one removed, and planning converges: each move either improves separation or relieves a server that is more loaded
//! than the recipient will be.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::Round;
use crate::ids::NodeId;
use crate::limits::MOVES_PER_NODE;
use crate::site::{Labels, MemberState, Node, Pg, PgMember};

/// The numbers of member pairs that share a host, a rack and a zone. Lower is better.
pub(super) type Overlap = (usize, usize, usize);

/// A server's number of placement groups, relative to its weight.
pub(super) type Share = u64;

/// Disks whose sizes differ by less than one part in this many count as equal, so that rounding moves no data.
const SIZE_TOLERANCE: u64 = 10;

/// The number of placement groups on each server, per replication factor.
pub(super) struct Loads {
    held: BTreeMap<(u8, NodeId), u64>,
    weights: BTreeMap<NodeId, u64>,
    /// The number of placement groups that each server is backfilling.
    pub(super) backfills: BTreeMap<NodeId, usize>,
}

impl Loads {
    pub(super) fn new(round: &Round<'_>, pgs: &[Pg]) -> Loads {
        let mut loads = Loads { held: BTreeMap::new(), weights: weights(round), backfills: BTreeMap::new() };
        for pg in pgs {
            stay(round, pg).iter().for_each(|node| loads.add(pg.factor, *node));
            backfilling(round, pg).for_each(|member| *loads.backfills.entry(member.replica.node).or_default() += 1);
        }
        loads
    }

    pub(super) fn add(&mut self, factor: u8, node: NodeId) {
        *self.held.entry((factor, node)).or_default() += 1;
    }

    pub(super) fn drop(&mut self, factor: u8, node: NodeId) {
        let held = self.held.entry((factor, node)).or_default();
        *held = held.saturating_sub(1);
    }

    /// A server's load if it had `more` additional placement groups.
    pub(super) fn share(&self, factor: u8, node: NodeId, more: u64) -> Share {
        let held = self.held.get(&(factor, node)).copied().unwrap_or_default() + more;
        let weight = self.weights.get(&node).copied().unwrap_or(1);
        held.saturating_mul(1 << 32) / weight
    }

    /// Chooses the members to keep, at most as many as the replication factor.
    pub(super) fn choose(&mut self, round: &Round<'_>, pg: &Pg) -> Vec<NodeId> {
        let mut kept = stay(round, pg);
        let state = |node: NodeId| pg.members.iter().find(|member| member.replica.node == node).map(|m| m.state);
        while kept.len() > usize::from(pg.factor) {
            let without = |node: NodeId| domain_overlap(round, kept.iter().copied().filter(|other| *other != node));
            let worst = kept.iter().copied().min_by_key(|node| {
                let takes = state(*node).is_some_and(MemberState::is_live) && !round.refuses(*node);
                let share = Reverse(self.share(pg.factor, *node, 0));
                (takes, without(*node), share, state(*node) == Some(MemberState::Serving), Reverse(*node))
            });
            let Some(worst) = worst else { break };
            kept.retain(|node| *node != worst);
            self.drop(pg.factor, worst);
        }
        kept
    }

    /// The best server to add to the members `kept`, if any.
    pub(super) fn candidate(&self, round: &Round<'_>, pg: &Pg, kept: &[NodeId]) -> Option<NodeId> {
        let is_member = |node: &Node| pg.members.iter().any(|member| member.replica.node == node.id);
        let busy = |node: &Node| self.backfills.get(&node.id).is_some_and(|backfills| *backfills >= MOVES_PER_NODE);
        let free = |node: NodeId| round.report(node).map_or(0, |report| report.free_bytes);
        // Move data off a full disk only to a server with ample free space, or the moves would never end.
        let for_room = pg.members.iter().any(|member| round.is_full_for_long(member.replica.node));
        let able = round.servers().filter(|node| !is_member(node) && (!for_room || round.has_ample_space(node.id)));
        let best = able.min_by_key(|node| {
            let close = domain_overlap(round, kept.iter().copied().chain([node.id]));
            // Better separation is worth waiting for. Among equals, prefer a server that can start now, then one whose
            // disk is not nearly full, whatever fills it.
            let low_on_space = !round.has_ample_space(node.id);
            (close, busy(node), low_on_space, self.share(pg.factor, node.id, 1), Reverse(free(node.id)), node.id)
        });
        best.filter(|node| !busy(node)).map(|node| node.id)
    }
}

/// The members that may stay: those that are not leaving, not due for replacement, and still useful.
pub(super) fn stay(round: &Round<'_>, pg: &Pg) -> Vec<NodeId> {
    let staying = pg.members.iter().filter(|member| match member.state {
        MemberState::Leaving => round.is_briefly_closed(member.replica),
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

/// The servers' weights: the sizes of their disks, or none if these are all alike. A server that has not reported a
/// size gets the mean.
fn weights(round: &Round<'_>) -> BTreeMap<NodeId, u64> {
    let servers = || round.nodes.iter().filter(|node| node.chunk).map(|node| node.id);
    let size_gib = |node: NodeId| round.report(node).map(|report| report.total_bytes >> 30);
    let sizes: Vec<u64> = servers().filter_map(size_gib).collect();
    let min = sizes.iter().min().copied().unwrap_or(0);
    let max = sizes.iter().max().copied().unwrap_or(0);
    if min == 0 || max - min <= min / SIZE_TOLERANCE {
        return BTreeMap::new();
    }
    let mean = sizes.iter().sum::<u64>() / sizes.len() as u64;
    servers().map(|node| (node, size_gib(node).unwrap_or(mean))).collect()
}

/// The number of new members that are backfilling.
pub(super) fn moving(round: &Round<'_>, pgs: &[Pg]) -> usize {
    pgs.iter().map(|pg| backfilling(round, pg).filter(|member| !round.ever_served(pg.id, member)).count()).sum()
}

/// The members that are backfilling and can make progress. That excludes groups without a serving member to copy from,
/// and members whose disks accept no chunks; other moves must not wait for those.
pub(super) fn backfilling<'a>(round: &'a Round<'_>, pg: &'a Pg) -> impl Iterator<Item = &'a PgMember> {
    let serves = |member: &PgMember| member.state == MemberState::Serving && !round.is_silent(member.replica);
    let source = pg.members.iter().any(serves);
    let copies = |member: &PgMember| member.state == MemberState::Behind && !round.refuses(member.replica.node);
    pg.members.iter().filter(move |member| source && copies(member))
}
