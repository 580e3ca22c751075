//! The auth middleware in front of every RPC: authorises the caller and limits its concurrent requests. The service
//! then decides what a user may do within a call, based on the credentials that [`admit`] leaves in it. The service's
//! denials are audited here on the way out, once, on the node that the user called.

use std::borrow::Cow;
use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::Either;
use http::uri::PathAndQuery;
use http_body_util::Limited;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Request, Status};
use weft_core::access::door::{Need, need};
use weft_core::access::group_gids;
use weft_core::entry::Cred;
use weft_core::ids::{PrincipalId, TenantId};
use weft_core::limits::MAX_CHUNK;
use weft_core::refusal::{Reason, Refusal};
use weft_proto::trust::{Name, Peer, Permit, Permits, UserName, Who};
use weft_proto::{pb, status};

use super::connection::Connection;
use super::known_users::Standing;
use super::{Audit, KeyStore};
pub use crate::deprecated::trust_auth::*;
use crate::governance::Resource;
use crate::map::SharedMap;

/// Maximum concurrent requests of one user, over all of its connections to this node.
const MAX_USER_REQUESTS: usize = 4096;
/// Maximum concurrent requests from unauthenticated peers, and the maximum size of each. They may only join.
const MAX_UNAUTHENTICATED_REQUESTS: usize = 16;
const MAX_UNAUTHENTICATED_BYTES: usize = 16 << 10;
/// The retry delay for a caller that is over its limit.
const RETRY_AFTER_MS: u32 = 100;
/// The reply to users while a node that just started has not received the revocation list yet.
const NOT_READY: Refusal = Refusal::Busy { retry_after_ms: 200 };
/// How long after its start a node answers so. A node that is cut off must then send its users to the others.
const START_GRACE: Duration = Duration::from_secs(3);
/// The RPCs served even then: they report status and expose no user data.
const STATUS_RPCS: [&str; 4] =
    ["/weft.v1.Cluster/GetMap", "/weft.v1.Site/Map", "/weft.v1.Site/NodeStatus", "/weft.v1.Site/Whoami"];

/// Wraps a gRPC server in the auth middleware.
#[derive(Clone)]
pub struct AuthLayer(Arc<Authorizer>);

struct Authorizer {
    key_store: Option<Arc<KeyStore>>,
    map: SharedMap,
    audit: Audit,
    users: Permits<PrincipalId>,
    unauthenticated: Permits<PrincipalId>,
    started: Instant,
}

impl AuthLayer {
    /// Without a key store the cluster is plaintext, and every call is allowed.
    pub fn new(key_store: Option<Arc<KeyStore>>, map: SharedMap, audit: Audit) -> AuthLayer {
        let users = Permits::new(usize::MAX, MAX_USER_REQUESTS);
        let unauthenticated = Permits::new(MAX_UNAUTHENTICATED_REQUESTS, MAX_UNAUTHENTICATED_REQUESTS);
        AuthLayer(Arc::new(Authorizer { key_store, map, audit, users, unauthenticated, started: Instant::now() }))
    }
}

impl Authorizer {
    /// The reply to a user whose standing this node cannot learn.
    fn not_ready(&self) -> Refusal {
        if self.started.elapsed() < START_GRACE {
            return NOT_READY;
        }
        Refusal::NotServed { what: "users: it has no contact with its cluster".into() }
    }

