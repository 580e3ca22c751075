//! Whom nodes believe: over links in memory, and in a site of nodes in one process with real gRPC over loopback.
#![allow(clippy::disallowed_methods, reason = "tests stand outside")]

mod chunks;
mod common;
mod leases;
mod links;
mod refusals;
mod secrets;
mod site;
#[path = "../../../tests/src/support.rs"]
#[allow(unreachable_pub, reason = "it is public in its own crate")]
mod support;
mod tenants;
