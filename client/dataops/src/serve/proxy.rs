//! The reverse proxy: it picks an arm for each request, and streams both bodies.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, header};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::RwLock;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::metrics::{Metrics, of};
use super::route::choose;
use super::server::Endpoint;

/// Further connections wait in the listen backlog.
const MAX_CONNECTIONS: usize = 1024;
/// Also closes idle connections.
const HEADER_TIMEOUT: Duration = Duration::from_secs(75);
/// Shorter than the keep-alive of common model servers, so that no request is sent on a connection that they close.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type Body = BoxBody<Bytes, hyper::Error>;

pub(super) struct Proxy {
    /// The weight and the current server of each route.
    pub(super) arms: RwLock<Vec<(u32, Option<Arc<Endpoint>>)>>,
    pub(super) metrics: Metrics,
    pub(super) client: Client<HttpConnector, Body>,
}

impl Proxy {
    pub(super) fn new(weights: impl Iterator<Item = u32>) -> Proxy {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new()).pool_idle_timeout(POOL_IDLE_TIMEOUT).build(connector);
        Proxy { arms: RwLock::new(weights.map(|weight| (weight, None)).collect()), metrics: Metrics::new(), client }
    }

    /// Serves until `stop` changes, and then until the requests in flight are answered.
    pub(super) fn run(self: Arc<Self>, listener: TcpListener, mut stop: watch::Receiver<()>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (room, mut connections) = (Arc::new(Semaphore::new(MAX_CONNECTIONS)), JoinSet::new());
            loop {
                let accept = async { (room.clone().acquire_owned().await, listener.accept().await) };
                let (permit, accepted) = tokio::select! {
                    _ = stop.changed() => break,
                    next = accept => next,
                };
                while connections.try_join_next().is_some() {}
                match accepted {
                    Ok((stream, _)) => {
                        let connection = self.clone().connection(stream, stop.clone());
                        connections.spawn(async move { (connection.await, drop(permit)) });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept a connection");
                        tokio::time::sleep(Duration::from_millis(50)).await;
                    }
                }
            }
            drop(listener);
            connections.join_all().await;
        })
    }

    async fn connection(self: Arc<Self>, stream: TcpStream, mut stop: watch::Receiver<()>) {
        // Without this, responses are only slower.
        let _ = stream.set_nodelay(true);
        let service = service_fn(move |request| {
            let proxy = self.clone();
            async move { Ok::<_, Infallible>(proxy.answer(request).await) }
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).title_case_headers(true);
        let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
        let served = tokio::select! {
            served = connection.as_mut() => served,
            _ = stop.changed() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = served {
            tracing::debug!(%error, "connection failed");
        }
    }

    async fn answer(&self, request: Request<Incoming>) -> Response<Body> {
        if request.uri().path() == "/metrics" {
            return text(
                StatusCode::OK,
                "application/openmetrics-text; version=1.0.0; charset=utf-8",
                self.metrics.text(),
            );
        }
        let ticket = request.headers().get("weft-route-key").map_or_else(rand::random, |key| {
            let hash = ring::digest::digest(&ring::digest::SHA256, key.as_bytes());
            hash.as_ref().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
        });
        let (endpoint, started) = (choose(&self.arms.read(), ticket).cloned(), Instant::now());
        let version = endpoint.as_ref().map_or(0, |endpoint| endpoint.version);
        let mut response = match endpoint {
            Some(endpoint) => self.forward(endpoint, request).await,
            None => failure(StatusCode::SERVICE_UNAVAILABLE, "no version of the model is ready".into()),
        };
        if version != 0 {
            response.headers_mut().insert("weft-model-version", version.into());
        }
        let Metrics { requests, errors, latency, .. } = &self.metrics;
        requests.get_or_create(&of(version)).inc();
        errors.get_or_create(&of(version)).inc_by(response.status().is_server_error().into());
        latency.get_or_create(&of(version)).observe(started.elapsed().as_secs_f64());
        response
    }

    async fn forward(&self, endpoint: Arc<Endpoint>, mut request: Request<Incoming>) -> Response<Body> {
        let Some(uri) = request.uri().path_and_query().and_then(|path| endpoint.uri(path.as_str())) else {
            return failure(StatusCode::BAD_REQUEST, "the request has no path".into());
        };
        *request.uri_mut() = uri;
        remove_hop_by_hop(request.headers_mut());
        match self.client.request(request.map(BodyExt::boxed)).await {
            Ok(mut response) => {
                remove_hop_by_hop(response.headers_mut());
                *response.version_mut() = http::Version::HTTP_11;
                // The body holds the endpoint, so that a drain waits for its last byte.
                response.map(|body| {
                    let hold = move |frame| {
                        let _ = &endpoint;
                        frame
                    };
                    body.map_frame(hold).boxed()
                })
            }
            Err(error) => failure(StatusCode::BAD_GATEWAY, format!("the model server did not answer: {error}")),
        }
    }
}

impl Endpoint {
    pub(super) fn uri(&self, path: &str) -> Option<Uri> {
        Uri::builder().scheme("http").authority(self.addr.to_string()).path_and_query(path).build().ok()
    }
}

/// Removes the headers that describe one connection (RFC 9110, section 7.6.1). hyper handles `Transfer-Encoding`.
fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let listed = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let listed: Vec<String> = listed.flat_map(|value| value.split(',')).map(|name| name.trim().to_string()).collect();
    let always = ["connection", "expect", "keep-alive", "proxy-connection", "te", "upgrade"];
    for name in listed.iter().map(String::as_str).chain(always) {
        headers.remove(name);
    }
}

pub(super) fn body(text: String) -> Body {
    Full::new(Bytes::from(text)).map_err(|never| match never {}).boxed()
}

fn failure(status: StatusCode, why: String) -> Response<Body> {
    text(status, "text/plain; charset=utf-8", why + "\n")
}

fn text(status: StatusCode, kind: &'static str, content: String) -> Response<Body> {
    let mut response = Response::new(body(content));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
