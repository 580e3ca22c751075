//! Finds the files that a version was published from, in all volumes and snapshots of a space.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use xxhash_rust::xxh3::xxh3_64;

use super::erased::entries;
use super::ledger::descend;
use super::{seen, split};
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, SpaceId, VolumeId};
use crate::machine;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Extent, Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::op::Op;
use crate::namespace::outcome::Outcome;
use crate::namespace::restrictions::{self, Restriction};
use crate::namespace::tx::Tx;
use crate::namespace::{lease, ops, records, snapshot};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// On the directory of a version: the path of the artifacts that it was published from.
pub const SOURCE_XATTR: &str = "user.weft.source";
/// The most entries of a tree that is compared with another.
const MAX_ENTRIES: u64 = 100_000;
/// The most files that one search returns to be hashed.
const MAX_UNHASHED: usize = 1024;

/// What a governor learns about a version, without the right to read it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VersionTrace {
    /// Its directory; `None` if no volume, snapshot or tombstone has that.
    pub tree: Option<Birth>,
    /// Whether that directory is erased.
    pub is_erased: bool,
    /// The path in its [`SOURCE_XATTR`], or else the URIs of its registration with MLflow.
    pub sources: Vec<String>,
    /// For each file, its [`path_key`] and the first 64 bits of its SHA-256. `None` if the manifest was not read.
    pub files: Option<Vec<(u64, u64)>>,
}

/// Identifies the contents of a file: its volume, the file, and its [`Inode::version`].
pub type ContentId = (VolumeId, Birth, u64);

/// A file for the leader to read.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UnreadFile {
    /// Its contents.
    pub id: ContentId,
    /// The space of its chunks.
    pub space: SpaceId,
    /// In bytes.
    pub size: u64,
    /// In order. Each `len` ends within the file.
    pub extents: Vec<Extent>,
}

/// A version's files in the tree that it was published from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SourceCopies {
    /// The volumes, and their snapshots, that have such files.
    pub holders: Vec<(VolumeId, Option<Name>)>,
    /// Some files have the same names, but other contents, here or in a snapshot or clone. They are not erased.
    pub has_changed_files: bool,
}

/// The result of [`find_source`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct SourceFiles {
    /// For the governor.
    pub copies: SourceCopies,
    /// The files that remain to be erased, once for each of their entries.
    pub files: Vec<ComparedFile>,
    /// If there are any, nothing is decided: hash them, and search again.
    pub unhashed: Vec<UnreadFile>,
}

/// A file that has a version's contents in every volume and snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ComparedFile {
    /// The file.
    pub birth: Birth,
    /// The volume and the [`Inode::version`] of all contents that were compared.
    pub contents: Vec<(VolumeId, u64)>,
    /// Its directory and name in the volume that was asked.
    pub entry: Option<(Ino, Name)>,
}

/// A volume as it is, or a snapshot.
pub(super) struct State<'a> {
    pub(super) volume: VolumeId,
    snapshot: Option<Name>,
    pub(super) layers: Layers<'a>,
}

/// A regular file that is not empty.
struct File {
    parent: Ino,
    /// Relative to its tree.
    path: String,
    birth: Birth,
}

/// Stands for the path of a file in its version.
pub fn path_key(path: &str) -> u64 {
    xxh3_64(path.as_bytes())
}

