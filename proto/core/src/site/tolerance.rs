//! How many hosts may fail without an outage, computed from the cluster map.
//!
//! A host is the label `host` of its nodes. A node without that label is a host of its own.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterMap, Group, MemberState, Node, NodeStatus, Pg, min_write_copies};
use crate::ids::{GroupId, NodeId};

/// The hosts that a majority and a second copy need, if one of them is to be spare.
pub const MIN_HOSTS: usize = 3;

/// The number of nodes on each host, highest first.
pub fn nodes_per_host<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Vec<usize> {
    let mut counts: BTreeMap<(&str, Option<NodeId>), usize> = BTreeMap::new();
    for node in nodes {
        let host = node.labels.host.as_str();
        *counts.entry((host, host.is_empty().then_some(node.id))).or_default() += 1;
    }

    let mut counts: Vec<usize> = counts.into_values().collect();
    counts.sort_unstable_by(|one, other| other.cmp(one));
    counts
}

/// How many hosts may fail, in the worst case, with at least `needed` of these nodes left.
pub fn spare_hosts<'a>(nodes: impl IntoIterator<Item = &'a Node>, needed: usize) -> usize {
    let counts = nodes_per_host(nodes);
    (1..=counts.len()).take_while(|failed| counts[*failed..].iter().sum::<usize>() >= needed).count()
}

/// How many hosts may fail with every group keeping its quorum, and every volume staying readable and writable.
///
/// Only nodes that are up count, and of their replicas only those for which `works` holds. It is called with `None`
/// for a node's chunks.
pub fn hosts_may_fail(map: &ClusterMap, works: impl Fn(Option<GroupId>, NodeId) -> bool) -> usize {
    let is_up = |node: &Node| node.status != NodeStatus::Away;

    let quorums = map.groups.iter().map(|group| {
        let working = voters(map, group).filter(|node| is_up(node) && works(Some(group.id), node.id));
        spare_hosts(working, majority(group))
    });

    let has_chunks = |node: &&Node| node.chunk && is_up(node) && works(None, node.id);
    let factors = factors_in_use(map);
    let used = map.pgs.iter().filter(|pg| factors.contains(&pg.factor));
    let reads = used.map(|pg| spare_hosts(serving(map, pg).filter(has_chunks), 1));

    let writable = || map.nodes.iter().filter(has_chunks).filter(|node| !node.status.is_closed());
    let writes = factors.iter().map(|factor| spare_hosts(writable(), min_write_copies(*factor)));

    quorums.chain(reads).chain(writes).min().unwrap_or(0)
}

/// The groups that lose their quorum with one host, although the cluster has enough hosts to avoid that.
pub fn crowded_groups(map: &ClusterMap) -> Vec<GroupId> {
    if nodes_per_host(map.nodes.iter().filter(|node| node.meta && !node.draining)).len() < MIN_HOSTS {
        return Vec::new();
    }

    let is_crowded = |group: &&Group| {
        let most = nodes_per_host(voters(map, group)).first().copied().unwrap_or(0);
        most > 1 && group.replicas.len() - most < majority(group)
    };
    map.groups.iter().filter(is_crowded).map(|group| group.id).collect()
}

/// The number of placement groups in use whose several copies are all on one host, although the cluster has another.
pub fn crowded_pgs(map: &ClusterMap) -> usize {
    if nodes_per_host(map.nodes.iter().filter(|node| node.chunk && !node.draining)).len() < 2 {
        return 0;
    }

    let factors = factors_in_use(map);
    let used = map.pgs.iter().filter(|pg| factors.contains(&pg.factor));
    used.filter(
        |pg| matches!(nodes_per_host(serving(map, pg))[..], [copies] if copies >= usize::from(pg.factor).max(2)),
    )
    .count()
}

/// The names of the volumes with one copy, in a cluster that has nodes for more.
pub fn single_copy_volumes(map: &ClusterMap) -> Vec<String> {
    if map.nodes.iter().filter(|node| node.chunk && !node.draining).count() < 2 {
        return Vec::new();
    }

    let single = map.volumes.iter().filter(|volume| volume.replication == 1 && !volume.deleting);
    single.map(|volume| volume.name.clone()).collect()
}

