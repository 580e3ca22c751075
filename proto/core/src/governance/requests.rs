//! Requests for access, and the grants that approvers make of them.

use super::change::{Context, invalid, refused};
use super::{Grant, Rules, governs};
use crate::access::principal::Principal;
use crate::ids::{PrincipalId, TenantId};
use crate::level::FeatureLevel;
use crate::machine::has_level;
use crate::namespace::fail::Fail;
use crate::site::numbers;
use crate::site::records::{get, table};
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// The longest grant, in seconds.
pub const MAX_GRANT_S: u32 = 3650 * 86_400;
const MAX_TEXT: usize = 1024;
const MAX_PENDING_PER_USER: usize = 20;
/// A request that is not granted is forgotten after this many later ones.
const KEPT_REQUESTS: u64 = 4096;
/// The most grants that one command ends.
const MAX_ENDED: usize = 256;

/// A user's request to read under a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessRequest {
    /// From 1.
    pub id: u64,
    /// Its author.
    pub user: PrincipalId,
    /// The author's name.
    pub name: String,
    /// The author's tenant.
    pub tenant: TenantId,
    /// The policy.
    pub policy: String,
    /// The path that the author asked for. A grant covers everything under the policy.
    pub path: String,
    /// The author's reason.
    pub reason: String,
    /// The length of the grant, from its approval.
    pub seconds: u32,
    /// When it was made, in Unix seconds.
    pub created: i64,
    /// What became of it.
    pub state: RequestState,
    /// The user that decided it last.
    pub decided_by: String,
    /// The end of its grant; 0 if it has had none.
    pub until: i64,
}

/// The state of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestState {
    /// Not decided yet.
    Pending,
    /// Its grant is in force.
    Approved,
    /// An approver refused it.
    Denied,
    /// It was withdrawn, or its grant was ended early.
    Revoked,
    /// Its grant has run out.
    Expired,
}

impl RequestState {
    /// In lower case.
    pub fn name(self) -> &'static str {
        match self {
            RequestState::Pending => "pending",
            RequestState::Approved => "approved",
            RequestState::Denied => "denied",
            RequestState::Revoked => "revoked",
            RequestState::Expired => "expired",
        }
    }
}

impl AccessRequest {
    /// Whether a user may approve or deny it.
    pub fn is_decided_by(&self, user: &Principal, rules: &Rules) -> bool {
        let is_admitted = rules.policy(&self.policy).is_some_and(|policy| policy.approvers.admits(user, policy.tenant));
        is_admitted && self.matches_approver(user, rules)
    }

    /// The state machine's test, which released logs depend on. The leader adds [`super::decisions::check`].
    fn matches_approver(&self, user: &Principal, rules: &Rules) -> bool {
        let policy = rules.policy(&self.policy).filter(|policy| user.sees(policy.tenant) && user.sees(self.tenant));
        user.id != self.user && !user.is_service() && policy.is_some_and(|policy| policy.approvers.matches(user))
    }

    /// Whether it asks for exactly this.
    pub fn has_terms(&self, path: &str, reason: &str, seconds: u32) -> bool {
        self.path == path && self.reason == reason && self.seconds == seconds
    }

    fn is_shown_to(&self, user: &Principal, rules: &Rules) -> bool {
        user.id == self.user || governs(user, self.tenant) || self.is_decided_by(user, rules)
    }
}

/// The requests that a user made, may decide or governs, by id.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn list(view: &dyn View, rules: &Rules, user: Option<&Principal>) -> Result<Vec<AccessRequest>, ViewError> {
    let mut all: Vec<AccessRequest> = table(view, &keys::site_request(0))?;
    all.retain(|request| user.is_none_or(|user| request.is_shown_to(user, rules)));
    Ok(all)
}

