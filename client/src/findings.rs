//! What a node knows to be wrong with itself and with the groups that it leads. It comes with the node's status report.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use weft_core::ids::{GroupId, NodeId, SpaceId, VolumeId};
use weft_proto::pb;

use crate::ClusterMap;
use crate::client::Client;
use crate::status::NodeReport;

/// How long a node may take to report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The fields of [`pb::NodeFindings`]. All are empty for a node of an earlier release.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    pub(crate) is_reverted: bool,
    pub(crate) reverts: u32,
    pub(crate) replicas_set_aside: u32,
    pub(crate) awaited_groups: Vec<GroupId>,
    pub(crate) stalled_replicas: Vec<(GroupId, NodeId)>,
    pub(crate) volumes_without_records: Vec<VolumeId>,
    pub(crate) mirrors: Vec<MirrorTrouble>,
    pub(crate) relocations: Vec<Relocation>,
}

/// The last error of a mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MirrorTrouble {
    pub(crate) volume: VolumeId,
    pub(crate) why: String,
    /// In Unix seconds.
    pub(crate) since: i64,
    pub(crate) is_stalled: bool,
    pub(crate) is_promoted: bool,
}

/// A space whose data is not known to have its replication factor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Relocation {
    pub(crate) space: SpaceId,
    pub(crate) is_unchecked: bool,
    pub(crate) left_bytes: u64,
    pub(crate) total_bytes: u64,
    pub(crate) error: Option<String>,
}

impl From<pb::NodeFindings> for Findings {
    fn from(wire: pb::NodeFindings) -> Findings {
        let mirror = |wire: pb::MirrorTrouble| MirrorTrouble {
            volume: VolumeId(wire.volume),
            why: wire.why,
            since: wire.since,
            is_stalled: wire.stalled,
            is_promoted: wire.promoted,
        };
        let relocation = |wire: pb::Relocation| Relocation {
            space: SpaceId(wire.space),
            is_unchecked: wire.unchecked,
            left_bytes: wire.left_bytes,
            total_bytes: wire.total_bytes,
            error: Some(wire.error).filter(|error| !error.is_empty()),
        };

        Findings {
            is_reverted: wire.reverted,
            reverts: wire.reverts,
            replicas_set_aside: wire.replicas_set_aside,
            awaited_groups: wire.awaited_groups.into_iter().map(GroupId).collect(),
            stalled_replicas: wire.stalled_replicas.iter().map(|of| (GroupId(of.group), NodeId(of.node))).collect(),
            volumes_without_records: wire.volumes_without_records.into_iter().map(VolumeId).collect(),
            mirrors: wire.mirrors.into_iter().map(mirror).collect(),
            relocations: wire.relocations.into_iter().map(relocation).collect(),
        }
    }
}

impl Client {
    /// Returns only if the cluster reports that a volume has lost its records. Requests to such a volume time out, so
    /// race them against this.
    pub async fn wait_for_lost_records(&self, volume: VolumeId) {
        loop {
            tokio::time::sleep(REPORT_TIMEOUT).await;
            let answers = self.survey_nodes(&self.cluster_map()).await;
            if answers.values().any(|(_, findings)| findings.volumes_without_records.contains(&volume)) {
                return;
            }
        }
    }

    /// The reports and findings of all nodes of `map` that answer within three seconds.
    pub(crate) async fn survey_nodes(&self, map: &ClusterMap) -> BTreeMap<NodeId, (NodeReport, Findings)> {
        let answers = join_all(map.nodes.iter().map(|node| async {
            let answer = tokio::time::timeout(REPORT_TIMEOUT, self.node_status_with_findings(node.id)).await;
            Some((node.id, answer.ok()?.ok()?))
        }));
        answers.await.into_iter().flatten().collect()
    }
}
