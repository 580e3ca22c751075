//! The node's HTTP endpoint: `/metrics` for Prometheus, and `/healthz`, `/livez` and `/readyz` for a process supervisor.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Method, Response, StatusCode, header};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use weft_proto::link::{Accept, Link};

/// Maximum concurrent connections; further ones wait in the listen backlog.
const MAX_CONNECTIONS: usize = 64;
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum lifetime of a connection. Scrapers reconnect.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(300);

/// Provides the contents of the HTTP endpoints.
pub trait Pages: Send + Sync + 'static {
    /// The metrics, in OpenMetrics text format.
    fn metrics(&self) -> BoxFuture<'_, String>;
    /// `Ok` if the node is serving, otherwise a description of the problem.
    fn health(&self) -> Result<String, String>;
    /// `Ok` if another node may stop, otherwise the reason.
    fn readiness(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async { self.health() })
    }
}

/// Serves the endpoints until `stop` is true or its sender is dropped.
pub async fn serve(mut accept: Box<dyn Accept>, pages: Arc<dyn Pages>, mut stop: watch::Receiver<bool>) {
    let room = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut connections = JoinSet::new();
    loop {
        let permit = room.clone().acquire_owned().await.expect("the semaphore is never closed");
        let link = tokio::select! {
            biased;
            () = crate::shutdown::stopped(&mut stop) => return,
            link = accept.accept() => link,
        };
        while connections.try_join_next().is_some() {}
        match link {
            Ok(link) => {
                let pages = pages.clone();
                connections.spawn(async move {
                    let _permit = permit;
                    connection(link, pages).await;
                });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept an HTTP connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

async fn connection(link: Link, pages: Arc<dyn Pages>) {
    let answers = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let pages = pages.clone();
        async move { Ok::<_, Infallible>(answer(request.method(), request.uri().path(), &*pages).await) }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_headers(64)
        .max_buf_size(16 << 10)
        .auto_date_header(false)
        .serve_connection(TokioIo::new(link), answers);
    if let Ok(Err(error)) = tokio::time::timeout(CONNECTION_TIMEOUT, served).await {
        tracing::debug!(%error, "HTTP connection failed");
    }
}

async fn answer(method: &Method, path: &str, pages: &dyn Pages) -> Response<Full<Bytes>> {
    const TEXT: &str = "text/plain; charset=utf-8";
    let verdict = |result: Result<String, String>| match result {
        Ok(fine) => (StatusCode::OK, TEXT, fine + "\n"),
        Err(wrong) => (StatusCode::SERVICE_UNAVAILABLE, TEXT, wrong + "\n"),
    };
    let (status, kind, body) = match (method, path) {
        (&Method::GET | &Method::HEAD, "/metrics") => {
            (StatusCode::OK, "application/openmetrics-text; version=1.0.0; charset=utf-8", pages.metrics().await)
        }
        (&Method::GET | &Method::HEAD, "/healthz") => verdict(pages.health()),
        (&Method::GET | &Method::HEAD, "/livez") => verdict(Ok("ok".into())),
        (&Method::GET | &Method::HEAD, "/readyz") => verdict(pages.readiness().await),
        (&Method::GET | &Method::HEAD, _) => (
            StatusCode::NOT_FOUND,
            TEXT,
            "not found: the endpoints are /metrics, /healthz, /livez and /readyz\n".into(),
        ),
        _ => (StatusCode::METHOD_NOT_ALLOWED, TEXT, "method not allowed: use GET or HEAD\n".into()),
    };
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, http::HeaderValue::from_static(kind));
    response
}
