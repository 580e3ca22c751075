//! A leader's soft state about a space with a tier, kept up to date from the [keys that change](crate::changed).
//!
//! Each tracker divides a table into pages, and remembers a summary of each. A pass begins by invalidating the pages
//! that have changed, and then reads only those. A new tracker reads all.
//!
//! The caller must collect changes from before the first read, and start a new tracker if it may have missed one.

mod cleanup;
mod cold;
mod pages;
mod usage;

pub use self::cleanup::CleanupTracker;
pub use self::cold::ColdTracker;
pub use self::usage::{Totals, UsageTracker};
