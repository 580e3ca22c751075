//! The library's error type.

use std::path::PathBuf;

use weft_core::refusal::Refusal;

/// Why a command failed. Nothing that existed has changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A request to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] weft_client::Error),
    /// The repository's store cannot be reached, or refuses.
    #[error("cannot {verb} {object}: {cause}")]
    Store {
        /// What was tried.
        verb: &'static str,
        /// The object or directory.
        object: String,
        /// The store's error.
        cause: String,
    },
    /// There is no repository at the location.
    #[error("there is no backup repository at {0}")]
    NoRepository(String),
    /// The key is not the repository's.
    #[error("wrong key: it is not the one that the repository was made with")]
    WrongKey,
    /// An object of the repository is gone.
    #[error("{0} is missing from the repository")]
    Missing(String),
    /// An object of the repository is not as it was written.
    #[error("{0} is damaged")]
    Damaged(String),
    /// The store has moved an object to an archive, from which it cannot be read.
    #[error("{0} is archived by the store: restore it there, and remove the lifecycle rule")]
    Archived(String),
    /// A backup was made, but lacks the data that the cluster could not read. [`crate::Transfer::damaged_paths`] has the
    /// files.
    #[error("backup {} is incomplete: {cause}", backup.id)]
    Incomplete {
        /// The backup.
        backup: Box<crate::Backup>,
        /// Why one of its chunks could not be read.
        cause: String,
        /// Whether some are only out of reach, so that another attempt may get them.
        may_pass: bool,
    },
    /// The process stood still for so long that others may have taken its lock for abandoned.
    #[error("the command was paused for more than a minute, and has lost its lock on the repository; run it again")]
    LockLost,
    /// A local file cannot be read or written.
    #[error("{}: {cause}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        cause: std::io::Error,
    },
    /// The request cannot be met, for the given reason.
    #[error("{0}")]
    Invalid(String),
}

/// The result type of this library.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Whether the repository is at fault, and not the way to it.
    pub fn is_damage(&self) -> bool {
        matches!(self, Error::Missing(_) | Error::Damaged(_) | Error::Archived(_))
    }

    /// For `map_err`.
    pub(crate) fn at(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Error {
        move |cause| Error::File { path: path.into(), cause }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        Error::Cluster(refusal.into())
    }
}

/// Separates damage, which a caller may be able to work around, from other errors.
pub(crate) fn damage<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if !error.is_damage() => Err(error),
        result => Ok(result),
    }
}
