//! Deterministic simulation of whole Weft clusters: production code in one thread, with the network, disks, clocks and
//! randomness derived from one seed.
//!
//! None of this is in the release binary. One process runs one seed, since some libraries keep per-process counters.

pub mod det;
pub mod disk;
pub mod index;
pub mod judge;
pub mod laws;
pub mod nemesis;
pub mod net;
pub mod operator;
pub mod run;
pub mod site;
pub mod small;
pub mod state;
pub mod trace;
pub mod trust;
pub mod workload;
pub mod world;
