//! Rebalancing: creates placement groups when there are too few, and moves a few members at a time to even out load or
//! to improve failure domain separation.
//!
//! Invariants: no rebalancing starts while any group is degraded. A move starts by adding a member, and is an
//! improvement by the same measure that [`super::choice`] later uses to pick the member to remove.

use std::collections::{BTreeMap, BTreeSet};

use super::Round;
use super::choice::{Loads, backfilling, domain_overlap, stay};
use crate::ids::{NodeId, PgEpoch, PgId};
use crate::limits::{
    MAX_PGS_PER_FACTOR, MAX_REBALANCE_MOVES, MAX_REPLICATION, MOVES_PER_NODE, PGS_PER_FACTOR, PGS_PER_SERVER,
};
use crate::site::{MemberState, Node, Pg, PgMember};

/// The most groups of one replication factor that a round creates, which bounds its duration.
const MAX_NEW_PGS: usize = 64;

/// Starts a few moves, unless a group is degraded.
pub(super) fn start_moves(round: &Round<'_>, pgs: &mut [Pg], loads: &mut Loads) {
    if !pgs.iter().all(|pg| is_healthy(round, pg)) {
        return;
    }
    let moving = pgs.iter().filter(|pg| backfilling(round, pg).next().is_some()).count();
    let room = MAX_REBALANCE_MOVES.saturating_sub(moving);
    for _ in 0..room {
        let Some((at, from, to)) =
            find_separating_move(round, pgs, loads).or_else(|| find_balancing_move(round, pgs, loads))
        else {
            break;
        };
        let Some(node) = round.node(to) else { break };
        let pg = &mut pgs[at];
        pg.members.push(PgMember { replica: node.replica(), state: MemberState::Behind });
        loads.drop(pg.factor, from);
        loads.add(pg.factor, to);
        *loads.backfills.entry(to).or_default() += 1;
    }
}

/// Whether a group has all its copies. A group whose serving members are all down also counts, so that it does not
/// block the others.
fn is_healthy(round: &Round<'_>, pg: &Pg) -> bool {
    let serves = |member: &&PgMember| member.state == MemberState::Serving;
    if pg.members.iter().filter(serves).all(|member| round.is_silent(member.replica)) {
        return true;
    }
    let there = pg.members.iter().filter(serves).filter(|member| round.is_alive(member.replica.node)).count();
    there >= usize::from(pg.factor) && pg.members.iter().all(|member| member.state != MemberState::Away)
}

/// Whether a group is stable, with no membership change in progress.
fn is_stable(round: &Round<'_>, pg: &Pg) -> bool {
    pg.members.len() == usize::from(pg.factor)
        && pg.members.iter().all(|member| member.state == MemberState::Serving && !round.is_lost(member.replica))
}

fn ready<'a>(round: &'a Round<'_>, loads: &'a Loads) -> impl Iterator<Item = &'a Node> {
    round.servers().filter(|node| loads.backfills.get(&node.id).is_none_or(|backfills| *backfills < MOVES_PER_NODE))
}

/// Whether a move avoids taking data from a server with ample space to a nearly full one.
fn fits(round: &Round<'_>, from: NodeId, to: NodeId) -> bool {
    round.has_ample_space(to) || !round.has_ample_space(from)
}

type Move = (usize, NodeId, NodeId);

/// Finds a move that improves a group's failure domain separation.
fn find_separating_move(round: &Round<'_>, pgs: &[Pg], loads: &Loads) -> Option<Move> {
    let stable = pgs.iter().enumerate().filter(|(_, pg)| is_stable(round, pg));
    for (at, pg) in stable {
        let kept = stay(round, pg);
        let now = domain_overlap(round, kept.iter().copied());
        if now == (0, 0, 0) || kept.len() != pg.members.len() {
            continue;
        }
        let swaps = ready(round, loads)
            .filter(|node| !kept.contains(&node.id))
            .flat_map(|node| kept.iter().map(move |from| (*from, node.id)))
            .filter(|(from, to)| fits(round, *from, *to))
            .map(|(from, to)| {
                (domain_overlap(round, swapped(&kept, from, to)), loads.share(pg.factor, to, 1), to, from)
            });
        if let Some((close, _, to, from)) = swaps.min()
            && close < now
        {
            return Some((at, from, to));
        }
    }
    None
}

/// Finds a move to a server that is less loaded than the source, even with the added member.
fn find_balancing_move(round: &Round<'_>, pgs: &[Pg], loads: &Loads) -> Option<Move> {
    for factor in 1..=MAX_REPLICATION {
        let stable: Vec<(usize, Vec<NodeId>)> = pgs
            .iter()
            .enumerate()
            .filter(|(_, pg)| pg.factor == factor && is_stable(round, pg))
            .map(|(at, pg)| (at, stay(round, pg)))
            .filter(|(_, kept)| kept.len() == usize::from(factor))
            .collect();
        let mut targets: Vec<NodeId> = ready(round, loads).map(|node| node.id).collect();
        if factor == 1 {
            let stand_ins = stand_ins(round, pgs);
            targets.retain(|node| !stand_ins.contains(node));
        }
        targets.sort_by_key(|node| (loads.share(factor, *node, 1), *node));
        let mut sources: Vec<NodeId> = round.nodes.iter().filter(|node| node.chunk).map(|node| node.id).collect();
        sources.sort_by_key(|node| (std::cmp::Reverse(loads.share(factor, *node, 0)), *node));
        for from in sources {
            for to in &targets {
                if loads.share(factor, *to, 1) >= loads.share(factor, from, 0) {
                    break;
                }
                if !fits(round, from, *to) {
                    continue;
                }
                let better = stable.iter().find(|(_, kept)| {
                    kept.contains(&from)
                        && !kept.contains(to)
                        && domain_overlap(round, swapped(kept, from, *to))
                            <= domain_overlap(round, kept.iter().copied())
                });
                if let Some((at, _)) = better {
                    return Some((*at, from, *to));
                }
            }
        }
    }
    None
}

