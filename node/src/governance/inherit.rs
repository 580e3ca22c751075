//! Stores the restrictions of directories, on the leader of their volume's group.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::access::guard::Target;
use weft_core::entry::{Command, Cred};
use weft_core::governance::Change;
use weft_core::governance::hints::Birth;
use weft_core::ids::{Ino, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::namespace::restrictions::{self, Inherited, Restriction, RestrictionSummary};
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::view::{View, ViewError};

use super::Request;
use crate::meta::Group;

const RECALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Merges up to [`restrictions::MAX_BATCH`] restrictions into those of a volume's space, and empties the clients' caches
/// of those directories. Returns whether anything has changed.
pub(crate) async fn restrict(
    group: &Group,
    volume: VolumeId,
    list: Vec<(Birth, Restriction)>,
) -> Result<bool, Refusal> {
    group.level()?.require(FeatureLevel::REFERENCES)?;
    let tops: Vec<Ino> = list.iter().map(|(dir, _)| dir.ino).collect();

    let is_new = group.read_local(|view| is_new(view, volume, &list))?;
    if is_new {
        group.propose(None, Command::Step(Step::Restrict { volume, list })).await?;
    }

    // Also for a retry, whose first attempt may have ended here.
    let leases = group.read_local(|view| match restrictions::space_of(view, volume)? {
        Some(space) => restrictions::leases_within(view, space, &tops),
        None => Ok(Vec::new()),
    })?;
    group.recall_listed(&leases, Instant::now() + RECALL_TIMEOUT).await?;
    Ok(is_new)
}

fn is_new(view: &dyn View, volume: VolumeId, list: &[(Birth, Restriction)]) -> Result<bool, ViewError> {
    let space = restrictions::space_of(view, volume)?;
    for (dir, restriction) in list {
        let known = space.map(|space| Restriction::of(view, space, *dir)).transpose()?;
        if known.unwrap_or_default().merge(restriction) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Request<'_> {
    pub(super) async fn inherit(
        &self,
        group: &Group,
        cred: &Cred,
        dir: Ino,
        inherited: Vec<Inherited>,
    ) -> Result<(), Refusal> {
        let birth = group.read(|view| self.judging(view, cred, |judge| judge.may_inherit(dir, &inherited))).await??;
        let details: Vec<_> =
            inherited.iter().map(|each| format!("policy {} from {}", each.policy, each.input)).collect();

        Box::pin(self.note_if_not_strict(group, &inherited)).await?;
        let list = vec![(birth, Restriction::inheriting(inherited))];
        if group.read_local(|view| is_new(view, self.volume, &list))? {
            self.await_map().await;
            let map = self.enforcer.map.get();
            group.read_local(|view| self.judging(view, cred, |judge| judge.check_unshared(&map.volumes, birth)))??;
        }

        self.restrict_recorded(group, dir, list, details.join(", ")).await
    }

    /// The record comes first, because a retry may find nothing left to do.
    pub(super) async fn restrict_recorded(
        &self,
        group: &Group,
        dir: Ino,
        list: Vec<(Birth, Restriction)>,
        detail: String,
    ) -> Result<(), Refusal> {
        group.level()?.require(FeatureLevel::REFERENCES)?;
        let target = Target { epoch: None, ino: dir, name: None };
        if !group.is_frozen()
            && group.read(|view| is_new(view, self.volume, &list)).await?
            && let Some(event) = self.event(group, &target, "policy-inherited", detail)
        {
            self.record(event).await?;
        }
        restrict(group, self.volume, list).await.map(drop)
    }

    /// Tells the system group when a space first inherits a policy that is not strict, so that deleting the policy
    /// reserves its name.
    async fn note_if_not_strict(&self, group: &Group, inherited: &[Inherited]) -> Result<(), Refusal> {
        group.level()?.require(FeatureLevel::REFERENCES)?;
        let known = group.read_local(|view| match restrictions::space_of(view, self.volume)? {
            Some(space) => RestrictionSummary::of(view, space).map(|summary| summary.policies),
            None => Ok(Vec::new()),
        })?;

        for Inherited { policy, .. } in inherited {
            if !self.strict.contains(policy) && !known.contains(policy) {
                self.enforcer
                    .reporter
                    .change(Change::NoteInherited { volume: self.volume, policy: policy.clone() })
                    .await?;
            }
        }
        Ok(())
    }
}
