//! A catalog of Apache Iceberg tables, whose whole state is files. See `docs/internals/iceberg.md`.
//!
//! Invariants:
//! - All files of a table are in its directory, with the pointer to its current metadata. So a snapshot, a clone, a
//!   mirror, a backup or a policy has all of a table, or none of it.
//! - No URL that the catalog returns lies outside the directory that was asked for, since engines delete files
//!   themselves. A table that is found at another URL than its metadata says is relocated first.
//! - A table is created, changed, renamed and dropped by one compare-and-swap of its pointer, or by one move of its
//!   directory.

mod commit;
pub(crate) mod cover;
pub(crate) mod create;
mod drop;
mod error;
pub(crate) mod files;
mod foreign;
pub(crate) mod format;
mod in_use;
mod moving;
pub(crate) mod names;
pub(crate) mod namespaces;
pub(crate) mod outlying;
pub(crate) mod paths;
pub(crate) mod pointer;
mod policies;
pub(crate) mod promotion;
pub(crate) mod references;
mod releases;
mod rename;
pub(crate) mod rewriter;
mod stray;
mod summary;
mod table;
mod vacated;
mod view;
mod warehouse;

pub use self::error::{Error, Result};
pub use self::foreign::ForeignTables;
#[doc(hidden)]
pub use self::format::exercise;
pub use self::format::{Commit, NewTable};
pub use self::in_use::is_in_use;
pub use self::names::TableName;
pub use self::namespaces::PropertyChanges;
pub use self::summary::{SnapshotSummary, Summary};
pub use self::table::Loaded;
pub use self::vacated::vacancy_mark;
pub use self::view::{ViewFile, snapshot_of};
pub use self::warehouse::Warehouse;
