//! Evens out the utilisation of the disks, the bytes of their groups over their sizes, by local search.
//!
//! Invariant: each step narrows the gap between two disks, which lowers the sum of `bytes² / size` over all disks. So
//! while no group changes its size, no placement recurs. Under writes, a dead band keeps fluctuations from moving data.

use std::collections::{BTreeMap, BTreeSet};

use super::Round;
use super::loads::Loads;
use super::rebalance::is_stable;
use crate::ids::NodeId;
use crate::limits::MOVES_PER_NODE;
use crate::site::{Node, Pg};

/// The gap that starts a move, as a part of the fuller disk's utilisation.
const MOVE_GAP: f64 = 0.08;
/// The gap that starts an exchange, which copies two groups to shift only their difference.
const EXCHANGE_GAP: f64 = 0.12;
/// An exchange, and a move that reverses the gap, must narrow it by this much.
const MIN_GAIN: f64 = 0.02;
/// A gap of this many chunks is left alone.
const NOISE_CHUNKS: u64 = 4;
/// Half of a server's backfills stay free for repair.
const MAX_BACKFILLS: usize = MOVES_PER_NODE / 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Moves from above the mean to below it, so that no data takes a detour while its best target is busy.
    AcrossMean,
    /// Moves between any disks: failure domains can keep all disks of a host on one side of the mean.
    AnyPair,
    /// Exchanges a group for a smaller one, where each is too large to move by itself.
    Exchange,
}

/// A host, a rack and a zone, each as a number.
type Domains = [usize; 3];

struct Disk<'a> {
    node: &'a Node,
    domains: Domains,
    size_bytes: f64,
    utilisation: f64,
    churn_bytes: f64,
    takes_only_copies: bool,
    replicas: Vec<Replica>,
}

/// A replica that may move.
struct Replica {
    /// The position of its group.
    at: usize,
    bytes: u64,
    others: Vec<(NodeId, Domains)>,
}

impl Replica {
    /// How many of the other members share each of these domains.
    fn overlap(&self, domains: Domains) -> [usize; 3] {
        [0, 1, 2].map(|level| self.others.iter().filter(|(_, other)| other[level] == domains[level]).count())
    }

    fn may_move(&self, from: &Disk<'_>, to: &Disk<'_>) -> bool {
        (to.takes_only_copies || !self.others.is_empty())
            && self.others.iter().all(|(node, _)| *node != to.node.id)
            && self.overlap(to.domains) <= self.overlap(from.domains)
    }
}

/// The positions of the group that goes to the emptier disk, and of one that comes back.
struct Step {
    there: usize,
    back: Option<usize>,
}

struct Search<'a, 'b> {
    round: &'a Round<'a>,
    pgs: &'a mut [Pg],
    loads: &'a mut Loads<'b>,
    noise_bytes: f64,
}

/// Starts at most one move from each disk, and one to it. `stand_ins` get no group with a single copy.
pub(super) fn start_moves(round: &Round<'_>, pgs: &mut [Pg], loads: &mut Loads<'_>, stand_ins: &BTreeSet<NodeId>) {
    let disks = disks(round, pgs, loads, stand_ins);
    let is_idle = pgs.iter().all(|pg| loads.measure.bytes(pg) == 0 || !round.is_served(pg) || is_stable(round, pg));
    let noise_bytes = (NOISE_CHUNKS * loads.measure.mean_chunk_bytes()) as f64;

    let mut search = Search { round, pgs, loads, noise_bytes };
    for pass in [Pass::AcrossMean, Pass::AnyPair, Pass::Exchange] {
        if search.run(pass, &disks) || !is_idle {
            return;
        }
    }
}

