//! What a node knows to be wrong with itself and with the groups that it leads. It comes with the node's status report.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::{join_all, select_ok};
use weft_core::ids::{GroupId, NodeId, SiteId, SpaceId, VolumeId};
use weft_core::site::NodeStatus;
use weft_core::time::Timestamp;
use weft_proto::pb;

use crate::ClusterMap;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::status::NodeReport;

/// How long a node may take to report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The next node is asked for the time after this long, because a stream's appends wait for the answer.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// The fields of [`pb::NodeFindings`]. All are empty for a node of an earlier release.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    pub(crate) is_reverted: bool,
    pub(crate) reverts: u32,
    pub(crate) replicas_set_aside: u32,
    pub(crate) awaited_groups: Vec<GroupId>,
    pub(crate) stalled_replicas: Vec<(GroupId, NodeId)>,
    pub(crate) volumes_without_records: Vec<VolumeId>,
    pub(crate) spaces_with_lost_chunks: Vec<SpaceId>,
    pub(crate) uncovered_policies: Vec<String>,
    pub(crate) exposed_service_users: Vec<String>,
    pub(crate) unfenced_promotions: Vec<VolumeId>,
    /// Each with its number of files.
    pub(crate) large_volumes: Vec<(VolumeId, u64)>,
    pub(crate) mirrors: Vec<MirrorTrouble>,
    pub(crate) relocations: Vec<Relocation>,
    pub(crate) tiers: Vec<TierTrouble>,
    /// In Unix seconds.
    pub(crate) last_backup: Option<i64>,
    pub(crate) repositories: Vec<pb::BackupRepository>,
    pub(crate) import: Option<ImportReport>,
    pub(crate) clock: Option<ClockReport>,
    pub(crate) rival: Option<SiteId>,
    pub(crate) fenced_by: Option<SiteId>,
    pub(crate) fence_trouble: Option<String>,
    pub(crate) disk_degraded: Option<String>,
}

/// A node's two times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockReport {
    /// What its machine's clock shows.
    pub(crate) shown: Timestamp,
    /// The time that it has counted, which follows a jump of that clock only once it has lasted.
    pub(crate) settled: Timestamp,
}

impl ClockReport {
    fn now(self) -> Timestamp {
        self.shown.max(self.settled)
    }
}

/// The progress of a cluster that is a standby, or is being restored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ImportReport {
    /// The source of a standby; `None` for a restore.
    pub site: Option<SiteId>,
    /// The time of the copy that a standby has, in Unix seconds.
    pub current: Option<i64>,
    /// Why its last attempt to catch up failed.
    pub trouble: Option<String>,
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
    pub(crate) is_stalled: bool,
}

/// A tier that a node cannot use, or one that has lost objects of a space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TierTrouble {
    Unavailable { tier: String, why: String },
    Lost { tier: String, space: SpaceId, objects: u64 },
}

impl From<pb::TierTrouble> for TierTrouble {
    fn from(wire: pb::TierTrouble) -> TierTrouble {
        match wire.lost_objects {
            0 => TierTrouble::Unavailable { tier: wire.tier, why: wire.why },
            objects => TierTrouble::Lost { tier: wire.tier, space: SpaceId(wire.space), objects },
        }
    }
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
            is_stalled: wire.stalled,
        };

        let site = |id: u32| (id != 0).then_some(SiteId(id));
        let import = |wire: pb::ImportReport| ImportReport {
            site: site(wire.site),
            current: Some(wire.current).filter(|time| *time != 0),
            trouble: Some(wire.trouble).filter(|why| !why.is_empty()),
        };

        let [shown, settled] = [wire.clock_ms, wire.settled_ms].map(Timestamp::from_millis);

        Findings {
            clock: (wire.settled_ms != 0).then_some(ClockReport { shown, settled }),
            rival: site(wire.rival),
            fenced_by: site(wire.fenced_by),
            fence_trouble: Some(wire.fence_trouble).filter(|why| !why.is_empty()),
            last_backup: Some(wire.last_backup).filter(|time| *time != 0),
            repositories: wire.repositories,
            import: wire.import.map(import),
            disk_degraded: Some(wire.disk_degraded).filter(|why| !why.is_empty()),
            is_reverted: wire.reverted,
            reverts: wire.reverts,
            replicas_set_aside: wire.replicas_set_aside,
            awaited_groups: wire.awaited_groups.into_iter().map(GroupId).collect(),
            stalled_replicas: wire.stalled_replicas.iter().map(|of| (GroupId(of.group), NodeId(of.node))).collect(),
            volumes_without_records: wire.volumes_without_records.into_iter().map(VolumeId).collect(),
            spaces_with_lost_chunks: wire.spaces_with_lost_chunks.into_iter().map(SpaceId).collect(),
            uncovered_policies: wire.uncovered_policies,
            exposed_service_users: wire.exposed_service_users,
            unfenced_promotions: wire.unfenced_promotions.into_iter().map(VolumeId).collect(),
            large_volumes: wire.large_volumes.iter().map(|large| (VolumeId(large.volume), large.files)).collect(),
            mirrors: wire.mirrors.into_iter().map(mirror).collect(),
            tiers: wire.tiers.into_iter().map(TierTrouble::from).collect(),
            relocations: wire.relocations.into_iter().map(relocation).collect(),
        }
    }
}

