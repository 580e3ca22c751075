//! The events of the cluster simulation.

use std::rc::Rc;

use tokio::time::Instant;
use weft_core::ids::{PgEpoch, PgId};
use weft_core::site::ClusterMap;
use weft_node::site::failure_detector::Heartbeat;

/// A process, and its boot count at the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessRef {
    pub(super) process: usize,
    pub(super) boot: u64,
}

/// A scheduled event.
#[expect(clippy::large_enum_variant, reason = "most events are heartbeat arrivals")]
pub(super) enum Event {
    /// A process sends a heartbeat.
    Beat(usize),
    /// A heartbeat reaches a process that may be the leader.
    BeatAt { from: ProcessRef, to: usize, sent: Instant, beat: Heartbeat },
    /// That leader's quorum check completes, successfully or not.
    Confirmed { from: ProcessRef, by: ProcessRef, sent: Instant },
    /// The heartbeat's reply arrives.
    Granted { to: ProcessRef, sent: Instant, lease: bool, map: Rc<ClusterMap> },
    /// A process runs the planner, if it is the leader.
    RunPlanner(usize),
    /// A process without an id asks to join.
    Join(usize),
    /// The oldest proposal is committed.
    Commit,
    /// A former leader learns that it was deposed.
    Deposed { process: usize, term: u64 },
    /// Another leader is elected.
    Elect,
    /// The election timeout fires; has an effect only if the leader is unreachable.
    Missed,
    /// A just-deposed leader is re-elected.
    ElectAgain(usize),
    /// A client uploads a chunk.
    Put,
    /// A chunk reaches a member.
    PutAt { to: usize, put: u64, tries: u32 },
    /// The chunk is durable on that member.
    Stored { at: ProcessRef, put: u64 },
    /// A member's acknowledgement reaches the first member.
    Forwarded { to: ProcessRef, put: u64, by: usize },
    /// A process advances the backfill of its placement groups.
    CatchUp(usize),
    /// A process asks a peer for the next page of chunk ids.
    List { from: ProcessRef, to: usize, pg: PgId, epoch: PgEpoch, version: u64, after: u64 },
    /// That page arrives.
    Listed { to: ProcessRef, source: usize, pg: PgId, epoch: PgEpoch, page: Vec<u64>, end: bool },
    /// The page's chunks have been fetched.
    Fetched { at: ProcessRef, source: ProcessRef, pg: PgId, epoch: PgEpoch, page: Vec<u64>, end: bool },
    /// A fault is injected.
    Fault,
    /// A process's fault ends.
    Repair(usize),
}
