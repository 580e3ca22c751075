//! The output of `weft cluster status --json`. Field names and values are a released interface.

use serde::Serialize;
use weft_client::health::{BackfillEstimate, ClusterState, Health, MetadataLoad, Problem, Severity};
use weft_client::site::{Group, MemberState, Node, NodeStatus, Pg, PgMember};
use weft_client::{CatchUp, ChunkHealth, GroupReport, NodeId, NodeReport};

use super::text::{is_backfilling, is_fully_replicated, node_status};
use crate::commands::volume::VolumeJson;

#[derive(Serialize)]
pub(super) struct StatusJson {
    name: String,
    /// The released name of `cluster_id`.
    site: String,
    cluster_id: String,
    map_version: u64,
    /// The cluster's feature level; `null` if no node is reachable.
    feature_level: Option<u32>,
    /// The level that `weft cluster upgrade` would raise it to; `null` unless every node supports a higher one.
    upgrade_to: Option<u32>,
    healthy: bool,
    /// How many hosts may fail now, with every volume staying readable and writable.
    hosts_may_fail: usize,
    /// `null` if the cluster has had no backup.
    backup_age_s: Option<u64>,
    backup_verified_age_s: Option<u64>,
    /// The source, if the cluster is a standby.
    standby_of: Option<String>,
    /// `null` unless it is one, and has a complete copy.
    standby_lag_s: Option<u64>,
    /// Messages of the problems that make the cluster unhealthy.
    problems: Vec<String>,
    /// Messages about damage that has been repaired.
    notes: Vec<String>,
    /// Messages of the warnings, such as credentials that expire soon.
    soon: Vec<String>,
    /// The same three lists as one, typed.
    findings: Vec<FindingJson>,
    nodes: Vec<NodeJson>,
    groups: Vec<GroupJson>,
    balance: Vec<BalanceJson>,
    placement: Vec<PgJson>,
    volumes: Vec<VolumeJson>,
}

impl StatusJson {
    pub(super) fn new(state: &ClusterState, health: &Health) -> StatusJson {
        let map = &state.map;
        let messages = |severity: Severity| {
            health.problems.iter().filter(|problem| problem.severity() == severity).map(Problem::to_string).collect()
        };
        let cluster_id = format!("{:06x}", map.site.0);
        StatusJson {
            name: map.name.clone(),
            site: cluster_id.clone(),
            cluster_id,
            map_version: map.version,
            feature_level: state.feature_level().map(|level| level.0),
            upgrade_to: state.available_upgrade().map(|level| level.0),
            healthy: health.is_healthy(),
            hosts_may_fail: state.hosts_may_fail(),
            backup_age_s: state.backup_age_s(),
            backup_verified_age_s: state.backup_verified_age_s(),
            standby_of: state.standby_of(),
            standby_lag_s: state.standby_lag_s(),
            problems: health.blocking().map(Problem::to_string).collect(),
            notes: messages(Severity::Info),
            soon: messages(Severity::Warning),
            findings: health.problems.iter().map(FindingJson::from).collect(),
            nodes: map.nodes.iter().map(|node| NodeJson::new(state, node)).collect(),
            groups: map.groups.iter().map(|group| GroupJson::new(state, group)).collect(),
            balance: state.metadata_loads().into_iter().map(BalanceJson::from).collect(),
            placement: map.pgs.iter().map(PgJson::from).collect(),
            volumes: map.volumes.iter().map(VolumeJson::from).collect(),
        }
    }
}

/// A metadata node's share of the groups.
#[derive(Serialize)]
struct BalanceJson {
    node: u32,
    replicas: usize,
    groups_led: usize,
    volumes_led: usize,
}

impl From<(NodeId, MetadataLoad)> for BalanceJson {
    fn from((node, load): (NodeId, MetadataLoad)) -> BalanceJson {
        BalanceJson {
            node: node.0,
            replicas: load.replicas,
            groups_led: load.groups_led,
            volumes_led: load.volumes_led,
        }
    }
}

/// A [`Problem`] of any severity.
#[derive(Serialize)]
pub(crate) struct FindingJson {
    kind: &'static str,
    severity: String,
    message: String,
    remedy: &'static str,
}

