//! The [restrictions](crate::namespace::restrictions) of an inode, and who may add to them.

use std::collections::BTreeSet;

use super::scope::Scope;
use super::{Judge, seen, split};
use crate::access::{STICKY, WRITE, owns, verdict};
use crate::governance::hints::Birth;
use crate::governance::{Decision, Governing, Right, governs};
use crate::ids::{Epoch, Ino, SpaceId};
use crate::mirror::restrictions::{are_mirrored, foreign_policies};
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::records;
use crate::namespace::restrictions::{Inherited, MAX_INHERITED, Restriction, RestrictionSummary};
use crate::refusal::Refusal;
use crate::site::Volume;
use crate::view::ViewError;

impl<'a> Judge<'a> {
    /// Names the strict policies.
    #[must_use]
    pub fn with_strict(self, strict: &'a [String]) -> Judge<'a> {
        Judge { strict, ..self }
    }

    /// The policies of an inode; `None` if it does not exist.
    ///
    /// # Errors
    /// The store failed.
    pub fn governing(&self, epoch: Option<Epoch>, ino: Ino) -> Result<Option<Governing>, ViewError> {
        let Ok(place) = split(self.place(epoch, ino))? else { return Ok(None) };
        let strict = place.deciding(Right::Read).into_iter().filter(|policy| self.is_strict_at(&place, policy));
        Ok(Some(Governing {
            attached: BTreeSet::from_iter(place.attached()).into_iter().map(String::from).collect(),
            inherited: place.restrictions.iter().flat_map(|(_, each)| each.inherited.clone()).collect(),
            strict: strict.map(String::from).collect(),
            is_erased: place.is_erased(),
        }))
    }

    pub(super) fn is_strict(&self, policy: &str) -> bool {
        self.strict.iter().any(|name| name == policy)
    }

    /// Whether a policy passes on. An inherited one always does, also at a site where it is not strict.
    pub(super) fn is_strict_at(&self, place: &super::Place, policy: &str) -> bool {
        self.is_strict(policy) || place.inherited().any(|name| name == policy)
    }

    /// Checks that the caller may let a directory inherit policies: it governs the volume, or it may read under each
    /// policy and could empty the directory.
    ///
    /// # Errors
    /// The store failed.
    pub fn may_inherit(&mut self, dir: Ino, inherited: &[Inherited]) -> Result<Result<Birth, Refusal>, ViewError> {
        split(self.check_inherit(dir, inherited))
    }

    fn check_inherit(&mut self, dir: Ino, inherited: &[Inherited]) -> Result<Birth, Fail> {
        Refusal::check_size("the list of inherited policies", inherited.len() as u64, MAX_INHERITED)?;
        let place = self.place(None, dir)?;
        let inode = place.inode();
        if inode.kind != Kind::Directory || dir == Ino::ROOT || inherited.iter().any(|each| each.is_lifted) {
            let why = "only a directory inside a volume inherits policies, and only an approver lifts them".into();
            return Err(Refusal::Invalid { why }.into());
        }

        // A lift wins every merge, so the new input's data would be open.
        let mut own = place.restrictions.iter().filter(|(ino, _)| *ino == dir).flat_map(|(_, each)| &each.inherited);
        if let Some(lifted) = own.find(|old| old.is_lifted && inherited.iter().any(|new| new.policy == old.policy)) {
            let why = format!(
                "policy {} has been lifted here, so further data under it would be open: use a new run or topic",
                lifted.policy
            );
            return Err(Refusal::Invalid { why }.into());
        }

        let birth = Birth { ino: dir, time: inode.btime };
        if governs(self.subject.user, self.subject.tenant) {
            return Ok(birth);
        }

        let cred = self.subject.cred;
        let shares = inode.mode & STICKY == 0 && verdict(cred, inode.into(), WRITE).is_allowed();
        if !(place.is_reachable(cred) && place.is_within_shares(cred, WRITE) && (owns(cred, inode.uid) || shares)) {
            return Err(self.deny(&place, Right::Write, ""));
        }
        if let Some(each) = inherited.iter().find(|each| !self.decide_inherited(&each.policy).allows()) {
            return Err(self.deny(&place, Right::Read, &each.policy));
        }
        self.require(&place, Right::Write).map(|()| birth)
    }

    /// Refuses a directory that a clone shares with an earlier volume of its space, where a restriction or a lift would
    /// hold too.
    ///
    /// # Errors
    /// The store failed.
    pub fn check_unshared(&self, volumes: &[Volume], dir: Birth) -> Result<Result<(), Refusal>, ViewError> {
        let Some(scope) = Scope::of(volumes, self.volume) else {
            let is_deleted = volumes.iter().any(|volume| volume.id == self.volume);
            return Ok(if is_deleted { Ok(()) } else { Err(Refusal::Busy { retry_after_ms: 100 }) });
        };

        for earlier in scope.related.iter().filter(|other| other.slot < scope.volume.slot) {
            let cloned_at = scope.volume.origin.filter(|origin| origin.volume == earlier.id).map(|origin| origin.epoch);
            let Ok(layers) = split(seen(self.view, earlier.id, cloned_at))? else { continue };
            if records::inode_if(&layers, earlier.id, dir.ino)?.is_some_and(|inode| inode.btime == dir.time) {
                let why = format!(
                    "a cloned directory shares its inherited policies and lifts with its original in volume {}: \
                     use the original, or a new run or version",
                    earlier.name
                );
                return Ok(Err(Refusal::Invalid { why }));
            }
        }
        Ok(Ok(()))
    }

    /// The tenants' policies that the caller sees, and that admit no reader where this volume inherits their names.
    pub fn namesakes(&self) -> Vec<String> {
        let seen = self.subject.rules.policies.iter().filter(|policy| self.subject.user.sees(policy.tenant));
        seen.map(|policy| policy.name.clone()).filter(|name| self.is_namesake(name)).collect()
    }

    /// In a volume that all tenants share, a tenant's policy may be a mere namesake of one from another site. It counts
    /// as one if the store fails.
    pub(super) fn is_namesake(&self, policy: &str) -> bool {
        self.subject.tenant.0 == 0
            && self.subject.rules.policy(policy).is_some_and(|known| known.tenant.0 != 0)
            && self.may_be_foreign(policy).unwrap_or(true)
    }

    fn may_be_foreign(&self, policy: &str) -> Result<bool, Fail> {
        let (space, _) = self.summary()?;
        let is_foreign = foreign_policies(self.view, *space)?.iter().any(|name| name == policy);
        Ok(is_foreign || are_mirrored(self.view, self.volume)?)
    }

    pub(super) fn decide_inherited(&self, policy: &str) -> Decision<'a> {
        if self.is_namesake(policy) {
            return Decision::Unknown;
        }
        self.subject.rules.decide_inherited(policy, self.subject.user, self.subject.now)
    }

