//! The mirror driver: connects to other sites, serves their requests, and replicates this cluster's mirrors from their
//! sources.
//!
//! `weft_core::mirror` decides what a mirror does next; this module does the I/O.
//!
//! - `quic`: QUIC over the injected datagram socket. `congestion`: its congestion controller.
//! - `link`: one connection. `endpoint`: this node's TLS identity, and peer verification.
//! - `serve`: the source side. `replicate`: the destination side, for one volume.
//! - `offer`: the snapshots that a source offers. `share`: what else it tells and takes.
//! - `lazy`: starts lazy mirrors, and fetches their chunks. `subscribe` creates them, and `junctions` shows them.
//! - `fleet`: the connections and the memory that many mirrors share. `enrol`: trust by a token.
//! - `failures`: the last errors, for clients that wait.
//! - `dependents`: tells a source which of its versions this site's releases need. `inputs` keeps those that it lacks.
//! - `prefetch`: keeps several delta pages in flight.
//! - `chunks`: fetches chunks from another site. `compress`: compresses them in transit.
//!
//! All state that must outlive a node is in the records of the volume's group, so any new leader can resume. A cluster
//! that trusts no other site opens no socket.

mod chunks;
mod compress;
mod congestion;
mod connect;
mod dependents;
mod endpoint;
mod enrol;
mod erased;
mod failures;
mod fleet;
pub mod fuzzing;
pub(crate) mod handover;
mod inputs;
pub(crate) mod junctions;
mod lazy;
pub(crate) mod link;
mod offer;
mod policies;
mod prefetch;
mod quic;
mod replicate;
mod restrictions;
mod serve;
mod share;
pub(crate) mod standby;
pub(crate) mod subscribe;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use weft_core::ids::{NodeId, SiteId, VolumeId};
use weft_core::mirror::{self, DestinationState};
use weft_core::site::ClusterMap;
use weft_core::site::peers::PeerSite;
use weft_core::time::Timestamp;
use weft_proto::pb;

use self::endpoint::SiteEndpoint;
pub(crate) use self::failures::LastFailure;
pub(crate) use self::fleet::Fleet;
use self::link::Link;
use crate::env::{Clock, Datagrams, Rng};
use crate::map::SharedMap;
use crate::meta::copier::Copier;
use crate::meta::{Group, Groups};
use crate::metrics::{Metrics, MirrorMetrics};
use crate::shutdown::stopped;
use crate::site::service::SiteService;
use crate::trust::Audit;

/// How often a node checks for mirrors that it should drive.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before reconnecting an outbound connection.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);

/// State shared by all mirrors of a node.
pub(crate) struct Mirrors {
    pub(crate) groups: Arc<Groups>,
    pub(crate) map: SharedMap,
    pub(crate) copier: Copier,
    pub(crate) images: crate::image::Images,
    pub(crate) site: SiteService,
    pub(crate) audit: Audit,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) rng: Arc<dyn Rng>,
    pub(crate) datagrams: Arc<dyn Datagrams>,
    pub(crate) metrics: Metrics,
    /// The node's listen address. Mirrors use the same port number over UDP.
    pub(crate) bound: String,
    /// The QUIC endpoint and its certificate, once opened.
    pub(crate) site_endpoint: Mutex<Option<Arc<SiteEndpoint>>>,
    /// Inbound connections from nodes of other sites that serve requests over them.
    pub(crate) callers: Mutex<BTreeMap<(SiteId, NodeId), Link>>,
    pub(crate) fleet: Fleet,
}

/// A task that is aborted on drop.
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Drives mirrors until the node stops.
pub(crate) async fn run(mirrors: Arc<Mirrors>, mut stop: watch::Receiver<bool>) {
    let work = async {
        let mut running: BTreeMap<VolumeId, Task> = BTreeMap::new();
        let mut called: BTreeMap<(SiteId, String), Task> = BTreeMap::new();
        let mut listeners = Vec::new();
        let mut directories = mirrors.copier.storage.watch_directory();
        loop {
            rest(&mirrors.groups, &mut directories).await;
            let map = mirrors.map.get();
            if map.peers.is_empty() && !mirrors.is_inviting() {
                running = BTreeMap::new();
                called = BTreeMap::new();
                listeners = Vec::new();
                mirrors.shut();
                continue;
            }
            match mirrors.refresh_endpoint().await {
                Ok(Some(site_endpoint)) => {
                    listeners.push(Task(tokio::spawn(serve::accept(mirrors.clone(), site_endpoint))))
                }
                Ok(None) => {}
                Err(why) => {
                    tracing::warn!(%why, "cannot listen for other sites");
                    continue;
                }
            }
            mirrors.start_lazy_mirrors().await;
            let wanted = followed(&mirrors.groups);
            // The task of a deleted mirror notifies its source and then ends by itself.
            running.retain(|_, task| !task.0.is_finished());
            for (volume, group, _) in wanted {
                running
                    .entry(volume)
                    .or_insert_with(|| Task(tokio::spawn(replicate::run(mirrors.clone(), group, volume))));
            }
            let calls: Vec<(&PeerSite, &String)> = map
                .peers
                .iter()
                .filter(|peer| peer.call)
                .flat_map(|peer| peer.addrs.iter().map(move |at| (peer, at)))
                .collect();
            called.retain(|(site, at), _| calls.iter().any(|(peer, addr)| peer.site == *site && *addr == at));
            for (peer, addr) in calls {
                let call = || Task(tokio::spawn(call(mirrors.clone(), peer.site, addr.clone())));
                called.entry((peer.site, addr.clone())).or_insert_with(call);
            }
        }
    };
    tokio::select! {
        biased;
        () = stopped(&mut stop) => {}
        () = work => {}
    }
    mirrors.shut();
}

