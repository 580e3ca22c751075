//! Proposals to move a [protected](super::protection) alias. They share their numbers with the requests for access.
//!
//! An approver's client records the approval, moves the alias, and closes the proposal. In between, the proposal is
//! pending and has `decided_by`: it keeps its version from pruning, and cannot be denied. Only that approver can give
//! it up, unless the alias is no longer protected.

use super::change::{Context, invalid, refused};
use super::requests::RequestState;
use super::{audit, governs, protection};
use crate::access::principal::Principal;
use crate::ids::{PrincipalId, SlotId, TenantId};
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::records;
use crate::view::{View, ViewError};
use crate::{codec, keys};

const MAX_TEXT: usize = 1024;
const MAX_PENDING_PER_USER: usize = 20;
/// Beyond this many, each new proposal removes the oldest that is decided.
const KEPT_PROPOSALS: usize = 1024;

/// What a proposal asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AliasMove {
    /// The slot of the volume.
    pub slot: SlotId,
    /// As in [`protection::Protection::path`].
    pub path_in_volume: String,
    /// The same directory as a path in the cluster.
    pub path: String,
    /// Without `@`.
    pub alias: String,
    /// The version that it shall point to.
    pub version: u64,
    /// That version's digest.
    pub digest: String,
    /// The author's reason.
    pub message: String,
}

/// A user's proposal, and what became of it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Proposal {
    /// Unique among proposals and requests for access.
    pub id: u64,
    /// Its author.
    pub user: PrincipalId,
    /// The author's name.
    pub name: String,
    /// The tenant of the volume or, if that is 0, of the author.
    pub tenant: TenantId,
    /// What it asks for.
    pub change: AliasMove,
    /// When it was made, in Unix seconds.
    pub created: i64,
    /// It does not expire.
    pub state: RequestState,
    /// The user that decided it.
    pub decided_by: String,
}

impl Proposal {
    fn is_decided_by(&self, view: &dyn View, user: &Principal) -> Result<bool, ViewError> {
        let AliasMove { slot, path_in_volume, alias, .. } = &self.change;
        Ok(self.matches_approver(view, user)? && !protection::is_foreign(view, *slot, path_in_volume, alias, user)?)
    }

    /// The state machine's test, which released logs depend on. The leader adds [`super::decisions::check`].
    fn matches_approver(&self, view: &dyn View, user: &Principal) -> Result<bool, ViewError> {
        let AliasMove { slot, path_in_volume, alias, .. } = &self.change;
        let protection = protection::find(view, *slot, path_in_volume, alias)?;
        let is_other_person = user.id != self.user && !user.is_service();
        Ok(is_other_person && user.sees(self.tenant) && protection.is_some_and(|its| its.approvers.matches(user)))
    }

    fn is_shown_to(&self, view: &dyn View, user: &Principal) -> Result<bool, ViewError> {
        Ok(user.id == self.user || governs(user, self.tenant) || self.is_decided_by(view, user)?)
    }
}

/// The proposals that a user made, may decide or governs, by id. Each comes with whether the user may decide it.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn list(view: &dyn View, user: &Principal) -> Result<Vec<(Proposal, bool)>, ViewError> {
    let mut shown = Vec::new();
    for proposal in all(view)? {
        if proposal.is_shown_to(view, user)? {
            let may_decide = proposal.is_decided_by(view, user)?;
            shown.push((proposal, may_decide));
        }
    }
    Ok(shown)
}

/// The version and the id of each pending proposal for a path in the volume of a slot, whoever made it.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn pending(view: &dyn View, slot: SlotId, path: &str) -> Result<Vec<(u64, u64)>, ViewError> {
    let mut found = all(view)?;
    found.retain(|each| each.change.slot == slot && each.change.path_in_volume == path);
    found.retain(|each| each.state == RequestState::Pending);
    Ok(found.iter().map(|each| (each.change.version, each.id)).collect())
}

fn all(view: &dyn View) -> Result<Vec<Proposal>, ViewError> {
    records::table(view, &keys::site_proposal(0))
}

/// Withdraws the author's earlier proposal for the alias. A number never comes to mean another version, because an
/// approver may have reviewed it.
pub(super) fn create(cx: &mut Context<'_, '_>, change: &AliasMove) -> Result<(), Fail> {
    let user = cx.user()?.clone();
    let tenant = check(cx.out, &user, change)?;
    let all = all(cx.out)?;

    let pending: Vec<_> = all.iter().filter(|old| old.user == user.id && old.state == RequestState::Pending).collect();
    if pending.iter().any(|old| old.change == *change) {
        return Ok(());
    }

    let mut undecided = pending.iter().filter(|old| old.decided_by.is_empty());
    match undecided.find(|old| old.change.path == change.path && old.change.alias == change.alias) {
        Some(old) => close(cx, (*old).clone(), RequestState::Revoked)?,
        None if pending.len() >= MAX_PENDING_PER_USER => {
            return Err(invalid(format!("you have {MAX_PENDING_PER_USER} pending proposals: revoke some")));
        }
        None => {}
    }

    if all.len() >= KEPT_PROPOSALS
        && let Some(oldest) = all.iter().find(|old| old.state != RequestState::Pending)
    {
        cx.out.remove(keys::site_proposal(oldest.id));
    }

    cx.counters.last_request += 1;
    let proposal = Proposal {
        id: cx.counters.last_request,
        user: user.id,
        name: user.name,
        tenant,
        change: change.clone(),
        created: cx.now.secs,
        state: RequestState::Pending,
        decided_by: String::new(),
    };
    store(cx, &proposal, "made")
}

