//! Connections, limits, authentication, metrics and the health check.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use http::{HeaderValue, Request, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::host::{S3Host, VirtualHost};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::validation::NameValidation;
use s3s::{Body, HttpResponse, S3Result, s3_error};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use weft_client::Identities;
use weft_client::fs::Fs;

use crate::api::Api;
use crate::error::OrS3;
use crate::{Options, body, bucket, checks};

/// Further connections wait in the listen backlog.
const MAX_CONNECTIONS: usize = 1024;
/// For a TLS handshake, a request's headers, and each piece of a request's body.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The read buffer, which also bounds a request's headers.
const MAX_BUFFER_BYTES: usize = 256 << 10;
const MAX_HEADERS: usize = 200;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);

struct Server {
    service: S3Service,
    tls: Option<TlsAcceptor>,
    own: Fs,
    requests: Family<[(&'static str, String); 2], Counter>,
    latency: Family<[(&'static str, String); 1], Histogram>,
    registry: Registry,
}

/// Lets the authentication step name the operation for the metrics.
#[derive(Clone, Default)]
struct Operation(Arc<std::sync::OnceLock<String>>);

pub(crate) async fn run(
    listener: TcpListener,
    api: Api,
    identities: Arc<Identities>,
    options: &Options,
    stop: impl Future<Output = ()>,
) {
    let server = Arc::new(Server::new(api, identities, options));
    let (room, mut connections) = (Arc::new(Semaphore::new(MAX_CONNECTIONS)), JoinSet::new());
    let ((stopping, stopped), mut stop) = (watch::channel(()), std::pin::pin!(stop));
    loop {
        let (permit, accepted) = tokio::select! {
            () = &mut stop => break,
            next = async { (room.clone().acquire_owned().await, listener.accept().await) } => next,
        };
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, _)) => {
                let connection = server.clone().accept(stream, stopped.clone());
                connections.spawn(async move { (connection.await, drop(permit)) });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    drop((listener, stopping));
    if timeout(DRAIN_TIMEOUT, async { while connections.join_next().await.is_some() {} }).await.is_err() {
        tracing::warn!(connections = connections.len(), "stopping with requests in flight");
    }
}

impl Server {
    fn new(api: Api, identities: Arc<Identities>, options: &Options) -> Server {
        let (own, mut config) = (api.own.clone(), S3Config::default());
        (config.xml_max_body_size, config.post_object_max_file_size) = (checks::MAX_XML_BYTES, 0);
        let mut builder = S3ServiceBuilder::new(api);
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_auth(Gate(identities.clone()));
        builder.set_access(Gate(identities));
        builder.set_validation(Names(None));
        builder.set_host(Names(options.domain.clone()));
        let (requests, mut registry) = (Family::default(), Registry::with_prefix("weft_s3"));
        let latency: Family<_, Histogram> =
            Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.0005, 2.0, 18)));
        registry.register("requests", "Requests, by operation and status", requests.clone());
        registry.register("request_duration_seconds", "Time until the response's headers", latency.clone());
        Server {
            service: builder.build(),
            tls: options.tls.clone().map(TlsAcceptor::from),
            own,
            requests,
            latency,
            registry,
        }
    }

    fn accept(self: Arc<Self>, stream: TcpStream, stop: watch::Receiver<()>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // A client that stops reading or vanishes must not hold its connection, and its open file, for ever.
            let user_timeout = rustix::net::sockopt::set_tcp_user_timeout(&stream, IDLE_TIMEOUT.as_millis() as u32);
            if let Err(error) = stream.set_nodelay(true).and(user_timeout.map_err(Into::into)) {
                return tracing::debug!(%error, "failed to set up a connection");
            }
            match self.tls.clone() {
                None => self.converse(stream, stop).await,
                Some(tls) => match timeout(IDLE_TIMEOUT, tls.accept(stream)).await {
                    Ok(Ok(stream)) => self.converse(stream, stop).await,
                    failed => tracing::debug!(error = ?failed.map(|failed| failed.err()), "TLS handshake failed"),
                },
            }
        })
    }

    async fn converse(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send,
        mut stop: watch::Receiver<()>,
    ) {
        let service = service_fn(move |request| {
            let server = self.clone();
            async move { Ok::<_, Infallible>(server.answer(request).await) }
        });
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(MAX_BUFFER_BYTES)
            .max_headers(MAX_HEADERS);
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

    async fn answer(&self, request: Request<Incoming>) -> HttpResponse {
        match request.uri().path() {
            _ if request.headers().contains_key(header::AUTHORIZATION) || request.uri().query().is_some() => {}
            "/.weft/metrics" => return self.metrics(),
            "/.weft/health" => return self.health().await,
            _ => {}
        }
        let (started, operation) = (Instant::now(), Operation::default());
        let (mut parts, incoming) = request.into_parts();
        parts.extensions.insert(operation.clone());
        let (body, unread) = body::guard(incoming, &mut parts.extensions);
        let response = match checks::before_signature(&parts.method, &parts.uri, &parts.headers) {
            Ok(()) => {
                if let Some(date) = checks::amz_date(&parts.headers) {
                    parts.headers.insert("x-amz-date", date);
                }
                self.service.call(Request::from_parts(parts, body)).await.ok()
            }
            Err(error) => error.to_http_response().ok(),
        };
        let mut response = response.unwrap_or_else(|| text(StatusCode::INTERNAL_SERVER_ERROR, "internal error".into()));
        let operation = ("operation", operation.0.get().map_or("Unknown", String::as_str).to_string());
        amend(&mut response, &operation.1);
        unread.discard(&mut response).await;
        self.latency.get_or_create(std::array::from_ref(&operation)).observe(started.elapsed().as_secs_f64());
        self.requests.get_or_create(&[operation, ("status", response.status().as_str().into())]).inc();
        response
    }

    fn metrics(&self) -> HttpResponse {
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &self.registry).expect("a string accepts all writes");
        let mut response = text(StatusCode::OK, page);
        let kind = HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");
        response.headers_mut().insert(header::CONTENT_TYPE, kind);
        response
    }

    /// `statfs` is never cached, so it needs the leader of the root volume's group.
    async fn health(&self) -> HttpResponse {
        let ask =
            async { self.own.client().volume(weft_client::site::ROOT_VOLUME).await?.statfs(self.own.cred()).await };
        match timeout(HEALTH_TIMEOUT, ask).await {
            Ok(Ok(_)) => text(StatusCode::OK, "ok\n".into()),
            _ => text(StatusCode::SERVICE_UNAVAILABLE, "the cluster does not answer\n".into()),
        }
    }
}

