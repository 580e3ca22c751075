//! A simple, slow consistency check that recomputes every counter in a group's records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use crate::codec::wire::Code;
use crate::ids::{ChunkId, Ino, SpaceId, VolumeId};
use crate::keys::{self, KeyRange};
use crate::limits::COMPACT_FROM;
use crate::mirror;
use crate::namespace::inode::{Dirent, Extent, ExtentBody, Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::map::is_inline;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::SnapshotCheck;
use crate::namespace::tx::is_directory;
use crate::record::{ChunkRef, Head, Nameless};
use crate::view::{View, ViewError};

/// Describes each inconsistency in a group's records; empty if there is none. Reads every record and holds most of them
/// in memory, so it suits only tests and small stores.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn recount(view: &dyn View) -> Result<Vec<String>, ViewError> {
    let mut findings = Vec::new();
    let mut named: BTreeMap<(SpaceId, ChunkId), u64> = BTreeMap::new();
    for (key, head) in all::<Head>(view, keys::heads(), false)? {
        let volume = keys::head_volume(&key).map_err(|err| damaged(&key, &err))?;
        recount_volume(view, volume, &head, &mut findings)?;
        for_each_reference(view, volume, |chunk| *named.entry((head.space, chunk)).or_default() += 1)?;
        let mut report = |what: String| findings.push(format!("volume {volume}: {what}"));
        let mut snapshot_check = SnapshotCheck::new(view, volume, &mut report)?;
        records::scan(view, keys::all_past(volume), |key, value| {
            snapshot_check.check_version(view, key, value, &mut report)?;
            Ok(ControlFlow::Continue(()))
        })?;
        snapshot_check.end(&mut report);
    }
    // For a volume that is being deleted, only its chunk references are checked.
    for (key, head) in all::<Option<Head>>(view, keys::all_dropped(), false)? {
        let volume = keys::head_volume(&key).map_err(|err| damaged(&key, &err))?;
        let Some(head) = head else { continue };
        for_each_reference(view, volume, |chunk| *named.entry((head.space, chunk)).or_default() += 1)?;
    }
    for (key, known) in all::<ChunkRef>(view, keys::chunks(), false)? {
        let id = keys::space_chunk(&key).map_err(|err| damaged(&key, &err))?;
        let found = named.remove(&id).unwrap_or(0);
        if found != known.count {
            findings.push(format!(
                "chunk {} of space {}: reference count is {}, but {found} found",
                id.1, id.0, known.count
            ));
        }
        if view.get(&keys::freed(id.0, id.1))?.is_some() {
            findings.push(format!("chunk {} of space {} is both referenced and freed", id.1, id.0));
        }
    }
    for ((space, chunk), found) in named {
        findings.push(format!("chunk {chunk} of space {space}: no reference count, but {found} found"));
    }
    Ok(findings)
}

