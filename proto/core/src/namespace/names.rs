//! A secondary index of directory entries by their target: the names of directories, and the junctions to each slot.
//!
//! Invariants, from [`FeatureLevel::REFERENCES`] on:
//! - The index is a function of the group's records. It has one key for each stored entry of a directory or junction,
//!   current or retained for a snapshot. [`update`] derives its changes from those of each log entry, so operations,
//!   clones, mirrors and imports are unaware of it, and no image carries it.
//! - The entry of a ledger's `.history` has a second key, in a range that lists a volume's ledgers.
//! - A key is only a candidate. A reader confirms it in the view of the volume that it asks about.
//! - Entries from below that level may lack their keys while the group [is backfilling](is_backfilling).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::fail::Fail;
use super::flags::HISTORY;
use super::inode::{Dirent, Inode, Kind, SlotRef};
use super::labels::ancestry;
use super::layers::Layers;
use super::outcome::Outcome;
use super::records::{self, damaged};
use super::{clone, snapshot};
use crate::ids::{Ino, SpaceId, VolumeId};
use crate::keys::{self, KeyRange};
use crate::level::FeatureLevel;
use crate::limits::STEP_RECORDS;
use crate::name::Name;
use crate::record::Head;
use crate::view::{Changes, Overlay, View, ViewError};
use crate::{codec, machine};

/// The directory entries that one step of the backfill reads. Most are of files, and get no key.
const STEP_ENTRIES: usize = 8 * STEP_RECORDS;

/// A place where some volume of a space has, or had, a junction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Candidate {
    pub(crate) slot: SlotRef,
    pub(crate) dir: Ino,
    pub(crate) name: Name,
}

/// Whether the index lacks no key, so that finding no candidate proves that there is none.
///
/// # Errors
/// The store failed.
pub fn is_complete(view: &dyn View) -> Result<bool, ViewError> {
    Ok(machine::has_level(view, FeatureLevel::REFERENCES)? && !is_backfilling(view)?)
}

/// Whether the group needs [`super::step::Step::IndexNames`].
///
/// # Errors
/// The store failed.
pub fn is_backfilling(view: &dyn View) -> Result<bool, ViewError> {
    Ok(view.get(&keys::name_backfill())?.is_some())
}

/// The places that may have junctions to `slots`, by their space.
///
/// # Errors
/// The store failed.
pub fn junction_candidates(
    view: &dyn View,
    slots: &[SlotRef],
) -> Result<BTreeMap<SpaceId, BTreeSet<Candidate>>, ViewError> {
    let mut found = BTreeMap::<SpaceId, BTreeSet<Candidate>>::new();
    for &slot in slots {
        for (volume, dir, name) in places(view, keys::junction_names(slot.slot))? {
            // A volume that is being deleted has no head, and no clones.
            if let Some(head) = records::get::<Head>(view, &keys::head(volume))? {
                found.entry(head.space).or_default().insert(Candidate { slot, dir, name });
            }
        }
    }
    Ok(found)
}

/// The names from a volume's root to a directory, without any check of access. `None` if the directory does not exist,
/// or the index lacks one of the names.
///
/// # Errors
/// The store failed.
pub fn path_to(view: &dyn View, volume: VolumeId, dir: Ino) -> Result<Option<Vec<Name>>, ViewError> {
    let layers = Layers::of(view, volume)?;
    match ancestry(&layers, volume, dir).and_then(|chain| along(&layers, volume, &chain)) {
        Ok(names) => Ok(names),
        Err(Fail::Refused(_) | Fail::Unfinished(_)) => Ok(None),
        Err(Fail::View(err)) => Err(err),
    }
}

/// As [`path_to`], for the result of [`ancestry`] in a layered view.
pub(crate) fn along(layers: &dyn View, volume: VolumeId, chain: &[(Ino, Inode)]) -> Result<Option<Vec<Name>>, Fail> {
    let Some(((Ino::ROOT, _), below_root)) = chain.split_last() else { return Ok(None) };

    let mut names = Vec::new();
    for (ino, inode) in below_root.iter().rev() {
        let Some(name) = name_of(layers, volume, inode.parent, *ino)? else { return Ok(None) };
        names.push(name);
    }
    Ok(Some(names))
}

/// The name of the directory `ino` in `parent`, in a layered view of a volume or of one of its snapshots.
pub(crate) fn name_of(layers: &dyn View, volume: VolumeId, parent: Ino, ino: Ino) -> Result<Option<Name>, Fail> {
    let wanted = Dirent::Inode { ino, kind: Kind::Directory };
    for (layer, _) in clone::ancestry(layers, volume)? {
        for (_, dir, name) in places(layers, keys::directory_names(layer, ino))? {
            if dir == parent && records::dirent(layers, volume, dir, &name)? == Some(wanted) {
                return Ok(Some(name));
            }
        }
    }
    Ok(None)
}

