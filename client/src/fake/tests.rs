//! Tests of the client against the fake cluster.

mod appends;
mod clones;
mod differences;
mod downloads;
mod example;
mod expiry;
mod faults;
mod files;
mod fs;
mod leases;
mod local_reads;
mod locks;
mod model;
mod nodes;
mod promotions;
mod quotas;
mod readers;
mod restore;
mod snapshots;
mod tree_removal;
