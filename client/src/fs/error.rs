//! Errors that name their path.

use std::io;
use std::path::{Path, PathBuf};

use weft_core::refusal::Reason;

/// A failed call: the path that it failed on, and why. Converts to [`io::Error`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {cause}", path.display())]
#[non_exhaustive]
pub struct Error {
    /// In a call on a tree, the entry that failed.
    pub path: PathBuf,
    /// The typed cause.
    pub cause: crate::Error,
}

/// The result of a call by path.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// An error at `path`.
    pub fn new(path: impl Into<PathBuf>, cause: impl Into<crate::Error>) -> Error {
        Error { path: path.into(), cause: cause.into() }
    }

    /// The Linux errno.
    pub fn errno(&self) -> i32 {
        self.cause.errno()
    }

    /// As [`crate::Error::reason`].
    pub fn reason(&self) -> Reason {
        self.cause.reason()
    }

    /// The kind that `std::fs` reports for this errno.
    pub fn kind(&self) -> io::ErrorKind {
        io::Error::from_raw_os_error(self.errno()).kind()
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        io::Error::new(error.kind(), error)
    }
}

/// For `map_err`: adds the path to an error.
pub(super) fn at<E: Into<crate::Error>>(path: &Path) -> impl FnOnce(E) -> Error {
    move |cause| Error { path: path.to_path_buf(), cause: cause.into() }
}