    pub(super) fn space(&self) -> Result<SpaceId, Fail> {
        Ok(self.summary()?.0)
    }

    pub(super) fn summary(&self) -> Result<&(SpaceId, RestrictionSummary), Fail> {
        if let Some(known) = self.summary.get() {
            return Ok(known);
        }
        let space = records::head(self.view, self.volume)?.space;
        let summary = RestrictionSummary::of(self.view, space)?;
        Ok(self.summary.get_or_init(|| (space, summary)))
    }

    pub(super) fn restrictions_of(&self, chain: &[(Ino, Inode)]) -> Result<Vec<(Ino, Restriction)>, Fail> {
        let (space, summary) = self.summary()?;
        let mut found = Vec::new();
        if summary.position == 0 {
            return Ok(found);
        }

        for (ino, inode) in chain.iter().filter(|(ino, inode)| *ino != Ino::ROOT && inode.kind == Kind::Directory) {
            let restriction = Restriction::of(self.view, *space, Birth { ino: *ino, time: inode.btime })?;
            if restriction != Restriction::default() {
                found.push((*ino, restriction));
            }
        }
        Ok(found)
    }

    /// For what could be anywhere in the volume.
    pub(super) fn all_inherited(&self) -> Result<Restriction, Fail> {
        let (_, summary) = self.summary()?;
        Ok(Restriction::inheriting(summary.policies.iter().map(|policy| Inherited::new(policy, "")).collect()))
    }
}
