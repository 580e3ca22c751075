//! Shares trees with users and groups, by POSIX ACLs. Policies apply on top.
//!
//! A change goes on after an entry that it cannot change, and then fails with a list of those. It can be repeated.

mod administrator;
mod adopt;
mod grant;
mod grantee;
mod hand_over;
mod passage;
mod remove;
mod rights;
mod show;
mod tree;

pub use administrator::as_administrator;
pub(crate) use adopt::{Pass, adopt, has_inherited};
pub use grant::share;
pub use grantee::Grantee;
pub use hand_over::{HandOver, hand_over};
pub(crate) use passage::open_tree;
pub use remove::unshare;
use serde::Serialize;
pub use show::{Share, Sharing, show};

/// What a share allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    /// Reading files and listing directories.
    Read,
    /// Also changing, creating and removing them.
    Write,
}

/// The result of [`share`] or [`unshare`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// Without symlinks.
    pub path: String,
    /// The number of files and directories that were changed.
    pub changed: u64,
    /// What may still deny the access or, after a removal, still grants it. A front must show these.
    pub warnings: Vec<String>,
}
