//! Fetches a standby's images from its source, and serves them there.
//!
//! A round compares digests of small pages, and transfers those that differ with the chunks that are missing. It skips
//! the groups that have not changed since this leader's last round.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use tokio::time::Instant;
use weft_core::ids::{GroupId, SiteId};
use weft_core::image::import::{self, Import};
use weft_core::image::{self, END, ImageAsk, ImageReply, Part, START};
use weft_core::level::FeatureLevel;
use weft_core::mirror::MirrorPolicy;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::refusal::Refusal;
use weft_core::site::peers::PeerSite;
use weft_core::time::Timestamp;
use weft_proto::image::{Delivery, Export, ImageCalls, Survey, batches};

use super::Mirrors;
use super::link::{Link, unexpected};
use crate::image::Images;
use crate::image::control::{change, next_round};
use crate::meta::Group;

/// The least time between two rounds, and between two records that the source has nothing new.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const STATUS_INTERVAL_S: i64 = 5;
/// A round scans the groups that have changed, so the next waits this many times as long as that took.
const REST_FACTOR: u32 = 3;
const MAX_REST: Duration = Duration::from_secs(60);
/// Stamps can repeat after the source has started from an older copy, so they are not trusted for longer.
const FULL_ROUND_INTERVAL: Duration = Duration::from_secs(600);
const ERROR_DELAY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Requests for chunks in flight.
const FETCHES: usize = 6;

/// A leader's soft state as a standby.
#[derive(Default)]
pub(crate) struct Standby {
    link: Option<Link>,
    /// The source at this leader's last committed round, and that round.
    applied: Option<(Survey, u64)>,
    full_round_at: Option<Instant>,
    /// When the next round is due, unless a client has asked for one since `served`.
    due: Option<Instant>,
    served: Option<Timestamp>,
}

/// The source's groups.
struct Source(Link);

#[async_trait::async_trait]
impl ImageCalls for Source {
    type Error = Refusal;

    async fn call(&self, group: GroupId, ask: ImageAsk) -> Result<ImageReply, Refusal> {
        match self.0.ask(&MirrorRequest::Image { group, ask: ask.encode() }).await? {
            MirrorResponse::Image(reply) => ImageReply::decode(&reply).map_err(|_| unexpected()),
            _ => Err(unexpected()),
        }
    }
}

