//! Fetches the chunks that a standby has lost from its source again. They keep their ids, which mends all references.

use std::time::Duration;

use futures::StreamExt;
use weft_core::ids::{ChunkId, GroupId, SpaceId};
use weft_core::image::import::{Import, Phase};
use weft_core::image::replicas::{self, Counted};
use weft_core::image::{self, Fetched, ImageAsk, ImageReply, Record};
use weft_core::level::FeatureLevel;
use weft_core::machine::ReferencedChunk;
use weft_core::mirror::copies::Copy;
use weft_core::refusal::Refusal;
use weft_core::storage::{StorageAsk, StorageReply};
use weft_proto::image::{ImageCalls, fetch_each, unexpected};

use super::Source;
use super::transfer::FETCHES;
use crate::chunk::Census;
use crate::chunk::index::ChunkKey;
use crate::image::control::change;
use crate::meta::Group;
use crate::mirror::Mirrors;
use crate::storage::CALL_TIMEOUT;

/// The source searches for seconds for a chunk on a node that is down. After this many failures, the round goes on.
const MAX_FAILURES: usize = 12;
/// The time for a page of objects to be looked up in their store.
const OBJECTS_TIMEOUT: Duration = Duration::from_secs(60);

/// How chunks are stored. Only a former source has objects in tiers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Medium {
    Replicas,
    Objects,
}

/// The result of a repair that has not failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Repaired {
    All,
    /// The source has lost the others too, so the standby has all that it can get.
    LostAtSource,
    /// Likewise, but the source can get some back from its tier's archive. So it must not hand over.
    ArchivedAtSource,
}

/// The result of checking some of a space's chunks.
pub(super) struct Page {
    pub(super) lost: Vec<ReferencedChunk>,
    /// The chunk after which the next page starts; `None` after the last.
    pub(super) next: Option<ChunkId>,
}

/// A space, and its group in this cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) space: SpaceId,
    pub(super) group: GroupId,
}

/// The means of one round. An error is the text for the standby's status.
pub(super) struct Repairer<'a> {
    pub(super) mirrors: &'a Mirrors,
    pub(super) system: &'a Group,
    pub(super) census: Census,
    /// `None` if it does not answer.
    source: Option<&'a Source>,
}

impl<'a> Repairer<'a> {
    /// `None` while some nodes may not know its requests.
    pub(super) async fn open(
        mirrors: &'a Mirrors,
        system: &'a Group,
        source: Option<&'a Source>,
    ) -> Result<Option<Repairer<'a>>, String> {
        if system.cluster_level() < FeatureLevel::HANDOVER {
            return Ok(None);
        }

