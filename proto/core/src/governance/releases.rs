//! What the cluster knows of releases beside their volumes: who depends on a version, and the highest number so far.
//!
//! Both are kept by the volume's slot, so a rollback does not take them back, and a clone has its own numbers.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::audit::MAX_TEXT;
use super::catalog::EntryId;
use crate::ids::{Ino, SlotId, SpaceId};
use crate::keys::KeyRange;
use crate::level::FeatureLevel;
use crate::limits::STEP_RECORDS;
use crate::namespace::fail::Fail;
use crate::namespace::records::{self, damaged};
use crate::refusal::Refusal;
use crate::site::{self, ClusterMap, Volume};
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys, machine};

/// The names of one version's dependents take at most this much.
const MAX_DEPENDENTS_BYTES: u64 = 4 << 20;
/// Begins a dependent that keeps nothing, and only inherits the policies that the directory gets later.
pub const CONSUMER_PREFIX: &str = "consumer:";
/// A list of this size takes no further consumer, which leaves room for releases.
pub const MAX_CONSUMERS_BYTES: u64 = 256 << 10;

/// The highest version that was published in a directory; 0 if none is known.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn last_version(view: &dyn View, (slot, ledger): EntryId) -> Result<u64, ViewError> {
    Ok(records::get(view, &keys::site_last_version(slot, ledger))?.unwrap_or(0))
}

pub(super) fn published(out: &mut Overlay<'_>, ledger: EntryId, version: u64) -> Result<(), Fail> {
    let last = last_version(out, ledger)?.max(version);
    out.put(keys::site_last_version(ledger.0, ledger.1), codec::encode(&last));
    Ok(())
}

/// The releases that have said that they depend on the version in a directory, in its volume or in a related one: a
/// promotion moves the version to another slot. Their manifests tell whether they do.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn dependents(view: &dyn View, map: &ClusterMap, (slot, version): EntryId) -> Result<Vec<String>, ViewError> {
    let space = map.volumes.iter().find(|volume| volume.slot == slot).map(|volume| volume.space);
    let related = map.volumes.iter().filter(|volume| Some(volume.space) == space && volume.slot != slot);
    let purged = space.map(|space| purged_slots(view, space)).transpose()?.unwrap_or_default();

    let mut found = BTreeSet::new();
    for slot in related.map(|volume| volume.slot).chain(purged).chain([slot]) {
        let size = keys::site_dependents(slot, version);
        records::scan(view, keys::prefixed(&size), |key, value| {
            if *key != size[..] {
                found.insert(codec::decode(value).map_err(|err| damaged(key, &err))?);
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(found.into_iter().collect())
}

pub(super) fn depend(out: &mut Overlay<'_>, on: EntryId, dependent: &str) -> Result<(), Fail> {
    let (slot, version) = on;
    Refusal::check_size("the name of a dependent", dependent.len() as u64, 8 * MAX_TEXT as u64)?;
    let key = keys::site_dependent(slot, version, xxh3_64(dependent.as_bytes()));
    if out.get(&key)?.is_some() {
        return Ok(());
    }

    let before: u64 = records::get(out, &keys::site_dependents(slot, version))?.unwrap_or(0);
    if dependent.starts_with(CONSUMER_PREFIX) && machine::has_level(out, FeatureLevel::REFERENCES)? {
        Refusal::check_size("the list of consumers", before, MAX_CONSUMERS_BYTES - 1)?;
    }

    let size = before + dependent.len() as u64;
    Refusal::check_size("the list of a version's dependents", size, MAX_DEPENDENTS_BYTES)?;
    out.put(keys::site_dependents(slot, version), codec::encode(&size));
    out.put(key, codec::encode(&dependent.to_string()));
    Ok(())
}

/// Removes the records of a volume that is purged, as far as one command may. From feature level 12, its dependents
/// stay until the last volume of its space goes: the others may have copies of its versions.
pub(crate) fn forget(out: &mut Overlay<'_>, volume: &Volume) -> Result<(), ViewError> {
    let mut ranges = vec![keys::site_releases(volume.slot)];
    if machine::has_level(out, FeatureLevel::REFERENCES)? {
        let volumes = site::records::volumes(out)?;
        if !volumes.iter().any(|other| other.space == volume.space && other.id != volume.id) {
            ranges.extend(purged_slots(out, volume.space)?.into_iter().map(keys::site_releases));
            ranges.push(keys::site_holds(volume.space));
        } else if has_dependents(out, volume.slot)? {
            out.put(keys::site_purged_slot(volume.space, volume.slot), codec::encode(&volume.slot));
            return Ok(());
        }
    }

    first_keys(out, ranges)?.into_iter().for_each(|key| out.remove(key));
    Ok(())
}

fn purged_slots(view: &dyn View, space: SpaceId) -> Result<Vec<SlotId>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::site_purged_slots(space), |key, value| {
        found.push(codec::decode(value).map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

fn has_dependents(view: &dyn View, slot: SlotId) -> Result<bool, ViewError> {
    Ok(!crate::storage::listings::dependents(view, slot, Ino(0))?.is_empty())
}

/// Up to [`STEP_RECORDS`] keys.
fn first_keys(view: &dyn View, ranges: Vec<KeyRange>) -> Result<Vec<Bytes>, ViewError> {
    let mut found = Vec::new();
    for range in ranges {
        records::scan(view, range, |key, _| {
            found.push(Bytes::copy_from_slice(key));
            Ok(if found.len() < STEP_RECORDS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        if found.len() >= STEP_RECORDS {
            break;
        }
    }
    Ok(found)
}
