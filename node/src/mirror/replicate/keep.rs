//! Makes the data of a lazy mirror's kept paths local, and gives up the replicas of all other data.

use std::collections::BTreeSet;

use bytes::Bytes;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::machine::{self, ReferencedChunk};
use weft_core::mirror::DestinationState;
use weft_core::mirror::copies::Copy;
use weft_core::mirror::lazy::{self, KeptPath, Walk};
use weft_core::mirror::plan::MissingChunk;
use weft_core::namespace::relocate;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::storage::locator::{self, Location, LocatorStep};
use weft_core::storage::{LazyMirror, LazyStatus, StorageAsk, StorageCommand};
use weft_proto::rate::RateLimiter;

use super::Replicator;
use crate::meta::copier::Uploader;
use crate::meta::relocate::move_records;

/// Records that are moved in one log entry. A broken link loses no more than these.
const BATCH: usize = 8;
/// Chunks that are read, or given locators, at a time.
const PAGE: usize = 512;
const AGAIN: Refusal = Refusal::Busy { retry_after_ms: 100 };

/// What a lazy mirror's driver has done in this term.
#[derive(Default)]
pub(super) struct Keeping {
    /// The snapshot, and the serial of the settings, whose kept data and no other is local.
    done: Option<(u64, u64)>,
    /// The chunks that may have replicas; `None` until all chunks have been looked at.
    local: Option<BTreeSet<ChunkId>>,
}

/// The state of the kept paths.
#[derive(Default)]
struct Survey {
    paths: Vec<KeptPath>,
    local: BTreeSet<ChunkId>,
    lacking_bytes: u64,
}

impl Replicator {
    pub(super) fn settings(&self) -> Option<LazyMirror> {
        self.mirrors.copier.storage.directory().lazy_mirror(self.volume).cloned()
    }

    pub(super) fn note(&self, change: impl FnOnce(&mut LazyStatus)) {
        if self.is_lazy {
            change(self.mirrors.fleet.lazy.lock().entry(self.volume).or_default());
        }
    }

    fn space(&self) -> Result<SpaceId, Refusal> {
        self.mirrors.map.index().volume(self.volume).map(|volume| volume.space).ok_or(AGAIN)
    }

    /// Gives chunks their local ids and placement groups, without fetching them.
    pub(super) fn leave_at_source(&mut self, chunks: Vec<MissingChunk>, uploader: &Uploader) -> Result<(), Refusal> {
        let map = self.mirrors.map.get();
        let pgs: Vec<_> = map.pgs.iter().filter(|pg| pg.factor == uploader.factor).map(|pg| pg.id).collect();
        for MissingChunk { chunk: origin, len } in chunks {
            let at = self.mirrors.rng.roll().checked_rem(pgs.len() as u64).ok_or(AGAIN)?;
            self.stored.insert(origin, Copy { chunk: uploader.next(), pg: pgs[at as usize], len });
        }
        Ok(())
    }

    /// Brings the snapshot that readers see in line with the kept paths. No transfer may be in progress.
    pub(super) async fn keep_shown(&mut self, target: &DestinationState) -> Result<(), Refusal> {
        let Some(settings) = self.settings().filter(|_| self.is_lazy && target.base.id != 0) else { return Ok(()) };
        if !settings.has_arrived {
            let arrived = StorageAsk::Change(StorageCommand::Arrived { volume: self.volume });
            self.mirrors.copier.storage.ask_directory(&arrived).await?;
        }
        if self.keeping.done == Some((target.base.id, settings.serial)) {
            return Ok(());
        }

        // First, because what is no longer kept may be in the way.
        let survey = self.survey(&settings).await?;
        self.note(|status| status.kept = survey.paths.clone());
        self.evict_all_but(&survey.local).await?;
        if survey.lacking_bytes > 0 {
            self.fetch_kept(target).await?;
        }

        self.keeping.done = Some((target.base.id, settings.serial));
        self.note(|status| status.kept_serial = settings.serial);
        self.exchange.mark_due();
        Ok(())
    }

    /// Makes the data of the kept paths local, in the volume's current records.
    pub(super) async fn fetch_kept(&mut self, target: &DestinationState) -> Result<(), Refusal> {
        let settings = self.settings().ok_or(AGAIN)?;
        let lacking_bytes = self.survey(&settings).await?.lacking_bytes;
        self.note(|status| status.left_bytes = lacking_bytes);
        if lacking_bytes == 0 {
            return Ok(());
        }

        // If this fails part of the way, nothing says which chunks have become local.
        let mut local = self.keeping.local.take();
        let uploader = self.uploader().await?;
        let pace = RateLimiter::new(target.terms.bytes_per_s().unwrap_or(0));
        let mut walk = self.group.read_local(|view| Walk::new(view, self.volume, &settings.kept))?;
        while let Some(records) = self.group.read_local(|view| walk.page(view))? {
            let (_, lacking) = self.split(records)?;
            for batch in lacking.chunks(BATCH) {
                self.require_unchanged(target, &settings)?;
                let fetch = |chunk| self.fetch(target, chunk, &uploader, &pace);
                move_records(&self.group, &uploader, self.volume, batch.to_vec(), fetch).await?.map_or(Ok(()), Err)?;
            }
        }

        // A step skips the records that it cannot move.
        let survey = self.survey(&settings).await?;
        self.note(|status| status.left_bytes = survey.lacking_bytes);
        if survey.lacking_bytes > 0 {
            self.uploader = None;
            return uploader.end(&self.group).await.and(Err(AGAIN));
        }

        local.iter_mut().for_each(|local| local.extend(&survey.local));
        self.keeping.local = local;
        Ok(())
    }

