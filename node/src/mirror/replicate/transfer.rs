//! Transfers the deltas and chunks of one snapshot: the driver of [`Planner`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::level::FeatureLevel;
use weft_core::mirror::copies::{self, Copy};
use weft_core::mirror::delta::Page;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::mirror::plan::{Action, Planner};
use weft_core::mirror::{DeltaCursor, DestinationState, MirrorStep, State, Transfer};
use weft_core::refusal::Refusal;
use weft_proto::rate::RateLimiter;

use super::neighbours::find_near;
use super::pages::{BYTES, ReceivedPage, Wanted, apply_entries, origins_of};
use super::{CHECK_INTERVAL, INITIAL_BACKOFF, Replicator, gone};
use crate::meta::Group;
use crate::meta::copier::Uploader;
use crate::mirror::chunks::FetchError;
use crate::mirror::failures::Attempt;
use crate::mirror::link::{Link, RemoteChunk, unexpected};
use crate::mirror::prefetch::{Difference, Prefetcher};

/// On a rate-limited link, chunks are requested this many seconds of transfer ahead.
const AHEAD_S: u64 = 10;

/// The result of a concurrent part of a transfer.
enum Event {
    Link(Attempt, Result<Link, Refusal>),
    Page(Result<MirrorResponse, Refusal>),
    Chunk(ChunkId, Result<Copy, FetchError>),
    /// A chunk copied from another local space.
    Copied(ChunkId, Copy),
    /// A chunk that was here already is intact, or has been stored again.
    Intact(ChunkId),
    Applied(Result<(), Refusal>),
}

/// The state of a transfer in progress. Dropping it cancels the work under way.
struct TransferDriver<'a> {
    replicator: &'a mut Replicator,
    target: &'a DestinationState,
    transfer: &'a Transfer,
    /// `None` while a connection is being made.
    link: Option<Link>,
    backoff: Duration,
    under_way: FuturesUnordered<BoxFuture<'static, Event>>,
    /// Only the chunks that are still missing or unchecked, which the pages in memory bound.
    sources: BTreeMap<ChunkId, RemoteChunk>,
    /// The pages that are not applied yet, oldest first.
    pages: VecDeque<ReceivedPage>,
    neighbours: Vec<(Arc<Group>, SpaceId)>,
    prefetcher: Prefetcher,
    planner: Planner,
    pace: Arc<RateLimiter>,
    uploader: Arc<Uploader>,
}

impl Replicator {
    /// Transfers all deltas and chunks of a snapshot, then publishes it.
    pub(super) async fn transfer(&mut self, target: &DestinationState, transfer: &Transfer) -> Result<(), Refusal> {
        let uploader = self.uploader().await?;
        uploader.only(self.stored.values().map(|copy| copy.chunk));

        let mut driver = TransferDriver::new(self, target, transfer, uploader);
        driver.run().await
    }
}

impl<'a> TransferDriver<'a> {
    /// Takes over the replicator's link.
    fn new(
        replicator: &'a mut Replicator,
        target: &'a DestinationState,
        transfer: &'a Transfer,
        uploader: Arc<Uploader>,
    ) -> TransferDriver<'a> {
        let rate = target.terms.bytes_per_s();
        let pace = Arc::new(RateLimiter::new(rate.unwrap_or(0)));
        let mut planner = Planner::new((!transfer.complete).then(|| transfer.place.clone()));
        if let Some(rate) = rate {
            planner = planner.within(rate.saturating_mul(AHEAD_S));
        }

        // On a rate-limited link, prefetch one second's worth of pages.
        let max_ahead = rate.map_or(u64::MAX, |rate| rate / BYTES as u64);
        let difference = Difference { volume: transfer.volume, from: transfer.from, to: transfer.to.epoch };
        let prefetcher = Prefetcher::new(difference, max_ahead);

