//! Which policies are strict. The names travel with the [rules](super::Rules), and share their version.

use super::change::{Context, invalid};
use super::{governs, uncovered};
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
/// Such a policy was [marked](uncovered) when it ceased to be strict, or when it was inherited without being strict.
pub(super) fn reserve(cx: &mut Context<'_, '_>, policy: &str, tenant: TenantId) -> Result<(), Fail> {
    if cx.out.get(&keys::site_uncovered(policy))?.is_some() {
        cx.out.put(keys::site_deleted_policy(policy), codec::encode(&tenant));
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
        "results at this site may still inherit another tenant's deleted policy {policy}: a governor of the cluster \
         must create the policy here"
    )))
}

pub(super) fn check_not_reserved(cx: &Context<'_, '_>, policy: &str) -> Result<(), Fail> {
    let user = cx.user()?;
    let owner: Option<TenantId> = get(&*cx.out, &keys::site_deleted_policy(policy))?;
    if owner.is_none_or(|tenant| governs(user, tenant)) {
        return Ok(());
    }
    Err(invalid(format!("a deleted policy outside your tenant had the name {policy}: choose another name")))
}
