//! Keeps a source and its standby from both being writable, and a standby from following its source back in time.
//!
//! The two sites keep exchanging [`Claim`]s, and each reacts to the other's ([`Role::react`]). A claim describes a
//! state, so a lost or repeated one does no harm. A planned move goes:
//!
//! ```text
//! standby:  Following -> Preparing ----------------> (last round) -> Swapped, or Fences
//! source:   Writing --------------> Stopping -> Stopped -----------> Following, or stays Stopped
//! ```
//!
//! Invariants:
//! - A source that has stopped writes again only if the standby has given up that same move, or an operator says so.
//! - A former source follows by itself only if the standby took its last round while it was stopped, and only
//!   while its successor remembers that move.
//! - A fence is cluster state, so it outlasts later moves ([`answer`]).

use std::ops::ControlFlow;

use super::import::{self, Import, Phase, Supplier};
use crate::broken::Bug;
use crate::ids::{GroupId, SiteId};
use crate::level::FeatureLevel;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::records::{get, table};
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys, machine};

/// The clusters whose data a cluster has taken over, by a failover or a restore. It is part of the cluster state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lineage {
    /// The number of takeovers. Of two related clusters, the one with the higher term is the successor.
    pub term: u64,
    /// Their ids.
    pub predecessors: Vec<SiteId>,
}

impl Lineage {
    /// # Errors
    /// The store failed.
    pub fn read(view: &dyn View) -> Result<Lineage, ViewError> {
        Ok(get(view, &keys::site_lineage())?.unwrap_or_default())
    }

    /// The lineage, if it is among these records of an image.
    pub fn find(records: &[super::Record]) -> Option<Lineage> {
        let key = keys::site_lineage();
        records.iter().find(|(found, _)| *found == key).and_then(|(_, value)| codec::decode(value).ok())
    }
}

/// What becomes of the source when its standby takes over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Takeover {
    /// It stays read-only.
    Fence,
    /// It becomes the standby.
    Swap,
}

/// How a site stands to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stance {
    /// It is writable, and asks nothing of the other.
    Writing,
    /// It is the other's standby.
    Following,
    /// It is the other's standby, and asks it to stop writing.
    Preparing,
    /// It is becoming read-only for the other.
    Stopping,
    /// It is read-only for the other, and its mounts have written everything back.
    Stopped,
    /// It has taken over, and the other must be read-only.
    Fences,
    /// It has taken over all that the other had, which may now follow.
    Swapped,
    /// It is between two of these, or is busy with a third site.
    Undecided,
}

/// What a site tells another.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Claim {
    /// How it stands to the other.
    pub stance: Stance,
    /// The number of the planned move that this is about. The standby counts them.
    pub serial: u64,
    /// Its lineage.
    pub lineage: Lineage,
}

impl Claim {
    /// Whether the site accepts writes.
    pub fn is_writable(&self) -> bool {
        matches!(self.stance, Stance::Writing | Stance::Fences | Stance::Swapped)
    }
}

/// The source's counts of a standby's rounds, as the last applied round saw them. A source that has a lower one has
/// gone back in time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Marks {
    /// A random number under which the source counts; 0 before the first round. It changes when a loss is accepted, so
    /// that the counts of two histories are never compared.
    pub id: u64,
    /// For each of the source's groups.
    pub counts: Vec<(GroupId, u64)>,
}

/// What a cluster records beside its [`Import`], from [`FeatureLevel::HANDOVER`] on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Handover {
    /// The cluster whose image a restore receives.
    pub origin: SiteId,
    /// A standby's marks.
    pub marks: Marks,
    /// What this standby is preparing or, once its import ends, has done.
    pub takeover: Option<Takeover>,
    /// Rises when a move is planned, and when it is given up.
    pub serial: u64,
    /// The last claim for which this cluster has stopped writing, and the site that made it.
    pub yielded: Option<(SiteId, Claim)>,
}

