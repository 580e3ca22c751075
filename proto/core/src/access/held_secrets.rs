//! Keeps the secrets that a tenant's administrator has made for other users from gaining rights that she lacks.
//!
//! [`delegation`](super::delegation) refuses a new secret under the present rules; this refuses a change under the
//! present secrets. The leader checks it, because earlier log entries were applied without it.

use std::collections::{BTreeMap, BTreeSet};

use super::delegation::{is_own_service, is_tenant_admin, shared_rights};
use super::principal::Principal;
use crate::governance::{self, Change, audit};
use crate::ids::PrincipalId;
use crate::refusal::Refusal;
use crate::site::access_keys::{self, is_gateway};
use crate::site::{key_terms, trust};
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};

/// The most secrets that a refusal names.
const MAX_NAMED: usize = 10;

/// A rule of tenant 0, and the number of one of its expressions. A policy's first is the right to read.
type Right = (String, usize);

/// Checks that a change by the user `by` gives no such secret a right that its holder lacks.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn check_change(
    view: &dyn View,
    now: Timestamp,
    by: PrincipalId,
    change: &Change,
) -> Result<Result<(), Refusal>, ViewError> {
    let before = members(view, None)?;
    if before.is_empty() {
        return Ok(Ok(()));
    }

    let mut changed = Overlay::new(view);
    // The state machine will refuse it too, with its own reason.
    if governance::apply(&mut changed, now, by, change).is_err() {
        return Ok(Ok(()));
    }
    compare(view, now, &before, &members(&changed, None)?)
}

/// As [`check_change`], for a new user, as whom a gateway can act.
///
/// # Errors
/// As [`check_change`].
pub fn check_new_user(view: &dyn View, now: Timestamp, user: &Principal) -> Result<Result<(), Refusal>, ViewError> {
    if user.tenant.0 == 0 {
        return Ok(Ok(()));
    }

    let new = Principal { id: PrincipalId(0), ..user.clone() };
    compare(view, now, &members(view, None)?, &members(view, Some(new))?)
}

/// The command that adds a revoked user again with its files and shares. Without its ids, it would get new ones.
pub fn command_to_add(user: &Principal) -> String {
    let Principal { name, tenant, groups, roles, uids, gids, .. } = user;
    let mut text = format!("weft user add {name} --inherit --uids '{uids}' --gids '{gids}'");
    let tenant = if tenant.0 == 0 { String::new() } else { tenant.0.to_string() };
    for (flag, value) in [("--tenant", tenant), ("--group", groups.join(",")), ("--role", roles.join(","))] {
        if !value.is_empty() {
            text = format!("{text} {flag} {value}");
        }
    }
    text
}

/// A tenant's user, with its rights in tenant 0.
#[derive(PartialEq, Eq)]
struct Member {
    user: Principal,
    rights: BTreeSet<Right>,
    /// These end by themselves, so a holder's own grant excuses nothing.
    grants: BTreeSet<Right>,
    /// A revoked administrator has no rights, but still knows the secrets that she made.
    is_revoked: bool,
}

type Members = BTreeMap<PrincipalId, Member>;

/// A secret of `user` that `holder` may know.
struct Held {
    holder: PrincipalId,
    user: PrincipalId,
    /// What ends it.
    remedy: String,
}

fn members(view: &dyn View, new: Option<Principal>) -> Result<Members, ViewError> {
    let mut exprs = BTreeMap::<String, Vec<_>>::new();
    for (rule, expr) in shared_rights(view)? {
        exprs.entry(rule).or_default().push(expr.for_outsiders());
    }
    let grants = governance::rules(view)?.grants;

    let all = trust::users(view)?.into_iter().map(|user| (user.principal, user.revoked));
    let mut members = Members::new();
    for (user, is_revoked) in all.chain(new.map(|user| (user, false))).filter(|(user, _)| user.tenant.0 != 0) {
        if is_revoked {
            if is_tenant_admin(&user) {
                members.insert(user.id, Member { user, rights: BTreeSet::new(), grants: BTreeSet::new(), is_revoked });
            }
            continue;
        }

        let mut rights = BTreeSet::new();
        for (rule, list) in &exprs {
            let passed = list.iter().enumerate().filter(|(_, expr)| expr.matches(&user));
            rights.extend(passed.map(|(nth, _)| (rule.clone(), nth)));
        }

        let own = grants.iter().filter(|grant| grant.user == user.id);
        let granted = own.map(|grant| (format!("the cluster's policy {}", grant.policy), 0));
        let grants = granted.filter(|(rule, _)| exprs.contains_key(rule)).collect();
        members.insert(user.id, Member { user, rights, grants, is_revoked });
    }
    Ok(members)
}

