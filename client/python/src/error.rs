//! The libraries' errors as Python exceptions.

use std::path::PathBuf;

use pyo3::exceptions::{PyConnectionError, PyOSError};
use pyo3::prelude::*;
use weft_client::{ConnectError, fs};

/// An error that can be built without the GIL.
pub(crate) enum Error {
    Os { errno: i32, message: String, path: Option<PathBuf> },
    Connect(String),
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl From<weft_client::Error> for Error {
    fn from(error: weft_client::Error) -> Error {
        Error::Os { errno: error.errno(), message: error.to_string(), path: None }
    }
}

impl From<weft_client::Refusal> for Error {
    fn from(refusal: weft_client::Refusal) -> Error {
        weft_client::Error::from(refusal).into()
    }
}

impl From<fs::Error> for Error {
    fn from(error: fs::Error) -> Error {
        Error::Os { errno: error.errno(), message: error.cause.to_string(), path: Some(error.path) }
    }
}

impl From<weft_dataops::Error> for Error {
    fn from(error: weft_dataops::Error) -> Error {
        match error {
            weft_dataops::Error::Cluster(error) => error.into(),
            error => Error::Os { errno: error.errno(), message: error.to_string(), path: None },
        }
    }
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Error {
        let hint = match error {
            ConnectError::Context(_) => "a URL is weft://CONTEXT/path, or weft:///path for the default cluster",
            _ => "name the nodes and your credential in WEFT_CONNECT and WEFT_CREDENTIAL, or in weft.connect()",
        };
        Error::Connect(format!("{error}; {hint}"))
    }
}

impl From<Error> for PyErr {
    fn from(error: Error) -> PyErr {
        match error {
            Error::Connect(message) => PyConnectionError::new_err(message),
            Error::Os { errno, message, path } => Python::attach(|py| {
                let args = (errno, message, path.map(PathBuf::into_os_string));
                // Nothing can be imported while Python is being finalised.
                let Ok(errors) = py.import("weft.errors") else { return PyOSError::new_err(args) };
                errors.call_method1("_from_errno", args).map_or_else(|failure| failure, PyErr::from_value)
            }),
        }
    }
}
