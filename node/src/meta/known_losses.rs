//! What a group's leader knows to be lost. From feature level 12 it is recorded in the group, and so outlasts the leader.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::entry::Command;
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::level::FeatureLevel;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::storage::losses::{self, Loss};

use super::Group;
use crate::site::upgrade;

/// The referenced chunks of a space whose objects are missing, damaged or archived, with the name of their tier.
pub(crate) type LostObjects = BTreeMap<ChunkId, String>;

impl Group {
    /// The spaces that are known to have lost all replicas of a chunk.
    pub(crate) fn spaces_with_lost_chunks(&self) -> BTreeSet<SpaceId> {
        let recorded = self.read_local(losses::all).unwrap_or_default();
        let of_replicas = recorded.into_iter().filter(|loss| loss.tier.is_none());
        of_replicas.map(|loss| loss.space).chain(self.losses().spaces()).collect()
    }

    /// The loss lasts until a [walk](super::losses) of the space finds none.
    pub(crate) async fn note_lost_chunk(&self, space: SpaceId, chunk: ChunkId) -> Result<(), Refusal> {
        if self.spaces_with_lost_chunks().contains(&space) {
            return Ok(());
        }
        self.record_loss(Loss::new(space, None, [chunk])).await
    }

    /// For a standby, whose own check takes the place of the walk.
    pub(crate) async fn end_lost_chunks(&self, space: SpaceId) -> Result<(), Refusal> {
        self.record_loss(Loss::new(space, None, [])).await
    }

    /// The lost objects of all spaces. A new leader starts with the recorded ones.
    pub(crate) fn with_lost_objects<T>(
        &self,
        use_them: impl FnOnce(&mut BTreeMap<SpaceId, LostObjects>) -> T,
    ) -> Result<T, Refusal> {
        let mut known = self.losses().objects.lock();
        if let Some(known) = &mut *known {
            return Ok(use_them(known));
        }

        let mut recorded = BTreeMap::new();
        let is_current = self.consensus().has_applied_own_term();
        for Loss { space, tier, chunks, .. } in self.read_local(losses::all)? {
            let Some(tier) = tier else { continue };
            recorded.insert(space, chunks.into_iter().map(|chunk| (chunk, tier.clone())).collect());
        }

        let result = use_them(&mut recorded);
        *known = is_current.then_some(recorded);
        Ok(result)
    }

    /// The change is lost with this leader, until [`Group::record_lost_objects`].
    pub(crate) fn change_lost_objects(
        &self,
        space: SpaceId,
        change: impl FnOnce(&mut LostObjects),
    ) -> Result<(), Refusal> {
        self.with_lost_objects(|all| {
            let mut lost = all.remove(&space).unwrap_or_default();
            change(&mut lost);
            if !lost.is_empty() {
                all.insert(space, lost);
            }
        })
    }

    pub(crate) async fn record_lost_objects(&self, space: SpaceId) -> Result<(), Refusal> {
        let lost = self.with_lost_objects(|all| all.get(&space).cloned().unwrap_or_default())?;
        let tier = lost.values().next().cloned().unwrap_or_default();
        self.record_loss(Loss::new(space, Some(tier), lost.into_keys())).await
    }

    pub(super) async fn record_loss(&self, loss: Loss) -> Result<(), Refusal> {
        let recorded = self.read_local(|view| losses::chunks(view, loss.space, loss.tier.is_some()))?;
        if recorded == loss.chunks || self.cluster_level() < FeatureLevel::REFERENCES {
            return Ok(());
        }

        // A restore may bring its losses to a group that has only just been added.
        upgrade::catch_up(self).await?;
        self.propose(None, Command::Step(Step::NoteLoss(Box::new(loss)))).await.map(drop)
    }
}
