//! Fencing: a chunk server acknowledges a write only while its lease from the system group is valid, only as a member
//! of the placement group that is not marked down, and only at the epoch that the caller specified.
//!
//! The check is repeated once the chunk is durable. A chunk acknowledged at an epoch was therefore on every live member
//! of that epoch before any of them adopted the next. It follows that a listing from a member that has adopted an epoch
//! includes all chunks acknowledged before that epoch.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::{PgEpoch, PgId, ReplicaId};
use weft_core::refusal::Refusal;
use weft_core::site::fencing::{ChunkOp, LeaseState, may_acknowledge};
use weft_core::site::{Pg, PgMember};

use crate::env::Clock;
use crate::map::SharedMap;

/// How long a request waits for this node to receive a cluster map that the sender already has.
const MAP_TIMEOUT: Duration = Duration::from_secs(1);

/// The lease and cluster map that decide whether this server may acknowledge.
pub(crate) struct Fence {
    map: SharedMap,
    replica: ReplicaId,
    clock: Arc<dyn Clock>,
    lease: Mutex<Lease>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Lease {
    until: Option<Instant>,
    renewed: Option<Instant>,
    map_version: u64,
}

impl Fence {
    /// Starts without a lease.
    pub(crate) fn new(map: SharedMap, replica: ReplicaId, clock: Arc<dyn Clock>) -> Fence {
        Fence { map, replica, clock, lease: Mutex::default() }
    }

    /// Extends the lease to `until`. It is valid only with a map of at least `map_version`.
    pub(crate) fn grant(&self, until: Instant, map_version: u64) {
        let lease = &mut *self.lease.lock();
        lease.until = lease.until.max(Some(until));
        lease.renewed = Some(Instant::now());
        lease.map_version = lease.map_version.max(map_version);
    }

    /// A suspend ends the lease.
    fn lease(&self) -> Lease {
        let lease = *self.lease.lock();
        let was_suspended = lease.renewed.is_some_and(|at| self.clock.was_suspended_since(at));
        if was_suspended { Lease { until: None, ..lease } } else { lease }
    }

    /// Time left on the lease.
    pub(crate) fn lease_left(&self) -> Duration {
        let until = self.lease().until;
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    /// Returns the placement group if this server may acknowledge the operation at `epoch`. Waits briefly for a newer
    /// map if the caller has one.
    pub(crate) async fn admit(&self, pg: PgId, epoch: PgEpoch, op: ChunkOp) -> Result<Pg, Refusal> {
        let newer = self.map.watch_until(MAP_TIMEOUT, |map| map.pg(pg).is_some_and(|known| known.epoch >= epoch));
        newer.await;
        self.check(pg, epoch, op)
    }

    /// Like `admit`, but does not wait.
    pub(crate) fn check(&self, pg: PgId, epoch: PgEpoch, op: ChunkOp) -> Result<Pg, Refusal> {
        let map = self.map.get();
        let Lease { until, map_version, .. } = self.lease();
        let held = LeaseState { runs: until.is_some_and(|until| until > Instant::now()), map_version };
        may_acknowledge(&map, self.replica, held, pg, epoch, op).cloned()
    }

    /// Whether the local map is current: the lease is valid, and was granted for this map or an older one.
    pub(crate) fn is_current(&self) -> bool {
        let Lease { until, map_version, .. } = self.lease();
        until.is_some_and(|until| until > Instant::now()) && self.map.get().version >= map_version
    }

    /// Waits briefly for a cluster map of at least `version`.
    pub(crate) async fn adopted(&self, version: u64) -> Result<(), Refusal> {
        match self.map.watch_until(MAP_TIMEOUT, |map| map.version >= version).await {
            true => Ok(()),
            false => Err(Refusal::Busy { retry_after_ms: 500 }),
        }
    }

    /// Checks that a request is addressed to this server. Zeroes address any server.
    pub(crate) fn check_recipient(&self, node: u32, incarnation: u64) -> Result<(), Refusal> {
        let ours = self.replica;
        if (node == 0 && incarnation == 0) || (node == ours.node.0 && incarnation == ours.incarnation.0) {
            return Ok(());
        }
        Err(Refusal::WrongRecipient { why: format!("the request is for node {node}, but this is {ours}") })
    }
}

/// The members that receive new chunks.
pub(crate) fn live(pg: &Pg) -> impl Iterator<Item = &PgMember> {
    pg.members.iter().filter(|member| member.state.is_live())
}