/// A cluster's place among sites. The system group's leader changes it by compare-and-swap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Role {
    /// Its import, which may have ended.
    pub import: Option<Import>,
    /// The rest.
    pub handover: Handover,
}

impl Role {
    /// # Errors
    /// The store failed.
    pub fn read(view: &dyn View) -> Result<Role, ViewError> {
        Ok(Role { import: import::state(view)?, handover: get(view, &keys::site_handover())?.unwrap_or_default() })
    }

    /// The role with another import. A new one starts without the plans and marks of the former.
    #[must_use]
    pub fn with_new_import(self, import: Import) -> Role {
        let Handover { serial, yielded, .. } = self.handover;
        Role { import: Some(import), handover: Handover { serial, yielded, ..Handover::default() } }
    }

    /// The number of the move that this standby is preparing.
    pub fn plan(&self) -> Option<u64> {
        let is_following = self.import.as_ref().is_some_and(|import| import.is_following() && !import.ends);
        (is_following && self.handover.takeover.is_some()).then_some(self.handover.serial)
    }

    /// Has this standby of `site` stop its source, take a last round, and then take over. Idempotent.
    ///
    /// # Errors
    /// It is not that site's standby, has no copy yet, or has failed over instead of a switchover.
    pub fn prepare(mut self, site: SiteId, takeover: Takeover, now: Timestamp) -> Result<Role, Refusal> {
        let import = self.import_of(site)?;
        // For its errors.
        import.clone().fail_over(site)?;
        if import.ends && takeover == Takeover::Swap && self.handover.takeover != Some(Takeover::Swap) {
            return Err(invalid(
                "this cluster has failed over already, so that site may have changes that are not here: `weft site \
                 standby --from SUCCESSOR --accept-loss` there discards them",
            ));
        }
        if import.ends {
            return Ok(self);
        }
        if !import.is_following() {
            return Err(invalid("this cluster has stopped writing for that site, and is not its standby"));
        }

        self.import = Some(import.asked(now));
        if self.handover.takeover.replace(takeover).is_none() {
            // By the clock too, so that a start from an older copy does not repeat a number.
            self.handover.serial = (self.handover.serial + 1).max(u64::try_from(now.millis()).unwrap_or(0));
        }
        Ok(self)
    }

    /// Gives up the move that is being prepared, so that the source writes again.
    #[must_use]
    pub fn abandon_plan(mut self) -> Role {
        if self.plan().is_some() {
            self.handover.takeover = None;
            self.handover.serial += 1;
        }
        self
    }

    /// Makes the cluster writable with the copy that it has, as [`Import::fail_over`] does. Idempotent.
    ///
    /// # Errors
    /// As that.
    pub fn fail_over(mut self, site: SiteId, fence: bool) -> Result<Role, Refusal> {
        let import = self.import_of(site)?;
        let is_preparing = self.plan().is_some();
        if is_preparing || fence && (self.handover.takeover.is_none() || !import.is_active()) {
            // The source may have changes that never arrived, so it must not follow.
            self.handover.takeover = fence.then_some(Takeover::Fence);
        }

        self.import = Some(import.fail_over(site)?);
        Ok(self)
    }

    /// Lets this cluster follow `site` although it has changes that the site lacks, which it then discards.
    #[must_use]
    pub fn accept_loss(mut self, site: SiteId) -> Role {
        let Ok(import) = self.import_of(site) else { return self };
        if import.phase == Phase::Fenced {
            return self.with_new_import(import.following());
        }

        if import.is_stalled && import.trouble.is_some() {
            self.handover.marks = Marks::default();
        }
        self
    }

    /// Whether it has a copy that depends on another site than `site`, as its standby or because that one fenced it.
    pub fn is_bound_elsewhere(&self, site: SiteId) -> bool {
        self.import.as_ref().is_some_and(|import| {
            let has_copy = import.current.is_some() && !import.ends;
            let is_bound = import.is_following() || import.phase == Phase::Fenced;
            has_copy && is_bound && import.supplier != Supplier::Site(site)
        })
    }

