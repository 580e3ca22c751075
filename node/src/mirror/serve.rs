//! Serves requests from other sites. A peer may read the volumes that this site allows it, and nothing else: only the
//! destination site controls its mirrors. A peer that sends requests and never reads the responses ties up a bounded
//! amount of memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{RecvStream, SendStream, VarInt, WriteError};
use tokio::sync::Semaphore;
use weft_core::checksum::block_sums;
use weft_core::entry::Command;
use weft_core::ids::VolumeId;
use weft_core::level::FeatureLevel;
use weft_core::limits::{BLOCK, MAX_CHUNK, MAX_COMMIT_EXTENTS};
use weft_core::machine::{self, ChunkState};
use weft_core::mirror::delta::{self, DeltaCursor, Page};
use weft_core::mirror::frame::{MAX_ASK, MirrorRequest, MirrorResponse, PROTOCOL, decode_ask, encode_told};
use weft_core::mirror::step::{changed, id_at};
use weft_core::mirror::{MirrorStep, copies, named};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::site::Volume;
use weft_core::site::peers::PeerSite;
use weft_proto::trust::{HandshakeObserver, PendingHandshake, PendingHandshakes, Permits};

use super::chunks::digest_of;
use super::compress::{self, pack};
use super::endpoint::{HANDSHAKE_TIMEOUT, SiteEndpoint};
use super::fleet::CONNECTION_BYTES;
use super::link::{Link, RemoteChunk, distrust};
use super::prefetch::{Difference, PageEnds};
use super::{Mirrors, TaskSet};
use crate::chunk::index::ChunkKey;
use crate::meta::Group;

/// Maximum inbound connections, in total and per site (each full mirror uses one). Further ones are rejected.
const MAX_CONNECTIONS: usize = 4096;
const MAX_CONNECTIONS_PER_SITE: usize = 512;
/// Maximum concurrent handshakes, in total and from unvalidated addresses.
const MAX_HANDSHAKES: usize = 256;
const MAX_UNVALIDATED_HANDSHAKES: usize = 32;
/// Maximum concurrent requests per connection. Further requests wait.
const MAX_REQUESTS: usize = 256;
/// Approximate size of a page.
const PAGE: u32 = 1 << 20;
/// Timeouts for receiving a request, and for the peer to read the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const SEND_TIMEOUT: Duration = Duration::from_secs(600);
/// Records read per pass, and passes per page. A pass blocks the state machine, and all its records may end up in one
/// `Delta::Stretch`.
const RECORDS: usize = MAX_COMMIT_EXTENTS;
const PASSES: usize = 8;

/// Accepts connections from other sites until the endpoint is closed.
pub(super) async fn accept(mirrors: Arc<Mirrors>, site_endpoint: Arc<SiteEndpoint>) {
    let mut callers = TaskSet::default();
    let places = Permits::new(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_SITE);
    let mut crowd = PendingHandshakes::new(MAX_HANDSHAKES);
    let unvalidated = Permits::new(MAX_UNVALIDATED_HANDSHAKES, MAX_UNVALIDATED_HANDSHAKES);
    let strangers = Permits::new(MAX_HANDSHAKES, MAX_HANDSHAKES);
    while let Some(incoming) = site_endpoint.endpoint.accept().await {
        let from = incoming.remote_address();
        let is_validated = incoming.remote_address_validated();
        let permit = if is_validated { None } else { unvalidated.take(()) };
        if !is_validated && permit.is_none() {
            // Validate the address with a stateless QUIC Retry.
            let _ = incoming.retry();
            continue;
        }
        let greeted = tokio::spawn(async move {
            let _permit = permit;
            tokio::time::timeout(HANDSHAKE_TIMEOUT, incoming).await
        });
        let young = PendingHandshake {
            handshake: greeted.abort_handle(),
            from: is_validated.then_some(from),
            spoke: Arc::default(),
        };
        if let Some(gone) = crowd.add(young) {
            mirrors.audit.crowded(gone.from);
        }
        let mirrors = mirrors.clone();
        let places = places.clone();
        let strangers = strangers.clone();
        callers.spawn(async move {
            let conn = match greeted.await {
                Ok(Ok(Ok(conn))) => conn,
                Ok(Ok(Err(error))) => return tracing::debug!(%from, %error, "inbound handshake failed"),
                Ok(Err(_)) => return tracing::debug!(%from, "inbound handshake timed out"),
                Err(_) => return tracing::debug!(%from, "inbound handshake dropped: too many in progress"),
            };
            if mirrors.is_inviting() && mirrors.identify(&conn).is_err() {
                let Some(_place) = strangers.take(()) else { return conn.close(VarInt::from_u32(0), b"busy") };
                if mirrors.serve_stranger(&conn).await {
                    return;
                }
            }
            let Ok(name) = mirrors.verify_peer(&conn) else { return };
            let Some(_place) = places.take(name.site) else {
                return distrust(&conn, "your site has too many connections to this node");
            };
            let link = Link { conn, site: name.site, node: name.replica.node };
            let key = (link.site, link.node);
            serve(mirrors.clone(), link.clone()).await;
            let mut callers = mirrors.callers.lock();
            if callers.get(&key).is_some_and(|known| known.conn.stable_id() == link.conn.stable_id()) {
                callers.remove(&key);
            }
        });
    }
}

