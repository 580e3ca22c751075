//! Failures, in the forms that the two kinds of clients understand.

use std::fmt::Display;

use http::{HeaderValue, Response, StatusCode};
use rustix::io::Errno;
use serde_json::json;
use weft_client::Refusal;
use weft_listener::Body;

use crate::call::json_response;

pub(crate) type Result<T = Response<Body>, E = Error> = std::result::Result<T, E>;

#[derive(Debug)]
pub(crate) struct Error {
    pub(crate) cause: Cause,
    pub(crate) message: String,
}

/// Clients retry on 429 and on 500 to 504, so only a passing failure has such a status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Invalid,
    Exists,
    Conflict,
    Stale,
    TooLarge,
    Unauthenticated,
    Denied,
    /// A repository that the user may not read.
    Gated,
    Missing,
    NoRepository,
    NoRevision,
    Unsupported,
    Full,
    Unavailable,
}

impl Cause {
    pub(crate) fn with(self, message: impl Display) -> Error {
        Error { cause: self, message: message.to_string() }
    }
}

impl Error {
    pub(crate) fn for_mlflow(self) -> Response<Body> {
        let code = match self.cause {
            Cause::Invalid | Cause::TooLarge => "INVALID_PARAMETER_VALUE",
            Cause::Exists => "RESOURCE_ALREADY_EXISTS",
            Cause::Conflict | Cause::Stale => "INVALID_STATE",
            Cause::Unauthenticated => "UNAUTHENTICATED",
            Cause::Denied | Cause::Gated => "PERMISSION_DENIED",
            Cause::Missing | Cause::NoRepository | Cause::NoRevision => "RESOURCE_DOES_NOT_EXIST",
            Cause::Unsupported => "ENDPOINT_NOT_FOUND",
            Cause::Full => "RESOURCE_EXHAUSTED",
            Cause::Unavailable => "TEMPORARILY_UNAVAILABLE",
        };
        json_response(self.status(), &json!({ "error_code": code, "message": self.message }))
    }

    pub(crate) fn for_hub(self) -> Response<Body> {
        let mut response = json_response(self.status(), &json!({ "error": self.message }));
        let printable = |letter: char| if letter.is_ascii_graphic() { letter } else { ' ' };
        let line: String = self.message.chars().take(1000).map(printable).collect();
        response.headers_mut().insert("x-error-message", line.try_into().expect("it is printable"));

        let code = match self.cause {
            Cause::Missing => "EntryNotFound",
            Cause::Gated => "GatedRepo",
            Cause::NoRepository => "RepoNotFound",
            Cause::NoRevision => "RevisionNotFound",
            _ => return response,
        };
        response.headers_mut().insert("x-error-code", HeaderValue::from_static(code));
        response
    }

    fn status(&self) -> StatusCode {
        match self.cause {
            Cause::Invalid | Cause::Exists | Cause::Conflict => StatusCode::BAD_REQUEST,
            Cause::Stale => StatusCode::PRECONDITION_FAILED,
            Cause::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Cause::Unauthenticated => StatusCode::UNAUTHORIZED,
            Cause::Denied | Cause::Gated => StatusCode::FORBIDDEN,
            Cause::Missing | Cause::NoRepository | Cause::NoRevision | Cause::Unsupported => StatusCode::NOT_FOUND,
            Cause::Full => StatusCode::INSUFFICIENT_STORAGE,
            Cause::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

impl From<weft_dataops::Error> for Error {
    fn from(error: weft_dataops::Error) -> Error {
        if let weft_dataops::Error::Cluster(failed) = &error
            && matches!(failed.cause.refusal(), Some(Refusal::NoSlot { .. }))
        {
            let why = "its volume is deleted: see `weft volume undelete`";
            return Cause::Missing.with(format!("{}: {why}", failed.path.display()));
        }

        let cause = match Errno::from_raw_os_error(error.errno()) {
            _ if error.is_transient() => Cause::Unavailable,
            _ if error.reason().rejects_credential() => Cause::Unauthenticated,
            Errno::NOENT | Errno::STALE | Errno::NOTDIR => Cause::Missing,
            Errno::ACCESS | Errno::PERM | Errno::ROFS => Cause::Denied,
            Errno::EXIST => Cause::Exists,
            Errno::DQUOT | Errno::NOSPC => Cause::Full,
            Errno::BUSY | Errno::IO => Cause::Conflict,
            _ => Cause::Invalid,
        };
        cause.with(error)
    }
}

impl From<weft_client::fs::Error> for Error {
    fn from(error: weft_client::fs::Error) -> Error {
        weft_dataops::Error::from(error).into()
    }
}

impl From<weft_client::Error> for Error {
    fn from(error: weft_client::Error) -> Error {
        weft_dataops::Error::from(error).into()
    }
}
