//! Replicates one mirror from its source. The leader of the volume's group runs this driver, which carries out the
//! decisions of `weft_core::mirror`.

mod exchange;
mod keep;
mod named;
mod verify;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;
use weft_core::broken::Bug;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, NodeId, SlotId, SpaceId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::mirror::copies::{self, Copy};
use weft_core::mirror::delta::{Delta, Page, chunks};
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse, Offer, Offered};
use weft_core::mirror::plan::{Action, MissingChunk, Planner};
use weft_core::mirror::step::{DeltaBatch, changed, of_id};
use weft_core::mirror::{
    self, CommonSnapshot, DeltaCursor, DestinationState, MirrorState, MirrorStep, State, Transfer, TransferStats, check,
};
use weft_core::namespace::inode::{Dirent, ExtentBody, SlotRef};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::snapshot::Snapshot;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use super::Mirrors;
use super::chunks::FetchError;
use super::lazy::require_lazy;
use super::link::{Link, RemoteChunk, unexpected};
use super::policies::Governance;
use super::prefetch::{Difference, Prefetcher};
use super::serve::step;
use crate::chunk::RateLimiter;
use crate::chunk::index::ChunkKey;
use crate::meta::Group;
use crate::meta::copier::Uploader;

/// Interval between polls of the source for a continuous mirror.
const CONTINUOUS: Duration = Duration::from_secs(1);
/// Interval between checks of the mirror's configured state.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Initial and maximum backoff after an error.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Lazy mirrors share their attempts to connect, so they can retry sooner.
const MAX_LAZY_BACKOFF: Duration = Duration::from_secs(4);
/// Minimum interval between two records that the source has nothing new.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum redirects while looking for the source's leader.
const MAX_REDIRECTS: usize = 6;
/// On a rate-limited link, chunks are requested this many seconds of transfer ahead.
const AHEAD_S: u64 = 10;
/// Timeout for telling a source that this volume no longer mirrors it.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a promoted volume checks its former source for changes.
const DIVERGENCE_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum other spaces searched for a chunk before it is requested from the source. Each costs a few record lookups.
const NEIGHBOURS: usize = 16;
/// Approximate maximum records and bytes per log entry.
const RECORDS: usize = 384;
const BYTES: usize = 1 << 20;

/// Drives a mirror until this node loses leadership of its group, or the mirror is deleted. In the latter case it
/// notifies the source.
pub(super) async fn run(mirrors: Arc<Mirrors>, group: Arc<Group>, volume: VolumeId) {
    let mut follow = Replicator {
        mirrors,
        group,
        volume,
        link: None,
        leader: None,
        uploader: None,
        polled_at: None,
        reported_at: None,
        stored: BTreeMap::new(),
        copied: BTreeSet::new(),
        partial: BTreeMap::new(),
        is_lazy: false,
        keeping: keep::Keeping::default(),
        exchange: exchange::Exchange::default(),
    };
    follow.is_lazy = follow.group.read_local(|view| mirror::lazy::is_lazy(view, volume)).unwrap_or(true);

    let mut pause = INITIAL_BACKOFF;
    let mut last = None::<DestinationState>;
    let is_kept = |follow: &Replicator| follow.mirrors.map.index().volume(volume).is_some_and(|own| own.is_retained());
    let mut directories = follow.mirrors.copier.storage.watch_directory();
    while follow.group.leading() && !is_kept(&follow) {
        let ordered = follow.group.mirror_ordered();
        let serial = follow.settings().map(|mirror| mirror.serial);
        let target = match follow.target() {
            Ok(Some(target)) => target,
            Ok(None) => {
                if let Some(last) = last.as_ref().filter(|last| !follow.is_followed_by(last)) {
                    // If the source is unreachable, the operator can run `weft mirror delete` there.
                    let _ = tokio::time::timeout(RELEASE_TIMEOUT, follow.release(last, 0)).await;
                }
                break;
            }
            Err(refusal) => {
                tracing::warn!(%volume, %refusal, "cannot read the mirror's state");
                tokio::time::sleep(MAX_BACKOFF).await;
                continue;
            }
        };
        match last.take() {
            Some(former) if former.token != target.token => follow.leave(&former, &target).await,
            // A link's flow control windows are sized for the rate limit.
            Some(before) if before.terms.limit_kbit != target.terms.limit_kbit => follow.link = None,
            _ => {}
        }
        if let Some(uploader) = &follow.uploader {
            uploader.keep_alive(&follow.group);
        }
        let rest = match follow.turn(&target).await {
            Ok(rest) => {
                follow.note(|status| status.stall = None);
                pause = INITIAL_BACKOFF;
                rest
            }
            Err(Refusal::NotLeader { .. }) => break,
            Err(refusal) => {
                if let Refusal::SessionEnded { .. } | Refusal::NoSession { .. } | Refusal::ChunkNotYours { .. } =
                    refusal
                {
                    follow.uploader = None;
                    follow.stored = BTreeMap::new();
                }
                tracing::info!(%volume, source = %source(&target), %refusal, "mirror failed; will retry");
                follow.record_error(&target, &refusal).await;
                follow.report(&target, Some(&refusal)).await;
                let rest = pause;
                pause = (2 * pause).min(if needs_operator(&refusal) { MAX_BACKOFF } else { follow.max_backoff() });
                follow.note(|status| status.stall = needs_operator(&refusal).then(|| refusal.to_string()));
                rest
            }
        };
        last = Some(target);
        // An operator command cuts the pause short.
        let changed =
            directories.wait_for(|directory| directory.lazy_mirror(volume).map(|mirror| mirror.serial) != serial);
        tokio::select! {
            biased;
            () = ordered => {}
            true = async { changed.await.is_ok() } => {}
            () = tokio::time::sleep(rest) => {}
        }
    }
    follow.mirrors.fleet.lazy.lock().remove(&volume);
    follow.mirrors.fleet.sources.lock().remove(&volume);
    if let Some(uploader) = follow.uploader {
        let end = Command::EndSession { client: uploader.client, space: uploader.space };
        // If this fails, the next leader ends the session, because it did not open it.
        let _ = follow.group.propose(None, end).await;
    }
}