    /// Whether the peer may make this call.
    fn authorize(&self, who: &Who, path: &str) -> Result<(), Refusal> {
        let Some(key_store) = &self.key_store else { return Ok(()) };
        let needed = need(path);
        let no = |why: String| Err(Refusal::NotTrusted { why });
        let call = path.rsplit('.').next().unwrap_or(path);
        match who {
            _ if needed == Need::Nothing => Ok(()),
            Who::Plain => no("this cluster does not accept plaintext connections".into()),
            Who::Nobody(why) => Err((&**why).into()),
            Who::Known(name) => match &**name {
                Name::Node(node) => {
                    let map = self.map.get();
                    let known = map.node(node.replica.node);
                    match known {
                        _ if map.version == 0 => Ok(()),
                        Some(known) if known.incarnation == node.replica.incarnation => Ok(()),
                        Some(_) => no(format!("node {} has been replaced by a newer incarnation", node.replica.node)),
                        None => {
                            no(format!("node {} is not, or no longer, a member of this cluster", node.replica.node))
                        }
                    }
                }
                Name::User(user) if key_store.trust.is_revoked(user.principal.id) => {
                    let detail = format!("the credential of user {} was revoked", user.principal.name);
                    Err(Refusal::new(Reason::UserRevoked, detail))
                }
                Name::User(_) if !STATUS_RPCS.contains(&path) && key_store.news().version == 0 => Err(self.not_ready()),
                Name::User(user) if key_store.users.standing(name) == Standing::Unknown => {
                    let detail = format!(
                        "the cluster has no record of this credential of user {}, as after a restore from an older \
                         copy: ask an administrator for a new one",
                        user.principal.name
                    );
                    Err(Refusal::new(Reason::CredentialUnknown, detail))
                }
                Name::User(user) => match needed {
                    Need::Nothing | Need::User => Ok(()),
                    Need::TenantAdmin if user.principal.is_admin() => Ok(()),
                    Need::Admin if user.principal.is_cluster_admin() => Ok(()),
                    Need::Admin if user.principal.is_admin() => {
                        let user_name = name.short();
                        let tenant = user.principal.tenant;
                        no(format!(
                            "{call} needs a cluster administrator, but {user_name} administers only tenant {tenant}"
                        ))
                    }
                    Need::TenantAdmin | Need::Admin => {
                        no(format!("{call} needs the role admin, which {} does not have", name.short()))
                    }
                    Need::Node => {
                        // Released clients look for these words.
                        let detail = format!("{call} may be called only by nodes, and {} is not a node", name.short());
                        Err(Refusal::new(Reason::NodesOnly, detail))
                    }
                },
            },
        }
    }

    /// The key store, if the peer is a user that it lists neither as known nor as revoked or unknown.
    fn key_store_if_unsure(&self, who: &Who) -> Option<&Arc<KeyStore>> {
        let Who::Known(name) = who else { return None };
        let user = who.user()?.principal.id;
        let key_store = self.key_store.as_ref()?;
        (key_store.users.standing(name) == Standing::Unsure && !key_store.trust.is_revoked(user)).then_some(key_store)
    }

    /// Replaces the sender of a request with its present self, and returns it.
    fn update_peer(&self, request: &mut http::Request<Body>) -> Peer {
        let mut peer = request.extensions().get::<Peer>().cloned().unwrap_or_default();
        if let Some(who) = self.changed(&peer.who) {
            peer.who = who;
            request.extensions_mut().insert(peer.clone());
        }
        peer
    }

    /// The sender with its present groups and roles, if they are not those of its certificate.
    fn changed(&self, who: &Who) -> Option<Who> {
        let user = who.user()?;
        let rules = self.key_store.as_ref()?.rules.get();
        let Cow::Owned(principal) = rules.current(&user.principal) else { return None };
        Some(Who::Known(Arc::new(Name::User(UserName { site: user.site, principal }))))
    }

    /// The sender with the gids of its groups, if that changes it. Call it after `authorize`, which compares the user
    /// with its record.
    fn with_group_gids(&self, who: &Who) -> Option<Who> {
        let user = who.user()?;
        let rules = &self.key_store.as_ref()?.rules;
        let principal = group_gids::resolve(&rules.get(), &rules.reserved(), &user.principal)?;
        Some(Who::Known(Arc::new(Name::User(UserName { site: user.site, principal }))))
    }

    /// The terms on which a user's put is queued, if the cluster has tenants.
    fn upload(&self, who: &Who, request: &http::Request<Body>) -> Option<(Arc<KeyStore>, TenantId, Resource)> {
        let key_store = self.key_store.as_ref().filter(|_| request.uri().path() == "/weft.v1.Chunk/Put")?;
        key_store.rules.get().tenants.first()?;
        let said = request.headers().get(http::header::CONTENT_LENGTH).and_then(|len| len.to_str().ok()?.parse().ok());
        let bytes = said.unwrap_or(u64::MAX).min(MAX_CHUNK.into());
        Some((key_store.clone(), who.user()?.principal.tenant, Resource::data(bytes, &self.map.index())))
    }

