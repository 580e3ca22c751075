//! The cluster's feature level: reading it and raising it.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_core::ids::NodeId;
use weft_core::level::{Blocker, FeatureLevel, blockers};
use weft_proto::pb;

use crate::ClusterMap;
use crate::client::Client;
use crate::error::Result;
use crate::retry::Retry;
use crate::status::NodeReport;
use crate::trust::envelope;

/// The result of [`Client::upgrade`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Upgrade {
    /// The cluster's level before the call.
    pub previous: FeatureLevel,
    /// The level that was aimed for. The cluster has it if there are no blockers, and is unchanged otherwise.
    pub target: FeatureLevel,
    /// The nodes that prevent the upgrade.
    pub blockers: Vec<Blocker>,
}

/// The cluster's level according to its nodes' reports; `None` without any report.
pub fn cluster_level(reports: &BTreeMap<NodeId, NodeReport>) -> Option<FeatureLevel> {
    // A node adopts a level only after the cluster has, so the highest reported level is the cluster's.
    reports.values().map(|report| report.level).max()
}

impl Client {
    /// The reports of all nodes of `map` that answer within three seconds.
    pub async fn node_reports(&self, map: &ClusterMap) -> BTreeMap<NodeId, NodeReport> {
        self.survey_nodes(map).await.into_iter().map(|(node, (report, _))| (node, report)).collect()
    }

    /// Raises the cluster to the highest feature level that its nodes support, and waits until every node that answers
    /// and every group has it. This cannot be undone: older binaries refuse the data directories afterwards. Calling it
    /// again is harmless.
    ///
    /// # Errors
    /// The caller is not an administrator of the cluster, or the deadline passed. Nodes that are too old or not running
    /// are not an error: see [`Upgrade::blockers`].
    pub async fn upgrade(&self) -> Result<Upgrade> {
        let map = self.refresh_map().await?;
        let mut upgrade = plan(&map, &self.node_reports(&map).await);
        // An old node does not know the request. Unreachable nodes are left to the leader, which has their heartbeats.
        if upgrade.blockers.iter().any(|blocker| blocker.max_level.is_some()) {
            return Ok(upgrade);
        }

        let level = upgrade.target.0;
        let reply = self.shared.at_any_node(|addr, call| async move {
            let request = pb::UpgradeRequest { envelope: self.with_origin(envelope(&call)), level };
            self.shared.call_site_service(&addr, &call, |mut site| async move { site.upgrade(request).await }).await
        });
        upgrade.blockers = reply.await?.blockers.into_iter().map(Blocker::from).collect();

        if upgrade.blockers.is_empty() {
            let mut retry = Retry::new(&self.shared.options);
            while let Some(lagging) = lagging(&map, &self.node_reports(&map).await, upgrade.target) {
                retry.pause(&*self.shared.parts.dice, Duration::from_millis(100), &lagging).await?;
            }
        }
        Ok(upgrade)
    }
}

/// Aims for the newest node's level. If no node offers more than the cluster has, it aims for this build's level, so
/// that the caller learns which nodes still need the new binary.
fn plan(map: &ClusterMap, reports: &BTreeMap<NodeId, NodeReport>) -> Upgrade {
    let previous = cluster_level(reports).unwrap_or_default();
    let offered = reports.values().map(|report| report.max_level).max().filter(|offered| *offered > previous);
    let target = offered.unwrap_or(previous.max(FeatureLevel::MAX));
    let reported = map.nodes.iter().map(|node| (node.id, reports.get(&node.id).map(|report| report.max_level)));
    Upgrade { previous, target, blockers: blockers(target, reported) }
}

/// Describes a node or group that has not reached `level` yet.
fn lagging(map: &ClusterMap, reports: &BTreeMap<NodeId, NodeReport>, level: FeatureLevel) -> Option<String> {
    if let Some(report) = reports.values().find(|report| report.level < level) {
        return Some(format!("node {} is still at feature level {}", report.node, report.level));
    }
    let replicas = || reports.values().flat_map(|report| &report.groups);
    let behind = map.groups.iter().find(|group| !replicas().any(|of| of.group == group.id && of.level >= level))?;
    Some(format!("group {} has not reached feature level {level}", behind.id))
}

#[cfg(test)]
mod tests {
    use weft_core::site::Node;

    use super::*;

    /// The target and the blocking nodes, for a cluster at `level` whose nodes report these highest levels.
    fn planned(level: u32, max_levels: &[Option<u32>]) -> (u32, Vec<u32>) {
        let ids = (1..).map(NodeId);
        let nodes = ids.clone().take(max_levels.len()).map(|id| Node { id, ..Node::default() }).collect();
        let report =
            |max| NodeReport { level: FeatureLevel(level), max_level: FeatureLevel(max), ..Default::default() };
        let reports = ids.zip(max_levels).filter_map(|(id, max)| Some((id, report((*max)?)))).collect();
        let upgrade = plan(&ClusterMap { nodes, ..ClusterMap::default() }, &reports);
        (upgrade.target.0, upgrade.blockers.iter().map(|blocker| blocker.node.0).collect())
    }

    #[test]
    fn the_target_is_the_newest_nodes_level() {
        let max = FeatureLevel::MAX.0;
        assert_eq!(planned(0, &[Some(1), Some(1)]), (1, vec![]));
        assert_eq!(planned(0, &[Some(1), Some(0), None]), (1, vec![2, 3]));
        assert_eq!(planned(0, &[Some(0), Some(0)]), (max, vec![1, 2]), "no node has the new binary yet");
        assert_eq!(planned(max, &[Some(max + 1), Some(max + 1)]), (max + 1, vec![]), "the client may be older");
        assert_eq!(planned(max + 1, &[Some(max + 1)]), (max + 1, vec![]));
    }
}
