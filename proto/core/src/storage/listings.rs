//! What the system group knows about the directories of one volume, for its lazy mirrors and for its source.

use std::ops::ControlFlow;

use crate::governance::catalog::CatalogEntry;
use crate::ids::{Ino, SlotId};
use crate::namespace::records::{self, damaged};
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// A page ends once it has this size.
const PAGE_BYTES: usize = 1 << 20;

/// The next catalog entries of the volume in a slot. The last page is empty.
///
/// # Errors
/// The store failed.
pub fn catalog(view: &dyn View, slot: SlotId, after: Ino) -> Result<Vec<CatalogEntry>, ViewError> {
    let bounds = keys::site_catalog(slot, Ino(after.0.saturating_add(1)))..keys::site_catalog(slot, Ino(u64::MAX));

    let mut entries = Vec::new();
    let mut bytes = 0;
    records::scan(view, bounds, |key, value| {
        entries.push(codec::decode(value).map_err(|error| damaged(key, &error))?);
        bytes += value.len();
        Ok(if bytes < PAGE_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(entries)
}

/// Tells one page of [`catalog`] from another.
pub fn digest(entries: &Vec<CatalogEntry>) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&codec::encode(entries))
}

/// The next dependents of versions in a slot, each with the version's directory. A page ends between two versions, and
/// the last page is empty.
///
/// # Errors
/// The store failed.
pub fn dependents(view: &dyn View, slot: SlotId, after: Ino) -> Result<Vec<(Ino, String)>, ViewError> {
    let first = keys::site_last_version(slot, Ino(after.0.saturating_add(1)));
    let sample = keys::site_dependent(slot, after, 0);

    let mut found: Vec<(Ino, String)> = Vec::new();
    let mut bytes = 0;
    records::scan(view, first..keys::site_releases(slot).end, |key, value| {
        let Some((version, _)) = keys::ino_and_rest(key).ok().filter(|_| key.len() == sample.len()) else {
            return Ok(ControlFlow::Continue(()));
        };
        if bytes >= PAGE_BYTES && found.last().is_some_and(|(last, _)| *last != version) {
            return Ok(ControlFlow::Break(()));
        }

        found.push((version, codec::decode(value).map_err(|error| damaged(key, &error))?));
        bytes += value.len();
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}
