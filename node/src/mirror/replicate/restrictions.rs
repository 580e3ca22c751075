//! Merges the source's restrictions into the mirror's, before the data that they cover is published.

use std::collections::BTreeSet;

use weft_core::entry::Command;
use weft_core::governance::Change;
use weft_core::governance::hints::Birth;
use weft_core::ids::{Epoch, Ino, VolumeId};
use weft_core::image::withdrawals::{self, Withdrawal};
use weft_core::image::{END, START};
use weft_core::level::FeatureLevel;
use weft_core::mirror::DestinationState;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::mirror::restrictions::{RestrictionCursor, inherited_late, policies_of};
use weft_core::namespace::moves::{MoveRecord, MoveStep, returned};
use weft_core::namespace::restrictions::{MAX_BATCH, space_of};
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;

use super::Replicator;
use crate::governance::{recall_within, restrict};
use crate::mirror::link::{Link, unexpected};

impl Replicator {
    /// Takes all that the volume `source` has now. Below feature level 12, it fails if the difference between its snapshots
    /// `from` and `to` needs any.
    pub(super) async fn take_restrictions(
        &mut self,
        target: &DestinationState,
        source: VolumeId,
        from: Epoch,
        to: Epoch,
    ) -> Result<(), Refusal> {
        if self.group.level()? < FeatureLevel::REFERENCES {
            let ask = MirrorRequest::CheckUnrestricted { volume: source, from, to };
            return self.ask_unless_older(target, &ask).await.map(drop);
        }

        let volume = self.volume;
        let mut after = self.group.read_local(|view| RestrictionCursor::of(view, volume))?;
        loop {
            let ask = MirrorRequest::Restrictions { volume: source, after };
            let (list, moves, next) = match self.ask_unless_older(target, &ask).await? {
                Some(MirrorResponse::Restrictions { list, next }) => (list, Vec::new(), next),
                Some(MirrorResponse::RestrictionsAndMoves { list, moves, next }) => (list, moves, next),
                Some(_) => return Err(unexpected()),
                None => return Ok(()),
            };
            if next == after && !next.is_at_end() {
                return Err(unexpected());
            }

            let mut policies = BTreeSet::new();
            for (_, restriction) in &list {
                policies.extend(restriction.inherited.iter().map(|each| each.policy.clone()));
            }
            self.mirrors.note_inherited(&self.group, volume, policies).await?;

            let mut late = BTreeSet::new();
            for batch in list.chunks(MAX_BATCH) {
                restrict(&self.group, volume, batch.to_vec()).await?;
                late.extend(self.group.read_local(|view| inherited_late(view, volume, batch))?);
            }
            self.mirrors.mark_uncovered(&self.group, &late).await?;
            self.take_moves(moves).await?;

            if next != after {
                self.group.propose(None, Command::Step(Step::NoteRestrictions { volume, cursor: next })).await?;
            }

            if next.is_at_end() {
                return Ok(());
            }
            after = next;
        }
    }

    async fn take_moves(&self, mut all: Vec<(Birth, MoveRecord)>) -> Result<(), Refusal> {
        if all.is_empty() {
            return Ok(());
        }
        let volume = self.volume;
        let Some(space) = self.group.read_local(|view| space_of(view, volume))? else { return Ok(()) };

        let site = self.mirrors.groups.map().get().site;
        all.extend(self.group.read_local(|view| returned(view, site, space, &all))?);

        for batch in all.chunks(MAX_BATCH) {
            let step = Box::new(MoveStep::Record(batch.to_vec()));
            self.group.propose(None, Command::Step(Step::FollowMoves { volume, step })).await?;

            let tops = batch.iter().map(|(inode, record)| if record.is_update() { Ino::ROOT } else { inode.ino });
            recall_within(&self.group, space, Vec::from_iter(tops.collect::<BTreeSet<_>>()));
        }

        let policies = self.group.read_local(|view| policies_of(view, space))?;
        self.mirrors.ask_for_searches(&self.group, &policies, |policy| Change::DeferSearch { policy }).await
    }

    /// Fails while the volume `source` serves data that is erased here. A mirror may only read its source, so it cannot
    /// hand the erasures over.
    pub(super) async fn check_erased_at(&mut self, target: &DestinationState, source: VolumeId) -> Result<(), Refusal> {
        let Some(space) = self.group.read_local(|view| space_of(view, self.volume))? else { return Ok(()) };

        let mut from = START;
        while from != END {
            let (list, next) = self.group.read_local(|view| withdrawals::page(view, space, &from))?;
            for batch in list.chunks(MAX_BATCH) {
                let trees = batch.iter().filter_map(Withdrawal::tree).collect();
                let ask = MirrorRequest::CheckErased { volume: source, trees };
                if self.ask_unless_older(target, &ask).await?.is_none() {
                    let why = "the source may serve data that was erased here, and runs an older weft: upgrade it";
                    return Err(Refusal::Invalid { why: why.into() });
                }
            }
            from = next;
        }
        Ok(())
    }

    /// `None` if the source runs a release before feature level 12, which has neither restrictions nor strict policies.
    pub(super) async fn ask_unless_older(
        &mut self,
        target: &DestinationState,
        ask: &MirrorRequest,
    ) -> Result<Option<MirrorResponse>, Refusal> {
        let is_older = |link: &Link| !link.is_closed() && link.level() < FeatureLevel::REFERENCES;
        if self.link.as_ref().is_some_and(is_older) {
            return Ok(None);
        }

        match self.ask(target, ask).await {
            Err(Refusal::Invalid { .. }) if self.link.as_ref().is_some_and(is_older) => Ok(None),
            response => response.map(Some),
        }
    }
}