impl From<&Problem> for FindingJson {
    fn from(problem: &Problem) -> FindingJson {
        let severity = problem.severity().to_string();
        let message = problem.to_string();
        FindingJson { kind: problem.kind(), severity, message, remedy: problem.remedy() }
    }
}

/// A node's status in the cluster map, in the released and the standard vocabulary.
#[derive(Serialize)]
pub(crate) struct NodeStatusJson {
    status: &'static str,
    pub(crate) state: &'static str,
}

impl From<NodeStatus> for NodeStatusJson {
    fn from(of: NodeStatus) -> NodeStatusJson {
        let status = match of {
            NodeStatus::Up => "up",
            NodeStatus::Away => "away",
            NodeStatus::Full => "full",
            NodeStatus::Failed => "failed",
            NodeStatus::Packed => "packed",
        };
        NodeStatusJson { status, state: node_status(of) }
    }
}

#[derive(Serialize)]
struct NodeJson {
    id: u32,
    incarnation: String,
    addr: String,
    meta: bool,
    chunk: bool,
    #[serde(flatten)]
    status: NodeStatusJson,
    /// Whether it is draining or drained.
    draining: bool,
    /// The placement groups and metadata groups assigned to it.
    holds: usize,
    /// `null` if the node is unreachable.
    report: Option<ReportJson>,
}

impl NodeJson {
    fn new(state: &ClusterState, node: &Node) -> NodeJson {
        NodeJson {
            id: node.id.0,
            incarnation: format!("{:016x}", node.incarnation.0),
            addr: node.addr.clone(),
            meta: node.meta,
            chunk: node.chunk,
            status: node.status.into(),
            draining: node.draining,
            holds: state.assignments(node.id),
            report: state.reports.get(&node.id).map(ReportJson::from),
        }
    }
}

/// The fields are those of [`NodeReport`].
#[derive(Serialize)]
struct ReportJson {
    version: String,
    max_feature_level: u32,
    uptime_ms: u64,
    certificate_until: i64,
    authority_until: i64,
    map_version: u64,
    lease_left_ms: u32,
    total_bytes: u64,
    free_bytes: u64,
    chunk_bytes: u64,
    chunks: u64,
    chunk_health: ChunkHealthJson,
    lost_logs: u32,
    lost_records: u64,
    disk_failed: Option<String>,
    rebuilt_index: bool,
    set_aside: u64,
}

impl From<&NodeReport> for ReportJson {
    fn from(report: &NodeReport) -> ReportJson {
        ReportJson {
            version: report.version.clone(),
            max_feature_level: report.max_level.0,
            uptime_ms: report.uptime_ms,
            certificate_until: report.certificate_until,
            authority_until: report.authority_until,
            map_version: report.map_version,
            lease_left_ms: report.lease_left_ms,
            total_bytes: report.total_bytes,
            free_bytes: report.free_bytes,
            chunk_bytes: report.chunk_bytes,
            chunks: report.chunks,
            chunk_health: report.chunk_health.into(),
            lost_logs: report.lost_logs,
            lost_records: report.lost_records,
            disk_failed: report.disk_failed.clone(),
            rebuilt_index: report.rebuilt_index,
            set_aside: report.set_aside,
        }
    }
}

/// The fields are those of [`ChunkHealth`].
#[derive(Serialize)]
struct ChunkHealthJson {
    reread: u64,
    reread_bytes: u64,
    damaged: u64,
    missing: u64,
    healed: u64,
    waiting: u64,
    unhealed: u64,
    /// `null` unless the node is backfilling.
    catch_up: Option<BackfillJson>,
}

impl From<ChunkHealth> for ChunkHealthJson {
    fn from(health: ChunkHealth) -> ChunkHealthJson {
        let ChunkHealth { reread, reread_bytes, damaged, missing, healed, waiting, unhealed, catch_up } = health;
        let catch_up = (catch_up.groups > 0).then(|| catch_up.into());
        ChunkHealthJson { reread, reread_bytes, damaged, missing, healed, waiting, unhealed, catch_up }
    }
}

