//! Requests to lift an inherited policy from one directory. They share their numbers with the requests for access.
//!
//! Only the leader of the directory's group stores or approves one, so its path and its identity belong together, and
//! an approved one has been carried out. What a request asks for never changes.

use super::audit::{self, Event, MAX_TEXT};
use super::change::{Context, invalid, refused};
use super::hints::Birth;
use super::requests::RequestState;
use super::{Rules, governs};
use crate::access::principal::Principal;
use crate::ids::{PrincipalId, SlotId, SpaceId, TenantId, VolumeId};
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::records;
use crate::view::{View, ViewError};
use crate::{codec, keys};

const MAX_PENDING_PER_USER: usize = 20;
/// Beyond this many, each new request removes the oldest that is decided.
const KEPT_REQUESTS: usize = 1024;

/// A policy, and the directory to lift it from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lift {
    /// The policy's name.
    pub policy: String,
    /// The directory's space.
    pub space: SpaceId,
    /// The volume in which it was named.
    pub volume: VolumeId,
    /// The directory.
    pub dir: Birth,
    /// Its path in that volume.
    pub path: String,
    /// The input that the policy came from.
    pub input: String,
    /// The user's reason.
    pub reason: String,
}

/// A user's request for a lift, and what became of it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LiftRequest {
    /// Unique among all kinds of request.
    pub id: u64,
    /// Its author.
    pub user: PrincipalId,
    /// The author's name.
    pub name: String,
    /// The tenant of the volume or, if that is 0, of the author.
    pub tenant: TenantId,
    /// The volume's slot, which outlasts a rollback.
    pub slot: SlotId,
    /// What it asks for.
    pub lift: Lift,
    /// When it was made, in Unix seconds.
    pub created: i64,
    /// It does not expire.
    pub state: RequestState,
    /// The user that decided it.
    pub decided_by: String,
}

impl Lift {
    fn has_target_of(&self, other: &Lift) -> bool {
        self.space == other.space && self.dir == other.dir && self.policy == other.policy
    }
}

impl LiftRequest {
    fn is_decided_by(&self, user: &Principal, rules: &Rules) -> bool {
        user.id != self.user && may_lift(rules, &self.lift.policy, user, self.tenant)
    }

    fn is_shown_to(&self, user: &Principal, rules: &Rules) -> bool {
        user.id == self.user || governs(user, self.tenant) || self.is_decided_by(user, rules)
    }
}

/// Whether a user may lift a policy in a volume of `tenant`. A deleted policy has no approvers, so governors do.
pub fn may_lift(rules: &Rules, policy: &str, user: &Principal, tenant: TenantId) -> bool {
    match rules.policy(policy) {
        _ if user.is_service() => false,
        Some(policy) => user.sees(tenant) && user.sees(policy.tenant) && policy.approvers.admits(user, policy.tenant),
        None => governs(user, tenant),
    }
}

/// The requests that a user made, may decide or governs, by id. Each comes with whether the user may decide it.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn list(view: &dyn View, user: &Principal) -> Result<Vec<(LiftRequest, bool)>, ViewError> {
    let rules = super::rules(view)?;
    let mut shown = Vec::new();
    for request in all(view)? {
        if request.is_shown_to(user, &rules) {
            let may_decide = request.is_decided_by(user, &rules);
            shown.push((request, may_decide));
        }
    }
    Ok(shown)
}

fn all(view: &dyn View) -> Result<Vec<LiftRequest>, ViewError> {
    records::table(view, &keys::site_lift_request(0))
}

/// Withdraws the author's earlier request for the same lift, unless it has the same reason.
pub(super) fn create(cx: &mut Context<'_, '_>, lift: &Lift) -> Result<(), Fail> {
    let user = cx.user()?.clone();
    Refusal::check_size("the path", lift.path.len() as u64, MAX_TEXT as u64)?;
    let volume = records::volumes(cx.out)?.into_iter().find(|volume| volume.id == lift.volume);
    let volume = volume.ok_or_else(|| Refusal::NoVolume { what: lift.volume.to_string() })?;

    let all = all(cx.out)?;
    let pending: Vec<_> = all.iter().filter(|old| old.user == user.id && old.state == RequestState::Pending).collect();
    match pending.iter().find(|old| old.lift.has_target_of(lift)) {
        Some(old) if old.lift == *lift => return Ok(()),
        Some(old) => conclude(cx, (*old).clone(), RequestState::Revoked)?,
        None if pending.len() >= MAX_PENDING_PER_USER => {
            return Err(invalid(format!("you have {MAX_PENDING_PER_USER} pending requests for lifts: revoke some")));
        }
        None => {}
    }

    if all.len() >= KEPT_REQUESTS
        && let Some(oldest) = all.iter().find(|old| old.state != RequestState::Pending)
    {
        cx.out.remove(keys::site_lift_request(oldest.id));
    }

    cx.counters.last_request += 1;
    let request = LiftRequest {
        id: cx.counters.last_request,
        user: user.id,
        name: user.name,
        tenant: if volume.tenant.0 == 0 { user.tenant } else { volume.tenant },
        slot: volume.slot,
        lift: lift.clone(),
        created: cx.now.secs,
        state: RequestState::Pending,
        decided_by: String::new(),
    };
    store(cx, &request)
}

/// Approves the requests for a lift that has been made.
pub(super) fn approve_all(cx: &mut Context<'_, '_>, lift: &Lift) -> Result<(), Fail> {
    for request in all(cx.out)? {
        if request.state == RequestState::Pending && request.lift.has_target_of(lift) {
            conclude(cx, request, RequestState::Approved)?;
        }
    }
    Ok(())
}

pub(super) fn decide(cx: &mut Context<'_, '_>, id: u64, state: RequestState) -> Result<(), Fail> {
    use RequestState::{Denied, Pending, Revoked};
    let user = cx.user()?.clone();
    let found = records::get::<LiftRequest>(cx.out, &keys::site_lift_request(id))?;
    let found = found.filter(|request| user.sees(request.tenant));
    let request = found.ok_or_else(|| invalid(format!("there is no request {id}")))?;

    let allowed = match state {
        Revoked => request.is_shown_to(&user, &cx.rules),
        _ => request.is_decided_by(&user, &cx.rules),
    };
    match (request.state, state) {
        _ if !allowed && user.id == request.user => Err(refused("a request is never decided by its author".into())),
        _ if !allowed && user.is_service() => Err(refused("a service user decides no request".into())),
        _ if !allowed => Err(refused(format!("only the approvers of its policy decide request {id}"))),
        (was, _) if was == state => Ok(()),
        (Pending, Denied | Revoked) => conclude(cx, request, state),
        (Pending, _) => Err(invalid(format!("request {id} is approved only by lifting its policy"))),
        (was, _) => Err(invalid(format!("request {id} is {} already", was.name()))),
    }
}

fn conclude(cx: &mut Context<'_, '_>, request: LiftRequest, state: RequestState) -> Result<(), Fail> {
    let decided_by = cx.user()?.name.clone();
    store(cx, &LiftRequest { state, decided_by, ..request })
}

fn store(cx: &mut Context<'_, '_>, request: &LiftRequest) -> Result<(), Fail> {
    let LiftRequest { id, name, state, lift: Lift { policy, volume, path, reason, .. }, .. } = request;
    cx.out.put(keys::site_lift_request(*id), codec::encode(request));

    let action = format!("lift-{}", if *state == RequestState::Pending { "requested" } else { state.name() });
    let event = cx.event(request.tenant, &action, format!("request {id} of {name}, policy {policy}: {reason}"));
    audit::append(cx, Event { volume: *volume, path: path.clone(), ..event })
}
