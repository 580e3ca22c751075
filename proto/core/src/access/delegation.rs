//! What a tenant's administrator may give to the users of that tenant: nothing that reaches further outside it than the
//! administrator does. Names, groups, roles and uids mean the same in the whole cluster.
//!
//! A change of a user is checked against the rules of tenant 0, and a change of those rules against the users.

use std::collections::BTreeMap;

use super::principal::{ADMIN, FEDERATED, IdRanges, Principal, SERVICE};
use crate::governance::{Change, Expr, GOVERNANCE, audit, governs, protection, rules, service_users};
use crate::ids::{PrincipalId, TenantId};
use crate::level::FeatureLevel;
use crate::machine::has_level;
use crate::refusal::Refusal;
use crate::site::access_keys::{GATEWAY, is_gateway};
use crate::site::records;
use crate::site::trust::{self, User};
use crate::view::{View, ViewError};

/// Checks that `admin` may add, change or renew `user`.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn check(view: &dyn View, admin: &Principal, user: &Principal) -> Result<Result<(), Refusal>, ViewError> {
    if admin.is_cluster_admin() {
        return Ok(Ok(()));
    }

    let refuse = |what| Refusal::NotTrusted { why: format!("only a cluster administrator gives a user {what}") };
    Ok(objection(admin, user, &trust::users(view)?, &shared_rights(view)?).map(refuse).map_or(Ok(()), Err))
}

/// Checks that `admin` passes no further rule of tenant 0 with a key or a credential of `user`. The leader checks this:
/// earlier log entries were applied without it.
///
/// # Errors
/// As [`check`].
pub fn check_secret(view: &dyn View, admin: &Principal, user: &Principal) -> Result<Result<(), Refusal>, ViewError> {
    if !is_tenant_admin(admin) || admin.id == user.id || is_own_service(admin, user) {
        return Ok(Ok(()));
    }

    if let Some((_, rule)) = first_beyond(view, admin, &[user])? {
        let name = &user.name;
        let why = format!("{rule} admits user {name} and not you: only a cluster administrator issues its secrets");
        return Ok(Err(Refusal::NotTrusted { why }));
    }
    check_reach(view, admin, user)
}

/// As [`check_secret`], for the other users that `user` can act as: as a gateway, or as a member of their group.
///
/// # Errors
/// As [`check`].
pub fn check_reach(view: &dyn View, admin: &Principal, user: &Principal) -> Result<Result<(), Refusal>, ViewError> {
    if !is_tenant_admin(admin) {
        return Ok(Ok(()));
    }

    let users = trust::users(view)?;
    let is_new_gateway = is_gateway(user) && !is_gateway(admin);
    let reached: Vec<&Principal> = live(&users)
        .filter(|other| other.tenant == admin.tenant && !is_own_service(admin, other))
        .filter(|other| is_new_gateway || is_own_service(user, other))
        .collect();
    let Some((name, rule)) = first_beyond(view, admin, &reached)? else { return Ok(Ok(())) };

    let who = if is_new_gateway { "a gateway" } else { "a member of its group" };
    let why = format!("{rule} admits user {name} and not you, and {who} can act as it: ask a cluster administrator");
    Ok(Err(Refusal::NotTrusted { why }))
}

pub(super) fn is_tenant_admin(user: &Principal) -> bool {
    user.is_admin() && !user.is_cluster_admin()
}

pub(super) fn is_own_service(member: &Principal, user: &Principal) -> bool {
    user.is_service() && service_users::is_member(member, user)
}

/// The name of the first of `users` that a rule or a grant of tenant 0 admits while `admin` is denied, and that rule.
fn first_beyond(
    view: &dyn View,
    admin: &Principal,
    users: &[&Principal],
) -> Result<Option<(String, String)>, ViewError> {
    for (rule, expr) in shared_rights(view)? {
        // Rules are enforced in this form at every feature level.
        let expr = expr.for_outsiders();
        if !expr.matches(admin)
            && let Some(user) = users.iter().find(|user| expr.matches(user))
        {
            return Ok(Some((user.name.clone(), rule)));
        }
    }

    let all = rules(view)?;
    for policy in all.policies.iter().filter(|policy| policy.tenant.0 == 0) {
        let is_granted =
            |user: &Principal| all.grants.iter().any(|grant| grant.user == user.id && grant.policy == policy.name);
        if policy.read.admits(admin, TenantId(0)) || is_granted(admin) {
            continue;
        }
        if let Some(user) = users.iter().find(|user| is_granted(user)) {
            return Ok(Some((user.name.clone(), format!("a grant of the cluster's policy {}", policy.name))));
        }
    }
    Ok(None)
}

