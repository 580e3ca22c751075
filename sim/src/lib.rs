//! Deterministic simulation of whole Weft clusters: production code in one thread, with the network, disks, clocks and
//! randomness derived from one seed.
//!
//! None of this is in the release binary. One process runs one seed, since some libraries keep per-process counters.

pub mod det;
pub mod disk;
pub mod drill;
pub mod final_checks;
pub mod index;
pub mod invariants;
pub mod nemesis;
pub mod net;
pub mod operator;
mod records;
pub mod run;
pub mod scale;
pub mod site;
pub mod small;
pub mod state;
pub mod store;
pub mod tenants;
pub mod trace;
pub mod trust;
pub mod workload;
pub mod world;

// Former module paths.
#[doc(hidden)]
pub use final_checks as judge;
#[doc(hidden)]
pub mod laws {
    pub use crate::invariants::{diffs as differences, garbage as gone, liveness as served, placement as whole, *};
}
