//! Snapshot diffs. Only records with a change marker are compared, so the cost is proportional to the changes.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{NONE, of_epoch, owner};
use crate::entry::Cred;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::keys::{self, KeyRange};
use crate::limits::MAX_DIFF_MARKERS;
use crate::name::Name;
use crate::namespace::clone;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Attr, Dirent, Inode};
use crate::namespace::layers::Layers;
use crate::namespace::lease;
use crate::namespace::query::Answer;
use crate::namespace::records::{self, attr, damaged};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// One page of a diff. Across pages, directory entries come before inodes, so that the client learns of renames early.
/// Entries that changed during pagination follow the inodes. A difference may be reported more than once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Directory entries that were added, removed or replaced.
    pub names: Vec<ChangedName>,
    /// Changed inodes that are linked in both states. This covers all changes to data and attributes. Created and
    /// deleted inodes are reported through `names`.
    pub inodes: Vec<ChangedInode>,
}

/// A directory entry that differs between two states.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedName {
    /// The parent directory.
    pub dir: Ino,
    /// The name.
    pub name: Name,
    /// Its old target, if any.
    pub was: Option<Target>,
    /// Its new target, if any.
    pub is: Option<Target>,
}

/// The target of a directory entry in one of the two states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// An inode or a junction.
    pub dirent: Dirent,
    /// The inode's size in that state; 0 for a junction.
    pub size: u64,
    /// Whether the inode is also linked in the other state, which means that it was renamed or has several links.
    pub in_both: bool,
}

/// An inode that differs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedInode {
    /// The attributes in the old state.
    pub was: Attr,
    /// The attributes in the new state.
    pub is: Attr,
    /// The directory in which it was last linked, or 0 if unknown. That link may be gone.
    pub dir: Ino,
}

/// One page of the diff between the snapshots of the epochs `from` and `to` (0 for the current state). `start` is the
/// `next` of the previous page.
pub(super) fn changes(
    view: &dyn View,
    volume: VolumeId,
    cred: &Cred,
    from: Epoch,
    to: Epoch,
    start: &Bytes,
) -> Result<Answer, Fail> {
    let head = records::head(view, volume)?;
    let now = Layers::now(view, volume, &head)?;
    owner(&now, volume, cred)?;
    // The current state of a mirror destination is its latest complete snapshot.
    let may_move = to == NONE;
    let to = if may_move { head.shown } else { to };
    of_epoch(view, volume, from)?;
    let until = (to > NONE).then_some(to);
    if until.is_some() {
        of_epoch(view, volume, to)?;
        if to < from {
            return Err(Refusal::Invalid { why: "the older snapshot must be given first".into() }.into());
        }
    } else if start.is_empty()
        && let Some(dir) = lease::first_write_leased(view, volume)?
    {
        // The diff must include acknowledged write-backs, so recall the write leases first.
        return Err(Refusal::Leased { volume, dir }.into());
    }
    let (records, next) = changed_records(view, volume, from, until, may_move, start)?;
    let was = Layers::at(view, volume, from)?;
    let is = if until.is_some() { Layers::at(view, volume, to)? } else { now };
    let mut changes = Changes::default();
    for key in &records {
        compare(volume, key, &was, &is, &mut changes)?;
    }
    Ok(Answer::Changes { changes, next })
}

/// The key ranges of the change markers for the epochs after `from`, up to `until`, oldest first. For epochs before a
/// clone was made, the markers are in its ancestors.
fn marker_ranges(
    view: &dyn View,
    volume: VolumeId,
    from: Epoch,
    until: Option<Epoch>,
) -> Result<Vec<(VolumeId, KeyRange)>, Fail> {
    let ancestry = clone::ancestry(view, volume)?;
    let mut found = Vec::new();
    for (nth, (holder, last)) in ancestry.iter().enumerate().rev() {
        let began = ancestry.get(nth + 1).map_or(NONE, |(_, epoch)| *epoch);
        let last = if nth == 0 { until } else { Some(until.map_or(*last, |until| until.min(*last))) };
        let range = keys::changed_between(*holder, from.max(began), last);
        if !range.is_empty() {
            found.push((*holder, range));
        }
    }
    Ok(found)
}

/// The phases of a diff. The first byte of a cursor is its phase.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Names = 1,
    Inodes = 2,
    /// A second pass over the entries, against the current state only. It catches a file that was modified and then
    /// replaced after the first pass, and so shows in no inode.
    NamesSince = 3,
}

