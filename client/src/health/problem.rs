//! The problems that the health checks find, with their severities, messages and remedies.

use std::fmt;

use weft_core::ids::PgId;

use super::backfill;
use crate::{CatchUp, GroupId, NodeId};

/// How urgent a [`Problem`] is, in ascending order. From `Degraded` up, the cluster is unhealthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Severity {
    /// Damage that has been repaired, but may point to a failing disk.
    Info,
    /// Nothing is wrong yet, but an operator should act soon.
    Warning,
    /// Redundancy is reduced, setup or repair is in progress, or an outage will follow without action.
    Degraded,
    /// Data is lost, or some requests cannot succeed.
    Critical,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Severity::Info => "info",
            Severity::Warning => "warning",
            Severity::Degraded => "degraded",
            Severity::Critical => "critical",
        })
    }
}

/// A finding of [`judge`](super::judge). `Display` gives a one-line message; `docs/operating/runbook.md` explains each.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Problem {
    /// The node's lease expired without a heartbeat.
    NodeDown { node: NodeId, addr: String },
    /// The node sends heartbeats, but did not answer this client.
    NodeUnreachable { node: NodeId, addr: String },
    /// The node's disk is too full for new chunks.
    NodeFull { node: NodeId, addr: String },
    /// The node's disk is too full even for new metadata; the remaining space is reserved for deletions.
    NodeCriticallyFull { node: NodeId, addr: String },
    /// The node's disk failed. `cause` is the error, if the node reported one.
    DiskFailed { node: NodeId, addr: String, cause: Option<String> },
    /// The node's binary does not support the cluster's feature level.
    NodeTooOld { node: NodeId },
    /// The node has corrupt or missing chunks. For `unrecoverable` of them, no intact replica has been found yet.
    ChunksAwaitingRepair { node: NodeId, chunks: u64, unrecoverable: u64 },
    /// The node is new or was down, and is fetching the chunks that it lacks.
    Backfilling { node: NodeId, progress: CatchUp },
    /// The node failed to renew its certificate. `days` is negative once that has expired.
    CertificateExpiring { node: NodeId, days: i64 },
    /// The newest CA expires soon.
    CaExpiring { days: i64 },
    /// A user's credential expires soon, or has recently expired.
    CredentialExpiring { user: String, days: i64 },
    /// No reachable node leads the metadata group.
    NoLeader { group: GroupId },
    /// The metadata group has fewer replicas than the number of metadata nodes allows.
    GroupUnderReplicated { group: GroupId, replicas: usize, wanted: usize },
    /// The group's Raft voters do not match the cluster map yet.
    MembershipChanging { group: GroupId },
    /// The node was wiped or discarded its Raft log, and its replica has not been reassigned yet.
    ReplicaLost { group: GroupId, node: NodeId },
    /// The node is rebuilding the records of its replica.
    ReplicaRebuilding { group: GroupId, node: NodeId },
    /// The node is reachable, but does not run the replica assigned to it.
    ReplicaNotRunning { group: GroupId, node: NodeId },
    /// A volume uses this replication factor, but no placement groups exist for it.
    NoPlacement { replication: u8 },
    /// Of `total` placement groups with this replication factor, `degraded` have too few serving members.
    PlacementDegraded { replication: u8, degraded: usize, total: usize },
    /// Every node with a complete replica (`lost_on`) was wiped or removed. The nodes in `partial_on` have some chunks.
    DataLost { pg: PgId, lost_on: Vec<NodeId>, partial_on: Vec<NodeId> },
    /// Replicated volumes cannot be written with fewer than two chunk nodes.
    TooFewChunkNodes { replication: u8, chunk_nodes: usize },
    /// The volume's metadata group has not created it yet.
    VolumeNotReady { volume: String },
    /// The root volume has not been created yet.
    NoVolumes,
    /// The node has discarded a corrupt Raft log since its data directory was created.
    RaftLogDiscarded { node: NodeId, times: u64 },
    /// The node has found corrupt or missing metadata records since it started.
    RecordsCorrupted { node: NodeId, times: u64 },
    /// The node rebuilt a corrupt or missing chunk index at startup.
    ChunkIndexRebuilt { node: NodeId },
    /// The node quarantined chunk segments with corrupt headers at startup.
    SegmentsQuarantined { node: NodeId, segments: u64 },
}

