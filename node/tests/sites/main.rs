//! Sites whose nodes run in one process: real gRPC and QUIC over loopback, disks and records in memory.
#![allow(clippy::disallowed_methods, reason = "tests stand outside")]

mod common;
mod fsck;
mod garbage;
mod mirrors;
mod site;
mod small_writes;
#[path = "../../../tests/src/support.rs"]
#[allow(unreachable_pub, reason = "it is public in its own crate")]
mod support;
mod upgrade;
