//! Incremental consistency check of a large record store: bounded steps and bounded memory, over an unchanging view.
//!
//! Reports the same findings as [`recount`](crate::namespace::recount), with identical text. It first processes the
//! inodes in windows, scanning all directory entries of the volume once per window. It then processes the chunk
//! reference counts in windows, scanning all extents of the group once per window.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::codec;
use crate::ids::{ChunkId, Ino, SpaceId, VolumeId};
use crate::keys::{self, KeyRange};
use crate::limits::COMPACT_FROM;
use crate::mirror;
use crate::namespace::inode::{Dirent, Extent, ExtentBody, Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::map::is_inline;
use crate::namespace::records::{self, damaged};
use crate::namespace::recount::{check_clone, check_orphan_totals};
use crate::namespace::snapshot::SnapshotCheck;
use crate::namespace::tx::is_directory;
use crate::record::{ChunkRef, Head, Nameless};
use crate::view::{View, ViewError};

/// The number of inodes, or chunks, in one window.
pub const WINDOW: usize = 256 << 10;

/// An audit in progress. Every step must be given the same view.
pub struct Audit {
    window: usize,
    only: Option<Vec<SpaceId>>,
    volumes: Vec<(VolumeId, Head)>,
    /// Mirror destinations with a partly applied delta: their directory entries need not match their inodes.
    building: BTreeSet<VolumeId>,
    /// Key ranges that hold chunk references: current and old extents of the audited volumes, and of volumes being
    /// deleted.
    reference_ranges: Vec<(KeyRange, SpaceId)>,
    /// Index of the volume, or key range, being checked.
    at: usize,
    stage: Stage,
    cursor: Option<Bytes>,
    /// The first and the last inode of the window.
    first: Ino,
    last: Ino,
    inodes: BTreeMap<Ino, InodeTally>,
    extent_before: Option<(Ino, u32, u64)>,
    inode_count: u64,
    byte_count: u64,
    /// Totals of the unlinked inodes that the volume header accounts for.
    orphans: Nameless,
    /// Bytes in extents that a clone stores itself.
    own_bytes: u64,
    /// The check of the old versions retained for snapshots.
    snapshot_check: Option<SnapshotCheck>,
    chunks: BTreeMap<(SpaceId, ChunkId), ChunkTally>,
    first_chunk: (SpaceId, ChunkId),
    /// The last chunk of the window; `None` if the window has no upper bound.
    last_chunk: Option<(SpaceId, ChunkId)>,
    findings: Vec<String>,
    records: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Inodes,
    Children,
    Names,
    Extents,
    Xattrs,
    CheckInodes,
    OldVersions,
    Chunks,
    References,
    CheckChunks,
    Done,
}

/// The recorded and the recomputed values of one inode in the window.
struct InodeTally {
    kind: Kind,
    parent: Ino,
    nlink: u32,
    size: u64,
    allocated: u64,
    small: u32,
    generation: u32,
    cut_at: Option<u64>,
    xattr_list: u32,
    names: u32,
    children: u64,
    directories: u32,
    bytes: u64,
    small_found: u32,
    attribute_names: u32,
    unfinished: bool,
}

/// The recorded and the recomputed reference count of a chunk. `count` is `None` if there is no record.
#[derive(Default)]
struct ChunkTally {
    count: Option<u64>,
    found: u64,
}

impl Audit {
    /// Starts an audit of the volumes in the spaces `only`, or of all volumes of the group.
    ///
    /// # Errors
    /// The store failed, or a record does not decode.
    pub fn new(view: &dyn View, only: Option<Vec<SpaceId>>, window: usize) -> Result<Audit, ViewError> {
        let mut volumes = Vec::new();
        records::scan(view, keys::heads(), |key, value| {
            let volume = keys::head_volume(key).map_err(|err| damaged(key, &err))?;
            let head: Head = codec::decode(value).map_err(|err| damaged(key, &err))?;
            if only.as_ref().is_none_or(|only| only.contains(&head.space)) {
                volumes.push((volume, head));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let mut building = BTreeSet::new();
        for (volume, _) in &volumes {
            if mirror::is_building(view, *volume)? {
                building.insert(*volume);
            }
        }
        let extents = |volume, space| [keys::all_extents(volume), keys::past_extents(volume)].map(|all| (all, space));
        let mut reference_ranges: Vec<_> =
            volumes.iter().flat_map(|(volume, head): &(_, Head)| extents(*volume, head.space)).collect();
        records::scan(view, keys::all_dropped(), |key, value| {
            let volume = keys::head_volume(key).map_err(|err| damaged(key, &err))?;
            let head: Option<Head> = codec::decode(value).map_err(|err| damaged(key, &err))?;
            reference_ranges.extend(head.into_iter().flat_map(|head| extents(volume, head.space)));
            Ok(ControlFlow::Continue(()))
        })?;
        let stage = if volumes.is_empty() { Stage::Chunks } else { Stage::Inodes };
        Ok(Audit {
            window: window.max(1),
            only,
            volumes,
            building,
            reference_ranges,
            at: 0,
            stage,
            cursor: None,
            first: Ino(0),
            last: Ino(u64::MAX),
            inodes: BTreeMap::new(),
            extent_before: None,
            inode_count: 0,
            byte_count: 0,
            orphans: Nameless::default(),
            own_bytes: 0,
            snapshot_check: None,
            chunks: BTreeMap::new(),
            first_chunk: (SpaceId(0), ChunkId::default()),
            last_chunk: None,
            findings: Vec::new(),
            records: 0,
        })
    }

    /// Returns the findings since the last call.
    pub fn take_findings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.findings)
    }

    /// Records read so far.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// Reads about `limit` records. Returns false once the audit is complete.
    ///
    /// # Errors
    /// The store failed, or a record does not decode.
    pub fn step(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let finished = match self.stage {
            Stage::Inodes => self.read_inodes(&self.layers(view)?, limit)?,
            Stage::Children | Stage::Names => self.read_dirents(&self.layers(view)?, limit)?,
            Stage::Extents => self.read_extents(view, limit)?,
            Stage::Xattrs => self.read_xattrs(&self.layers(view)?, limit)?,
            Stage::CheckInodes => self.check_inodes(view, limit)?,
            Stage::OldVersions => self.read_old_versions(view, limit)?,
            Stage::Chunks => self.read_chunks(view, limit)?,
            Stage::References => self.read_references(view, limit)?,
            Stage::CheckChunks => self.check_chunks(),
            Stage::Done => return Ok(false),
        };
        if finished {
            self.cursor = None;
            if self.stage == Stage::OldVersions {
                self.end_volume(view)?;
            }
            self.advance();
        }
        Ok(self.stage != Stage::Done)
    }

    /// The layered view of the volume being checked.
    fn layers<'a>(&self, view: &'a dyn View) -> Result<Layers<'a>, ViewError> {
        let (volume, head) = &self.volumes[self.at];
        Layers::now(view, *volume, head)
    }

    fn advance(&mut self) {
        self.stage = match self.stage {
            Stage::Inodes => Stage::Children,
            Stage::Children => Stage::Names,
            Stage::Names => Stage::Extents,
            Stage::Extents => Stage::Xattrs,
            Stage::Xattrs => Stage::CheckInodes,
            Stage::CheckInodes if self.last != Ino(u64::MAX) => {
                self.first = Ino(self.last.0 + 1);
                Stage::Inodes
            }
            Stage::CheckInodes => Stage::OldVersions,
            Stage::OldVersions if self.at < self.volumes.len() => Stage::Inodes,
            Stage::OldVersions => {
                self.at = 0;
                Stage::Chunks
            }
            Stage::Chunks => Stage::References,
            // One key range at a time.
            Stage::References if self.at < self.reference_ranges.len() => Stage::References,
            Stage::References => Stage::CheckChunks,
            Stage::CheckChunks => match self.last_chunk {
                Some((space, chunk)) => {
                    self.at = 0;
                    self.first_chunk = after(space, chunk);
                    Stage::Chunks
                }
                None => Stage::Done,
            },
            Stage::Done => Stage::Done,
        };
    }

    fn end_volume(&mut self, view: &dyn View) -> Result<(), ViewError> {
        let (volume, head) = self.volumes[self.at].clone();
        let inodes = head.inodes;
        let bytes = head.bytes;
        let found = self.inode_count;
        let found_bytes = self.byte_count;
        if let Some(known) = &head.nameless {
            let found = Nameless { below: known.below, ..self.orphans };
            if let Some(what) = check_orphan_totals(known, &found) {
                self.report(what);
            }
        }
        check_clone(view, volume, &head, self.own_bytes)?.into_iter().for_each(|what| self.report(what));
        if inodes != found {
            self.report(format!("inode count is {inodes}, but {found} found"));
        }
        if bytes != found_bytes {
            self.report(format!("byte count is {bytes}, but {found_bytes} found"));
        }
        self.at += 1;
        self.inode_count = 0;
        self.byte_count = 0;
        self.first = Ino(0);
        self.orphans = Nameless::default();
        self.own_bytes = 0;
        self.extent_before = None;
        Ok(())
    }

    fn is_clone(&self) -> bool {
        self.volumes[self.at].1.origin.is_some()
    }

    fn volume(&self) -> VolumeId {
        self.volumes[self.at].0
    }

    fn report(&mut self, what: String) {
        let volume = self.volume();
        self.findings.push(format!("volume {volume}: {what}"));
    }

    /// Resumes the scan at the cursor and calls `each` for up to `limit` records. Returns true at the end of the range.
    /// If `each` breaks, the cursor stays on that record.
    fn scan_batch(
        &mut self,
        view: &dyn View,
        range: KeyRange,
        limit: usize,
        mut each: impl FnMut(&mut Audit, &[u8], &Bytes) -> Result<ControlFlow<()>, ViewError>,
    ) -> Result<bool, ViewError> {
        let from = self.cursor.take().unwrap_or(range.start);
        let mut left = limit.max(1);
        let mut next = None;
        records::scan(view, from..range.end, |key, value| {
            if left == 0 || each(self, key, value)?.is_break() {
                next = Some(Bytes::copy_from_slice(key));
                return Ok(ControlFlow::Break(()));
            }
            left -= 1;
            self.records += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        let finished = next.is_none();
        self.cursor = next;
        Ok(finished)
    }

    /// The window's key range within one table of the volume. `at` gives the first key of an inode.
    fn windowed(&self, whole: KeyRange, at: impl Fn(Ino) -> Bytes) -> KeyRange {
        let to = if self.last == Ino(u64::MAX) { whole.end } else { at(Ino(self.last.0 + 1)) };
        at(self.first)..to
    }

    fn read_inodes(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let volume = self.volume();
        let bounds = keys::inode(volume, self.first)..keys::inodes(volume).end;
        let counted = self.volumes[self.at].1.nameless;
        self.last = Ino(u64::MAX);
        let mut full = false;
        let finished = self.scan_batch(view, bounds, limit, |audit, key, value| {
            let (ino, _) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
            let inode: Inode = records::born(key, value)?;
            if audit.inodes.len() >= audit.window {
                // The window ends just before this inode.
                audit.last = Ino(ino.0 - 1);
                full = true;
                return Ok(ControlFlow::Break(()));
            }
            audit.inodes.insert(ino, InodeTally::new(&inode));
            audit.inode_count += 1;
            audit.byte_count += inode.allocated;
            if inode.nlink == 0 && counted.is_some_and(|counted| ino < counted.below) {
                audit.orphans.inodes += 1;
                audit.orphans.bytes += inode.allocated;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(finished || full)
    }

    /// The first pass reads the entries in the window's directories; the second, all entries that point into the
    /// window.
    fn read_dirents(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let volume = self.volume();
        if self.building.contains(&volume) {
            return Ok(true);
        }
        let whole = keys::all_dirents(volume);
        let (inside, bounds) = match self.stage {
            Stage::Children => (true, self.windowed(whole, |ino| keys::dirents(volume, ino, None).start)),
            _ => (false, whole),
        };
        self.scan_batch(view, bounds, limit, |audit, key, value| {
            let (parent, _) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
            let dirent: Dirent = records::born(key, value)?;
            if inside {
                match audit.inodes.get_mut(&parent) {
                    Some(dir) if dir.kind == Kind::Directory && dir.nlink > 0 => dir.count(dirent),
                    dir => {
                        if let Some(dir) = dir {
                            dir.count(dirent);
                        }
                        audit.report(format!("inode {parent} has directory entries but is not a linked directory"));
                    }
                }
            } else if let Dirent::Inode { ino, kind } = dirent
                && (audit.first..=audit.last).contains(&ino)
            {
                match audit.inodes.get_mut(&ino) {
                    Some(inode) => {
                        inode.names += 1;
                        let above = inode.parent;
                        if inode.kind != kind {
                            audit.report(format!("inode {ino} is not a {kind:?}, as its directory entry claims"));
                        } else if kind == Kind::Directory && above != parent {
                            audit.report(format!("directory {ino} is listed in {parent}, but its parent is {above}"));
                        }
                    }
                    None => audit.report(format!("directory {parent} has an entry for inode {ino}, which is missing")),
                }
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    fn read_extents(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let volume = self.volume();
        let bounds = self.windowed(keys::all_extents(volume), |ino| keys::file_extents(volume, ino).start);
        let clone = self.is_clone();
        self.scan_batch(&self.layers(view)?, bounds, limit, |audit, key, value| {
            let (ino, rest) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
            let (generation, end) = keys::extent_rest(rest).map_err(|err| damaged(key, &err))?;
            let extent: Extent = records::born(key, value)?;
            let theirs = clone && view.get(key)?.is_none();
            if clone && !theirs {
                audit.own_bytes += u64::from(extent.len);
            }
            if extent.span().end != end || extent.check().is_err() {
                audit.report(format!("inode {ino}: extent {extent:?} is invalid or wrongly keyed at {end}"));
            }
            if audit.extent_before.is_some_and(|(i, g, e)| (i, g) == (ino, generation) && e > extent.offset) {
                audit.report(format!("inode {ino}: extents overlap at {}", extent.offset));
            }
            audit.extent_before = Some((ino, generation, end));
            match audit.inodes.get_mut(&ino) {
                // Inherited from a file that was deleted or truncated before the clone was made; it is reclaimed
                // eventually.
                None if theirs => {}
                Some(inode) if theirs && generation < inode.generation => {}
                None => audit.report(format!("inode {ino} is missing, but has extents")),
                Some(inode) if generation > inode.generation => {
                    audit.report(format!("inode {ino}: extent has a newer generation than the inode"));
                }
                Some(inode) if generation < inode.generation => inode.unfinished = true,
                Some(inode) => {
                    inode.bytes += u64::from(extent.len);
                    inode.small_found += u32::from(is_inline(&extent));
                    if inode.cut_at.is_some_and(|cut| extent.offset < cut && end > cut) {
                        audit.report(format!("inode {ino}: an extent crosses the truncation point"));
                    }
                }
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    fn read_xattrs(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let volume = self.volume();
        let bounds = self.windowed(keys::all_xattrs(volume), |ino| keys::xattrs(volume, ino).start);
        self.scan_batch(view, bounds, limit, |audit, key, _| {
            let (ino, name) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
            if let Some(inode) = audit.inodes.get_mut(&ino) {
                inode.attribute_names += name.len() as u32;
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    fn check_inodes(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let volume = self.volume();
        for _ in 0..limit.max(1) {
            let Some((ino, inode)) = self.inodes.pop_first() else { return Ok(true) };
            let is_complete = !self.building.contains(&volume);
            let names = inode.names + u32::from(ino == Ino::ROOT);
            let nlink = match inode.kind {
                Kind::Directory if names == 0 => 0,
                Kind::Directory => 2 + inode.directories,
                _ => names,
            };
            if is_complete && inode.nlink != nlink {
                self.report(format!("inode {ino}: nlink is {}, but {nlink} found", inode.nlink));
            }
            if is_complete && inode.kind == Kind::Directory && inode.size != inode.children {
                self.report(format!("directory {ino}: size is {}, but {} entries found", inode.size, inode.children));
            }
            if is_complete && view.get(&keys::orphan(volume, ino))?.is_some() != (nlink == 0) {
                self.report(format!("inode {ino}: nlink is {nlink}, but the orphan list disagrees"));
            }
            if inode.allocated != inode.bytes {
                self.report(format!("inode {ino}: {} bytes allocated, but {} found", inode.allocated, inode.bytes));
            }
            if inode.small != inode.small_found {
                self.report(format!(
                    "inode {ino}: inline extent count is {}, but {} found",
                    inode.small, inode.small_found
                ));
            }
            // In a clone, a file's inline extents may belong to another volume.
            let needs_step = inode.small >= COMPACT_FROM && !self.is_clone();
            if needs_step && view.get(&keys::small(volume, ino))?.is_none() {
                self.report(format!("inode {ino} needs compaction but is not queued for it"));
            }
            if inode.cut_at.is_some_and(|cut| inode.size > cut) {
                self.report(format!("inode {ino} extends beyond its truncation point"));
            }
            let needs_step = inode.unfinished || inode.cut_at.is_some();
            if needs_step && view.get(&keys::cut(volume, ino))?.is_none() {
                self.report(format!("inode {ino} has an unfinished truncation that is not queued"));
            }
            // An orphan's xattrs are removed in steps, and the total is only reset with the last of them.
            if is_complete && inode.nlink > 0 && inode.xattr_list != inode.attribute_names {
                let known = inode.xattr_list;
                let found = inode.attribute_names;
                self.report(format!("inode {ino}: {known} bytes of xattr names, but {found} found"));
            }
        }
        Ok(self.inodes.is_empty())
    }

    /// Checks the old versions retained for snapshots.
    fn read_old_versions(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let volume = self.volume();
        let mut findings = Vec::new();
        let mut report = |what: String| findings.push(what);
        let mut snapshot_check = match self.snapshot_check.take() {
            Some(snapshot_check) => snapshot_check,
            None => SnapshotCheck::new(view, volume, &mut report)?,
        };
        let finished = self.scan_batch(view, keys::all_past(volume), limit, |_, key, value| {
            snapshot_check.check_version(view, key, value, &mut report)?;
            Ok(ControlFlow::Continue(()))
        })?;
        if finished {
            snapshot_check.end(&mut report);
        } else {
            self.snapshot_check = Some(snapshot_check);
        }
        findings.into_iter().for_each(|what| self.report(what));
        Ok(finished)
    }

    fn read_chunks(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let bounds = keys::chunk(self.first_chunk.0, self.first_chunk.1)..keys::chunks().end;
        self.last_chunk = None;
        let mut full = false;
        let finished = self.scan_batch(view, bounds, limit, |audit, key, value| {
            let id = keys::space_chunk(key).map_err(|err| damaged(key, &err))?;
            if audit.chunks.len() >= audit.window {
                full = true;
                return Ok(ControlFlow::Break(()));
            }
            if audit.only.as_ref().is_none_or(|only| only.contains(&id.0)) {
                let known: ChunkRef = codec::decode(value).map_err(|err| damaged(key, &err))?;
                audit.chunks.insert(id, ChunkTally { count: Some(known.count), found: 0 });
                if view.get(&keys::freed(id.0, id.1))?.is_some() {
                    audit.findings.push(format!("chunk {} of space {} is both referenced and freed", id.1, id.0));
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        if full {
            self.last_chunk = self.chunks.last_key_value().map(|(id, _)| *id);
        }
        Ok(finished || full)
    }

    /// Counts the references to the window's chunks, one key range at a time.
    fn read_references(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let Some((bounds, space)) = self.reference_ranges.get(self.at).cloned() else { return Ok(true) };
        let finished = self.scan_batch(view, bounds, limit, |audit, key, value| {
            if let Some(Extent { body: ExtentBody::Chunk { chunk, .. }, .. }) = records::extent(key, value)? {
                let id = (space, chunk);
                if id >= audit.first_chunk && audit.last_chunk.is_none_or(|last| id <= last) {
                    audit.chunks.entry(id).or_default().found += 1;
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        self.at += usize::from(finished);
        Ok(finished)
    }

    fn check_chunks(&mut self) -> bool {
        for ((space, chunk), ChunkTally { count, found }) in std::mem::take(&mut self.chunks) {
            match count {
                Some(count) if count == found => {}
                Some(count) => {
                    self.findings
                        .push(format!("chunk {chunk} of space {space}: reference count is {count}, but {found} found"));
                }
                None => {
                    self.findings.push(format!("chunk {chunk} of space {space}: no reference count, but {found} found"))
                }
            }
        }
        true
    }
}

impl InodeTally {
    fn new(inode: &Inode) -> InodeTally {
        InodeTally {
            kind: inode.kind,
            parent: inode.parent,
            nlink: inode.nlink,
            size: inode.size,
            allocated: inode.allocated,
            small: inode.small,
            generation: inode.generation,
            cut_at: inode.cut_at,
            xattr_list: inode.xattr_list,
            names: 0,
            children: 0,
            directories: 0,
            bytes: 0,
            small_found: 0,
            attribute_names: 0,
            unfinished: false,
        }
    }

    fn count(&mut self, dirent: Dirent) {
        self.children += 1;
        self.directories += u32::from(is_directory(dirent));
    }
}

/// The next chunk id in key order.
fn after(space: SpaceId, chunk: ChunkId) -> (SpaceId, ChunkId) {
    match chunk.counter.checked_add(1) {
        Some(counter) => (space, ChunkId { counter, ..chunk }),
        None => (space, ChunkId { client: crate::ids::ClientId(chunk.client.0.saturating_add(1)), counter: 0 }),
    }
}
