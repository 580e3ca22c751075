//! The file system namespace: the files and directories of volumes, stored as records of a metadata group.
//!
//! All mutations go through [`crate::machine::apply`], with one file per operation under `ops/`. [`query`] serves
//! reads. All replicated state is in the records of the view.

pub mod atime;
pub mod audit;
pub mod bindings;
pub mod clone;
pub mod comments;
pub mod compact;
mod ended;
pub(crate) mod fail;
pub mod fence;
pub mod flags;
pub mod footprint;
pub mod garbage;
#[doc(hidden)]
pub mod holders;
pub mod inode;
pub mod labels;
pub(crate) mod layers;
pub mod lease;
pub mod lock;
pub(crate) mod map;
pub mod moves;
pub mod names;
pub mod op;
pub(crate) mod ops;
pub mod outcome;
pub mod query;
pub(crate) mod records;
pub mod recount;
pub mod relocate;
pub mod reserved_lock;
pub mod restrictions;
pub mod search;
pub(crate) mod session;
pub mod snapshot;
pub mod step;
pub mod switch;
pub(crate) mod tx;
pub mod usage;
pub mod volume;
