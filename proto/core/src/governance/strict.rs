//! Which policies are strict. The names travel with the [rules](super::Rules), and share their version.

use super::change::{Context, invalid};
use super::{governs, uncovered};
use crate::access::principal::check_name;
use crate::ids::TenantId;
use crate::namespace::fail::Fail;
use crate::site::records::get;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// The names of the strict policies, sorted.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn names(view: &dyn View) -> Result<Vec<String>, ViewError> {
    Ok(get(view, &keys::site_strict_policies())?.unwrap_or_default())
}

/// Returns whether that changed anything.
pub(super) fn store(cx: &mut Context<'_, '_>, policy: &str, is_strict: bool) -> Result<bool, Fail> {
    let mut all = names(cx.out)?;
    match all.binary_search_by(|name| name.as_str().cmp(policy)) {
        Ok(at) if !is_strict => drop(all.remove(at)),
        Err(at) if is_strict => all.insert(at, policy.into()),
        _ => return Ok(false),
    }

    cx.out.put(keys::site_strict_policies(), codec::encode(&all));
    cx.rules.version += 1;
    if !is_strict {
        // New results lack it from now on.
        uncovered::mark(cx.out, policy)?;
    }
    Ok(true)
}

/// Keeps the name of a deleted policy for its tenant if directories may still inherit it, since a namesake opens them.
/// Such a policy got a [record](uncovered) when it ceased to be strict, or from [`note_inherited`].
pub(super) fn reserve(cx: &mut Context<'_, '_>, policy: &str, tenant: TenantId) -> Result<(), Fail> {
    if cx.out.get(&keys::site_uncovered(policy))?.is_some() {
        cx.out.put(keys::site_deleted_policy(policy), codec::encode(&tenant));
    }
    Ok(())
}

/// In a volume that all tenants share, any tenant's policy of this name would decide. So an undefined name is reserved
/// for the cluster's governors.
pub(super) fn note_inherited(cx: &mut Context<'_, '_>, policy: &str, is_shared: bool) -> Result<(), Fail> {
    // No policy can have such a name, and refusing it would stall a mirror.
    if check_name(policy).is_err() {
        return Ok(());
    }

    uncovered::register(cx.out, policy)?;
    if is_shared && cx.rules.policy(policy).is_none() {
        reserve(cx, policy, TenantId(0))?;
    }
    Ok(())
}

/// No governor here decides on a policy from another site, so it takes a reserved name only in the same tenant.
pub(super) fn check_may_follow(cx: &Context<'_, '_>, policy: &str, tenant: TenantId) -> Result<(), Fail> {
    let owner: Option<TenantId> = get(&*cx.out, &keys::site_deleted_policy(policy))?;
    if owner.is_none_or(|owner| owner == tenant) {
        return Ok(());
    }
    Err(invalid(format!(
        "results outside the mirror's tenant may inherit a policy named {policy}: a governor of the cluster \
         must create the policy here"
    )))
}

pub(super) fn check_not_reserved(cx: &Context<'_, '_>, policy: &str) -> Result<(), Fail> {
    let user = cx.user()?;
    let owner: Option<TenantId> = get(&*cx.out, &keys::site_deleted_policy(policy))?;
    if owner.is_none_or(|tenant| governs(user, tenant)) {
        return Ok(());
    }
    Err(invalid(format!(
        "results outside your tenant may inherit a policy named {policy}: choose another name, or ask a governor of \
         the cluster to create it"
    )))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::access::principal::Principal;
    use crate::governance::{Counters, Rules};
    use crate::time::Timestamp;
    use crate::view::Overlay;

    #[test]
    fn a_shared_volume_reserves_an_undefined_name_and_asks_for_no_search() {
        let governor =
            |id| Principal { tenant: TenantId(id), roles: vec!["governance".into()], ..Principal::default() };
        let records = BTreeMap::from([(keys::site_strict_policies(), codec::encode(&vec!["risk".to_string()]))]);
        let mut out = Overlay::new(&records);
        let mut cx = Context {
            out: &mut out,
            now: Timestamp::default(),
            rules: Rules::default(),
            counters: Counters::default(),
            author: Some(governor(7)),
            origin: "",
        };

        for is_shared in [false, true] {
            assert!(note_inherited(&mut cx, "risk", is_shared).is_ok());
            assert_eq!(check_not_reserved(&cx, "risk").is_err(), is_shared);
        }

        cx.author = Some(governor(0));
        assert!(check_not_reserved(&cx, "risk").is_ok());
        assert!(check_may_follow(&cx, "risk", TenantId(0)).is_ok());
        assert!(uncovered::list(&out).unwrap().is_empty());
    }
}
