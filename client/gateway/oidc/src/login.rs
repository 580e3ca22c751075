//! The protocol between `weft login` and a gateway's console, and its client.
//!
//! The gateway runs the device flow, or its console's authorization code flow, on the command's behalf. The command
//! thus needs no settings of the provider, and never sees a token.

use std::path::Path;
use std::time::Duration;

use openidconnect::PkceCodeChallenge;
use openidconnect::url::Url;
use reqwest::StatusCode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use tokio::time::Instant;
use weft_client::sign_in::Certificate;

use crate::endpoints::Endpoints;
use crate::error::{Error, Result, quoted};
use crate::http::Http;

/// The route that begins a login. It answers with a [`DeviceCode`].
pub const BEGIN: &str = "/login/begin";
/// The route that takes a [`Poll`], and answers with a [`Progress`].
pub const POLL: &str = "/login/poll";
/// The route that answers with the URL of the console's sign-in, as a JSON string.
pub const CONSOLE: &str = "/login/console";
/// The route that takes a [`JobLogin`], and answers with an [`Admission`].
pub const JOB: &str = "/login/job";

/// Longer than the gateway waits for the provider and the cluster.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval of polls that RFC 8628 prescribes, and its increase.
const INTERVAL_S: u64 = 5;
const MAX_WAIT_S: u64 = 3600;
/// How long polls may keep failing, as they do while a gateway restarts.
const MAX_OUTAGE: Duration = Duration::from_secs(90);

/// The beginning of a device flow, as in RFC 8628.
#[derive(Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeviceCode {
    pub(crate) device_code: String,
    user_code: String,
    #[serde(alias = "verification_url")]
    verification_uri: String,
    verification_uri_complete: Option<String>,
    #[serde(deserialize_with = "maybe_quoted")]
    expires_in: u64,
    #[serde(default, deserialize_with = "maybe_quoted")]
    interval: Option<u64>,
}

/// Some providers send numbers as strings.
fn maybe_quoted<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<T, D::Error> {
    let parsed = match Value::deserialize(deserializer)? {
        Value::String(text) => serde_json::from_str(&text),
        value => serde_json::from_value(value),
    };
    parsed.map_err(serde::de::Error::custom)
}

impl DeviceCode {
    /// The page at which the person signs in.
    pub fn link(&self) -> String {
        let link = self.verification_uri_complete.as_ref().unwrap_or(&self.verification_uri);
        link.replace(char::is_control, "")
    }

    /// The code that the person enters or confirms there.
    pub fn user_code(&self) -> String {
        quoted(&self.user_code)
    }
}

/// The beginning of a login through the console's sign-in.
#[non_exhaustive]
pub struct ConsoleLogin {
    /// The page at which the person signs in, and gets a code.
    pub link: String,
    verifier: String,
}

/// Asks whether the person has signed in.
#[derive(Serialize, Deserialize)]
#[non_exhaustive]
pub struct Poll {
    /// From the [`DeviceCode`] or, with a `verifier`, the code that the console has shown.
    pub device_code: String,
    /// The key to certify.
    pub public_key: Vec<u8>,
    /// The PKCE verifier of a [`ConsoleLogin`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verifier: Option<String>,
}

/// Asks for the certificate of a job's service user.
#[derive(Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobLogin {
    /// The job's token.
    pub token: String,
    /// The key to certify.
    pub public_key: Vec<u8>,
}

/// The answer to a [`Poll`].
#[derive(Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Progress {
    /// Not yet.
    Pending,
    /// Not yet, and polls must come less often.
    SlowDown,
    /// The person has signed in.
    Done(Box<Admission>),
}

/// What a person needs to use the cluster.
#[derive(Serialize, Deserialize)]
#[non_exhaustive]
pub struct Admission {
    /// The user's name.
    pub user: String,
    /// The user's groups.
    pub groups: Vec<String>,
    /// The certificate of the key in the [`Poll`].
    pub certificate: Certificate,
    /// The cluster's name.
    pub cluster: String,
    /// The addresses of its metadata nodes.
    pub nodes: Vec<String>,
    /// The gateway's other protocols.
    pub endpoints: Endpoints,
}

impl Admission {
    /// The admission of a user to the cluster that `map` describes.
    pub fn new(user: weft_client::User, certificate: Certificate, map: &weft_client::ClusterMap) -> Admission {
        Admission {
            user: user.principal.name,
            groups: user.principal.groups,
            certificate,
            cluster: map.name.clone(),
            nodes: map.nodes.iter().filter(|node| node.meta).map(|node| node.addr.clone()).collect(),
            endpoints: Endpoints::default(),
        }
    }
}

/// The body of an error.
#[derive(Serialize, Deserialize)]
#[non_exhaustive]
pub struct Failure {
    /// What went wrong, and what to do.
    pub error: String,
}

impl Failure {
    /// A failure with this message.
    pub fn new(error: String) -> Failure {
        Failure { error }
    }
}

/// The console of a gateway, as `weft login` uses it.
pub struct Gateway {
    url: Url,
    http: Http,
}

