//! Sites whose nodes run in one process: real gRPC and QUIC over loopback, disks and records in memory.
#![allow(clippy::disallowed_methods, reason = "tests stand outside")]

mod common;
mod fsck;
mod garbage;
mod mirrors;
mod site;
mod small_writes;