/// Finds a version's files at `path` below `dir`, by their names and `hashes`. A restriction holds for an inode in its
/// whole space, so a file counts only if no volume or snapshot has other data in it.
///
/// # Errors
/// The store failed. The inner error: a tree is too large.
pub fn find_source(
    view: &dyn View,
    volume: VolumeId,
    dir: Ino,
    path: &str,
    version: &VersionTrace,
    hashes: &BTreeMap<ContentId, u64>,
) -> Result<Result<SourceFiles, Refusal>, ViewError> {
    let find = || -> Result<SourceFiles, Fail> {
        let space = records::head(view, volume)?.space;
        let expected: BTreeMap<u64, u64> = version.files.iter().flatten().copied().collect();
        let top = Birth { ino: dir, time: records::inode(&seen(view, volume, None)?, volume, dir)?.btime };
        let all = states(view, volume)?;

        let mut candidates = BTreeSet::new();
        for state in &all {
            for file in state.files_at(top, path)? {
                candidates.extend(expected.get(&path_key(&file.path)).map(|hash| (file.birth, *hash)));
            }
        }

        let mut found = SourceFiles::default();
        let mut equal = BTreeMap::new();
        for (birth, wanted) in candidates {
            let contents = contents_of(&all, birth)?;
            if contents.keys().any(|id| hashes.get(id).is_some_and(|hash| *hash != wanted)) {
                found.copies.has_changed_files = true;
            } else if let Some((_, state)) = contents.iter().find(|(id, _)| !hashes.contains_key(*id)) {
                if found.unhashed.len() < MAX_UNHASHED {
                    found.unhashed.push(state.unread(space, birth.ino)?);
                }
            } else {
                let contents = contents.keys().map(|(volume, _, version)| (*volume, *version)).collect();
                equal.insert(birth, ComparedFile { birth, contents, entry: None });
            }
        }

        for state in &all {
            let mut held = state.files_at(top, path)?;
            held.retain(|file| equal.contains_key(&file.birth));
            if !held.is_empty() {
                found.copies.holders.push((state.volume, state.snapshot.clone()));
            }

            if state.volume == volume && state.snapshot.is_none() {
                for file in held {
                    let name = Name::parse(file.path.rsplit('/').next().unwrap_or_default().to_string())?;
                    found.files.push(ComparedFile { entry: Some((file.parent, name)), ..equal[&file.birth].clone() });
                }
            }
        }

        for named in &found.files {
            equal.remove(&named.birth);
        }
        for file in equal.into_values() {
            if !Restriction::of(view, space, file.birth)?.is_erased {
                found.files.push(file);
            }
        }
        Ok(found)
    };
    split(find())
}

/// Compare-and-swap: restricts and unlinks the files, unless one has been written or renamed since [`find_source`].
pub(crate) fn erase_files(tx: &mut Tx<'_>, files: &[ComparedFile]) -> Result<Outcome, Fail> {
    let group = tx.group;
    let all = states(group, tx.volume)?;
    for file in files {
        for ((volume, _, version), state) in contents_of(&all, file.birth)? {
            if !file.contents.contains(&(volume, version)) {
                return Err(Refusal::Changed.into());
            }

            // The holder of a lease may have cached the file, or have writes to it queued.
            let dir = state.inode(file.birth.ino)?.parent;
            if state.snapshot.is_none() && !lease::leases_on(group, volume, dir)?.is_empty() {
                return Err(Refusal::Leased { volume, dir }.into());
            }
        }

        if let Some((parent, name)) = &file.entry {
            tx.guard_every_lease(*parent)?;
            let named = records::dirent(&tx.seen(tx.volume)?, tx.volume, *parent, name)?;
            if !matches!(named, Some(Dirent::Inode { ino, .. }) if ino == file.birth.ino) {
                return Err(Refusal::Changed.into());
            }
            ops::run(tx, &Op::Unlink { parent: *parent, name: name.clone() })?;
        }
    }

    let list: Vec<_> = files.iter().map(|file| (file.birth, Restriction::erased())).collect();
    restrictions::restrict(tx, &list)
}

/// The contents that a file has in its space, each with the first state that has them.
fn contents_of<'s, 'v>(all: &'s [State<'v>], file: Birth) -> Result<BTreeMap<ContentId, &'s State<'v>>, ViewError> {
    let mut contents = BTreeMap::new();
    for state in all {
        if let Some(inode) = records::inode_if(&state.layers, state.volume, file.ino)?
            && inode.btime == file.time
            && inode.nlink > 0
            && (inode.size > 0 || state.snapshot.is_none())
        {
            contents.entry((state.volume, file, inode.version)).or_insert(state);
        }
    }
    Ok(contents)
}

