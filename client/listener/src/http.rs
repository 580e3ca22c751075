//! HTTP/1 on a connection, with the health check and the metrics.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::registry::Registry;
use tokio::time::timeout;
use weft_client::fs::Fs;

use crate::listener::Connection;
use crate::metrics;

/// The read buffer, which also bounds a request's headers.
const MAX_BUFFER_BYTES: usize = 256 << 10;
const MAX_HEADERS: usize = 200;
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);

/// The error of a [`Body`].
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of a response.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;

/// What `/.weft/health` and `/.weft/metrics` report.
#[async_trait]
pub trait Status: Send + Sync {
    /// The error says why requests cannot be served.
    async fn health(&self) -> Result<(), String>;

    /// Updates the metrics that are computed only when they are asked for.
    async fn measure(&self) {}

    /// The protocol's own metrics.
    fn registry(&self) -> Option<&Registry> {
        None
    }
}

/// A protocol over HTTP.
#[async_trait]
pub trait Service: Status {
    /// Answers any request but those of [`Status`].
    async fn answer(&self, request: Request<Incoming>, peer: SocketAddr) -> Response<Body>;

    /// Whether the names of headers are sent as in `Content-Type`.
    fn title_case_headers(&self) -> bool {
        false
    }
}

/// HTTP on the port of another protocol.
pub(crate) struct OnlyStatus(pub(crate) Arc<dyn Status>);

#[async_trait]
impl Status for OnlyStatus {
    async fn health(&self) -> Result<(), String> {
        self.0.health().await
    }

    async fn measure(&self) {
        self.0.measure().await;
    }

    fn registry(&self) -> Option<&Registry> {
        self.0.registry()
    }
}

#[async_trait]
impl Service for OnlyStatus {
    async fn answer(&self, _: Request<Incoming>, _: SocketAddr) -> Response<Body> {
        text(StatusCode::NOT_FOUND, "over HTTP, this port has only /.weft/health and /.weft/metrics")
    }
}

pub(crate) fn serve(connection: Connection, service: Arc<dyn Service>, idle: Duration) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let Connection { stream, peer, mut stop } = connection;
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(idle).title_case_headers(service.title_case_headers());
        builder.max_buf_size(MAX_BUFFER_BYTES).max_headers(MAX_HEADERS);

        let answer = service_fn(move |request| {
            let service = service.clone();
            async move { Ok::<_, Infallible>(route(&*service, request, peer).await) }
        });
        let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), answer));

        let served = tokio::select! {
            served = connection.as_mut() => served,
            _ = stop.changed() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };

        if let Err(error) = served {
            tracing::debug!(%peer, %error, "connection failed");
        }
    })
}

async fn route(service: &dyn Service, request: Request<Incoming>, peer: SocketAddr) -> Response<Body> {
    // A signed S3 request may name an object with such a path.
    let is_plain = !request.headers().contains_key(header::AUTHORIZATION) && request.uri().query().is_none();
    match request.uri().path() {
        "/.weft/metrics" if is_plain => {
            // If the cluster is slow, the last values are shown.
            let _ = timeout(HEALTH_TIMEOUT, service.measure()).await;
            metrics_page(service.registry())
        }
        "/.weft/health" if is_plain => match service.health().await {
            Ok(()) => text(StatusCode::OK, "ok"),
            Err(why) => text(StatusCode::SERVICE_UNAVAILABLE, why),
        },
        _ => service.answer(request, peer).await,
    }
}

/// A protocol's metrics, and those of this process's listeners.
pub fn metrics_page(own: Option<&Registry>) -> Response<Body> {
    let mut page = String::new();
    let written = own.into_iter().chain([metrics::registry()]).try_for_each(|each| encode_registry(&mut page, each));
    written.and_then(|()| encode_eof(&mut page)).expect("a string accepts all writes");

    response(StatusCode::OK, "application/openmetrics-text; version=1.0.0; charset=utf-8", page)
}

/// A response with one line of text.
pub fn text(status: StatusCode, line: impl Into<String>) -> Response<Body> {
    response(status, "text/plain; charset=utf-8", line.into() + "\n")
}

fn response(status: StatusCode, kind: &'static str, content: String) -> Response<Body> {
    let mut response = Response::new(Full::new(Bytes::from(content)).map_err(BoxError::from).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// The health of a gateway. `statfs` is never cached, so it needs the leader of the root volume's group.
pub fn check_cluster(fs: &Fs) -> BoxFuture<'_, Result<(), String>> {
    Box::pin(async move {
        let ask = async { fs.client().volume(weft_client::site::ROOT_VOLUME).await?.statfs(fs.cred()).await };
        match timeout(HEALTH_TIMEOUT, ask).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err("the cluster does not answer".into()),
        }
    })
}
