//! Node status reports.

use weft_core::ids::{GroupId, Incarnation, NodeId};
use weft_core::level::FeatureLevel;

/// A node's report on itself and its Raft groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The node's id.
    pub node: NodeId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// Its software version.
    pub version: String,
    /// The highest feature level that its binary supports.
    pub max_level: FeatureLevel,
    /// The feature level of its data directory: the cluster's, as far as it knows.
    pub level: FeatureLevel,
    /// The metadata groups that it has a replica of.
    pub groups: Vec<GroupReport>,
    /// Capacity of its chunk disk, in bytes.
    pub total_bytes: u64,
    /// Free space on that disk, in bytes.
    pub free_bytes: u64,
    /// Bytes used by its chunks.
    pub chunk_bytes: u64,
    /// The part of `chunk_bytes` in placement groups that it is a member of. Replicas linger after it leaves a group.
    pub member_bytes: u64,
    /// The number of chunks that it stores.
    pub chunks: u64,
    /// Time left on its lease, in milliseconds: how long it may acknowledge chunks without another heartbeat.
    pub lease_left_ms: u32,
    /// The version of its cluster map.
    pub map_version: u64,
    /// Its uptime, in milliseconds.
    pub uptime_ms: u64,
    /// Expiry of its certificate, in Unix seconds; 0 in a plaintext cluster.
    pub certificate_until: i64,
    /// Expiry of the newest CA that it trusts, in Unix seconds; 0 in a plaintext cluster.
    pub authority_until: i64,
    /// Scrub and repair counters of its chunk server.
    pub chunk_health: ChunkHealth,
    /// The number of corrupt Raft logs discarded since its data directory was created.
    pub lost_logs: u32,
    /// How many times since startup a group's records were found corrupt or missing.
    pub lost_records: u64,
    /// The error, if its disk has failed.
    pub disk_failed: Option<String>,
    /// Whether the chunk index was corrupt or missing at startup and was rebuilt.
    pub rebuilt_index: bool,
    /// Chunk segments quarantined at startup because of corrupt headers.
    pub set_aside: u64,
    /// What it has served since it started. All 0 for an older node.
    pub activity: Activity,
}

/// Counters of a node's work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Metadata mutations and queries.
    pub requests: u64,
    /// The time that they took.
    pub request_micros: u64,
    /// Bytes of chunks that were read.
    pub read_bytes: u64,
    /// Bytes of chunks that were stored.
    pub written_bytes: u64,
}

/// A chunk server's scrub and repair counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChunkHealth {
    /// Chunks scrubbed.
    pub reread: u64,
    /// Bytes scrubbed.
    pub reread_bytes: u64,
    /// Chunks found corrupt.
    pub damaged: u64,
    /// Chunks found missing.
    pub missing: u64,
    /// Corrupt or missing chunks that were repaired.
    pub healed: u64,
    /// Corrupt or missing chunks awaiting repair.
    pub waiting: u64,
    /// The part of `waiting` that no other member could supply at the last attempt.
    pub unhealed: u64,
    /// Backfill progress after downtime.
    pub catch_up: CatchUp,
}

/// The backfill progress of a chunk server that was down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CatchUp {
    /// Placement groups still being backfilled.
    pub groups: u64,
    /// The part of `groups` whose missing chunks are not known yet. The other counts exclude those chunks.
    pub unknown: u64,
    /// Chunks left to fetch.
    pub chunks: u64,
    /// Bytes left to fetch.
    pub bytes: u64,
    /// Chunks fetched so far.
    pub done_chunks: u64,
    /// Bytes fetched so far.
    pub done_bytes: u64,
    /// Time since the backfill started, in milliseconds.
    pub ms: u64,
}

/// The status of one replica of a metadata group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupReport {
    /// The group's id.
    pub group: GroupId,
    /// Whether this replica is the leader.
    pub leader: bool,
    /// The leader, as far as this node knows.
    pub leader_node: Option<NodeId>,
    /// Raft term.
    pub term: u64,
    /// Index of this replica's last log entry.
    pub last_log: u64,
    /// Index of the last entry known to be committed.
    pub committed: u64,
    /// Index of the last entry applied.
    pub applied: u64,
    /// The Raft voters.
    pub voters: Vec<NodeId>,
    /// The Raft learners.
    pub learners: Vec<NodeId>,
    /// Last log index of the newest snapshot.
    pub snapshot: u64,
    /// Index of the last purged log entry.
    pub purged: u64,
    /// Whether a membership change is in progress.
    pub changing: bool,
    /// The incarnation of each voter, in the order of `voters`.
    pub voter_lives: Vec<Incarnation>,
    /// Whether its records were lost and are being rebuilt from the leader.
    pub rebuilding: bool,
    /// The feature level that this replica has applied.
    pub level: FeatureLevel,
}