/// Checks that `gateway` may sign in a person as `user`. It needs the role `admin` to give that or its own, and a
/// tenant's gateway is confined as the tenant's administrator is.
pub(crate) fn check_sign_in(
    view: &dyn View,
    gateway: &Principal,
    user: &Principal,
) -> Result<Result<(), Refusal>, ViewError> {
    let refuse = |what| {
        let why =
            format!("the gateway's credential cannot give a user {what}: an administrator must change its mapping");
        Err(Refusal::NotTrusted { why })
    };
    let privileged = user.roles.iter().find(|role| [ADMIN, GATEWAY].contains(&role.as_str()));
    if let Some(role) = privileged.filter(|_| !gateway.is_admin()) {
        return Ok(refuse(format!("the role {role}, without having the role admin")));
    }
    if gateway.tenant.0 == 0 {
        return Ok(Ok(()));
    }

    // Every sign-in gives this role.
    let mut gateway = gateway.clone();
    gateway.roles.push(FEDERATED.into());
    Ok(excess(&gateway, user, &trust::users(view)?, &shared_rights(view)?).map_or(Ok(()), refuse))
}

/// Checks that a change by the user `by` does not make a rule of tenant 0 admit a user through a group or role that the
/// user's own tenant gave, and that a changed user passes [`check_reach`]. The leader checks this before it proposes the
/// change.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn check_rule(view: &dyn View, by: PrincipalId, change: &Change) -> Result<Result<(), Refusal>, ViewError> {
    let users = trust::users(view)?;
    if let Change::SetUser { name, groups, roles } = change
        && let Some(admin) = live(&users).find(|user| user.id == by)
        && let Some(old) = live(&users).find(|user| user.name == *name && user.tenant == admin.tenant)
    {
        let mut new = old.clone();
        new.groups.clone_from(groups.as_ref().unwrap_or(&old.groups));
        new.roles.clone_from(roles.as_ref().unwrap_or(&old.roles));
        return check_reach(view, admin, &new);
    }

    for (old, written) in changed_rights(view, &users, by, change)? {
        let old = old.for_outsiders();
        let new = written.for_outsiders();
        let mut gaining = live(&users).filter(|user| needs_given_terms(&new, user) && !old.matches(user)).peekable();
        if gaining.peek().is_none() {
            continue;
        }

        let editors = audit::user_editors(view)?;
        if let Some(user) = gaining.find(|user| !is_sponsored(&new, user, &users, &editors)) {
            let Principal { name, tenant, .. } = user;
            let why = format!(
                "`{written}` would admit user {name} of tenant {tenant}, who {}, and that tenant may have given this \
                 itself: use another group or role, admit `u:{name}` or that tenant's administrator by name, or let a \
                 cluster administrator set the user's groups with `weft user set {name}`",
                new.reason(user)
            );
            return Ok(Err(Refusal::Invalid { why }));
        }
    }
    Ok(Ok(()))
}

/// The expressions of tenant 0 that a user of tenant 0 replaces, before and after. The state machine refuses a policy of
/// an author who is no governor.
fn changed_rights(
    view: &dyn View,
    users: &[User],
    by: PrincipalId,
    change: &Change,
) -> Result<Vec<(Expr, Expr)>, ViewError> {
    let shared_user = |id: PrincipalId| live(users).find(|user| user.id == id && user.tenant.0 == 0);
    match change {
        Change::SetPolicy { name, update, .. } if shared_user(by).is_some_and(|user| governs(user, TenantId(0))) => {
            let old = rules(view)?.policy(name).cloned().unwrap_or_default();
            if old.tenant.0 != 0 {
                return Ok(Vec::new());
            }

            let new = update.applied_to(&old);
            Ok(vec![(old.read, new.read), (old.write, new.write), (old.approvers, new.approvers)])
        }
        Change::Protect { by: author, update } if by.0 == 0 && shared_user(*author).is_some() => {
            let Some(new) = update.approvers.clone() else { return Ok(Vec::new()) };
            let Some(volume) = records::volume(view, update.volume)?.filter(|volume| volume.tenant.0 == 0) else {
                return Ok(Vec::new());
            };

            let all = protection::list(view, volume.slot)?;
            let old = all.into_iter().find(|each| each.path == update.path && each.alias == update.alias);
            Ok(vec![(old.map(|each| each.approvers).unwrap_or_default(), new)])
        }
        _ => Ok(Vec::new()),
    }
}

