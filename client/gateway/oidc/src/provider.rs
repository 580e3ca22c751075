//! The gateway as the provider's client: the authorization code flow with PKCE, and the device flow.
//!
//! Neither keeps state here, so a flow may begin at one gateway and end at another.

mod client_auth;
mod console_login;
pub(crate) mod discovery;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openidconnect::core::{CoreAuthenticationFlow, CoreClient};
use openidconnect::url::Url;
use openidconnect::{AuthUrl, ClientId, CsrfToken, Nonce, PkceCodeChallenge, RedirectUrl, Scope};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use weft_client::sign_in::SignIn;

use self::client_auth::Step;
use self::discovery::{Discovered, Discovery};
use crate::error::{Error, Result, quoted};
use crate::http::{Http, parse_url};
use crate::login::DeviceCode;
use crate::mapping::{Claims, Mapping};
use crate::token::{self, Expected};

const TIMEOUT: Duration = Duration::from_secs(8);
/// Anyone who reaches the gateway can cause a request to the provider.
const MAX_REQUESTS: usize = 32;
const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";
/// Joins the PKCE verifier to the provider's device code, so that the command keeps both.
const VERIFIER_MARK: &str = " pkce=";

/// The settings of a provider.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Config {
    /// Its URL, as its tokens have it.
    pub issuer: String,
    /// The gateway's id there.
    pub client_id: String,
    /// `None` for a public client.
    pub client_secret: Option<String>,
    /// Whether to use `client_secret_post` without trying `client_secret_basic` first.
    pub has_secret_in_body: bool,
    /// A file with further CAs to trust, in PEM.
    pub ca: Option<PathBuf>,
    /// Scopes to ask for, beside `openid`, and those of `profile`, `email` and the mapped claims that it offers.
    pub scopes: Vec<String>,
    /// How claims become rights.
    pub mapping: Mapping,
}

/// An identity provider.
pub struct Provider {
    config: Config,
    http: Http,
    discovery: Discovery,
    requests: Semaphore,
}

/// What the browser keeps while the person is at the provider.
#[derive(Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Attempt {
    /// The provider returns this, which ties its answer to the attempt.
    pub state: String,
    nonce: String,
    verifier: String,
    redirect: String,
}

/// The query with which the provider sends the browser back.
#[derive(Default, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Callback {
    /// As in [`Attempt`].
    pub state: String,
    code: String,
    iss: Option<String>,
    error: Option<String>,
    error_description: String,
}

/// The progress of a device flow.
#[derive(Debug)]
#[non_exhaustive]
pub enum DevicePoll {
    /// The person has not finished.
    Pending,
    /// As `Pending`, and the provider is unavailable or wants to be asked less often.
    SlowDown,
    /// The person has signed in.
    Done(Box<SignIn>),
}

#[derive(Deserialize)]
struct Tokens {
    id_token: Option<String>,
    access_token: Option<String>,
}

/// An error of OAuth 2.
#[derive(Deserialize)]
struct Objection {
    error: String,
    #[serde(default)]
    error_description: String,
}

impl Provider {
    /// Checks the settings. It contacts nothing, so that a gateway can start while its provider is down.
    ///
    /// # Errors
    /// The issuer is not a safe URL, or the CA's file is unusable.
    pub fn new(config: Config) -> Result<Provider> {
        let issuer = parse_url(&config.issuer)?;
        let http = Http::new(&issuer, config.ca.as_deref(), TIMEOUT)?;
        Ok(Provider { discovery: Discovery::new(&issuer), config, http, requests: Semaphore::new(MAX_REQUESTS) })
    }

    /// The provider's host, as people know it.
    pub fn name(&self) -> String {
        self.discovery.host()
    }

    /// How claims become rights.
    pub fn mapping(&self) -> &Mapping {
        &self.config.mapping
    }

    /// Fetches the provider's description and keys, unless that was done lately.
    ///
    /// # Errors
    /// The provider is down, or is not the issuer.
    pub async fn check(&self) -> Result<()> {
        self.discovery.get(&self.http).await.map(drop)
    }

