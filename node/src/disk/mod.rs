//! Implementations of the injected disk: the real one, and an in-memory one that loses unflushed data in a crash.
//!
//! This layer does not interpret file contents. It also owns the threads for disk I/O: blocking calls run on tokio's
//! blocking pool, and each file being written has a writer thread. Short reads need no thread.
#![allow(clippy::disallowed_methods, reason = "this is the real implementation of the injected disk")]

mod direct;
mod mem;
mod real;
mod ring;
mod sys;
mod writer;

pub(crate) use direct::MIN_DIRECT_BYTES;
#[doc(hidden)]
pub use mem::MemDisk;
pub use real::RealDisk;

use std::io;
use std::path::{Component, Path, PathBuf};

/// Joins `path` to `root`. It must be relative and free of `..`, so that it cannot escape the root.
fn within(root: &Path, path: &Path) -> io::Result<PathBuf> {
    let inside = path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
    if inside {
        Ok(root.join(path))
    } else {
        Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("{}: the path is outside the data directory", path.display()),
        ))
    }
}

#[cfg(test)]
mod tests;

/// A disk that leaves writes waiting this long without progress counts as failed, until it goes on.
pub(crate) const STALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// Whether an error means that the disk or this process's quota is full. Unlike a disk failure, that is recoverable.
pub(crate) fn is_full(kind: std::io::ErrorKind) -> bool {
    matches!(kind, std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}
