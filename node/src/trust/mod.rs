//! Authentication and authorisation: the cluster's CA, join tokens, users, and the auth middleware in front of every
//! RPC.
//!
//! Invariants:
//! - A cluster has a CA from its creation, or never.
//! - The CA's key is stored only in the records of the cluster group. Any leader can sign, and only metadata nodes can.
//! - The private keys of nodes and users never leave the machine that generated them.
//! - A node learns the trusted CAs and revoked users from heartbeat replies, and applies them without a restart.

pub mod audit;
pub mod authority;
pub mod capability;
pub mod desk;
pub mod found;
pub mod gate;
pub mod keeper;
pub mod renew;
pub mod token;

pub use audit::Audit;
pub use keeper::Keeper;