/// Calls `each` for every chunk reference in a volume's own extents, current and old. A clone's inherited extents are
/// counted with the volume that stores them.
fn for_each_reference(view: &dyn View, volume: VolumeId, mut each: impl FnMut(ChunkId)) -> Result<(), ViewError> {
    for bounds in [keys::all_extents(volume), keys::past_extents(volume)] {
        records::scan(view, bounds, |key, value| {
            if let Some(Extent { body: ExtentBody::Chunk { chunk, .. }, .. }) = records::extent(key, value)? {
                each(chunk);
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(())
}

/// Checks the visible state of a volume, including a clone's inherited records.
fn recount_volume(view: &dyn View, volume: VolumeId, head: &Head, findings: &mut Vec<String>) -> Result<(), ViewError> {
    let mut report = |what: String| findings.push(format!("volume {volume}: {what}"));
    let own = view;
    let view = &Layers::now(view, volume, head)?;
    let inodes: BTreeMap<Ino, Inode> = by_ino(all(view, keys::inodes(volume), true)?)?.into_iter().collect();
    let dirents: Vec<(Ino, Dirent)> = by_ino(all(view, keys::all_dirents(volume), true)?)?;

    if head.inodes != inodes.len() as u64 {
        report(format!("inode count is {}, but {} found", head.inodes, inodes.len()));
    }
    let bytes: u64 = inodes.values().map(|inode| inode.allocated).sum();
    if head.bytes != bytes {
        report(format!("byte count is {}, but {bytes} found", head.bytes));
    }
    if let Some(known) = &head.nameless {
        let mut found = Nameless { inodes: 0, bytes: 0, ..*known };
        for (_, inode) in inodes.range(..known.below).filter(|(_, inode)| inode.nlink == 0) {
            found.inodes += 1;
            found.bytes += inode.allocated;
        }
        if let Some(what) = check_orphan_totals(known, &found) {
            report(what);
        }
    }
    // A mirror destination is consistent only once its delta is completely applied.
    let whole = !mirror::is_building(view, volume)?;
    for (parent, dirent) in dirents.iter().filter(|_| whole) {
        match dirent {
            Dirent::Junction(_) => {}
            Dirent::Inode { ino, kind } => match inodes.get(ino) {
                None => report(format!("directory {parent} has an entry for inode {ino}, which is missing")),
                Some(inode) if inode.kind != *kind => {
                    report(format!("inode {ino} is not a {kind:?}, as its directory entry claims"))
                }
                Some(inode) if *kind == Kind::Directory && inode.parent != *parent => {
                    report(format!("directory {ino} is listed in {parent}, but its parent is {}", inode.parent));
                }
                Some(_) => {}
            },
        }
        if inodes.get(parent).is_none_or(|dir| dir.kind != Kind::Directory || dir.nlink == 0) {
            report(format!("inode {parent} has directory entries but is not a linked directory"));
        }
    }
    for (ino, inode) in inodes.iter().filter(|_| whole) {
        let names = dirents.iter().filter(|(_, d)| matches!(d, Dirent::Inode { ino: named, .. } if named == ino));
        let names = names.count() as u32 + u32::from(*ino == Ino::ROOT);
        let within: Vec<Dirent> = dirents.iter().filter(|(parent, _)| parent == ino).map(|(_, d)| *d).collect();
        let nlink = match inode.kind {
            Kind::Directory if names == 0 => 0,
            Kind::Directory => 2 + within.iter().filter(|d| is_directory(**d)).count() as u32,
            _ => names,
        };
        if inode.nlink != nlink {
            report(format!("inode {ino}: nlink is {}, but {nlink} found", inode.nlink));
        }
        if inode.kind == Kind::Directory && inode.size != within.len() as u64 {
            report(format!("directory {ino}: size is {}, but {} entries found", inode.size, within.len()));
        }
        if view.get(&keys::orphan(volume, *ino))?.is_some() != (nlink == 0) {
            report(format!("inode {ino}: nlink is {nlink}, but the orphan list disagrees"));
        }
    }
    let clone = head.origin.map(|_| own);
    recount_extents(view, volume, &inodes, clone, &mut report)?;
    let mut own_bytes = 0;
    records::scan(own, keys::all_extents(volume), |key, value| {
        own_bytes += records::extent(key, value)?.map_or(0, |extent| u64::from(extent.len));
        Ok(ControlFlow::Continue(()))
    })?;
    check_clone(own, volume, head, own_bytes)?.into_iter().for_each(&mut report);
    let mut listed: BTreeMap<Ino, u32> = BTreeMap::new();
    for (key, _) in all::<bytes::Bytes>(view, keys::all_xattrs(volume), true)? {
        let (ino, name) = keys::ino_and_rest(&key).map_err(|err| damaged(&key, &err))?;
        *listed.entry(ino).or_default() += name.len() as u32;
    }
    // An orphan's xattrs are removed in steps, and the total is only reset with the last of them.
    for (ino, inode) in inodes.iter().filter(|(_, inode)| whole && inode.nlink > 0) {
        let found = listed.get(ino).copied().unwrap_or(0);
        if inode.xattr_list != found {
            report(format!("inode {ino}: {} bytes of xattr names, but {found} found", inode.xattr_list));
        }
    }
    Ok(())
}

pub(crate) fn check_orphan_totals(known: &Nameless, found: &Nameless) -> Option<String> {
    let Nameless { inodes, bytes, .. } = known;
    let found_inodes = found.inodes;
    let found_bytes = found.bytes;
    let what = || format!("{inodes} unlinked inodes with {bytes} bytes, but {found_inodes} with {found_bytes} found");
    (known != found).then(what)
}

/// Checks a clone's link to its origin, and its recorded unshared bytes against the recomputed `own_bytes`.
pub(crate) fn check_clone(
    view: &dyn View,
    volume: VolumeId,
    head: &Head,
    own_bytes: u64,
) -> Result<Vec<String>, ViewError> {
    let Some(origin) = head.origin else { return Ok(Vec::new()) };

    let mut findings = Vec::new();
    if origin.is_below() && view.get(&keys::clone(origin.volume, origin.epoch, volume))?.is_none() {
        findings.push(format!("is a clone of volume {}, which has no record of it", origin.volume));
    }
    let known: u64 = records::get(view, &keys::own(volume))?.unwrap_or_default();
    if known != own_bytes {
        findings.push(format!("{known} unshared bytes, but {own_bytes} found"));
    }
    Ok(findings)
}

/// `clone` is the view of a clone's own records. Its inherited layers may still hold extents of files that were deleted
/// before it was made; those are reclaimed eventually.
fn recount_extents(
    view: &dyn View,
    volume: VolumeId,
    inodes: &BTreeMap<Ino, Inode>,
    clone: Option<&dyn View>,
    report: &mut dyn FnMut(String),
) -> Result<(), ViewError> {
    let theirs = |key: &[u8]| -> Result<bool, ViewError> {
        match clone {
            Some(own) => Ok(own.get(key)?.is_none()),
            None => Ok(false),
        }
    };
    let mut allocated: BTreeMap<Ino, u64> = BTreeMap::new();
    let mut small: BTreeMap<Ino, u32> = BTreeMap::new();
    let mut unfinished: BTreeSet<Ino> = BTreeSet::new();
    let mut last: Option<(Ino, u32, u64)> = None;
    for (key, extent) in all::<Extent>(view, keys::all_extents(volume), true)? {
        let (ino, rest) = keys::ino_and_rest(&key).map_err(|err| damaged(&key, &err))?;
        let (generation, end) = keys::extent_rest(rest).map_err(|err| damaged(&key, &err))?;
        if extent.span().end != end || extent.check().is_err() {
            report(format!("inode {ino}: extent {extent:?} is invalid or wrongly keyed at {end}"));
        }
        if last.is_some_and(|(i, g, e)| (i, g) == (ino, generation) && e > extent.offset) {
            report(format!("inode {ino}: extents overlap at {}", extent.offset));
        }
        last = Some((ino, generation, end));
        match inodes.get(&ino) {
            None if theirs(&key)? => {}
            Some(inode) if generation < inode.generation && theirs(&key)? => {}
            None => report(format!("inode {ino} is missing, but has extents")),
            Some(inode) if generation > inode.generation => {
                report(format!("inode {ino}: extent has a newer generation than the inode"))
            }
            Some(inode) if generation < inode.generation => {
                unfinished.insert(ino);
            }
            Some(inode) => {
                *allocated.entry(ino).or_default() += u64::from(extent.len);
                *small.entry(ino).or_default() += u32::from(is_inline(&extent));
                if inode.cut_at.is_some_and(|cut| extent.offset < cut && end > cut) {
                    report(format!("inode {ino}: an extent crosses the truncation point"));
                }
            }
        }
    }
    for (ino, inode) in inodes {
        let found = allocated.get(ino).copied().unwrap_or(0);
        if inode.allocated != found {
            report(format!("inode {ino}: {} bytes allocated, but {found} found", inode.allocated));
        }
        let found = small.get(ino).copied().unwrap_or(0);
        if inode.small != found {
            report(format!("inode {ino}: inline extent count is {}, but {found} found", inode.small));
        }
        // In a clone, a file's inline extents may belong to another volume.
        let waits = inode.small >= COMPACT_FROM && clone.is_none();
        if waits && view.get(&keys::small(volume, *ino))?.is_none() {
            report(format!("inode {ino} needs compaction but is not queued for it"));
        }
        if inode.cut_at.is_some_and(|cut| inode.size > cut) {
            report(format!("inode {ino} extends beyond its truncation point"));
        }
        let waits = unfinished.contains(ino) || inode.cut_at.is_some();
        if waits && view.get(&keys::cut(volume, *ino))?.is_none() {
            report(format!("inode {ino} has an unfinished truncation that is not queued"));
        }
    }
    Ok(())
}

fn all<T: Code>(view: &dyn View, bounds: KeyRange, born: bool) -> Result<Vec<(Vec<u8>, T)>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, bounds, |key, value| {
        let value = if born {
            records::born(key, value)?
        } else {
            crate::codec::decode(value).map_err(|err| damaged(key, &err))?
        };
        found.push((key.to_vec(), value));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

fn by_ino<T>(records: Vec<(Vec<u8>, T)>) -> Result<Vec<(Ino, T)>, ViewError> {
    let ino = |key: &[u8]| keys::ino_and_rest(key).map(|(ino, _)| ino).map_err(|err| damaged(key, &err));
    records.into_iter().map(|(key, value)| Ok((ino(&key)?, value))).collect()
}