/// The fields are those of [`CatchUp`] and [`BackfillEstimate`].
#[derive(Serialize)]
struct BackfillJson {
    groups: u64,
    unknown: u64,
    chunks: u64,
    bytes: u64,
    done_chunks: u64,
    done_bytes: u64,
    ms: u64,
    percent: Option<u64>,
    bytes_per_s: u64,
    left_ms: Option<u64>,
}

impl From<CatchUp> for BackfillJson {
    fn from(progress: CatchUp) -> BackfillJson {
        let CatchUp { groups, unknown, chunks, bytes, done_chunks, done_bytes, ms } = progress;
        let BackfillEstimate { percent, bytes_per_s, left_ms, .. } = BackfillEstimate::of(&progress);
        BackfillJson { groups, unknown, chunks, bytes, done_chunks, done_bytes, ms, percent, bytes_per_s, left_ms }
    }
}

#[derive(Serialize)]
struct GroupJson {
    id: u32,
    leader: Option<u32>,
    /// The nodes assigned by the cluster map.
    replicas: Vec<u32>,
    /// The replicas that nodes report.
    members: Vec<MemberJson>,
}

impl GroupJson {
    fn new(state: &ClusterState, group: &Group) -> GroupJson {
        GroupJson {
            id: group.id.0,
            leader: state.leader(group.id).map(|(node, _)| node.0),
            replicas: sorted_ids(group.replicas.iter().map(|replica| &replica.node)),
            members: state.replicas(group.id).map(|(node, replica)| MemberJson::new(node, replica)).collect(),
        }
    }
}

/// The fields are those of [`GroupReport`].
#[derive(Serialize)]
struct MemberJson {
    node: u32,
    leader: bool,
    term: u64,
    last_log: u64,
    committed: u64,
    applied: u64,
    snapshot: u64,
    purged: u64,
    voters: Vec<u32>,
    learners: Vec<u32>,
    changing: bool,
    rebuilding: bool,
}

impl MemberJson {
    fn new(node: NodeId, replica: &GroupReport) -> MemberJson {
        MemberJson {
            node: node.0,
            leader: replica.leader,
            term: replica.term,
            last_log: replica.last_log,
            committed: replica.committed,
            applied: replica.applied,
            snapshot: replica.snapshot,
            purged: replica.purged,
            voters: sorted_ids(&replica.voters),
            learners: sorted_ids(&replica.learners),
            changing: replica.changing,
            rebuilding: replica.rebuilding,
        }
    }
}

fn sorted_ids<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<u32> {
    let mut ids: Vec<u32> = nodes.into_iter().map(|node| node.0).collect();
    ids.sort_unstable();
    ids
}

#[derive(Serialize)]
struct PgJson {
    id: u32,
    /// The replication factor.
    factor: u8,
    epoch: u64,
    /// Whether it has as many serving members as its replication factor.
    healthy: bool,
    /// Whether a member is backfilling.
    moving: bool,
    members: Vec<PgMemberJson>,
}

impl From<&Pg> for PgJson {
    fn from(pg: &Pg) -> PgJson {
        PgJson {
            id: pg.id.0,
            factor: pg.factor,
            epoch: pg.epoch.0,
            healthy: is_fully_replicated(pg),
            moving: is_backfilling(pg),
            members: pg.members.iter().map(PgMemberJson::from).collect(),
        }
    }
}

#[derive(Serialize)]
struct PgMemberJson {
    node: u32,
    incarnation: String,
    /// `replica_state` in the released vocabulary.
    state: &'static str,
    replica_state: &'static str,
}

impl From<&PgMember> for PgMemberJson {
    fn from(member: &PgMember) -> PgMemberJson {
        let (state, replica_state) = match member.state {
            MemberState::Serving => ("serving", "serving"),
            MemberState::Away => ("away", "down"),
            MemberState::Behind => ("behind", "backfilling"),
            MemberState::Leaving => ("leaving", "draining"),
        };
        let incarnation = format!("{:016x}", member.replica.incarnation.0);
        PgMemberJson { node: member.replica.node.0, incarnation, state, replica_state }
    }
}
