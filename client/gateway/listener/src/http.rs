//! HTTP/1 on a connection, with the health check and the metrics.

use std::convert::Infallible;
use std::error::Error as _;
use std::io;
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

use crate::listener::{Accepted, Limits};
use crate::metrics;
use crate::proxies::{self, DirectPeer};
use crate::socket::{abort, close, reset_unless_closed};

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
    /// Answers any request but those of [`Status`]. Behind a trusted proxy, `peer` is its client.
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
        text(StatusCode::NOT_FOUND, "over HTTP, this port has only /.weft/health, /.weft/live and /.weft/metrics")
    }
}

pub(crate) fn serve(accepted: Accepted, service: Arc<dyn Service>, limits: Limits) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let peer = accepted.peer;
        if let Err(error) = serve_requests(accepted, service, limits).await {
            tracing::debug!(%peer, %error, "connection failed");
        }
    })
}

async fn serve_requests(accepted: Accepted, service: Arc<dyn Service>, limits: Limits) -> io::Result<()> {
    let Accepted { mut socket, peer, mut stop } = accepted;
    reset_unless_closed(socket.tcp())?;

    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(limits.idle).title_case_headers(service.title_case_headers());
    builder.max_buf_size(MAX_BUFFER_BYTES).max_headers(MAX_HEADERS);

    let answer = service_fn(move |mut request: Request<Incoming>| {
        let client = proxies::client(limits.trusted_proxies, peer, request.headers());
        request.extensions_mut().insert(DirectPeer { address: peer });

        let service = service.clone();
        async move { Ok::<_, Infallible>(route(&*service, request, client).await) }
    });
    let mut connection = builder.serve_connection(TokioIo::new(socket), answer);

    let served = tokio::select! {
        served = &mut connection => served,
        _ = stop.changed() => {
            std::pin::Pin::new(&mut connection).graceful_shutdown();
            (&mut connection).await
        }
    };

    let socket = connection.into_parts().io.into_inner();
    match served {
        // The body of a response has failed, or was shorter than its length.
        Err(error) if error.is_user() => {
            let cause = error.source().map_or_else(|| error.to_string(), ToString::to_string);
            tracing::warn!(%peer, %cause, "a response broke off");
            abort(socket).await
        }
        served => close(socket).and(served.map_err(io::Error::other)),
    }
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
        "/.weft/live" if is_plain => text(StatusCode::OK, "ok"),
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
            Ok(Err(error)) if error.reason().rejects_credential() => {
                Err("the cluster rejects the gateway's credential: restart it with a new one".into())
            }
            _ => Err("the cluster does not answer".into()),
        }
    })
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    use rustls::pki_types::{PrivateKeyDer, ServerName};
    use rustls::{ClientConfig, RootCertStore, ServerConfig};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::Notify;
    use tokio::task::JoinHandle;
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::{Listener, Stream};

    /// Sends `#`, and fails when it is notified.
    struct Breaking(Arc<Notify>);

    #[async_trait]
    impl Status for Breaking {
        async fn health(&self) -> Result<(), String> {
            Ok(())
        }
    }

    #[async_trait]
    impl Service for Breaking {
        async fn answer(&self, _: Request<Incoming>, _: SocketAddr) -> Response<Body> {
            Response::new(breaking_body(self.0.clone()))
        }
    }

    fn breaking_body(fail: Arc<Notify>) -> Body {
        let failure = async move {
            fail.notified().await;
            Err::<Frame<Bytes>, BoxError>(io::Error::other("unreadable").into())
        };
        let frames = stream::iter([Ok(Frame::data(Bytes::from_static(b"#")))]).chain(stream::once(failure));
        Body::new(StreamBody::new(frames))
    }

    async fn start(tls: Option<Arc<ServerConfig>>, fail: Arc<Notify>) -> (TcpStream, JoinHandle<()>) {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = tcp.local_addr().unwrap();
        let listener = Listener::new("breaking", tcp, tls, Limits::default());

        let server = tokio::spawn(listener.serve_http(Arc::new(Breaking(fail)), std::future::pending::<()>()));
        (TcpStream::connect(addr).await.unwrap(), server)
    }

    /// How the connection ends if `interrupt` is called in the middle of a body.
    async fn ending(mut client: impl Stream, interrupt: impl FnOnce()) -> io::ErrorKind {
        client.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        client.flush().await.unwrap();
        while client.read_u8().await.unwrap() != b'#' {}

        interrupt();
        client.read_u8().await.unwrap_err().kind()
    }

    #[tokio::test]
    async fn a_body_that_fails_or_is_cancelled_resets_its_connection() {
        let fail = Arc::new(Notify::new());
        let (client, _server) = start(None, fail.clone()).await;
        assert_eq!(ending(client, || fail.notify_one()).await, io::ErrorKind::ConnectionReset);

        let (client, server) = start(None, fail).await;
        assert_eq!(ending(client, || server.abort()).await, io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn over_tls_a_body_that_fails_ends_in_an_invalid_record() {
        let pair = rcgen::generate_simple_self_signed(["localhost".to_string()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(pair.signing_key.serialize_der().into());
        let mut roots = RootCertStore::empty();
        roots.add(pair.cert.der().clone()).unwrap();

        let provider = weft_proto::trust::provider();
        let server = ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
        let server = server.unwrap().with_no_client_auth().with_single_cert(vec![pair.cert.der().clone()], key);
        let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let client = client.unwrap().with_root_certificates(roots).with_no_client_auth();

        let fail = Arc::new(Notify::new());
        let (tcp, _server) = start(Some(Arc::new(server.unwrap())), fail.clone()).await;
        let name = ServerName::try_from("localhost").unwrap();
        let tls = TlsConnector::from(Arc::new(client)).connect(name, tcp).await.unwrap();

        assert_eq!(ending(tls, || fail.notify_one()).await, io::ErrorKind::InvalidData);
    }
}
