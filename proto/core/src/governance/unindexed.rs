//! Counts the results that the index of dependents lacks: those of clients below feature level 12, and restored copies.
//!
//! A result is counted before it exists. A run stores the count when it is created, so an unchanged count proves that
//! all of its results are indexed.

use crate::site::records::get;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The count.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn count(view: &dyn View) -> Result<u64, ViewError> {
    Ok(get(view, &keys::site_unindexed_results())?.unwrap_or(0))
}

pub(super) fn note(out: &mut Overlay<'_>) -> Result<(), ViewError> {
    let next = count(out)? + 1;
    out.put(keys::site_unindexed_results(), codec::encode(&next));
    Ok(())
}