fn time_unknown() -> Error {
    crate::Refusal::Unknown { why: "no node has told the time".into() }.into()
}

impl Client {
    /// Returns only if the cluster reports that a volume has lost its records. Requests to such a volume fail with
    /// [`Reason::RecordsLost`](crate::Reason::RecordsLost), but time out on nodes of Weft 0.2.1: race them against this.
    pub async fn wait_for_lost_records(&self, volume: VolumeId) {
        loop {
            tokio::time::sleep(REPORT_TIMEOUT).await;
            let answers = self.survey_nodes(&self.cluster_map()).await;
            if answers.values().any(|(_, findings)| findings.volumes_without_records.contains(&volume)) {
                return;
            }
        }
    }

    /// The time by which to delete something for its age. It is never ahead of the real time because a clock has
    /// jumped, and may lag for a day after the cluster was stopped.
    ///
    /// # Errors
    /// No node answers.
    pub async fn settled_time(&self) -> Result<Timestamp> {
        Ok(*self.settled_range().await?.start())
    }

    /// From [`Client::settled_time`] to the time that the cluster has counted. They differ after a node's clock has
    /// gone back, when either may be right. A new deadline should count from the end.
    ///
    /// # Errors
    /// No node answers.
    pub async fn settled_range(&self) -> Result<RangeInclusive<Timestamp>> {
        let Some(ClockReport { shown, settled }) = self.clock_report().await? else {
            let now = self.shared.parts.clock.now();
            return Ok(now..=now);
        };
        Ok(settled.capped_by_clock(shown)..=settled)
    }

    /// The present time, by a node's clock, or by this machine's if that node is of an earlier release.
    ///
    /// # Errors
    /// No node answers.
    pub async fn cluster_time(&self) -> Result<Timestamp> {
        Ok(self.reported_time().await?.unwrap_or_else(|| self.shared.parts.clock.now()))
    }

    /// As [`Client::cluster_time`], but `None` if the node is of an earlier release.
    ///
    /// # Errors
    /// No node answers.
    pub async fn reported_time(&self) -> Result<Option<Timestamp>> {
        Ok(self.clock_report().await?.map(ClockReport::now))
    }

    /// As [`Client::reported_time`], by one node's clock.
    pub(crate) async fn time_at(&self, node: NodeId) -> Result<Option<Timestamp>> {
        Ok(self.clock_report_of(node, Duration::ZERO).await?.map(ClockReport::now))
    }

    /// The times of the first node that answers; `None` if it is of an earlier release.
    async fn clock_report(&self) -> Result<Option<ClockReport>> {
        let map = self.cluster_map();
        let mut nodes: Vec<_> = map.nodes.iter().collect();
        nodes.sort_by_key(|node| (node.status == NodeStatus::Away, !node.meta));

        let mut attempts = Vec::new();
        let mut delay = Duration::ZERO;
        for node in nodes {
            attempts.push(Box::pin(self.clock_report_of(node.id, delay)));
            delay += HEDGE_DELAY;
        }
        if attempts.is_empty() {
            return Err(time_unknown());
        }
        select_ok(attempts).await.map(|(report, _)| report)
    }

    async fn clock_report_of(&self, node: NodeId, delay: Duration) -> Result<Option<ClockReport>> {
        tokio::time::sleep(delay).await;
        let answer = tokio::time::timeout(REPORT_TIMEOUT, self.node_status_with_findings(node)).await;
        let (_, findings) = answer.map_err(|_| time_unknown())??;
        Ok(findings.clock)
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
