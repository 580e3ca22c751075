//! The users and groups that ACLs name.
//!
//! Invariant: a [gid](crate::access::group_gids) stands for one group in a cluster. A group holds it while it has
//! members, and for good once something has been shared with it, since ACLs outlast members and tenants.

use std::collections::BTreeMap;

use super::change::{Context, invalid};
use super::{GovernAnswer, Rules, governs, rules};
use crate::access::group_gids;
use crate::access::principal::{NOBODY, Principal, check_name};
use crate::ids::TenantId;
use crate::level::FeatureLevel;
use crate::machine::has_level;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::records::get;
use crate::site::trust;
use crate::view::{View, ViewError};
use crate::{codec, keys};

const MAX_PATH_BYTES: u64 = 4096;

/// A group's tenant and name.
type Group = (TenantId, String);

/// Answers [`super::GovernAsk::FindGrantee`] with the newest user of that name.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn find(view: &dyn View, caller: Option<&Principal>, name: &str) -> Result<GovernAnswer, ViewError> {
    let users = trust::users(view)?;
    let named = users.iter().filter(|user| user.principal.name == name && sees(caller, user.principal.tenant));
    let Some(found) = named.max_by_key(|user| user.principal.id) else { return Ok(GovernAnswer::Done) };

    let user = &found.principal;
    let mut others = users.iter().filter(|other| !other.revoked && other.principal.id != user.id);
    Ok(GovernAnswer::Grantee {
        tenant: user.tenant,
        uid: sole_uid(user),
        gids: group_gids::of_user(&rules(view)?, user),
        is_revoked: found.revoked,
        is_uid_shared: others.any(|other| sole_uid(&other.principal) == sole_uid(user)),
    })
}

/// Answers [`super::GovernAsk::NameGrantees`]. A name stands only for its newest user, as in [`find`].
///
/// # Errors
/// As [`find`].
pub fn names(
    view: &dyn View,
    caller: Option<&Principal>,
    uids: &[u32],
    gids: &[u32],
) -> Result<GovernAnswer, ViewError> {
    let rules = rules(view)?;
    let mut users: BTreeMap<u32, String> = BTreeMap::new();
    let mut groups = BTreeMap::new();
    for user in trust::users(view)?.into_iter().map(|user| user.principal) {
        groups.extend(groups_of(&rules, &user));
        if !sees(caller, user.tenant) {
            continue;
        }

        users.retain(|_, name| *name != user.name);
        if let Some(uid) = sole_uid(&user).filter(|uid| uids.contains(uid)) {
            users.insert(uid, user.name);
        }
    }

    let mut named = Vec::new();
    for gid in gids {
        let group = reservation(view, *gid)?.or_else(|| groups.get(gid).cloned());
        named.push(group.filter(|(tenant, _)| sees(caller, *tenant)));
    }
    Ok(GovernAnswer::GranteeNames { users: uids.iter().map(|uid| users.get(uid).cloned()).collect(), groups: named })
}

/// Reserves a group's gid. Only a governor may do so for a group without members.
pub(super) fn reserve(cx: &mut Context<'_, '_>, tenant: TenantId, name: &str) -> Result<(), Fail> {
    check_name(name)?;
    let author = cx.user()?.clone();
    let full_name = match group_gids::full_name(&cx.rules, tenant, name) {
        Some(full_name) if author.sees(tenant) => full_name,
        _ => return Err(invalid(format!("there is no tenant {tenant}"))),
    };

    let gid = group_gids::hash(&full_name);
    let group = (tenant, name.to_string());
    let is_known = check_unique(cx.out, &cx.rules, &[(gid, group.clone())])?;
    if !is_known && !governs(&author, tenant) {
        return Err(invalid(format!(
            "group {name} has no members: check its name, wait until one has signed in, or ask an administrator"
        )));
    }

    if reservation(cx.out, gid)?.is_none() {
        check_unused(cx.out, gid, name)?;
    }

    cx.out.put(keys::site_group_gid(gid), codec::encode(&group));
    super::reserved_gids::add(cx, &full_name)
}

/// Records a hand-over in the trail of the leaver's tenant.
pub(super) fn note_hand_over(
    cx: &mut Context<'_, '_>,
    tenant: TenantId,
    leaver: &str,
    successor: &str,
    path: &str,
) -> Result<(), Fail> {
    let author = cx.user()?;
    if !author.is_admin() || !governs(author, tenant) {
        return Err(Refusal::NotTrusted { why: "only the leaver's administrators hand over its files".into() }.into());
    }

    check_name(leaver)?;
    check_name(successor)?;
    Refusal::check_size("the path", path.len() as u64, MAX_PATH_BYTES)?;
    cx.record(tenant, "hand-over-begun", format!("from user {leaver} to user {successor}, in {path}"))
}

/// Refuses a user whose groups would give it the gid of another group.
pub(crate) fn check_groups(view: &dyn View, user: &Principal) -> Result<(), Fail> {
    if user.groups.is_empty() || !has_level(view, FeatureLevel::REFERENCES)? {
        return Ok(());
    }

    let rules = rules(view)?;
    check_unique(view, &rules, &groups_of(&rules, user)).map(drop)
}

/// Fails if another group holds one of the gids. Returns whether one of these groups holds its own already.
fn check_unique(view: &dyn View, rules: &Rules, wanted: &[(u32, Group)]) -> Result<bool, Fail> {
    let live = trust::users(view)?.into_iter().filter(|user| !user.revoked);
    let held = live.flat_map(|user| groups_of(rules, &user.principal));
    let mut held: Vec<_> = held.filter(|(gid, _)| wanted.iter().any(|each| each.0 == *gid)).collect();
    for (gid, _) in wanted {
        held.extend(reservation(view, *gid)?.map(|group| (*gid, group)));
    }

    for (gid, group) in wanted {
        if held.iter().chain(wanted).any(|other| other.0 == *gid && other.1 != *group) {
            let name = &group.1;
            return Err(invalid(format!(
                "group {name} would have the gid of another group, or of a deleted tenant's: give it another name"
            )));
        }
    }
    Ok(!held.is_empty())
}

/// The members would get the files of a user who has the same number as a gid of its own.
fn check_unused(view: &dyn View, gid: u32, name: &str) -> Result<(), Fail> {
    if trust::users(view)?.iter().any(|user| user.principal.gids.0.contains(&(gid, gid))) {
        return Err(invalid(format!("group {name} would have the gid {gid}, which a user has: give it another name")));
    }
    Ok(())
}

fn reservation(view: &dyn View, gid: u32) -> Result<Option<Group>, ViewError> {
    get(view, &keys::site_group_gid(gid))
}

fn groups_of(rules: &Rules, user: &Principal) -> Vec<(u32, Group)> {
    let describe = |name: &String| Some((group_gids::gid(rules, user.tenant, name)?, (user.tenant, name.clone())));
    user.groups.iter().filter_map(describe).collect()
}

/// The one uid that a user acts as, unless that is root or `nobody`.
fn sole_uid(user: &Principal) -> Option<u32> {
    match user.uids.0[..] {
        [(first, last)] if first == last && ![0, NOBODY].contains(&first) => Some(first),
        _ => None,
    }
}

fn sees(caller: Option<&Principal>, tenant: TenantId) -> bool {
    caller.is_none_or(|caller| caller.sees(tenant))
}
