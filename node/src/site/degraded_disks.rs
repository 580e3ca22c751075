//! The leader's side of degraded disks (`chunk/disk_health`): it gives a suspected node the latency of its peers, and
//! chooses the disks to evict. The planner treats an evicted disk as failed: it gets no new chunks, stays readable, and
//! is replaced after `repair_after_s`.
//!
//! A disk is evicted only if writes can go on without it. One that still works also returns as soon as one of its groups
//! loses another member; writers then prefer the groups without it.
//!
//! The nodes keep the verdicts and the map shows the evictions, so a new leader decides alike.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::NodeId;
use weft_core::site::plan::{Liveness, Presence};
use weft_core::site::{ClusterMap, MemberState, Node, NodeStatus, Pg, min_write_copies};
use weft_proto::pb;

/// How long a report counts in comparisons.
const REPORT_LIFETIME: Duration = Duration::from_secs(10);
/// No further working disk is evicted once one chunk node in this many has failed or is evicted.
const NODES_PER_EVICTION: usize = 10;

/// The last report of each chunk node.
#[derive(Default)]
pub(super) struct DegradedDisks(Mutex<BTreeMap<NodeId, (Instant, pb::DiskReport)>>);

impl DegradedDisks {
    pub(super) fn note(&self, node: NodeId, report: Option<pb::DiskReport>, now: Instant) {
        match report {
            Some(report) => self.0.lock().insert(node, (now, report)),
            None => self.0.lock().remove(&node),
        };
    }

    /// Fills in the reply to a node's heartbeat.
    pub(super) fn answer(&self, node: NodeId, reply: &mut pb::HeartbeatReply, now: Instant) {
        let reports = self.0.lock();
        let peers = reports.iter().filter(|(id, (at, _))| **id != node && now - *at < REPORT_LIFETIME);
        let peers: Vec<&pb::DiskReport> = peers.map(|(_, (_, report))| report).collect();

        reply.recoveries = reports.values().map(|(_, report)| report.recovery).fold(0, u64::wrapping_add);
        reply.probe_disk = peers.iter().any(|report| report.suspected);
        if reports.get(&node).is_some_and(|(_, report)| report.suspected) {
            reply.peer_flush_us = median_flush_us(&peers).unwrap_or(0);
        }
    }

    /// The input of the write weights, in which degraded disks have almost no space.
    pub(super) fn for_writers(&self, liveness: &Liveness) -> Liveness {
        let mut liveness = liveness.clone();
        for (node, (_, disk)) in &*self.0.lock() {
            if disk.degraded_ms > 0
                && let Some(Presence::Alive(report)) = liveness.nodes.get_mut(node)
            {
                report.free_bytes = 1;
            }
        }
        liveness
    }

    /// Marks the disks to evict as failed in the planner's input.
    pub(super) fn evict(&self, map: &ClusterMap, liveness: &mut Liveness) {
        let mut reports = self.0.lock();
        reports.retain(|node, _| map.node(*node).is_some());

        let has_failed = |node: &Node| match liveness.nodes.get(&node.id) {
            Some(Presence::Alive(report)) => report.failed,
            _ => true,
        };
        let degraded = reports.iter().filter(|(_, (_, report))| report.degraded_ms > 0);
        let degraded = degraded.filter_map(|(node, (_, report))| Some((map.node(*node)?, report)));
        let degraded = degraded.filter(|(node, _)| !has_failed(node)).collect();

        for node in choose(map, degraded) {
            if let Some(Presence::Alive(report)) = liveness.nodes.get_mut(&node) {
                report.full = true;
                report.failed = true;
                report.cramped_ms = report.cramped_ms.max(reports[&node].1.degraded_ms);
            }
        }
    }
}

/// Unknown unless most peers have a measurement.
fn median_flush_us(peers: &[&pb::DiskReport]) -> Option<u64> {
    let mut known: Vec<u64> = peers.iter().map(|report| report.flush_us).filter(|time| *time > 0).collect();
    known.sort_unstable();
    (known.len() * 2 > peers.len()).then(|| known[known.len() / 2])
}

/// The disks to evict. Hung ones come first, then those that are evicted already.
fn choose(map: &ClusterMap, mut degraded: Vec<(&Node, &pb::DiskReport)>) -> BTreeSet<NodeId> {
    let is_out = |node: &Node| node.status == NodeStatus::Failed;
    degraded.sort_by_key(|(node, report)| Reverse((report.hung, is_out(node), report.degraded_ms)));
    let servers = || map.nodes.iter().filter(|node| node.chunk);
    let limit = (servers().count() / NODES_PER_EVICTION).max(1);

    let mut evicted = BTreeSet::new();
    for (node, report) in degraded {
        let out = servers().filter(|other| is_out(other) || evicted.contains(&other.id)).count();
        evicted.insert(node.id);

        let rest = Remainder { map, evicted: &evicted };
        let may_go = report.hung || ((is_out(node) || out < limit) && rest.has_all_but(node));
        if !(may_go && rest.takes_writes()) {
            evicted.remove(&node.id);
        }
    }
    evicted
}

