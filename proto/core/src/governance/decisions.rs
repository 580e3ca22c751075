//! What the leader checks before it proposes an approver's decision. The state machine cannot, because it must replay
//! the logs of earlier releases as they applied them.

use super::proposals::Proposal;
use super::requests::{AccessRequest, RequestState};
use super::{Change, governs, protection, rules};
use crate::access::principal::Principal;
use crate::ids::{PrincipalId, TenantId};
use crate::keys;
use crate::refusal::Refusal;
use crate::site::{access_keys, records};
use crate::view::{View, ViewError};

/// Whether [`check`] may refuse a change.
pub fn is_checked(change: &Change) -> bool {
    matches!(
        change,
        Change::Decide { .. } | Change::DecideProposal { .. } | Change::ApproveProposal { .. } | Change::Protect { .. }
    )
}

/// Refuses an approver whose role holds only in another tenant, and a grant to a revoked user.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn check(view: &dyn View, by: PrincipalId, change: &Change) -> Result<Result<(), Refusal>, ViewError> {
    let author = match change {
        Change::Protect { by: author, .. } if by.0 == 0 => *author,
        _ => by,
    };
    let Some(user) = access_keys::user(view, author)?.map(|user| user.principal) else { return Ok(Ok(())) };

    if uses_foreign_role(view, &user, change)? {
        let why = "your role applies only within your tenant: ask the cluster's approvers".into();
        return Ok(Err(Refusal::NotTrusted { why }));
    }

    if let Change::Decide { id, state: RequestState::Approved } = change
        && let Some(request) = records::get::<AccessRequest>(view, &keys::site_request(*id))?
        && request.state == RequestState::Pending
        && request.is_decided_by(&user, &rules(view)?)
        && access_keys::user(view, request.user)?.is_none_or(|requester| requester.revoked)
    {
        let why = format!("the user who made request {id} is revoked: end it with `weft access deny {id}`");
        return Ok(Err(Refusal::Invalid { why }));
    }
    Ok(Ok(()))
}

fn uses_foreign_role(view: &dyn View, user: &Principal, change: &Change) -> Result<bool, ViewError> {
    let withdraws = |author: PrincipalId, tenant: TenantId| {
        let is_revocation = matches!(
            change,
            Change::Decide { state: RequestState::Revoked, .. }
                | Change::DecideProposal { state: RequestState::Revoked, .. }
        );
        is_revocation && (user.id == author || governs(user, tenant))
    };

    match change {
        Change::Decide { id, .. } => {
            let found = records::get::<AccessRequest>(view, &keys::site_request(*id))?;
            let Some(request) = found.filter(|each| !withdraws(each.user, each.tenant)) else { return Ok(false) };
            let rules = rules(view)?;
            let policy = rules.policy(&request.policy).filter(|policy| policy.approvers.matches(user));
            Ok(user.sees(request.tenant) && policy.is_some_and(|policy| !policy.approvers.admits(user, policy.tenant)))
        }
        Change::DecideProposal { id, .. } | Change::ApproveProposal { id } => {
            let found = records::get::<Proposal>(view, &keys::site_proposal(*id))?;
            match found.filter(|each| user.sees(each.tenant) && !withdraws(each.user, each.tenant)) {
                Some(Proposal { change, .. }) => {
                    protection::is_foreign(view, change.slot, &change.path_in_volume, &change.alias, user)
                }
                None => Ok(false),
            }
        }
        Change::Protect { update, .. } => match records::volume(view, update.volume)? {
            Some(volume) => protection::is_foreign(view, volume.slot, &update.path, &update.alias, user),
            None => Ok(false),
        },
        _ => Ok(false),
    }
}