    /// Has a cluster that [is bound elsewhere](Role::is_bound_elsewhere) follow `site`, which has made `claim`, and
    /// discard what that site lacks. `here` is this cluster, and `round` is higher than any so far.
    ///
    /// # Errors
    /// That site is no writable successor of this cluster or its source; `Busy` while an image is applied.
    pub fn follow_successor(self, site: SiteId, claim: &Claim, here: SiteId, round: u64) -> Result<Role, Refusal> {
        let Some(import) = self.import.clone().filter(|_| self.is_bound_elsewhere(site)) else { return Ok(self) };

        let is_ours = |former: &SiteId| *former == here || import.supplier == Supplier::Site(*former);
        if !claim.is_writable() || !claim.lineage.predecessors.iter().any(is_ours) {
            return Err(invalid(
                "the cluster is not empty, and can follow only a writable site that has taken over from it or its source",
            ));
        }
        if matches!(import.phase, Phase::Freezing | Phase::Applying) {
            return Err(Refusal::Busy { retry_after_ms: 200 });
        }

        let mut role = self.with_new_import(Import { supplier: Supplier::Site(site), round, ..import.following() });
        // A failover before the first round must still exceed that site's term.
        role.handover.yielded = Some((site, claim.clone()));
        Ok(role)
    }

    /// What to tell `site`, before its own claim is known.
    pub fn claim(&self, site: SiteId, lineage: Lineage) -> Claim {
        let Handover { takeover, serial, yielded, .. } = &self.handover;
        let claim = |stance, serial| Claim { stance, serial, lineage };
        let Some(import) = &self.import else { return claim(Stance::Writing, 0) };

        let is_about_site = import.supplier == Supplier::Site(site);
        let answered = yielded.as_ref().map_or(0, |(_, theirs)| theirs.serial);
        match (import.phase, takeover) {
            (Phase::Done, Some(Takeover::Fence)) if is_about_site => claim(Stance::Fences, *serial),
            (Phase::Done, Some(Takeover::Swap)) if is_about_site => claim(Stance::Swapped, *serial),
            (Phase::Done, _) => claim(Stance::Writing, 0),
            _ if !is_about_site || import.ends => claim(Stance::Undecided, 0),
            (Phase::Fencing, _) => claim(Stance::Stopping, answered),
            (Phase::Fenced, _) => claim(Stance::Stopped, answered),
            (Phase::Ending, _) => claim(Stance::Undecided, 0),
            (_, Some(_)) => claim(Stance::Preparing, *serial),
            (_, None) => claim(Stance::Following, *serial),
        }
    }

    /// The role after the claim of a `site` that may be this cluster's standby. `here` is this cluster, `term` is that
    /// of its lineage, and `round` is higher than any so far.
    #[must_use]
    pub fn react(mut self, site: SiteId, claim: &Claim, here: SiteId, term: u64, round: u64, now: Timestamp) -> Role {
        let before = self.handover.yielded.clone().filter(|(by, _)| *by == site).map(|(_, before)| before);
        let is_later = before.as_ref().is_none_or(|before| claim.serial > before.serial);
        let was_preparing = before.as_ref().is_some_and(|before| before.stance == Stance::Preparing);
        let has_taken_over = matches!(claim.stance, Stance::Fences | Stance::Swapped) && claim.lineage.term > term;
        let is_new_plan = claim.stance == Stance::Preparing && is_later;

        // The terms are equal if each site has taken over without knowing that the other had.
        let fences_too = self.claim(site, Lineage::default()).stance == Stance::Fences;
        let wins_tie = claim.stance == Stance::Fences && claim.lineage.term == term && (!fences_too || site > here);

        match self.import.clone().filter(Import::is_active) {
            None if is_new_plan || has_taken_over || wins_tie => {
                self = self.with_new_import(Import::fencing(site, round, now));
            }
            Some(import) if import.is_fenced() && import.supplier == Supplier::Site(site) => {
                let is_same_move = was_preparing && before.is_some_and(|before| before.serial == claim.serial);
                match claim.stance {
                    Stance::Swapped if is_same_move && import.phase == Phase::Fenced => {
                        self.import = Some(import.following());
                        // The successor has counted the move as a round, which an older copy of it has not.
                        self.handover.marks = Marks { id: claim.serial, counts: vec![(GroupId::SYSTEM, 1)] };
                    }
                    Stance::Following if was_preparing && is_later => self.import = Some(import.resuming()),
                    _ if is_new_plan || claim.is_writable() && claim.lineage.term > term => {}
                    _ => return self,
                }
            }
            _ => return self,
        }

        self.handover.yielded = Some((site, claim.clone()));
        self
    }

