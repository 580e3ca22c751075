//! Verifies the token of a pod or a CI job, at a gateway. See `docs/operating/jobs.md`.
//!
//! Invariants: only an issuer that an administrator has bound is contacted. The gateway's own Kubernetes token goes only
//! to its API server.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use openidconnect::IssuerUrl;
use openidconnect::core::CoreJsonWebKeySet;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Semaphore;
use weft_client::jobs::{JobClaims, MAX_CLAIM_BYTES, MAX_LIFETIME_S};
use weft_client::{Client, Refusal};

use crate::cached::{Age, Cached};
use crate::error::{Error, Result, quoted};
use crate::http::{Http, parse_url};
use crate::provider::discovery::SUFFIX;
use crate::token::{self, Expected};

/// The longest token, as in AWS.
pub const MAX_TOKEN_BYTES: usize = 20_000;
const MAX_AUDIENCES: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(8);
/// Anyone who reaches the gateway can cause a lookup in the cluster.
const MAX_LOOKUPS: usize = 8;
/// Anyone can also cause a refusal, and must not push other records out of the audit trail.
const AUDIT_INTERVAL: Duration = Duration::from_secs(60);

/// The settings of a [`JobVerifier`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct JobConfig {
    /// A file with further CAs to trust for issuers, in PEM.
    pub ca: Option<PathBuf>,
    /// A Kubernetes API server, and the directory with the `token` and the `ca.crt` for it.
    pub kubernetes: Option<(String, PathBuf)>,
    /// How long a key or a certificate lasts. `None` is an hour, which is also the most.
    pub lifetime: Option<Duration>,
}

/// Verifies tokens with the keys of their issuers.
pub struct JobVerifier {
    config: JobConfig,
    kubernetes: Option<Issuer>,
    public: Mutex<BTreeMap<String, Arc<Issuer>>>,
    lookups: Semaphore,
    refusals: Mutex<Refusals>,
}

/// Samples refusals for the audit trail.
#[derive(Default)]
struct Refusals {
    last_audited: Option<Instant>,
    skipped: u64,
}

impl Refusals {
    /// If this one is to be audited, returns how many were not since the last.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.last_audited.is_some_and(|last| now < last + AUDIT_INTERVAL) {
            self.skipped += 1;
            return None;
        }
        self.last_audited = Some(now);
        Some(std::mem::take(&mut self.skipped))
    }
}

/// A job whose token is valid and bound.
#[non_exhaustive]
pub struct VerifiedJob {
    /// With only the audience that is bound.
    pub claims: JobClaims,
    /// The name of its service user.
    pub user: String,
}

/// Where an issuer's keys come from.
struct Issuer {
    /// Without a final slash.
    url: String,
    http: Http,
    /// For an API server, which answers no anonymous caller.
    token_file: Option<PathBuf>,
    keys: Cached<Keys>,
}

struct Keys {
    issuer: IssuerUrl,
    set: CoreJsonWebKeySet,
}

#[derive(Deserialize)]
struct Metadata {
    issuer: IssuerUrl,
    jwks_uri: String,
}

impl JobVerifier {
    /// Checks the settings. It contacts nothing.
    ///
    /// # Errors
    /// The API server's URL or its CA's file is unusable.
    pub fn new(config: JobConfig) -> Result<JobVerifier> {
        let account =
            |(url, dir): &(String, PathBuf)| Issuer::new(url, Some(dir.join("ca.crt")), Some(dir.join("token")));
        let kubernetes = config.kubernetes.as_ref().map(account).transpose()?;
        Ok(JobVerifier {
            config,
            kubernetes,
            public: Mutex::default(),
            lookups: Semaphore::new(MAX_LOOKUPS),
            refusals: Mutex::default(),
        })
    }

    /// How long the key or the certificate for a token lasts.
    pub fn lifetime(&self) -> Duration {
        self.config.lifetime.unwrap_or(Duration::from_secs(MAX_LIFETIME_S.into()))
    }

    /// Checks that a token is bound in the cluster of `gateway`, signed by its issuer, and valid now.
    ///
    /// # Errors
    /// [`Error::Denied`] or [`Error::Token`] if it is not; [`Error::Unavailable`] if that is not known.
    pub async fn verify(&self, gateway: &Client, text: &str) -> Result<VerifiedJob> {
        let text = text.trim_start_matches('\u{feff}').trim();
        let claims = parse(text)?;
        let subject = quoted(&claims.subject);

        let verified = self.check(gateway, claims, text).await;
        if let Err(error @ (Error::Denied(_) | Error::Token(_))) = &verified {
            self.audit(gateway, &format!("a token for {subject:?}: {error}")).await;
        }
        verified
    }

