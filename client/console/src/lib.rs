//! The web console. Pages are rendered here from what `weft_client`, `weft_dataops` and `weft_kafka` report, always as
//! the user that is signed in. See `docs/guide/console.md`.

mod auth;
mod axis;
mod chart;
mod error;
mod layout;
mod markdown;
mod monitor;
mod pages;
mod params;
pub mod parquet;
mod plot;
mod server;
mod session;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::header::CONTENT_TYPE;
use axum::routing::{get, post};
use tokio::net::TcpListener;
use weft_client::fs::Fs;
use weft_client::{ConnectOptions, Identities};
use weft_dataops::RevisionCache;
use weft_dataops::tracking::{Roots, Tracking};

use crate::pages::tracking::{compare, edit, experiments, run, runs};
use crate::pages::{catalog, cluster, files, governance, models, release, streams, volumes};
pub use crate::session::new_token;

const MAX_FORM_BYTES: usize = 16 << 10;
const CACHE_BYTES: usize = 64 << 20;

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

/// Where experiments and models are, and how their clients reach them.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Platform {
    /// The directories of experiments, registered models and datasets.
    pub roots: Roots,
    /// The port of `weft gateway --api` on the same host, with the same TLS setting.
    pub api_port: Option<u16>,
}

/// What all requests share.
struct Console {
    own: Fs,
    options: Options,
    /// Browsers share cookies between ports, so the name has the port.
    cookie: String,
    identities: Option<Identities>,
    sessions: session::Sessions,
    monitor: monitor::Monitor,
    roots: Arc<Roots>,
    api_port: Option<u16>,
    cache: Arc<RevisionCache>,
}

impl Console {
    fn tracking(&self, fs: Fs) -> Tracking {
        Tracking::new(fs, self.roots.clone(), self.cache.clone())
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
    let identities = match &options.sign_in {
        SignIn::Keys(connect) => Some(Identities::new(own.clone(), connect.clone())),
        SignIn::Token(_) => None,
    };
    let cookie = format!("weft-{}", listener.local_addr().map_or(0, |addr| addr.port()));
    let app = Arc::new(Console {
        own,
        options,
        cookie,
        identities,
        sessions: Default::default(),
        monitor: Default::default(),
        roots: Arc::new(platform.roots),
        api_port: platform.api_port,
        cache: Arc::new(RevisionCache::new(CACHE_BYTES)),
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
        .route("/compare", get(compare::show))
        .route("/requests", get(governance::requests).post(governance::decide))
        .route("/policies", get(governance::policies))
        .route("/audit", get(governance::audit))
        .layer(axum::middleware::from_fn(auth::require_quorum));
    Router::new()
        .route("/", get(cluster::overview))
        .route("/nodes", get(cluster::nodes))
        .route("/sign-out", post(auth::sign_out))
        .merge(needs_quorum)
        .fallback(async || error::Error::not_found("there is no such page"))
        .layer(axum::middleware::from_fn_with_state(app.clone(), auth::require_user))
        .route("/sign-in", get(auth::sign_in_page).post(auth::sign_in))
        .route("/static/console.css", asset("text/css", include_str!("../assets/console.css")))
        .route("/static/console.js", asset("text/javascript", include_str!("../assets/console.js")))
        .route("/favicon.ico", asset("image/svg+xml", include_str!("../assets/icon.svg")))
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
        .layer(axum::middleware::from_fn_with_state(app.clone(), auth::guard))
        .with_state(app)
}
