//! The library's error type.

use weft_core::refusal::{Reason, Refusal};

/// The reason a call failed. [`Error::errno`] maps it to a POSIX error number.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request was rejected, for the given reason.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The deadline passed without a definite reply. The operation may or may not have taken effect. EIO.
    #[error("unknown outcome after {waited_ms} ms: {why}")]
    Unknown {
        /// Time spent trying, in milliseconds.
        waited_ms: u64,
        /// The last failure.
        why: String,
    },
    /// The file was not opened with the required access mode. EBADF.
    #[error("the file is not open for {what}")]
    BadHandle {
        /// `reading` or `writing`.
        what: &'static str,
    },
    /// The client was closed. EIO.
    #[error("the client is closed")]
    Closed,
    /// A local operation failed, such as the local side of a copy. EIO.
    #[error("{what}: {why}")]
    Local {
        /// The operation that failed.
        what: &'static str,
        /// The cause.
        why: String,
    },
}

/// The result type of this library.
pub type Result<T, E = Error> = std::result::Result<T, E>;

const EIO: i32 = 5;
const EBADF: i32 = 9;

impl Error {
    /// The corresponding Linux errno value.
    pub fn errno(&self) -> i32 {
        match self {
            Error::Refused(refusal) => refusal.errno(),
            Error::Unknown { .. } | Error::Closed | Error::Local { .. } => EIO,
            Error::BadHandle { .. } => EBADF,
        }
    }

    /// The reason for the rejection, if this is [`Error::Refused`].
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Error::Refused(refusal) => Some(refusal),
            Error::Unknown { .. } | Error::BadHandle { .. } | Error::Closed | Error::Local { .. } => None,
        }
    }

    /// The [typed reason](Refusal::reason) of a rejection; [`Reason::Other`] for any other error.
    pub fn reason(&self) -> Reason {
        self.refusal().map_or(Reason::Other, Refusal::reason)
    }

    /// The error for a reply whose type does not match the request.
    pub(crate) fn unexpected(what: &'static str) -> Error {
        Error::Refused(Refusal::Invalid { why: format!("unexpected reply from the server to {what}") })
    }
}