    async fn audit(&self, gateway: &Client, refusal: &str) {
        let admitted = self.refusals.lock().unwrap_or_else(PoisonError::into_inner).admit(Instant::now());
        let why = match admitted {
            None => return,
            Some(0) => refusal.to_string(),
            Some(count) => format!("after {count} that only the gateway's log has, {refusal}"),
        };
        if let Err(error) = gateway.report_refused_job(&why).await {
            tracing::warn!(%error, "a refused token was not audited");
        }
    }

    async fn check(&self, gateway: &Client, claims: JobClaims, text: &str) -> Result<VerifiedJob> {
        let job = self.find_binding(gateway, claims).await?;
        let JobClaims { issuer, audiences, .. } = &job.claims;

        let check = |keys: &Keys| {
            let expected = Expected { issuer: &keys.issuer, client_id: &audiences[0], nonce: None, is_of_job: true };
            token::verify(text, &keys.set, &expected)
        };
        match check(&*self.keys_of(issuer, Age::Usual).await?) {
            // The issuer may have rotated its keys.
            Err(rejection) if rejection.is_signature => check(&*self.keys_of(issuer, Age::Newer).await?)?,
            checked => checked?,
        };
        Ok(job)
    }

    async fn find_binding(&self, gateway: &Client, all: JobClaims) -> Result<VerifiedJob> {
        let _permit = self.lookups.acquire().await;
        for audience in &all.audiences {
            let mut claims = all.clone();
            claims.audiences = vec![audience.clone()];
            match gateway.job_user(&claims).await {
                Ok(user) => return Ok(VerifiedJob { claims, user: user.principal.name }),
                Err(weft_client::Error::Refused(Refusal::NoEntry)) => {}
                Err(error) => return Err(from_cluster(error)),
            }
        }

        let [issuer, audience, subject] = [all.issuer, all.audiences.join(", "), all.subject].map(|text| quoted(&text));
        Err(Error::Denied(format!(
            "no service user is bound to issuer {issuer:?}, audience {audience:?} and subject {subject:?}: an \
             administrator does that with `weft user bind`"
        )))
    }

    async fn keys_of(&self, issuer: &str, age: Age) -> Result<Arc<Keys>> {
        let mut api_error = None;
        if let Some(api) = self.kubernetes.as_ref().filter(|api| !self.is_elsewhere(api, issuer)) {
            match api.keys(Age::Usual).await {
                Ok(keys) if keys.issuer.as_str() == issuer => return api.keys(age).await,
                Ok(_) => {}
                Err(error) => api_error = Some(error),
            }
        }

        let keys = async { self.public_issuer(issuer)?.keys(age).await }.await.map_err(|error| match api_error {
            Some(api_error) => Error::Unavailable { url: issuer.into(), why: format!("{error}; and {api_error}") },
            None => error,
        })?;
        match keys.issuer.as_str() {
            name if name == issuer => Ok(keys),
            name => Err(Error::Token(format!("its issuer {issuer} calls itself {}", quoted(name)))),
        }
    }

    /// Whether earlier answers show that an issuer needs no API server, so that one which hangs does not delay it.
    fn is_elsewhere(&self, api: &Issuer, issuer: &str) -> bool {
        if let Some(keys) = api.keys.last_good() {
            return keys.issuer.as_str() != issuer;
        }
        let known = self.public.lock().unwrap_or_else(PoisonError::into_inner);
        known.get(issuer).is_some_and(|public| public.keys.last_good().is_some())
    }

    fn public_issuer(&self, url: &str) -> Result<Arc<Issuer>> {
        let mut known = self.public.lock().unwrap_or_else(PoisonError::into_inner);
        if !known.contains_key(url) {
            known.insert(url.into(), Arc::new(Issuer::new(url, self.config.ca.clone(), None)?));
        }
        Ok(known[url].clone())
    }
}

impl Issuer {
    fn new(url: &str, ca: Option<PathBuf>, token_file: Option<PathBuf>) -> Result<Issuer> {
        let parsed = parse_url(url)?;
        let http = Http::new(&parsed, ca.as_deref(), TIMEOUT)?;
        let url = parsed.as_str().trim_end_matches('/').to_string();
        Ok(Issuer { keys: Cached::new(url.clone()), url, http, token_file })
    }