    fn require_unchanged(&self, target: &DestinationState, settings: &LazyMirror) -> Result<(), Refusal> {
        let is_same = self.settings().is_some_and(|now| now.serial == settings.serial)
            && self.target()?.is_some_and(|now| now.state == target.state && now.terms == target.terms)
            && target.terms.open(self.mirrors.clock.now());
        if is_same { Ok(()) } else { Err(AGAIN) }
    }

    async fn fetch(
        &self,
        target: &DestinationState,
        old: ReferencedChunk,
        uploader: &Uploader,
        pace: &RateLimiter,
    ) -> Result<Copy, Refusal> {
        let space = uploader.space;
        let copier = &self.mirrors.copier;
        if let Some(copy) = self.group.read_local(|view| relocate::newest_copy(view, space, old.chunk))?
            && self.group.read_local(|view| locator::get(view, space, copy.chunk))?.is_none()
        {
            return copier.reuse(old, copy, uploader).await;
        }
        if let Some(refusal) = copier.map.get().no_room(uploader.factor) {
            return Err(refusal);
        }

        let origin = self.group.read_local(|view| lazy::origin(view, space, old.chunk))?;
        let data = self.mirrors.fetch_from_source(target, self.volume, origin, old.len, pace).await?;
        let copy = copier.store(data, uploader).await?;
        self.note(|status| status.left_bytes = status.left_bytes.saturating_sub(old.len.into()));
        Ok(copy)
    }

    async fn survey(&self, settings: &LazyMirror) -> Result<Survey, Refusal> {
        // The records of a new leader may lag behind its log.
        let mut walk = self.group.read(|view| Walk::new(view, self.volume, &settings.kept)).await?;
        let mut survey = Survey::default();
        while let Some(records) = self.group.read_local(|view| walk.page(view))? {
            let (local, lacking) = self.split(records)?;
            survey.local.extend(local);
            survey.lacking_bytes += lacking.iter().map(|(_, chunk)| u64::from(chunk.len)).sum::<u64>();
            tokio::task::yield_now().await;
        }
        Ok(Survey { paths: walk.kept, ..survey })
    }

    /// The chunks that are local, and the records of those that are not.
    fn split(&self, records: Vec<Record>) -> Result<(Vec<ChunkId>, Vec<Record>), Refusal> {
        let space = self.space()?;
        let mut local = Vec::new();
        let mut lacking = Vec::new();
        for (key, chunk) in records {
            match self.group.read_local(|view| locator::get(view, space, chunk.chunk))? {
                None => local.push(chunk.chunk),
                Some(_) => lacking.push((key, chunk)),
            }
        }
        Ok((local, lacking))
    }

    async fn evict_all_but(&mut self, kept: &BTreeSet<ChunkId>) -> Result<(), Refusal> {
        let space = self.space()?;
        let local = match self.keeping.local.take() {
            Some(local) => local,
            None => self.local_chunks(space).await?,
        };

        // Only a chunk that came from elsewhere is at the source. This site makes others when it compacts small writes.
        let site = self.mirrors.map.get().site;
        let mut evicted = Vec::new();
        for chunk in local.difference(kept) {
            if self.group.read_local(|view| lazy::origin(view, space, *chunk))?.client.site() != site {
                evicted.push((*chunk, Location::Source { volume: self.volume }));
            }
        }

        for chunks in evicted.chunks(PAGE) {
            let step = LocatorStep::Add { chunks: chunks.to_vec() };
            self.group.propose(None, Command::Step(Step::Locate { space, step })).await?;
        }
        self.keeping.local = Some(kept.clone());
        Ok(())
    }

    async fn local_chunks(&self, space: SpaceId) -> Result<BTreeSet<ChunkId>, Refusal> {
        let mut found = BTreeSet::new();
        let mut after = None;
        loop {
            let page = self.group.read_local(|view| machine::named_chunks(view, space, after, PAGE))?;
            let Some(last) = page.last() else { return Ok(found) };
            after = Some(last.chunk);

            found.extend(self.split(page.into_iter().map(|chunk| (Bytes::new(), chunk)).collect())?.0);
            tokio::task::yield_now().await;
        }
    }
}

/// The key of an extent record, and its chunk.
type Record = (Bytes, ReferencedChunk);