    fn import_of(&self, site: SiteId) -> Result<Import, Refusal> {
        match &self.import {
            Some(import) if import.supplier == Supplier::Site(site) => Ok(import.clone()),
            Some(_) => Err(invalid("the cluster is not a standby of that site")),
            None => Err(invalid("the cluster is not a standby, and is not being restored")),
        }
    }
}

/// What to tell a `site` that has claimed `theirs`. Whatever this cluster has done with other sites since, it claims
/// [`Stance::Fences`] if that one still writes in a term from before its fence.
///
/// # Errors
/// The store failed.
pub fn answer(view: &dyn View, site: SiteId, theirs: &Claim) -> Result<Claim, ViewError> {
    let ours = Role::read(view)?.claim(site, Lineage::read(view)?);
    let fence: Option<(SiteId, u64)> = get(view, &keys::site_fenced(site))?;

    let defies_fence = theirs.is_writable() && fence.is_some_and(|(_, term)| theirs.lineage.term < term);
    if defies_fence && matches!(ours.stance, Stance::Writing | Stance::Undecided) {
        return Ok(Claim { stance: Stance::Fences, ..ours });
    }
    Ok(ours)
}

/// The trusted sites that this cluster or a predecessor has fenced.
///
/// # Errors
/// The store failed.
pub fn fenced_sites(view: &dyn View) -> Result<Vec<SiteId>, ViewError> {
    let mut sites = Vec::new();
    for (site, _) in table::<(SiteId, u64)>(view, &keys::site_fenced(SiteId(0)))? {
        if view.get(&keys::site_peer(site))?.is_some() {
            sites.push(site);
        }
    }
    Ok(sites)
}

/// The fences among these records of an image: each fenced site, and the term that began then.
pub fn find_fences(records: &[super::Record]) -> Vec<(SiteId, u64)> {
    let fences = keys::site_table(&keys::site_fenced(SiteId(0)));
    let found = records.iter().filter(|(key, _)| fences.contains(key));
    found.filter_map(|(_, value)| codec::decode(value).ok()).collect()
}

/// Whether two sites both accept writes, although one has taken over from the other, or both from one site. A
/// successor that has handed over to a third site stands for that one.
pub fn are_rivals((site, claim): (SiteId, &Claim), (other, theirs): (SiteId, &Claim)) -> bool {
    let are_related = claim.lineage.predecessors.contains(&other) || theirs.lineage.predecessors.contains(&site);
    let has_moved_on = theirs.stance == Stance::Undecided && theirs.lineage.term > claim.lineage.term;
    let are_siblings = claim.lineage.predecessors.iter().any(|former| theirs.lineage.predecessors.contains(former));
    claim.is_writable() && if theirs.is_writable() { are_related || are_siblings } else { are_related && has_moved_on }
}