    /// Takes a concurrency permit for a request. Nodes are not limited.
    fn place(&self, who: &Who) -> Result<Option<Permit<PrincipalId>>, Refusal> {
        let place = match who {
            Who::Plain => return Ok(None),
            Who::Nobody(_) => self.unauthenticated.take(PrincipalId(0)),
            Who::Known(name) => match &**name {
                Name::Node(_) => return Ok(None),
                Name::User(user) => self.users.take(user.principal.id),
            },
        };
        place.map(Some).ok_or(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS })
    }

    /// Audits a denial by the service.
    fn audit_denial(&self, peer: &Peer, path: Option<&PathAndQuery>, headers: &http::HeaderMap) {
        // Decode only the status codes of denials (`weft_proto::status`).
        let denied = matches!(headers.get("grpc-status").map(http::HeaderValue::as_bytes), Some(b"7" | b"16"));
        if let Some(status) = denied.then(|| Status::from_header_map(headers)).flatten() {
            let path = path.map_or("", PathAndQuery::path);
            self.audit.denied(&peer.who, peer.from, path, &status::from_status(&status));
        }
    }
}

impl<S> tower::Layer<S> for AuthLayer {
    type Service = AuthService<S>;
    fn layer(&self, inner: S) -> AuthService<S> {
        AuthService { authorizer: self.0.clone(), inner }
    }
}

/// The auth middleware.
#[derive(Clone)]
pub struct AuthService<S> {
    authorizer: Arc<Authorizer>,
    inner: S,
}

type Watched<T, E> = Pin<Box<dyn Future<Output = Result<T, E>> + Send>>;

impl<S, Out> tower::Service<http::Request<Body>> for AuthService<S>
where
    S: tower::Service<http::Request<Body>, Response = http::Response<Out>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    Out: Default + Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Watched<S::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if let Some(peer) = request.extensions().get::<Connection>().map(|connection| connection.peer.clone()) {
            request.extensions_mut().insert(peer);
        }

        let peer = self.authorizer.update_peer(&mut request);
        let Some(key_store) = self.authorizer.key_store_if_unsure(&peer.who).cloned() else {
            return self.serve(peer, request);
        };

        // The user may have been added since the last heartbeat.
        let next = self.clone();
        let mut service = std::mem::replace(self, next);
        Either::Right(Box::pin(async move {
            let is_refreshed = key_store.users.refresh().await;
            let peer = service.authorizer.update_peer(&mut request);
            match &peer.who {
                _ if service.authorizer.key_store_if_unsure(&peer.who).is_none() => {}
                Who::Known(name) if is_refreshed => key_store.users.note_unknown(name),
                _ if STATUS_RPCS.contains(&request.uri().path()) => {}
                _ => return Ok(status::to_status(&service.authorizer.not_ready()).into_http()),
            }
            service.serve(peer, request).await
        }))
    }
}

impl<S> AuthService<S> {
    /// Authorises a request and passes it on.
    fn serve<Out>(
        &mut self,
        peer: Peer,
        mut request: http::Request<Body>,
    ) -> Either<S::Future, Watched<S::Response, S::Error>>
    where
        S: tower::Service<http::Request<Body>, Response = http::Response<Out>> + Clone + Send + 'static,
        S::Future: Send + 'static,
        S::Error: Send + 'static,
        Out: Default + Send + 'static,
    {
        let let_in = self.authorizer.authorize(&peer.who, request.uri().path());
        let let_in = let_in.and_then(|()| self.authorizer.place(&peer.who));
        let place = match let_in {
            Ok(None) => return Either::Left(self.inner.call(request)),
            Ok(Some(place)) => place,
            Err(refusal) => {
                if refusal != NOT_READY && !matches!(refusal, Refusal::NotServed { .. }) {
                    self.authorizer.audit.denied(&peer.who, peer.from, request.uri().path(), &refusal);
                }
                return Either::Right(Box::pin(ready(Ok(status::to_status(&refusal).into_http()))));
            }
        };
        if let Some(who) = self.authorizer.with_group_gids(&peer.who) {
            request.extensions_mut().insert(Peer { who, from: peer.from });
        }
        if matches!(peer.who, Who::Nobody(_)) {
            request = request.map(|body| Body::new(Limited::new(body, MAX_UNAUTHENTICATED_BYTES)));
        }
        let authorizer = self.authorizer.clone();
        let path = request.uri().path_and_query().cloned();
        let answer = match authorizer.upload(&peer.who, &request) {
            None => Either::Left(self.inner.call(request)),
            // A put waits for its turn before it takes a share of the chunk server's memory.
            Some((key_store, tenant, resource)) => {
                let next = self.inner.clone();
                let mut inner = std::mem::replace(&mut self.inner, next);
                Either::Right(async move {
                    match key_store.rules.turn(tenant, resource).await {
                        Ok(_turn) => inner.call(request).await,
                        Err(refusal) => Ok(status::to_status(&refusal).into_http()),
                    }
                })
            }
        };
        Either::Right(Box::pin(async move {
            let _place = place;
            let answer = answer.await;
            if let Ok(answer) = &answer {
                authorizer.audit_denial(&peer, path.as_ref(), answer.headers());
            }
            answer
        }))
    }
}

