//! What a node's many mirrors share: one connection to each site, and one budget for responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use weft_core::ids::{Epoch, NodeId, SiteId, VolumeId};
use weft_core::mirror::frame::MirrorRequest;
use weft_core::refusal::Refusal;
use weft_core::storage::{LazyStatus, SubscriptionStatus};

use super::Mirrors;
use super::dependents::Reports;
use super::inputs::MissingInputs;
use super::link::Link;
use super::offer::Offers;
use crate::settings::Role;

/// The bytes of all responses that other sites have not acknowledged yet: on a server, and on an edge node.
const BUDGET_BYTES: usize = 192 << 20;
const EDGE_BUDGET_BYTES: usize = 48 << 20;
/// The same for one connection.
pub(super) const CONNECTION_BYTES: usize = 32 << 20;
/// While half of the budget is in use, a response counts this many times against its connection's share.
const CROWDING: u32 = 8;
/// A reader waits for these, so they are shorter than those of a transfer.
const DIAL_TIMEOUT: Duration = Duration::from_secs(4);
const SILENCE: Duration = Duration::from_secs(2);
/// How long a failure to connect answers for the next attempts.
const OUTAGE: Duration = Duration::from_secs(2);

/// The soft state of a node's dealings with many sites.
pub(crate) struct Fleet {
    budget: Semaphore,
    budget_bytes: usize,
    links: Mutex<BTreeMap<SiteId, Arc<tokio::sync::Mutex<SharedLinks>>>>,
    pub(super) offers: Offers,
    /// For each snapshot that earlier releases read, the position up to which no restriction forbids that.
    pub(super) checked_restrictions: Mutex<BTreeMap<(VolumeId, Epoch), u64>>,
    pub(super) reports: Mutex<BTreeMap<VolumeId, Arc<tokio::sync::Mutex<Reports>>>>,
    pub(super) missing_inputs: Mutex<BTreeMap<VolumeId, Arc<tokio::sync::Mutex<MissingInputs>>>>,
    /// The last known leader of each lazy mirror's source, and its address.
    pub(super) sources: Mutex<BTreeMap<VolumeId, (NodeId, String)>>,
    pub(super) lazy: Mutex<BTreeMap<VolumeId, LazyStatus>>,
    pub(super) subscriptions: Mutex<BTreeMap<SiteId, SubscriptionStatus>>,
    pub(super) subscription_failures: Mutex<BTreeMap<SiteId, super::LastFailure>>,
}

#[derive(Default)]
struct SharedLinks {
    open: BTreeMap<NodeId, Link>,
    failure: Option<(Instant, Refusal)>,
}

impl Fleet {
    pub(crate) fn new(role: Role) -> Fleet {
        let budget_bytes = if role == Role::Edge { EDGE_BUDGET_BYTES } else { BUDGET_BYTES };
        Fleet {
            budget: Semaphore::new(budget_bytes),
            budget_bytes,
            links: Mutex::default(),
            offers: Offers::default(),
            checked_restrictions: Mutex::default(),
            reports: Mutex::default(),
            missing_inputs: Mutex::default(),
            sources: Mutex::default(),
            lazy: Mutex::default(),
            subscriptions: Mutex::default(),
            subscription_failures: Mutex::default(),
        }
    }

    pub(super) fn forget_links(&self) {
        self.links.lock().clear();
    }

    pub(super) fn forget_links_to(&self, site: SiteId) {
        self.links.lock().remove(&site);
    }

    /// Waits for room for a response, in its connection's share and in the node's budget.
    pub(super) async fn admit<'a>(&'a self, share: &'a Semaphore, bytes: u32) -> Option<[SemaphorePermit<'a>; 2]> {
        let mut own = share.acquire_many(bytes).await.ok()?;
        if bytes > 0 && self.budget.available_permits() < self.budget_bytes / 2 {
            drop(own);
            own = share.acquire_many(bytes.saturating_mul(CROWDING).min(CONNECTION_BYTES as u32)).await.ok()?;
        }
        Some([own, self.budget.acquire_many(bytes).await.ok()?])
    }
}

impl Mirrors {
    /// The connection to a site that its lazy mirrors and its subscription share, to `leader` if that can be reached.
    pub(super) async fn shared_link(
        &self,
        site: SiteId,
        waits: bool,
        leader: Option<&(NodeId, String)>,
    ) -> Result<Link, Refusal> {
        let strange =
            || Refusal::NotTrusted { why: "the site is no longer trusted; run `weft site trust import`".into() };
        let peer = self.peer(site).ok_or_else(strange)?;
        let shared = self.fleet.links.lock().entry(site).or_default().clone();
        let mut shared = shared.lock().await;

        shared.open.extend(
            self.callers.lock().values().filter(|link| link.site == site).map(|link| (link.node, link.clone())),
        );
        shared.open.retain(|_, link| !link.is_closed());
        let wanted = leader.map(|(node, _)| *node);
        let is_wanted = |link: &Link| wanted.is_none_or(|node| node == link.node);
        let has_failed = shared.failure.as_ref().is_some_and(|(at, _)| at.elapsed() < OUTAGE);

        if !has_failed && !shared.open.values().any(is_wanted) {
            let own = leader.map(|(_, addr)| addr).filter(|addr| !peer.addrs.contains(addr) && !peer.addrs.is_empty());
            let addrs = peer.addrs.iter().chain(own).filter(|_| !waits);
            let mut dials: FuturesUnordered<_> = addrs.map(|addr| self.dial_briefly(site, addr)).collect();

            let mut last = Refusal::Unknown { why: format!("waiting for site {} to connect", peer.name) };
            while !shared.open.values().any(is_wanted)
                && let Some(dialled) = dials.next().await
            {
                match dialled {
                    Ok(link) => _ = shared.open.entry(link.node).or_insert(link),
                    Err(refusal) => last = refusal,
                }
            }
            shared.failure = (!shared.open.values().any(is_wanted)).then(|| (Instant::now(), last));
        }

        let link = shared.open.values().find(|link| is_wanted(link)).or(shared.open.values().next());
        let failure = shared.failure.clone().map(|(_, refusal)| refusal);
        link.cloned().ok_or(failure.unwrap_or(Refusal::Busy { retry_after_ms: 100 }))
    }

    async fn dial_briefly(&self, site: SiteId, addr: &str) -> Result<Link, Refusal> {
        let silent = || Refusal::Unknown { why: format!("connect to {addr}: no answer") };
        tokio::time::timeout(DIAL_TIMEOUT, self.dial(site, addr, None, false)).await.unwrap_or_else(|_| Err(silent()))
    }

    /// Awaits a request, but closes the link as soon as the other end has fallen silent.
    pub(super) async fn while_alive<T>(
        &self,
        link: &Link,
        request: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let received = || link.conn.stats().udp_rx.datagrams;
        let silent = async {
            loop {
                let before = received();
                tokio::time::sleep(SILENCE).await;
                if received() == before {
                    // Any datagram will do as an answer.
                    let _ = tokio::time::timeout(SILENCE, link.ask(&MirrorRequest::Hello(self.hello(false)))).await;
                }
                if received() == before {
                    return link.close();
                }
            }
        };

        tokio::select! {
            biased;
            answer = request => answer,
            () = silent => Err(Refusal::Unknown { why: "the site does not answer".into() }),
        }
    }
}