/// The sites that can take over from this cluster and fence it: its standbys, and the sites that it has fenced.
///
/// # Errors
/// The store failed.
pub fn possible_successors(view: &dyn View) -> Result<Vec<SiteId>, ViewError> {
    if !machine::has_level(view, FeatureLevel::HANDOVER)? {
        return Ok(Vec::new());
    }

    let mut sites = import::standbys(view)?;
    sites.extend(fenced_sites(view)?);

    // Groups become writable before the fence is recorded.
    let Role { import, handover } = Role::read(view)?;
    if let Some(Import { supplier: Supplier::Site(source), ends: true, .. }) = import
        && handover.takeover.is_some()
        && view.get(&keys::site_peer(source))?.is_some()
    {
        sites.push(source);
    }
    Ok(sites)
}

fn invalid(why: &str) -> Refusal {
    Refusal::Invalid { why: why.into() }
}

/// How many rounds a group has counted under the id of some [`Marks`].
///
/// # Errors
/// The store failed.
pub fn mark(view: &dyn View, id: u64) -> Result<u64, ViewError> {
    Ok(get(view, &keys::standby_mark(id))?.unwrap_or(0))
}

/// Whether a standby has ever copied a group.
///
/// # Errors
/// The store failed.
pub fn has_marks(view: &dyn View) -> Result<bool, ViewError> {
    let marks = keys::standby_marks();
    let mut is_found = false;
    view.scan(&marks.start, &marks.end, &mut |_, _| {
        is_found = true;
        ControlFlow::Break(())
    })?;
    Ok(is_found)
}

/// Counts a round, or fails with `Changed` if the group has forgotten the one that was counted as `seen`.
pub(super) fn count_round(out: &mut Overlay<'_>, id: u64, seen: u64) -> Result<(), Fail> {
    let count = mark(out, id)?;
    if count < seen && !Bug::OlderSourceFollowed.is_on() {
        return Err(Refusal::Changed.into());
    }

    out.put(keys::standby_mark(id), codec::encode(&(count + 1)));
    Ok(())
}

/// Replaces the role if it is `expected`, and records the fence of a takeover that is complete.
pub(super) fn swap(out: &mut Overlay<'_>, expected: &Role, new: &Role) -> Result<(), Fail> {
    if Role::read(out)? != *expected {
        return Err(Refusal::Changed.into());
    }

    out.absorb([(keys::site_import(), new.import.as_ref().map(codec::encode))].into());
    out.put(keys::site_handover(), codec::encode(&new.handover));

    if let Some(Import { supplier: Supplier::Site(source), phase: Phase::Done, ends: true, .. }) = new.import
        && new.handover.takeover.is_some()
    {
        let term = Lineage::read(out)?.term;
        out.put(keys::site_fenced(source), codec::encode(&(source, term)));
    }
    Ok(())
}

/// Extends the lineage as a cluster with an image becomes writable. Returns whether changes may have been lost.
pub(super) fn succeed(out: &mut Overlay<'_>) -> Result<bool, ViewError> {
    let Role { import, handover } = Role::read(out)?;
    let Some(import) = import else { return Ok(true) };
    if !machine::has_level(out, FeatureLevel::HANDOVER)? {
        return Ok(true);
    }
    if import.current.is_none() {
        // A source resumes.
        return Ok(false);
    }

    let mut lineage = Lineage::read(out)?;
    let theirs = handover.yielded.map_or(0, |(_, claim)| claim.lineage.term);
    lineage.term = lineage.term.max(theirs) + 1;

    let predecessor = if let Supplier::Site(site) = import.supplier { site } else { handover.origin };
    if !lineage.predecessors.contains(&predecessor) {
        lineage.predecessors.push(predecessor);
    }
    out.put(keys::site_lineage(), codec::encode(&lineage));

    let is_swap = handover.takeover == Some(Takeover::Swap);
    if is_swap {
        // The former source begins to follow with this mark.
        out.put(keys::standby_mark(handover.serial), codec::encode(&1u64));
    }
    Ok(!is_swap)
}

#[cfg(test)]
mod tests;
