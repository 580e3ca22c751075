//! The planner on large clusters: it adds groups, and balances replicas, leaders and placement groups.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::ids::{GroupId, Incarnation, NodeId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::site::plan::{Liveness, Presence, Report, plan, plan_with_loads};
use weft_core::site::{ClusterMap, Group, Labels, MemberState, Node, PgHistory, SiteCommand, Volume};

/// A cluster map whose nodes carry out every command at once.
struct Cluster {
    map: ClusterMap,
    disks_gib: Vec<u64>,
    loads: BTreeMap<GroupId, u64>,
}

impl Cluster {
    fn new() -> Cluster {
        let mut cluster = Cluster { map: ClusterMap::default(), disks_gib: Vec::new(), loads: BTreeMap::new() };
        cluster.join(1, |node| node.chunk = false);
        let replicas = vec![cluster.map.nodes[0].replica()];
        cluster.map.groups = (0..=2).map(|id| Group { id: GroupId(id), replicas: replicas.clone() }).collect();
        cluster
    }

    fn join(&mut self, count: usize, change: impl Fn(&mut Node)) {
        for _ in 0..count {
            let id = NodeId(self.map.nodes.len() as u32 + 1);
            let mut node = Node { id, incarnation: Incarnation(1), meta: true, chunk: true, ..Node::default() };
            change(&mut node);
            self.map.nodes.push(node);
            self.disks_gib.push(1000);
        }
    }

    /// Puts each volume into the least loaded group, as the state machine does.
    fn create_volumes(&mut self, count: usize) {
        let loads = self.map.volumes_per_group();
        let load = |group: &Group| (loads.get(&group.id).copied().unwrap_or(0), group.id);
        let mut groups: BTreeSet<_> = self.map.groups[1..].iter().map(load).collect();
        for _ in 0..count {
            let (load, group) = groups.pop_first().unwrap();
            groups.insert((load + 1, group));
            let id = VolumeId(self.map.volumes.len() as u64 + 1);
            self.map.volumes.push(Volume { id, group, ..Volume::default() });
        }
    }

    fn liveness(&self) -> Liveness {
        let report = |gib: &u64| Report { total_bytes: gib << 30, free_bytes: gib << 30, ..Report::default() };
        let mut reports: Vec<Report> = self.disks_gib.iter().map(report).collect();
        for pg in &self.map.pgs {
            for member in pg.members.iter().filter(|member| member.state != MemberState::Serving) {
                reports[member.replica.node.0 as usize - 1].complete.push((pg.id, pg.epoch));
            }
        }
        let nodes = self.map.nodes.iter().map(|node| node.id).zip(reports.into_iter().map(Presence::Alive));
        Liveness { nodes: nodes.collect(), repair_after_ms: 1000 }
    }

    fn converge(&mut self) {
        for _ in 0..5000 {
            let commands = plan_with_loads(FeatureLevel::SCALE, &self.map, &self.liveness(), &self.loads);
            if commands.is_empty() {
                return;
            }
            commands.into_iter().for_each(|command| apply(&mut self.map, command));
        }
        panic!("the planner does not converge");
    }

    /// The lowest and the highest sum of a metadata node.
    fn range(&self, shares: impl Iterator<Item = (NodeId, usize)>) -> (usize, usize) {
        let mut sums: BTreeMap<_, _> =
            self.map.nodes.iter().filter(|node| node.meta).map(|node| (node.id, 0)).collect();
        shares.for_each(|(node, share)| *sums.get_mut(&node).unwrap() += share);
        (*sums.values().min().unwrap(), *sums.values().max().unwrap())
    }

    fn assert_balanced(&self) {
        let (fewest, most) = self.range(self.map.groups.iter().flat_map(|g| &g.replicas).map(|r| (r.node, 1)));
        assert!(most <= fewest + 1, "{fewest} to {most} replicas");
        let volumes = self.map.volumes_per_group();
        let led = |group: &Group| (group.replicas[0].node, volumes.get(&group.id).copied().unwrap_or(0));
        let (fewest, most) = self.range(self.map.groups[1..].iter().map(led));
        assert!(most <= fewest + 2, "nodes lead {fewest} to {most} volumes");
    }

    fn pgs_of(&self, node: u32) -> usize {
        self.map.pgs.iter().filter(|pg| pg.members.iter().any(|member| member.replica.node.0 == node)).count()
    }
}

pub(crate) fn apply(map: &mut ClusterMap, command: SiteCommand) {
    match command {
        SiteCommand::AddGroup { existing, replicas } => map.groups.push(Group { id: GroupId(existing), replicas }),
        SiteCommand::SetGroup { group, replicas } => map.groups[group.0 as usize].replicas = replicas,
        SiteCommand::SetPgs { pgs } => {
            for pg in pgs {
                let at = pg.id.0 as usize - 1;
                if at == map.pgs.len() {
                    map.pasts.push(PgHistory::default());
                    map.pgs.push(pg.clone());
                }
                map.pasts[at] = map.pasts[at].then(&pg);
                map.pgs[at] = pg;
            }
        }
        other => panic!("unexpected {other:?}"),
    }
}