        let neighbours = replicator.neighbours(target);
        let link = replicator.link.take().filter(|link| !link.is_closed());
        TransferDriver {
            replicator,
            target,
            transfer,
            link,
            backoff: INITIAL_BACKOFF,
            under_way: FuturesUnordered::new(),
            sources: BTreeMap::new(),
            pages: VecDeque::new(),
            neighbours,
            prefetcher,
            planner,
            pace,
            uploader,
        }
    }

    /// Runs until the snapshot is published or the transfer is no longer wanted, and then hands the link back.
    async fn run(&mut self) -> Result<(), Refusal> {
        match &self.link {
            Some(link) => {
                confirm(link, self.transfer).await?;
                self.planner.linked();
            }
            None => self.reconnect(Duration::ZERO),
        }

        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        loop {
            while let Some(action) = self.planner.todo() {
                match action {
                    Action::Ask(place) => self.request_page(place)?,
                    Action::Fetch(missing) => self.fetch_chunk(missing.chunk)?,
                    Action::Lay => self.apply_page()?,
                    Action::Publish => {
                        self.replicator.link = self.link.clone();
                        return self.replicator.publish(self.target, self.transfer).await;
                    }
                }
            }

            let event = tokio::select! {
                biased;
                event = self.under_way.next() => event.ok_or_else(gone)?,
                _ = checks.tick() => {
                    self.uploader.keep_alive(&self.replicator.group);
                    if !self.should_continue()? || self.replicator.successor(self.target).await?.is_some() {
                        self.replicator.link = self.link.take();
                        return Ok(());
                    }
                    continue;
                }
            };
            self.handle(event).await?;
        }
    }

    /// Whether this node still leads, and the mirror still wants this transfer on the same terms.
    fn should_continue(&self) -> Result<bool, Refusal> {
        let mirrors = &self.replicator.mirrors;
        let is_wanted = self.replicator.target()?.is_some_and(|now| {
            now.state == State::Running
                && !mirrors.groups.is_packed()
                && now.terms == self.target.terms
                && now.terms.open(mirrors.clock.now())
                && now.transfer.as_ref().is_some_and(|now| now.to.id == self.transfer.to.id && !now.undo)
        });
        Ok(is_wanted && self.replicator.group.leading())
    }

    fn reconnect(&mut self, pause: Duration) {
        let connect = self.replicator.connect(self.target);
        self.under_way.push(Box::pin(async move {
            tokio::time::sleep(pause).await;
            let attempt = Attempt::begin();
            Event::Link(attempt, connect.await)
        }));
    }

    fn request_page(&mut self, place: DeltaCursor) -> Result<(), Refusal> {
        let link = self.link.clone().ok_or_else(gone)?;

        let pace = self.pace.clone();
        let page = self.prefetcher.page(place, move |ask| {
            let link = link.clone();
            let pace = pace.clone();
            async move { link.ask_at(&ask, &pace).await }
        });
        self.under_way.push(Box::pin(async move { Event::Page(page.await) }));
        Ok(())
    }

    /// Starts to check a chunk that has a record here. Any other is copied from a neighbour, or else the rest of it is
    /// fetched from the source.
    fn fetch_chunk(&mut self, origin: ChunkId) -> Result<(), Refusal> {
        let link = self.link.clone().ok_or_else(gone)?;
        let from = self.sources.get(&origin).copied().ok_or_else(gone)?;

        let got = self.replicator.partial.remove(&origin).unwrap_or_default();
        let mirrors = self.replicator.mirrors.clone();
        let pace = self.pace.clone();
        let uploader = self.uploader.clone();

        if let Some(copy) = self.replicator.group.read_local(|view| copies::find(view, uploader.space, origin))? {
            self.under_way.push(Box::pin(async move {
                let checked = match mirrors.copier.is_intact(copy, &uploader).await {
                    Ok(true) => Ok(()),
                    Ok(false) => mirrors.fetch_again(&link, from, got, &pace, uploader.space, copy).await,
                    Err(refusal) => Err(FetchError::Local(refusal)),
                };
                checked.map_or_else(|error| Event::Chunk(origin, Err(error)), |()| Event::Intact(origin))
            }));
            return Ok(());
        }

        let near = find_near(&self.neighbours, origin, from.len);
        self.under_way.push(Box::pin(async move {
            if let Some(key) = near
                && let Ok(copy) = mirrors.copier.copy(key, from.len, &uploader).await
            {
                return Event::Copied(origin, copy);
            }
            Event::Chunk(origin, mirrors.fetch(&link, from, got, &pace, &uploader).await)
        }));
        Ok(())
    }

    /// Starts to apply the oldest page.
    fn apply_page(&mut self) -> Result<(), Refusal> {
        let page = self.pages.front().ok_or_else(gone)?;
        let entries = self.replicator.prepare(self.transfer, page, &self.uploader)?;

        let group = self.replicator.group.clone();
        let volume = self.replicator.volume;
        let lay = if self.replicator.is_lazy { MirrorStep::LayLazily } else { MirrorStep::Lay };
        self.under_way.push(Box::pin(async move { Event::Applied(apply_entries(&group, volume, entries, lay).await) }));
        Ok(())
    }

    async fn handle(&mut self, event: Event) -> Result<(), Refusal> {
        match event {
            Event::Link(_, Ok(link)) => {
                confirm(&link, self.transfer).await?;
                self.backoff = INITIAL_BACKOFF;
                self.link = Some(link);
                self.planner.linked();
            }
            Event::Link(attempt, Err(refusal)) => {
                self.replicator.record_error(self.target, &attempt, &refusal).await;
                self.backoff = (2 * self.backoff).min(self.replicator.max_backoff());
                self.reconnect(self.backoff);
            }
            Event::Page(Ok(MirrorResponse::Page(page))) => self.on_page(page)?,
            Event::Page(Ok(MirrorResponse::Elsewhere { node, addr })) => {
                self.replicator.leader = Some((node, addr));
                let why = "redirected to another node that holds the volume's records";
                self.on_page_failed(Refusal::Unknown { why: why.into() })?;
            }
            Event::Page(Ok(_)) => return Err(unexpected()),
            Event::Page(Err(refusal)) => self.on_page_failed(refusal)?,
            Event::Copied(origin, copy) => {
                self.replicator.copied.insert(copy.chunk);
                self.on_chunk_stored(origin, copy);
            }
            Event::Intact(origin) => {
                self.sources.remove(&origin);
                self.planner.stored(origin);
            }
            Event::Chunk(origin, Ok(copy)) => self.on_chunk_stored(origin, copy),
            Event::Chunk(origin, Err(FetchError::Remote(refusal, got))) => {
                self.replicator.partial.insert(origin, got);
                self.planner.failed(origin);
                self.on_request_failed(refusal)?;
            }
            Event::Chunk(_, Err(FetchError::Local(refusal))) | Event::Applied(Err(refusal)) => return Err(refusal),
            Event::Applied(Ok(())) => self.on_page_applied(),
        }
        Ok(())
    }

    fn on_page(&mut self, page: Page) -> Result<(), Refusal> {
        let Wanted { missing, reused: mut wanted, saved_bytes } =
            self.replicator.wanted(self.transfer, &page, &mut self.sources)?;
        if self.replicator.is_lazy {
            for left in &missing {
                self.sources.remove(&left.chunk);
            }
            self.replicator.leave_at_source(missing, &self.uploader)?;
        } else {
            wanted.extend(missing);
        }

        let volume = self.replicator.volume;
        tracing::debug!(%volume, deltas = page.deltas.len(), chunks = wanted.len(), "received a page");
        self.planner.page(page.next.clone(), wanted);
        self.pages.push_back(ReceivedPage { page, saved_bytes });
        Ok(())
    }

    fn on_page_failed(&mut self, refusal: Refusal) -> Result<(), Refusal> {
        self.planner.no_page();
        self.prefetcher.clear();
        self.on_request_failed(refusal)
    }

    fn on_chunk_stored(&mut self, origin: ChunkId, copy: Copy) {
        self.sources.remove(&origin);
        self.replicator.stored.insert(origin, copy);
        self.planner.stored(origin);
    }

    fn on_page_applied(&mut self) {
        for origin in self.pages.pop_front().into_iter().flat_map(|applied| origins_of(&applied.page)) {
            // From now on, later pages find this chunk through the committed records.
            if let Some(copy) = self.replicator.stored.remove(&origin) {
                self.uploader.settle(copy.chunk);
                self.replicator.copied.remove(&copy.chunk);
            }
        }

        tracing::debug!(volume = %self.replicator.volume, left = self.pages.len(), "applied a page");
        self.planner.laid();
    }

    /// Ends the transfer if the source refused the request. If the link failed, replaces the link.
    fn on_request_failed(&mut self, refusal: Refusal) -> Result<(), Refusal> {
        if !matches!(refusal, Refusal::Unknown { .. }) && self.link.as_ref().is_some_and(|link| !link.is_closed()) {
            return Err(refusal);
        }

        // All requests on this link fail now, and are retried on the next one.
        if let Some(link) = self.link.take() {
            link.close();
            self.planner.lost();
            self.reconnect(INITIAL_BACKOFF);
        }
        Ok(())
    }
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
