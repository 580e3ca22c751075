//! Errors, and their Kafka codes.

use weft_client::{Reason, Refusal};

use crate::Code;

/// The reason that a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A call to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] weft_client::Error),
    /// A request was refused with this code and message.
    #[error("{1}")]
    Refused(Code, String),
}

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Error {
        Error::Refused(code, message.into())
    }

    /// The code for a request about a partition. A failure of the cluster has a code that makes clients retry.
    pub fn code(&self) -> Code {
        match self {
            Error::Refused(code, _) => *code,
            Error::Cluster(error) => match error.refusal() {
                Some(Refusal::Denied | Refusal::NotPermitted) => Code::TopicAuthorizationFailed,
                Some(Refusal::QuotaExceeded | Refusal::NoSpace { .. }) => Code::KafkaStorageError,
                Some(_) => Code::NotLeaderOrFollower,
                None => Code::RequestTimedOut,
            },
        }
    }

    /// The [typed reason](Refusal::reason) of the cluster's refusal; [`Reason::Other`] for any other error.
    pub fn reason(&self) -> Reason {
        self.refusal().map_or(Reason::Other, Refusal::reason)
    }

    /// Whether the client's session has ended, and with it its open files and locks.
    pub fn is_session_end(&self) -> bool {
        matches!(self.refusal(), Some(Refusal::SessionEnded { .. } | Refusal::NoSession { .. }))
    }

    /// Whether a quota or the disks are full.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self.refusal(), Some(Refusal::QuotaExceeded | Refusal::NoSpace { .. }))
    }

    /// Whether a rollback or a promotion has put another volume at the path. The call has then changed nothing.
    pub(crate) fn is_replaced(&self) -> bool {
        self.refusal().is_some_and(|refusal| refusal.reason() == Reason::Replaced)
    }

    pub(crate) fn refusal(&self) -> Option<&Refusal> {
        match self {
            Error::Cluster(error) => error.refusal(),
            Error::Refused(..) => None,
        }
    }
}

impl From<Code> for Error {
    fn from(code: Code) -> Error {
        Error::Refused(code, code.to_string())
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        Error::Cluster(refusal.into())
    }
}

impl From<weft_client::fs::Error> for Error {
    fn from(error: weft_client::fs::Error) -> Error {
        Error::Cluster(error.cause)
    }
}

/// `None` for a file or directory that does not exist.
pub(crate) fn found<T>(result: Result<T, impl Into<Error>>) -> Result<Option<T>> {
    use Refusal::{NoEntry, NoInode, NoSlot, NoVolume, NotDirectory};
    match result.map_err(Into::into) {
        Err(error)
            if matches!(
                error.refusal(),
                Some(NoEntry | NoInode { .. } | NotDirectory { .. } | NoSlot { .. } | NoVolume { .. })
            ) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}
