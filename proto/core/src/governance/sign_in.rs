//! Creates and updates the users of an identity provider.
//!
//! A sign-in changes groups and roles in place, so they apply to every credential and key at once. Another tenant or
//! uid makes a new user of the same name instead, which has none of the old one's keys and grants.

use std::collections::BTreeSet;

use super::change::{Context, invalid, refused};
use super::{governs, service_users};
use crate::access::delegation;
use crate::access::principal::{FEDERATED, IdRanges, NOBODY, OWN_UIDS, Principal};
use crate::ids::TenantId;
use crate::level::FeatureLevel;
use crate::machine::has_level;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::access_keys::{self, GATEWAY};
use crate::site::accounts::{self, Account, MAX_LIFETIME_S, MAX_TEXT_BYTES, SignIn};
use crate::site::trust::{self, TrustCommand, TrustOutcome, User};
use crate::{codec, keys};

/// The size of the rules from which the memberships of users who are not signed in are dropped.
const CROWDED_RULES_BYTES: usize = 128 << 10;

/// Signs a person in. The author is the gateway.
pub(super) fn sign_in(cx: &mut Context<'_, '_>, ask: &SignIn) -> Result<(), Fail> {
    let gateway = cx.user()?.clone();
    check(&gateway, ask)?;

    // A revocation at the shared gateways holds at a tenant's too.
    admitted_user(cx, TenantId(0), ask)?;
    let known = admitted_user(cx, gateway.tenant, ask)?;

    let mut wanted = describe(cx, &gateway, ask, known.as_ref())?;
    wanted.check()?;
    delegation::check_sign_in(cx.out, &gateway, &wanted)??;
    if wanted.uids.0.is_empty() {
        let uid = free_uid(&trust::users(cx.out)?, ask.uid_seed);
        wanted.uids = only(uid);
        wanted.gids = only(ask.gid.unwrap_or(uid));
    }

    let until = cx.now.secs + i64::from(ask.lifetime_s);
    let user = match known {
        Some(known) if !known.revoked && has_same_place(&known.principal, &wanted) => update(cx, known, wanted, until)?,
        known => {
            // Without its account, the old user's revocation does not reach the person's other users.
            cx.out.remove(keys::site_account(gateway.tenant, &ask.issuer, &ask.subject));
            replace(cx, known, wanted, until)?
        }
    };

    let account = Account {
        scope: gateway.tenant,
        issuer: ask.issuer.clone(),
        subject: ask.subject.clone(),
        label: ask.label.clone(),
        user: user.id,
        signed_in: cx.now.secs,
        is_readmitted: false,
    };
    accounts::store(cx.out, &account);

    let detail = format!("subject {} of {}, through {}", ask.subject, ask.issuer, gateway.name);
    let detail = if ask.label.is_empty() { detail } else { format!("{}, {detail}", ask.label) };
    let tenant = user.tenant;
    cx.author = Some(user);
    cx.record(tenant, "signed-in", detail)
}

/// Lets a revoked person sign in again. The author is an administrator.
pub(super) fn readmit(cx: &mut Context<'_, '_>, name: &str) -> Result<(), Fail> {
    let admin = cx.user()?.clone();
    if !admin.is_admin() {
        return Err(refused("this needs the role admin".into()));
    }

    for account in accounts::all(cx.out)? {
        let Some(user) = access_keys::user(cx.out, account.user)? else { continue };
        if user.revoked && user.principal.name == name && governs(&admin, user.principal.tenant) {
            accounts::store(cx.out, &Account { is_readmitted: true, ..account });
            return cx.record(user.principal.tenant, "user-readmitted", format!("user {name}"));
        }
    }
    Err(invalid(format!("{name} is not a revoked user of an identity provider")))
}