/// Waits for the next periodic check, for an operator command to a mirror, or for a new directory.
async fn rest(groups: &Groups, directories: &mut watch::Receiver<Arc<weft_core::storage::Directory>>) {
    let mut orders: FuturesUnordered<_> = groups.all().iter().map(|group| group.mirror_ordered()).collect();
    tokio::select! {
        biased;
        Some(()) = orders.next() => {}
        Ok(()) = directories.changed() => {}
        () = tokio::time::sleep(CHECK_INTERVAL) => {}
    }
}

/// Maintains an outbound connection to a site that cannot reach this one.
async fn call(mirrors: Arc<Mirrors>, site: SiteId, addr: String) {
    loop {
        match mirrors.dial(site, &addr, None, true).await {
            Ok(link) => {
                serve::serve(mirrors.clone(), link).await;
                tracing::debug!(%site, addr, "outbound connection closed");
            }
            Err(why) => tracing::debug!(%site, addr, %why, "cannot connect to site"),
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// The mirrors and promoted former mirrors in the groups that this node leads.
fn followed(groups: &Groups) -> Vec<(VolumeId, Arc<Group>, DestinationState)> {
    let mut found = Vec::new();
    let map = groups.map().index();
    for group in groups.at_work() {
        // Read errors are reported elsewhere.
        for (volume, state) in group.read_local(mirror::read_states).unwrap_or_default() {
            let is_kept = map.volume(volume).is_some_and(|volume| volume.is_retained());
            found.extend(state.target.filter(|_| !is_kept).map(|target| (volume, group.clone(), target)));
        }
    }
    found
}

/// Progress metrics of the mirrors that this node drives.
pub(crate) fn levels(groups: &Groups, map: &ClusterMap, now: Timestamp) -> Vec<MirrorMetrics> {
    let level = |(id, _, target): (VolumeId, Arc<Group>, DestinationState)| {
        let volume = map.volume(id)?.name.clone();
        let last = target.history.last().map(|done| done.tally);
        let tally = target.transfer.as_ref().map(|transfer| transfer.tally).or(last).unwrap_or_default();
        let lag_s = target.lag_s(now);
        let lag_snapshots = target.lag_snapshots();
        let waiting = target.trouble.is_some();
        Some(MirrorMetrics { volume, lag_s, lag_snapshots, waiting, sent_bytes: tally.sent_bytes })
    };
    followed(groups).into_iter().filter(|(.., target)| target.follows()).filter_map(level).collect()
}

/// The errors of the mirrors that this node drives.
pub(crate) fn troubles(groups: &Groups, map: &ClusterMap) -> Vec<pb::MirrorTrouble> {
    let trouble = |(volume, group, target): (VolumeId, Arc<Group>, DestinationState)| {
        let found = pb::MirrorTrouble { volume: volume.0, promoted: !target.follows(), ..Default::default() };
        if let Some(why) = failures::why_untrusted(&target, map) {
            return Some(pb::MirrorTrouble { why, stalled: true, ..found });
        }

        let failure = failures::recorded_failure(&group, volume, &target);
        let stalled = !found.promoted && failure.is_some_and(|failure| failure.is_stall());
        let unreported = if found.promoted { None } else { groups.report_failures().lock().get(&volume).cloned() };
        let mirror::MirrorFailure { since, why } = target.trouble.or(unreported)?;
        Some(pb::MirrorTrouble { why, since: since.secs, stalled, ..found })
    };
    followed(groups).into_iter().filter_map(trouble).collect()
}

impl Mirrors {
    /// Closes all connections and stops listening.
    fn shut(&self) {
        let site_endpoint = self.site_endpoint.lock().take();
        if let Some(site_endpoint) = site_endpoint {
            site_endpoint.close();
        }

        // A connection that is kept, even a closed one, keeps the port from being opened again.
        self.callers.lock().clear();
        self.fleet.forget_links();
    }

    fn peer(&self, site: SiteId) -> Option<PeerSite> {
        self.map.get().peers.iter().find(|peer| peer.site == site).cloned()
    }
}

/// A set of concurrent tasks, all aborted on drop.
#[derive(Default)]
struct TaskSet(JoinSet<()>);

impl TaskSet {
    fn spawn(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        // Reap finished tasks.
        while self.0.try_join_next().is_some() {}
        self.0.spawn(work);
    }
}