fn majority(group: &Group) -> usize {
    group.replicas.len() / 2 + 1
}

fn voters<'a>(map: &'a ClusterMap, group: &'a Group) -> impl Iterator<Item = &'a Node> {
    group.replicas.iter().filter_map(|replica| map.node(replica.node).filter(|node| node.meta_replica() == *replica))
}

fn serving<'a>(map: &'a ClusterMap, pg: &'a Pg) -> impl Iterator<Item = &'a Node> {
    pg.members.iter().filter(|member| member.state == MemberState::Serving).filter_map(|m| map.node_of(m.replica))
}

fn factors_in_use(map: &ClusterMap) -> BTreeSet<u8> {
    map.volumes.iter().filter(|volume| !volume.deleting).map(|volume| volume.replication).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{PgEpoch, PgId};
    use crate::site::{Labels, PgMember, Volume};

    /// A node on each of `hosts`, with one group and one placement group on the first nodes.
    fn cluster(hosts: &[&str], voters: usize, replication: u8) -> ClusterMap {
        let node = |(id, host): (u32, &&str)| Node {
            id: NodeId(id),
            meta: true,
            chunk: true,
            labels: Labels { host: host.to_string(), ..Labels::default() },
            ..Node::default()
        };
        let nodes: Vec<Node> = (1..).zip(hosts).map(node).collect();

        let replicas = nodes.iter().take(voters).map(Node::replica).collect();
        let member = |node: &Node| PgMember { replica: node.replica(), state: MemberState::Serving };
        let members = nodes.iter().take(replication.into()).map(member).collect();
        ClusterMap {
            nodes,
            groups: vec![Group { id: GroupId(0), replicas }],
            pgs: vec![Pg { id: PgId(1), factor: replication, epoch: PgEpoch(1), members }],
            volumes: vec![Volume { name: "v".into(), replication, ..Volume::default() }],
            ..ClusterMap::default()
        }
    }

    #[test]
    fn the_weakest_group_or_volume_decides() {
        let cases: [(&[&str], usize, u8, usize); 8] = [
            (&["a"], 1, 1, 0),
            (&["a", "a", "a"], 3, 3, 0),
            (&["a", "b", "c"], 3, 3, 1),
            (&["", "", ""], 3, 2, 1),
            (&["a", "b", "c"], 3, 1, 0),
            (&["a", "a", "b", "c"], 3, 3, 0),
            (&["a", "b", "c", "d", "e"], 5, 3, 2),
            (&["a", "b", "c", "a", "b"], 5, 3, 1),
        ];
        for (hosts, voters, replication, expected) in cases {
            let map = cluster(hosts, voters, replication);
            assert_eq!(hosts_may_fail(&map, |_, _| true), expected, "{hosts:?} with replication {replication}");
        }
    }

    #[test]
    fn a_replica_that_does_not_work_is_not_counted() {
        let map = cluster(&["a", "b", "c"], 3, 3);
        assert_eq!(hosts_may_fail(&map, |group, node| group.is_none() || node != NodeId(2)), 0);
    }

    #[test]
    fn crowding_is_reported_only_if_it_can_be_avoided() {
        assert_eq!(crowded_groups(&cluster(&["a", "a", "b", "c"], 3, 3)), [GroupId(0)]);
        assert_eq!(crowded_groups(&cluster(&["a", "a", "b"], 3, 3)), []);
        assert_eq!(crowded_pgs(&cluster(&["a", "a", "b"], 3, 2)), 1);
        assert_eq!(crowded_pgs(&cluster(&["a", "a", "a"], 3, 2)), 0);
        assert_eq!(single_copy_volumes(&cluster(&["a", "a"], 2, 1)), ["v"]);
        assert!(single_copy_volumes(&cluster(&["a"], 1, 1)).is_empty());
    }
}
