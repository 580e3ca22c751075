//! The gateway on a listener: authentication, routing and metrics.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::dto::GetObjectInput;
use s3s::host::{S3Host, VirtualHost};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::validation::NameValidation;
use s3s::{Body, HttpResponse, S3Error, S3Request, S3Result, s3_error};
use tokio::net::TcpListener;
use weft_client::Identities;
use weft_client::fs::Fs;
use weft_listener::{Limits, Listener, Service, Status};
use weft_oidc::jobs::JobVerifier;

use crate::api::Api;
use crate::body::Progress;
use crate::error::{custom, of_valid_key};
use crate::repair::{self, Again, Repair, Verified};
use crate::{Options, body, bucket, checks, cors, form, patience, sts, xml};

/// For each piece of a request's body.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

struct Server {
    service: S3Service,
    own: Fs,
    identities: Arc<Identities>,
    jobs: Option<Arc<JobVerifier>>,
    buckets: String,
    domain: Option<String>,
    requests: Family<[(&'static str, String); 2], Counter>,
    latency: Family<[(&'static str, String); 1], Histogram>,
    registry: Registry,
}

/// Lets the authentication step name the operation for the metrics.
#[derive(Clone, Default)]
struct Operation(Arc<std::sync::OnceLock<String>>);

impl Operation {
    fn set(&self, name: &str) {
        self.0.get_or_init(|| name.into());
    }

    fn name(&self) -> String {
        self.0.get().map_or("Unknown", String::as_str).into()
    }
}

pub(crate) async fn run(
    listener: TcpListener,
    api: Api,
    identities: Arc<Identities>,
    options: &Options,
    limits: Limits,
    jobs: Option<Arc<JobVerifier>>,
    stop: impl Future<Output = ()>,
) {
    let listener = Listener::new("s3", listener, options.tls.clone(), limits);
    listener.serve_http(Arc::new(Server::new(api, identities, jobs, options)), stop).await;
}

impl Server {
    fn new(api: Api, identities: Arc<Identities>, jobs: Option<Arc<JobVerifier>>, options: &Options) -> Server {
        let own = api.own.clone();
        let mut config = S3Config::default();
        config.xml_max_body_size = checks::MAX_XML_BYTES;
        config.post_object_max_file_size = 0;

        let mut builder = S3ServiceBuilder::new(api);
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_auth(Gate(identities.clone()));
        builder.set_access(Gate(identities.clone()));
        builder.set_route(Repair);
        builder.set_validation(Names(None));
        builder.set_host(Names(options.domain.clone()));

        let requests = Family::default();
        let mut registry = Registry::with_prefix("weft_s3");
        let latency: Family<_, Histogram> =
            Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.0005, 2.0, 18)));
        registry.register("requests", "Requests, by operation and status", requests.clone());
        registry.register("request_duration_seconds", "Time until the response's headers", latency.clone());

        let Options { buckets, domain, .. } = options.clone();
        Server { service: builder.build(), own, identities, jobs, buckets, domain, requests, latency, registry }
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
    async fn answer(&self, request: Request<Incoming>, peer: SocketAddr) -> Response<weft_listener::Body> {
        let started = Instant::now();
        let operation = Operation::default();
        let progress = Progress::default();
        let (mut parts, incoming) = request.into_parts();
        parts.extensions.insert(operation.clone());
        parts.extensions.insert(progress.clone());
        parts.extensions.insert(peer.ip());
        let (body, unread) = body::guard(incoming.into(), progress.clone());

        let cors = self.cors(&parts).await;
        let response = match parts.method == Method::OPTIONS {
            true => preflight(&parts, &operation, cors.is_some()),
            false => self.route(parts, body, &operation).await,
        };
        let response = match progress.has_stalled() {
            true => Err(s3_error!(RequestTimeout, "the body stalled for {} s", IDLE_TIMEOUT.as_secs())),
            false => response,
        };

        let mut response = response.unwrap_or_else(error_response);
        amend(&mut response, &operation.name());
        response.headers_mut().extend(cors.unwrap_or_default());
        unread.discard(&mut response).await;

        let operation = ("operation", operation.name());
        self.latency.get_or_create(std::array::from_ref(&operation)).observe(started.elapsed().as_secs_f64());
        self.requests.get_or_create(&[operation, ("status", response.status().as_str().into())]).inc();
        response.map(BodyExt::boxed_unsync)
    }
}

impl Server {
    async fn route(&self, mut parts: Parts, body: Body, operation: &Operation) -> S3Result<HttpResponse> {
        if let Some(jobs) = &self.jobs
            && sts::is_request(&parts)
        {
            operation.set(sts::ACTION);
            let gateway = self.own.client().on_behalf_of("s3", "", parts.extensions.get().copied());
            return Ok(Box::pin(sts::answer(jobs, &gateway, &parts, body)).await);
        }
        if form::is_form(&parts)
            && let Some((bucket, false)) = checks::bucket_of(&parts.uri, &parts.headers, self.domain.as_deref())
        {
            operation.set("PostObject");
            return Box::pin(form::upload(&self.identities, &self.buckets, &bucket, &parts, body)).await;
        }

        checks::before_signature(&parts.method, &parts.uri, &parts.headers)?;
        if repair::is_presigned_v2(&parts.uri) {
            // As headers, they are covered by the signature.
            repair::add_query_headers(&parts.uri, &mut parts.headers);
            repair::add_session_token(&parts.uri, &mut parts.headers);
        } else if let Some(date) = checks::amz_date(&parts.headers) {
            parts.headers.insert("x-amz-date", date);
        }

        let pending = call(self.service.clone(), Request::from_parts(parts, body));
        Ok(patience::wait(pending, || operation.name()).await)
    }

    /// The headers that let a page read the response. A preflight request has no key, so the gateway reads the rules.
    async fn cors(&self, parts: &Parts) -> Option<HeaderMap> {
        let ask = cors::Ask::of(&parts.method, &parts.headers)?;
        let (bucket, _) = checks::bucket_of(&parts.uri, &parts.headers, self.domain.as_deref())?;
        ask.grant(&cors::read(&self.own, &format!("{}/{bucket}", self.buckets)).await.ok()?)
    }
}

fn call(service: S3Service, request: Request<Body>) -> BoxFuture<'static, HttpResponse> {
    Box::pin(async move {
        let mut next = request;
        loop {
            let Ok(mut response) = service.call(next).await else { return error_response(s3_error!(InternalError)) };
            match response.extensions_mut().remove().and_then(Again::take) {
                Some(repaired) => next = repaired,
                None => return response,
            }
        }
    })
}

/// It does not tell whether the bucket exists.
fn preflight(parts: &Parts, operation: &Operation, is_granted: bool) -> S3Result<HttpResponse> {
    operation.set("Preflight");
    if is_granted {
        return Ok(HttpResponse::new(Body::empty()));
    }
    Err(match cors::Ask::of(&parts.method, &parts.headers) {
        Some(_) => {
            custom(StatusCode::FORBIDDEN, "AccessForbidden", "no CORS rule of the bucket allows this request".into())
        }
        None => custom(
            StatusCode::BAD_REQUEST,
            "BadRequest",
            "OPTIONS needs Origin and Access-Control-Request-Method".into(),
        ),
    })
}

fn error_response(error: S3Error) -> HttpResponse {
    error.to_http_response().unwrap_or_else(|_| text(StatusCode::INTERNAL_SERVER_ERROR, "internal error".into()))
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
    } else if operation == "HeadObject"
        && response.status().is_success()
        && response.headers().contains_key(header::CONTENT_RANGE)
    {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    } else if let Some(xml) = response.body().bytes().filter(|_| response.status().as_u16() >= 400) {
        let xml = String::from_utf8_lossy(&xml).replace("</Error>", &format!("<RequestId>{id}</RequestId></Error>"));
        *response.body_mut() = xml.into();
    }

