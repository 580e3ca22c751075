//! The metadata server: groups of records, each replicated with Raft.
//!
//! [`Groups`] holds all groups of the node, and [`Group`] is one of them. `raft/` is the replica and the only user of
//! openraft, `log/` is the write-ahead log that all groups share, and `machine` applies committed entries to the
//! records. [`MetaService`] serves clients, [`RaftService`] serves other replicas, and `maintenance` has the background
//! tasks.
//!
//! Invariants:
//! - A reply is sent only after its entry is durable on a quorum and applied.
//! - The log is purged only up to what the record store has made durable.
//! - A replica that lost its records neither serves queries nor leads.
//! - A node whose log lost data rejoins its groups under a new Raft identity (`log_reset`).
//!
//! [`crate::recovery`] deals with nodes that return from an older copy, and with quorums that are lost for good.

mod activity;
mod advance;
mod claims;
pub(crate) mod compact;
pub(crate) mod copier;
mod deadlocks;
mod disk_space;
mod fence;
pub mod force_recovery;
pub(crate) mod garbage;
mod group;
mod groups;
mod history;
mod invalidation;
pub(crate) mod known_losses;
mod leases;
mod locks;
pub mod log;
mod log_reset;
pub(crate) mod losses;
mod machine;
mod maintenance;
mod marks;
mod orphans;
mod raft;
mod raft_service;
mod reads;
mod recall;
pub(crate) mod relocate;
mod service;
mod session_admin;
mod sessions;
mod snapshots;
mod spool;
pub(crate) mod upload;
mod verify;
mod waiter;
pub(crate) mod watches;
mod write_back;
mod write_gate;

pub use crate::deprecated::meta::*;
pub use group::Group;
pub use groups::Groups;
pub(crate) use groups::{RECORDS_DIR, stopped_replicas};
pub use history::read_log;
#[doc(hidden)]
pub use leases::LeaseTable;
pub use machine::POSITION;
pub use raft::GroupStatus;
#[doc(hidden)]
pub use raft::codec::fuzzing as raft_fuzzing;
pub use raft_service::RaftService;
pub use service::MetaService;
pub(crate) use session_admin::SessionService;
pub(crate) use sessions::SessionKey;

#[cfg(test)]
mod tests;
