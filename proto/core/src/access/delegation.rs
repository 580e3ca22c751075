//! What a tenant's administrator may give to the users of that tenant: nothing that reaches further outside it than the
//! administrator does. Names, groups, roles and uids mean the same in the whole cluster.

use super::principal::{ADMIN, FEDERATED, IdRanges, Principal, SERVICE};
use crate::governance::{Expr, GOVERNANCE, protection, rules};
use crate::refusal::Refusal;
use crate::site::access_keys::GATEWAY;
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

/// The expressions that hold in the volumes of tenant 0, each with what it belongs to.
fn shared_rights(view: &dyn View) -> Result<Vec<(String, Expr)>, ViewError> {
    let mut all = Vec::new();
    for policy in rules(view)?.policies.into_iter().filter(|policy| policy.tenant.0 == 0) {
        let what = format!("the cluster's policy {}", policy.name);
        all.extend([policy.read, policy.write, policy.approvers].map(|expr| (what.clone(), expr)));
    }

    for volume in records::volumes(view)?.into_iter().filter(|volume| volume.tenant.0 == 0) {
        let what = format!("a protected alias in volume {}", volume.name);
        all.extend(protection::list(view, volume.slot)?.into_iter().map(|each| (what.clone(), each.approvers)));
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
    use crate::ids::{PrincipalId, TenantId};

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
}
