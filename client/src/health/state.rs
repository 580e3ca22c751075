//! The input of the health checks, and the requests that gather it.

use std::collections::BTreeMap;

use weft_core::site::plan::drain::remaining;
use weft_core::site::tolerance;

use crate::findings::Findings;
use crate::{Client, ClusterMap, FeatureLevel, GroupId, GroupReport, NodeId, NodeReport, Result, User, Whoami};

/// What a cluster and its nodes report at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterState {
    /// The cluster map.
    pub map: ClusterMap,
    /// The reports of the reachable nodes.
    pub reports: BTreeMap<NodeId, NodeReport>,
    /// The cluster's users; empty unless the client is a cluster administrator.
    pub users: Vec<User>,
    /// The time of the observation, in Unix seconds.
    pub now_s: i64,
    pub(crate) findings: BTreeMap<NodeId, Findings>,
}

/// A node's share of the metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MetadataLoad {
    /// The replicas that the cluster map assigns to it.
    pub replicas: usize,
    /// The metadata groups that it leads, including the system group.
    pub groups_led: usize,
    /// The volumes in those groups.
    pub volumes_led: usize,
}

/// Fetches the cluster map, then every node's report. A node that does not answer within three seconds is left out.
///
/// # Errors
/// No node supplied the cluster map within the deadline, or the client's credential was rejected.
pub async fn gather(client: &Client) -> Result<ClusterState> {
    let map = client.refresh_map().await?;
    let state = observe(client, &map).await;
    // Users only give rise to warnings, so a failure to list them must not hide the rest.
    let users = match client.whoami().await {
        Ok(Whoami::User(own)) if own.is_cluster_admin() => client.users().await.unwrap_or_default(),
        _ => Vec::new(),
    };
    Ok(ClusterState { users, ..state })
}

/// Asks the nodes of a known map for their reports. Unlike [`gather`] it needs no quorum, and lists no users.
pub async fn observe(client: &Client, map: &ClusterMap) -> ClusterState {
    let answers = client.survey_nodes(map).await.into_iter();
    let (reports, findings) = answers.map(|(node, (report, findings))| ((node, report), (node, findings))).unzip();
    ClusterState { findings, ..ClusterState::new(map.clone(), reports, client.shared.parts.clock.now().secs) }
}

impl ClusterState {
    /// A state without users.
    pub fn new(map: ClusterMap, reports: BTreeMap<NodeId, NodeReport>, now_s: i64) -> ClusterState {
        ClusterState { map, reports, users: Vec::new(), now_s, findings: BTreeMap::new() }
    }

    /// How many hosts may fail now, whichever they are, with every volume staying readable and writable.
    ///
    /// Only replicas that are known to work count. A host is the label `host` of its nodes.
    pub fn hosts_may_fail(&self) -> usize {
        let is_stalled = |replica| self.findings.values().any(|findings| findings.stalled_replicas.contains(&replica));
        let votes = |group: GroupId, node: NodeId| {
            let Some((_, leader)) = self.leader(group).filter(|(_, leader)| !leader.changing) else { return false };
            let assigned = self.map.group(group).map_or(&[][..], |group| &group.replicas);
            let is_settled = leader.voters.iter().all(|voter| assigned.iter().any(|replica| replica.node == *voter));
            let runs = self.replicas(group).any(|(running, replica)| running == node && !replica.rebuilding);
            is_settled && runs && leader.voters.contains(&node) && !is_stalled((group, node))
        };

        let works = |group: Option<GroupId>, node: NodeId| {
            let Some(report) = self.reports.get(&node).filter(|report| report.disk_failed.is_none()) else {
                return false;
            };
            let is_reverted = self.findings.get(&node).is_some_and(|findings| findings.is_reverted);
            let has_chunks = report.chunk_health.waiting == 0 && report.chunk_health.catch_up.groups == 0;
            !is_reverted && group.map_or(has_chunks, |group| votes(group, node))
        };

        // Data that has not moved yet may have a single replica.
        let is_moving = self.findings.values().flat_map(|findings| &findings.relocations).any(|of| !of.is_unchecked);
        if is_moving { 0 } else { tolerance::hosts_may_fail(&self.map, works) }
    }

    /// The replicas of a metadata group that reachable nodes report, in node order.
    pub fn replicas(&self, group: GroupId) -> impl Iterator<Item = (NodeId, &GroupReport)> {
        let reports = self.reports.iter();
        reports.filter_map(move |(node, report)| Some((*node, report.groups.iter().find(|of| of.group == group)?)))
    }

    /// The leader of a metadata group, if it has a reachable one.
    pub fn leader(&self, group: GroupId) -> Option<(NodeId, &GroupReport)> {
        // A deposed leader that has not noticed yet has a lower term.
        self.replicas(group).filter(|(_, replica)| replica.leader).max_by_key(|(_, replica)| replica.term)
    }

    /// The share of each metadata node.
    pub fn metadata_loads(&self) -> BTreeMap<NodeId, MetadataLoad> {
        let nodes = self.map.nodes.iter().filter(|node| node.meta);
        let mut loads: BTreeMap<_, _> = nodes.map(|node| (node.id, MetadataLoad::default())).collect();

        let volumes = self.map.volumes_per_group();
        for group in &self.map.groups {
            for replica in &group.replicas {
                loads.entry(replica.node).and_modify(|load| load.replicas += 1);
            }
            if let Some(load) = self.leader(group.id).and_then(|(node, _)| loads.get_mut(&node)) {
                load.groups_led += 1;
                load.volumes_led += volumes.get(&group.id).copied().unwrap_or(0);
            }
        }
        loads
    }

    /// The number of placement groups and metadata groups that the cluster map assigns to a node.
    pub fn assignments(&self, node: NodeId) -> usize {
        let held = remaining(&self.map, node);
        held.pgs + held.groups.len()
    }

    /// The cluster's feature level; `None` if no node is reachable.
    pub fn feature_level(&self) -> Option<FeatureLevel> {
        crate::cluster_level(&self.reports)
    }

    /// The level that [`Client::upgrade`] would reach; `None` unless every node is reachable and supports a higher one.
    pub fn available_upgrade(&self) -> Option<FeatureLevel> {
        let levels = self.map.nodes.iter().map(|node| self.reports.get(&node.id).map(|report| report.max_level));
        levels.min().flatten().filter(|supported| Some(*supported) > self.feature_level())
    }
}
