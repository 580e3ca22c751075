//! Tests with real replicas and logs, on a paused clock. The network, disks and record stores are in memory.

mod clients;
mod cluster;
mod force_recovery;
mod images;
mod leases;
mod members;
mod proposals;
mod recovery;
mod retention;
mod snapshots;
#[allow(dead_code, unreachable_pub, reason = "shared with other test crates")]
#[path = "../../../../tests/src/support.rs"]
mod support;
