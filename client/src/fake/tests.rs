//! Tests of the client against the fake cluster.

mod appends;
mod clones;
mod differences;
mod example;
mod faults;
mod files;
mod leases;
mod limits;
mod locks;
mod model;
mod near;
mod place;
mod readers;
mod snapshots;
