//! The web console. Pages are rendered here from what `weft_client`, `weft_dataops` and `weft_kafka` report, always as
//! the user that is signed in. See `docs/guide/console.md`.

mod auth;
mod axis;
mod chart;
mod cookies;
mod error;
mod layout;
mod markdown;
mod monitor;
mod pages;
mod parallel;
mod params;
pub mod parquet;
mod plot;
mod rights;
mod server;
mod session;
mod sign_in;
mod sso;
mod tasks;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_TYPE, HOST};
use axum::http::uri::Authority;
use axum::routing::{get, post};
use tokio::net::TcpListener;
use weft_client::fs::Fs;
use weft_client::{ConnectOptions, Identities, Resources};
use weft_dataops::RevisionCache;
use weft_dataops::tracking::{Roots, Tracking};
use weft_listener::Network;
use weft_oidc::{Endpoints, Provider, Url, login};

use crate::cookies::Cookies;
use crate::pages::tracking::{compare, edit, experiments, run, runs};
use crate::pages::{account, catalog, cluster, files, governance, models, release, streams, users, volumes};
use crate::session::Attempts;
pub use crate::session::new_token;
pub use crate::sso::CALLBACK;

const MAX_FORM_BYTES: usize = 16 << 10;
const CACHE_BYTES: usize = 64 << 20;
/// For each address and minute: failed sign-ins with each key, and the beginnings and polls of `weft login`.
const MAX_KEY_ATTEMPTS: u32 = 10;
const MAX_LOGINS: u32 = 60;
const MAX_POLLS: u32 = 1200;

/// How people sign in.
pub enum SignIn {
    /// With this token in the URL, as the console's own user.
    Token(String),
    /// With an access key, as its user, who is connected with these options.
    Keys(ConnectOptions),
}

/// The settings of a console.
pub struct Options {
    /// How people sign in.
    pub sign_in: SignIn,
    /// The directory of the topics.
    pub streams: String,
    /// The host names that it answers to, beside `localhost` and IP addresses.
    pub hosts: Vec<String>,
    /// For HTTPS.
    pub tls: Option<Arc<rustls::ServerConfig>>,
}

/// What is around a console: the directories of experiments and models, the other protocols, and the identity provider.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Platform {
    /// The directories of experiments, registered models and datasets.
    pub roots: Roots,
    /// The port of `weft gateway --api` on the same host, with the same TLS setting.
    pub api_port: Option<u16>,
    /// The same for `--s3`.
    pub s3_port: Option<u16>,
    /// Addresses that take the place of those ports, and that of Kafka.
    pub endpoints: Endpoints,
    /// The console's own URL, if a proxy is in front of it.
    pub url: Option<Url>,
    /// The identity provider, for a console that also takes keys.
    pub provider: Option<Arc<Provider>>,
    /// How long a connection may be idle between requests. `None` is the listener's default.
    pub idle_timeout: Option<Duration>,
    /// The reverse proxies that may name a request's client.
    pub trusted_proxies: &'static [Network],
    /// The users for whom it stays connected to the cluster. `None` is [`Identities::DEFAULT_CAPACITY`].
    pub users: Option<usize>,
    /// For `weft login --token-file`.
    pub jobs: Option<Arc<weft_oidc::jobs::JobVerifier>>,
}

/// What all requests share.
struct Console {
    own: Fs,
    options: Options,
    cookies: Cookies,
    identities: Option<Identities>,
    sessions: session::Sessions,
    key_attempts: Attempts,
    login_attempts: Attempts,
    login_polls: Attempts,
    monitor: monitor::Monitor,
    roots: Arc<Roots>,
    platform: Platform,
    cache: Arc<RevisionCache>,
}

impl Console {
    fn tracking(&self, fs: Fs) -> Tracking {
        Tracking::new(fs, self.roots.clone(), self.cache.clone())
    }

    /// That of the gateway's own ports.
    fn scheme(&self) -> &'static str {
        if self.options.tls.is_some() { "https" } else { "http" }
    }

    /// The console, as the machine that sent a request reaches it. The guard has checked the host.
    fn url(&self, headers: &HeaderMap) -> String {
        let host = headers.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let port = host.as_ref().and_then(Authority::port_u16).map(|port| format!(":{port}")).unwrap_or_default();
        match &self.platform.url {
            Some(url) => url.origin().ascii_serialization(),
            None => format!("{}://{}{port}", self.scheme(), host.as_ref().map_or("localhost", Authority::host)),
        }
    }

    /// The other protocols, as the machine that sent a request reaches them.
    fn endpoints(&self, headers: &HeaderMap) -> Endpoints {
        let host = headers.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let beside = |port: Option<u16>| Some(format!("{}://{}:{}", self.scheme(), host.as_ref()?.host(), port?));

        let mut endpoints = self.platform.endpoints.clone();
        endpoints.s3 = endpoints.s3.or_else(|| beside(self.platform.s3_port));
        endpoints.api = endpoints.api.or_else(|| beside(self.platform.api_port));
        endpoints
    }
}

type App = Arc<Console>;

