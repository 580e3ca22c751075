//! Authentication and authorisation tests, over in-memory links and in an in-process cluster with real gRPC over
//! loopback.

mod chunks;
mod clocks;
mod common;
mod connections;
mod governance;
mod leases;
mod links;
mod rejections;
mod secrets;
mod sessions;
mod site;
mod tenants;
