//! The gateway on a listener: authentication and metrics.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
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
use tokio::net::TcpListener;
use weft_client::Identities;
use weft_client::fs::Fs;
use weft_listener::{Limits, Listener, Service, Status};

use crate::api::Api;
use crate::error::OrS3;
use crate::{Options, body, bucket, checks};

/// For a request's headers, and each piece of a request's body.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

struct Server {
    service: S3Service,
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
    let mut limits = Limits::default();
    limits.idle = IDLE_TIMEOUT;

    let listener = Listener::new("s3", listener, options.tls.clone(), limits);
    listener.serve_http(Arc::new(Server::new(api, identities, options)), stop).await;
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
        Server { service: builder.build(), own, requests, latency, registry }
    }
}

#[async_trait::async_trait]
impl Status for Server {
    async fn health(&self) -> Result<(), String> {
        weft_listener::check_cluster(&self.own).await
    }

    fn registry(&self) -> Option<&Registry> {
        Some(&self.registry)
    }
}

#[async_trait::async_trait]
impl Service for Server {
    async fn answer(&self, request: Request<Incoming>, _: SocketAddr) -> Response<weft_listener::Body> {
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
        response.map(BodyExt::boxed_unsync)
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