fn live(users: &[User]) -> impl Iterator<Item = &Principal> {
    users.iter().filter(|user| !user.revoked).map(|user| &user.principal)
}

/// Whether `expr` admits a tenant's user, but neither by name nor without its groups and its roles that are not built in.
fn needs_given_terms(expr: &Expr, user: &Principal) -> bool {
    if user.tenant.0 == 0 || !expr.matches(user) || expr.names_user(&user.name) {
        return false;
    }

    let mut bare = Principal { groups: Vec::new(), ..user.clone() };
    bare.roles.retain(|role| [ADMIN, FEDERATED, GATEWAY, GOVERNANCE, SERVICE].contains(&role.as_str()));
    !expr.matches(&bare)
}

/// Whether tenant 0 has decided that `expr` admits `user`, or one who can give `user` its groups.
fn is_sponsored(expr: &Expr, user: &Principal, users: &[User], editors: &BTreeMap<String, String>) -> bool {
    let gives_groups = |other: &Principal| other.is_admin() || other.roles.iter().any(|role| role == GATEWAY);
    let mut members: Vec<&Principal> = users.iter().map(|each| &each.principal).collect();
    members.retain(|member| member.tenant == user.tenant);
    let may_be_self_made = |other: &Principal| match editors.get(&other.name) {
        Some(editor) => members.iter().any(|member| member.name == *editor),
        None => members.iter().copied().any(gives_groups),
    };

    live(users)
        .filter(|other| other.tenant == user.tenant && expr.matches(other))
        .filter(|other| other.id == user.id || gives_groups(other) || service_users::manages(other, user))
        .any(|other| !needs_given_terms(expr, other) || !may_be_self_made(other))
}

/// The expressions that hold in the volumes of tenant 0, as they apply to a tenant's users, each with what it
/// belongs to.
pub(super) fn shared_rights(view: &dyn View) -> Result<Vec<(String, Expr)>, ViewError> {
    let mut all = Vec::new();
    for policy in rules(view)?.policies.into_iter().filter(|policy| policy.tenant.0 == 0) {
        let what = format!("the cluster's policy {}", policy.name);
        all.extend([policy.read, policy.write, policy.approvers].map(|expr| (what.clone(), expr)));
    }

    for volume in records::volumes(view)?.into_iter().filter(|volume| volume.tenant.0 == 0) {
        let what = format!("a protected alias in volume {}", volume.name);
        all.extend(protection::list(view, volume.slot)?.into_iter().map(|each| (what.clone(), each.approvers)));
    }

    // Earlier entries must be replayed as the release that wrote them applied them.
    if has_level(view, FeatureLevel::REFERENCES)? {
        for (_, expr) in &mut all {
            *expr = expr.for_outsiders();
        }
    }
    Ok(all)
}

fn objection(admin: &Principal, user: &Principal, users: &[User], rights: &[(String, Expr)]) -> Option<String> {
    match admin.is_admin() {
        true => excess(admin, user, users, rights),
        false => Some("a place in another tenant".into()),
    }
}

