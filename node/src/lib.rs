//! The Weft node: the I/O driver around the deterministic logic of `weft-core`.
//!
//! This crate holds the server's internals; programs should use `weft-client`.
//!
//! `meta/` replicates metadata groups with Raft, `chunk/` stores file data, `records/` and `disk/` are the storage
//! layers below them, and `site/` handles cluster membership. Clock, disk, network and randomness are injected through
//! [`env`](mod@env), which `clippy.toml` enforces.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests may use the real environment"))]

mod cancel;
pub mod chunk;
mod clock;
mod deprecated;
pub mod disk;
pub mod env;
pub mod fsck;
mod governance;
mod health;
pub mod http;
pub mod identity;
mod image;
mod leader;
mod level;
pub mod map;
pub mod meta;
pub mod metrics;
pub mod mirror;
pub mod node;
pub mod peers;
pub mod real;
pub mod records;
pub mod recovery;
pub mod settings;
mod shutdown;
pub mod site;
pub mod storage;
#[cfg(test)]
mod test_net;
pub mod trust;

#[doc(hidden)]
#[allow(deprecated)]
pub use deprecated::parts;
