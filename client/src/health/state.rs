//! The input of the health checks, and the requests that gather it.

use std::collections::BTreeMap;

use weft_core::site::plan::drain::remaining;

use crate::{Client, FeatureLevel, GroupId, GroupReport, NodeId, NodeReport, Result, SiteMap, User, Whoami};

/// What a cluster and its nodes report at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterState {
    /// The cluster map.
    pub map: SiteMap,
    /// The reports of the reachable nodes.
    pub reports: BTreeMap<NodeId, NodeReport>,
    /// The cluster's users; empty unless the client is a cluster administrator.
    pub users: Vec<User>,
    /// The time of the observation, in Unix seconds.
    pub now_s: i64,
}

/// Fetches the cluster map, then every node's report. A node that does not answer within three seconds is left out.
///
/// # Errors
/// No node supplied the cluster map within the deadline, or the client's credential was rejected.
pub async fn gather(client: &Client) -> Result<ClusterState> {
    let map = client.refresh_map().await?;
    let reports = client.node_reports(&map).await;
    // Users only give rise to warnings, so a failure to list them must not hide the rest.
    let users = match client.whoami().await {
        Ok(Whoami::User(own)) if own.is_cluster_admin() => client.users().await.unwrap_or_default(),
        _ => Vec::new(),
    };
    Ok(ClusterState { map: SiteMap::clone(&map), reports, users, now_s: client.shared.parts.clock.now().secs })
}

impl ClusterState {
    /// A state without users.
    pub fn new(map: SiteMap, reports: BTreeMap<NodeId, NodeReport>, now_s: i64) -> ClusterState {
        ClusterState { map, reports, users: Vec::new(), now_s }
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
