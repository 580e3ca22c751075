//! The access key with which a producer logs in to gateways.

use weft_client::env::{Clock, SystemClock};
use weft_client::fs::Fs;
use weft_client::{KeyOptions, Reason, Refusal};

use crate::Code;
use crate::error::{Error, Result};

/// Covers the rounding to seconds, and the differences between the clocks of nodes.
const EXPIRY_MARGIN_S: i64 = 5;

pub(crate) struct TemporaryKey {
    pub(crate) id: String,
    pub(crate) secret: String,
    /// When it was asked for, by this machine's clock, which may differ from the cluster's.
    asked_s: i64,
    /// Only the key of a person who has signed in expires, with that sign-in.
    lifetime_s: Option<i64>,
}

impl TemporaryKey {
    pub(crate) async fn create(fs: &Fs) -> Result<TemporaryKey> {
        let asked_s = SystemClock.now().secs;
        let (details, secret) = fs.client().create_access_key_with(fs.cred(), KeyOptions::default()).await?;

        let lifetime_s = details.expires.map(|expires| expires.saturating_sub(details.key.created));
        Ok(TemporaryKey { id: details.key.id, secret, asked_s, lifetime_s })
    }

    pub(crate) async fn revoke(&self, fs: &Fs) -> Result<()> {
        match fs.client().revoke_access_key(&self.id).await {
            Ok(_) => Ok(()),
            Err(error) if error.refusal() == Some(&Refusal::NoEntry) => Ok(()),
            // The key ends with the sign-in.
            Err(error) if error.reason() == Reason::CredentialExpired && self.lifetime_s.is_some() => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether a new key is the remedy for a refused login. It must not undo a revocation, and a gateway that refuses
    /// the user would refuse it too.
    pub(crate) fn needs_renewal(&self, refusal: Code, now_s: i64) -> bool {
        let age_s = now_s - self.asked_s;
        refusal == Code::SaslAuthenticationFailed
            && self.lifetime_s.is_some_and(|lifetime_s| age_s + EXPIRY_MARGIN_S >= lifetime_s)
    }

    pub(crate) fn refused(&self, refusal: Code) -> Error {
        let causes = "it was revoked, or the gateway may not act for its user";
        Error::new(refusal, format!("the gateway refused the temporary access key {}: {causes}", self.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_key_that_has_expired_is_renewed() {
        let key = |lifetime_s| TemporaryKey { id: String::new(), secret: String::new(), asked_s: 1000, lifetime_s };
        let failed = Code::SaslAuthenticationFailed;

        for (now_s, is_renewed) in [(1000, false), (1590, false), (1599, true), (9000, true)] {
            assert_eq!(key(Some(600)).needs_renewal(failed, now_s), is_renewed, "{now_s}");
        }
        assert!(!key(Some(600)).needs_renewal(Code::IllegalSaslState, 9000));
        assert!(!key(None).needs_renewal(failed, 9000));
    }
}