/// Revokes the user of a person whose sign-in was refused, but lets them sign in again. The author is the gateway.
pub(super) fn refuse(cx: &mut Context<'_, '_>, issuer: &str, subject: &str) -> Result<(), Fail> {
    let gateway = cx.user()?.clone();
    check_gateway(&gateway)?;

    let Some(account) = accounts::find(cx.out, gateway.tenant, issuer, subject)? else { return Ok(()) };
    // An administrator's revocation stays as it is.
    let Some(User { principal, revoked: false, .. }) = access_keys::user(cx.out, account.user)? else { return Ok(()) };

    // The revocation reaches the person's users at tenants' gateways too.
    for other in accounts::at_tenants_gateways(cx.out, principal.id)? {
        if let Some(user) = access_keys::user(cx.out, other.user)?.filter(|user| !user.revoked) {
            record_refusal(cx, &user.principal)?;
        }
    }

    trust::apply(cx.out, cx.now, &TrustCommand::RevokeUser { name: principal.name.clone() })?;
    accounts::store(cx.out, &Account { is_readmitted: true, ..account });
    record_refusal(cx, &principal)
}

fn record_refusal(cx: &mut Context<'_, '_>, principal: &Principal) -> Result<(), Fail> {
    let mut detail = format!("user {} ({}) was refused a sign-in", principal.name, principal.id);
    let held = service_users::held_by(cx.out, principal)?;
    if !held.is_empty() {
        detail = format!("{detail}, and may have secrets of the service users {}", held.join(", "));
    }
    cx.record(principal.tenant, "user-revoked", detail)
}

fn check_gateway(gateway: &Principal) -> Result<(), Fail> {
    if !gateway.is_admin() && !gateway.roles.iter().any(|role| role == GATEWAY) {
        return Err(refused(format!("signing people in needs the role gateway, which {} does not have", gateway.name)));
    }
    Ok(())
}

fn check(gateway: &Principal, ask: &SignIn) -> Result<(), Fail> {
    check_gateway(gateway)?;
    for (what, text) in [("the issuer", &ask.issuer), ("the subject", &ask.subject), ("the label", &ask.label)] {
        Refusal::check_size(what, text.len() as u64, MAX_TEXT_BYTES as u64)?;
    }
    if ask.issuer.is_empty() || ask.subject.is_empty() {
        return Err(invalid("a sign-in needs an issuer and a subject".into()));
    }
    if !(1..=MAX_LIFETIME_S).contains(&ask.lifetime_s) {
        return Err(invalid("a sign-in lasts between 1 second and 30 days".into()));
    }

    let is_reserved = |id: &u32| [0, NOBODY, u32::MAX].contains(id) || OWN_UIDS.contains(id);
    match ask.uid.into_iter().chain(ask.gid).find(is_reserved) {
        Some(id) => Err(invalid(format!("no claim may give the uid or gid {id}, which is reserved"))),
        None => Ok(()),
    }
}

/// The person's user at the gateways of `scope`, if there is one. Fails if it is revoked, and not readmitted.
fn admitted_user(cx: &Context<'_, '_>, scope: TenantId, ask: &SignIn) -> Result<Option<User>, Fail> {
    let Some(account) = accounts::find(cx.out, scope, &ask.issuer, &ask.subject)? else { return Ok(None) };
    match access_keys::user(cx.out, account.user)? {
        Some(User { principal: Principal { name, .. }, revoked: true, .. }) if !account.is_readmitted => {
            Err(refused(format!("an administrator has revoked user {name}: `weft user readmit {name}` ends that")))
        }
        user => Ok(user),
    }
}

/// The user that the claims ask for. It has no ids if they are still to be allocated.
fn describe(cx: &Context<'_, '_>, gateway: &Principal, ask: &SignIn, known: Option<&User>) -> Result<Principal, Fail> {
    let sorted = |names: &[String]| names.iter().cloned().collect::<BTreeSet<_>>();
    let mut roles = sorted(&ask.roles);
    roles.insert(FEDERATED.into());

    let tenant = match &ask.tenant {
        Some(name) if name == "0" => gateway.tenant,
        Some(name) => cx.tenant(name)?.id,
        // A gateway that says nothing of tenants must not free a person from theirs.
        None => known.map_or(gateway.tenant, |user| user.principal.tenant),
    };
    let uid = ask.uid.or_else(|| Some(known?.principal.federated_ids()?.0));
    Ok(Principal {
        id: known.map(|user| user.principal.id).unwrap_or_default(),
        name: choose_name(cx, ask, known)?,
        tenant,
        groups: sorted(&ask.groups).into_iter().collect(),
        roles: roles.into_iter().collect(),
        uids: uid.map(only).unwrap_or_default(),
        gids: uid.map(|uid| only(ask.gid.unwrap_or(uid))).unwrap_or_default(),
        qos: 0,
    })
}

