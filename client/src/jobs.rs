//! Workload identity: a job exchanges an OpenID Connect token for a short key or certificate of a service user. It needs
//! [`FeatureLevel::REFERENCES`].

use std::time::Duration;

use weft_core::entry::Cred;
use weft_core::level::FeatureLevel;
pub use weft_core::site::job_bindings::{JobIdentity, MAX_CLAIM_BYTES, MAX_LIFETIME_S};
use weft_proto::pb::{self, keys_request, trust_request::Ask};

use crate::access_keys::{KeyDetails, first_details};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::sign_in::Certificate;
use crate::trust::{User, parse_user};

/// What a job's token says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobClaims {
    /// The claim `iss`.
    pub issuer: String,
    /// The values of `aud`. The first that is bound counts.
    pub audiences: Vec<String>,
    /// The claim `sub`.
    pub subject: String,
    /// The pod or the session, for the audit trail.
    pub label: String,
}

impl Client {
    /// Lets the tokens of a job stand for the service user `user`. It may be repeated.
    ///
    /// # Errors
    /// The caller is no cluster administrator, there is no such service user, or the job is bound to another.
    pub async fn bind_job(&self, user: &str, job: JobIdentity) -> Result<()> {
        self.call_trust_of(FeatureLevel::REFERENCES, Ask::BindJob(binding(user, job))).await.map(drop)
    }

    /// Removes a binding, and the keys that it has given.
    ///
    /// # Errors
    /// The caller is no cluster administrator, or there is no such binding.
    pub async fn unbind_job(&self, user: &str, job: JobIdentity) -> Result<()> {
        self.call_trust_of(FeatureLevel::REFERENCES, Ask::UnbindJob(binding(user, job))).await.map(drop)
    }

    /// All bindings, each with the name of its user.
    ///
    /// # Errors
    /// The caller is no cluster administrator.
    pub async fn job_bindings(&self) -> Result<Vec<(String, JobIdentity)>> {
        let all = self.call_trust_of(FeatureLevel::REFERENCES, Ask::ListJobs(true)).await?.bindings;
        Ok(all
            .into_iter()
            .map(|each| (each.user, JobIdentity::new(each.issuer, each.audience, each.subject)))
            .collect())
    }

    /// For a gateway: the user to which a token is bound. The token need not be verified yet.
    ///
    /// # Errors
    /// ENOENT if there is none that the caller may act as.
    pub async fn job_user(&self, claims: &JobClaims) -> Result<User> {
        parse_user(self.exchange(token(claims)).await?.user.unwrap_or_default())
    }

    /// For a gateway that has verified the token: a key of its user, with the secret. The jobs of a binding share it.
    ///
    /// # Errors
    /// As [`Client::job_user`], or the user has expired.
    pub async fn job_key(&self, claims: &JobClaims, lifetime: Duration) -> Result<(KeyDetails, String)> {
        first_details(self.exchange(verified(claims, lifetime)).await?.keys)
    }

    /// For a gateway that has verified the token: certifies a [`crate::sign_in::CredentialRequest`] of its user.
    ///
    /// # Errors
    /// As [`Client::job_key`], or the key is malformed.
    pub async fn job_certificate(
        &self,
        claims: &JobClaims,
        lifetime: Duration,
        public_key: &[u8],
    ) -> Result<(User, Certificate)> {
        let ask = pb::JobToken { public_key: public_key.to_vec().into(), ..verified(claims, lifetime) };
        let reply = self.exchange(ask).await?;
        let (user, certificate) = reply.user.zip(reply.certificate).ok_or_else(|| Error::unexpected("an exchange"))?;
        Ok((parse_user(user)?, Certificate::from_wire(certificate)))
    }

    /// For a gateway: records in the audit trail that it has refused a token.
    ///
    /// # Errors
    /// The caller is no gateway.
    pub async fn report_refused_job(&self, why: &str) -> Result<()> {
        self.exchange(pb::JobToken { refusal: why.into(), ..Default::default() }).await.map(drop)
    }

    async fn exchange(&self, token: pb::JobToken) -> Result<pb::KeysReply> {
        self.call_keys_of(FeatureLevel::REFERENCES, Cred::root(), keys_request::Ask::Exchange(token)).await
    }
}

fn binding(user: &str, job: JobIdentity) -> pb::JobBinding {
    pb::JobBinding { user: user.into(), issuer: job.issuer, audience: job.audience, subject: job.subject }
}

fn token(claims: &JobClaims) -> pb::JobToken {
    let JobClaims { issuer, audiences, subject, label } = claims.clone();
    pb::JobToken { issuer, audiences, subject, label, ..Default::default() }
}

fn verified(claims: &JobClaims, lifetime: Duration) -> pb::JobToken {
    let lifetime_s = u32::try_from(lifetime.as_secs()).unwrap_or(u32::MAX);
    pb::JobToken { is_verified: true, lifetime_s, ..token(claims) }
}
