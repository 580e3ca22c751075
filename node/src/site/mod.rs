//! Cluster membership: joining, heartbeats, and the work of the system group's leader.
//!
//! Every node answers queries about the cluster map and about itself. A request that needs the leader of the system
//! group is forwarded to it, at most once ([`route`]). The leader detects failures from heartbeats alone
//! ([`failure_detector`]), asks weft-core's planner what should change, and proposes that ([`control`]). This module
//! makes no placement decisions itself.

pub mod control;
mod degraded_disks;
pub mod failure_detector;
pub(crate) mod findings;
mod group_loads;
pub mod heartbeat;
pub mod lead;
mod moved_aliases;
mod new_groups;
pub(crate) mod numbers;
mod planner;
mod preferred_leader;
pub(crate) mod promotion;
pub(crate) mod query;
pub(crate) mod readiness;
mod releases;
mod replication;
mod reverted;
pub mod route;
pub mod service;
pub mod setup;
pub(crate) mod standby_check;
pub(crate) mod trash;
pub mod unattended;
pub(crate) mod upgrade;
mod upkeep;

use weft_core::refusal::Refusal;

pub use crate::deprecated::site::*;
use crate::map::SharedMap;
use crate::meta::Group;
#[doc(hidden)]
pub use crate::{map, peers};

/// Updates the cluster map from this node's replica of the system group.
///
/// # Errors
/// The replica cannot be read.
pub(crate) fn refresh(group: &Group, map: &SharedMap) -> Result<(), Refusal> {
    let failed = |error: weft_core::view::ViewError| Refusal::DiskFailed { why: error.to_string() };
    let view = group.local_view()?;
    // Every heartbeat comes here, and building the map reads all its records.
    if weft_core::site::map_version(&*view).map_err(failed)? > map.get().version {
        map.offer(weft_core::site::map(&*view).map_err(failed)?);
    }
    Ok(())
}