/// The nodes whose former data directories have the only copy of a group. Such a directory may take its place back, and
/// must then not displace the only copy of another.
fn stand_ins(round: &Round<'_>, pgs: &[Pg]) -> BTreeSet<NodeId> {
    let serving = |pg: &Pg| -> Vec<_> {
        pg.members.iter().filter(|member| member.state == MemberState::Serving).map(|member| member.replica).collect()
    };
    let lost = pgs.iter().map(serving).filter(|replicas| replicas.iter().all(|replica| round.is_lost(*replica)));
    lost.flatten().map(|replica| replica.node).collect()
}

fn swapped(kept: &[NodeId], from: NodeId, to: NodeId) -> impl Iterator<Item = NodeId> {
    kept.iter().copied().filter(move |node| *node != from).chain([to])
}

/// Creates placement groups when a replication factor becomes possible, when the cluster grows, and to replace groups
/// whose last serving member is lost.
pub(super) fn new_pgs(round: &Round<'_>, pgs: &[Pg], loads: &mut Loads) -> Vec<Pg> {
    let servers: Vec<&Node> = round.servers().collect();
    let wanted = (PGS_PER_SERVER * servers.len() as u32).clamp(PGS_PER_FACTOR, MAX_PGS_PER_FACTOR) as usize;
    let mut next = pgs.iter().map(|pg| pg.id.0).max().unwrap_or(0) + 1;
    let mut made = Vec::new();
    for factor in 1..=MAX_REPLICATION {
        if servers.len() < usize::from(factor) {
            break;
        }
        let usable = |pg: &&Pg| {
            let serves = |member: &PgMember| member.state == MemberState::Serving && !round.is_lost(member.replica);
            pg.factor == factor && pg.members.iter().any(serves)
        };
        let there: Vec<&Pg> = pgs.iter().filter(usable).collect();
        let mut counts = PairCounts::of(&there);
        for _ in (there.len()..wanted).take(MAX_NEW_PGS) {
            let mut nodes: Vec<NodeId> = Vec::new();
            while nodes.len() < usize::from(factor) {
                let best = servers.iter().map(|node| node.id).filter(|node| !nodes.contains(node)).min_by_key(|node| {
                    let close = domain_overlap(round, nodes.iter().copied().chain([*node]));
                    (close, loads.share(factor, *node, 1), counts.together(&nodes, *node), *node)
                });
                let Some(best) = best else { break };
                loads.add(factor, best);
                nodes.push(best);
            }
            counts.note(&mut nodes);
            let members = nodes.iter().filter_map(|node| round.node(*node));
            let members = members.map(|node| PgMember { replica: node.replica(), state: MemberState::Serving });
            made.push(Pg { id: PgId(next), factor, epoch: PgEpoch(1), members: members.collect() });
            next += 1;
        }
    }
    made
}

/// Counts how often servers share a group and how often each is the first member. Balancing these spreads a failed
/// server's load over all others, and spreads requests evenly.
struct PairCounts {
    pairs: BTreeMap<(NodeId, NodeId), u32>,
    firsts: BTreeMap<NodeId, u32>,
}

impl PairCounts {
    fn of(pgs: &[&Pg]) -> PairCounts {
        let mut counts = PairCounts { pairs: BTreeMap::new(), firsts: BTreeMap::new() };
        for pg in pgs {
            let nodes: Vec<NodeId> = pg.members.iter().map(|member| member.replica.node).collect();
            counts.count(&nodes);
        }
        counts
    }

    fn together(&self, nodes: &[NodeId], node: NodeId) -> u32 {
        nodes.iter().map(|other| self.pairs.get(&pair(node, *other)).copied().unwrap_or(0)).sum()
    }

    /// Rotates the server that is least often first to the front, and counts the group.
    fn note(&mut self, nodes: &mut [NodeId]) {
        let first = (0..nodes.len()).min_by_key(|at| (self.firsts.get(&nodes[*at]).copied().unwrap_or(0), *at));
        nodes.rotate_left(first.unwrap_or(0));
        self.count(nodes);
    }

    fn count(&mut self, nodes: &[NodeId]) {
        if let Some(first) = nodes.first() {
            *self.firsts.entry(*first).or_default() += 1;
        }
        for (at, one) in nodes.iter().enumerate() {
            nodes[at + 1..].iter().for_each(|other| *self.pairs.entry(pair(*one, *other)).or_default() += 1);
        }
    }
}

fn pair(one: NodeId, other: NodeId) -> (NodeId, NodeId) {
    (one.min(other), one.max(other))
}