/// Serves requests on a connection until it closes.
pub(super) async fn serve(mirrors: Arc<Mirrors>, link: Link) {
    let places = Arc::new(Semaphore::new(MAX_REQUESTS));
    let bytes = Arc::new(Semaphore::new(CONNECTION_BYTES));
    let mut answers = TaskSet::default();
    let ends = PageEnds::default();
    while let Ok((send, receive)) = link.conn.accept_bi().await {
        let Ok(place) = places.clone().acquire_owned().await else { return };
        let mirrors = mirrors.clone();
        let link = link.clone();
        let bytes = bytes.clone();
        let ends = ends.clone();
        answers.spawn(async move {
            answer(&mirrors, &link, &ends, &bytes, send, receive).await;
            drop(place);
        });
    }
}

async fn answer(
    mirrors: &Mirrors,
    link: &Link,
    ends: &PageEnds,
    bytes: &Semaphore,
    mut send: SendStream,
    mut receive: RecvStream,
) {
    let Ok(Ok(asked)) = tokio::time::timeout(REQUEST_TIMEOUT, receive.read_to_end(MAX_ASK)).await else { return };
    let asked = decode_ask(&asked);
    let of_chunk = matches!(asked, Ok(MirrorRequest::Chunk { .. } | MirrorRequest::ChunkByOrigin { .. }));
    // Pages take priority over chunks, because they determine which chunks are needed next. Within each kind the order
    // is FIFO. With fair sharing, all responses would finish together, and the link would sit idle while they are
    // stored.
    let place = i32::try_from(send.id().index()).unwrap_or(i32::MAX);
    let (priority, weight) = match &asked {
        Ok(MirrorRequest::Chunk { len, .. }) => (-place, (*len).min(MAX_CHUNK)),
        // Somebody is waiting for it.
        Ok(MirrorRequest::ChunkByOrigin { len, .. }) => ((i32::MAX / 2).saturating_sub(place), (*len).min(MAX_CHUNK)),
        Ok(MirrorRequest::Digest { len, .. }) => (i32::MAX, (*len).min(MAX_CHUNK)),
        Ok(MirrorRequest::Later { .. }) => (i32::MAX - 1 - place, PAGE),
        Ok(MirrorRequest::Page { .. } | MirrorRequest::Catalog { .. } | MirrorRequest::Restrictions { .. }) => {
            (i32::MAX, PAGE)
        }
        Ok(MirrorRequest::Image { .. }) => (-place, MAX_CHUNK),
        _ => (i32::MAX, 0),
    };
    if send.set_priority(priority).is_err() {
        return;
    }
    // Held until the peer has acknowledged the whole response.
    let Some(mut held) = mirrors.fleet.admit(bytes, weight).await else { return };
    let (response, data) = match asked {
        Ok(ask) => match mirrors.answer(link, ends, ask).await {
            Ok(answer) => answer,
            Err(refusal) => (MirrorResponse::Refused(refusal), Bytes::new()),
        },
        Err(error) => {
            (MirrorResponse::Refused(Refusal::Invalid { why: format!("invalid request: {error}") }), Bytes::new())
        }
    };
    let response = response.for_level(link.level());
    let mut head = encode_told(&response);
    // Names and attributes compress well, and they make up most of the traffic for a volume of many small files.
    let is_worth_packing = match response {
        MirrorResponse::Page(_) | MirrorResponse::Later { .. } => true,
        MirrorResponse::Image(_) => !link.is_near() && compress::is_compressible(&head),
        _ => false,
    };
    if is_worth_packing && let Some(pieces) = pack(head.clone()) {
        head = encode_told(&MirrorResponse::Packed { len: head.len() as u32, pieces });
    }
    let packed = matches!(response, MirrorResponse::Chunk { packed: true, .. });
    // Most pages are far smaller than they may be.
    let unused = (weight as usize).saturating_sub(head.len() + data.len());
    held.iter_mut().for_each(|permit| drop(permit.split(unused)));
    let sent = async {
        // A chunk response always starts with a length-prefixed header, even for an error.
        if of_chunk {
            send.write_all(&(head.len() as u32).to_be_bytes()).await?;
        }
        send.write_chunk(head).await?;
        mirrors.send_chunk_data(&mut send, data, packed).await?;
        send.finish()?;
        Ok::<_, WriteError>(send.stopped().await.is_ok())
    };
    if !matches!(tokio::time::timeout(SEND_TIMEOUT, sent).await, Ok(Ok(true))) {
        // The peer is gone, or will retry.
        let _ = send.reset(VarInt::from_u32(0));
    }
}