fn source(target: &DestinationState) -> String {
    format!("{}:{}", target.site_name, target.volume)
}

fn no_common(target: &DestinationState) -> Refusal {
    let why = format!(
        "{} has no snapshot in common with this volume; run `weft mirror delete` and mirror into a new volume",
        source(target)
    );
    Refusal::Invalid { why }
}

struct Replicator {
    mirrors: Arc<Mirrors>,
    group: Arc<Group>,
    volume: VolumeId,
    link: Option<Link>,
    /// The last known leader of the source's group, and its address.
    leader: Option<(NodeId, String)>,
    uploader: Option<Arc<Uploader>>,
    /// When the source was last polled.
    polled_at: Option<Instant>,
    reported_at: Option<Instant>,
    /// Chunks that are stored but not referenced yet, by origin id.
    stored: BTreeMap<ChunkId, Copy>,
    /// Those of `stored` that were copied from another local space.
    copied: BTreeSet<ChunkId>,
    /// Partly received chunks, by origin id.
    partial: BTreeMap<ChunkId, BytesMut>,
    is_lazy: bool,
    keeping: keep::Keeping,
    exchange: exchange::Exchange,
}

impl Replicator {
    fn target(&self) -> Result<Option<DestinationState>, Refusal> {
        Ok(self.group.read_local(|view| mirror::read_state(view, self.volume))?.target)
    }

    fn max_backoff(&self) -> Duration {
        if self.is_lazy { MAX_LAZY_BACKOFF } else { MAX_BACKOFF }
    }

    /// Whether the former source now mirrors this volume, or might. It then releases its snapshots itself. A release
    /// that arrived after the two had swapped roles again would drop their common snapshot.
    fn is_followed_by(&self, former: &DestinationState) -> bool {
        let state = self.group.read_local(|view| mirror::read_state(view, self.volume));
        state.map_or(true, |state| state.followers.iter().any(|follower| former.is(follower)))
    }