fn places(view: &dyn View, range: KeyRange) -> Result<Vec<(VolumeId, Ino, Name)>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, range, |key, _| {
        found.push(keys::name_parts(key).map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Adds the changes of the index to those that a log entry makes to the records `before`: at most four for each.
pub(crate) fn update(before: &dyn View, changes: &mut Changes) -> Result<(), ViewError> {
    let mut entries = changes.iter().filter(|(key, _)| keys::is_stored_dirent(key)).peekable();
    if entries.peek().is_none() || !machine::has_level(before, FeatureLevel::REFERENCES)? {
        return Ok(());
    }

    let mut derived = Changes::new();
    for (key, change) in entries {
        let old = before.get(key)?.and_then(|value| index_keys(key, &value));
        let new = change.as_ref().and_then(|value| index_keys(key, value));
        if old != new {
            derived.extend(old.into_iter().flatten().map(|old| (old, None)));
            derived.extend(new.into_iter().flatten().map(|new| (new, Some(codec::encode(&true)))));
        }
    }
    changes.extend(derived);
    Ok(())
}

/// The keys for a stored directory entry. A file and a tombstone have none. Nor has a damaged record, which fsck
/// reports, and which must stay removable.
fn index_keys(key: &[u8], value: &[u8]) -> Option<Vec<Bytes>> {
    let (_, dirent) = codec::decode_born::<Dirent>(value).ok()?;
    if matches!(dirent, Dirent::Inode { kind, .. } if kind != Kind::Directory) {
        return None;
    }

    let (key, death) = if keys::is_dirent(key) {
        (Bytes::copy_from_slice(key), snapshot::NONE)
    } else {
        keys::past_parts(key).ok()?
    };
    let volume = keys::head_volume(&key).ok()?;
    let (dir, rest) = keys::ino_and_rest(&key).ok()?;
    let name = Name::parse(keys::name_rest(rest).ok()?.to_vec()).ok()?;

    Some(match dirent {
        Dirent::Inode { ino, .. } if name.as_bytes() == HISTORY.as_bytes() => {
            vec![
                keys::directory_name(volume, ino, death, dir, &name),
                keys::history_name(volume, ino, death, dir, &name),
            ]
        }
        Dirent::Inode { ino, .. } => vec![keys::directory_name(volume, ino, death, dir, &name)],
        Dirent::Junction(to) => vec![keys::junction_name(to.slot, volume, death, dir, &name)],
    })
}

/// Starts the backfill, and runs its first step. For a small group that is all of it.
pub(crate) fn begin_backfill(out: &mut Overlay<'_>) -> Result<(), ViewError> {
    backfill_from(out, &Bytes::new()).map(drop)
}

/// Runs one step of the backfill. Does nothing once it has ended.
pub(crate) fn backfill(out: &mut Overlay<'_>) -> Result<Outcome, Fail> {
    let more = match records::get::<Bytes>(out, &keys::name_backfill())? {
        Some(from) => backfill_from(out, &from)?,
        None => false,
    };
    Ok(Outcome::Stepped { more })
}

/// Returns whether entries are left. Those that change meanwhile, on either side of the cursor, are [`update`]'s.
fn backfill_from(out: &mut Overlay<'_>, from: &Bytes) -> Result<bool, ViewError> {
    let volumes = machine::volume_list(out)?;
    let ranges = volumes.iter().flat_map(|(volume, _)| [keys::all_dirents(*volume), keys::past_dirents(*volume)]);

    let mut found = Vec::new();
    let mut read = 0;
    let mut next = None;
    for range in ranges.filter(|range| range.end > *from) {
        records::scan(out, range.start.max(from.clone())..range.end, |key, value| {
            if read == STEP_ENTRIES || found.len() >= STEP_RECORDS {
                next = Some(Bytes::copy_from_slice(key));
                return Ok(ControlFlow::Break(()));
            }
            read += 1;
            found.extend(index_keys(key, value).into_iter().flatten());
            Ok(ControlFlow::Continue(()))
        })?;
        if next.is_some() {
            break;
        }
    }

    for key in found {
        out.put(key, codec::encode(&true));
    }
    match &next {
        Some(next) => out.put(keys::name_backfill(), codec::encode(next)),
        None => out.remove(keys::name_backfill()),
    }
    Ok(next.is_some())
}