fn thousand_nodes(chunk: bool) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.join(999, |node| node.chunk = chunk);
    for _ in 0..10 {
        cluster.converge();
        cluster.create_volumes(1000);
    }
    cluster.converge();
    assert_eq!(cluster.map.groups.len(), 2001);
    cluster.assert_balanced();
    cluster
}

#[test]
#[ignore = "long tier: plans for a large cluster"]
fn a_thousand_nodes_and_ten_thousand_volumes_are_balanced() {
    thousand_nodes(false);
}

#[test]
#[ignore = "long tier: a minute of CPU time"]
fn a_thousand_chunk_servers_get_equal_shares_in_a_map_that_fits_a_message() {
    let cluster = thousand_nodes(true);
    assert_eq!(cluster.map.pgs.len(), 3 * 4 * 999);
    assert!((2..=1000).all(|node| (23..=25).contains(&cluster.pgs_of(node))));
    let bytes = weft_core::codec::encode_sitemap(&cluster.map).len();
    assert!(bytes < weft_core::limits::MAX_MESSAGE / 2, "{bytes} bytes");
}

#[test]
fn a_cluster_that_grows_node_by_node_stays_balanced() {
    let mut cluster = Cluster::new();
    for _ in 0..30 {
        cluster.join(1, |node| node.chunk = false);
        cluster.converge();
        cluster.create_volumes(2);
        cluster.converge();
        cluster.assert_balanced();
    }
}

#[test]
fn leaders_spread_from_one_node() {
    let mut cluster = Cluster::new();
    let replicas = cluster.map.groups[0].replicas.clone();
    cluster.map.groups.extend((3..=24).map(|id| Group { id: GroupId(id), replicas: replicas.clone() }));
    cluster.create_volumes(72);
    cluster.join(11, |node| node.chunk = false);
    cluster.converge();
    assert_eq!(cluster.range(cluster.map.groups[1..].iter().map(|group| (group.replicas[0].node, 1))), (2, 2));
}

/// The cluster has held more volumes before, so each node leads two groups.
fn six_nodes_with_eighteen_volumes() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.join(5, |node| node.chunk = false);
    cluster.create_volumes(60);
    cluster.converge();

    cluster.map.volumes.clear();
    cluster.create_volumes(18);
    cluster.converge();
    cluster
}

fn leaders(cluster: &Cluster) -> Vec<NodeId> {
    cluster.map.groups.iter().map(|group| group.replicas[0].node).collect()
}

#[test]
fn two_busy_groups_get_different_leaders_whatever_their_loads() {
    let before = leaders(&six_nodes_with_eighteen_volumes());
    let pairs = (1..before.len()).flat_map(|one| (1..one).map(move |other| (one, other)));
    let together: Vec<_> = pairs.filter(|(one, other)| before[*one] == before[*other]).collect();
    assert!(!together.is_empty());

    for (one, other) in together {
        for loads in [[1000, 1000], [20_000, 10], [u64::MAX, u64::MAX]] {
            let mut cluster = six_nodes_with_eighteen_volumes();
            cluster.loads = [one, other].map(|group| GroupId(group as u32)).into_iter().zip(loads).collect();
            cluster.converge();

            let after = leaders(&cluster);
            assert_ne!(after[one], after[other], "{loads:?}");
        }
    }
}

#[test]
fn fluctuating_loads_move_no_leader() {
    let mut cluster = six_nodes_with_eighteen_volumes();
    let before = leaders(&cluster);

    for round in 0..50 {
        let load = |group: &Group| (group.id, 900 + (u64::from(group.id.0) + 1) * (round * 37 + 11) % 200);
        cluster.loads = cluster.map.groups.iter().map(load).collect();
        cluster.converge();
        assert_eq!(leaders(&cluster), before, "{:?}", cluster.loads);
    }
}

#[test]
fn no_group_is_added_below_the_feature_level() {
    let mut cluster = Cluster::new();
    cluster.join(8, |_| {});
    assert!(!plan(&cluster.map, &cluster.liveness()).iter().any(|c| matches!(c, SiteCommand::AddGroup { .. })));
}

#[test]
fn no_host_holds_a_quorum_of_a_group() {
    let mut cluster = Cluster::new();
    cluster.join(11, |_| {});
    let host = |node: NodeId| ((node.0 - 1) / 4).to_string();
    cluster.map.nodes.iter_mut().for_each(|node| node.labels = Labels { host: host(node.id), ..Labels::default() });
    cluster.converge();
    for group in &cluster.map.groups {
        let on = |name: &str| group.replicas.iter().filter(|replica| host(replica.node) == name).count();
        assert!(group.replicas.len() == 5 && ["0", "1", "2"].iter().all(|name| on(name) <= 2), "{group:?}");
    }
}

#[test]
fn placement_groups_grow_with_the_servers_and_follow_their_disks() {
    let mut cluster = Cluster::new();
    cluster.join(80, |node| node.meta = false);
    cluster.disks_gib[41..].fill(1500);
    cluster.converge();
    assert_eq!(cluster.map.pgs.len(), 3 * 4 * 80);
    let share = |nodes: std::ops::RangeInclusive<u32>| nodes.map(|node| cluster.pgs_of(node)).sum::<usize>() as f64;
    let ratio = share(42..=81) / share(2..=41);
    assert!((1.35..1.75).contains(&ratio), "disks of 1.5 times the size hold {ratio} times as much");
}
