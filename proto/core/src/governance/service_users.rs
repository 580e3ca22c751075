//! Service users, which the members of a group manage for their jobs.
//!
//! Invariants: a service user has one group, a uid of its own and only the role [`SERVICE`]. It manages no user, decides
//! no request and gets no grant. A user is recorded as a holder before it gets a credential or a key of one.

use super::change::{Context, invalid, refused};
use super::sign_in::{free_uid, only};
use super::{Expr, governs, protection};
use crate::access::delegation;
use crate::access::principal::{Principal, SERVICE};
use crate::ids::{PrincipalId, TenantId};
use crate::namespace::fail::Fail;
use crate::site::trust::{self, TrustCommand, TrustOutcome, User};
use crate::site::{access_keys, records, tenant};
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// Revoked ones count until they expire, because they stay in the revocation list.
const MAX_PER_GROUP: usize = 256;

/// Whether `user` is a service user that `caller` may list, renew and revoke, and create keys for.
pub fn manages(caller: &Principal, user: &Principal) -> bool {
    user.is_service() && (is_member(caller, user) || caller.is_admin() && governs(caller, user.tenant))
}

/// The service users that `caller` manages, each with the names of the holders of its secrets.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn list(view: &dyn View, caller: &Principal) -> Result<Vec<(User, Vec<String>)>, ViewError> {
    let mut listed = Vec::new();
    for user in trust::users(view)?.into_iter().filter(|user| manages(caller, &user.principal)) {
        let names = holders(view, user.principal.id)?;
        listed.push((user, names));
    }
    Ok(listed)
}

/// Whether `user` got a secret of `service`, or could have: colleagues share secrets, and a standby records no holder.
pub fn may_hold_secret(user: &Principal, service: &Principal, holders: &[String]) -> bool {
    holders.contains(&user.name) || manages(user, service)
}

/// The names of the service users, other than revoked ones, of which `holder` may have a secret.
pub(super) fn held_by(view: &dyn View, holder: &Principal) -> Result<Vec<String>, ViewError> {
    let mut names = Vec::new();
    for user in trust::users(view)?.into_iter().filter(|user| !user.revoked && user.principal.is_service()) {
        if may_hold_secret(holder, &user.principal, &holders(view, user.principal.id)?) {
            names.push(user.principal.name);
        }
    }
    Ok(names)
}

/// The service users of which a secret went to a user who is revoked, or no longer manages them.
///
/// # Errors
/// As [`list`].
pub fn with_former_holders(view: &dyn View) -> Result<Vec<String>, ViewError> {
    let mut users = trust::users(view)?;
    users.retain(|user| !user.revoked);

    let mut names = Vec::new();
    for service in users.iter().map(|user| &user.principal).filter(|user| user.is_service()) {
        let managers = users.iter().map(|user| &user.principal).filter(|user| manages(user, service));
        let present: Vec<String> = managers.map(holder_entry).collect();
        if !holder_entries(view, service.id)?.iter().all(|entry| present.contains(entry)) {
            names.push(service.name.clone());
        }
    }
    Ok(names)
}

/// A service user that has no ids yet.
pub(super) fn describe(name: &str, group: &str, tenant: TenantId) -> Principal {
    Principal {
        name: name.into(),
        tenant,
        groups: vec![group.into()],
        roles: vec![SERVICE.into()],
        ..Principal::default()
    }
}

pub(super) fn add(cx: &mut Context<'_, '_>, mut new: Principal, uid_seed: u64, until: i64) -> Result<(), Fail> {
    let author = cx.user()?.clone();
    new.tenant = tenant::of_new(author.tenant, new.tenant)?;
    new.check()?;
    check_manages(&author, &new)?;
    if !is_member(&author, &new) {
        delegation::check(cx.out, &author, &new)??;
    }

    let users = trust::users(cx.out)?;
    let mut own: Vec<&User> = users.iter().filter(|user| is_sibling(&user.principal, &new)).collect();
    check_name_is_free(&users, &new)?;

    // Revoking and adding again replaces all secrets, and keeps the files and what policies give to the name.
    let former = own.iter().find(|user| user.principal.name == new.name);
    let former_uid = former.and_then(|user| user.principal.own_uid());
    if former_uid.is_none() && !author.is_cluster_admin() {
        check_name_gives_nothing(cx, &new.name)?;
    }

    own.retain(|user| !user.revoked || user.until > cx.now.secs);
    if own.len() >= MAX_PER_GROUP && !author.is_admin() {
        return Err(invalid(format!(
            "the group has {MAX_PER_GROUP} service users, with revoked ones that have not expired: ask an administrator"
        )));
    }

    new.uids = only(former_uid.unwrap_or_else(|| free_uid(&users, uid_seed)));
    new.gids = new.uids.clone();
    let added = trust::apply(cx.out, cx.now, &TrustCommand::AddUser { principal: new, until })?;
    let TrustOutcome::User(User { principal, .. }) = added else { unreachable!("`AddUser` returns the user") };

    cx.out.put(keys::site_secret_holders(principal.id), codec::encode(&vec![holder_entry(&author)]));
    cx.record(principal.tenant, "user-added", principal.summary())
}

