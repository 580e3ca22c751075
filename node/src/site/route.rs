//! Routes requests from any node to the leader of the system group.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use weft_core::codec;
use weft_core::ids::{GroupId, NodeId, SiteId};
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::pb::MapRequest;
use weft_proto::pb::site_client::SiteClient;
use weft_proto::status;

use crate::map::SharedMap;
use crate::meta::{Group, Groups};
use crate::peers::Peers;
pub use crate::peers::client;

/// The gRPC metadata key that marks a forwarded request, which is not forwarded again.
pub const PASSED: &str = "weft-passed";
/// The gRPC metadata key with the id of the sender's cluster. Without TLS, nothing else keeps a request from a node of
/// another cluster that has taken over an address.
const CLUSTER: &str = "weft-cluster";

/// Timeout for one node before the next is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before all candidates are tried again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A function that makes one RPC on a client.
pub type Ask<Q, A> = fn(SiteClient<Channel>, Request<Q>) -> BoxFuture<'static, Result<Response<A>, Status>>;

/// A function that makes one RPC of any service on a connection.
pub(crate) type AskOver<'a, Q, A> =
    dyn Fn(Channel, Request<Q>) -> BoxFuture<'static, Result<Response<A>, Status>> + Sync + 'a;

/// Tracks the likely leader of the system group, and retries requests until the leader answers.
pub struct Route {
    own: NodeId,
    /// This node's cluster; `None` means that of the map.
    site: Option<SiteId>,
    groups: Option<Arc<Groups>>,
    map: SharedMap,
    peers: Peers,
    /// Seed addresses, tried when no node in the map responds.
    known: Vec<String>,
    /// The node that last answered, or that was last named as the leader.
    hint: Mutex<Option<NodeId>>,
    /// Requests to addresses in the map that got no reply since the leader last answered.
    misses: AtomicUsize,
}

impl Route {
    /// Creates the router of node `own`. `groups` is set if it holds metadata replicas.
    pub fn new(own: NodeId, groups: Option<Arc<Groups>>, map: SharedMap, peers: Peers, known: Vec<String>) -> Route {
        Route { own, site: None, groups, map, peers, known, hint: Mutex::new(None), misses: AtomicUsize::new(0) }
    }

    /// Names the node's cluster, so that a node without a map can fetch one from a seed address.
    #[must_use]
    pub fn in_cluster(self, site: SiteId) -> Route {
        Route { site: Some(site), ..self }
    }

    /// This node's replica of the system group.
    pub fn group(&self) -> Option<Arc<Group>> {
        self.groups.as_ref()?.group(GroupId::SYSTEM)
    }

    /// This node's replica of the system group, if it is the leader.
    pub fn led(&self) -> Option<Arc<Group>> {
        self.group().filter(|group| group.leading())
    }

    /// The error for a forwarded request that this node cannot serve.
    pub fn not_leader(&self) -> Refusal {
        Refusal::NotLeader { group: GroupId::SYSTEM, leader: self.leader() }
    }

    /// Refuses a request from a node of another cluster, which then tries its other addresses.
    pub(super) fn check_cluster(&self, metadata: &MetadataMap) -> Result<(), Refusal> {
        match (self.site, metadata.get(CLUSTER)) {
            (Some(own), Some(sender)) if *sender != own.0.to_string() => {
                Err(Refusal::NotServed { what: format!("the sender's cluster: it belongs to cluster {own}") })
            }
            _ => Ok(()),
        }
    }

    /// The leader, as far as this node knows.
    fn leader(&self) -> Option<NodeId> {
        self.group().and_then(|group| group.leader()).or(*self.hint.lock())
    }

    /// Sends a request to the leader, retrying for up to `time`. A request whose reply was lost is sent again, so its
    /// handler must be idempotent.
    ///
    /// # Errors
    /// The leader's error, or on timeout the last error seen.
    pub async fn ask<Q: Clone, A>(&self, time: Duration, question: &Q, ask: Ask<Q, A>) -> Result<A, Refusal> {
        self.ask_over(time, question, &move |channel, request| ask(client(channel), request)).await
    }

