//! Seeded property tests of the planner with sizes. The model's backfills take several rounds, its writers follow the
//! write weights, and its leader can lose all that it has observed.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::ids::{Incarnation, NodeId, PgId};
use weft_core::level::FeatureLevel;
use weft_core::limits::MOVES_PER_NODE;
use weft_core::site::plan::{Liveness, Observed, PgSize, Presence, Report, WriteWeights, plan_observed};
use weft_core::site::{ClusterMap, Labels, MemberState, Node, Pg, SiteCommand};
use xxhash_rust::xxh3::xxh3_64;

const GB: u64 = 1_000_000_000;
const TB: u64 = 1000 * GB;
/// After so many rounds, the planner has forgotten that sizes have changed.
const CALM_ROUNDS: usize = 100;

/// Two seeds, from `WEFT_SEED` on.
#[allow(clippy::disallowed_methods, reason = "it only chooses the cases")]
fn seeds() -> std::ops::Range<u64> {
    let first = std::env::var("WEFT_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    first..first + 2
}

#[derive(Default)]
struct Cluster {
    map: ClusterMap,
    disks: Vec<u64>,
    bytes: BTreeMap<PgId, u64>,
    observed: Observed,
    /// The nodes that send no heartbeats.
    absent: BTreeMap<NodeId, Presence>,
    /// The nodes of an earlier release, which report no sizes.
    released: BTreeSet<NodeId>,
    is_backfill_stalled: bool,
    copied_bytes: u64,
    random: u64,
}

fn nodes(pg: &Pg) -> impl Iterator<Item = NodeId> {
    pg.members.iter().map(|member| member.replica.node)
}

fn at(node: NodeId) -> usize {
    node.0 as usize - 1
}

impl Cluster {
    /// Its groups are placed by count, as a release places them.
    fn new(seed: u64, hosts: usize, disks: &[u64]) -> Cluster {
        let mut cluster = Cluster { random: seed, ..Cluster::default() };
        cluster.join(hosts, disks);
        while cluster.round() {}
        cluster
    }

    /// Adds disks, in turn to each of some new hosts.
    fn join(&mut self, hosts: usize, disks: &[u64]) {
        let first = self.disks.len();
        for nth in 0..disks.len() {
            let id = NodeId((first + nth + 1) as u32);
            let labels = Labels { host: (first + nth % hosts).to_string(), zone: "one".into(), ..Labels::default() };
            self.map.nodes.push(Node { id, incarnation: Incarnation(1), chunk: true, labels, ..Node::default() });
        }
        self.disks.extend(disks);
    }

    fn roll(&mut self) -> u64 {
        self.random = xxh3_64(&self.random.to_le_bytes());
        self.random
    }

    /// Fills a part of the disks through the groups of one factor, whose sizes differ by up to 30 % from their mean.
    fn fill(&mut self, factor: u8, percent: u64) {
        let pgs: Vec<PgId> = self.pgs(factor).map(|pg| pg.id).collect();
        let mean = self.disks.iter().sum::<u64>() / 100 * percent / u64::from(factor) / pgs.len() as u64;
        for pg in pgs {
            let bytes = mean / 100 * (70 + self.roll() % 61);
            self.bytes.insert(pg, bytes);
        }
    }

    fn write(&mut self, count: usize, bytes: u64) {
        let weights = WriteWeights::plan(&self.map, &self.liveness(), &self.observed.sizes.clone().unwrap_or_default());
        let pgs: Vec<Pg> = self.pgs(3).cloned().collect();
        for _ in 0..count {
            let pg = weights.draw(self.roll(), |random| pgs.get(random as usize % pgs.len())).next().unwrap();
            *self.bytes.entry(pg.id).or_default() += bytes;
        }
    }

    fn pgs(&self, factor: u8) -> impl Iterator<Item = &Pg> {
        self.map.pgs.iter().filter(move |pg| pg.factor == factor)
    }

    fn size(&self, pg: &Pg) -> u64 {
        self.bytes.get(&pg.id).copied().unwrap_or(0)
    }

    fn held(&self) -> Vec<u64> {
        let mut held = vec![0; self.disks.len()];
        for pg in &self.map.pgs {
            nodes(pg).for_each(|node| held[at(node)] += self.size(pg));
        }
        held
    }

    fn liveness(&self) -> Liveness {
        let report = |(&total_bytes, held): (&u64, u64)| Report {
            total_bytes,
            free_bytes: total_bytes.checked_sub(held).expect("no disk overflows"),
            ..Report::default()
        };
        let mut reports: Vec<Report> = self.disks.iter().zip(self.held()).map(report).collect();

        let is_lucky = |pg: &Pg| !self.is_backfill_stalled && self.random.rotate_left(pg.id.0) & 1 == 0;
        for pg in self.map.pgs.iter().filter(|pg| self.size(pg) == 0 || is_lucky(pg)) {
            for member in pg.members.iter().filter(|member| member.state != MemberState::Serving) {
                reports[at(member.replica.node)].complete.push((pg.id, pg.epoch));
            }
        }

        let alive = self.map.nodes.iter().map(|node| node.id).zip(reports.into_iter().map(Presence::Alive));
        Liveness { nodes: alive.chain(self.absent.clone()).collect(), repair_after_ms: 1000 }
    }

    fn observe(&mut self) {
        self.observed.sizes.get_or_insert_default().observe(&self.map, |replica, pg| {
            let bytes = self.bytes.get(&pg).copied().unwrap_or(0);
            let reports = !self.released.contains(&replica.node) && !self.absent.contains_key(&replica.node);
            reports.then_some(PgSize { bytes, chunks: bytes >> 22 })
        });
    }

    /// Plans and applies. Returns whether anything has changed, or is still moving.
    fn round(&mut self) -> bool {
        self.roll();
        self.observe();
        let commands = plan_observed(FeatureLevel::BASE, &self.map, &self.liveness(), &self.observed);
        let has_changed = !commands.is_empty();

        for command in commands {
            match &command {
                SiteCommand::NodeStatus { changes } => {
                    changes.iter().for_each(|(node, status)| self.map.nodes[at(*node)].status = *status);
                    continue;
                }
                SiteCommand::SetPgs { pgs } => pgs.iter().for_each(|pg| self.check(pg)),
                _ => {}
            }
            crate::scale::apply(&mut self.map, command);
        }
        has_changed || self.map.pgs.iter().any(|pg| pg.members.len() > usize::from(pg.factor))
    }

    fn check(&mut self, pg: &Pg) {
        let hosts: BTreeSet<_> = nodes(pg).map(|node| &self.map.nodes[at(node)].labels.host).collect();
        assert!(hosts.len() >= usize::from(pg.factor), "replicas share a host: {pg:?}");

        if let Some(was) = self.map.pg(pg.id) {
            let added = nodes(pg).filter(|node| nodes(was).all(|old| old != *node)).count();
            self.copied_bytes += added as u64 * self.size(pg);
        }
    }

    fn calm(&mut self) {
        (0..CALM_ROUNDS).for_each(|_| self.observe());
    }

    fn converge(&mut self) {
        self.calm();
        assert!((0..1000).any(|_| !self.round()), "the planner does not converge");
    }

    #[track_caller]
    fn assert_even(&self, case: &str) {
        let held = self.held();
        let mean = held.iter().sum::<u64>() as f64 / self.disks.iter().sum::<u64>() as f64;
        let shares: Vec<f64> =
            held.iter().zip(&self.disks).map(|(held, disk)| *held as f64 / *disk as f64 / mean).collect();
        assert!(shares.iter().all(|share| (share - 1.0).abs() <= 0.15), "{case}: {shares:.2?}");
    }

    /// The number of groups with data that each disk backfills.
    fn backfills(&self) -> BTreeMap<NodeId, usize> {
        let members = self.map.pgs.iter().filter(|pg| self.size(pg) > 0).flat_map(|pg| &pg.members);
        let mut counts = BTreeMap::new();
        for member in members.filter(|member| member.state == MemberState::Behind) {
            *counts.entry(member.replica.node).or_default() += 1;
        }
        counts
    }
}

#[test]
fn after_doubling_each_disk_has_its_share_and_little_has_moved_twice() {
    let clusters: [(u8, usize, &[u64]); 8] = [
        (1, 1, &[TB]),
        (2, 2, &[TB; 2]),
        (3, 3, &[TB; 3]),
        (3, 4, &[TB; 4]),
        (2, 4, &[TB; 4]),
        (3, 4, &[TB, TB, 2 * TB, 2 * TB]),
        (3, 6, &[4 * TB, 6 * TB, 8 * TB, 8 * TB, 10 * TB, 12 * TB]),
        (3, 4, &[TB; 12]),
    ];
    for seed in seeds() {
        for (factor, hosts, disks) in clusters {
            let case = format!("seed {seed}, {factor} copies on {disks:?}");
            let mut cluster = Cluster::new(seed, hosts, disks);
            cluster.fill(factor, [1, 60][seed as usize % 2]);
            cluster.join(hosts, disks);
            cluster.converge();
            cluster.assert_even(&case);

            // Half of the data must move.
            let copied = std::mem::take(&mut cluster.copied_bytes) as f64 / cluster.held().iter().sum::<u64>() as f64;
            assert!(copied < 0.9, "{case}: {copied}");

            cluster.observed = Observed::default();
            cluster.converge();
            assert_eq!(cluster.copied_bytes, 0, "{case}: a new leader moves nothing");
        }
    }
}

#[test]
fn writes_and_changes_of_leader_cause_no_oscillation() {
    for seed in seeds() {
        let disks = [TB, TB, TB, 2 * TB, 2 * TB];
        let mut cluster = Cluster::new(seed, 5, &disks);
        cluster.fill(3, 40);
        let run = |cluster: &mut Cluster| {
            for round in 0..300 {
                cluster.write(10, GB / 20);
                if round < 60 && cluster.roll().is_multiple_of(20) {
                    cluster.observed = Observed::default();
                }
                cluster.round();
            }
            std::mem::take(&mut cluster.copied_bytes) as f64 / cluster.held().iter().sum::<u64>() as f64
        };

        cluster.join(5, &disks);
        let copied = [run(&mut cluster), run(&mut cluster)];
        assert!(copied[0] < 0.75 && copied[1] < 0.05, "seed {seed}: {copied:?}");

        cluster.converge();
        cluster.assert_even(&format!("seed {seed}"));
    }
}

#[test]
fn a_move_ends_as_planned_when_its_reason_is_gone() {
    let mut cluster = Cluster::new(0, 4, &[TB; 4]);
    cluster.fill(3, 50);
    cluster.join(4, &[TB; 4]);
    cluster.calm();
    cluster.round();
    let planned: Vec<Vec<NodeId>> = cluster.pgs(3).map(|pg| nodes(pg).take(3).collect()).collect();
    assert_eq!(cluster.backfills().len(), 4);

    cluster.disks[..4].fill(100 * TB);
    cluster.observed = Observed::default();
    cluster.observed.skips_byte_search = true;
    cluster.converge();
    assert!(cluster.pgs(3).zip(planned).all(|(pg, planned)| nodes(pg).eq(planned)));
}

#[test]
fn unknown_sizes_pause_balancing_but_not_a_drain() {
    let mut cluster = Cluster::new(0, 4, &[TB; 4]);
    cluster.fill(3, 50);
    cluster.released = (1..=3).map(NodeId).collect();
    cluster.join(4, &[TB; 4]);
    cluster.converge();
    assert_eq!(cluster.copied_bytes, 0);

    cluster.map.nodes[0].draining = true;
    cluster.converge();
    assert_eq!(cluster.held()[0], 0);

    cluster.map.nodes[0].draining = false;
    cluster.released.clear();
    cluster.converge();
    cluster.assert_even("after the upgrade");
}

#[test]
fn a_growing_cluster_closes_its_groups_and_fills_unequal_disks_alike() {
    let mut cluster = Cluster::new(0, 6, &[TB, TB, TB, 2 * TB, 2 * TB, 2 * TB]);
    cluster.observed.skips_byte_search = true;
    for _ in 0..200 {
        cluster.write(100, GB / 10);
        cluster.round();
    }

    assert!(cluster.bytes.values().all(|bytes| *bytes < TB / 40), "{:?}", cluster.bytes);
    assert_eq!(cluster.pgs(3).filter(|pg| cluster.size(pg) < TB / 50).count(), 24);
    cluster.assert_even("by the writers alone");
}

#[test]
fn closed_groups_take_writes_while_new_ones_would_share_a_host() {
    let mut cluster = Cluster::new(0, 3, &[TB; 6]);
    cluster.absent = [3, 6].map(|node| (NodeId(node), Presence::Silent { for_ms: 1 })).into();
    cluster.fill(3, 50);
    cluster.converge();
    cluster.write(1, GB);
    assert_eq!(cluster.pgs(3).count(), 24);

    cluster.absent.clear();
    cluster.converge();
    assert_eq!(cluster.pgs(3).count(), 48);
}

#[test]
fn brief_outages_and_elections_put_no_replicas_on_one_host() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3, &[TB; 9]);
        cluster.fill(3, 30);
        cluster.converge();
        cluster.disks[..3].fill(3 * TB);
        cluster.map.nodes[8].draining = true;

        for round in 0..150 {
            let node = NodeId(1 + (cluster.roll() % 9) as u32);
            cluster.absent = match round % 15 {
                0 => [3, 6].map(|node| (NodeId(node), Presence::Unsure)).into(),
                5 => [(node, Presence::Silent { for_ms: 1 })].into(),
                _ => BTreeMap::new(),
            };
            cluster.round();
        }
        cluster.converge();
        assert_eq!(cluster.held()[8], 0);
    }
}

