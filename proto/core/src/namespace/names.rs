//! A secondary index of directory entries by their target: the names of directories, the junctions to each slot, and in
//! a guarded space the names of files.
//!
//! Invariants, from [`FeatureLevel::REFERENCES`] on:
//! - The index is a function of the group's records. It has one key for each stored entry of a directory or junction,
//!   current or retained for a snapshot. [`update`] derives its changes from those of each log entry, so operations,
//!   clones, mirrors and imports are unaware of it, and no image carries it.
//! - The entry of a ledger's `.history` has a second key, in a range that lists a volume's ledgers.
//! - A space that becomes guarded has a backfill of its own, for its files.
//! - A key is only a candidate. A reader confirms it in the view of the volume that it asks about.
//! - Entries from below that level may lack their keys while the group [is backfilling](is_backfilling).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::fail::Fail;
use super::flags::HISTORY;
use super::inode::{Dirent, Inode, Kind, SlotRef};
use super::labels::{Guard, ancestry};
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

/// The directory entries that one step of the backfill reads. Most are of files, and may get no key.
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
    Ok(machine::has_level(view, FeatureLevel::REFERENCES)? && view.get(&keys::name_backfill())?.is_none())
}

/// As [`is_complete`], for the files of a guarded volume.
pub(crate) fn has_all_files(view: &dyn View, volume: VolumeId) -> Result<bool, Fail> {
    Ok(is_complete(view)? && view.get(&keys::file_backfill(records::head(view, volume)?.space))?.is_none())
}

