//! The reverse proxy: it picks a version and a replica for each request, and sends the shadow a copy.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures::future::BoxFuture;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use tokio::time::timeout;
use weft_listener::{Body, BoxError, DirectPeer, Service, Status, metrics_page, text};

use super::body::{Answer, Budget, Payload, Share};
use super::headers::{add_forwarding, remove_hop_by_hop};
use super::health::Condition;
use super::keys::{Keys, Rejection};
use super::log::{Call, Log, Outcome};
use super::metrics::{Metrics, of};
use super::policies::Policies;
use super::pool::{Lease, Pool, Replica};
use super::route::choose;
use super::transport::{SendError, Sent};

/// Shorter than the keep-alive of common model servers, so that no request is sent on a connection that they close.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// For the requests that are held in memory. Further ones are streamed.
const BUFFER_BYTES: usize = 24 << 20;
/// For the copies that wait for the shadow. Further ones are dropped.
const SHADOW_BYTES: usize = 16 << 20;
/// What a copy counts at least, which allows 256 at once.
const MIN_COPY_BYTES: usize = 64 << 10;

pub(super) struct Proxy {
    /// The weight and the current version of each route.
    arms: RwLock<Vec<(u32, Option<Arc<Pool>>)>>,
    /// `None` without a shadow.
    shadow: Option<RwLock<Option<Arc<Pool>>>>,
    pub(super) metrics: Metrics,
    client: Client<HttpConnector, Body>,
    pub(super) keys: Keys,
    pub(super) policies: Policies,
    pub(super) log: Option<Arc<Log>>,
    request_timeout: Duration,
    is_tls: bool,
    buffers: Budget,
    copies: Budget,
}

/// The proxy on a listener.
pub(super) struct Front(pub(super) Arc<Proxy>);

/// A request on its way to a version.
struct Forward {
    head: Parts,
    payload: Payload,
    /// For the log.
    call: Option<Arc<Call>>,
    is_shadow: bool,
    /// The memory of the payload.
    _share: Share,
}

impl Proxy {
    pub(super) fn new(weights: impl Iterator<Item = u32>, settings: &super::ServeSettings, keys: Keys) -> Proxy {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);

