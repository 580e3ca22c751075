//! Creates placement groups: when a replication factor becomes possible, when the cluster grows, and in place of groups
//! that are closed or whose last serving member is lost.

use std::collections::BTreeMap;

use super::Round;
use super::choice::{domain_overlap, least_overlap};
use super::loads::Loads;
use crate::ids::{NodeId, PgEpoch, PgId};
use crate::limits::{MAX_PGS_PER_FACTOR, MAX_REPLICATION, PGS_PER_FACTOR, PGS_PER_SERVER};
use crate::site::{MemberState, Node, Pg, PgMember};

/// The most groups of one replication factor that a round creates, which bounds its duration.
const MAX_NEW_PGS: usize = 64;

pub(super) fn new_pgs(round: &Round<'_>, pgs: &[Pg], loads: &mut Loads<'_>) -> Vec<Pg> {
    let servers: Vec<&Node> = round.servers().collect();
    let mut next = pgs.iter().map(|pg| pg.id.0).max().unwrap_or(0) + 1;
    let mut made = Vec::new();
    for factor in (1..=MAX_REPLICATION).take(servers.len()) {
        let serves = |member: &PgMember| member.state == MemberState::Serving && !round.is_lost(member.replica);
        let usable: Vec<&Pg> = pgs.iter().filter(|pg| pg.factor == factor && pg.members.iter().any(serves)).collect();
        let missing = missing(round, loads, &servers, factor, &usable);
        if missing == 0 {
            continue;
        }

        // Balancing bytes gives new servers their share of the existing groups. If they also got all the added ones,
        // they would get most of the writes. So the groups of one round are spread over all servers.
        let is_spread = loads.measure.is_in_bytes(factor);
        let mut added: BTreeMap<NodeId, u64> = BTreeMap::new();
        let mut counts = PairCounts::of(&usable);
        for _ in 0..missing.min(MAX_NEW_PGS) {
            let mut nodes: Vec<NodeId> = Vec::new();
            while nodes.len() < usize::from(factor) {
                let best = servers.iter().map(|node| node.id).filter(|node| !nodes.contains(node)).min_by_key(|node| {
                    let overlap = domain_overlap(round, nodes.iter().copied().chain([*node]));
                    let added = added.get(node).map_or(0, |groups| loads.weigh(*node, *groups));
                    let spread = is_spread.then(|| (!round.has_ample_space(*node), added));
                    (overlap, spread, loads.share(factor, *node, 1), counts.together(&nodes, *node), *node)
                });
                let Some(best) = best else { break };
                loads.add_empty(factor, best);
                *added.entry(best).or_default() += 1;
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

/// The number of groups that a replication factor lacks.
fn missing(round: &Round<'_>, loads: &Loads<'_>, servers: &[&Node], factor: u8, usable: &[&Pg]) -> usize {
    let mut wanted = (PGS_PER_SERVER * servers.len() as u32).max(PGS_PER_FACTOR) as usize;

    // A closed group still accepts chunks, and is safer than a new one that lacks a failure domain which is down.
    let closed = usable.iter().filter(|pg| loads.measure.is_closed(pg)).count();
    let all: Vec<&Node> = round.nodes.iter().filter(|node| node.chunk && !node.draining).collect();
    if closed > 0 && least_overlap(servers, factor) <= least_overlap(&all, factor) {
        wanted += closed;
    }
    wanted.min(MAX_PGS_PER_FACTOR as usize).saturating_sub(usable.len())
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
