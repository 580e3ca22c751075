//! Mirrors at work: links to other sites, answers to their questions, and the volumes of this site that follow others.
//!
//! What a mirror does next is decided in `weft_core::mirror`; here it is done. `quic` carries datagrams of the seam, `link` is a
//! connection, `face` what this node shows and whom it believes, `serve` answers, `follow` gets what is new for one volume,
//! `ahead` has several pages on their way at a time, `window` as many bytes as the link takes,
//! `chunks` moves bytes between another site and the chunk servers of this one, `pack` makes them fewer on their way.
//!
//! Everything that must outlive a node is in the records of the volume's group: whoever leads it goes on from there. A site that
//! trusts no other has no socket for any of this.

mod ahead;
mod chunks;
mod face;
mod follow;
pub mod fuzzing;
pub(crate) mod link;
mod pack;
mod quic;
mod serve;
mod window;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use weft_core::ids::{NodeId, SiteId, VolumeId};
use weft_core::mirror::{self, Target};
use weft_core::site::SiteMap;
use weft_core::site::peers::PeerSite;
use weft_core::time::Timestamp;

use self::face::Face;
use self::link::Link;
use crate::chunk::service::ChunkService;
use crate::meta::{Group, Groups};
use crate::metrics::{Metrics, MirrorLevels};
use crate::node::stopped;
use crate::parts::{Clock, Datagrams, Dice};
use crate::site::map::MapCell;
use crate::site::peers::Peers;
use crate::site::service::SiteService;
use crate::trust::Audit;

/// How often a node looks for mirrors that it should look after.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Before a site that is called is dialled again.
const CALL_AGAIN: Duration = Duration::from_secs(5);

/// What mirrors work with.
pub(crate) struct Mirrors {
    pub(crate) groups: Arc<Groups>,
    pub(crate) map: MapCell,
    pub(crate) peers: Peers,
    /// The chunk server of this node, if it has one.
    pub(crate) chunks: Option<ChunkService>,
    pub(crate) site: SiteService,
    pub(crate) audit: Audit,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) dice: Arc<dyn Dice>,
    pub(crate) datagrams: Arc<dyn Datagrams>,
    pub(crate) metrics: Metrics,
    /// Where this node listens; datagrams have ports of their own, so the number is free.
    pub(crate) bound: String,
    /// What is shown to other sites, once it is known.
    pub(crate) face: Mutex<Option<Arc<Face>>>,
    /// Connections that nodes of other sites have opened, and over which they answer.
    pub(crate) callers: Mutex<BTreeMap<(SiteId, NodeId), Link>>,
}

/// Something that ends when it is forgotten.
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Looks after mirrors until the node stops.
pub(crate) async fn run(mirrors: Arc<Mirrors>, mut stop: watch::Receiver<bool>) {
    let work = async {
        let mut running: BTreeMap<VolumeId, Task> = BTreeMap::new();
        let mut called: BTreeMap<(SiteId, String), Task> = BTreeMap::new();
        let mut doors = Vec::new();
        loop {
            rest(&mirrors.groups).await;
            let map = mirrors.map.get();
            if map.peers.is_empty() {
                (running, called, doors) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
                mirrors.shut();
                continue;
            }
            match mirrors.freshen().await {
                Ok(Some(face)) => doors.push(Task(tokio::spawn(serve::accept(mirrors.clone(), face)))),
                Ok(None) => {}
                Err(why) => {
                    tracing::warn!(%why, "open the door for other sites");
                    continue;
                }
            }
            let wanted = followed(&mirrors.groups);
            // Whoever has nothing to follow any more says so to its source, and ends.
            running.retain(|_, task| !task.0.is_finished());
            for (volume, group, _) in wanted {
                running
                    .entry(volume)
                    .or_insert_with(|| Task(tokio::spawn(follow::run(mirrors.clone(), group, volume))));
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

/// Waits until it is time to look again, or people have asked something of a mirror.
async fn rest(groups: &Groups) {
    let mut orders: FuturesUnordered<_> = groups.all().iter().map(|group| group.mirror_ordered()).collect();
    tokio::select! {
        biased;
        Some(()) = orders.next() => {}
        () = tokio::time::sleep(LOOK_EVERY) => {}
    }
}

/// Keeps a connection to a site that can't reach this one.
async fn call(mirrors: Arc<Mirrors>, site: SiteId, addr: String) {
    loop {
        match mirrors.dial(site, &addr, None, true).await {
            Ok(link) => {
                serve::serve(mirrors.clone(), link).await;
                tracing::debug!(%site, addr, "a call has ended");
            }
            Err(why) => tracing::debug!(%site, addr, %why, "call a site"),
        }
        tokio::time::sleep(CALL_AGAIN).await;
    }
}

/// Volumes that follow others or did, in groups that this node leads.
fn followed(groups: &Groups) -> Vec<(VolumeId, Arc<Group>, Target)> {
    let mut found = Vec::new();
    for group in groups.all().into_iter().filter(|group| group.leading()) {
        // What can't be read is told where it matters more.
        for (volume, book) in group.read_local(mirror::books).unwrap_or_default() {
            found.extend(book.target.map(|target| (volume, group.clone(), target)));
        }
    }
    found
}

/// How far the mirrors are that this node looks after.
pub(crate) fn levels(groups: &Groups, map: &SiteMap, now: Timestamp) -> Vec<MirrorLevels> {
    let level = |(id, _, target): (VolumeId, Arc<Group>, Target)| {
        let volume = map.volumes.iter().find(|volume| volume.id == id)?.name.clone();
        let last = target.history.last().map(|done| done.tally);
        let tally = target.transfer.as_ref().map(|transfer| transfer.tally).or(last).unwrap_or_default();
        let (lag_s, lag_snapshots, waiting) = (target.lag_s(now), target.lag_snapshots(), target.trouble.is_some());
        Some(MirrorLevels { volume, lag_s, lag_snapshots, waiting, sent_bytes: tally.sent_bytes })
    };
    followed(groups).into_iter().filter(|(.., target)| target.follows()).filter_map(level).collect()
}

impl Mirrors {
    /// Ends all links, and listens no more.
    fn shut(&self) {
        let face = self.face.lock().take();
        if let Some(face) = face {
            face.close();
        }
    }

    fn peer(&self, site: SiteId) -> Option<PeerSite> {
        self.map.get().peers.iter().find(|peer| peer.site == site).cloned()
    }
}

/// Runs things beside each other, and ends them together.
#[derive(Default)]
struct Beside(JoinSet<()>);

impl Beside {
    fn spawn(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        // Those that have ended are forgotten.
        while self.0.try_join_next().is_some() {}
        self.0.spawn(work);
    }
}
