//! The errors that the REST specification tells apart.

use super::format::Rejection;

/// Why a call of the catalog failed. Only after [`Error::Unknown`] may a commit have taken effect.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No such bucket, or no such snapshot of it.
    #[error("{0}")]
    NoWarehouse(String),
    /// The namespace, by its name.
    #[error("there is no namespace {0}")]
    NoNamespace(String),
    /// No such table, or no such release.
    #[error("{0}")]
    NoTable(String),
    /// The name or the directory is taken.
    #[error("{0}")]
    Exists(String),
    /// The namespace, by its name.
    #[error("the namespace {0} is not empty")]
    NotEmpty(String),
    /// A requirement of a commit does not hold.
    #[error("the table is not as its writer has seen it: {0}")]
    Conflict(String),
    /// The cluster did not say whether it has made the commit.
    #[error("the commit may or may not have been made ({0}): load the table to see")]
    Unknown(String),
    /// Bad input, or an error of the cluster.
    #[error(transparent)]
    Other(#[from] crate::Error),
}

/// The result of a call of the catalog.
pub type Result<T, E = Error> = std::result::Result<T, E>;

pub(super) fn invalid(why: impl Into<String>) -> Error {
    crate::Error::Invalid(why.into()).into()
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Error {
        match rejection {
            Rejection::Conflict(why) => Error::Conflict(why),
            Rejection::Invalid(why) => invalid(why),
        }
    }
}

impl From<weft_client::fs::Error> for Error {
    fn from(error: weft_client::fs::Error) -> Error {
        Error::Other(error.into())
    }
}
