//! Which policies are strict. The names travel with the [rules](super::Rules), and share their version.

use super::change::Context;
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
    Ok(true)
}
