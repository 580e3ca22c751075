//! Why a sign-in failed.

/// The longest text of another server that a message repeats, in characters.
const MAX_QUOTED: usize = 300;

/// Why a sign-in failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is wrong, here or at the provider.
    #[error("{0}")]
    Config(String),
    /// A server did not answer, or not as it should.
    #[error("{url} is unavailable: {why}")]
    Unavailable {
        /// What was requested.
        url: String,
        /// The cause.
        why: String,
    },
    /// The provider's token did not pass verification.
    #[error("the identity provider's token was refused: {0}")]
    Token(String),
    /// The person may not sign in, or did not finish doing so.
    #[error("{0}")]
    Denied(String),
    /// The provider refuses this client the device flow. The console's sign-in may still work.
    #[error("{0}")]
    NoDeviceFlow(String),
    /// The provider vouches for a person whom the mapping does not admit. Their earlier access must end.
    #[error("{why}")]
    NotAdmitted {
        /// As in the person's account.
        issuer: String,
        /// As in the person's account.
        subject: String,
        /// The cause.
        why: String,
    },
}

/// The result type of this library.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Another server's text, made safe for a terminal or a log.
pub(crate) fn quoted(text: &str) -> String {
    text.trim().chars().take(MAX_QUOTED).map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}

/// An error's causes, which often say more than the error does.
pub(crate) fn causes(error: &dyn std::error::Error) -> String {
    let mut texts: Vec<String> =
        std::iter::successors(Some(error), |error| error.source()).map(ToString::to_string).collect();
    texts.dedup();
    quoted(&texts.join(": "))
}