        let census = Census::take(&mirrors.copier.peers, &mirrors.map).await.map_err(unchecked)?;
        Ok(Some(Repairer { mirrors, system, census, source }))
    }

    /// Makes sure that the chunks are here to which `records` give new references, unless they are yet to be fetched.
    pub(super) async fn repair_reused(&self, place: Place, records: &[Record]) -> Result<Repaired, String> {
        let chunks = image::chunks_in(records).into_iter().map(|(chunk, _)| chunk).collect();
        let reused = replicas::gaining_references(self.find(place, chunks).await?, records);

        let lost = self.census.lost(place.space, reused).await.map_err(unchecked)?;
        self.repair(place.space, Medium::Replicas, lost).await
    }

    pub(super) async fn check_replicas(&self, place: Place, after: Option<ChunkId>) -> Result<Page, String> {
        let ask = ImageAsk::Referenced { space: place.space, after };
        let ImageReply::Chunks(chunks) = self.mirrors.images.call(place.group, ask).await.map_err(unchecked)? else {
            return Err(unchecked(unexpected()));
        };

        let next = chunks.last().copied();
        Ok(Page { lost: self.lost(place, chunks).await?, next })
    }

    pub(super) async fn check_objects(&self, place: Place, after: Option<ChunkId>) -> Result<Page, String> {
        // A store that is known to be down must not hold up every round.
        let storage = &self.mirrors.copier.storage;
        let timeout = if storage.findings().is_empty() { OBJECTS_TIMEOUT } else { CALL_TIMEOUT };

        let ask = StorageAsk::Check { space: place.space, after, is_deep: false };
        let reply = tokio::time::timeout(timeout, storage.ask_leader(place.group, &ask, OBJECTS_TIMEOUT)).await;
        let reply = reply.map_err(|_| unchecked("looking up its objects in tiers has timed out"))?;
        let StorageReply::Checked(checked) = reply.map_err(unchecked)? else { return Err(unchecked(unexpected())) };
        Ok(Page { lost: checked.faults.into_iter().map(|(known, _)| known).collect(), next: checked.next })
    }

    /// Those of `chunks` that are referenced and lost.
    pub(super) async fn lost(&self, place: Place, chunks: Vec<ChunkId>) -> Result<Vec<ReferencedChunk>, String> {
        let found = self.find(place, chunks).await?;
        let referenced = found.into_iter().filter(|(_, count)| *count > 0).map(|(known, _)| known).collect();
        self.census.lost(place.space, referenced).await.map_err(unchecked)
    }

    async fn find(&self, place: Place, chunks: Vec<ChunkId>) -> Result<Vec<Counted>, String> {
        if chunks.is_empty() {
            return Ok(Vec::new());
        }

        let ask = ImageAsk::Find { space: place.space, chunks };
        match self.mirrors.images.call(place.group, ask).await.map_err(unchecked)? {
            ImageReply::Counted(found) => Ok(found),
            _ => Err(unchecked(unexpected())),
        }
    }

    /// Stores lost chunks again. The status shows the loss meanwhile.
    pub(super) async fn repair(
        &self,
        space: SpaceId,
        medium: Medium,
        lost: Vec<ReferencedChunk>,
    ) -> Result<Repaired, String> {
        if lost.is_empty() {
            return Ok(Repaired::All);
        }
        let Some(source) = self.source else { return Err(format!("{}, and needs its source", self.loss_in(space))) };

        let fetched = self.fetch_all(source, space, medium, lost).await;
        fetched.map_err(|refusal| format!("{}, and cannot fetch it again: {refusal}", self.loss_in(space)))
    }

    /// The status while a loss is being repaired.
    pub(super) fn repairing(&self, space: SpaceId) -> String {
        format!("{}, and is fetching it again", self.loss_in(space))
    }

    fn loss_in(&self, space: SpaceId) -> String {
        match self.mirrors.map.get().volumes.iter().find(|volume| volume.space == space) {
            Some(volume) => format!("the standby has lost data of volume {}", volume.name),
            None => "the standby has lost data that it had received".into(),
        }
    }

    async fn fetch_all(
        &self,
        source: &Source,
        space: SpaceId,
        medium: Medium,
        mut lost: Vec<ReferencedChunk>,
    ) -> Result<Repaired, Refusal> {
        // An earlier trouble says more, and a loss that the source shares is no trouble.
        let is_shared = self.system.losses().shared().contains(&space);
        let note = |mut known: Import| {
            if known.phase == Phase::Receiving && known.trouble.is_none() && !is_shared {
                known.trouble = Some(self.repairing(space));
                known.is_stalled = false;
            }
            Ok(known)
        };
        change(self.system, note).await?;
        let origin = Origin::find(source, space).await?;

        // Otherwise the same failures could keep the others waiting in every round.
        let first = self.mirrors.rng.roll() % lost.len() as u64;
        lost.rotate_left(first as usize);

        let fetches: Vec<_> = lost.into_iter().map(|known| self.fetch(origin, space, medium, known)).collect();
        let mut fetches = futures::stream::iter(fetches).buffer_unordered(FETCHES);
        let mut failures: Vec<Refusal> = Vec::new();
        let mut repaired = Repaired::All;
        while failures.len() < MAX_FAILURES
            && let Some(fetched) = fetches.next().await
        {
            match fetched {
                Ok(one) => repaired = repaired.max(one),
                Err(refusal) => failures.push(refusal),
            }
        }
        failures.pop().map_or(Ok(repaired), Err)
    }

    /// One chunk in each request, since one that the source has deleted fails its batch.
    async fn fetch(
        &self,
        origin: Origin<'_>,
        space: SpaceId,
        medium: Medium,
        lost: ReferencedChunk,
    ) -> Result<Repaired, Refusal> {
        let Origin { source, level, group } = origin;
        let ReferencedChunk { chunk, pg, len } = lost;
        let data = match fetch_each(source, level, group, space, &[(chunk, len)]).await?.pop() {
            Some(Fetched::Data(data)) => data,
            Some(Fetched::Lost(_)) => return self.leave_lost(space, medium, chunk, Repaired::LostAtSource).await,
            Some(Fetched::Archived(_)) => {
                return self.leave_lost(space, medium, chunk, Repaired::ArchivedAtSource).await;
            }
            Some(Fetched::Unavailable(why)) => {
                return Err(Refusal::Unknown { why: format!("at the source, {why}") });
            }
            _ => return Err(unexpected()),
        };

        if medium == Medium::Objects {
            Box::pin(self.mirrors.copier.storage.put_back(space, chunk, data)).await?;
        } else {
            Box::pin(self.mirrors.copier.put_back(space, Copy { chunk, pg, len }, data)).await?;
            self.census.note_repaired(ChunkKey { pg, space, chunk });
        }
        Ok(Repaired::All)
    }

    /// Ends what [`Repairer::leave_lost`] has recorded. If that fails, the next walk does it.
    pub(super) async fn note_whole(&self, place: Place) {
        let ask = StorageAsk::Whole { space: place.space };
        if self.system.cluster_level() >= FeatureLevel::REFERENCES
            && let Err(refusal) = self.mirrors.copier.storage.ask_leader(place.group, &ask, CALL_TIMEOUT).await
        {
            tracing::debug!(space = %place.space, %refusal, "cannot end a recorded loss");
        }
    }

    /// The status must show the loss after a failover too. That of an object was recorded when it was found.
    async fn leave_lost(
        &self,
        space: SpaceId,
        medium: Medium,
        chunk: ChunkId,
        why: Repaired,
    ) -> Result<Repaired, Refusal> {
        if medium == Medium::Replicas {
            self.mirrors.copier.storage.note_lost_replicas(space, chunk).await?;
        }
        Ok(why)
    }
}

/// Where the source has a space.
#[derive(Clone, Copy)]
struct Origin<'a> {
    source: &'a Source,
    level: FeatureLevel,
    group: GroupId,
}

impl Origin<'_> {
    async fn find(source: &Source, space: SpaceId) -> Result<Origin<'_>, Refusal> {
        let probed = source.call(GroupId::SYSTEM, ImageAsk::Probe).await?;
        let ImageReply::Found { cluster: Some(cluster), .. } = probed else { return Err(unexpected()) };

        let volume = cluster.volumes.iter().find(|volume| volume.space == space);
        let volume = volume.ok_or_else(|| Refusal::NoVolume { what: format!("of space {space}") })?;
        Ok(Origin { source, level: cluster.level, group: volume.group })
    }
}

/// The status if it is not known whether chunks are lost.
pub(super) fn unchecked(why: impl std::fmt::Display) -> String {
    format!("the standby cannot check its own data: {why}")
}
