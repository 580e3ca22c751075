//! Which policies are strict. The names travel with the [rules](super::Rules), and share their version.

use super::change::{Context, invalid};
use super::governs;
use crate::ids::TenantId;
use crate::level::FeatureLevel;
use crate::namespace::fail::Fail;
use crate::site::records::get;
use crate::view::{View, ViewError};
use crate::{codec, keys, machine};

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
    Ok(true)
}

/// Keeps the name of a deleted policy for its tenant. Directories may still inherit it, and a namesake opens them.
pub(super) fn reserve(cx: &mut Context<'_, '_>, policy: &str, tenant: TenantId) -> Result<(), Fail> {
    if machine::has_level(cx.out, FeatureLevel::REFERENCES)? {
        cx.out.put(keys::site_deleted_policy(policy), codec::encode(&tenant));
    }
    Ok(())
}

pub(super) fn check_not_reserved(cx: &Context<'_, '_>, policy: &str) -> Result<(), Fail> {
    let user = cx.user()?;
    let owner: Option<TenantId> = get(&*cx.out, &keys::site_deleted_policy(policy))?;
    if owner.is_none_or(|tenant| governs(user, tenant)) {
        return Ok(());
    }
    Err(invalid(format!("a deleted policy outside your tenant had the name {policy}: choose another name")))
}
