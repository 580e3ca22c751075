//! Governance: access policies, grants, tenants, the audit trail and the catalog (`docs/internals/governance.md`).
//!
//! All of it is state of the system group. Every node gets a copy of the [`Rules`] with its heartbeats, and a group's
//! leader applies them before it proposes a mutation or answers a query ([`crate::access::guard`]).

pub mod audit;
pub mod catalog;
mod change;
pub mod decisions;
pub mod doubts;
pub mod erasures;
mod expr;
pub mod fair;
pub mod grantees;
pub mod hints;
pub mod holds;
pub mod lifts;
mod message;
pub mod proposals;
pub mod protection;
pub mod releases;
pub mod requests;
pub mod reserved_gids;
mod rules;
pub mod service_account;
pub mod service_users;
mod sign_in;
pub mod strict;
#[cfg(test)]
mod tests;
pub mod uncovered;
pub mod unindexed;

pub use change::{Change, PolicyUpdate, TenantUpdate};
pub(crate) use change::{apply, apply_from, hand_over_share, raise_version};
pub use expr::{Expr, MAX_EXPR_BYTES, MAX_EXPR_DEPTH, SyntaxError};
pub use message::{GovernAnswer, GovernAsk, Governing, Inspection, SmallDirectory, VolumeAsk};
pub(crate) use rules::Counters;
pub use rules::{Decision, GOVERNANCE, Grant, Membership, Policy, Right, Rules, Tenant, governs, rules};