impl Mirrors {
    /// Sends a chunk's data and updates the metrics.
    async fn send_chunk_data(&self, send: &mut SendStream, mut data: Bytes, packed: bool) -> Result<(), WriteError> {
        while !data.is_empty() {
            let piece = data.split_to(data.len().min(compress::PIECE));
            let len = piece.len();
            let parts = if packed { compress::piece(piece).to_vec() } else { vec![piece] };
            self.metrics.record_served(len, parts.iter().map(Bytes::len).sum());
            for part in parts {
                send.write_chunk(part).await?;
            }
            // Compression blocks the thread, so yield between blocks.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    async fn answer(
        &self,
        link: &Link,
        ends: &PageEnds,
        ask: MirrorRequest,
    ) -> Result<(MirrorResponse, Bytes), Refusal> {
        let strange =
            || Refusal::NotTrusted { why: format!("site {} no longer trusts the caller", self.map.get().name) };
        let peer = self.peer(link.site).ok_or_else(strange)?;
        if link.level() < FeatureLevel::REFERENCES {
            self.check_older_peer(&peer, &ask)?;
        }

        let wants_named = matches!(ask, MirrorRequest::OfferNamed(_));
        let is_lazy = matches!(ask, MirrorRequest::OfferLazy(_));
        let response = match ask {
            MirrorRequest::Hello(hello) if hello.protocol != PROTOCOL => {
                return Err(Refusal::WrongVersion { theirs: hello.protocol, ours: PROTOCOL });
            }
            MirrorRequest::Hello(hello) => {
                if hello.serves {
                    self.callers.lock().insert((link.site, link.node), link.clone());
                }
                MirrorResponse::Hello(self.hello(true))
            }
            MirrorRequest::Image { group, ask } => Box::pin(self.serve_image(&peer, group, &ask)).await?,
            MirrorRequest::ListNamed { volume } => {
                let volume = self.named(&peer, &volume)?;
                match self.group_if_leader(&volume) {
                    Ok(group) => {
                        group.cluster_level().require(FeatureLevel::BACKUP)?;
                        MirrorResponse::Named(group.read(|view| named::listed(view, volume.id)).await?)
                    }
                    Err(elsewhere) => elsewhere?,
                }
            }
            MirrorRequest::Offer(offer) | MirrorRequest::OfferNamed(offer) | MirrorRequest::OfferLazy(offer) => {
                let volume = self.named(&peer, &offer.volume)?;
                match self.group_if_leader(&volume) {
                    Ok(group) => {
                        if is_lazy {
                            self.flatten_if_promoted(&volume, &group).await?;
                        }
                        let offered = self.offer(&peer, &volume, &group, offer, wants_named).await?;
                        self.with_governance(&group, &volume, offered, link.level()).await?
                    }
                    Err(elsewhere) => elsewhere?,
                }
            }
            MirrorRequest::Page { volume, from, to, place } => {
                match self.page(&peer, ends, Difference { volume, from, to }, place, 0).await? {
                    MirrorResponse::Later { page, .. } => MirrorResponse::Page(*page),
                    elsewhere => elsewhere,
                }
            }
            MirrorRequest::Later { volume, from, to, place, skip } => {
                self.page(&peer, ends, Difference { volume, from, to }, place, skip).await?
            }
            MirrorRequest::Chunk { volume, chunk, pg, len, from, packs } => {
                let key = self.referenced(&peer, RemoteChunk { volume, chunk, pg, len })?;
                if from % BLOCK != 0 || from >= len {
                    return Err(Refusal::NoChunk);
                }
                let (data, sums) = self.copier.read(key, len).await?;
                let sums = sums[(from / BLOCK) as usize..].to_vec();
                let data = data.slice(from as usize..);
                return Ok((MirrorResponse::Chunk { sums, packed: packs && compress::is_compressible(&data) }, data));
            }
            MirrorRequest::ChunkByOrigin { volume, origin, len, packs } => {
                let volume = self.named(&peer, &volume)?;
                let copy = self.group(&volume)?.read_local(|view| copies::find(view, volume.space, origin))?;
                let copy = copy.filter(|copy| copy.len == len).ok_or(Refusal::NoChunk)?;

                let (data, sums) =
                    self.copier.read(ChunkKey { pg: copy.pg, space: volume.space, chunk: copy.chunk }, len).await?;
                let sums = if copy.chunk == origin { sums } else { block_sums(origin, 0, &data) };
                return Ok((MirrorResponse::Chunk { sums, packed: packs && compress::is_compressible(&data) }, data));
            }
            MirrorRequest::Restrictions { volume, .. }
            | MirrorRequest::CheckUnrestricted { volume, .. }
            | MirrorRequest::CheckErased { volume, .. } => {
                Box::pin(self.serve_restrictions(&peer, volume, ask)).await?
            }
            MirrorRequest::Volumes
            | MirrorRequest::Inheritance { .. }
            | MirrorRequest::WasDeleted { .. }
            | MirrorRequest::Catalog { .. }
            | MirrorRequest::Policies { .. }
            | MirrorRequest::Depend { .. }
            | MirrorRequest::Dependents { .. }
            | MirrorRequest::FindCycle { .. }
            | MirrorRequest::Unchanged { .. }
            | MirrorRequest::Report { .. } => Box::pin(self.share(&peer, ask)).await?,
            MirrorRequest::Enrol { id, secret, site } => self.redeem(&link.conn, id, &secret, *site).await?,
            MirrorRequest::Digest { volume, chunk, pg, len } => {
                let key = self.referenced(&peer, RemoteChunk { volume, chunk, pg, len })?;
                MirrorResponse::Digest(digest_of(&self.copier.read(key, len).await?.0))
            }
            MirrorRequest::Confirm { volume, epoch, id } => {
                let volume = self.numbered(&peer, volume)?;
                // A node without a replica redirects the requests for pages, and the next link is checked again.
                if let Ok(group) = self.group(&volume) {
                    let found = group.read_local(|view| id_at(view, volume.id, epoch))?;
                    if found.is_some_and(|found| found != id) {
                        return Err(Refusal::NoSnapshot {
                            name: format!("of epoch {epoch}, since the source was restored"),
                        });
                    }
                }
                MirrorResponse::Done
            }
            MirrorRequest::Release { volume, token, keep } => {
                let volume = self.followed(&peer, &volume, token).map_or_else(|| self.named(&peer, &volume), Ok)?;
                match self.group_if_leader(&volume) {
                    Ok(group) => {
                        step(&group, volume.id, MirrorStep::Release { token, keep }).await?;
                        self.release_predecessors(&volume, &group, token, keep).await?;
                        MirrorResponse::Done
                    }
                    Err(elsewhere) => elsewhere?,
                }
            }
            MirrorRequest::Changed { volume, since } => {
                let volume = self.named(&peer, &volume)?;
                match self.group_if_leader(&volume) {
                    Ok(group) => MirrorResponse::Changed(group.read(|view| changed(view, volume.id, since)).await?),
                    Err(elsewhere) => elsewhere?,
                }
            }
        };
        Ok((response, Bytes::new()))
    }

    /// The page a given number of pages after a cursor.
    async fn page(
        &self,
        peer: &PeerSite,
        ends: &PageEnds,
        of: Difference,
        start: DeltaCursor,
        skip: u32,
    ) -> Result<MirrorResponse, Refusal> {
        let volume = self.numbered(peer, of.volume)?;
        // Any replica can serve a page. A node without one redirects.
        let group = match self.group(&volume).or_else(|_| self.group_if_leader(&volume)) {
            Ok(group) => group,
            Err(elsewhere) => return elsewhere,
        };
        let found = ends.page(of, start, skip, |place| build_page(&group, of, place)).await?;
        Ok(found.map_or(MirrorResponse::Done, |(at, page)| MirrorResponse::Later { at, page: page.into() }))
    }

    /// Finds a chunk that a volume which the peer may read references.
    fn referenced(&self, peer: &PeerSite, wanted: RemoteChunk) -> Result<ChunkKey, Refusal> {
        let RemoteChunk { volume, chunk, pg, len } = wanted;
        let volume = self.numbered(peer, volume)?;
        match self.group(&volume)?.read_local(|view| machine::chunk_state(view, volume.space, chunk))? {
            ChunkState::Named { pg: its, len: all, .. } if (its, all) == (pg, len) => {
                Ok(ChunkKey { pg, space: volume.space, chunk })
            }
            _ => Err(Refusal::NoChunk),
        }
    }

    pub(super) fn named(&self, peer: &PeerSite, name: &str) -> Result<Volume, Refusal> {
        self.open(peer, |volume| volume.name == name, name)
    }

    /// A volume that has this mirror. It may have been deleted, or be shared no longer.
    fn followed(&self, peer: &PeerSite, name: &str, token: u64) -> Option<Volume> {
        let is_followed = |volume: &&Volume| {
            let state = self
                .group(volume)
                .and_then(|group| group.read_local(|view| weft_core::mirror::read_state(view, volume.id)));
            state.is_ok_and(|state| state.followers.iter().any(|one| one.token == token && one.site == peer.site))
        };
        self.map.get().volumes.iter().filter(|volume| volume.name == name).find(is_followed).cloned()
    }

    pub(super) fn numbered(&self, peer: &PeerSite, id: VolumeId) -> Result<Volume, Refusal> {
        self.open(peer, |volume| volume.id == id, &id.to_string())
    }

    /// Finds a volume that the peer may read. Other volumes are reported as nonexistent.
    fn open(&self, peer: &PeerSite, is_it: impl Fn(&Volume) -> bool, what: &str) -> Result<Volume, Refusal> {
        let map = self.map.get();
        let found = map.volumes.iter().find(|volume| is_it(volume) && may_read(peer, volume));
        found.cloned().ok_or_else(|| Refusal::NoVolume { what: format!("{what} of site {}", map.name) })
    }

    fn group(&self, volume: &Volume) -> Result<Arc<Group>, Refusal> {
        let none = || Refusal::NotServed { what: format!("volume {}", volume.name) };
        self.groups.group(volume.group).ok_or_else(none)
    }

    /// The volume's group if this node leads it; otherwise a redirect or an error.
    pub(super) fn group_if_leader(&self, volume: &Volume) -> Result<Arc<Group>, Result<MirrorResponse, Refusal>> {
        let busy = Err(Refusal::Busy { retry_after_ms: 500 });
        let group = self.group(volume);
        if let Ok(group) = &group
            && group.leading()
        {
            return Ok(group.clone());
        }
        let own = self.site.node_state.identity.node;
        let known = group.ok().and_then(|group| group.leader());
        // A node without a replica does not know the leader, so it redirects to a replica.
        let map = self.map.get();
        let replicas = map.group(volume.group).map(|group| &group.replicas[..]);
        let other =
            known.or_else(|| replicas.unwrap_or_default().iter().map(|replica| replica.node).find(|node| *node != own));
        match other.filter(|node| *node != own).and_then(|node| self.map.node(node)) {
            Some(node) => Err(Ok(MirrorResponse::Elsewhere { node: node.id, addr: node.addr })),
            None => Err(busy),
        }
    }
}

pub(super) fn may_read(peer: &PeerSite, volume: &Volume) -> bool {
    volume.is_live() && (peer.reads_everything() || peer.only.contains(&volume.name))
}

/// Proposes one mirror step.
pub(super) async fn step(group: &Group, volume: VolumeId, step: MirrorStep) -> Result<Outcome, Refusal> {
    group.propose(None, Command::Step(Step::Mirror { volume, step: Box::new(step) })).await
}

/// Builds a page of a diff in short passes, because each pass blocks the state machine.
async fn build_page(group: &Group, of: Difference, mut place: DeltaCursor) -> Result<Page, Refusal> {
    let mut all = Page::default();
    for _ in 0..PASSES {
        let page = group.read_local(|view| delta::page(view, of.volume, (of.from, of.to), &place, RECORDS))??;
        all.deltas.extend(page.deltas);
        all.origins.extend(page.origins);
        all.next = page.next;
        match &all.next {
            Some(next) if !all.is_full() => place = next.clone(),
            _ => break,
        }
        tokio::task::yield_now().await;
    }
    Ok(all)
}
