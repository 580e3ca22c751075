//! The provider's endpoints and signing keys, cached, and fetched at a limited rate.

use std::sync::Arc;
use std::time::Duration;

use openidconnect::IssuerUrl;
use openidconnect::core::CoreJsonWebKeySet;
use openidconnect::url::Url;
use serde::Deserialize;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::error::{Error, Result, quoted};
use crate::http::{Http, parse_url};

/// How long a key that the provider has withdrawn can stay in use.
const MAX_AGE: Duration = Duration::from_secs(300);
/// The least time between two fetches, whether they succeed or not.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
const SUFFIX: &str = "/.well-known/openid-configuration";

pub(super) struct Discovery {
    /// Without a final slash.
    issuer: String,
    host: String,
    last: Mutex<Option<Fetch>>,
}

struct Fetch {
    began: Instant,
    ended: Instant,
    result: Result<Arc<Discovered>>,
}

pub(super) struct Discovered {
    /// As the provider spells it.
    pub(super) issuer: IssuerUrl,
    pub(super) authorization: Url,
    pub(super) token: Url,
    pub(super) user_info: Option<Url>,
    pub(super) device: Option<Url>,
    pub(super) scopes: Vec<String>,
    pub(super) takes_basic_auth: bool,
    pub(super) keys: CoreJsonWebKeySet,
}

#[derive(Deserialize)]
struct Metadata {
    issuer: IssuerUrl,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    device_authorization_endpoint: Option<String>,
    scopes_supported: Option<Vec<String>>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl Discovery {
    /// People also give the URL of the description itself.
    pub(super) fn new(issuer: &Url) -> Discovery {
        Discovery {
            issuer: issuer.as_str().trim_end_matches('/').trim_end_matches(SUFFIX).into(),
            host: issuer.host_str().unwrap_or_default().into(),
            last: Mutex::default(),
        }
    }

    pub(super) fn host(&self) -> String {
        self.host.clone()
    }

    pub(super) async fn get(&self, http: &Http) -> Result<Arc<Discovered>> {
        let max_age = |last: &Fetch| if last.result.is_ok() { MAX_AGE } else { MIN_INTERVAL };
        self.fetch_unless(http, |last| last.ended.elapsed() < max_age(last)).await
    }

    /// A result from the last seconds.
    pub(super) async fn get_fresh(&self, http: &Http) -> Result<Arc<Discovered>> {
        self.fetch_unless(http, |last| last.ended.elapsed() < MIN_INTERVAL).await
    }

    /// A result that was fetched after this call. Concurrent callers share one.
    pub(super) async fn get_newer(&self, http: &Http) -> Result<Arc<Discovered>> {
        let asked = Instant::now();
        self.fetch_unless(http, |last| last.began >= asked).await
    }

    async fn fetch_unless(&self, http: &Http, will_do: impl Fn(&Fetch) -> bool) -> Result<Arc<Discovered>> {
        let mut last = self.last.lock().await;
        match &*last {
            Some(last) if will_do(last) => return last.result.clone(),
            Some(last) => tokio::time::sleep_until(last.ended + MIN_INTERVAL).await,
            None => {}
        }

        // A caller that gives up counts against the rate too.
        let began = Instant::now();
        let why = "the last request for it was interrupted: try again".into();
        *last = Some(Fetch { began, ended: began, result: Err(Error::Unavailable { url: self.issuer.clone(), why }) });

        let result = self.fetch(http).await.map(Arc::new);
        *last = Some(Fetch { began, ended: Instant::now(), result: result.clone() });
        result
    }

    async fn fetch(&self, http: &Http) -> Result<Discovered> {
        let url = parse_url(&format!("{}{SUFFIX}", self.issuer))?;
        let reply = http.send(http.get(&url)).await?;
        let metadata: Metadata = reply.json().map_err(|error| match reply.is_transient() {
            true => error,
            false => Error::Config(format!("{error}: check the gateway's issuer")),
        })?;

        if metadata.issuer.url().as_str().trim_end_matches('/') != self.issuer {
            let theirs = quoted(metadata.issuer.as_str());
            let why = format!("the identity provider at {} calls itself {theirs}", self.issuer);
            return Err(Error::Config(format!("{why}: give that as the gateway's issuer")));
        }

        let optional = |url: Option<String>| url.as_deref().map(parse_url).transpose();
        let methods = metadata.token_endpoint_auth_methods_supported;
        Ok(Discovered {
            issuer: metadata.issuer,
            authorization: parse_url(&metadata.authorization_endpoint)?,
            token: parse_url(&metadata.token_endpoint)?,
            user_info: optional(metadata.userinfo_endpoint)?,
            device: optional(metadata.device_authorization_endpoint)?,
            scopes: metadata.scopes_supported.unwrap_or_default(),
            takes_basic_auth: methods.is_none_or(|all| all.iter().any(|method| method == "client_secret_basic")),
            keys: http.send(http.get(&parse_url(&metadata.jwks_uri)?)).await?.json()?,
        })
    }
}