fn text(status: StatusCode, content: String) -> HttpResponse {
    let mut response = HttpResponse::new(content.into());
    *response.status_mut() = status;
    response
}

/// Adds a request id, and corrects the responses in which `s3s` differs from S3.
fn amend(response: &mut HttpResponse, operation: &str) {
    let id = format!("{:016X}", rand::random::<u64>());
    if response.status() == StatusCode::NOT_MODIFIED {
        *response.body_mut() = Body::empty();
    } else if let Some(xml) = response.body().bytes().filter(|_| response.status().as_u16() >= 400) {
        let xml = String::from_utf8_lossy(&xml).replace("</Error>", &format!("<RequestId>{id}</RequestId></Error>"));
        *response.body_mut() = xml.into();
    } else if let Some(xml) = response.body().bytes().filter(|_| operation == "GetObjectAttributes") {
        let xml = String::from_utf8_lossy(&xml).replace("<ETag>\"", "<ETag>").replace("\"</ETag>", "</ETag>");
        *response.body_mut() = xml.into();
    }
    response
        .headers_mut()
        .extend(id.try_into().ok().map(|id| (header::HeaderName::from_static("x-amz-request-id"), id)));
}

/// Verifies keys, and attaches the [`weft_client::Caller`] to a request.
struct Gate(Arc<Identities>);

fn of_valid_key<T>(result: weft_client::Result<T>) -> S3Result<T> {
    result.found()?.ok_or_else(|| s3_error!(InvalidAccessKeyId, "no such access key: `weft key create` makes one"))
}

#[async_trait::async_trait]
impl S3Auth for Gate {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        Ok(of_valid_key(self.0.secret(access_key).await)?.into())
    }
}

#[async_trait::async_trait]
impl S3Access for Gate {
    async fn check(&self, cx: &mut S3AccessContext<'_>) -> S3Result<()> {
        let name = cx.s3_op().name().to_string();
        cx.extensions_mut().get::<Operation>().map(|operation| operation.0.set(name.clone()));
        let key =
            cx.credentials().ok_or_else(|| s3_error!(AccessDenied, "requests must be signed"))?.access_key.clone();
        checks::before_operation(&name, cx.uri(), cx.headers())?;
        let caller = of_valid_key(self.0.caller(&key).await)?;
        cx.extensions_mut().insert(caller);
        Ok(())
    }
}

/// Any directory that is not hidden is a bucket. Holds the domain of virtual hosts.
struct Names(Option<String>);

impl NameValidation for Names {
    fn validate_bucket_name(&self, name: &str) -> bool {
        bucket::is_name(name)
    }
}

impl S3Host for Names {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(match self.0.as_ref().and_then(|domain| checks::bucket_of_host(host, domain)) {
            Some(bucket) => VirtualHost::new(host).with_bucket(bucket),
            None => VirtualHost::new(host),
        })
    }
}