/// All of a volume's space, with the deleted volumes that are still kept. The volume itself comes first.
pub(super) fn states(view: &dyn View, own: VolumeId) -> Result<Vec<State<'_>>, Fail> {
    let space = records::head(view, own)?.space;
    let mut volumes = machine::volume_list(view)?;
    volumes.retain(|(_, of)| *of == space);
    volumes.sort_by_key(|(volume, _)| *volume != own);

    let mut all = Vec::new();
    for (volume, _) in volumes {
        // It is being purged.
        let Ok(layers) = split(seen(view, volume, None))? else { continue };
        all.push(State { volume, snapshot: None, layers });

        let mut epoch = Epoch(0);
        while let Some(next) = snapshot::above(view, volume, epoch)? {
            epoch = next.epoch;
            all.push(State { volume, snapshot: Some(next.name), layers: seen(view, volume, Some(epoch))? });
        }
    }
    Ok(all)
}

impl State<'_> {
    pub(super) fn has(&self, birth: Birth) -> Result<bool, ViewError> {
        Ok(records::inode_if(&self.layers, self.volume, birth.ino)?.is_some_and(|inode| inode.btime == birth.time))
    }

    pub(super) fn inode(&self, ino: Ino) -> Result<Inode, ViewError> {
        records::named_inode(&self.layers, self.volume, ino)
    }

    pub(super) fn unread(&self, space: SpaceId, ino: Ino) -> Result<UnreadFile, ViewError> {
        let inode = self.inode(ino)?;
        let end = inode.cut_at.unwrap_or(u64::MAX).min(inode.size);

        let mut extents = Vec::new();
        records::extents(&self.layers, self.volume, ino, inode.generation, 0, |extent| {
            if extent.offset >= end {
                return ControlFlow::Break(());
            }
            let len = u64::from(extent.len).min(end - extent.offset) as u32;
            extents.push(Extent { len, ..extent });
            ControlFlow::Continue(())
        })?;

        let id = (self.volume, Birth { ino, time: inode.btime }, inode.version);
        Ok(UnreadFile { id, space, size: inode.size, extents })
    }

    /// The path may lead to a single file.
    fn files_at(&self, top: Birth, path: &str) -> Result<Vec<File>, Fail> {
        let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
        let found = if self.has(top)? { descend(&self.layers, self.volume, top.ino, &names)? } else { None };
        let Some(ino) = found else { return Ok(Vec::new()) };

        let inode = self.inode(ino)?;
        if inode.kind == Kind::Directory {
            return self.files(ino);
        }

        // With several hard links, the inode may name another parent.
        let Some((name, above)) = names.split_last() else { return Ok(Vec::new()) };
        let parent = descend(&self.layers, self.volume, top.ino, above)?;
        Ok(parent.and_then(|parent| File::of(parent, name.to_string(), ino, &inode)).into_iter().collect())
    }

    fn files(&self, top: Ino) -> Result<Vec<File>, Fail> {
        let mut files = Vec::new();
        let mut dirs = vec![(top, String::new())];
        let mut count = 0;
        while let Some((dir, prefix)) = dirs.pop() {
            count += self.inode(dir)?.size;
            Refusal::check_size("the list of files to compare", count, MAX_ENTRIES)?;

            for (name, ino) in entries(&self.layers, self.volume, dir, None, usize::MAX)? {
                let inode = self.inode(ino)?;
                if inode.kind == Kind::Directory {
                    dirs.push((ino, format!("{prefix}{name}/")));
                } else {
                    files.extend(File::of(dir, format!("{prefix}{name}"), ino, &inode));
                }
            }
        }
        Ok(files)
    }
}

impl File {
    fn of(parent: Ino, path: String, ino: Ino, inode: &Inode) -> Option<File> {
        let file = File { parent, path, birth: Birth { ino, time: inode.btime } };
        (inode.kind == Kind::File && inode.size > 0).then_some(file)
    }
}