/// A renewal never shortens the user's life, on which colleagues' keys depend.
pub(super) fn issue_secret(cx: &mut Context<'_, '_>, id: PrincipalId, until: Option<i64>) -> Result<(), Fail> {
    let mut user = managed(cx, id)?;
    if user.revoked {
        return Err(invalid(format!("no such user: {}", user.principal.name)));
    }

    let holder = holder_entry(cx.user()?);
    let mut entries = holder_entries(cx.out, id)?;
    if !entries.contains(&holder) {
        entries.push(holder);
        cx.out.put(keys::site_secret_holders(id), codec::encode(&entries));
    }

    let Some(until) = until else { return Ok(()) };
    user.until = user.until.max(until);
    cx.out.put(keys::site_user(id), codec::encode(&user));
    cx.record(user.principal.tenant, "user-renewed", user.principal.summary())
}

pub(super) fn revoke(cx: &mut Context<'_, '_>, id: PrincipalId) -> Result<(), Fail> {
    let user = managed(cx, id)?;
    if user.revoked {
        return Ok(());
    }

    trust::apply(cx.out, cx.now, &TrustCommand::RevokeUser { name: user.principal.name.clone() })?;
    cx.record(user.principal.tenant, "user-revoked", user.principal.summary())
}

/// The names of the holders. A name that two of them had is listed twice.
fn holders(view: &dyn View, id: PrincipalId) -> Result<Vec<String>, ViewError> {
    let entries = holder_entries(view, id)?;
    Ok(entries.iter().filter_map(|entry| entry.split(' ').next()).map(String::from).collect())
}

/// `NAME ID`, because a newcomer may get a leaver's name. A person who signs in has only `NAME`: a sign-in may replace
/// their user, but never gives a name to another person.
pub(crate) fn holder_entry(user: &Principal) -> String {
    if user.is_federated() { user.name.clone() } else { format!("{} {}", user.name, user.id.0) }
}

fn holder_entries(view: &dyn View, id: PrincipalId) -> Result<Vec<String>, ViewError> {
    Ok(records::get(view, &keys::site_secret_holders(id))?.unwrap_or_default())
}

pub(crate) fn is_member(caller: &Principal, service: &Principal) -> bool {
    let is_in_group = service.groups.iter().all(|group| caller.groups.contains(group));
    is_in_group && caller.tenant == service.tenant && !caller.is_service()
}

fn is_sibling(user: &Principal, service: &Principal) -> bool {
    user.is_service() && user.tenant == service.tenant && user.groups == service.groups
}

fn managed(cx: &Context<'_, '_>, id: PrincipalId) -> Result<User, Fail> {
    let user = access_keys::user(cx.out, id)?.ok_or_else(|| invalid(format!("no such user: {id}")))?;
    check_manages(cx.user()?, &user.principal)?;
    Ok(user)
}

fn check_manages(author: &Principal, user: &Principal) -> Result<(), Fail> {
    if manages(author, user) {
        return Ok(());
    }
    Err(refused("only administrators and the people in its group and tenant manage a service user".into()))
}

/// Histories and comments name their authors, so a service user must not pass for another user, past or future.
fn check_name_is_free(users: &[User], new: &Principal) -> Result<(), Fail> {
    let name = &new.name;
    if stem(name).is_some() {
        return Err(invalid(format!("the name {name} ends as those of people who sign in do: choose another")));
    }

    for other in users.iter().map(|user| &user.principal).filter(|other| !is_sibling(other, new)) {
        let has_stem = stem(&other.name).is_some_and(|stem| stem.eq_ignore_ascii_case(name));
        if other.name.eq_ignore_ascii_case(name) || other.is_federated() && has_stem {
            return Err(invalid(format!("the name {name} is or was another user's: choose another")));
        }
    }
    Ok(())
}

/// The part before a suffix such as a sign-in gives.
fn stem(name: &str) -> Option<&str> {
    let (stem, suffix) = name.rsplit_once('-')?;
    let is_hash = matches!(suffix.len(), 4 | 16) && suffix.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_hash.then_some(stem)
}

/// A rule may name a user who does not exist yet, or only at another site.
fn check_name_gives_nothing(cx: &Context<'_, '_>, name: &str) -> Result<(), Fail> {
    let of_policies = cx.rules.policies.iter().flat_map(|policy| [&policy.read, &policy.write, &policy.approvers]);
    let mut all: Vec<Expr> = of_policies.cloned().collect();
    for volume in records::volumes(cx.out)? {
        all.extend(protection::list(cx.out, volume.slot)?.into_iter().map(|each| each.approvers));
    }

    if all.iter().any(|expr| expr.names_user(name)) {
        return Err(refused(format!(
            "a policy or a protected alias names u:{name}: choose another name, or ask a cluster administrator"
        )));
    }
    Ok(())
}
