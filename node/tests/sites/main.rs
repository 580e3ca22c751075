//! Tests of in-process clusters, with real gRPC and QUIC over loopback and in-memory disks and records.
#![allow(clippy::disallowed_methods, reason = "tests may use the real environment")]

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