/// What `user` has beyond the reach of `admin`.
fn excess(admin: &Principal, user: &Principal, users: &[User], rights: &[(String, Expr)]) -> Option<String> {
    if user.tenant != admin.tenant {
        return Some("a place in another tenant".into());
    }
    if ![0, admin.qos].contains(&user.qos) {
        return Some("another QoS class".into());
    }

    let outsiders = users.iter().filter(|other| !other.revoked && other.principal.tenant != admin.tenant);
    let outsiders: Vec<&Principal> = outsiders.map(|other| &other.principal).collect();
    let recorded = users.iter().map(|known| &known.principal).find(|known| known.id == user.id);
    let own_uid = recorded.and_then(Principal::own_uid);
    let is_given = |ids: &IdRanges, by: &IdRanges| {
        ids.0.iter().all(|&(first, last)| {
            [Some(first), Some(last)] == [own_uid; 2] || by.0.iter().any(|range| range.0 <= first && last <= range.1)
        })
    };
    if !is_given(&user.uids, &admin.uids) || !is_given(&user.gids, &admin.gids) {
        return Some("uids or gids that you do not have".into());
    }

    let mut new_groups = user.groups.iter().filter(|group| !admin.groups.contains(group));
    if let Some(group) = new_groups.find(|group| outsiders.iter().any(|other| other.groups.contains(group))) {
        return Some(format!("the group {group}, which has members outside your tenant"));
    }

    // The built-in roles are confined to their tenant.
    let mut new_roles = user
        .roles
        .iter()
        .filter(|role| !admin.roles.contains(role) && ![GOVERNANCE, GATEWAY, SERVICE].contains(&role.as_str()));
    if let Some(role) = new_roles.find(|role| outsiders.iter().any(|other| other.roles.contains(role))) {
        return Some(format!("the role {role}, which users outside your tenant have"));
    }

    let (what, _) = rights.iter().find(|(_, expr)| expr.matches(user) && !expr.matches(admin))?;
    Some(format!("a name, group or role that {what} admits, while it does not admit you"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn principal(name: &str, tenant: u32, group: &str, role: &str, uids: &str) -> Principal {
        Principal {
            name: name.into(),
            tenant: TenantId(tenant),
            groups: group.split_whitespace().map(String::from).collect(),
            roles: role.split_whitespace().map(String::from).collect(),
            uids: uids.parse().unwrap(),
            ..Principal::default()
        }
    }

    #[test]
    fn a_new_user_reaches_no_further_outside_the_tenant_than_its_administrator() {
        let admin = principal("lena", 1, "staff", "admin", "1000-1999");
        let outsider = Principal { id: PrincipalId(7), ..principal("omar", 0, "staff hr", "etl governance", "") };
        let users = [User { principal: outsider, until: 0, revoked: false }];
        let rights = [("policy pay".to_string(), "u:cfo | g:payroll".parse().unwrap())];

        for (user, refused) in [
            (principal("ada", 1, "staff lab", "admin governance ops", "1000,1500-1600"), None),
            (principal("ada", 2, "", "", ""), Some("another tenant")),
            (principal("ada", 1, "", "", "0"), Some("uids")),
            (principal("ada", 1, "", "", "2000000001"), Some("uids")),
            (principal("ada", 1, "hr", "", ""), Some("group hr")),
            (principal("ada", 1, "", "etl", ""), Some("role etl")),
            (principal("ada", 1, "payroll", "", ""), Some("policy pay")),
            (principal("cfo", 1, "", "", ""), Some("policy pay")),
        ] {
            let found = objection(&admin, &user, &users, &rights);
            assert_eq!(found.is_some(), refused.is_some(), "{user:?}: {found:?}");
            assert!(found.unwrap_or_default().contains(refused.unwrap_or_default()), "{user:?}");
        }
    }

    #[test]
    fn a_new_rule_admits_a_tenants_user_only_by_a_decision_of_tenant_0() {
        let lena = Principal { id: PrincipalId(1), ..principal("lena", 1, "own", "admin", "") };
        let ada = Principal { id: PrincipalId(2), ..principal("ada", 1, "own payroll", "etl", "") };
        let users = [lena, ada.clone()].map(|principal| User { principal, until: 0, revoked: false });

        for (expr, editor, is_allowed) in [
            ("g:payroll", Some("lena"), false),
            ("r:etl", Some("lena"), false),
            ("g:own", Some("lena"), false),
            ("g:payroll", None, false),
            ("g:payroll", Some("admin"), true),
            ("g:payroll | u:ada", Some("lena"), true),
            ("g:payroll | u:lena", Some("lena"), true),
            ("!g:temps", Some("lena"), true),
        ] {
            let edits =
                editor.into_iter().flat_map(|by| ["lena", "ada"].map(|name| (name.to_string(), by.to_string())));
            let editors: BTreeMap<String, String> = edits.collect();
            assert_eq!(is_sponsored(&expr.parse().unwrap(), &ada, &users, &editors), is_allowed, "{expr} {editor:?}");
        }
    }
}
