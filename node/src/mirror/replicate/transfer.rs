//! Transfers the deltas and chunks of one snapshot: the driver of [`Planner`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use weft_core::ids::ChunkId;
use weft_core::level::FeatureLevel;
use weft_core::mirror::copies::Copy;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::mirror::plan::{Action, MissingChunk, Planner};
use weft_core::mirror::{DestinationState, MirrorStep, State, Transfer};
use weft_core::refusal::Refusal;

use super::neighbours::find_near;
use super::pages::{BYTES, ReceivedPage, apply_entries, origins_of};
use super::{CHECK_INTERVAL, INITIAL_BACKOFF, Replicator, gone};
use crate::chunk::RateLimiter;
use crate::mirror::chunks::FetchError;
use crate::mirror::link::{Link, RemoteChunk, unexpected};
use crate::mirror::prefetch::{Difference, Prefetcher};

/// On a rate-limited link, chunks are requested this many seconds of transfer ahead.
const AHEAD_S: u64 = 10;

/// The result of a concurrent part of a transfer.
enum Event {
    Link(Result<Link, Refusal>),
    Page(Result<MirrorResponse, Refusal>),
    Chunk(ChunkId, Result<Copy, FetchError>),
    /// A chunk copied from another local space.
    Copied(ChunkId, Copy),
    Laid(Result<(), Refusal>),
}

impl Replicator {
    /// Transfers all deltas and chunks of a snapshot, then publishes it.
    pub(super) async fn transfer(&mut self, target: &DestinationState, transfer: &Transfer) -> Result<(), Refusal> {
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

    fn reconnect(&self, target: &DestinationState, pause: Duration) -> BoxFuture<'static, Event> {
        let connect = self.connect(target);
        Box::pin(async move {
            tokio::time::sleep(pause).await;
            Event::Link(connect.await)
        })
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