        Proxy {
            arms: RwLock::new(weights.map(|weight| (weight, None)).collect()),
            shadow: settings.shadow.as_ref().map(|_| RwLock::default()),
            metrics: Metrics::new(),
            client: Client::builder(TokioExecutor::new()).pool_idle_timeout(POOL_IDLE_TIMEOUT).build(connector),
            policies: Policies::new(!keys.are_required || settings.log.is_some()),
            keys,
            log: None,
            request_timeout: settings.request_timeout,
            is_tls: settings.tls.is_some(),
            buffers: Budget::new(BUFFER_BYTES),
            copies: Budget::new(SHADOW_BYTES),
        }
    }

    /// The shadow comes after the routes.
    pub(super) fn set_pool(&self, arm: usize, pool: Option<Arc<Pool>>) {
        match (self.arms.write().get_mut(arm), &self.shadow) {
            (Some(route), _) => route.1 = pool,
            (None, Some(shadow)) => *shadow.write() = pool,
            (None, None) => {}
        }
    }

    pub(super) fn send(&self, replica: &Replica, request: Request<Body>) -> BoxFuture<'static, Sent> {
        if let Some(socket) = &replica.socket {
            return socket.send(request);
        }

        let response = self.client.request(request);
        Box::pin(async move {
            response.await.map_err(|error| match error.is_connect() {
                true => SendError::Connect(error.to_string()),
                false => SendError::Exchange(error.to_string()),
            })
        })
    }

    async fn answer(
        self: &Arc<Self>,
        request: Request<Incoming>,
        peer: SocketAddr,
    ) -> Result<Response<Body>, Rejection> {
        let (mut head, body) = request.into_parts();
        let mut who = None;
        if self.keys.are_required {
            who = Some(self.keys.authenticate(&mut head.headers, peer.ip()).await?);
        }

        let mut share = Share::default();
        let payload = match timeout(self.request_timeout, Payload::read(body, &self.buffers, &mut share)).await {
            Ok(Ok(payload)) => payload,
            Ok(Err(error)) => return Ok(text(StatusCode::BAD_REQUEST, format!("the request is incomplete: {error}"))),
            Err(_) => return Ok(text(StatusCode::REQUEST_TIMEOUT, "the request did not arrive in time")),
        };

        // Leased under the lock, so that the drain of a version that has just lost its route sees the request.
        let target = choose(&self.arms.read(), ticket(&head)).and_then(lease);
        if let Some((pool, _)) = &target {
            if who.is_none() && pool.needs_key() {
                who = Some(self.keys.authenticate(&mut head.headers, peer.ip()).await?);
            }
            if let Some(who) = &who {
                self.keys.authorize(who, pool).await?;
            } else {
                pool.report_anonymous_call(peer.ip());
            }
        }

        let user = who.as_ref().map(|who| who.caller.name.as_str());
        self.rewrite(&mut head, &payload, peer, user);

        let call = self.log.as_ref().and_then(|log| log.call(&head, payload.whole(), user));
        let request = Forward { head, payload, call, is_shadow: false, _share: share };
        if target.is_some() {
            self.copy_to_shadow(&request);
        }
        Ok(self.exchange(request, target).await)
    }

    fn rewrite(&self, head: &mut Parts, payload: &Payload, peer: SocketAddr, user: Option<&str>) {
        // A trusted proxy has already named its client in the headers.
        let peer = head.extensions.get::<DirectPeer>().map_or(peer, |direct| direct.address);
        let headers = &mut head.headers;
        remove_hop_by_hop(headers);
        add_forwarding(headers, peer.ip(), self.is_tls);
        if let Some(body) = payload.whole()
            && headers.remove(header::TRANSFER_ENCODING).is_some()
        {
            headers.insert(header::CONTENT_LENGTH, body.len().into());
        }

        // Callers cannot tell which version will answer, nor that a policy was lifted.
        if self.policies.expects_keys.load(Ordering::Relaxed) {
            headers.remove(header::AUTHORIZATION);
        }

        // Only the endpoint sets these.
        headers.remove("weft-shadow");
        headers.remove("weft-user");
        if let Some(user) = user.and_then(|user| HeaderValue::from_bytes(user.as_bytes()).ok()) {
            headers.insert("weft-user", user);
        }
    }

    fn copy_to_shadow(self: &Arc<Self>, original: &Forward) {
        let Some(shadow) = &self.shadow else { return };
        let mut share = Share::default();
        let body = original.payload.whole().filter(|body| self.copies.grow(&mut share, body.len().max(MIN_COPY_BYTES)));
        let Some((body, target)) = body.and_then(|body| Some((body, lease(shadow.read().as_ref()?)?))) else {
            self.metrics.shadow_dropped.inc();
            return;
        };

        let mut head = original.head.clone();
        head.headers.insert("weft-shadow", HeaderValue::from_static("1"));
        let payload = Payload::Whole(body.clone());
        let copy = Forward { head, payload, call: original.call.clone(), is_shadow: true, _share: Share::default() };

        let proxy = self.clone();
        tokio::spawn(async move {
            let mut answer = proxy.exchange(copy, Some(target)).await.into_body();
            // Read to its end for the log, unless it has none.
            let discard = async { while let Some(Ok(_)) = answer.frame().await {} };
            let _ = timeout(proxy.request_timeout, discard).await;
            drop(share);
        });
    }

    /// Forwards a request, and counts and logs its answer.
    async fn exchange(&self, mut request: Forward, target: Option<(Arc<Pool>, Lease)>) -> Response<Body> {
        let started = Instant::now();
        let version = target.as_ref().map_or(0, |(pool, _)| pool.id.number);
        let (mut response, lease) = match target {
            Some((pool, mut lease)) => (self.forward_in_time(&mut request, &pool, &mut lease).await, Some(lease)),
            None => (text(StatusCode::SERVICE_UNAVAILABLE, "no version of the model is ready"), None),
        };
        if version != 0 {
            response.headers_mut().insert("weft-model-version", version.into());
        }

        let status = response.status();
        let traffic = if request.is_shadow { &self.metrics.shadow } else { &self.metrics.callers };
        traffic.count(of(version), status.is_server_error(), started.elapsed());

        let outcome = Outcome { version, is_shadow: request.is_shadow, status: status.as_u16(), started };
        let record = self.log.as_ref().map(|log| log.record(request.call.take(), outcome));
        response.map(|body| Answer::new(body, lease, record, self.request_timeout).boxed_unsync())
    }

    async fn forward_in_time(&self, request: &mut Forward, pool: &Pool, lease: &mut Lease) -> Response<Body> {
        match timeout(self.request_timeout, self.forward(request, pool, lease)).await {
            Ok(Ok(mut response)) => {
                lease.answered();
                remove_hop_by_hop(response.headers_mut());
                *response.version_mut() = http::Version::HTTP_11;
                response.map(|body| body.map_err(BoxError::from).boxed_unsync())
            }
            Ok(Err(error)) => text(StatusCode::BAD_GATEWAY, format!("the model server did not answer: {error}")),
            Err(_) => {
                // With a streamed request, the caller may have been the slow one.
                lease.replica.activity.lock().timeouts += u32::from(request.payload.whole().is_some());
                let limit = humantime::format_duration(self.request_timeout);
                text(StatusCode::GATEWAY_TIMEOUT, format!("the model server did not answer within {limit}"))
            }
        }
    }

    /// Tries another replica only if the first cannot have failed because of this request.
    async fn forward(&self, request: &mut Forward, pool: &Pool, lease: &mut Lease) -> Sent {
        let error = match self.send(&lease.replica, request.to(lease)).await {
            Err(error) if request.payload.whole().is_some() => error,
            result => return result,
        };

        let is_blameless = matches!(error, SendError::Connect(_)) || lease.replica.activity.lock().was_stopped;
        let Some(other) = is_blameless.then(|| pool.lease(Some(lease.replica.addr))).flatten() else {
            return Err(error);
        };
        *lease = other;
        self.send(&lease.replica, request.to(lease)).await
    }
}

