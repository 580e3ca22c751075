//! Weft's deterministic core: the namespace, placement and access control as pure functions.
//!
//! This crate uses no clock, disk, socket, thread or RNG. Time, ids and random numbers are part of the command, and
//! records are read through [`view::View`]. Applying the same log to the same records therefore produces identical
//! bytes on every replica and in the simulator.
//!
//! This crate is part of Weft's internals; programs should use `weft-client`.

pub mod access;
#[doc(hidden)]
pub mod broken;
pub mod changed;
pub mod checksum;
pub mod codec;
mod deprecated;
pub mod entry;
#[doc(hidden)]
pub mod fuzzing;
pub mod governance;
pub mod ids;
pub mod image;
pub mod keys;
pub mod level;
pub mod limits;
pub mod machine;
pub mod mirror;
pub mod name;
pub mod namespace;
pub mod path_walk;
#[doc(hidden)]
pub mod recent_reads;
mod record;
pub mod refusal;
pub mod site;
pub mod span;
pub mod storage;
pub mod time;
pub mod view;