/// Whether the group needs [`super::step::Step::IndexNames`].
///
/// # Errors
/// The store failed.
pub fn is_backfilling(view: &dyn View) -> Result<bool, ViewError> {
    Ok(next_backfill(view)?.is_some())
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

/// A name of any inode in its recorded parent, if the index has one.
pub(crate) fn name_in_parent(
    layers: &dyn View,
    volume: VolumeId,
    ino: Ino,
    inode: &Inode,
) -> Result<Option<Name>, Fail> {
    if inode.kind == Kind::Directory {
        return name_of(layers, volume, inode.parent, ino);
    }
    Ok(of_file(layers, volume, ino, inode)?.remove(&inode.parent))
}

/// The directories in which the index finds a file, each with one of its names there.
pub(crate) fn of_file(
    layers: &dyn View,
    volume: VolumeId,
    ino: Ino,
    file: &Inode,
) -> Result<BTreeMap<Ino, Name>, Fail> {
    let wanted = Dirent::Inode { ino, kind: file.kind };
    let mut found = BTreeMap::new();
    for (layer, _) in clone::ancestry(layers, volume)? {
        let mut next = Some(Ino(0));
        while let Some(from) = next.take().filter(|_| found.len() < file.nlink as usize) {
            records::scan(layers, keys::file_names(layer, ino, from), |key, _| {
                let (_, dir, name) = keys::name_parts(key).map_err(|err| damaged(key, &err))?;
                if records::dirent(layers, volume, dir, &name)? != Some(wanted) {
                    return Ok(ControlFlow::Continue(()));
                }
                found.insert(dir, name);
                next = Some(Ino(dir.0 + 1));
                Ok(ControlFlow::Break(()))
            })?;
        }
    }
    Ok(found)
}

fn places(view: &dyn View, range: KeyRange) -> Result<Vec<(VolumeId, Ino, Name)>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, range, |key, _| {
        found.push(keys::name_parts(key).map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Adds the changes of the index to those that a log entry makes to the records `before`: at most four for each, and the
/// first step of a backfill.
pub(crate) fn update(before: &dyn View, changes: &mut Changes) -> Result<(), ViewError> {
    let is_relevant = |key: &Bytes| keys::is_stored_dirent(key) || keys::guarded_space(key).is_some();
    if !changes.keys().any(is_relevant) || !machine::has_level(before, FeatureLevel::REFERENCES)? {
        return Ok(());
    }

    let mut derived = Changes::new();
    let mut guarded = Vec::new();
    let mut wants_files = BTreeMap::new();
    for (key, change) in changes.iter().filter(|(key, _)| is_relevant(key)) {
        let stored = before.get(key)?;
        if let Some(space) = keys::guarded_space(key) {
            guarded.extend((stored.is_none() && change.is_some()).then_some(space));
            continue;
        }

        let [old, new] = [&stored, change].map(|value| Indexed::of(key, value.as_ref()?));
        if old == new {
            continue;
        }
        for key in old.into_iter().flat_map(|old| old.keys) {
            if before.get(&key)?.is_some() {
                derived.insert(key, None);
            }
        }
        if let Some(new) = new
            && new.is_wanted(before, &mut wants_files)?
        {
            derived.extend(new.keys.into_iter().map(|key| (key, Some(codec::encode(&true)))));
        }
    }
    changes.extend(derived);

    let mut out = Overlay::with(before, std::mem::take(changes));
    for space in guarded {
        backfill_from(&mut out, Some(space), &Bytes::new())?;
    }
    *changes = out.into_changes();
    Ok(())
}

/// The keys for a stored directory entry.
#[derive(PartialEq)]
struct Indexed {
    volume: VolumeId,
    is_file: bool,
    keys: Vec<Bytes>,
}

impl Indexed {
    /// A tombstone has none. Nor has a damaged record, which fsck reports, and which must stay removable.
    fn of(key: &[u8], value: &[u8]) -> Option<Indexed> {
        let (_, dirent) = codec::decode_born::<Dirent>(value).ok()?;
        let (key, death) = if keys::is_dirent(key) {
            (Bytes::copy_from_slice(key), snapshot::NONE)
        } else {
            keys::past_parts(key).ok()?
        };
        let volume = keys::head_volume(&key).ok()?;
        let (dir, rest) = keys::ino_and_rest(&key).ok()?;
        let name = Name::parse(keys::name_rest(rest).ok()?.to_vec()).ok()?;

        let is_file = matches!(dirent, Dirent::Inode { kind, .. } if kind != Kind::Directory);
        let keys = match dirent {
            Dirent::Inode { ino, .. } if is_file => vec![keys::file_name(volume, ino, death, dir, &name)],
            Dirent::Inode { ino, .. } if name.as_bytes() == HISTORY.as_bytes() => {
                vec![
                    keys::directory_name(volume, ino, death, dir, &name),
                    keys::history_name(volume, ino, death, dir, &name),
                ]
            }
            Dirent::Inode { ino, .. } => vec![keys::directory_name(volume, ino, death, dir, &name)],
            Dirent::Junction(to) => vec![keys::junction_name(to.slot, volume, death, dir, &name)],
        };
        Some(Indexed { volume, is_file, keys })
    }

    /// A volume whose head has yet to arrive may turn out to be guarded. `known` keeps the answer for each volume.
    fn is_wanted(&self, view: &dyn View, known: &mut BTreeMap<VolumeId, bool>) -> Result<bool, ViewError> {
        if !self.is_file {
            return Ok(true);
        }
        Ok(match known.entry(self.volume) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => *unknown.insert(match records::get::<Head>(view, &keys::head(self.volume))? {
                Some(head) => Guard::exists(view, head.space)?,
                None => true,
            }),
        })
    }
}

/// Starts the backfill of the whole group, and runs its first step. For a small group that is all of it.
pub(crate) fn begin_backfill(out: &mut Overlay<'_>) -> Result<(), ViewError> {
    backfill_from(out, None, &Bytes::new())
}

/// Runs one step of a backfill. Does nothing once all have ended.
pub(crate) fn backfill(out: &mut Overlay<'_>) -> Result<Outcome, Fail> {
    if let Some((only, from)) = next_backfill(out)? {
        backfill_from(out, only, &from)?;
    }
    Ok(Outcome::Stepped { more: is_backfilling(out)? })
}

/// The space of an unfinished backfill, or `None` for that of the group, and its cursor.
fn next_backfill(view: &dyn View) -> Result<Option<(Option<SpaceId>, Bytes)>, ViewError> {
    if let Some(from) = records::get(view, &keys::name_backfill())? {
        return Ok(Some((None, from)));
    }

    let mut found = None;
    records::scan(view, keys::file_backfills(), |key, value| {
        let space = keys::backfilled_space(key).map_err(|err| damaged(key, &err))?;
        found = Some((Some(space), codec::decode(value).map_err(|err| damaged(key, &err))?));
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}

/// The entries that change meanwhile, on either side of the cursor, are [`update`]'s.
fn backfill_from(out: &mut Overlay<'_>, only: Option<SpaceId>, from: &Bytes) -> Result<(), ViewError> {
    let mut volumes = machine::volume_list(out)?;
    volumes.retain(|(_, space)| only.is_none_or(|only| only == *space));
    let ranges = volumes.iter().flat_map(|(volume, _)| [keys::all_dirents(*volume), keys::past_dirents(*volume)]);

    let mut wants_files = BTreeMap::new();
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
            if let Some(entry) = Indexed::of(key, value)
                && entry.is_wanted(out, &mut wants_files)?
            {
                found.extend(entry.keys);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        if next.is_some() {
            break;
        }
    }

    for key in found {
        out.put(key, codec::encode(&true));
    }
    let cursor = only.map_or_else(keys::name_backfill, keys::file_backfill);
    match &next {
        Some(next) => out.put(cursor, codec::encode(next)),
        None => out.remove(cursor),
    }
    Ok(())
}
