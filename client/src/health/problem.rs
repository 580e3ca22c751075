//! The problems that the health checks find, with their severities, messages and remedies.

use std::fmt;

use weft_core::ids::PgId;

use super::{backfill, units};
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
    /// The node quarantined corrupt or unreadable chunk segments at startup.
    SegmentsQuarantined { node: NodeId, segments: u64 },
    /// The node started from an older copy of its data directory. It does not vote until it has caught up.
    NodeReverted { node: NodeId },
    /// The node has caught up after a start from an older copy.
    NodeWasReverted { node: NodeId },
    /// The node's replica does not answer the group's leader, or does not catch up.
    ReplicaStalled { group: GroupId, node: NodeId },
    /// A recovery from quorum loss has found no current replica of the group.
    SurvivorAwaited { group: GroupId },
    /// The node has moved replicas aside, because their groups were recovered without them.
    ReplicasSetAside { node: NodeId, replicas: u64 },
    /// The cluster map lists the volume, but its metadata group has no records of it.
    VolumeWithoutRecords { volume: String },
    /// The group loses its quorum with one host, although the cluster has enough hosts to avoid that.
    VotersShareHost { group: GroupId },
    /// So many placement groups have all their replicas on one host, although the cluster has another.
    ReplicasShareHost { pgs: usize },
    /// Three or more metadata nodes run on too few hosts to survive the loss of each.
    TooFewHosts { hosts: usize },
    /// These volumes keep one replica, although the cluster has several chunk nodes.
    SingleReplica { volumes: Vec<String> },
    /// Existing data of the volume and its clones is being copied, to give it a new replication factor.
    ReplicationChanging { volume: String, replication: u8, left_bytes: u64, total_bytes: u64, error: Option<String> },
    /// No cluster administrator's credential lasts longer than this one, which expires soon.
    LastAdminExpiring { user: String, days: i64 },
    /// These nodes cannot use a tier's store, or would not after a restart.
    TierUnavailable { tier: String, nodes: Vec<NodeId>, why: String },
    /// Objects that hold a volume's data are missing or damaged.
    TierObjectsLost { tier: String, volume: String, objects: u64 },
    /// The mirror cannot go on until an operator acts.
    MirrorStalled { volume: String, why: String },
    /// The mirror has been retrying for an hour or more.
    MirrorWaiting { volume: String, why: String },
    /// The mirror was promoted, and both it and its source have changed since.
    MirrorDiverged { volume: String, why: String },
    /// Several trusted sites may mirror every volume, including those that came from each other.
    SitesReadEverything { sites: Vec<String> },
    /// So many placement groups have complete replicas only on nodes that are down.
    ChunksUnavailable { replication: u8, pgs: usize },
    /// No placement group with this replication factor has enough running members to accept a write.
    WritesUnavailable { replication: u8 },
    /// The cluster has had a backup, but none for two days.
    BackupOverdue { days: u64 },
    /// The cluster is a standby, and its last attempt to catch up failed.
    StandbyStalled { site: String, why: String },
    /// A restore into the cluster is running, or was interrupted.
    RestoreUnfinished,
    /// The node's clock is so many seconds ahead of this machine's; behind it, if negative.
    ClockSkewed { node: NodeId, seconds: i64 },
    /// The node's clock has jumped ahead or back, or the cluster was stopped for that long.
    ClockJumped { node: NodeId, seconds: i64 },
    /// This cluster and that site both accept writes, although one has taken over from the other.
    TwoWriters { site: String },
    /// This cluster is read-only, because that site takes over from it or has done so.
    Fenced { site: String },
    /// This cluster is becoming read-only for that site, and something holds that up.
    FenceStalled { site: String, why: String },
    /// The volume, or one of its snapshots or clones, references chunks that no server has.
    ChunksLost { volume: String },
    /// A rollback or a promotion waits for the volume's group or for a lease. Writes may still go to the old contents.
    PromotionWaiting { volume: String },
    /// A mirror, a restore or a late input has brought a strict policy, and no governor has searched for results since.
    DerivedDataOpen { policy: String },
    /// The volume nears the number of files that one metadata group serves well.
    VolumeLarge { volume: String, files: u64 },
    /// The node's disk hangs, stays slow or has many read errors. If it is evicted, it receives no new chunks.
    DiskDegraded { node: NodeId, addr: String, cause: String, is_evicted: bool },
    /// A secret of this service user went to a person who is revoked, or has left its group.
    SecretWithLeaver { user: String },
    /// The cluster's latest backup in a repository lacks data, or is damaged.
    BackupIncomplete { repository: String },
    /// The last verification of a repository has found damaged backups.
    BackupsDamaged { repository: String, backups: u32 },
    /// Some data of a repository has not been read for long.
    BackupUnverified { repository: String, days: u64 },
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
            DiskDegraded { is_evicted: true, .. } => {
                "check the disk; it returns by itself if it recovers, or else run `weft node drain` and replace it"
            }
            DiskDegraded { .. } => {
                "check the disk; to take it out of use, add a node or mend the others, or run `weft node drain`"
            }
            NodeTooOld { .. } => "install a newer weft on the node",
            ChunksAwaitingRepair { unrecoverable: 0, .. } => "wait for the repair; if it recurs, replace the disk",
            ChunksAwaitingRepair { .. } => {
                "restart any nodes that are down; `weft fsck` lists the affected files, and `weft backup heal` or, for a \
                 mirror, `weft mirror verify --deep` repairs them"
            }
            Backfilling { .. } => {
                "wait, or raise `chunks.catch_up_mib_s` on the node and restart it; if it makes no progress, restart \
                 or stop the node that its log names"
            }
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
                "with its data directory, run `weft cluster join --reinstate`; else `weft cluster accept-chunk-loss`"
            }
            ChunksLost { .. } => {
                "`weft fsck` lists the files, and `weft backup heal` mends them; for a mirror, `weft mirror verify --deep`"
            }
            TooFewChunkNodes { .. } => "start another chunk node",
            VolumeNotReady { .. } => "wait, and check that the volume's metadata group has a leader",
            NoVolumes => "wait a few seconds, and check that the first node is running",
            RaftLogDiscarded { .. } | RecordsCorrupted { .. } | ChunkIndexRebuilt { .. } => "check the node's disk",
            SegmentsQuarantined { .. } => {
                "check the node's disk, and restart it to read them again; if they stay, they keep their space until \
                 you run `weft node drain` and replace the disk"
            }
            NodeReverted { .. } => {
                "start the nodes that are down, and do not replace them: they may have the only copy of its lost \
                 chunks; if one is lost for good, see `weft cluster accept-chunk-loss`"
            }
            NodeWasReverted { .. } => "if you did not restore it, check that its disk does not lose synced writes",
            ReplicaStalled { .. } => "see the node's log, and check the network between it and the group's leader",
            SurvivorAwaited { .. } => "start a node that has a replica, or run `weft cluster accept-loss` with --lost",
            ReplicasSetAside { .. } => {
                "delete `set-aside` in its data directory once you are sure that nothing is missing; until then, raise \
                 `weft cluster retention` to keep the chunks that only it references"
            }
            VolumeWithoutRecords { .. } => {
                "run `weft volume delete NAME --now`, and get its files from a backup or a mirror"
            }
            VolumeLarge { .. } => "put further data into a new volume: `weft volume create NAME --own-group --at PATH`",
            DerivedDataOpen { .. } => "if this lasts, as a governor of this site, run `weft policy set NAME --strict`",
            SecretWithLeaver { .. } => "revoke the service user and add it again, which keeps its name and its files",
            PromotionWaiting { .. } => {
                "wait; if it lasts, end the client whose lease `weft session list` shows as recalled"
            }
            VotersShareHost { .. } | ReplicasShareHost { .. } => "wait for them to move; all nodes must be up for that",
            ChunksUnavailable { .. } => {
                "restart the nodes that are down; if they are lost, see `weft cluster accept-chunk-loss`"
            }
            WritesUnavailable { .. } => "restart the nodes that are down, or remove those that are lost",
            TooFewHosts { .. } => "add a metadata node on a third host",
            SingleReplica { .. } => "run `weft cluster replication N`, or `weft volume replication VOLUME N`",
            ReplicationChanging { .. } => "wait, and do not stop a node meanwhile",
            LastAdminExpiring { .. } => "run `weft user renew NAME`; after the expiry, `weft cluster recover-admin`",
            MirrorStalled { .. } | MirrorWaiting { .. } | MirrorDiverged { .. } => "see `weft mirror status VOLUME`",
            TierUnavailable { .. } => {
                "restore the store or the key file; `weft tier update NAME` renews the credentials"
            }
            TierObjectsLost { .. } => {
                "`weft fsck --deep` names the files; restore the objects, or run `weft backup heal`"
            }
            BackupOverdue { .. } => "run `weft backup create`, and see `systemctl status weft-backup`",
            BackupIncomplete { .. } => {
                "run `weft backup create`, which stores damaged data again and lists the files that it cannot read"
            }
            BackupsDamaged { .. } => {
                "run `weft backup create` and `weft backup verify`, and prune the backups that stay damaged"
            }
            BackupUnverified { .. } => "run `weft backup verify --deep`, and see `systemctl status weft-backup`",
            StandbyStalled { .. } => "it keeps trying; if the source is lost, run `weft site failover SITE`",
            ClockSkewed { .. } => "set the wrong clock, and keep all machines in step with NTP",
            ClockJumped { .. } => "set the clock if it is wrong; otherwise the cluster takes the new time within a day",
            TwoWriters { .. } => "run `weft site failover SITE --fence` on the site that took over, or stop the other",
            Fenced { .. } => "move the clients to that site; if it is lost, run `weft site failover SITE --fence` here",
            FenceStalled { .. } => "it keeps trying; `weft site standby --cancel` on that site gives up a planned move",
            RestoreUnfinished => {
                "if it was interrupted, run `weft backup restore` again, or `weft site standby --cancel`"
            }
            SitesReadEverything { .. } => "import their bundles again with --none, or with --only VOLUME",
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
            DiskDegraded { is_evicted: true, .. } => ("disk_degraded", Degraded),
            DiskDegraded { .. } => ("disk_degraded", Warning),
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
            NodeReverted { .. } => ("node_reverted", Degraded),
            NodeWasReverted { .. } => ("node_was_reverted", Info),
            ReplicaStalled { .. } => ("replica_stalled", Degraded),
            SurvivorAwaited { .. } => ("survivor_awaited", Critical),
            ReplicasSetAside { .. } => ("replicas_set_aside", Info),
            VolumeWithoutRecords { .. } => ("volume_without_records", Critical),
            VolumeLarge { .. } => ("volume_large", Warning),
            DerivedDataOpen { .. } => ("derived_data_open", Warning),
            SecretWithLeaver { .. } => ("secret_with_leaver", Warning),
            PromotionWaiting { .. } => ("promotion_waiting", Degraded),
            VotersShareHost { .. } => ("voters_share_host", Degraded),
            ReplicasShareHost { .. } => ("replicas_share_host", Degraded),
            ChunksUnavailable { .. } => ("chunks_unavailable", Critical),
            WritesUnavailable { .. } => ("writes_unavailable", Critical),
            TooFewHosts { .. } => ("too_few_hosts", Warning),
            SingleReplica { .. } => ("single_replica", Warning),
            ReplicationChanging { .. } => ("replication_changing", Degraded),
            LastAdminExpiring { .. } => ("last_admin_expiring", Warning),
            TierUnavailable { .. } => ("tier_unavailable", Degraded),
            ChunksLost { .. } => ("chunks_lost", Critical),
            TierObjectsLost { .. } => ("tier_objects_lost", Critical),
            MirrorStalled { .. } => ("mirror_stalled", Degraded),
            BackupOverdue { .. } => ("backup_overdue", Warning),
            BackupIncomplete { .. } => ("backup_incomplete", Warning),
            BackupsDamaged { .. } => ("backups_damaged", Warning),
            BackupUnverified { .. } => ("backup_unverified", Warning),
            StandbyStalled { .. } => ("standby_stalled", Degraded),
            RestoreUnfinished => ("restore_unfinished", Warning),
            ClockSkewed { .. } => ("clock_skewed", Warning),
            ClockJumped { .. } => ("clock_jumped", Warning),
            TwoWriters { .. } => ("two_writers", Critical),
            Fenced { .. } => ("fenced", Critical),
            FenceStalled { .. } => ("fence_stalled", Critical),
            MirrorWaiting { .. } => ("mirror_waiting", Warning),
            MirrorDiverged { .. } => ("mirror_diverged", Warning),
            SitesReadEverything { .. } => ("sites_read_everything", Warning),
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
            DiskDegraded { node, addr, cause, is_evicted } => {
                let effect =
                    if *is_evicted { "it gets no new chunks" } else { "it stays in use, as it cannot be spared" };
                write!(f, "node {node} at {addr}: its disk is degraded: {cause}; {effect}")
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
            ChunksLost { volume } => write!(f, "volume {volume} has lost every replica of some chunks"),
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
                write!(f, "node {node} quarantined {segments} corrupt or unreadable chunk segments at startup")
            }
            NodeReverted { node } => {
                write!(f, "node {node} started from an older copy of its data, and is catching up")
            }
            NodeWasReverted { node } => {
                write!(f, "node {node} started from an older copy of its data, and has caught up")
            }
            ReplicaStalled { group, node } => write!(f, "group {group}: node {node} does not keep up with the leader"),
            SurvivorAwaited { group } => {
                write!(f, "group {group}: the recovery waits for a node with a current replica")
            }
            ReplicasSetAside { node, replicas } => {
                write!(f, "node {node} set {replicas} replicas aside after a recovery")
            }
            VolumeWithoutRecords { volume } => write!(f, "volume {volume} has no records: its metadata is lost"),
            VolumeLarge { volume, files } => {
                write!(f, "volume {volume} has {files} files, and may outgrow its metadata group")
            }
            DerivedDataOpen { policy } => write!(f, "earlier results may lack the strict policy {policy}"),
            SecretWithLeaver { user } => write!(f, "a former member has a secret of the service user {user}"),
            PromotionWaiting { volume } => write!(f, "volume {volume} is still being rolled back or promoted"),
            VotersShareHost { group } => write!(f, "group {group} loses its quorum if one host fails"),
            ReplicasShareHost { pgs } => write!(f, "{pgs} placement groups have all their replicas on one host"),
            TooFewHosts { hosts } => {
                write!(f, "the metadata nodes are on {hosts} hosts: losing one can stop the cluster")
            }
            SingleReplica { volumes } => write!(f, "files have only one replica in: {}", some_of(volumes)),
            ReplicationChanging { volume, replication, left_bytes, total_bytes, error } => {
                let [left, total] = [left_bytes, total_bytes].map(|bytes| units::bytes(*bytes));
                write!(f, "volume {volume} is changing to replication {replication}: {left} of {total} left")?;
                error.iter().try_for_each(|error| write!(f, "; {error}"))
            }
            LastAdminExpiring { user, days } => {
                write!(f, "the cluster has no administrator in {days} days, when user {user} expires")
            }
            ChunksUnavailable { replication, pgs } => {
                write!(f, "{pgs} placement groups with replication {replication} cannot be read")
            }
            WritesUnavailable { replication } => {
                write!(f, "no placement group with replication {replication} accepts writes")
            }
            BackupOverdue { days } => write!(f, "the last backup is {days} days old"),
            BackupIncomplete { repository } => write!(f, "the latest backup in {repository} is incomplete or damaged"),
            BackupsDamaged { repository, backups } => write!(f, "{repository} has damaged backups: {backups}"),
            BackupUnverified { repository, days } => write!(f, "{repository} has not been verified for {days} days"),
            StandbyStalled { site, why } => write!(f, "this standby cannot catch up with site {site}: {why}"),
            RestoreUnfinished => write!(f, "a restore into this cluster has not finished"),
            TierUnavailable { nodes, why, .. } => write!(f, "{why} (on node {})", list(nodes)),
            TierObjectsLost { tier, volume, objects } => {
                write!(f, "tier {tier} has missing, damaged or archived objects of volume {volume}: {objects}")
            }
            MirrorStalled { volume, why } => write!(f, "mirror {volume} is stalled: {why}"),
            MirrorWaiting { volume, why } => write!(f, "mirror {volume} has been waiting for over an hour: {why}"),
            MirrorDiverged { volume, why } => write!(f, "mirror {volume} has diverged: {why}"),
            ClockSkewed { node, seconds } => {
                write!(f, "the clock of node {node} is {} this machine's", offset(*seconds))
            }
            ClockJumped { node, seconds } => {
                write!(f, "the clock of node {node} is {} the time that the cluster has counted", offset(*seconds))
            }
            TwoWriters { site } => write!(f, "site {site} accepts writes too, so the two sites diverge"),
            Fenced { site } => write!(f, "this cluster is read-only, because site {site} takes over from it"),
            FenceStalled { site, why } => write!(f, "this cluster cannot finish stopping for site {site}: {why}"),
            SitesReadEverything { sites } => write!(f, "several sites may read every volume: {}", some_of(sites)),
        }
    }
}

/// `3d 4h ahead of`, or `12m 5s behind`.
fn offset(seconds: i64) -> String {
    let side = if seconds > 0 { "ahead of" } else { "behind" };
    format!("{} {side}", units::millis(seconds.unsigned_abs().saturating_mul(1000)))
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

/// The first few names, and how many more there are.
fn some_of(names: &[String]) -> String {
    match names.split_at_checked(5) {
        Some((shown, more @ [_, ..])) => format!("{} and {} more", shown.join(", "), more.len()),
        _ => names.join(", "),
    }
}

fn how_often(times: u64) -> String {
    if times == 1 { "once".into() } else { format!("{times} times") }
}
