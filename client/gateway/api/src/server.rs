//! What the APIs share: routing, access keys, the roots of searches, and metrics.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::uri::Authority;
use http::{HeaderValue, Request, Response, StatusCode, Uri, header};
use hyper::body::Incoming;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use weft_client::fs::Fs;
use weft_client::{Caller, Identities, Ino, Refusal, Resources, VolumeId};
use weft_dataops::RevisionCache;
use weft_dataops::tracking::Roots;
use weft_listener::{Body, Service, Status, text};

use crate::call::Call;
use crate::error::{Cause, Error, Result};
use crate::{Options, hub, iceberg, mlflow};

const CACHE_BYTES: usize = 128 << 20;

pub(crate) struct Server {
    /// For the gateway's own work.
    pub(crate) own: Fs,
    pub(crate) options: Options,
    pub(crate) roots: Arc<Roots>,
    pub(crate) cache: Arc<RevisionCache>,
    pub(crate) identities: Identities,
    requests: Family<[(&'static str, String); 2], Counter>,
    registry: Registry,
}

impl Server {
    pub(crate) fn new(fs: Fs, own: Fs, options: Options) -> Server {
        let requests = Family::default();
        let mut registry = Registry::with_prefix("weft_api");
        registry.register("requests", "Requests, by API and HTTP status", requests.clone());

        Server {
            identities: Identities::new(fs, options.connect.clone()).with_capacity(options.limits.users),
            roots: Arc::new(options.roots.clone()),
            cache: Arc::new(RevisionCache::new(Resources::get().cache_bytes(CACHE_BYTES))),
            own,
            options,
            requests,
            registry,
        }
    }

    /// The user of a request, and the id of its key. `remedy` says how to give one.
    pub(crate) async fn authenticate(&self, call: &mut Call, remedy: &str) -> Result<(Caller, String)> {
        let missing = || Cause::Unauthenticated.with(format!("this needs a key from `weft key create`: {remedy}"));
        let pair = call.header("authorization").and_then(credentials).ok_or_else(missing)?;
        let (id, secret) = pair.split_once(':').ok_or_else(missing)?;

        self.identities.verify(id.trim(), secret.trim().as_bytes()).await.map_err(rejection)?;
        let caller =
            self.identities.caller_via(id.trim(), call.protocol, Some(call.address)).await.map_err(rejection)?;
        call.is_known = true;
        call.user.clone_from(&caller.name);
        Ok((caller, id.trim().into()))
    }

    /// The gateway's URL for this client. One that bypasses the proxy may be unable to reach the public URL.
    pub(crate) fn url(&self, call: &Call) -> Result<String> {
        match &self.options.url {
            Some(url) if is_forwarded(call) || has_host_of(call, url) => Ok(url.clone()),
            _ => self.requested_origin(call).map(|(scheme, host)| format!("{scheme}://{host}")),
        }
    }

    /// The URL of the S3 gateway for this client, if one is known.
    pub(crate) fn s3_url(&self, call: &Call) -> Result<Option<String>> {
        if let Some(url) = &self.options.s3_url {
            return Ok(Some(url.clone()));
        }
        let Some(port) = self.options.s3_port else { return Ok(None) };

        let scheme = if self.options.tls.is_some() { "https" } else { "http" };
        Ok(Some(format!("{scheme}://{}:{port}", self.requested_origin(call)?.1.host())))
    }

    /// The scheme, and the host with its port, by which the client has reached this gateway.
    fn requested_origin(&self, call: &Call) -> Result<(&'static str, Authority)> {
        let is_secure = self.options.tls.is_some() || call.header("x-forwarded-proto") == Some("https");
        let host = call.header("host").and_then(|host| host.parse().ok());
        Ok((if is_secure { "https" } else { "http" }, host.ok_or_else(|| Cause::Invalid.with("Host is missing"))?))
    }

    /// MLflow's client prints links to `/mlflow/#/..`. The browser keeps the fragment, which the console reads.
    fn front_page(&self, call: &Call) -> Response<Body> {
        let console = self.options.console_url.clone().or_else(|| {
            let Ok((scheme, host)) = self.requested_origin(call) else { return None };
            Some(format!("{scheme}://{}:{}", host.host(), self.options.console_port?))
        });
        let Some(Ok(location)) = console.map(|url| HeaderValue::try_from(format!("{url}/experiments").into_bytes()))
        else {
            return text(
                StatusCode::OK,
                "Weft serves MLflow at /mlflow, the Hub at /hub and Iceberg at /iceberg. Its console shows the runs.",
            );
        };

        let mut response = text(StatusCode::SEE_OTHER, "see the console");
        response.headers_mut().insert(header::LOCATION, location);
        response
    }
}

/// The directory that a search or listing starts from. These skip entries that vanish, so their results are complete
/// only if the directory itself has stayed.
pub(crate) struct SearchRoot<'a> {
    fs: &'a Fs,
    path: &'a str,
    /// `None` if the directory does not exist yet, or is closed to this user.
    identity: Option<(VolumeId, Ino)>,
}

impl<'a> SearchRoot<'a> {
    /// Fails if the path leads into a deleted volume.
    pub(crate) async fn find(fs: &'a Fs, path: &'a str) -> Result<SearchRoot<'a>> {
        match fs.metadata(path).await {
            Ok(attr) => Ok(SearchRoot { fs, path, identity: Some((attr.volume, attr.ino)) }),
            Err(error)
                if error.cause.refusal() == Some(&Refusal::NoEntry) || error.kind() == ErrorKind::PermissionDenied =>
            {
                Ok(SearchRoot { fs, path, identity: None })
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Fails unless the directory exists.
    pub(crate) async fn require(fs: &'a Fs, path: &'a str) -> Result<SearchRoot<'a>> {
        let attr = fs.metadata(path).await?;
        Ok(SearchRoot { fs, path, identity: Some((attr.volume, attr.ino)) })
    }

    pub(crate) async fn check_unmoved(&self) -> Result<()> {
        if self.identity.is_some() && SearchRoot::require(self.fs, self.path).await?.identity != self.identity {
            return Err(Cause::Unavailable.with(format!("{} was replaced meanwhile: try again", self.path)));
        }
        Ok(())
    }
}

fn is_forwarded(call: &Call) -> bool {
    call.head.headers.keys().any(|name| name.as_str() == "forwarded" || name.as_str().starts_with("x-forwarded-"))
}

/// Whether the request names the URL's host, with any port.
pub(crate) fn has_host_of(call: &Call, url: &str) -> bool {
    let Some(Ok(requested)) = call.header("host").map(str::parse::<Authority>) else { return false };
    url.parse::<Uri>().is_ok_and(|url| url.host().is_some_and(|host| host.eq_ignore_ascii_case(requested.host())))
}

/// `ID:SECRET`.
fn credentials(header: &str) -> Option<String> {
    let (scheme, value) = header.split_once(' ')?;
    match scheme.to_ascii_lowercase().as_str() {
        "basic" => String::from_utf8(STANDARD.decode(value.trim()).ok()?).ok(),
        "bearer" => Some(value.into()),
        _ => None,
    }
}

pub(crate) fn rejection(error: weft_client::Error) -> Error {
    match error.refusal() {
        Some(Refusal::NoEntry | Refusal::Invalid { .. }) => {
            Cause::Unauthenticated.with("the access key or its secret is wrong, or the key has expired or been revoked")
        }
        _ => error.into(),
    }
}

#[async_trait]
impl Status for Server {
    async fn health(&self) -> Result<(), String> {
        weft_listener::check_cluster(&self.own).await
    }