    /// Handles a switch to another source, or a new mirror of the same source. Discards all state about the former one.
    async fn leave(&mut self, former: &DestinationState, target: &DestinationState) {
        // If the source is the same, it moves the hold on the common snapshot to the new mirror.
        if (former.site, &former.volume) != (target.site, &target.volume) {
            // If the source is unreachable, the operator can run `weft mirror delete` there.
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, self.release(former, 0)).await;
        }
        self.link = None;
        self.leader = None;
        self.polled_at = None;
        self.reported_at = None;
    }

    async fn record_status(&self, current: Option<Timestamp>, last_error: String) -> Result<(), Refusal> {
        step(&self.group, self.volume, MirrorStep::Say { current, trouble: last_error }).await.map(drop)
    }

    /// Records an error in the mirror's state, unless it is already there.
    async fn record_error(&self, target: &DestinationState, refusal: &Refusal) {
        let why = refusal.to_string();
        if !self.target().is_ok_and(|now| now.is_some_and(|now| now.follows())) {
            return;
        }
        if needs_operator(refusal) {
            self.group.stalled_mirrors().lock().insert(self.volume, why.clone());
        }
        if target.trouble.as_ref().is_none_or(|known| known.why != why) {
            // If the group cannot commit, that is the bigger problem.
            let _ = self.record_status(None, why).await;
        }
    }

    /// Does the next piece of work, and returns how long to sleep.
    async fn turn(&mut self, target: &DestinationState) -> Result<Duration, Refusal> {
        let now = self.mirrors.clock.now();
        match &target.transfer {
            _ if !target.follows() => {
                self.check_divergence(target).await;
                Ok(CHECK_INTERVAL)
            }
            Some(transfer) if transfer.undo || target.state == State::Ending => {
                self.group.undo(self.volume, Instant::now() + CHECK_INTERVAL).await.or_else(busy)?;
                Ok(Duration::ZERO)
            }
            _ if target.state != State::Running || !target.terms.open(now) => {
                // On resumption, poll at once and record the result.
                self.link = None;
                self.polled_at = None;
                self.reported_at = None;
                Ok(CHECK_INTERVAL)
            }
            _ if self.mirrors.groups.is_packed() => {
                self.link = None;
                Err(Refusal::NoSpace { why: "the metadata disk is full, so the mirror accepts no new data".into() })
            }
            Some(transfer) => match self.transfer(target, transfer).await {
                // Two successive leaders may each have been offered a snapshot, and the source keeps only the later
                // one.
                Err(refusal @ Refusal::NoSnapshot { .. }) => {
                    tracing::info!(volume = %self.volume, %refusal, "the snapshot being transferred is gone from the source; restarting with a newer one");
                    self.group.undo(self.volume, Instant::now() + CHECK_INTERVAL).await.or_else(busy)?;
                    Ok(Duration::ZERO)
                }
                over => over.map(|()| Duration::ZERO),
            },
            None => {
                // A path that cannot be kept must not hold back a snapshot in which it can.
                let kept = self.keep_shown(target).await;
                if let Some(check) = target.check.as_ref().filter(|check| check.done.is_none()) {
                    self.verify(target, check).await?;
                    return Ok(Duration::ZERO);
                }
                let every = match target.terms.every_s {
                    0 => CONTINUOUS,
                    every => Duration::from_secs(every.into()),
                };
                let left = self.polled_at.map_or(Duration::ZERO, |polled_at| every.saturating_sub(polled_at.elapsed()));
                if !left.is_zero() {
                    kept?;
                    self.exchange(target).await?;
                    return Ok(left.min(CHECK_INTERVAL));
                }
                self.poll_source(target, now, kept.err()).await?;
                self.polled_at = Some(Instant::now());
                Ok(Duration::ZERO)
            }
        }
    }

    /// Checks whether a promoted volume and its former source have both changed since the promotion. Diverged volumes
    /// are never merged, so the operator must be told.
    async fn check_divergence(&mut self, target: &DestinationState) {
        if self.polled_at.is_some_and(|polled_at| polled_at.elapsed() < DIVERGENCE_CHECK_INTERVAL) {
            return;
        }
        self.polled_at = Some(Instant::now());
        let since = target.base.id;
        if !self.group.read_local(|view| changed(view, self.volume, since)).unwrap_or(false) {
            return;
        }
        let ask = MirrorRequest::Changed { volume: target.volume.clone(), since };
        // If the other site is unreachable, there is nothing to report.
        let Ok(MirrorResponse::Changed(both)) = self.ask(target, &ask).await else { return };
        let source = source(target);
        let why = match both {
            true => {
                let common = self.group.read_local(|view| of_id(view, self.volume, since));
                let called = |snapshot: Snapshot| String::from_utf8_lossy(snapshot.name.as_bytes()).into_owned();
                let common = common.ok().flatten().map(called).unwrap_or_default();
                let own = self.name().unwrap_or_default();
                let theirs = &target.volume;
                format!(
                    "{source} has also changed since this volume was promoted. Compare `weft snapshot diff \
                     {own}@{common}` here with `weft snapshot diff {theirs}@{common}` there. Then run `weft mirror reverse \
                     {theirs}` there, or `weft mirror reverse {own} --from {source}` here; the volume that becomes the mirror \
                     keeps its own changes in a snapshot"
                )
            }
            false => String::new(),
        };
        if target.trouble.as_ref().map_or("", |known| &known.why) != why {
            // If this fails, the next check records it.
            let _ = self.record_status(None, why).await;
        }
    }

    /// Polls the source, and begins a transfer if it has a new snapshot. `unkept` stays the mirror's error otherwise.
    async fn poll_source(
        &mut self,
        target: &DestinationState,
        now: Timestamp,
        unkept: Option<Refusal>,
    ) -> Result<(), Refusal> {
        let (offered, governance) = self.offer(target).await?;
        let common = offered.base;
        if !target.known.is_empty() {
            if common.id == 0 {
                return Err(no_common(target));
            }
            step(&self.group, self.volume, MirrorStep::Agree { id: common.id }).await?;
            return Ok(());
        }
        if common.id != target.base.id {
            return Err(no_common(target));
        }
        self.mirrors.govern(&self.group, self.volume, governance, common.id == 0).await?;
        if let Some(current) = offered.current(now) {
            // This step also makes the volume match its source, if it did not before.
            let news = target.trouble.is_some() || target.history.is_empty();
            if news || self.reported_at.is_none_or(|reported_at| reported_at.elapsed() >= STATUS_INTERVAL) {
                self.reported_at = Some(Instant::now());
                self.record_status(Some(current), unkept.as_ref().map(Refusal::to_string).unwrap_or_default()).await?;
            }
            return Ok(());
        }
        let Offered { volume, latest, name, bytes, .. } = offered;
        let here = match common.id {
            0 => None,
            id => self.group.read_local(|view| of_id(view, self.volume, id))?,
        };
        let transfer = Transfer {
            to: latest,
            name: Some(name),
            from: common.epoch,
            volume,
            place: DeltaCursor::default(),
            complete: false,
            undo: false,
            began: now,
            bytes: bytes.saturating_sub(here.map_or(0, |here| here.bytes)),
            tally: TransferStats::default(),
        };
        let begin = MirrorStep::Begin { base: target.base.id, transfer: Box::new(transfer) };
        step(&self.group, self.volume, begin).await.map(drop)
    }

    /// The volume's name.
    fn name(&self) -> Option<String> {
        let map = self.mirrors.map.get();
        map.volume(self.volume).map(|volume| volume.name.clone())
    }

    async fn offer(&mut self, target: &DestinationState) -> Result<(Offered, Governance), Refusal> {
        let points: Vec<CommonSnapshot> =
            if target.known.is_empty() { vec![target.base] } else { target.known.clone() };
        let have = points.iter().map(|point| point.id).filter(|id| *id != 0).collect();
        let follower = self.name().ok_or_else(|| Refusal::NoVolume { what: self.volume.to_string() })?;
        let offer = Offer { volume: target.volume.clone(), token: target.token, follower, have };
        let plain = if self.is_lazy { MirrorRequest::OfferLazy } else { MirrorRequest::Offer };
        let ask = if self.update_named(target).await? { MirrorRequest::OfferNamed(offer) } else { plain(offer) };
        match self.ask(target, &ask).await? {
            MirrorResponse::Offered(offered) => Ok((offered, Governance::default())),
            MirrorResponse::Governed { offered, policies, tenant } => {
                Ok((*offered, Governance { policies, tenant, protections: None }))
            }
            MirrorResponse::Protected { offered, policies, tenant, protections } => {
                Ok((*offered, Governance { policies, tenant, protections: Some(protections) }))
            }
            _ => Err(unexpected()),
        }
    }

    /// Sends a request to the leader of the source's group.
    async fn ask(&mut self, target: &DestinationState, ask: &MirrorRequest) -> Result<MirrorResponse, Refusal> {
        self.ask_at(target, ask, &RateLimiter::new(0)).await
    }

    /// Like `ask`, with a rate limit on the response.
    async fn ask_at(
        &mut self,
        target: &DestinationState,
        ask: &MirrorRequest,
        pace: &RateLimiter,
    ) -> Result<MirrorResponse, Refusal> {
        for _ in 0..MAX_REDIRECTS {
            let link = match self.link.take().filter(|link| !link.is_closed()) {
                Some(link) => link,
                None => self.connect(target).await?,
            };
            let response = match self.is_lazy {
                true => self.mirrors.while_alive(&link, link.ask_at(ask, pace)).await,
                false => link.ask_at(ask, pace).await,
            };
            match response {
                Ok(MirrorResponse::Elsewhere { node, addr }) => {
                    // If the source connects to this site, its leader may have an inbound connection too.
                    let called = self.mirrors.callers.lock().get(&(target.site, node)).cloned();
                    self.link = called.filter(|link| !link.is_closed());
                    self.leader = Some((node, addr));
                }
                response => {
                    // A node that answers instead of the known leader has replaced it.
                    if response.is_ok() && self.leader.as_ref().is_some_and(|(node, _)| *node != link.node) {
                        self.leader = None;
                    }
                    self.link = Some(link);
                    return response;
                }
            }
        }
        Err(Refusal::Busy { retry_after_ms: 500 })
    }

    /// Transfers all deltas and chunks of a snapshot, then publishes it.
    async fn transfer(&mut self, target: &DestinationState, transfer: &Transfer) -> Result<(), Refusal> {
        let uploader = self.uploader().await?;
        uploader.only(self.stored.values().map(|copy| copy.chunk));
        let pace = Arc::new(RateLimiter::new(target.terms.bytes_per_s().unwrap_or(0)));
        let mut planner = Planner::new((!transfer.complete).then(|| transfer.place.clone()));
        if let Some(rate) = target.terms.bytes_per_s() {
            planner = planner.within(rate.saturating_mul(AHEAD_S));
        }
        // On a rate-limited link, prefetch one second's worth of pages.
        let max_ahead = target.terms.bytes_per_s().map_or(u64::MAX, |rate| rate / BYTES as u64);
        let mut ahead = Prefetcher::new(
            Difference { volume: transfer.volume, from: transfer.from, to: transfer.to.epoch },
            max_ahead,
        );
        let neighbours = self.neighbours(target);
        let mut pages: VecDeque<ReceivedPage> = VecDeque::new();
        // Only the chunks that are still missing, which the pages in memory bound.
        let mut sources: BTreeMap<ChunkId, RemoteChunk> = BTreeMap::new();
        let mut under_way: FuturesUnordered<BoxFuture<'static, Event>> = FuturesUnordered::new();
        let mut link = self.link.take().filter(|link| !link.is_closed());
        match &link {
            Some(link) => {
                confirm(link, transfer).await?;
                planner.linked();
            }
            None => under_way.push(self.reconnect(target, Duration::ZERO)),
        }
        let mut pause = INITIAL_BACKOFF;
        let mut look = tokio::time::interval(CHECK_INTERVAL);
        loop {
            while let Some(todo) = planner.todo() {
                let mirrors = self.mirrors.clone();
                let there = link.clone();
                match todo {
                    Action::Publish => {
                        self.link = link;
                        return self.publish(target, transfer).await;
                    }
                    Action::Lay => {
                        let Some(here) = pages.front() else { return Err(gone()) };
                        let work = self.prepare(transfer, here, &uploader)?;
                        let group = self.group.clone();
                        let volume = self.volume;
                        let lay = if self.is_lazy { MirrorStep::LayLazily } else { MirrorStep::Lay };
                        under_way
                            .push(Box::pin(async move { Event::Laid(apply_entries(&group, volume, work, lay).await) }));
                    }
                    Action::Ask(place) => {
                        let Some(there) = there else { return Err(gone()) };
                        let pace = pace.clone();
                        let page = ahead.page(place, move |ask| {
                            let there = there.clone();
                            let pace = pace.clone();
                            async move { there.ask_at(&ask, &pace).await }
                        });
                        under_way.push(Box::pin(async move { Event::Page(page.await) }));
                    }
                    Action::Fetch(MissingChunk { chunk: origin, .. }) => {
                        let (Some(there), Some(from)) = (there, sources.get(&origin).copied()) else {
                            return Err(gone());
                        };
                        let got = self.partial.remove(&origin).unwrap_or_default();
                        let pace = pace.clone();
                        let uploader = uploader.clone();
                        let near = find_near(&neighbours, origin, from.len);
                        under_way.push(Box::pin(async move {
                            if let Some(key) = near
                                && let Ok(copy) = mirrors.copier.copy(key, from.len, &uploader).await
                            {
                                return Event::Copied(origin, copy);
                            }
                            Event::Chunk(origin, mirrors.fetch(&there, from, got, &pace, &uploader).await)
                        }));
                    }
                }
            }
            let came = tokio::select! {
                biased;
                came = under_way.next() => came.ok_or_else(gone)?,
                _ = look.tick() => {
                    uploader.keep_alive(&self.group);
                    let now = self.target()?;
                    let goes_on = now.as_ref().is_some_and(|now| {
                        now.state == State::Running
                            && !self.mirrors.groups.is_packed()
                            && now.terms == target.terms
                            && now.terms.open(self.mirrors.clock.now())
                            && now.transfer.as_ref().is_some_and(|now| now.to.id == transfer.to.id && !now.undo)
                    });
                    if !goes_on || !self.group.leading() {
                        self.link = link;
                        return Ok(());
                    }
                    continue;
                }
            };
            let lost = match came {
                Event::Link(Ok(made)) => {
                    confirm(&made, transfer).await?;
                    pause = INITIAL_BACKOFF;
                    link = Some(made);
                    planner.linked();
                    None
                }
                Event::Link(Err(refusal)) => {
                    self.record_error(target, &refusal).await;
                    pause = (2 * pause).min(self.max_backoff());
                    under_way.push(self.reconnect(target, pause));
                    None
                }
                Event::Page(Ok(MirrorResponse::Page(page))) => {
                    let (mut wanted, saved_bytes) = self.wanted(transfer, &page, &mut sources)?;
                    if self.is_lazy {
                        sources.clear();
                        self.leave_at_source(std::mem::take(&mut wanted), &uploader)?;
                    }
                    tracing::debug!(volume = %self.volume, deltas = page.deltas.len(), chunks = wanted.len(), "received a page");
                    planner.page(page.next.clone(), wanted);
                    pages.push_back(ReceivedPage { page, saved_bytes });
                    None
                }
                Event::Page(Ok(MirrorResponse::Elsewhere { node, addr })) => {
                    planner.no_page();
                    ahead.clear();
                    self.leader = Some((node, addr));
                    Some(Refusal::Unknown { why: "redirected to another node that holds the volume's records".into() })
                }
                Event::Page(Ok(_)) => return Err(unexpected()),
                Event::Page(Err(refusal)) => {
                    planner.no_page();
                    ahead.clear();
                    Some(refusal)
                }
                Event::Copied(origin, copy) => {
                    sources.remove(&origin);
                    self.stored.insert(origin, copy);
                    self.copied.insert(copy.chunk);
                    planner.stored(origin);
                    None
                }
                Event::Chunk(origin, Ok(copy)) => {
                    sources.remove(&origin);
                    self.stored.insert(origin, copy);
                    planner.stored(origin);
                    None
                }
                Event::Chunk(origin, Err(FetchError::Remote(refusal, got))) => {
                    self.partial.insert(origin, got);
                    planner.failed(origin);
                    Some(refusal)
                }
                Event::Chunk(_, Err(FetchError::Local(refusal))) => return Err(refusal),
                Event::Laid(laid) => {
                    laid?;
                    for origin in pages.pop_front().into_iter().flat_map(|here| origins_of(&here.page)) {
                        // From now on, later pages find this chunk through the committed records.
                        if let Some(copy) = self.stored.remove(&origin) {
                            uploader.settle(copy.chunk);
                            self.copied.remove(&copy.chunk);
                        }
                    }
                    tracing::debug!(volume = %self.volume, left = pages.len(), "applied a page");
                    planner.laid();
                    None
                }
            };
            let Some(refusal) = lost else { continue };
            if !matches!(refusal, Refusal::Unknown { .. }) && link.as_ref().is_some_and(|link| !link.is_closed()) {
                return Err(refusal);
            }
            // All requests on this link fail now, and are retried on the next one.
            if let Some(link) = link.take() {
                link.close();
                planner.lost();
                under_way.push(self.reconnect(target, INITIAL_BACKOFF));
            }
        }
    }

    fn connect(&self, target: &DestinationState) -> BoxFuture<'static, Result<Link, Refusal>> {
        let mirrors = self.mirrors.clone();
        let leader = self.leader.clone();
        let DestinationState { site, site_name, terms, .. } = target.clone();
        match self.is_lazy {
            true => Box::pin(async move {
                let link = mirrors.shared_link(site, terms.waits, leader.as_ref()).await?;
                require_lazy(&link).map(|()| link)
            }),
            false => Box::pin(async move { mirrors.connect(site, &site_name, terms, leader.as_ref()).await }),
        }
    }

    fn reconnect(&self, target: &DestinationState, pause: Duration) -> BoxFuture<'static, Event> {
        let connect = self.connect(target);
        Box::pin(async move {
            tokio::time::sleep(pause).await;
            Event::Link(connect.await)
        })
    }

    async fn uploader(&mut self) -> Result<Arc<Uploader>, Refusal> {
        if let Some(uploader) = &self.uploader {
            return Ok(uploader.clone());
        }
        let map = self.mirrors.map.get();
        let volume = map.volume(self.volume);
        let volume = volume.ok_or_else(|| Refusal::NoVolume { what: self.volume.to_string() })?;
        let uploader = Uploader::open(&self.mirrors.copier, &self.group, volume.space, volume.replication).await?;
        let uploader = Arc::new(uploader);
        self.uploader = Some(uploader.clone());
        Ok(uploader)
    }

    /// The spaces of other volumes that mirror the same site. They have the same chunks if a volume was cloned there or
    /// is mirrored twice. Other tenants' volumes are excluded, or their data could be obtained by chunk id.
    fn neighbours(&self, target: &DestinationState) -> Vec<(Arc<Group>, SpaceId)> {
        let map = self.mirrors.map.get();
        let Some(own) = map.volume(self.volume) else { return Vec::new() };
        let is_near =
            |state: MirrorState| state.target.is_some_and(|other| other.follows() && other.site == target.site);
        let mut found: BTreeMap<SpaceId, Arc<Group>> = BTreeMap::new();
        for volume in map.volumes.iter().filter(|volume| volume.space != own.space && volume.tenant == own.tenant) {
            // Skip groups without a local replica; their chunks are transferred instead.
            let Some(group) = self.mirrors.groups.group(volume.group) else { continue };
            if found.len() < NEIGHBOURS
                && group.read_local(|view| mirror::read_state(view, volume.id)).is_ok_and(is_near)
            {
                found.insert(volume.space, group);
            }
        }
        found.into_iter().map(|(space, group)| (group, space)).collect()
    }

    /// The local copy of an origin chunk, whether or not it is referenced yet.
    fn here(&self, space: SpaceId, origin: ChunkId) -> Result<Option<Copy>, Refusal> {
        match self.group.read_local(|view| copies::find(view, space, origin))? {
            Some(copy) => Ok(Some(copy)),
            None => Ok(self.stored.get(&origin).copied()),
        }
    }

    /// The chunks of a page that must be fetched, and the total bytes of those that are already here.
    fn wanted(
        &self,
        transfer: &Transfer,
        page: &Page,
        sources: &mut BTreeMap<ChunkId, RemoteChunk>,
    ) -> Result<(Vec<MissingChunk>, u64), Refusal> {
        let space = self.uploader.as_ref().map(|uploader| uploader.space).unwrap_or_default();
        let origins: BTreeMap<ChunkId, ChunkId> = page.origins.iter().copied().collect();
        let mut wanted = Vec::new();
        let mut saved = 0;
        let mut seen = BTreeSet::new();
        let extents = page.deltas.iter().flat_map(|delta| match delta {
            Delta::Stretch { extents, .. } => &extents[..],
            _ => &[],
        });
        for extent in extents {
            let ExtentBody::Chunk { chunk, pg, chunk_len: len, .. } = extent.body else { continue };
            let origin = origins.get(&chunk).copied().unwrap_or(chunk);
            if !seen.insert(origin) {
                continue;
            }
            match self.here(space, origin)? {
                Some(copy) if copy.len == len => {
                    saved += if self.stored.contains_key(&origin) { 0 } else { u64::from(len) }
                }
                Some(_) => {
                    return Err(Refusal::Invalid {
                        why: format!("chunk {origin} has a different length on the source"),
                    });
                }
                None => {
                    sources.insert(origin, RemoteChunk { volume: transfer.volume, chunk, pg, len });
                    wanted.push(MissingChunk { chunk: origin, len });
                }
            }
        }
        Ok((wanted, saved))
    }

    /// Splits a page into log entries, and translates the source's ids to local ones.
    fn prepare(
        &self,
        transfer: &Transfer,
        here: &ReceivedPage,
        uploader: &Uploader,
    ) -> Result<Vec<DeltaBatch>, Refusal> {
        let origins: BTreeMap<ChunkId, ChunkId> = here.page.origins.iter().copied().collect();
        let entry = || DeltaBatch {
            to: transfer.to.id,
            uploader: uploader.client,
            deltas: Vec::new(),
            copies: Vec::new(),
            place: None,
            complete: false,
            tally: TransferStats::default(),
        };
        let mut entries = Vec::new();
        let mut last = entry();
        let mut records = 0;
        let mut bytes = 0;
        let mut inline_bytes = 0;
        let mut sent = BTreeMap::new();
        for delta in &here.page.deltas {
            let mut delta = delta.clone();
            let mut copies = BTreeMap::new();
            match &mut delta {
                // The junction leads to a volume of the other site.
                Delta::Name { is: Some(Dirent::Junction(slot)), .. } => *slot = DANGLING,
                Delta::Stretch { extents, .. } => {
                    for extent in extents {
                        records += 1;
                        match &mut extent.body {
                            ExtentBody::Chunk { chunk, pg, .. } => {
                                let origin = origins.get(chunk).copied().unwrap_or(*chunk);
                                let went =
                                    || Refusal::Unknown { why: "a local chunk was deleted during the transfer".into() };
                                let copy = self.here(uploader.space, origin)?.ok_or_else(went)?;
                                if self.stored.contains_key(&origin) {
                                    copies.insert(copy.chunk, origin);
                                    sent.insert(copy.chunk, copy.len);
                                }
                                *chunk = copy.chunk;
                                *pg = copy.pg;
                            }
                            ExtentBody::Inline(inline) => {
                                bytes += inline.len();
                                inline_bytes += inline.len() as u64;
                            }
                            ExtentBody::Zero => {}
                        }
                    }
                }
                Delta::Attribute { value: Some(value), .. } => bytes += value.len(),
                _ => {}
            }
            records += 1;
            last.deltas.push(delta);
            last.copies.extend(copies);
            if records >= RECORDS || bytes >= BYTES {
                entries.push(std::mem::replace(&mut last, entry()));
                records = 0;
                bytes = 0;
            }
        }
        last.place = here.page.next.clone();
        last.complete = last.place.is_none();
        let size = |chunks: &BTreeMap<ChunkId, u32>| chunks.values().map(|len| u64::from(*len)).sum::<u64>();
        sent.retain(|_, _| !self.is_lazy);
        let new_bytes = size(&sent);
        sent.retain(|chunk, _| !self.copied.contains(chunk));
        let sent_bytes = size(&sent);
        last.tally = TransferStats {
            deltas: here.page.deltas.len() as u64,
            chunks: sent.len() as u64,
            sent_bytes: sent_bytes + inline_bytes,
            saved_bytes: here.saved_bytes + new_bytes - sent_bytes,
        };
        entries.push(last);
        Ok(entries)
    }

    /// Checks the consistency of the applied records, then publishes the snapshot.
    async fn publish(&mut self, target: &DestinationState, transfer: &Transfer) -> Result<(), Refusal> {
        let seed = self.mirrors.rng.roll();
        let mut sum = 0u64;
        let mut next = Some(Bytes::new());
        while let Some(after) = next {
            let (some, more) =
                self.group.read_local(|view| check::consistency_sum(view, self.volume, seed, &after))??;
            sum = sum.wrapping_add(some);
            next = more;
            tokio::task::yield_now().await;
        }
        if sum != 0 {
            let why =
                format!("the deltas received from {} are inconsistent; run `weft fsck` on the source", source(target));
            return Err(Refusal::Invalid { why });
        }
        if self.is_lazy && !Bug::KeptTooLate.is_on() {
            self.fetch_kept(target).await?;
        }

        let CommonSnapshot { id, .. } = transfer.to;
        let name = transfer.name.clone().ok_or_else(gone)?;
        step(&self.group, self.volume, MirrorStep::Publish { id, name }).await?;
        tracing::debug!(volume = %self.volume, "published a transfer");
        // Chunks that are still unreferenced will stay so.
        self.stored.clear();
        self.copied.clear();
        self.partial.clear();
        self.exchange.mark_due();
        // If the release fails, the next offer does it.
        self.release(target, id).await;
        Ok(())
    }

    /// Tells the source which snapshot to keep for this mirror; 0 releases all.
    async fn release(&mut self, target: &DestinationState, keep: u64) {
        let release = MirrorRequest::Release { volume: target.volume.clone(), token: target.token, keep };
        if let Err(refusal) = self.ask(target, &release).await {
            tracing::debug!(volume = %self.volume, %refusal, "cannot release a snapshot on the source");
        }
    }
}