/// The keys of entries and inodes with a change marker, and the next cursor. `may_move` means that the newer state may
/// change between pages.
fn changed_records(
    view: &dyn View,
    volume: VolumeId,
    from: Epoch,
    until: Option<Epoch>,
    may_move: bool,
    start: &Bytes,
) -> Result<(Vec<Bytes>, Bytes), Fail> {
    let mut found = Vec::new();
    let mut scanned = 0;
    let ranges = marker_ranges(view, volume, from, until)?;
    let phases = [Phase::Names, Phase::Inodes, Phase::NamesSince];
    let first_phase = phases.into_iter().find(|phase| start.first() == Some(&(*phase as u8))).unwrap_or(Phase::Names);
    let rest = start.slice(start.len().min(1)..);
    for phase in phases {
        // A diff that fits in one page is atomic and needs no second pass.
        if phase < first_phase || phase == Phase::NamesSince && (!may_move || start.is_empty()) {
            continue;
        }
        let mut left = ranges.clone();
        if phase == first_phase && !rest.is_empty() {
            let at = left.iter().position(|(_, range)| range.contains(&rest));
            left.drain(..at.unwrap_or(left.len()));
            if let Some((_, first)) = left.first_mut() {
                first.start = rest.clone();
            }
        }
        for (holder, range) in left {
            let next = scan_markers(view, range, &mut scanned, |_, epoch, key| {
                // Within an epoch, markers sort as inodes, then entries, then extents and xattrs. The last two are
                // skipped, because their inodes changed too.
                let relevant = if phase == Phase::Inodes { keys::is_inode(&key) } else { keys::is_dirent(&key) };
                if relevant {
                    found.push(keys::moved(&key, volume));
                    return Ok(None);
                }
                let ahead = phase != Phase::Inodes && keys::is_inode(&key);
                let names = || keys::changed_names(holder, epoch).start;
                Ok(Some(if ahead { names() } else { keys::changed_between(holder, epoch, None).start }))
            })?;
            if !next.is_empty() {
                return Ok((found, [&[phase as u8][..], &next[..]].concat().into()));
            }
        }
    }
    Ok((found, Bytes::new()))
}

/// Visits change markers, with their epoch and record key, until `scanned` reaches [`MAX_DIFF_MARKERS`]. Returns the
/// cursor, which is empty at the end. `each` may return a key to skip ahead to.
pub(super) fn scan_markers(
    view: &dyn View,
    mut range: KeyRange,
    scanned: &mut usize,
    mut each: impl FnMut(&[u8], Epoch, Bytes) -> Result<Option<Bytes>, ViewError>,
) -> Result<Bytes, ViewError> {
    while !range.is_empty() {
        let mut skip_to = None;
        let mut next = Bytes::new();
        records::scan(view, range.clone(), |mark, _| {
            if *scanned == MAX_DIFF_MARKERS {
                next = Bytes::copy_from_slice(mark);
                return Ok(ControlFlow::Break(()));
            }
            *scanned += 1;
            let (epoch, record) = keys::changed_parts(mark).map_err(|err| damaged(mark, &err))?;
            skip_to = each(mark, epoch, record)?;
            Ok(if skip_to.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        let Some(skip_to) = skip_to else { return Ok(next) };
        range.start = skip_to;
    }
    Ok(Bytes::new())
}

/// Compares one record between two views.
fn compare(volume: VolumeId, key: &[u8], was: &dyn View, is: &dyn View, found: &mut Changes) -> Result<(), ViewError> {
    let (ino, rest) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
    if keys::is_dirent(key) {
        let before = records::get_born::<Dirent>(was, key)?;
        let after = records::get_born::<Dirent>(is, key)?;
        if before != after {
            let name = keys::name_rest(rest).map_err(|err| damaged(key, &err))?;
            let name = Name::parse(Bytes::copy_from_slice(name));
            let name = name.map_err(|err| ViewError(format!("record {key:02x?}: {err}")))?;
            let old = target(volume, before, was, is)?;
            let new = target(volume, after, is, was)?;
            found.names.push(ChangedName { dir: ino, name, was: old, is: new });
        }
        return Ok(());
    }
    let Some(was) = linked_inode(was, volume, ino)? else { return Ok(()) };
    let Some(is) = linked_inode(is, volume, ino)? else { return Ok(()) };
    let dir = is.parent;
    let was = attr(volume, ino, &was);
    let is = attr(volume, ino, &is);
    if was != is {
        found.inodes.push(ChangedInode { was, is, dir });
    }
    Ok(())
}

/// Resolves an entry in the view `own`. `other` is the other side of the diff.
fn target(
    volume: VolumeId,
    dirent: Option<Dirent>,
    own: &dyn View,
    other: &dyn View,
) -> Result<Option<Target>, ViewError> {
    let Some(dirent) = dirent else { return Ok(None) };
    let Dirent::Inode { ino, .. } = dirent else { return Ok(Some(Target { dirent, size: 0, in_both: false })) };
    let size = linked_inode(own, volume, ino)?.map_or(0, |inode| inode.size);
    let in_both = linked_inode(other, volume, ino)?.is_some();
    Ok(Some(Target { dirent, size, in_both }))
}

/// An inode, unless it is missing or unlinked.
fn linked_inode(view: &dyn View, volume: VolumeId, ino: Ino) -> Result<Option<Inode>, ViewError> {
    Ok(records::inode_if(view, volume, ino)?.filter(|inode| inode.nlink > 0))
}
