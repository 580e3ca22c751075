//! The provider's endpoints and signing keys.

use std::sync::Arc;

use openidconnect::IssuerUrl;
use openidconnect::core::CoreJsonWebKeySet;
use openidconnect::url::Url;
use serde::Deserialize;

use crate::cached::{Age, Cached};
use crate::error::{Error, Result, quoted};
use crate::http::{Http, parse_url};

pub(crate) const SUFFIX: &str = "/.well-known/openid-configuration";

pub(super) struct Discovery {
    /// Without a final slash.
    issuer: String,
    host: String,
    last: Cached<Discovered>,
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
        let host = issuer.host_str().unwrap_or_default().into();
        let issuer = issuer.as_str().trim_end_matches('/').trim_end_matches(SUFFIX).to_string();
        Discovery { last: Cached::new(issuer.clone()), issuer, host }
    }

    pub(super) fn host(&self) -> String {
        self.host.clone()
    }

    pub(super) async fn get(&self, http: &Http) -> Result<Arc<Discovered>> {
        self.last.get(Age::Usual, self.fetch(http)).await
    }

    /// A result from the last seconds.
    pub(super) async fn get_fresh(&self, http: &Http) -> Result<Arc<Discovered>> {
        self.last.get(Age::Fresh, self.fetch(http)).await
    }

    /// A result that was fetched after this call. Concurrent callers share one.
    pub(super) async fn get_newer(&self, http: &Http) -> Result<Arc<Discovered>> {
        self.last.get(Age::Newer, self.fetch(http)).await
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
