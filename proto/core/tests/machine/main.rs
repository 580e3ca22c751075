//! Example-based tests of a metadata group's state machine.

mod acl;
mod atime;
mod bounds;
mod clones;
mod compact;
mod follow;
mod garbage;
mod group;
mod leases;
mod locks;
mod mirrors;
mod posix;
mod readers;
mod search;
mod sessions;
mod snapshots;
mod spaces;
mod unsent;
mod volumes;
