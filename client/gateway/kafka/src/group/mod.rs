//! Consumer groups: the classic rebalance protocol ([`state`]), and its driver with the committed offsets.

mod coordinator;
mod remote;
mod state;
mod stored;
#[cfg(test)]
mod tests;

pub(crate) use coordinator::{Coordinator, Slot, home};
pub(crate) use remote::ask_gateways;
pub(crate) use state::{Join, Joined, Sender};
pub(crate) use stored::{Committed, GROUPS, Offsets, Stored, file_name};
