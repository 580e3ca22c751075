//! Failures, as pages.

use std::fmt::Display;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use maud::html;
use rustix::io::Errno;

use crate::layout::{Page, banner, url};

pub(crate) struct Error {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    /// The path that the user may ask access to.
    denied: Option<String>,
}

pub(crate) type Result<T = Page, E = Error> = std::result::Result<T, E>;

impl Error {
    pub(crate) fn new(status: StatusCode, message: impl Display) -> Error {
        Error { status, message: message.to_string(), denied: None }
    }

    pub(crate) fn not_found(message: impl Display) -> Error {
        Error::new(StatusCode::NOT_FOUND, message)
    }

    pub(crate) fn unavailable() -> Error {
        Error::new(StatusCode::SERVICE_UNAVAILABLE, "the cluster does not answer: a majority of its nodes may be down")
    }

    fn of(errno: i32, message: impl Display) -> Error {
        let status = match Errno::from_raw_os_error(errno) {
            Errno::ACCESS | Errno::PERM => StatusCode::FORBIDDEN,
            Errno::NOENT | Errno::NOTDIR | Errno::STALE => StatusCode::NOT_FOUND,
            Errno::INVAL | Errno::ISDIR | Errno::NAMETOOLONG | Errno::LOOP => StatusCode::BAD_REQUEST,
            _ => StatusCode::BAD_GATEWAY,
        };
        Error::new(status, message)
    }
}

impl From<weft_client::Error> for Error {
    fn from(error: weft_client::Error) -> Error {
        Error::of(error.errno(), error)
    }
}

impl From<weft_client::fs::Error> for Error {
    fn from(error: weft_client::fs::Error) -> Error {
        let general = Error::of(error.errno(), &error);
        let denied = error.path.to_str().filter(|_| general.status == StatusCode::FORBIDDEN).map(String::from);
        Error { denied, ..general }
    }
}

impl From<weft_dataops::Error> for Error {
    fn from(error: weft_dataops::Error) -> Error {
        match error {
            weft_dataops::Error::Cluster(error) => error.into(),
            error => Error::of(error.errno(), error),
        }
    }
}

impl From<weft_oidc::Error> for Error {
    fn from(error: weft_oidc::Error) -> Error {
        match error {
            weft_oidc::Error::Denied(_) | weft_oidc::Error::Token(_) => Error::new(StatusCode::FORBIDDEN, error),
            weft_oidc::Error::NotAdmitted { .. } => Error::new(StatusCode::FORBIDDEN, error),
            weft_oidc::Error::NoDeviceFlow(_) => Error::new(StatusCode::NOT_IMPLEMENTED, error),
            weft_oidc::Error::Unavailable { .. } => {
                Error::new(StatusCode::BAD_GATEWAY, format!("the identity provider's {error}"))
            }
            _ => Error::new(StatusCode::BAD_GATEWAY, error),
        }
    }
}

impl From<weft_kafka::Error> for Error {
    fn from(error: weft_kafka::Error) -> Error {
        let status = match error.code() {
            weft_kafka::Code::TopicAuthorizationFailed => StatusCode::FORBIDDEN,
            weft_kafka::Code::UnknownTopicOrPartition | weft_kafka::Code::InvalidTopicException => {
                StatusCode::NOT_FOUND
            }
            _ => StatusCode::BAD_GATEWAY,
        };
        Error::new(status, error)
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let title = match self.status {
            StatusCode::FORBIDDEN => "Access denied",
            StatusCode::NOT_FOUND => "Not found",
            _ => "That did not work",
        };
        let body = html! {
            (banner(&Err(self.message)))
            @match self.denied {
                Some(path) => p { a.button.primary href=(url("/catalog", path)) { "Request access" } },
                None => p { a href="/" { "Go to the overview" } },
            }
        };
        (self.status, Page::new("", title, body)).into_response()
    }
}
