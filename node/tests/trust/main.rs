//! Authentication and authorisation tests, over in-memory links and in an in-process cluster with real gRPC over
//! loopback.
#![allow(clippy::disallowed_methods, reason = "tests may use the real environment")]

mod chunks;
mod common;
mod governance;
mod leases;
mod links;
mod rejections;
mod secrets;
mod site;
#[path = "../../../tests/src/support.rs"]
#[allow(unreachable_pub, reason = "it is public in its own crate")]
mod support;
mod tenants;
