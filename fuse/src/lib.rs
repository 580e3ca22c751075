//! The FUSE mount: translates kernel requests into calls of the client library.
//!
//! A request goes from the kernel through `transport` (fuser), [`request`] (owned requests and reply handles) and `fs`
//! (one file for each kind of request) to `weft-client`. Requests that complete without waiting, such as buffered
//! writes and cache hits, are answered on the transport's threads; the rest move to the tokio runtime.
//!
//! # Invariants
//! - The kernel caches only what is under a lease, for at most one second, and is invalidated before another client
//!   changes it. There are no negative dentries.
//! - Closing or syncing a file makes its writes durable and visible on other mounts (close-to-open consistency).
//! - The transport's threads never wait for a server or a lock.
//! - A signal interrupts a caller that is waiting for an unresponsive cluster; the operation itself continues.
//! - No state is kept for an inode after the kernel has forgotten it.

mod cred;
mod cursor;
mod detach;
mod flags;
mod fs;
mod handles;
mod ids;
mod inodes;
mod invalidator;
mod mount;
mod mountinfo;
mod mountpoint;
pub mod request;
mod tasks;
mod transport;

pub use flags::MountFlags;
pub use mount::{MountError, MountOptions, MountSource, Mounted, mount, mount_source};
pub use mountpoint::{UnmountError, is_in_weft_mount, remount, sync_for_unmount, unmount};

/// A virtual extended attribute of every file in a mount with a disk cache: the cache's used bytes and its limit, in
/// decimal, separated by a space. It is never listed.
pub const CACHE_XATTR: &str = "system.weft.cache";
