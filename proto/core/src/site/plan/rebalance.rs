//! Rebalancing: moves members to improve failure domain separation, and then to even out load.
//!
//! Invariants: no rebalancing starts while any group is degraded, and none for load while a size is unknown. A move
//! starts by adding a member, and never worsens separation.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::choice::{domain_overlap, least_overlap, stay};
use super::loads::Loads;
use super::{Observed, Round, utilisation};
use crate::ids::NodeId;
use crate::limits::{MAX_REBALANCE_MOVES, MAX_REPLICATION};
use crate::site::{MemberState, Node, Pg, PgMember};

/// The most moves that a round starts for separation or for counts in one replication factor. It bounds the round's
/// duration, not the moves in progress.
const MAX_NEW_MOVES: usize = 16;

/// Starts moves, unless a group is degraded.
pub(super) fn start_moves(round: &Round<'_>, pgs: &mut [Pg], loads: &mut Loads<'_>, observed: &Observed) {
    if !pgs.iter().all(|pg| is_healthy(round, pg)) {
        return;
    }

    let factors = || 1..=MAX_REPLICATION;
    factors().for_each(|factor| separate(round, pgs, loads, factor));

    let stand_ins = stand_ins(round, pgs);
    let has_bytes = factors().any(|factor| loads.measure.is_in_bytes(factor));
    if has_bytes && !observed.skips_byte_search && factors().all(|factor| loads.measure.is_known(factor)) {
        utilisation::start_moves(round, pgs, loads, &stand_ins);
    }

    for factor in factors() {
        if loads.measure.is_in_bytes(factor) || !loads.measure.is_known(factor) {
            continue;
        }
        for _ in 0..MAX_NEW_MOVES {
            let Some((at, from, to)) = find_move_by_count(round, pgs, loads, factor, &stand_ins) else { break };
            loads.start_move(round, &mut pgs[at], from, to);
        }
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
pub(super) fn is_stable(round: &Round<'_>, pg: &Pg) -> bool {
    pg.members.len() == usize::from(pg.factor)
        && pg.members.iter().all(|member| member.state == MemberState::Serving && !round.is_lost(member.replica))
}

/// The members of a group that can start a move.
fn movable(round: &Round<'_>, loads: &Loads<'_>, pg: &Pg) -> Option<Vec<NodeId>> {
    let kept = stay(round, pg);
    (is_stable(round, pg) && kept.len() == pg.members.len() && loads.has_source(round, pg)).then_some(kept)
}

/// The servers that can be the target of another move.
fn ready<'a>(round: &'a Round<'_>, loads: &Loads<'_>) -> Vec<&'a Node> {
    round.servers().filter(|node| loads.of(node.id).backfills < MAX_REBALANCE_MOVES).collect()
}

/// Starts moves that improve the groups' failure domain separation.
fn separate(round: &Round<'_>, pgs: &mut [Pg], loads: &mut Loads<'_>, factor: u8) {
    let alive = round.nodes.iter().filter(|node| node.chunk && !node.draining && round.is_alive(node.id));
    let least = least_overlap(&alive.collect::<Vec<_>>(), factor);

    let mut targets = ready(round, loads);
    // Servers with equal labels separate a group equally well, so one of each shows whether a search is worthwhile.
    let mut kinds = one_of_each_domain(&targets);
    let mut started = 0;
    for pg in pgs.iter_mut().filter(|pg| pg.factor == factor) {
        let now = domain_overlap(round, pg.members.iter().map(|member| member.replica.node));
        if now <= least {
            continue;
        }
        let Some(kept) = movable(round, loads, pg) else { continue };
        let after = |from: NodeId, to: &Node| domain_overlap(round, swapped(&kept, from, to.id));
        if !kinds.iter().any(|to| kept.iter().any(|from| after(*from, to) < now)) {
            continue;
        }

        let others = targets.iter().filter(|to| !kept.contains(&to.id));
        let best = others
            .flat_map(|to| kept.iter().map(move |from| (*from, *to)))
            .filter(|(from, to)| loads.movable_bytes(round, *from, to.id) >= Some(loads.measure.bytes(pg)))
            .min_by_key(|(from, to)| {
                (after(*from, to), loads.share_with(pg, to.id), Reverse(loads.share_with(pg, *from)))
            });
        let Some((from, to)) = best.filter(|(from, to)| after(*from, to) < now) else { continue };
        loads.start_move(round, pg, from, to);

        started += 1;
        if started == MAX_NEW_MOVES {
            return;
        }
        targets = ready(round, loads);
        kinds = one_of_each_domain(&targets);
    }
}

fn one_of_each_domain<'a>(nodes: &[&'a Node]) -> Vec<&'a Node> {
    let mut seen = BTreeSet::new();
    nodes
        .iter()
        .copied()
        .filter(|&node| seen.insert((&node.labels.host, &node.labels.rack, &node.labels.zone)))
        .collect()
}

/// Finds a move to a server that has fewer groups than the source, even with the added one.
fn find_move_by_count<'a>(
    round: &'a Round<'_>,
    pgs: &[Pg],
    loads: &Loads<'_>,
    factor: u8,
    stand_ins: &BTreeSet<NodeId>,
) -> Option<(usize, NodeId, &'a Node)> {
    let able = ready(round, loads).into_iter().filter(|node| factor > 1 || !stand_ins.contains(&node.id));
    let mut targets: Vec<_> = able.map(|node| (loads.share(factor, node.id, 1), node)).collect();
    targets.sort_by_key(|(share, node)| (*share, node.id));
    let lowest = targets.first()?.0;

    let servers = round.nodes.iter().filter(|node| node.chunk);
    let mut sources: Vec<_> = servers.map(|node| (loads.share(factor, node.id, 0), node.id)).collect();
    sources.sort_by_key(|(share, node)| (Reverse(*share), *node));

    for (share, from) in sources.into_iter().take_while(|(share, _)| *share > lowest) {
        let is_own = |pg: &Pg| pg.factor == factor && pg.members.iter().any(|member| member.replica.node == from);
        let own = pgs.iter().enumerate().filter(|(_, pg)| is_own(pg) && !loads.measure.is_closed(pg));
        let own: Vec<_> = own.filter_map(|(at, pg)| Some((at, movable(round, loads, pg)?))).collect();

        let emptier = targets.iter().take_while(|(after, _)| *after < share).map(|(_, to)| *to);
        for to in emptier.filter(|to| loads.movable_bytes(round, from, to.id).is_some()) {
            let better = own.iter().find(|(_, kept)| {
                !kept.contains(&to.id)
                    && domain_overlap(round, swapped(kept, from, to.id)) <= domain_overlap(round, kept.iter().copied())
            });
            if let Some((at, _)) = better {
                return Some((*at, from, to));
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
