//! Tests of in-process clusters, with real gRPC and QUIC over loopback and in-memory disks and records.

mod common;
mod fsck;
mod garbage;
mod mirrors;
mod site;
mod small_writes;
mod upgrade;
