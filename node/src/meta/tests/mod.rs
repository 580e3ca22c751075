//! Tests with real replicas, loopback connections and logs, on in-memory disks and record stores.

mod clients;
mod cluster;
mod force_recovery;
mod leases;
mod members;
mod proposals;
mod recovery;
mod snapshots;
#[allow(dead_code, unreachable_pub, reason = "shared with other test crates")]
#[path = "../../../../tests/src/support.rs"]
mod support;