    async fn keys(&self, age: Age) -> Result<Arc<Keys>> {
        let fetch = async {
            let Metadata { issuer, jwks_uri } = self.get(&format!("{}{SUFFIX}", self.url)).await?;
            // An API server may name an address outside the cluster.
            let jwks_uri = if self.token_file.is_some() { format!("{}/openid/v1/jwks", self.url) } else { jwks_uri };
            Ok(Keys { issuer, set: self.get(&jwks_uri).await? })
        };
        self.keys.get(age, fetch).await
    }

    async fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T> {
        let mut request = self.http.get(&parse_url(url)?);
        if let Some(path) = &self.token_file {
            let token = std::fs::read_to_string(path);
            let token = token.map_err(|error| Error::Config(format!("read {}: {error}", path.display())))?;
            request = request.bearer_auth(token.trim());
        }
        self.http.send(request).await?.json()
    }
}

/// The error of a request that a gateway has made to its cluster for a job.
pub fn from_cluster(error: weft_client::Error) -> Error {
    match error.refusal() {
        Some(Refusal::NoEntry) => Error::Denied("the token's binding has been removed".into()),
        Some(Refusal::Invalid { .. } | Refusal::UpgradeRequired { .. }) => Error::Denied(error.to_string()),
        _ => Error::Unavailable { url: "the cluster".into(), why: error.to_string() },
    }
}

fn parse(text: &str) -> Result<JobClaims> {
    let malformed = || Error::Token("it is not a JSON Web Token with an issuer, an audience and a subject".into());
    let all = Some(text).filter(|text| text.len() <= MAX_TOKEN_BYTES).and_then(token::unverified_claims);
    let all = Value::Object(all.ok_or_else(malformed)?);
    let short = |value: &Value| value.as_str().filter(|text| text.len() <= MAX_CLAIM_BYTES).map(String::from);

    let mut claims = JobClaims::default();
    claims.issuer = short(&all["iss"]).ok_or_else(malformed)?;
    claims.subject = short(&all["sub"]).ok_or_else(malformed)?;
    claims.audiences = match &all["aud"] {
        Value::Array(several) => several.iter().take(MAX_AUDIENCES).filter_map(short).collect(),
        one => vec![short(one).ok_or_else(malformed)?],
    };
    // Of Kubernetes, GitHub, GitLab, and any other.
    let labels = [&all["kubernetes.io"]["pod"]["name"], &all["run_id"], &all["job_id"], &all["jti"]];
    claims.label = quoted(&labels.into_iter().find_map(short).unwrap_or_default());
    Ok(claims)
}

impl fmt::Debug for JobVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.config.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn unsigned(claims: &Value) -> String {
        format!("e30.{}.", URL_SAFE_NO_PAD.encode(claims.to_string()))
    }

    #[test]
    fn a_pods_token_names_its_audiences_and_the_pod() {
        let pod = json!({ "iss": "i", "sub": "s", "aud": ["a", "b"], "kubernetes.io": { "pod": { "name": "p" } } });
        let claims = parse(&unsigned(&pod)).unwrap();
        assert_eq!((claims.audiences, claims.label.as_str()), (vec!["a".to_string(), "b".into()], "p"));
    }

    #[test]
    fn a_flood_of_refusals_gives_one_record_a_minute_and_a_count() {
        let mut refusals = Refusals::default();
        let start = Instant::now();
        let admitted = [0, 1, 59, 60, 61, 300].map(|s| refusals.admit(start + Duration::from_secs(s)));
        assert_eq!(admitted, [Some(0), None, None, Some(2), None, Some(1)]);
    }

    proptest! {
        #[test]
        fn any_claim_of_another_type_is_refused(name in "iss|sub|aud", number: i32, text: String) {
            for wrong in [json!(null), json!(number), json!({ "x": text })] {
                let mut claims = json!({ "iss": "i", "sub": "s", "aud": "a", "kubernetes.io": wrong });
                prop_assert!(parse(&unsigned(&claims)).is_ok());
                claims[&name] = wrong;
                prop_assert!(parse(&unsigned(&claims)).is_err());
            }
            prop_assert!(parse(&text).is_err());
        }
    }
}
