//! Tests of the simulator and, through it, of whole clusters.

mod builds;
mod common;
mod prove;
mod seeds;
mod small;