fn compare(
    view: &dyn View,
    now: Timestamp,
    before: &Members,
    after: &Members,
) -> Result<Result<(), Refusal>, ViewError> {
    // Finding the holders reads the whole trail of changes.
    if before == after || after.values().all(|member| member.rights.is_empty() && member.grants.is_empty()) {
        return Ok(Ok(()));
    }

    let mut first = None;
    let mut remedies = BTreeSet::new();
    for held in held_secrets(view, now, before)? {
        let old = excess(before, &held);
        if let Some((user, (rule, _))) = excess(after, &held).difference(&old).next() {
            let holder = &before[&held.holder];
            let both = if holder.is_revoked { "" } else { "admit both or, " };
            let name = &holder.user.name;
            first.get_or_insert_with(|| {
                format!(
                    "{rule} would admit user {user} and not {name}, who may have a secret that acts as that user: {both}"
                )
            });
            remedies.insert(held.remedy);
        }
    }
    let Some(first) = first else { return Ok(Ok(())) };

    let mut named: Vec<String> = remedies.into_iter().collect();
    if named.len() > MAX_NAMED {
        let rest = named.split_off(MAX_NAMED);
        named.push(format!("and {} more", rest.len()));
    }
    let why = format!("{first}as a cluster administrator, {}", named.join("; "));
    Ok(Err(Refusal::Invalid { why }))
}

/// The rights that a secret gives its holder beyond her own, each with the name of the user who has it.
fn excess<'a>(members: &'a Members, held: &Held) -> BTreeSet<(&'a str, &'a Right)> {
    let mut found = BTreeSet::new();
    let Some((holder, owner)) = members.get(&held.holder).zip(members.get(&held.user)) else { return found };

    for member in members.values().filter(|member| member.user.tenant == owner.user.tenant) {
        let user = &member.user;
        let is_reached = user.id == owner.user.id || is_gateway(&owner.user) || is_own_service(&owner.user, user);
        if is_reached && user.id != holder.user.id && !is_own_service(&holder.user, user) {
            let lacking = member.rights.union(&member.grants).filter(|right| !holder.rights.contains(*right));
            found.extend(lacking.map(|right| (user.name.as_str(), right)));
        }
    }
    found
}

fn held_secrets(view: &dyn View, now: Timestamp, members: &Members) -> Result<Vec<Held>, ViewError> {
    let makers = audit::secret_makers(view)?;
    let mut found = Vec::new();
    let mut note = |user: &Principal, secret: String, remedy: String| {
        let names = makers.get(&secret);
        for other in members.values() {
            if may_hold(other, user, names) {
                found.push(Held { holder: other.user.id, user: user.id, remedy: remedy.clone() });
            }
        }
    };

    let live = || members.values().filter(|member| !member.is_revoked).map(|member| &member.user);
    for user in live() {
        let name = &user.name;
        let remedy = if user.is_service() || user.is_federated() {
            format!("run `weft user revoke {name}` and add that user again")
        } else {
            format!("run `weft user revoke {name}; {}`", command_to_add(user))
        };
        note(user, format!("user {name} ({})", user.id), remedy);
    }

    for key in access_keys::all(view)? {
        let Some(owner) = members.get(&key.user).filter(|owner| !owner.is_revoked) else { continue };
        let terms = key_terms::of(view, key.id)?;
        if !terms.is_session && !terms.has_expired(now.secs) {
            let id = format!("WEFT{:016X}", key.id);
            note(&owner.user, format!("key {id}"), format!("run `weft key revoke {id}`"));
        }
    }

    // An administrator may have made herself a gateway.
    let editors = audit::user_editors(view)?;
    for user in live() {
        if is_gateway(user) && editors.get(&user.name) == Some(&user.name) {
            let remedy = format!("remove or confirm the role gateway with `weft user set {}`", user.name);
            found.push(Held { holder: user.id, user: user.id, remedy });
        }
    }
    Ok(found)
}

/// Whether `other` may have made a secret of `user` as an administrator. A gateway acts as its users by design.
fn may_hold(member: &Member, user: &Principal, makers: Option<&BTreeSet<String>>) -> bool {
    let other = &member.user;
    if other.tenant != user.tenant || other.id == user.id || is_gateway(other) {
        return false;
    }

    match makers {
        // She may have lost the role since. Only a service user's secrets are made without it.
        Some(names) => names.contains(&other.name) && (other.is_admin() || !user.is_service()),
        // The trail does not reach back that far.
        None => is_tenant_admin(other) && !member.is_revoked,
    }
}