impl Problem {
    /// A stable identifier for scripts and alerts, such as `node_down`.
    pub fn kind(&self) -> &'static str {
        self.class().0
    }

    /// How urgent the problem is.
    pub fn severity(&self) -> Severity {
        self.class().1
    }

    /// What an operator should do, in one line.
    pub fn remedy(&self) -> &'static str {
        use Problem::*;
        match self {
            NodeDown { .. } => "check the machine and restart `weft node`, or replace the node",
            NodeUnreachable { .. } => "check the network between this client and the node",
            NodeFull { .. } | NodeCriticallyFull { .. } => "delete files or snapshots, or add nodes",
            DiskFailed { .. } => "stop the node, check or replace the disk, and start the node again",
            NodeTooOld { .. } => "install a newer weft on the node",
            ChunksAwaitingRepair { unrecoverable: 0, .. } => "wait for the repair; if it recurs, replace the disk",
            ChunksAwaitingRepair { .. } => "restart any nodes that are down; `weft fsck` lists the affected files",
            Backfilling { .. } => "wait, or raise `chunks.catch_up_mib_s` on the node and restart it",
            CertificateExpiring { .. } => "see the node's log; check its clock and that it can reach the leader",
            CaExpiring { .. } => "run `weft cluster rotate --ca`, then renew every user's credential",
            CredentialExpiring { .. } => "run `weft user renew NAME` and give the user the new credential",
            NoLeader { .. } => "if this lasts more than a few seconds, restart nodes to restore the quorum",
            GroupUnderReplicated { .. } => "add a metadata node, or restart one that is down",
            MembershipChanging { .. } => "wait, and do not stop another node meanwhile",
            ReplicaLost { .. } => "wait a few seconds; if it persists, check that the node can reach the leader",
            ReplicaRebuilding { .. } => "wait for the rebuild, which needs the group's leader",
            ReplicaNotRunning { .. } => "wait; if it persists, see the node's log",
            NoPlacement { .. } => "wait a few seconds, and check that chunk nodes are running",
            PlacementDegraded { .. } => "restart the missing nodes, or wait for `repair_after_s`; add a node if needed",
            DataLost { .. } => {
                "restore the data directory of such a node if you can; `weft fsck` lists the affected files"
            }
            TooFewChunkNodes { .. } => "start another chunk node",
            VolumeNotReady { .. } => "wait, and check that the volume's metadata group has a leader",
            NoVolumes => "wait a few seconds, and check that the first node is running",
            RaftLogDiscarded { .. }
            | RecordsCorrupted { .. }
            | ChunkIndexRebuilt { .. }
            | SegmentsQuarantined { .. } => "check the node's disk",
        }
    }

    fn class(&self) -> (&'static str, Severity) {
        use Problem::*;
        use Severity::*;
        match self {
            NodeDown { .. } => ("node_down", Degraded),
            NodeUnreachable { .. } => ("node_unreachable", Degraded),
            NodeFull { .. } => ("node_full", Degraded),
            NodeCriticallyFull { .. } => ("node_critically_full", Critical),
            DiskFailed { .. } => ("disk_failed", Degraded),
            NodeTooOld { .. } => ("node_too_old", Degraded),
            ChunksAwaitingRepair { unrecoverable: 0, .. } => ("chunks_awaiting_repair", Degraded),
            ChunksAwaitingRepair { .. } => ("chunks_awaiting_repair", Critical),
            Backfilling { .. } => ("backfilling", Degraded),
            CertificateExpiring { .. } => ("certificate_expiring", Degraded),
            CaExpiring { .. } => ("ca_expiring", Degraded),
            CredentialExpiring { .. } => ("credential_expiring", Warning),
            NoLeader { .. } => ("no_leader", Critical),
            GroupUnderReplicated { .. } => ("group_under_replicated", Degraded),
            MembershipChanging { .. } => ("membership_changing", Degraded),
            ReplicaLost { .. } => ("replica_lost", Degraded),
            ReplicaRebuilding { .. } => ("replica_rebuilding", Degraded),
            ReplicaNotRunning { .. } => ("replica_not_running", Degraded),
            NoPlacement { .. } => ("no_placement", Critical),
            PlacementDegraded { .. } => ("placement_degraded", Degraded),
            DataLost { .. } => ("data_lost", Critical),
            TooFewChunkNodes { .. } => ("too_few_chunk_nodes", Critical),
            VolumeNotReady { .. } => ("volume_not_ready", Degraded),
            NoVolumes => ("no_volumes", Degraded),
            RaftLogDiscarded { .. } => ("raft_log_discarded", Info),
            RecordsCorrupted { .. } => ("records_corrupted", Info),
            ChunkIndexRebuilt { .. } => ("chunk_index_rebuilt", Info),
            SegmentsQuarantined { .. } => ("segments_quarantined", Info),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use Problem::*;
        match self {
            NodeDown { node, addr } => write!(f, "node {node} at {addr} is down"),
            NodeUnreachable { node, addr } => write!(f, "node {node} at {addr} is unreachable"),
            NodeFull { node, addr } => write!(f, "node {node} at {addr} is full"),
            NodeCriticallyFull { node, addr } => write!(f, "node {node} at {addr} is critically full"),
            DiskFailed { node, addr, cause } => {
                write!(f, "node {node} at {addr}: its disk failed")?;
                cause.iter().try_for_each(|cause| write!(f, ": {cause}"))
            }
            NodeTooOld { node } => write!(f, "node {node} is too old for the cluster's feature level"),
            ChunksAwaitingRepair { node, chunks, unrecoverable } => {
                write!(f, "node {node}: {chunks} corrupt or missing chunks await repair")?;
                match unrecoverable {
                    0 => Ok(()),
                    _ => write!(f, "; no intact replica was found for {unrecoverable} of them"),
                }
            }
            Backfilling { node, progress } => write!(f, "node {node} is backfilling: {}", backfill::describe(progress)),
            CertificateExpiring { node, days } => {
                write!(f, "the certificate of node {node} expires in {days} days and was not renewed")
            }
            CaExpiring { days } => write!(f, "the cluster's CA expires in {days} days"),
            CredentialExpiring { user, days } => write!(f, "the credential of user {user} expires in {days} days"),
            NoLeader { group } => write!(f, "group {group} has no leader"),
            GroupUnderReplicated { group, replicas, wanted } => {
                write!(f, "group {group} has {replicas} of {wanted} replicas")
            }
            MembershipChanging { group } => write!(f, "group {group} is changing its membership"),
            ReplicaLost { group, node } => {
                write!(f, "group {group}: node {node} lost its replica and has no new one yet")
            }
            ReplicaRebuilding { group, node } => write!(f, "group {group}: node {node} is rebuilding its records"),
            ReplicaNotRunning { group, node } => write!(f, "group {group}: node {node} is not running its replica"),
            NoPlacement { replication } => {
                write!(f, "there are no placement groups with replication {replication} yet")
            }
            PlacementDegraded { replication, degraded, total } => {
                write!(f, "{degraded} of {total} placement groups with replication {replication} are degraded")
            }
            DataLost { pg, lost_on, partial_on } => {
                write!(f, "placement group {pg}: every complete replica is lost (node {})", list(lost_on))?;
                match partial_on[..] {
                    [] => Ok(()),
                    _ => write!(f, "; node {} has part of the data", list(partial_on)),
                }
            }
            TooFewChunkNodes { replication, chunk_nodes } => write!(
                f,
                "writes with replication {replication} need at least 2 chunk nodes; the cluster has {chunk_nodes}"
            ),
            VolumeNotReady { volume } => write!(f, "volume {volume} is still being created"),
            NoVolumes => write!(f, "the cluster has no volumes yet"),
            RaftLogDiscarded { node, times } => {
                write!(f, "node {node} discarded a corrupt Raft log {} since it was initialised", how_often(*times))
            }
            RecordsCorrupted { node, times } => {
                write!(f, "node {node} found corrupt metadata records {} since it started", how_often(*times))
            }
            ChunkIndexRebuilt { node } => write!(f, "node {node} rebuilt a corrupt or missing chunk index at startup"),
            SegmentsQuarantined { node, segments } => {
                write!(f, "node {node} quarantined {segments} chunk segments with corrupt headers at startup")
            }
        }
    }
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

fn how_often(times: u64) -> String {
    if times == 1 { "once".into() } else { format!("{times} times") }
}