    let is_error = response.status().as_u16() >= 400;
    if (is_error || operation != "GetObject")
        && let Some(body) = response.body().bytes().filter(|body| !body.is_empty())
    {
        let is_listing = operation.starts_with("ListObject") || operation == "ListMultipartUploads";
        *response.body_mut() = xml::legible(&body, is_listing && !is_error).into();
    }

    // Whether a response has the headers of CORS depends on it, which a browser's cache must know.
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Origin"));
    response
        .headers_mut()
        .extend(id.try_into().ok().map(|id| (header::HeaderName::from_static("x-amz-request-id"), id)));
}

/// Verifies keys, and attaches the [`weft_client::Caller`] to a request.
struct Gate(Arc<Identities>);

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
        cx.extensions_mut().get::<Operation>().inspect(|operation| operation.set(&name));

        let verified = cx.extensions_mut().get::<Verified>().map(|verified| verified.0.clone());
        let key = verified.or(cx.credentials().map(|credentials| credentials.access_key.clone()));
        let key = key.ok_or_else(|| s3_error!(AccessDenied, "requests must be signed"))?;

        checks::before_operation(&name, cx.uri(), cx.headers())?;
        let address = cx.extensions_mut().get::<IpAddr>().copied();
        let caller = of_valid_key(self.0.caller_via(&key, "s3", address).await)?;
        cx.extensions_mut().insert(caller);
        Ok(())
    }

    /// `s3s` would refuse values that are not ASCII, so [`repair::overrides`] applies them.
    async fn get_object(&self, request: &mut S3Request<GetObjectInput>) -> S3Result<()> {
        let input = &mut request.input;
        input.response_cache_control = None;
        input.response_content_disposition = None;
        input.response_content_encoding = None;
        input.response_content_language = None;
        input.response_content_type = None;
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