impl Search<'_, '_> {
    /// Pairs the fullest disks with the emptiest. Returns whether any step has started, or waits to start.
    fn run(&mut self, pass: Pass, disks: &[Disk<'_>]) -> bool {
        let bytes: f64 = disks.iter().map(|disk| disk.utilisation * disk.size_bytes).sum();
        let mean = bytes / disks.iter().map(|disk| disk.size_bytes).sum::<f64>();
        let min_gap = if pass == Pass::Exchange { EXCHANGE_GAP } else { MOVE_GAP };

        let mut paired = BTreeSet::new();
        let mut has_work = false;
        for from in disks.iter().rev() {
            for to in disks.iter().take_while(|to| to.utilisation < from.utilisation * (1.0 - min_gap)) {
                let crosses_mean = from.utilisation >= mean && to.utilisation <= mean;
                if paired.contains(&from.node.id) || (pass == Pass::AcrossMean && !crosses_mean) {
                    break;
                }
                if paired.contains(&to.node.id) || !self.round.is_eligible(to.node) {
                    continue;
                }
                if self.is_busy(to) || (pass == Pass::Exchange && self.is_busy(from)) {
                    has_work = true;
                    continue;
                }

                let Some(step) = self.best_step(pass, from, to) else { continue };
                self.loads.start_move(self.round, &mut self.pgs[step.there], from.node.id, to.node);
                if let Some(back) = step.back {
                    self.loads.start_move(self.round, &mut self.pgs[back], to.node.id, from.node);
                }
                paired.extend([from.node.id, to.node.id]);
                has_work = true;
            }
        }
        has_work
    }

    fn is_busy(&self, disk: &Disk<'_>) -> bool {
        let load = self.loads.of(disk.node.id);
        load.long_backfills >= MAX_BACKFILLS || load.backfills >= MOVES_PER_NODE
    }

    /// The step that leaves the smallest gap between two disks.
    fn best_step(&self, pass: Pass, from: &Disk<'_>, to: &Disk<'_>) -> Option<Step> {
        let gap = from.utilisation - to.utilisation;
        let per_byte = 1.0 / from.size_bytes + 1.0 / to.size_bytes;
        let churn = from.churn_bytes / from.size_bytes + to.churn_bytes / to.size_bytes;
        if gap <= churn.max(self.noise_bytes * per_byte / 2.0) {
            return None;
        }

        let outgoing = self.movable(from, to);
        let returning = match pass {
            Pass::Exchange if outgoing.is_empty() || !self.round.is_eligible(from.node) => return None,
            Pass::Exchange => self.movable(to, from).into_iter().map(Some).collect(),
            Pass::AcrossMean | Pass::AnyPair => vec![None],
        };

        let narrowed = gap - churn.max(MIN_GAIN * from.utilisation);
        let mut best = None;
        let mut smallest = gap;
        for there in outgoing {
            for back in &returning {
                let left = gap - there.bytes.saturating_sub(back.map_or(0, |back| back.bytes)) as f64 * per_byte;
                let is_worthwhile = left.abs() <= narrowed || (left >= 0.0 && back.is_none());
                if is_worthwhile && left.abs() < smallest {
                    smallest = left.abs();
                    best = Some(Step { there: there.at, back: back.map(|back| back.at) });
                }
            }
        }
        best
    }

    fn movable<'d>(&self, from: &'d Disk<'_>, to: &Disk<'_>) -> Vec<&'d Replica> {
        let room_bytes = self.loads.movable_bytes(self.round, from.node.id, to.node.id).unwrap_or(0);
        let can_start = |pg: &Pg| pg.members.len() == usize::from(pg.factor) && self.loads.has_source(self.round, pg);

        let fitting = from.replicas.iter().filter(|replica| replica.bytes <= room_bytes && replica.may_move(from, to));
        fitting.filter(|replica| can_start(&self.pgs[replica.at])).collect()
    }
}

/// The disks that stay in the cluster, emptiest first.
fn disks<'a>(round: &'a Round<'_>, pgs: &[Pg], loads: &Loads<'_>, stand_ins: &BTreeSet<NodeId>) -> Vec<Disk<'a>> {
    let mut numbers = BTreeMap::new();
    let mut disks = BTreeMap::new();
    let staying = round.nodes.iter().filter(|node| node.chunk && !round.needs_replacement(node.replica()));
    for node in staying.filter(|node| round.is_alive(node.id)) {
        // An unknown label matches no other.
        let domains = [&node.labels.host, &node.labels.rack, &node.labels.zone].map(|label| {
            let next = numbers.len();
            *numbers.entry((label, label.is_empty().then_some(node.id))).or_insert(next)
        });
        let load = loads.of(node.id);
        let disk = Disk {
            node,
            domains,
            size_bytes: load.disk_bytes as f64,
            utilisation: load.bytes as f64 / load.disk_bytes as f64,
            churn_bytes: 0.0,
            takes_only_copies: !stand_ins.contains(&node.id),
            replicas: Vec::new(),
        };
        disks.insert(node.id, disk);
    }

    for (at, pg) in pgs.iter().enumerate().filter(|(_, pg)| loads.measure.is_in_bytes(pg.factor)) {
        let members = pg.members.iter().filter_map(|member| disks.get(&member.replica.node));
        let members: Vec<(NodeId, Domains)> = members.map(|disk| (disk.node.id, disk.domains)).collect();
        let bytes = loads.measure.bytes(pg);
        let may_move = bytes > 0 && members.len() == pg.members.len() && is_stable(round, pg);

        for (node, _) in &members {
            let Some(disk) = disks.get_mut(node) else { continue };
            disk.churn_bytes += loads.measure.churn_bytes(pg) as f64;
            if may_move {
                let others = members.iter().copied().filter(|(other, _)| other != node).collect();
                disk.replicas.push(Replica { at, bytes, others });
            }
        }
    }

    let mut disks: Vec<Disk<'_>> = disks.into_values().collect();
    disks.sort_by(|one, other| one.utilisation.total_cmp(&other.utilisation));
    disks
}
