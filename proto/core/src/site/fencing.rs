//! Fencing: decides whether a chunk server may acknowledge a write or a deletion.
//!
//! A member is removed in one of two ways. An unresponsive member is marked down or removed only after its lease has
//! expired, so it acknowledges nothing even if its map is stale. A responsive member is first marked as leaving, in an
//! epoch in which it may not store chunks, and is removed once it reports that it has adopted that epoch. Until then it
//! may still be asked to acknowledge at the previous epoch, which is safe because it is still a member.

use super::{ClusterMap, MemberState, Pg, PgMember};
use crate::broken::{self, Variant};
pub use crate::deprecated::site_fencing::*;
use crate::ids::{PgEpoch, PgId, ReplicaId};
use crate::refusal::Refusal;

/// The state of the lease that a chunk server holds from the system group's leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseState {
    /// Whether the lease is still valid.
    pub runs: bool,
    /// The cluster map version that the lease was granted for. The holder must have this version or a newer one.
    pub map_version: u64,
}

/// The operation that a server is asked to acknowledge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkOp {
    /// Storing a chunk.
    Store,
    /// Deleting chunks. A leaving member may acknowledge this too: it does not backfill, so it cannot resurrect a
    /// chunk, and a full disk has no other way to regain space.
    Delete,
}

/// Returns the placement group if this server may acknowledge the operation: its lease is valid, it is a member that is
/// not marked down, and the group is at the caller's epoch.
///
/// # Errors
/// `StalePlacement` if the caller or this server needs a newer cluster map, otherwise `MayNotAcknowledge`.
pub fn may_acknowledge(
    map: &ClusterMap,
    server: ReplicaId,
    held: LeaseState,
    pg: PgId,
    epoch: PgEpoch,
    op: ChunkOp,
) -> Result<&Pg, Refusal> {
    let Some(found) = map.pg(pg) else {
        return Err(Refusal::StalePlacement { pg, epoch: PgEpoch(0) });
    };
    if found.epoch != epoch {
        return Err(Refusal::StalePlacement { pg, epoch: found.epoch });
    }
    let no = |why: String| Err(Refusal::MayNotAcknowledge { why });
    match found.members.iter().find(|member| member.replica == server) {
        None => return no(format!("{server} is not a member of placement group {pg}")),
        Some(PgMember { state: MemberState::Away, .. }) => {
            return no(format!("{server} is marked down in placement group {pg}"));
        }
        Some(PgMember { state: MemberState::Leaving, .. }) if op == ChunkOp::Store => {
            return no(format!("{server} is leaving placement group {pg}"));
        }
        Some(_) => {}
    }
    if !held.runs && !broken::is(Variant::RemovedAcknowledges) {
        return no("its lease has expired".into());
    }
    if map.version < held.map_version {
        return no(format!(
            "its lease requires cluster map version {}, but it has version {}",
            held.map_version, map.version
        ));
    }
    Ok(found)
}
