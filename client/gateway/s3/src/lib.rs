//! An S3 gateway to the files of a Weft cluster. Buckets are directories, and keys are paths.
//!
//! A gateway keeps no state of its own, so any number can serve one bucket. Every change of an object is one
//! conditional rename of a complete file, made as the user of the request's access key. `docs/guide/s3.md` describes
//! the behaviour.

mod api;
mod body;
mod bucket;
mod checks;
mod checksum;
mod complete;
mod cors;
mod error;
mod form;
mod key;
mod list;
mod metadata;
mod multipart;
mod patience;
mod pins;
mod prefix;
mod read;
mod repair;
mod server;
mod sts;
mod tables;
mod tags;
mod write;
mod xml;

use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use weft_client::fs::Fs;
use weft_client::{ConnectOptions, Identities};
use weft_listener::Limits;
use weft_oidc::jobs::JobVerifier;

/// How to run a gateway.
#[derive(Clone)]
pub struct Options {
    /// The directory whose subdirectories are the buckets.
    pub buckets: String,
    /// Requests for `BUCKET.DOMAIN` name their bucket in the host.
    pub domain: Option<String>,
    /// `None` serves plain HTTP.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// How long a multipart upload may get no new part.
    pub upload_expiry: Duration,
    /// How to connect as a user; see [`client_options`].
    pub connect: ConnectOptions,
}

/// Adapts a client's options to a gateway: metadata is cached under read leases, every change is durable, and chunks on
/// this machine are read from their files.
pub fn client_options(options: ConnectOptions) -> ConnectOptions {
    ConnectOptions { read_leases: true, write_leases: false, read_near: true, ..options }
}

/// Serves S3 until `stop` completes, and then until the requests in flight are answered.
///
/// `fs` is the gateway's own identity. It looks up access keys, and removes expired uploads.
pub async fn serve(fs: Fs, listener: TcpListener, options: Options, stop: impl Future<Output = ()>) {
    serve_with(fs.clone(), fs, listener, options, stop).await;
}

/// [`serve`] with a second connection, which reads CORS rules and removes expired uploads. If that
/// [acts as a gateway](weft_client::Client::act_as_gateway), both also work in buckets under a policy.
pub async fn serve_with(fs: Fs, own: Fs, listener: TcpListener, options: Options, stop: impl Future<Output = ()>) {
    serve_with_limits(fs, own, listener, options, Limits::default(), stop).await;
}

/// [`serve_with`], with other limits of the listener.
pub async fn serve_with_limits(
    fs: Fs,
    own: Fs,
    listener: TcpListener,
    options: Options,
    limits: Limits,
    stop: impl Future<Output = ()>,
) {
    serve_with_jobs(fs, own, listener, options, limits, None, stop).await;
}

/// [`serve_with_limits`], which with a verifier also answers `AssumeRoleWithWebIdentity`.
pub async fn serve_with_jobs(
    fs: Fs,
    own: Fs,
    listener: TcpListener,
    options: Options,
    limits: Limits,
    jobs: Option<Arc<JobVerifier>>,
    stop: impl Future<Output = ()>,
) {
    let identities = Arc::new(Identities::new(fs, options.connect.clone()).with_capacity(limits.users));
    let api = api::Api { buckets: options.buckets.clone(), own: own.clone(), views: tables::cache() };
    tokio::select! {
        () = server::run(listener, api, identities.clone(), &options, limits, jobs, stop) => {}
        () = multipart::expire_forever(&own, &options.buckets, options.upload_expiry) => {}
    }
    identities.close().await;
}