impl Forward {
    fn to(&mut self, lease: &Lease) -> Request<Body> {
        let mut head = self.head.clone();
        head.uri = lease.replica.uri(head.uri.path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/")));
        Request::from_parts(head, self.payload.take())
    }
}

#[async_trait]
impl Status for Front {
    async fn health(&self) -> Result<(), String> {
        let arms = self.0.arms.read();
        let is_healthy =
            arms.iter().filter_map(|(_, pool)| pool.as_ref()).any(|pool| pool.count(Condition::Healthy) > 0);
        is_healthy.then_some(()).ok_or("no server of the model passes its probes".into())
    }

    fn registry(&self) -> Option<&Registry> {
        Some(&self.0.metrics.registry)
    }
}

#[async_trait]
impl Service for Front {
    async fn answer(&self, request: Request<Incoming>, peer: SocketAddr) -> Response<Body> {
        if request.uri().path() == "/metrics" {
            return metrics_page(self.registry());
        }
        self.0.answer(request, peer).await.unwrap_or_else(|rejection| {
            let response = rejection.response();
            self.0.metrics.rejected.get_or_create(&[("status", response.status().as_u16())]).inc();
            response
        })
    }

    fn title_case_headers(&self) -> bool {
        true
    }
}

fn lease(pool: &Arc<Pool>) -> Option<(Arc<Pool>, Lease)> {
    Some((pool.clone(), pool.lease(None)?))
}

/// Uniformly distributed, and the same for all requests with one route key.
fn ticket(request: &Parts) -> u64 {
    request.headers.get("weft-route-key").map_or_else(rand::random, |key| {
        let hash = ring::digest::digest(&ring::digest::SHA256, key.as_bytes());
        hash.as_ref().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
    })
}
