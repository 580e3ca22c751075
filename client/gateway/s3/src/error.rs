//! The cluster's errors as S3 errors.

use http::StatusCode;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};
use weft_client::{Error, Reason, Refusal, fs};

const QUOTA_EXCEEDED: &str = "QuotaExceeded";

/// For `?` on the library's results.
pub(crate) trait OrS3<T> {
    fn s3(self) -> S3Result<T>;
    /// `None` if the path leads to nothing in the bucket.
    fn found(self) -> S3Result<Option<T>>;
}

impl<T> OrS3<T> for Result<T, Error> {
    fn s3(self) -> S3Result<T> {
        self.map_err(convert)
    }

    fn found(self) -> S3Result<Option<T>> {
        match self {
            Err(Error::Refused(refusal)) if is_missing(&refusal) => Ok(None),
            result => result.s3().map(Some),
        }
    }
}

impl<T> OrS3<T> for fs::Result<T> {
    fn s3(self) -> S3Result<T> {
        self.map_err(|error| error.cause).s3()
    }

    fn found(self) -> S3Result<Option<T>> {
        self.map_err(|error| error.cause).found()
    }
}

pub(crate) fn is_missing(refusal: &Refusal) -> bool {
    use Refusal::{NoEntry, NoInode, NoSlot, NoSnapshot, NoVolume, NotDirectory, TooDeep};
    matches!(
        refusal,
        NoEntry | NoInode { .. } | NotDirectory { .. } | NoSnapshot { .. } | NoSlot { .. } | NoVolume { .. } | TooDeep
    )
}

/// An error with a code that S3 does not define.
pub(crate) fn custom(status: StatusCode, code: &'static str, message: String) -> S3Error {
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message);
    error.set_status_code(status);
    error
}

pub(crate) fn path_conflict() -> S3Error {
    let why = "keys are paths: a key cannot be both an object and a prefix of other keys, or lead into another volume";
    custom(StatusCode::CONFLICT, "PathConflict", why.into())
}

/// The key may exist there, so it is never reported as missing or deleted.
fn in_other_volume() -> S3Error {
    let why = "the key leads into a nested volume: attach that volume as a bucket of its own";
    custom(StatusCode::CONFLICT, "PathConflict", why.into())
}

pub(crate) fn leaves_volume(error: &fs::Error) -> bool {
    matches!(error.cause.refusal(), Some(Refusal::CrossVolume))
}

pub(crate) fn contended() -> S3Error {
    s3_error!(SlowDown, "the key or its directory is being changed by many clients at once")
}

fn over_quota(why: String) -> S3Error {
    custom(StatusCode::FORBIDDEN, QUOTA_EXCEEDED, why)
}

pub(crate) fn is_over_quota(error: &S3Error) -> bool {
    error.code().as_str() == QUOTA_EXCEEDED
}

pub(crate) fn of_valid_key<T>(result: weft_client::Result<T>) -> S3Result<T> {
    result.found()?.ok_or_else(|| {
        s3_error!(InvalidAccessKeyId, "the access key is unknown, expired or revoked: `weft key create` makes one")
    })
}

/// An unknown outcome is always 500, so that a client never takes it for a failed condition.
fn convert(error: Error) -> S3Error {
    let code = match error.refusal() {
        _ if error.reason() == Reason::Replaced => S3ErrorCode::ServiceUnavailable,
        Some(Refusal::Denied | Refusal::NotPermitted | Refusal::NotTrusted { .. }) => S3ErrorCode::AccessDenied,
        Some(Refusal::Sealed | Refusal::ReadOnly | Refusal::Mirrored) => S3ErrorCode::AccessDenied,
        Some(Refusal::IsDirectory { .. } | Refusal::NotDirectory { .. } | Refusal::InUse { .. }) => {
            return path_conflict();
        }
        Some(Refusal::CrossVolume) => return in_other_volume(),
        Some(Refusal::QuotaExceeded) => return over_quota(error.to_string()),
        Some(Refusal::NoSpace { .. }) => {
            return custom(StatusCode::INSUFFICIENT_STORAGE, "InsufficientStorage", error.to_string());
        }
        Some(Refusal::NameTooLong { .. } | Refusal::BadName | Refusal::TooDeep) => S3ErrorCode::InvalidArgument,
        Some(Refusal::FileTooBig { .. }) => S3ErrorCode::EntityTooLarge,
        Some(Refusal::UpgradeRequired { .. }) => S3ErrorCode::NotImplemented,
        Some(Refusal::Busy { .. }) => S3ErrorCode::SlowDown,
        Some(refusal) if refusal.is_offline() => S3ErrorCode::ServiceUnavailable,
        _ => {
            tracing::warn!(%error, "an S3 request failed");
            S3ErrorCode::InternalError
        }
    };
    S3Error::with_message(code, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_a_rollback_overtook_is_503() {
        let error = Error::from(Refusal::new(Reason::Replaced, "try again"));
        assert_eq!(Err::<(), _>(error).found().unwrap_err().status_code(), Some(StatusCode::SERVICE_UNAVAILABLE));
    }

    #[test]
    fn an_unknown_outcome_is_500() {
        let unknown =
            [Error::Unknown { waited_ms: 1, why: String::new() }, Refusal::Unknown { why: String::new() }.into()];
        for error in unknown {
            assert_eq!(Err::<(), _>(error).found().unwrap_err().status_code(), Some(StatusCode::INTERNAL_SERVER_ERROR));
        }
    }
}