impl Gateway {
    /// `url` is any page of the console, and `ca` a file with further CAs to trust.
    ///
    /// # Errors
    /// The file is unusable.
    pub fn new(url: Url, ca: Option<&Path>) -> Result<Gateway> {
        Ok(Gateway { http: Http::new(&url, ca, TIMEOUT)?, url })
    }

    /// Begins a login.
    ///
    /// # Errors
    /// The gateway or its provider is down or misconfigured.
    pub async fn begin(&self) -> Result<DeviceCode> {
        self.post(BEGIN, "{}".into()).await
    }

    /// Waits until the person has signed in, and returns the certificate of `public_key`.
    ///
    /// # Errors
    /// As [`Gateway::begin`], or the person was refused or took too long.
    pub async fn wait(&self, code: &DeviceCode, public_key: &[u8]) -> Result<Admission> {
        let poll = Poll { device_code: code.device_code.clone(), public_key: public_key.into(), verifier: None };
        let poll = serde_json::to_string(&poll).expect("it has only text and numbers");

        let deadline = Instant::now() + Duration::from_secs(code.expires_in.min(MAX_WAIT_S));
        let mut interval_s = code.interval.unwrap_or(INTERVAL_S).clamp(1, MAX_WAIT_S);
        let mut answered = Instant::now();
        let mut is_busy = false;

        while Instant::now() < deadline {
            tokio::time::sleep(Duration::from_secs(interval_s)).await;
            let progress = self.post(POLL, poll.clone()).await;
            is_busy = !matches!(progress, Ok(Progress::Pending));
            if progress.is_ok() {
                answered = Instant::now();
            }

            match progress {
                Ok(Progress::Pending) => {}
                Ok(Progress::SlowDown) => interval_s += INTERVAL_S,
                Ok(Progress::Done(admission)) => return Ok(*admission),
                Err(Error::Unavailable { .. }) if answered.elapsed() < MAX_OUTAGE => {}
                Err(error) => return Err(error),
            }
        }

        let cause = if is_busy { " while the identity provider or the gateway was down or busy" } else { "" };
        Err(Error::Denied(format!("the code has expired{cause}: run `weft login` again")))
    }

    /// Begins a login through the console's sign-in.
    ///
    /// # Errors
    /// As [`Gateway::begin`], or the gateway is too old.
    pub async fn begin_in_console(&self) -> Result<ConsoleLogin> {
        let page: String = self.post(CONSOLE, "{}".into()).await?;
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();

        let link = format!("{}?login={}", quoted(&page), challenge.as_str());
        Ok(ConsoleLogin { link, verifier: verifier.secret().clone() })
    }

    /// Trades the code that the console has shown for the certificate of `public_key`.
    ///
    /// # Errors
    /// As [`Gateway::wait`], or the code is wrong.
    pub async fn redeem(&self, login: ConsoleLogin, code: &str, public_key: &[u8]) -> Result<Admission> {
        let poll = Poll { device_code: code.into(), public_key: public_key.into(), verifier: Some(login.verifier) };
        let poll = serde_json::to_string(&poll).expect("it has only text and numbers");

        match self.post::<Progress>(POLL, poll).await? {
            Progress::Done(admission) => Ok(*admission),
            Progress::Pending | Progress::SlowDown => Err(Error::Denied("the gateway is busy: wait a minute".into())),
        }
    }

    /// Trades a job's token for the certificate of `public_key`.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if another attempt may succeed; otherwise the token is refused.
    pub async fn exchange(&self, token: &str, public_key: &[u8]) -> Result<Admission> {
        let login = JobLogin { token: token.into(), public_key: public_key.into() };
        self.post(JOB, serde_json::to_string(&login).expect("it has only text and numbers")).await
    }

    async fn post<T: DeserializeOwned>(&self, route: &str, body: String) -> Result<T> {
        let url = self.url.join(route).map_err(|error| Error::Config(format!("{}: {error}", self.url)))?;
        let reply = self.http.send(self.http.post(&url, "application/json", body)).await?;

        if let Ok(Failure { error }) = serde_json::from_slice(&reply.body) {
            let why = error.replace(char::is_control, " ");
            return Err(match reply.status {
                StatusCode::NOT_IMPLEMENTED => Error::NoDeviceFlow(why),
                _ if route == JOB && reply.is_transient() => Error::Unavailable { url: url.into(), why },
                _ => Error::Denied(why),
            });
        }

        let why = match reply.status {
            StatusCode::MISDIRECTED_REQUEST => "does not know that host name: start its gateway with --ui-host NAME",
            StatusCode::TOO_MANY_REQUESTS => return reply.json(),
            StatusCode::SEE_OTHER if route == CONSOLE => "is too old for `weft login --console`: upgrade its gateway",
            StatusCode::SEE_OTHER if route == JOB => "is too old for `weft login --token-file`: upgrade its gateway",
            status if status.is_redirection() || status.is_client_error() => {
                "is not a console that offers `weft login`: give the address of `weft gateway --ui`"
            }
            _ => return reply.json(),
        };
        Err(Error::Config(format!("{} {why}", self.url)))
    }
}
