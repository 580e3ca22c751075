//! Encrypted, incremental backups of a whole Weft cluster, in a directory or an object store.
//!
//! A backup is an [image](weft_core::image) of the cluster's records, and the chunks that they reference. Each is
//! complete by itself, and shares pages and chunks with the others. `docs/internals/backup.md` specifies the format.
//!
//! The store of a tier is reached and encrypted in the same way, through a [`Vault`].
//!
//! ```no_run
//! # async fn example(client: &weft_client::Client) -> weft_backup::Result<()> {
//! use weft_backup::{Key, Repository, Store, Transfer};
//!
//! let store = Store::open("/backups/weft", false)?;
//! let repository = Repository::open(store, &Key::read("backup.key".as_ref())?).await?;
//! let backup = repository.create(client, &Transfer::default()).await?;
//! assert_eq!(repository.find("latest").await?.id, backup.id);
//! # Ok(())
//! # }
//! ```
//!
//! Invariants:
//! - Only inventories and the condition change. A pack is written before its index, and a manifest after all that it
//!   names.
//! - Only `prune` deletes, in the opposite order, and only data that it has announced in the roster.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "backups do not run in the simulator")]

mod affected;
mod amend;
mod ballot;
mod check;
mod cloud;
mod condition;
mod copy;
mod create;
mod error;
mod evidence;
mod format;
mod get;
mod heal;
mod history;
mod index;
mod inventory;
mod key;
mod lock;
mod merged;
mod pack;
mod pages;
mod prune;
mod reopened;
mod repository;
mod restore;
mod retention;
mod roster;
mod seal;
mod spare;
mod store;
#[cfg(test)]
mod sweep;
mod transfer;
mod vault;
mod verify;

pub use amend::Amended;
pub use error::{Error, Result};
pub use get::Extracted;
pub use heal::Healed;
pub use key::Key;
pub use prune::Pruned;
pub use repository::{Backup, Repository};
pub use restore::Restored;
pub use retention::Retention;
pub use store::Store;
pub use transfer::{OtherClusters, Progress, Transfer};
pub use vault::Vault;
pub use verify::Verified;
