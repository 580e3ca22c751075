//! `weft login` by the authorization code flow of the console, for clients that have no device flow.
//!
//! The command keeps the PKCE verifier, and the console shows the authorization code instead of redeeming it. The
//! challenge is also the nonce, so the code is useless without the verifier even if the provider ignores PKCE.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use openidconnect::url::Url;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

use super::{Attempt, Callback, DevicePoll, Provider};
use crate::error::{Error, Result};

impl Provider {
    /// As [`Provider::begin`], with the PKCE challenge of a command.
    ///
    /// # Errors
    /// As [`Provider::check`], or the challenge is malformed.
    pub async fn begin_for_command(&self, redirect: Url, challenge: &str) -> Result<(Url, Attempt)> {
        if !is_challenge(challenge) {
            return Err(Error::Denied("the link is incomplete: copy all of it from `weft login`".into()));
        }

        let (mut url, attempt) = self.begin(redirect).await?;
        let mut query: Vec<(String, String)> = url.query_pairs().into_owned().collect();
        for (name, value) in &mut query {
            if matches!(name.as_str(), "code_challenge" | "nonce") {
                *value = challenge.into();
            }
        }

        url.query_pairs_mut().clear().extend_pairs(query);
        Ok((url, attempt))
    }

    /// The code that the person copies to the command.
    ///
    /// # Errors
    /// The provider has refused the person, or the answer belongs to another attempt.
    pub async fn code_for_command(&self, attempt: &Attempt, callback: Callback) -> Result<String> {
        self.check_callback(attempt, &callback).await?;
        Ok(callback.code)
    }

    /// Redeems that code. It answers as [`Provider::poll_device`] does at the end of its flow.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn finish_for_command(&self, redirect: Url, code: &str, verifier: &str) -> Result<DevicePoll> {
        let nonce = URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes()));
        let attempt = Attempt { state: String::new(), nonce, verifier: verifier.into(), redirect: redirect.into() };
        let callback = Callback { code: code.into(), ..Callback::default() };
        Ok(DevicePoll::Done(Box::new(self.redeem(&attempt, callback).await?)))
    }
}

/// The nonce of a browser's own sign-in is shorter.
pub(super) fn is_challenge(text: &str) -> bool {
    URL_SAFE_NO_PAD.decode(text).is_ok_and(|hash| hash.len() == SHA256_OUTPUT_LEN)
}
