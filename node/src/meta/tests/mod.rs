//! Groups of real replicas: real loopback connections, real logs on disks in memory, records in memory.

mod alone;
mod clients;
mod cluster;
mod leases;
mod members;
mod proposals;
mod recovery;
mod snapshots;
#[allow(dead_code, unreachable_pub, reason = "shared with other test crates")]
#[path = "../../../../tests/src/support.rs"]
mod support;