/// The cluster without some disks.
struct Remainder<'a> {
    map: &'a ClusterMap,
    evicted: &'a BTreeSet<NodeId>,
}

impl Remainder<'_> {
    fn works(&self, node: &Node) -> bool {
        node.chunk && node.status == NodeStatus::Up && !self.evicted.contains(&node.id)
    }

    fn serving(&self, pg: &Pg) -> usize {
        let serving = pg.members.iter().filter(|member| member.state == MemberState::Serving);
        serving.filter_map(|member| self.map.node_of(member.replica)).filter(|node| self.works(node)).count()
    }

    /// Whether each replication factor has a group that can acknowledge a write.
    fn takes_writes(&self) -> bool {
        let factors: BTreeSet<u8> = self.map.pgs.iter().map(|pg| pg.factor).collect();
        let has_group =
            |factor| self.map.pgs.iter().any(|pg| pg.factor == factor && self.serving(pg) >= min_write_copies(factor));
        factors.into_iter().all(has_group)
    }

    /// Whether the node's groups lack no other member.
    fn has_all_but(&self, node: &Node) -> bool {
        let mut own = self.map.pgs.iter().filter(|pg| pg.members.iter().any(|member| member.replica == node.replica()));
        own.all(|pg| self.serving(pg) + 1 >= usize::from(pg.factor))
    }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{PgEpoch, PgId};
    use weft_core::site::plan::{PgSizes, Report, WriteWeights};
    use weft_core::site::{Labels, PgMember};

    use super::*;

    const NONE: [u32; 0] = [];

    /// A node on each of these hosts, and a group on every three neighbours of the ring.
    fn ring(hosts: &str) -> ClusterMap {
        let node = |(id, host): (u32, char)| {
            let labels = Labels { host: host.into(), ..Labels::default() };
            Node { id: NodeId(id), chunk: true, labels, ..Node::default() }
        };
        let nodes: Vec<Node> = (0..).zip(hosts.chars()).map(node).collect();

        let member = |at: usize| PgMember { replica: nodes[at % nodes.len()].replica(), state: MemberState::Serving };
        let pg =
            |at| Pg { id: PgId(at as u32), factor: 3, epoch: PgEpoch(1), members: (at..at + 3).map(member).collect() };
        ClusterMap { pgs: (0..nodes.len()).map(pg).collect(), nodes, ..ClusterMap::default() }
    }

    fn evicted(map: &ClusterMap, degraded: &[usize], hung: bool) -> Vec<u32> {
        let report = pb::DiskReport { degraded_ms: 1, hung, ..pb::DiskReport::default() };
        choose(map, degraded.iter().map(|at| (&map.nodes[*at], &report)).collect()).iter().map(|id| id.0).collect()
    }

    #[test]
    fn a_slow_disk_is_evicted_while_its_groups_lack_no_other_member() {
        assert_eq!(evicted(&ring("abcd"), &[0], false), [0]);
        assert_eq!(evicted(&ring("abc"), &[0, 1], false), [0], "two copies are enough for a write");

        let mut map = ring("abcdefgh");
        map.nodes[0].status = NodeStatus::Failed;
        map.nodes[4].status = NodeStatus::Away;
        assert_eq!(evicted(&map, &[0], false), [0]);
        map.nodes[1].status = NodeStatus::Away;
        assert_eq!(evicted(&map, &[0], false), NONE, "one of its groups needs it again");
    }

    #[test]
    fn evictions_do_not_cascade() {
        let mut map = ring("abcdefghijklmnopqrst");
        assert_eq!(evicted(&map, &[0, 1, 5, 10, 15], false), [0, 5]);
        map.nodes[15].status = NodeStatus::Failed;
        assert_eq!(evicted(&map, &[0, 1, 5, 10, 15], false), [0, 15]);
    }

    #[test]
    fn a_hung_disk_is_evicted_if_writes_can_go_on() {
        assert_eq!(evicted(&ring("abc"), &[0, 1], true), [0]);
    }

    #[test]
    fn writers_avoid_a_degraded_disk_that_stays() {
        let map = ring("abcdefgh");
        let report = || Report { total_bytes: 1 << 40, free_bytes: 1 << 39, ..Report::default() };
        let nodes = map.nodes.iter().map(|node| (node.id, Presence::Alive(report()))).collect();
        let disks = DegradedDisks::default();
        disks.note(NodeId(2), Some(pb::DiskReport { degraded_ms: 1, ..Default::default() }), Instant::now());

        let liveness = disks.for_writers(&Liveness { nodes, repair_after_ms: 0 });
        let weights: Vec<_> = WriteWeights::plan(&map, &liveness, &PgSizes::default()).iter().collect();
        assert_eq!(weights, [0, 1, 2].map(|pg| (PgId(pg), 1)));
    }

    #[test]
    fn a_comparison_needs_most_peers() {
        let median = |times: [u64; 4]| {
            median_flush_us(&times.map(|flush_us| pb::DiskReport { flush_us, ..Default::default() }).each_ref())
        };
        assert_eq!([[1, 0, 0, 2], [9, 0, 1, 2], [1, 9, 9, 1]].map(median), [None, Some(2), Some(9)]);
    }
}