/// A received page.
struct ReceivedPage {
    page: Page,
    /// Bytes of the page's chunks that were already here.
    saved_bytes: u64,
}

/// The result of a concurrent part of a transfer.
enum Event {
    Link(Result<Link, Refusal>),
    Page(Result<MirrorResponse, Refusal>),
    Chunk(ChunkId, Result<Copy, FetchError>),
    /// A chunk copied from another local space.
    Copied(ChunkId, Copy),
    Laid(Result<(), Refusal>),
}

/// Target of a dangling junction: no slot has this number.
const DANGLING: SlotRef = SlotRef { space: SpaceId(0), slot: SlotId(0) };

fn gone() -> Refusal {
    Refusal::Unknown { why: "the transfer's state is inconsistent; resuming from its last cursor".into() }
}

/// Whether an error persists until an operator acts.
pub(super) fn needs_operator(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::Invalid { .. }
            | Refusal::NotTrusted { .. }
            | Refusal::NoVolume { .. }
            | Refusal::NoSpace { .. }
            | Refusal::QuotaExceeded
            | Refusal::Unsupported { .. }
            | Refusal::UpgradeRequired { .. }
            | Refusal::WrongVersion { .. }
    )
}

/// Checks that the epochs of a transfer still mean its snapshots. A restore of the source breaks the link, so once for
/// each link is enough.
async fn confirm(link: &Link, transfer: &Transfer) -> Result<(), Refusal> {
    if link.level() < FeatureLevel::RECOVERY {
        return Ok(());
    }
    link.ask(&MirrorRequest::Confirm { volume: transfer.volume, epoch: transfer.to.epoch, id: transfer.to.id })
        .await
        .map(drop)
}

