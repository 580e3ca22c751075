//! Example-based tests of a metadata group's state machine.

mod acl;
mod atime;
mod bounds;
mod clocks;
mod clones;
mod compact;
mod fences;
mod garbage;
mod group;
mod locks;
mod mirror_reversal;
mod mirror_state;
mod mirrors;
mod names;
mod posix;
mod read_leases;
mod releases;
mod removal_leases;
mod search;
mod sessions;
mod snapshots;
mod spaces;
mod tiers;
mod tracking;
mod volumes;
mod write_leases;