    fn registry(&self) -> Option<&Registry> {
        Some(&self.registry)
    }
}

#[async_trait]
impl Service for Server {
    async fn answer(&self, request: Request<Incoming>, peer: SocketAddr) -> Response<Body> {
        let mut call = Call::new(request, peer.ip());
        let path = std::mem::take(&mut call.path);
        let path: Vec<&str> = path.iter().map(String::as_str).collect();

        let (api, response) = match &path[..] {
            [] | ["mlflow"] => return self.front_page(&call),
            ["mlflow", "health"] => return text(StatusCode::OK, "OK"),
            ["mlflow", rest @ ..] => {
                ("mlflow", mlflow::answer(self, &mut call, rest).await.unwrap_or_else(Error::for_mlflow))
            }
            ["hub", rest @ ..] => ("hub", hub::respond(self, &mut call, rest).await),
            ["iceberg", ..] => ("iceberg", iceberg::respond(self, &mut call).await),
            _ => {
                let remedy =
                    "MLFLOW_TRACKING_URI must end in /mlflow, HF_ENDPOINT in /hub, and a catalog's URI in /iceberg";
                return text(StatusCode::NOT_FOUND, remedy);
            }
        };

        call.drain().await;
        self.requests.get_or_create(&[("api", api.into()), ("status", response.status().as_str().into())]).inc();
        response
    }
}
