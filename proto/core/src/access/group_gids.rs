//! The gids of named groups.
//!
//! A gid is a hash of the names of the group and its tenant, so clusters agree on it without talking to each other.
//! [`crate::governance::grantees`] refuses collisions.
//!
//! Invariant: only present membership gives a [reserved](ReservedGids) gid. It is ignored where a process, an access key
//! or a certificate lists it.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use super::principal::{NOBODY, Principal};
use crate::entry::Cred;
use crate::governance::reserved_gids::ReservedGids;
use crate::governance::{GOVERNANCE, Rules};
use crate::ids::TenantId;
use crate::limits::MAX_GIDS;

/// The lower half is for tenant 0, so that no name that a tenant chooses collides with one of its groups.
pub const GROUP_GIDS: Range<u32> = 3_000_000_000..4_000_000_000;
const HALF: u32 = (GROUP_GIDS.end - GROUP_GIDS.start) / 2;

/// The group whose gid the users with the role `governance` carry.
pub const GOVERNORS: &str = "weft.governors";

/// [`resolve`] marks a gid with a range that ends in one of these, and so contains no id.
const CARRIED: u32 = 0;
const IGNORED: u32 = 1;

/// The gid of a group; `None` if its tenant has no name.
pub fn gid(rules: &Rules, tenant: TenantId, group: &str) -> Option<u32> {
    full_name(rules, tenant, group).map(|name| hash(&name))
}

/// `GROUP` or `TENANT/GROUP`, which means the same at every site.
pub(crate) fn full_name(rules: &Rules, tenant: TenantId, group: &str) -> Option<String> {
    if tenant.0 == 0 { Some(group.into()) } else { Some(format!("{}/{group}", rules.tenant(tenant)?.name)) }
}

/// ACLs store the result, so this function must never change.
pub(crate) fn hash(full_name: &str) -> u32 {
    let first = if full_name.contains('/') { GROUP_GIDS.start + HALF } else { GROUP_GIDS.start };
    first + (xxh3_64(full_name.as_bytes()) % u64::from(HALF)) as u32
}

/// The gids of a user's groups.
pub fn of_user(rules: &Rules, user: &Principal) -> Vec<u32> {
    let governors = user.roles.iter().any(|role| role == GOVERNANCE).then_some(GOVERNORS);
    let groups = user.groups.iter().map(String::as_str).chain(governors);
    groups.filter_map(|group| gid(rules, user.tenant, group)).collect()
}

/// The user as a node serves it, with marks for the gids that it carries and those that it must not claim. It is never
/// stored or certified. `None` if nothing changes.
pub fn resolve(rules: &Rules, reserved: &ReservedGids, user: &Principal) -> Option<Principal> {
    let mut marks: Vec<_> = of_user(rules, user).into_iter().map(|gid| (gid, CARRIED)).collect();
    marks.extend(reserved.gids().filter(|gid| user.gids.contains(*gid)).map(|gid| (gid, IGNORED)));
    if marks.is_empty() && !user.gids.0.iter().any(is_mark) {
        return None;
    }

    let mut resolved = unresolved(user);
    resolved.gids.0.extend(marks);
    Some(resolved)
}

/// The gids of the groups of a [resolved](resolve) user.
pub fn carried(user: &Principal) -> Vec<u32> {
    user.gids.0.iter().filter(|range| is_mark(range) && range.1 == CARRIED).map(|range| range.0).collect()
}

/// The user without the marks of [`resolve`].
pub fn unresolved(user: &Principal) -> Principal {
    let mut user = user.clone();
    user.gids.0.retain(|range| !is_mark(range));
    user
}

/// Replaces the reserved gids of a request with those of a [resolved](resolve) user's groups.
pub(super) fn replace(mut cred: Cred, user: &Principal) -> Cred {
    let is_ignored = |gid: u32| GROUP_GIDS.contains(&gid) && user.gids.0.contains(&(gid, IGNORED));
    cred.gids.retain(|gid| !is_ignored(*gid));
    if is_ignored(cred.gid) {
        cred.gid = NOBODY;
    }
    assign(cred, &carried(user))
}

/// Adds the gids of the user's groups. `nobody` and the guests of a mount are not the user, and get none.
pub fn assign(mut cred: Cred, gids: &[u32]) -> Cred {
    if !gids.is_empty() && cred.uid != NOBODY && !cred.is_guest() {
        cred.gids.retain(|gid| !gids.contains(gid));
        cred.gids.truncate(MAX_GIDS.saturating_sub(gids.len()));
        cred.gids.extend_from_slice(gids);
    }
    cred
}

fn is_mark(range: &(u32, u32)) -> bool {
    GROUP_GIDS.contains(&range.0) && [CARRIED, IGNORED].contains(&range.1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::principal::IdRanges;
    use crate::governance::Tenant;

    #[test]
    fn a_gid_depends_on_the_tenants_name_and_not_its_number() {
        let risk = |id, name: &str| {
            let tenant = Tenant { id: TenantId(id), name: name.into(), ..Tenant::default() };
            gid(&Rules { tenants: vec![tenant], ..Rules::default() }, TenantId(id), "risk")
        };
        assert_eq!(risk(0, ""), Some(3_425_875_019));
        assert_eq!([risk(1, "lab"), risk(2, "lab")], [Some(3_869_951_487); 2]);
        assert_ne!(risk(1, "lab"), risk(1, "shop"));
        assert_eq!(gid(&Rules::default(), TenantId(1), "risk"), None);
    }

    #[test]
    fn only_membership_gives_a_groups_gid() {
        let rules = Rules::default();
        let [risk, pay] = ["risk", "pay"].map(|group| gid(&rules, TenantId(0), group).unwrap());
        let gids = IdRanges(vec![(0, u32::MAX), (pay, pay)]);
        let certified = Principal { groups: vec!["risk".into()], uids: IdRanges::all(), gids, ..Principal::default() };
        let mut reserved = ReservedGids::default();
        reserved.insert("risk");
        reserved.insert("pay");
        let user = resolve(&rules, &reserved, &certified).unwrap();
        assert_eq!(unresolved(&user), certified);

        let free = GROUP_GIDS.start;
        let cred = user.speak(&Cred { uid: 7, gid: free, gids: vec![free], ..Cred::default() }).unwrap();
        assert_eq!(cred.gid, free);
        assert_eq!(cred.gids, [free, risk]);

        let cred = user.speak(&Cred { uid: 7, gid: pay, gids: vec![5, pay], ..Cred::default() }).unwrap();
        assert_eq!(cred.gid, NOBODY);
        assert_eq!(cred.gids, [5, risk]);
        assert_eq!(user.speak(&cred).unwrap(), cred);

        for other in [Cred { uid: NOBODY, ..cred.clone() }, cred.into_guest()] {
            assert_eq!(user.speak(&other).unwrap().gids, [5]);
        }
    }
}