/// Treats `Busy` as success: the rollback needs more than one turn.
fn busy(refusal: Refusal) -> Result<(), Refusal> {
    if matches!(refusal, Refusal::Busy { .. }) { Ok(()) } else { Err(refusal) }
}

/// Finds a copy of an origin chunk in another local space.
fn find_near(neighbours: &[(Arc<Group>, SpaceId)], origin: ChunkId, len: u32) -> Option<ChunkKey> {
    neighbours.iter().find_map(|(group, space)| {
        let copy = group.read_local(|view| copies::find(view, *space, origin)).ok()??;
        (copy.len == len).then_some(ChunkKey { pg: copy.pg, space: *space, chunk: copy.chunk })
    })
}

/// The origin ids of a page's chunks.
fn origins_of(page: &Page) -> BTreeSet<ChunkId> {
    let origins: BTreeMap<ChunkId, ChunkId> = page.origins.iter().copied().collect();
    chunks(&page.deltas).into_iter().map(|chunk| origins.get(&chunk).copied().unwrap_or(chunk)).collect()
}

async fn apply_entries(
    group: &Group,
    volume: VolumeId,
    entries: Vec<DeltaBatch>,
    lay: fn(Box<DeltaBatch>) -> MirrorStep,
) -> Result<(), Refusal> {
    for laid in entries {
        let laid = Box::new(laid);
        while step(group, volume, lay(laid.clone())).await? == (Outcome::Stepped { more: true }) {}
    }
    Ok(())
}
