//! Failures, as the REST specification words them.

use http::{Response, StatusCode};
use serde_json::json;
use weft_dataops::iceberg;
use weft_listener::Body;

use crate::call::json_response;
use crate::error::{Cause, Error};

pub(super) type Result<T = Response<Body>> = std::result::Result<T, Failure>;

/// After 409 a writer deletes its files or commits them again, so that must never stand for an unknown outcome.
pub(super) struct Failure {
    status: StatusCode,
    kind: &'static str,
    message: String,
}

impl Failure {
    pub(super) fn unsupported(message: String) -> Failure {
        Failure { status: StatusCode::NOT_ACCEPTABLE, kind: "UnsupportedOperationException", message }
    }

    pub(super) fn unprocessable(message: String) -> Failure {
        Failure { status: StatusCode::UNPROCESSABLE_ENTITY, kind: "UnprocessableEntityException", message }
    }

    pub(super) fn no_view() -> Failure {
        Failure { status: StatusCode::NOT_FOUND, kind: "NoSuchViewException", message: "Weft has no views".into() }
    }

    pub(super) fn into_response(self) -> Response<Body> {
        let error = json!({ "message": self.message, "type": self.kind, "code": self.status.as_u16() });
        json_response(self.status, &json!({ "error": error }))
    }
}

impl From<iceberg::Error> for Failure {
    fn from(error: iceberg::Error) -> Failure {
        let message = error.to_string();
        let (status, kind) = match error {
            iceberg::Error::Other(error) => return Error::from(error).into(),
            iceberg::Error::NoWarehouse(_) => (StatusCode::NOT_FOUND, "NoSuchWarehouseException"),
            iceberg::Error::NoNamespace(_) => (StatusCode::NOT_FOUND, "NoSuchNamespaceException"),
            iceberg::Error::NoTable(_) => (StatusCode::NOT_FOUND, "NoSuchTableException"),
            iceberg::Error::Exists(_) => (StatusCode::CONFLICT, "AlreadyExistsException"),
            iceberg::Error::NotEmpty(_) => (StatusCode::CONFLICT, "NamespaceNotEmptyException"),
            iceberg::Error::Conflict(_) => (StatusCode::CONFLICT, "CommitFailedException"),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "CommitStateUnknownException"),
        };
        Failure { status, kind, message }
    }
}

impl From<Error> for Failure {
    fn from(Error { cause, message }: Error) -> Failure {
        let (status, kind) = match cause {
            Cause::Unauthenticated => (StatusCode::UNAUTHORIZED, "NotAuthorizedException"),
            Cause::Denied | Cause::Gated | Cause::Full => (StatusCode::FORBIDDEN, "ForbiddenException"),
            Cause::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailableException"),
            Cause::Unsupported => (StatusCode::NOT_FOUND, "NotFoundException"),
            // Clients take any 404 for a missing table, also where a table has lost a file.
            _ => (StatusCode::BAD_REQUEST, "BadRequestException"),
        };
        Failure { status, kind, message }
    }
}