/// The authenticated sender of a request.
pub fn who<T>(request: &Request<T>) -> Who {
    request.extensions().get::<Peer>().map(|peer| peer.who.clone()).unwrap_or_default()
}

/// Restricts the credentials in a user's envelope to those that the user's certificate allows. Envelopes from nodes,
/// and in a plaintext cluster, are left unchanged.
///
/// # Errors
/// [`Refusal::NotTrusted`]: the user may not act as that uid.
pub fn admit(who: &Who, envelope: &mut Option<pb::Envelope>) -> Result<(), Refusal> {
    let Some(user) = who.user() else { return Ok(()) };
    let Some(envelope) = envelope else { return Ok(()) };

    let said = Cred {
        uid: envelope.uid,
        gid: envelope.gid,
        gids: std::mem::take(&mut envelope.gids),
        pid: envelope.pid,
        // The umask has no bearing on the caller's identity.
        umask: 0,
        principal: PrincipalId(envelope.principal),
        tenant: TenantId(envelope.tenant),
    };
    let cred = user.principal.speak(&said)?;
    envelope.uid = cred.uid;
    envelope.gid = cred.gid;
    envelope.gids = cred.gids;
    envelope.principal = cred.principal.0;
    envelope.tenant = cred.tenant.0;
    envelope.qos = user.principal.qos;
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tower::{Layer, Service};
    use weft_core::access::principal::Principal;
    use weft_core::ids::{Incarnation, NodeId, ReplicaId, SiteId};
    use weft_core::site::trust::TrustConfig;
    use weft_proto::trust::{Credential, NodeName, UserName, new_key};

    use super::*;
    use crate::disk::MemDisk;
    use crate::env::Clock;
    use crate::real::RealClock;
    use crate::trust::{authority, key_store};

    fn user(number: u64) -> Name {
        let uids = "1000".parse().expect("ids");
        let principal = Principal { id: PrincipalId(number), uids, qos: 3, ..Principal::default() };
        Name::User(UserName { site: SiteId(5), principal })
    }

    fn node() -> Name {
        let replica = ReplicaId { node: NodeId(2), incarnation: Incarnation(7) };
        Name::Node(NodeName { site: SiteId(5), replica })
    }

    fn request(name: Name) -> http::Request<Body> {
        let mut request = http::Request::new(Body::empty());
        *request.uri_mut() = "/weft.v1.Meta/Apply".parse().expect("a path");
        request.extensions_mut().insert(Peer { who: Who::Known(Arc::new(name)), from: None });
        request
    }

    fn code(answer: &http::Response<Body>) -> Option<&[u8]> {
        answer.headers().get("grpc-status").map(http::HeaderValue::as_bytes)
    }

    #[tokio::test]
    async fn concurrent_requests_are_limited_per_user() {
        let audit = Audit::silent(Arc::new(RealClock));
        let layer = AuthLayer::new(None, SharedMap::default(), audit.clone());
        let busy = tower::service_fn(|_| std::future::pending::<Result<http::Response<Body>, ()>>());
        let mut service = layer.layer(busy);
        let mut under_way: Vec<_> = (0..MAX_USER_REQUESTS).map(|_| service.call(request(user(1)))).collect();
        let refused = service.call(request(user(1))).await.expect("an answer");
        assert_eq!(code(&refused), Some(&b"8"[..]), "the caller is told to retry");
        assert_eq!(audit.tally().crowded, 1);
        for other in [user(2), node()] {
            assert!(service.call(request(other)).now_or_never().is_none(), "the request is admitted");
        }
        under_way.pop();
        assert!(service.call(request(user(1))).now_or_never().is_none());
    }

    /// The key store of a node that just started.
    async fn fresh() -> Arc<KeyStore> {
        let now = RealClock.now().secs;
        let ours = authority::make(SiteId(5), now, None).expect("a CA");
        let key = new_key().expect("a key");
        let certificate = authority::sign(&ours, &node(), &key.public, now, now + 1000).expect("a certificate");
        let credential = Credential::of(certificate, key.private, [ours.certificate.to_vec()], now + 1000);
        let disk = Arc::new(MemDisk::new());
        key_store::write(&*disk, &credential).await.expect("write it");
        KeyStore::open(disk, Arc::new(RealClock))
            .await
            .expect("the credential is valid")
            .expect("the credential exists")
    }

    #[tokio::test]
    async fn users_are_deferred_until_the_revocation_list_arrives() {
        let key_store = fresh().await;
        let audit = Audit::silent(Arc::new(RealClock));
        let layer = AuthLayer::new(Some(key_store.clone()), SharedMap::default(), audit.clone());
        let work = tower::service_fn(|_| ready(Ok::<_, ()>(http::Response::new(Body::empty()))));
        let mut service = layer.layer(work);
        let mut asks = async |name: Name| {
            let answer = service.call(request(name)).await.expect("an answer");
            code(&answer).map(<[u8]>::to_vec)
        };
        assert_eq!(asks(user(1)).await.as_deref(), Some(&b"8"[..]), "the user is told to retry");
        assert_eq!(asks(node()).await, None, "nodes are admitted");
        let news = TrustConfig { version: 1, revoked: vec![PrincipalId(2)], ..TrustConfig::default() };
        key_store.apply_update(news).await.expect("heard");
        assert_eq!(asks(user(1)).await, None);
        assert!(asks(user(2)).await.is_some());
        assert_eq!((audit.tally().crowded, audit.tally().denied), (0, 1));
    }

    #[tokio::test]
    async fn service_denials_are_audited_for_users_but_not_for_nodes() {
        let audit = Audit::silent(Arc::new(RealClock));
        let layer = AuthLayer::new(None, SharedMap::default(), audit.clone());
        let answer = |refusal: Refusal| {
            tower::service_fn(move |_| ready(Ok::<_, ()>(status::to_status(&refusal).into_http::<Body>())))
        };
        let forged = || Refusal::NotTrusted { why: "forged".into() };
        for refusal in [forged(), Refusal::Denied, Refusal::NotPermitted, Refusal::NoEntry] {
            layer.layer(answer(refusal)).call(request(user(1))).await.expect("an answer");
        }
        layer.layer(answer(forged())).call(request(node())).await.expect("an answer");
        let tally = audit.tally();
        assert_eq!((tally.denied, tally.forbidden), (1, 2));
    }

    #[test]
    fn the_certificate_overrides_the_envelope() {
        let said = pb::Envelope { uid: 1000, gid: 5, tenant: 9, qos: 9, principal: 9, ..pb::Envelope::default() };
        let mut envelope = Some(said.clone());
        admit(&Who::Known(Arc::new(user(1))), &mut envelope).expect("the user may act as uid 1000");
        let admitted = envelope.expect("it is there");
        assert_eq!((admitted.uid, admitted.tenant, admitted.qos, admitted.principal), (1000, 0, 3, 1));
        let mut envelope = Some(said.clone());
        admit(&Who::Known(Arc::new(node())), &mut envelope).expect("nodes forward other callers' credentials");
        assert_eq!(envelope, Some(said));
    }
}
