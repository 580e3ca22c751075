//! The crate's error type.

use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use weft_client::{Reason, Refusal, fs};

/// Why a call failed. Messages name the cause and, where there is one, the remedy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster refused a request, or did not reply.
    #[error(transparent)]
    Cluster(#[from] fs::Error),
    /// As `Cluster`, for a request that is not about a path.
    #[error(transparent)]
    Request(#[from] weft_client::Error),
    /// A file or program on this machine could not be used.
    #[error("{}: {source}", path.display())]
    Local {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// An argument or the input is unacceptable.
    #[error("{0}")]
    Invalid(String),
    /// The caller's role, a protected alias or a seal forbids it.
    #[error("{0}")]
    Denied(String),
    /// No such release, version or alias.
    #[error("{0}")]
    NotFound(String),
    /// The name is taken.
    #[error("{0}")]
    Exists(String),
    /// A condition does not hold, or something still depends on the object.
    #[error("{0}")]
    Conflict(String),
    /// Data does not match its manifest, or cannot be parsed.
    #[error("{0}")]
    Corrupt(String),
    /// A newer version of Weft wrote the data.
    #[error("{0}")]
    NewerFormat(String),
    /// Another program failed.
    #[error("{0}")]
    Program(String),
}

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// The closest Linux errno.
    pub fn errno(&self) -> i32 {
        let errno = match self {
            Error::Cluster(error) => return error.errno(),
            Error::Request(error) => return error.errno(),
            Error::Local { source, .. } => Errno::from_io_error(source).unwrap_or(Errno::IO),
            Error::Invalid(_) => Errno::INVAL,
            Error::Denied(_) => Errno::ACCESS,
            Error::NotFound(_) => Errno::NOENT,
            Error::Exists(_) => Errno::EXIST,
            Error::Conflict(_) => Errno::BUSY,
            Error::Corrupt(_) | Error::NewerFormat(_) | Error::Program(_) => Errno::IO,
        };
        errno.raw_os_error()
    }

    /// The [typed reason](Refusal::reason) of the cluster's rejection; [`Reason::Other`] for any other error.
    pub fn reason(&self) -> Reason {
        self.refusal().map_or(Reason::Other, Refusal::reason)
    }

    pub(crate) fn refusal(&self) -> Option<&Refusal> {
        match self {
            Error::Cluster(error) => error.cause.refusal(),
            Error::Request(error) => error.refusal(),
            _ => None,
        }
    }

    /// Whether the cluster did not answer, was busy, or replaced the volume meanwhile. The same call may succeed later,
    /// and may have taken effect.
    pub fn is_transient(&self) -> bool {
        let is_remote = matches!(self, Error::Cluster(_) | Error::Request(_));
        is_remote && self.is_any(&[Errno::IO, Errno::AGAIN]) || self.reason() == Reason::Replaced
    }

    /// Whether this object is closed to the caller. A rejected credential says nothing about the object.
    pub(crate) fn is_denied(&self) -> bool {
        self.is_any(&[Errno::ACCESS, Errno::PERM]) && !self.reason().rejects_credential()
    }

    pub(crate) fn is_unwritable(&self) -> bool {
        self.is_denied() || self.is_any(&[Errno::ROFS])
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_any(&[Errno::DQUOT, Errno::NOSPC])
    }

    /// Whether a text cannot be followed as a path.
    pub(crate) fn is_bad_path(&self) -> bool {
        self.is_any(&[Errno::NOTDIR, Errno::NAMETOOLONG, Errno::INVAL, Errno::LOOP])
    }

    fn is_any(&self, all: &[Errno]) -> bool {
        all.contains(&Errno::from_raw_os_error(self.errno()))
    }

    /// Whether the object does not exist, or was removed after it had been looked up.
    pub(crate) fn is_gone(&self) -> bool {
        use Refusal::{NoEntry, NoInode, NoSnapshot};
        matches!(self, Error::NotFound(_))
            || matches!(self.refusal(), Some(NoEntry | NoInode { .. } | NoSnapshot { .. }))
    }

    /// Whether the client's session has ended, and its locks with it.
    pub(crate) fn is_session_lost(&self) -> bool {
        matches!(self.refusal(), Some(Refusal::SessionEnded { .. } | Refusal::NoSession { .. }))
    }

    /// Whether the cluster has answered that a path leads to nothing of the expected kind.
    pub(crate) fn is_absent(&self) -> bool {
        use Refusal::{BadName, IsDirectory, NameTooLong, NoSlot, NotDirectory, TooDeep};
        let leads_nowhere = matches!(
            self.refusal(),
            Some(BadName | IsDirectory { .. } | NameTooLong { .. } | NoSlot { .. } | NotDirectory { .. } | TooDeep)
        );
        leads_nowhere || self.is_gone()
    }
}

/// Adds a path to an error.
pub(crate) trait At<T> {
    fn at(self, path: impl AsRef<Path>) -> Result<T>;
}

impl<T> At<T> for weft_client::Result<T> {
    fn at(self, path: impl AsRef<Path>) -> Result<T> {
        self.map_err(|cause| fs::Error::new(path.as_ref(), cause).into())
    }
}

impl<T> At<T> for io::Result<T> {
    fn at(self, path: impl AsRef<Path>) -> Result<T> {
        self.map_err(|source| Error::Local { path: path.as_ref().into(), source })
    }
}

/// `None` if the object does not exist.
pub(crate) fn optional<T>(result: Result<T, impl Into<Error>>) -> Result<Option<T>> {
    match result.map_err(Into::into) {
        Err(error) if error.is_gone() => Ok(None),
        result => result.map(Some),
    }
}

/// For searches: `None` if the object does not exist, if this user may not read it, or if it is damaged. Any writer can
/// damage its own object, which must not hide the others.
pub(crate) fn visible<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::Corrupt(why) | Error::NewerFormat(why)) => {
            tracing::warn!("left out of a search: {why}");
            Ok(None)
        }
        Err(error) if error.reason() == Reason::RecordsLost => {
            tracing::warn!("left out of a search: {error}");
            Ok(None)
        }
        Err(error) if error.is_denied() || error.is_absent() || error.is_bad_path() => Ok(None),
        Err(error) if matches!(error.refusal(), Some(Refusal::NoVolume { .. })) => Ok(None),
        result => result.map(Some),
    }
}

/// Runs file I/O or hashing outside the async threads.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => Err(Error::Program("the process is shutting down".into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_fails_once_the_credential_has_ended() {
        let search = |refusal: Refusal| visible::<()>(Err(Error::Request(refusal.into())));
        assert!(matches!(search(Refusal::Denied), Ok(None)));
        for reason in [Reason::CredentialExpired, Reason::CredentialUnknown, Reason::UserRevoked] {
            assert!(search(Refusal::new(reason, "ada")).is_err(), "{reason:?}");
        }
    }
}
