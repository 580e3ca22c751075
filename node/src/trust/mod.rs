//! Authentication and authorisation: the cluster's CA, join tokens, users, and the auth middleware in front of every
//! RPC.
//!
//! Invariants:
//! - A cluster has a CA from its creation, or never.
//! - The CA's key is stored only in the records of the system group. Any leader can sign, and only metadata nodes can.
//! - The private keys of nodes and users never leave the machine that generated them.
//! - A node learns the trusted CAs and revoked users from heartbeat replies, and applies them without a restart.

pub(crate) mod access_keys;
pub mod admin;
pub mod audit;
pub mod auth;
pub mod authority;
pub mod bootstrap;
pub mod capability;
pub(crate) mod connection;
pub(crate) mod expired;
mod jobs;
pub mod key_store;
pub(crate) mod known_users;
pub mod recover_admin;
pub mod renew;
mod renew_gateway;
pub mod secret_holder;
pub(crate) mod secrets;
pub mod service_account;
mod service_users;
mod sign_in;
mod tenant_admin;
pub mod token;

pub use crate::deprecated::trust::*;
pub use audit::Audit;
pub use key_store::KeyStore;
