//! The console on a listener.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Request, Response};
use tokio::net::TcpListener;
use tower::ServiceExt;
use weft_client::fs::Fs;
use weft_listener::{Body, BoxError, Limits, Listener, Service, Status};

/// The address that a request came from.
#[derive(Clone, Copy)]
pub(crate) struct Peer(pub(crate) IpAddr);

struct Server {
    router: Router,
    own: Fs,
}

/// Serves until `stop` completes, and then until the requests in flight are answered.
pub(crate) async fn run(listener: TcpListener, app: &crate::App, router: Router, stop: impl Future<Output = ()>) {
    let mut limits = Limits::default();
    limits.idle = app.platform.idle_timeout.unwrap_or(limits.idle);
    limits.trusted_proxies = app.platform.trusted_proxies;
    limits.drain = Duration::from_secs(5);

    let listener = Listener::new("console", listener, app.options.tls.clone(), limits);
    listener.serve_http(Arc::new(Server { router, own: app.own.clone() }), stop).await;
}

#[async_trait]
impl Status for Server {
    async fn health(&self) -> Result<(), String> {
        weft_listener::check_cluster(&self.own).await
    }
}

#[async_trait]
impl Service for Server {
    async fn answer(&self, mut request: Request<Incoming>, peer: SocketAddr) -> Response<Body> {
        request.extensions_mut().insert(Peer(peer.ip()));
        let Ok(response) = self.router.clone().oneshot(request).await;
        response.map(|body| body.map_err(BoxError::from).boxed_unsync())
    }
}
