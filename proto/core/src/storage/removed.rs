//! Tombstones of volumes, with which a site proves a deletion to its subscribers.
//!
//! A volume is also absent from a site that was restored to a time before its creation. Ids cannot tell the two cases
//! apart, since every start moves the counter on.

use crate::ids::VolumeId;
use crate::level::FeatureLevel;
use crate::site::{peers, records};
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys, machine};

/// A subscriber that has missed more deletions than this keeps the data of the earlier ones.
const MAX_TOMBSTONES: usize = 1024;

/// Whether a volume is among those that were last removed from the cluster map, while other sites were trusted.
///
/// # Errors
/// The store failed.
pub fn was_removed(view: &dyn View, volume: VolumeId) -> Result<bool, ViewError> {
    Ok(tombstones(view)?.contains(&volume))
}

pub(super) fn note(out: &mut Overlay<'_>, volume: VolumeId) -> Result<(), ViewError> {
    if !machine::has_level(out, FeatureLevel::HANDOVER)? || peers::all(out)?.is_empty() {
        return Ok(());
    }

    let mut removed = tombstones(out)?;
    if removed.len() >= MAX_TOMBSTONES {
        removed.remove(0);
    }
    removed.push(volume);
    out.put(keys::site_removed(), codec::encode(&removed));
    Ok(())
}

/// Oldest first.
fn tombstones(view: &dyn View) -> Result<Vec<VolumeId>, ViewError> {
    Ok(records::get(view, &keys::site_removed())?.unwrap_or_default())
}
