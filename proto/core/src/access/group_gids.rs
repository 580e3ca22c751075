//! The gids of named groups.
//!
//! A gid is a hash of the names of the group and its tenant, so clusters agree on it without talking to each other.
//! [`crate::governance::grantees`] refuses collisions.
//!
//! Invariant: only present membership gives a gid of [`GROUP_GIDS`]. Those that a process, an access key or a
//! certificate lists are ignored.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use super::principal::{NOBODY, Principal};
use crate::entry::Cred;
use crate::governance::Rules;
use crate::ids::TenantId;
use crate::limits::MAX_GIDS;

/// The lower half is for tenant 0, so that no name that a tenant chooses collides with one of its groups.
pub const GROUP_GIDS: Range<u32> = 3_000_000_000..4_000_000_000;
const HALF: u32 = (GROUP_GIDS.end - GROUP_GIDS.start) / 2;

/// The gid of a group; `None` if its tenant has no name. ACLs store it, so this function must never change.
pub fn gid(rules: &Rules, tenant: TenantId, group: &str) -> Option<u32> {
    let offset = |name: &str| (xxh3_64(name.as_bytes()) % u64::from(HALF)) as u32;
    if tenant.0 == 0 {
        return Some(GROUP_GIDS.start + offset(group));
    }

    let tenant = &rules.tenant(tenant)?.name;
    Some(GROUP_GIDS.start + HALF + offset(&format!("{tenant}/{group}")))
}

/// The gids of a user's groups.
pub fn of_user(rules: &Rules, user: &Principal) -> Vec<u32> {
    user.groups.iter().filter_map(|group| gid(rules, user.tenant, group)).collect()
}

/// The user with the gids of its groups among its own, as a node serves it. It is never stored or certified.
pub fn resolve(rules: &Rules, user: &Principal) -> Principal {
    let mut resolved = user.clone();
    for range in resolved.gids.0.iter_mut().filter(|range| is_membership(range)) {
        *range = (NOBODY, NOBODY);
    }

    resolved.gids.0.extend(of_user(rules, user).into_iter().map(|gid| (gid, gid)));
    resolved
}

/// The gids that [`resolve`] has added.
pub fn carried(user: &Principal) -> Vec<u32> {
    user.gids.0.iter().filter(|range| is_membership(range)).map(|range| range.0).collect()
}

/// The user without the gids that [`resolve`] has added.
pub fn unresolved(user: &Principal) -> Principal {
    let mut user = user.clone();
    user.gids.0.retain(|range| !is_membership(range));
    user
}

/// Replaces the group gids of a request. `nobody` and the guests of a mount are not the user, and get none.
pub fn assign(mut cred: Cred, gids: &[u32]) -> Cred {
    cred.gids.retain(|gid| !GROUP_GIDS.contains(gid));
    if GROUP_GIDS.contains(&cred.gid) {
        cred.gid = NOBODY;
    }

    if !gids.is_empty() && cred.uid != NOBODY && !cred.is_guest() {
        cred.gids.truncate(MAX_GIDS.saturating_sub(gids.len()));
        cred.gids.extend_from_slice(gids);
    }
    cred
}

fn is_membership(range: &(u32, u32)) -> bool {
    range.0 == range.1 && GROUP_GIDS.contains(&range.0)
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
        let user = resolve(&rules, &certified);

        let cred = user.speak(&Cred { uid: 7, gid: pay, gids: vec![5, pay], ..Cred::default() }).unwrap();
        assert_eq!(cred.gid, NOBODY);
        assert_eq!(cred.gids, [5, risk]);
        assert_eq!(user.speak(&cred).unwrap(), cred);

        for other in [Cred { uid: NOBODY, ..cred.clone() }, cred.into_guest()] {
            assert_eq!(user.speak(&other).unwrap().gids, [5]);
        }
    }
}