/// A user has at most one pending request for each policy, so asking for something else withdraws that one. A number
/// never comes to mean other terms, because an approver may have read them.
pub(super) fn create(
    cx: &mut Context<'_, '_>,
    policy: &str,
    path: &str,
    reason: &str,
    seconds: u32,
) -> Result<(), Fail> {
    let user = cx.user()?.clone();
    cx.policy(policy)?;
    if user.is_service() {
        return Err(refused("a service user gets no grant: ask a governor to admit it or its group".into()));
    }
    if reason.trim().is_empty() || reason.len().max(path.len()) > MAX_TEXT || !(1..=MAX_GRANT_S).contains(&seconds) {
        return Err(invalid(format!(
            "a request needs a reason of at most {MAX_TEXT} bytes, and lasts at most ten years"
        )));
    }
    let all = list(cx.out, &cx.rules, None)?;
    let pending: Vec<_> = all.iter().filter(|old| old.user == user.id && old.state == RequestState::Pending).collect();
    let id = match pending.iter().find(|old| old.policy == policy) {
        Some(old) if old.has_terms(path, reason, seconds) || !has_level(cx.out, FeatureLevel::REFERENCES)? => old.id,
        Some(old) => {
            set_state(cx, AccessRequest { decided_by: user.name.clone(), ..(*old).clone() }, RequestState::Revoked)?;
            cx.counters.last_request + 1
        }
        None if pending.len() >= MAX_PENDING_PER_USER => {
            return Err(invalid(format!("you have {MAX_PENDING_PER_USER} pending requests: revoke some")));
        }
        None => cx.counters.last_request + 1,
    };
    cx.counters.last_request = cx.counters.last_request.max(id);

    // Once numbers have been skipped, they do not tell how many requests came later.
    let surplus = match numbers::latest(cx.out)? {
        Some(_) => all.len().saturating_sub(KEPT_REQUESTS as usize),
        None => all.len(),
    };
    let old = all[..surplus].iter().filter(|old| old.id + KEPT_REQUESTS < id && old.state != RequestState::Approved);
    old.take(MAX_ENDED).for_each(|old| cx.out.remove(keys::site_request(old.id)));

    let request = AccessRequest {
        id,
        user: user.id,
        name: user.name,
        tenant: user.tenant,
        policy: policy.into(),
        path: path.into(),
        reason: reason.into(),
        seconds,
        created: cx.now.secs,
        state: RequestState::Pending,
        decided_by: String::new(),
        until: 0,
    };
    store(cx, "access-requested", &request)
}

pub(super) fn decide(cx: &mut Context<'_, '_>, id: u64, state: RequestState) -> Result<(), Fail> {
    use RequestState::{Approved, Denied, Pending, Revoked};
    let user = cx.user()?.clone();
    let found = get::<AccessRequest>(cx.out, &keys::site_request(id))?;
    let request = found
        .filter(|request| user.sees(request.tenant))
        .ok_or_else(|| invalid(format!("there is no request {id}")))?;
    let may_withdraw = state == Revoked && (user.id == request.user || governs(&user, request.tenant));
    let allowed = may_withdraw || request.matches_approver(&user, &cx.rules);
    match (request.state, state) {
        _ if !allowed && user.id == request.user => Err(refused("a request is never decided by its author".into())),
        _ if !allowed && user.is_service() => Err(refused("a service user decides no request".into())),
        _ if !allowed => Err(refused(format!("only the approvers of policy {} decide request {id}", request.policy))),
        (was, _) if was == state => Ok(()),
        (Pending, Approved | Denied | Revoked) | (Approved, Revoked) => {
            set_state(cx, AccessRequest { decided_by: user.name, ..request }, state)
        }
        (was, _) => Err(invalid(format!("request {id} is {} already", was.name()))),
    }
}

/// Ends the grants that have run out.
pub(super) fn expire(cx: &mut Context<'_, '_>) -> Result<(), Fail> {
    let over = cx.rules.grants.iter().filter(|grant| grant.until <= cx.now.secs);
    for id in over.map(|grant| grant.request).take(MAX_ENDED).collect::<Vec<_>>() {
        if let Some(request) = get(cx.out, &keys::site_request(id))? {
            set_state(cx, request, RequestState::Expired)?;
        }
    }
    Ok(())
}

/// Ends the requests for a policy that is deleted, so that none counts for a later one of its name.
pub(super) fn revoke_all(cx: &mut Context<'_, '_>, policy: &str) -> Result<(), Fail> {
    let mut open = list(cx.out, &cx.rules, None)?;
    open.retain(|request| {
        request.policy == policy && matches!(request.state, RequestState::Pending | RequestState::Approved)
    });
    if open.len() > MAX_ENDED {
        return Err(invalid(format!(
            "policy {policy} has more than {MAX_ENDED} grants and requests: revoke some first"
        )));
    }
    open.into_iter().try_for_each(|request| set_state(cx, request, RequestState::Revoked))
}

fn set_state(cx: &mut Context<'_, '_>, mut request: AccessRequest, state: RequestState) -> Result<(), Fail> {
    request.state = state;
    cx.rules.grants.retain(|grant| grant.request != request.id);
    if state == RequestState::Approved {
        request.until = cx.now.secs + 1 + i64::from(request.seconds);
        let AccessRequest { id, user, until, .. } = request;
        cx.rules.grants.push(Grant { request: id, user, policy: request.policy.clone(), until });
    }
    store(cx, &format!("access-{}", state.name()), &request)
}

fn store(cx: &mut Context<'_, '_>, action: &str, request: &AccessRequest) -> Result<(), Fail> {
    let AccessRequest { id, name, policy, reason, seconds, .. } = request;
    cx.out.put(keys::site_request(*id), codec::encode(request));
    let mut event =
        cx.event(request.tenant, action, format!("request {id} of {name}, policy {policy}, for {seconds} s: {reason}"));
    event.path = request.path.clone();
    if request.state == RequestState::Expired {
        event.user = name.clone();
    }
    super::audit::append(cx, event)
}