    /// [`Route::ask`] for any gRPC service.
    pub(crate) async fn ask_over<Q: Clone, A>(
        &self,
        time: Duration,
        question: &Q,
        ask: &AskOver<'_, Q, A>,
    ) -> Result<A, Refusal> {
        let end = Instant::now() + time;
        let mut last = self.not_leader();
        loop {
            for (node, addr) in self.candidates() {
                let left = end.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    return Err(last);
                }
                match self.ask_one(&addr, left.min(ATTEMPT_TIMEOUT), question, ask).await {
                    Ok(answer) => {
                        *self.hint.lock() = node;
                        self.misses.store(0, Ordering::Relaxed);
                        return Ok(answer);
                    }
                    Err(Refusal::NotLeader { group, leader }) => {
                        // A node at an address that the map lacks may know where the leader has moved.
                        if leader.is_some_and(|leader| node.is_none() || self.map.node(leader).is_none()) {
                            self.learn_map(&addr, end.saturating_duration_since(Instant::now()).min(ATTEMPT_TIMEOUT))
                                .await;
                        }
                        let fresh = leader.is_some() && leader != node && leader != *self.hint.lock();
                        *self.hint.lock() = leader;
                        last = Refusal::NotLeader { group, leader };
                        if fresh {
                            break;
                        }
                    }
                    Err(Refusal::Busy { retry_after_ms }) => {
                        last = Refusal::Busy { retry_after_ms };
                        break;
                    }
                    Err(lost @ (Refusal::Unknown { .. } | Refusal::NotServed { .. })) => {
                        self.misses.fetch_add(usize::from(node.is_some()), Ordering::Relaxed);
                        let mut hint = self.hint.lock();
                        if *hint == node {
                            *hint = None;
                        }
                        last = lost;
                    }
                    Err(refusal) => return Err(refusal),
                }
            }
            if self.led().is_some() {
                return Err(Refusal::Busy { retry_after_ms: 10 });
            }
            if Instant::now() + RETRY_DELAY >= end {
                return Err(last);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Fetches the map from a node that names a leader which joined while this node was down. Maps normally come from
    /// the leader, but without this one the leader can be neither found nor authorised.
    async fn learn_map(&self, addr: &str, time: Duration) {
        let own = self.map.get();
        let question =
            MapRequest { envelope: Some(Envelope::default().to_wire()), have_version: own.version, have_weights: None };
        let reply =
            self.ask_one(addr, time, &question, &|to, request| Box::pin(async move { client(to).map(request).await }));
        match reply.await.map(|reply| codec::decode_sitemap(&reply.map)) {
            // In a plaintext cluster, a node of any cluster may have that address by now.
            Ok(Ok(map)) if map.site == self.site.unwrap_or(own.site) => self.map.offer(map),
            Ok(_) => tracing::debug!(addr, "the peer has no newer map of this cluster"),
            Err(refusal) => tracing::debug!(addr, %refusal, "failed to fetch the cluster map"),
        }
    }

    async fn ask_one<Q: Clone, A>(
        &self,
        addr: &str,
        time: Duration,
        question: &Q,
        ask: &AskOver<'_, Q, A>,
    ) -> Result<A, Refusal> {
        let mut request = Request::new(question.clone());
        request.metadata_mut().insert(PASSED, MetadataValue::from_static("1"));
        if let Some(site) = self.site {
            request.metadata_mut().insert(CLUSTER, site.0.into());
        }

        match tokio::time::timeout(time, ask(self.peers.addr(addr)?, request)).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(status::from_status(&status)),
            Err(_) => Err(Refusal::Unknown { why: format!("{addr} did not answer within {} ms", time.as_millis()) }),
        }
    }

    /// The nodes to try, most likely leader first.
    fn candidates(&self) -> Vec<(Option<NodeId>, String)> {
        let map = self.map.get();
        let first = [self.group().and_then(|group| group.leader()), *self.hint.lock()];
        let system = map.group(GroupId::SYSTEM);
        let replicas = system.into_iter().flat_map(|group| &group.replicas).map(|replica| replica.node);
        let mut found: Vec<(Option<NodeId>, String)> = Vec::new();
        for node in first.into_iter().flatten().chain(replicas).filter(|node| *node != self.own) {
            if let Some(record) = map.node(node) {
                found.push((Some(node), self.map.locate(node, &record.addr)));
            }
        }
        let mut known: Vec<_> = self.known.iter().map(|addr| (None, addr.clone())).collect();
        // Stale addresses that drop packets would use up every request's timeout. So after a miss, the seed addresses
        // that are not in the map take turns at being tried first.
        known.retain(|(_, addr)| found.iter().all(|(_, mapped)| mapped != addr));
        if let Some(turn) = self.misses.load(Ordering::Relaxed).checked_sub(1)
            && !known.is_empty()
        {
            found.insert(0, known.remove(turn % known.len()));
        }
        found.extend(known);
        let mut seen = std::collections::BTreeSet::new();
        found.retain(|(_, addr)| seen.insert(addr.clone()));
        found
    }
}