/// Policies and histories name users, so a person never gets a name that was another's.
fn choose_name(cx: &Context<'_, '_>, ask: &SignIn, known: Option<&User>) -> Result<String, Fail> {
    if let Some(user) = known.filter(|user| !user.revoked) {
        return Ok(user.principal.name.clone());
    }

    let users = trust::users(cx.out)?;
    let has_live_user = |name: &String| users.iter().any(|user| user.principal.name == *name && !user.revoked);
    let former = known.map(|user| &user.principal.name).filter(|name| !has_live_user(name));
    let unused = ask.names.iter().find(|name| users.iter().all(|user| user.principal.name != **name));
    former.or(unused).cloned().ok_or_else(|| invalid("all names for this person are taken".into()))
}

pub(super) fn free_uid(users: &[User], seed: u64) -> u32 {
    let taken: BTreeSet<u32> = users.iter().filter_map(|user| user.principal.own_uid()).collect();
    let first = OWN_UIDS.start + (seed % OWN_UIDS.len() as u64) as u32;
    let mut candidates = (first..OWN_UIDS.end).chain(OWN_UIDS);
    candidates.find(|uid| !taken.contains(uid)).expect("there are fewer users than uids")
}

pub(super) fn only(id: u32) -> IdRanges {
    IdRanges(vec![(id, id)])
}

fn has_same_place(old: &Principal, new: &Principal) -> bool {
    old.tenant == new.tenant && old.uids == new.uids && old.gids == new.gids
}

fn update(cx: &mut Context<'_, '_>, known: User, wanted: Principal, until: i64) -> Result<Principal, Fail> {
    let is_changed = known.principal != wanted;
    let user = User { principal: wanted, until: known.until.max(until), revoked: false };
    if is_changed {
        drop_idle_memberships(cx)?;
        cx.store_membership(&user)?;
    } else {
        cx.out.put(keys::site_user(user.principal.id), codec::encode(&user));
    }
    Ok(user.principal)
}

fn replace(cx: &mut Context<'_, '_>, known: Option<User>, wanted: Principal, until: i64) -> Result<Principal, Fail> {
    if let Some(User { principal: old, .. }) = known.filter(|user| !user.revoked) {
        trust::apply(cx.out, cx.now, &TrustCommand::RevokeUser { name: old.name.clone() })?;
        cx.record(old.tenant, "user-revoked", format!("user {} ({}) has a new tenant, uid or gid", old.name, old.id))?;
    }

    let added = trust::apply(cx.out, cx.now, &TrustCommand::AddUser { principal: wanted, until })?;
    let TrustOutcome::User(User { principal, .. }) = added else { unreachable!("`AddUser` returns the user") };
    cx.record(principal.tenant, "user-added", principal.summary())?;
    Ok(principal)
}

/// The rules have a limited size, and need no override for a user who has no valid certificate. A wrong clock misjudges
/// that and would bring removed groups back, so the overrides stay until the room is needed.
fn drop_idle_memberships(cx: &mut Context<'_, '_>) -> Result<(), Fail> {
    if has_level(cx.out, FeatureLevel::HANDOVER)? && codec::encode(&cx.rules).len() < CROWDED_RULES_BYTES {
        return Ok(());
    }

    for membership in std::mem::take(&mut cx.rules.users) {
        let user = access_keys::user(cx.out, membership.user)?;
        let is_idle = |user: User| user.principal.is_federated() && (user.revoked || user.until < cx.now.secs);
        if !user.is_some_and(is_idle) {
            cx.rules.users.push(membership);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