impl Standby {
    /// Runs a round if one is due, and otherwise waits a moment.
    pub(crate) async fn turn(
        &mut self,
        mirrors: &Arc<Mirrors>,
        system: &Group,
        site: SiteId,
        import: &Import,
    ) -> Result<(), Refusal> {
        let is_wanted = self.served != Some(import.wanted);
        if !is_wanted && self.due.is_some_and(|due| Instant::now() < due) {
            tokio::time::sleep(POLL_INTERVAL).await;
            return Ok(());
        }

        self.served = Some(import.wanted);
        let flush = import.current.is_none_or(|current| current < import.wanted);
        match self.round(mirrors, system, site, import, flush).await {
            Ok(scan) => self.due = Some(Instant::now() + (scan * REST_FACTOR).clamp(ROUND_INTERVAL, MAX_REST)),
            Err(refusal) => {
                self.due = Some(Instant::now() + ERROR_DELAY);
                self.link = None;
                let why = Some(refusal.to_string());
                tracing::info!(%refusal, "the standby cannot catch up; will retry");
                change(system, |mut known| {
                    if known.phase == import.phase && known.wanted == import.wanted {
                        known.trouble.clone_from(&why);
                        known.is_stalled = super::replicate::needs_operator(&refusal);
                    }
                    Ok(known)
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Returns how long it took to find what differs.
    async fn round(
        &mut self,
        mirrors: &Arc<Mirrors>,
        system: &Group,
        site: SiteId,
        import: &Import,
        flush: bool,
    ) -> Result<Duration, Refusal> {
        let source = Source(self.connect(mirrors, site).await?);
        let began = system.now();
        let is_fresh = self.full_round_at.is_some_and(|at| at.elapsed() < FULL_ROUND_INTERVAL);
        let before =
            self.applied.clone().filter(|(_, round)| is_fresh && *round == import.round && import.current.is_some());
        let before = before.map(|(survey, _)| survey);

        if let Some(before) = before.as_ref().filter(|_| !flush)
            && Survey::take(&source).await?.is_same(before)
        {
            if import.trouble.is_some()
                || import.current.is_none_or(|current| current.secs + STATUS_INTERVAL_S <= began.secs)
            {
                change(system, |known| known.require_receiving(import.round).map(|()| confirmed(known, began))).await?;
            }
            return Ok(Duration::ZERO);
        }

        let export = Export::open(&source, mirrors.rng.roll(), flush).await?;
        let received = export.during(receive(&mirrors.images, system, &export, before.as_ref())).await;
        export.close(true).await;
        let (round, scan) = received?;

        change(system, |known| known.commit(round, began)).await?;
        self.applied = Some((export.survey().clone(), round));
        if before.is_none() {
            self.full_round_at = Some(Instant::now());
        }
        Ok(scan)
    }

    async fn connect(&mut self, mirrors: &Arc<Mirrors>, site: SiteId) -> Result<Link, Refusal> {
        let link = match self.link.take().filter(|link| !link.is_closed()) {
            Some(link) => link,
            None => {
                let name = mirrors.peer(site).map_or_else(|| site.to_string(), |peer| peer.name);
                mirrors.connect(site, &name, MirrorPolicy::default(), None).await?
            }
        };
        if link.level() < FeatureLevel::BACKUP {
            return Err(Refusal::Invalid { why: "the source runs an older weft: upgrade it".into() });
        }
        Ok(self.link.insert(link).clone())
    }
}

fn confirmed(mut import: Import, at: Timestamp) -> Import {
    import.current = Some(at);
    import.trouble = None;
    import
}

/// Stages an image in a new round. Returns the round, and the time spent on comparisons.
async fn receive(
    images: &Images,
    system: &Group,
    export: &Export<'_, Source>,
    before: Option<&Survey>,
) -> Result<(u64, Duration), Refusal> {
    let source = &export.survey().cluster;
    let next = |mut known: Import| {
        known.require_receiving(known.round)?;
        known.round = next_round(system, Some(&known))?;
        Ok(known)
    };
    let round = change(system, next).await?.round;
    let delivery = Delivery::new(images, round, images.begin(system, round, source).await?);

    // With this cluster's volumes too, so that those which the source has removed are removed here.
    let here = system.read(weft_core::site::map).await?.volumes;
    let gone = here.iter().filter(|volume| source.volumes.binary_search_by_key(&volume.id, |known| known.id).is_err());
    let mut parts = Part::of_volumes(source.volumes.iter().chain(gone.clone()));
    parts.push((GroupId::SYSTEM, Part::Cluster));

    let mut scan = Duration::ZERO;
    for (group, part) in parts {
        let is_in_space = |volume: &weft_core::site::Volume| volume.space == part.space();
        if part != Part::Cluster && !source.volumes.iter().any(is_in_space) {
            delivery.stage(&part, START, END, Vec::new()).await?;
        } else if gone.clone().any(is_in_space)
            || !before.is_some_and(|before| export.survey().is_unchanged(before, group))
        {
            scan += Transfer { export, delivery: &delivery, group, part }.run().await?;
        }
    }
    Ok((round, scan))
}

/// The transfer of one part.
struct Transfer<'a> {
    export: &'a Export<'a, Source>,
    delivery: &'a Delivery<'a, Images>,
    /// The source's.
    group: GroupId,
    part: Part,
}

impl Transfer<'_> {
    async fn run(&self) -> Result<Duration, Refusal> {
        let mut scan = Duration::ZERO;
        let mut from = START;
        while from < END {
            let began = Instant::now();
            let summaries = self.export.summarise(self.group, &self.part, &from).await?;
            let differing = self.delivery.compare(&self.part, &from, summaries.clone()).await?;
            scan += began.elapsed();

            let pages: Vec<(Bytes, bool)> = summaries.into_iter().map(|(end, _)| end).zip(differing).collect();
            for run in pages.chunk_by(|one, next| one.1 == next.1) {
                let (end, differs) = &run[run.len() - 1];
                if *differs {
                    self.copy(from, end).await?;
                }
                from = end.clone();
            }
        }
        Ok(scan)
    }

    async fn copy(&self, mut from: Bytes, until: &Bytes) -> Result<(), Refusal> {
        let space = self.part.space();
        while from < *until {
            let page = self.export.read(self.group, &self.part, &from, until).await?;
            let missing = self.delivery.missing(space, image::chunks_in(&page.records)).await?;

            let copy = |batch: Vec<_>| async move {
                let chunks = self.export.fetch(self.group, space, &batch).await?;
                self.delivery.store(space, chunks).await
            };
            futures::stream::iter(batches(&missing)).map(copy).buffer_unordered(FETCHES).try_collect::<()>().await?;

            self.delivery.stage(&self.part, from, page.end.clone(), page.records).await?;
            from = page.end;
        }
        Ok(())
    }
}

impl Mirrors {
    /// Answers a standby's request, on the source.
    pub(super) async fn serve_image(
        &self,
        peer: &PeerSite,
        group: GroupId,
        ask: &[u8],
    ) -> Result<MirrorResponse, Refusal> {
        let standbys = match self.site.route.group() {
            Some(system) => system.read_local(import::standbys)?,
            None => Vec::new(),
        };
        // This node's replica may lag, or it may have none.
        let is_allowed = standbys.contains(&peer.site)
            || matches!(self.images.call(GroupId::SYSTEM, ImageAsk::Status).await?,
                ImageReply::Status { standbys, .. } if standbys.contains(&peer.site));
        if !is_allowed || !peer.reads_everything() {
            let name = &self.map.get().name;
            let why = format!(
                "site {name} does not allow this site to be its standby: run `weft site trust import --standby FILE` there"
            );
            return Err(Refusal::NotTrusted { why });
        }

        let ask = ImageAsk::decode(ask).ok().filter(ImageAsk::is_export).ok_or_else(unexpected)?;
        Ok(MirrorResponse::Image(self.images.call(group, ask).await?.encode()))
    }
}