/// Serves until `stop` completes. The program must call [`parquet::decode_if_asked`] first in its `main`.
pub async fn serve(own: Fs, listener: TcpListener, options: Options, stop: impl Future<Output = ()>) {
    serve_with(own, listener, options, Platform::default(), stop).await;
}

/// As [`serve`], with other directories or beside the API.
pub async fn serve_with(
    own: Fs,
    listener: TcpListener,
    options: Options,
    platform: Platform,
    stop: impl Future<Output = ()>,
) {
    let users = platform.users.unwrap_or(Identities::DEFAULT_CAPACITY);
    let identities = match &options.sign_in {
        SignIn::Keys(connect) => Some(Identities::new(own.clone(), connect.clone()).with_capacity(users)),
        SignIn::Token(_) => None,
    };
    // The gateways of one cluster share their sessions.
    let prefix = match identities {
        Some(_) => format!("weft-cluster-{}", own.client().cluster_map().site),
        None => format!("weft-{}", listener.local_addr().map_or(0, |addr| addr.port())),
    };
    let is_secure = options.tls.is_some() || platform.url.as_ref().is_some_and(|url| url.scheme() == "https");

    let app = Arc::new(Console {
        own,
        options,
        cookies: Cookies { prefix, is_secure },
        identities,
        sessions: Default::default(),
        key_attempts: Attempts::new(MAX_KEY_ATTEMPTS),
        login_attempts: Attempts::new(MAX_LOGINS),
        login_polls: Attempts::new(MAX_POLLS),
        monitor: Default::default(),
        roots: Arc::new(platform.roots.clone()),
        platform,
        cache: Arc::new(RevisionCache::new(Resources::get().cache_bytes(CACHE_BYTES))),
    });

    tokio::select! {
        () = server::run(listener, &app, router(app.clone()), stop) => {}
        () = app.monitor.run(app.own.client()) => {}
    }
    if let Some(identities) = &app.identities {
        identities.close().await;
    }
}

fn router(app: App) -> Router {
    let asset = |kind: &'static str, text: &'static str| get(async move || ([(CONTENT_TYPE, kind)], text));
    let needs_quorum = Router::new()
        .route("/nodes/drain", post(cluster::drain))
        .route("/volumes", get(volumes::list))
        .route("/volumes/{name}", get(volumes::show).post(volumes::snapshot))
        .route("/sites", get(volumes::sites))
        .route("/tenants", get(volumes::tenants))
        .route("/streams", get(streams::list))
        .route("/streams/{topic}", get(streams::show))
        .route("/files/", get(files::browse))
        .route("/files/{*path}", get(files::browse).post(files::restore))
        .route("/sharing/{*path}", get(pages::sharing::show).post(pages::sharing::change))
        .route("/raw/{*path}", get(files::raw))
        .route("/catalog", get(catalog::search))
        .route("/catalog/", get(catalog::show).post(catalog::request))
        .route("/catalog/{*path}", get(catalog::show).post(catalog::request))
        .route("/releases/{*path}", get(release::show).post(release::move_alias))
        .route("/comments/{*path}", post(release::comment))
        .route("/models", get(models::list))
        .route("/experiments", get(experiments::list))
        .route("/experiments/{id}", get(runs::of_experiment).post(edit::set_deleted))
        .route("/runs", get(runs::of_all).post(edit::set_deleted))
        .route("/runs/{id}", get(run::show).post(edit::set_deleted))
        .route("/runs/{id}/text", post(edit::set_text))
        .route("/runs/{id}/register", post(pages::tracking::register::send))
        .route("/compare", get(compare::show))
        .route("/requests", get(governance::requests).post(governance::decide))
        .route("/policies", get(governance::policies).post(pages::strict::create_policy))
        .route("/lifts", post(pages::strict::request_lift))
        .route("/audit", get(governance::audit))
        .route("/account", get(account::show).post(account::create_key))
        .route("/account/revoke", post(account::revoke_key))
        .route("/users", get(users::list).post(users::change))
        .layer(axum::middleware::from_fn(auth::require_quorum));
    Router::new()
        .route("/", get(cluster::overview))
        .route("/nodes", get(cluster::nodes))
        .route("/sign-out", post(sign_in::sign_out))
        .merge(needs_quorum)
        .fallback(async || error::Error::not_found("there is no such page"))
        .layer(axum::middleware::from_fn_with_state(app.clone(), auth::require_user))
        .route("/sign-in", get(sign_in::show).post(sign_in::with_key))
        .route(sso::BEGIN, get(sso::begin))
        .route(sso::CALLBACK, get(sso::finish))
        .route(login::BEGIN, post(sso::begin_login))
        .route(login::CONSOLE, post(sso::console_link))
        .route(login::POLL, post(sso::poll_login))
        .route(login::JOB, post(sso::admit_job))
        .route("/static/console.css", asset("text/css", include_str!("../assets/console.css")))
        .route("/static/console.js", asset("text/javascript", include_str!("../assets/console.js")))
        .route("/favicon.ico", asset("image/svg+xml", include_str!("../assets/icon.svg")))
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
        .layer(axum::middleware::from_fn_with_state(app.clone(), auth::guard))
        .with_state(app)
}