    /// Where to send a browser, and what it must bring back to `redirect`.
    ///
    /// # Errors
    /// As [`Provider::check`].
    pub async fn begin(&self, redirect: Url) -> Result<(Url, Attempt)> {
        // A browser would show its own error for a provider that is down, which does not name the cause.
        let known = self.discovery.get_fresh(&self.http).await?;
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();

        let client =
            CoreClient::new(ClientId::new(self.config.client_id.clone()), known.issuer.clone(), known.keys.clone())
                .set_auth_uri(AuthUrl::from_url(known.authorization.clone()))
                .set_redirect_uri(RedirectUrl::from_url(redirect.clone()));

        let (url, state, nonce) = client
            .authorize_url(CoreAuthenticationFlow::AuthorizationCode, CsrfToken::new_random, Nonce::new_random)
            .add_scopes(self.scopes(&known).into_iter().map(Scope::new))
            .set_pkce_challenge(challenge)
            .url();

        let attempt = Attempt {
            state: state.secret().clone(),
            nonce: nonce.secret().clone(),
            verifier: verifier.secret().clone(),
            redirect: redirect.into(),
        };
        Ok((url, attempt))
    }

    /// Redeems the code that a browser has brought back, and returns the person.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn finish(&self, attempt: &Attempt, callback: Callback) -> Result<SignIn> {
        // The browser keeps the attempt, and so could claim the nonce in a command's link without its verifier.
        if console_login::is_challenge(&attempt.nonce) {
            return Err(Error::Denied("this code is for `weft login`: paste it there".into()));
        }
        self.redeem(attempt, callback).await
    }

    async fn redeem(&self, attempt: &Attempt, callback: Callback) -> Result<SignIn> {
        let known = self.check_callback(attempt, &callback).await?;

        let form = [
            ("grant_type", "authorization_code"),
            ("code", &callback.code),
            ("redirect_uri", &attempt.redirect),
            ("code_verifier", &attempt.verifier),
        ];
        let tokens = self.post(&known, Step::RedeemCode, &known.token, &form).await??;
        self.identify(&known, tokens, Some(&attempt.nonce)).await
    }

    async fn check_callback(&self, attempt: &Attempt, callback: &Callback) -> Result<Arc<Discovered>> {
        if callback.state != attempt.state {
            return Err(Error::Denied("this answer belongs to another sign-in: try again".into()));
        }
        if let Some(error) = callback.error.clone() {
            return Err(Objection { error, error_description: callback.error_description.clone() }.into());
        }

        let known = self.discovery.get(&self.http).await?;
        if callback.iss.as_deref().is_some_and(|issuer| issuer != known.issuer.as_str()) {
            return Err(Error::Token("the answer comes from another issuer".into()));
        }
        Ok(known)
    }

    /// Begins a device flow.
    ///
    /// # Errors
    /// As [`Provider::check`], or the provider does not offer the flow to this client.
    pub async fn begin_device(&self) -> Result<DeviceCode> {
        let known = self.discovery.get(&self.http).await?;
        let Some(url) = &known.device else {
            return Err(Error::NoDeviceFlow("the identity provider does not offer the device flow".into()));
        };

        let scope = format!("openid {}", self.scopes(&known).join(" "));
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let form =
            [("scope", scope.trim_end()), ("code_challenge", challenge.as_str()), ("code_challenge_method", "S256")];

        let answer = self.post::<DeviceCode>(&known, Step::BeginDevice, url, &form).await?;
        let mut code = answer.map_err(|objection| Error::NoDeviceFlow(Error::from(objection).to_string()))?;
        code.device_code = format!("{}{VERIFIER_MARK}{}", code.device_code, verifier.secret());
        Ok(code)
    }

    /// Asks once whether the person has finished a device flow.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn poll_device(&self, device_code: &str) -> Result<DevicePoll> {
        let mut form = vec![("grant_type", DEVICE_GRANT)];
        match device_code.rsplit_once(VERIFIER_MARK) {
            Some((code, verifier)) => form.extend([("device_code", code), ("code_verifier", verifier)]),
            None => form.push(("device_code", device_code)),
        }

        let known = match self.discovery.get(&self.http).await {
            Ok(known) => known,
            Err(error) => return back_off(error),
        };
        let answer = match self.post::<Tokens>(&known, Step::PollDevice, &known.token, &form).await {
            Ok(answer) => answer,
            Err(error) => return back_off(error),
        };

        match answer {
            Ok(tokens) => Ok(DevicePoll::Done(Box::new(self.identify(&known, tokens, None).await?))),
            Err(objection) if objection.error == "authorization_pending" => Ok(DevicePoll::Pending),
            Err(objection) if matches!(objection.error.as_str(), "slow_down" | "temporarily_unavailable") => {
                Ok(DevicePoll::SlowDown)
            }
            Err(objection) => match Error::from(objection) {
                Error::Config(why) => Err(Error::NoDeviceFlow(why)),
                error => Err(error),
            },
        }
    }

    /// All but `openid`. Providers refuse a scope that they do not know.
    fn scopes(&self, known: &Discovered) -> Vec<String> {
        let is_offered = |scope: &&str| known.scopes.iter().any(|offered| offered == scope);
        let standard = ["profile", "email"].into_iter().filter(|scope| known.scopes.is_empty() || is_offered(scope));
        let of_claims = self.config.mapping.deciding_claims().filter(is_offered);
        let given = self.config.scopes.iter().flat_map(|scopes| scopes.split([' ', ',']));

        let mut all: Vec<String> = standard.chain(of_claims).chain(given).map(String::from).collect();
        all.retain(|scope| !["", "openid"].contains(&scope.as_str()));
        all.sort();
        all.dedup();
        all
    }

    async fn identify(&self, known: &Discovered, tokens: Tokens, nonce: Option<&str>) -> Result<SignIn> {
        let id_token = tokens.id_token.ok_or_else(|| {
            Error::Config("the identity provider sent no ID token: allow the scope `openid` for this client".into())
        })?;

        let expected = Expected { issuer: &known.issuer, client_id: &self.config.client_id, nonce, is_of_job: false };
        let mut claims = match token::verify(&id_token, &known.keys, &expected) {
            // The provider may have rotated its keys.
            Err(rejection) if rejection.is_signature => {
                token::verify(&id_token, &self.discovery.get_newer(&self.http).await?.keys, &expected)?
            }
            verified => verified?,
        };

        let mapping = &self.config.mapping;
        if let Some((url, access_token)) = known.user_info.as_ref().zip(tokens.access_token)
            && mapping.wants_more_than(&claims)
        {
            let reply = self.http.send(self.http.get(url).bearer_auth(access_token)).await;
            match reply.and_then(|reply| reply.json::<Claims>()) {
                Ok(more) if more.get("sub") != claims.get("sub") => {
                    return Err(Error::Token("the UserInfo endpoint describes another person".into()));
                }
                Ok(more) => {
                    for (name, value) in more {
                        claims.entry(name).or_insert(value);
                    }
                }
                Err(error) if mapping.needs_more_than(&claims) => return Err(error),
                Err(error) => tracing::warn!(%error, "a sign-in goes on without the name from UserInfo"),
            }
        }

        mapping.apply(known.issuer.as_str(), &claims).inspect_err(|_| {
            tracing::warn!(claims = mapping.describe(&claims), "the mapping does not admit a person");
        })
    }
}

/// A device code stays valid through an outage of the provider, so the login goes on (RFC 8628, section 3.5).
fn back_off(error: Error) -> Result<DevicePoll> {
    if !matches!(error, Error::Unavailable { .. }) {
        return Err(error);
    }
    tracing::warn!(%error, "a poll of the identity provider failed, and will be repeated");
    Ok(DevicePoll::SlowDown)
}

impl fmt::Debug for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Provider({})", self.config.issuer)
    }
}

impl From<Objection> for Error {
    fn from(objection: Objection) -> Error {
        let said = quoted(format!("{}: {}", objection.error, objection.error_description).trim_end_matches([':', ' ']));
        let said = format!("the identity provider answered \"{said}\"");
        match objection.error.as_str() {
            "access_denied" | "login_required" | "consent_required" | "interaction_required" => Error::Denied(said),
            "invalid_grant" | "expired_token" => Error::Denied(format!("{said}: sign in again")),
            "invalid_client" => Error::Config(format!("{said}: check the gateway's client id and secret")),
            _ => Error::Config(format!("{said}: check the settings of the gateway's client there")),
        }
    }
}