/// Returns the proposal's tenant.
fn check(view: &dyn View, user: &Principal, change: &AliasMove) -> Result<TenantId, Fail> {
    let AliasMove { slot, path_in_volume, path, alias, digest, message, .. } = change;
    if message.trim().is_empty() || [path, digest, message].iter().any(|text| text.len() > MAX_TEXT) {
        return Err(invalid(format!("a proposal needs a message and a path of at most {MAX_TEXT} bytes each")));
    }

    let volume = records::volumes(view)?.into_iter().find(|volume| volume.slot == *slot && user.sees(volume.tenant));
    let volume = volume.ok_or_else(|| Refusal::NoVolume { what: format!("in slot {slot}") })?;
    if protection::find(view, *slot, path_in_volume, alias)?.is_none() {
        return Err(invalid(format!("{path}@{alias} is not protected, so it has no approvers")));
    }
    Ok(if volume.tenant.0 == 0 { user.tenant } else { volume.tenant })
}

pub(super) fn approve(cx: &mut Context<'_, '_>, id: u64) -> Result<(), Fail> {
    let mut proposal = decidable(cx, id, RequestState::Approved)?;
    if !proposal.decided_by.is_empty() {
        return Ok(());
    }

    proposal.decided_by = cx.user()?.name.clone();
    store(cx, &proposal, RequestState::Approved.name())
}

pub(super) fn decide(cx: &mut Context<'_, '_>, id: u64, state: RequestState) -> Result<(), Fail> {
    let proposal = decidable(cx, id, state)?;
    if proposal.state == state { Ok(()) } else { close(cx, proposal, state) }
}

/// A proposal that the caller may bring into this state. It is pending, or in that state already.
fn decidable(cx: &mut Context<'_, '_>, id: u64, state: RequestState) -> Result<Proposal, Fail> {
    use RequestState::{Approved, Denied, Pending, Revoked};
    let user = cx.user()?.clone();
    let found = records::get::<Proposal>(cx.out, &keys::site_proposal(id))?;
    let found = found.filter(|proposal| user.sees(proposal.tenant));
    let proposal = found.ok_or_else(|| invalid(format!("there is no request {id}")))?;

    let may_withdraw = state == Revoked && (user.id == proposal.user || governs(&user, proposal.tenant));
    let allowed = may_withdraw || proposal.matches_approver(cx.out, &user)?;
    match (proposal.state, state) {
        _ if !allowed && user.id == proposal.user => Err(refused("a proposal is never decided by its author".into())),
        _ if !allowed && user.is_service() => Err(refused("a service user decides no proposal".into())),
        _ if !allowed => Err(refused(format!("only the approvers of its alias decide proposal {id}"))),
        (was, _) if was == state => Ok(proposal),
        (Pending, Approved | Denied | Revoked) => Ok(proposal),
        (was, _) => Err(invalid(format!("proposal {id} is {} already", was.name()))),
    }
}

fn close(cx: &mut Context<'_, '_>, mut proposal: Proposal, state: RequestState) -> Result<(), Fail> {
    proposal.state = state;
    if !proposal.decided_by.is_empty() {
        // The audit trail has the approval already.
        if state == RequestState::Approved {
            cx.out.put(keys::site_proposal(proposal.id), codec::encode(&proposal));
            return Ok(());
        }
        check_abandons(cx, &proposal)?;
    }

    proposal.decided_by = cx.user()?.name.clone();
    store(cx, &proposal, state.name())
}

/// The alias of an approved proposal may be moving, which only its approver can rule out.
fn check_abandons(cx: &mut Context<'_, '_>, proposal: &Proposal) -> Result<(), Fail> {
    let Proposal { id, state, decided_by, change: AliasMove { slot, path_in_volume, alias, .. }, .. } = proposal;
    let is_protected = protection::find(cx.out, *slot, path_in_volume, alias)?.is_some();
    if *state == RequestState::Revoked && (!is_protected || cx.user()?.name == *decided_by) {
        return Ok(());
    }

    Err(invalid(format!(
        "proposal {id} is approved already, but its alias may not have moved: `weft access approve {id}` completes it, \
         and only {decided_by} can revoke it"
    )))
}

fn store(cx: &mut Context<'_, '_>, proposal: &Proposal, act: &str) -> Result<(), Fail> {
    let Proposal { id, name, change: AliasMove { path, alias, version, message, .. }, .. } = proposal;
    cx.out.put(keys::site_proposal(*id), codec::encode(proposal));

    let action = format!("proposal-{act}");
    let event = cx.event(proposal.tenant, &action, format!("proposal {id} of {name}, to {version}: {message}"));
    audit::append(cx, audit::Event { path: format!("{path}/@{alias}"), ..event })
}
