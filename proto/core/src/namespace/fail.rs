//! The internal error type of operations.

use crate::refusal::Refusal;
use crate::view::ViewError;

/// Why an operation stopped early. All variants but [`Fail::Unfinished`] discard its changes.
#[derive(Debug)]
pub(crate) enum Fail {
    /// The operation is rejected.
    Refused(Refusal),
    /// The operation reached the limit of one command. Its changes so far are consistent and are kept. The error
    /// (`CutPending`) is not stored as the session's reply, so a retry of the request continues the work.
    Unfinished(Refusal),
    /// The records could not be read.
    View(ViewError),
}

impl From<Refusal> for Fail {
    fn from(refusal: Refusal) -> Fail {
        Fail::Refused(refusal)
    }
}

impl From<ViewError> for Fail {
    fn from(err: ViewError) -> Fail {
        Fail::View(err)
    }
}