#[test]
#[allow(clippy::print_stdout, reason = "the scale benchmark reads the figure")]
fn most_disks_share_the_repair_of_a_lost_server() {
    let mut cluster = Cluster::new(0, 12, &[16 * TB; 144]);
    cluster.fill(3, 70);
    let lost = cluster.map.nodes.iter().filter(|node| node.labels.host == "0");
    cluster.absent = lost.map(|node| (node.id, Presence::Silent { for_ms: 1000 })).collect();
    cluster.is_backfill_stalled = true;
    for _ in 0..2 {
        cluster.round();
    }

    let backfills = cluster.backfills();
    println!("disks that share the repair: {} of 132", backfills.len());
    assert!(backfills.len() >= 100 && backfills.values().all(|count| *count <= MOVES_PER_NODE), "{backfills:?}");
    assert_eq!(backfills.values().sum::<usize>(), 144, "every lost replica is being rebuilt");
}

#[test]
#[ignore = "long tier: plans for a large cluster"]
fn six_servers_of_twelve_disks_double() {
    let mut cluster = Cluster::new(0, 6, &[12 * TB; 72]);
    cluster.fill(3, 70);
    cluster.join(6, &[16 * TB; 72]);
    cluster.converge();
    cluster.assert_even("144 disks");
    assert!((0..100).all(|_| !cluster.round()), "it stays at rest");
}
