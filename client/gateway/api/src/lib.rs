//! MLflow's REST API, the Hugging Face Hub's and Iceberg's REST catalog, as fronts on [`weft_dataops`]. See
//! `docs/guide/mlflow.md`, `hub.md` and `iceberg.md`.
//!
//! A gateway keeps no state of its own, and runs each request as the user of its access key.

mod allowance;
mod call;
mod error;
mod hub;
mod iceberg;
mod memory;
mod mlflow;
mod server;
mod spool;
mod transfer;

use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use weft_client::ConnectOptions;
use weft_client::fs::Fs;
use weft_dataops::tracking::Roots;
use weft_listener::{Limits, Listener};

/// How to run a gateway.
#[derive(Clone)]
#[non_exhaustive]
pub struct Options {
    /// Where experiments, models and datasets are.
    pub roots: Roots,
    /// `None` serves plain HTTP.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// How long a file that was uploaded to the Hub waits for its commit.
    pub upload_expiry: Duration,
    /// The port of the console on the same host, to which the links that MLflow prints lead.
    pub console_port: Option<u16>,
    /// Whether a redirect gives an idempotency key to the creating calls of MLflow's Python clients before 3.18.
    pub mlflow_redirect: bool,
    /// How to connect as a user; see [`client_options`].
    pub connect: ConnectOptions,
    /// The gateway's URL behind a proxy, without a final slash. `None` takes it from each request.
    pub url: Option<String>,
    /// The same for the console. It takes the place of `console_port`.
    pub console_url: Option<String>,
    /// The port of the S3 gateway on the same host, through which engines read the files of Iceberg tables.
    pub s3_port: Option<u16>,
    /// Its URL. It takes the place of `s3_port`.
    pub s3_url: Option<String>,
    /// The limits of the listener.
    pub limits: Limits,
}

impl Options {
    /// The default directories, without TLS.
    pub fn new(connect: ConnectOptions) -> Options {
        let upload_expiry = Duration::from_secs(7 * 86_400);
        Options {
            roots: Roots::default(),
            tls: None,
            upload_expiry,
            console_port: None,
            mlflow_redirect: false,
            connect,
            url: None,
            console_url: None,
            s3_port: None,
            s3_url: None,
            limits: Limits::default(),
        }
    }
}

/// Adapts a client's options to a gateway with hundreds of users: a connection caches nothing, so it needs little
/// memory, and holds no lease that others would wait for if the gateway died.
pub fn client_options(options: ConnectOptions) -> ConnectOptions {
    ConnectOptions { read_leases: false, write_leases: false, read_cache_bytes: 0, readahead_bytes: 0, ..options }
}

/// Serves until `stop` completes, and then until the requests in flight are answered.
///
/// Both connections have the gateway's identity. `fs` looks up access keys. `own` removes expired uploads, also under
/// a policy if it [acts as a gateway](weft_client::Client::act_as_gateway).
pub async fn serve(fs: Fs, own: Fs, listener: TcpListener, options: Options, stop: impl Future<Output = ()>) {
    let listener = Listener::new("api", listener, options.tls.clone(), options.limits);
    // A gateway that has crossed the junctions of its roots does not recreate them if their volumes are deleted.
    for root in [&options.roots.experiments, &options.roots.models, &options.roots.datasets] {
        let top: std::path::PathBuf = std::path::Path::new(root).components().take(2).collect();
        if let Err(error) = fs.try_exists(top).await {
            tracing::debug!(%error, "the gateway itself cannot reach {root}");
        }
    }
    let server = Arc::new(server::Server::new(fs, own, options));

    tokio::select! {
        () = listener.serve_http(server.clone(), stop) => {}
        () = hub::expire_forever(&server) => {}
    }

    server.identities.close().await;
}
