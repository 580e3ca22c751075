//! Tests of the state machines and the planner, through their public interfaces.

mod balance;
mod cluster;
mod machine;
mod model;
mod placement;
mod scale;
