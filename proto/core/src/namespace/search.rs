//! Reverse lookup from chunks to the paths of the files that reference them, in bounded steps over an unchanging view.
//!
//! Inodes do not store their names. The search therefore scans the stored records of a space, old versions included:
//! the extents for the files, and then the directory entries twice, for the files and for their ancestors. That gives
//! candidates, which point lookups confirm for each volume and snapshot. So a snapshot costs no further scan.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::codec;
use crate::ids::{ChunkId, Epoch, Ino, SpaceId, VolumeId};
use crate::keys;
use crate::limits::MAX_DEPTH;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Extent, ExtentBody};
use crate::namespace::layers::Layers;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::{self, DIRECTORY, NONE};
use crate::record::Head;
use crate::view::{View, ViewError};

/// The maximum number of inodes that one search looks for.
pub const MAX_FOUND: usize = 100_000;

/// A file that references some of the wanted chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundFile {
    /// The file's volume.
    pub volume: VolumeId,
    /// The file.
    pub ino: Ino,
    /// The wanted chunks that it references.
    pub chunks: Vec<ChunkId>,
    /// Its paths from the volume's root, followed by those in snapshots, which start with `/.snapshot/NAME`. Empty if it
    /// is unlinked.
    pub paths: Vec<Vec<u8>>,
}

/// A search in progress. Every step must be given the same view.
pub struct Search {
    wanted: BTreeSet<ChunkId>,
    volumes: Vec<VolumeId>,
    trees: Vec<Tree>,
    stage: Stage,
    /// The position in the stage's list of key ranges or trees, and in that one.
    at: usize,
    cursor: Option<Bytes>,
    next_file: Ino,
    /// For each candidate, the keys of its extents in wanted chunks, in any of the volumes.
    files: BTreeMap<Ino, BTreeSet<Bytes>>,
    /// The parents and names that the candidates have ever had, and later those of their ancestors.
    names: BTreeMap<Ino, BTreeSet<(Ino, Name)>>,
    directories: BTreeSet<Ino>,
    /// The paths of the directories that were looked up in the present tree.
    paths: BTreeMap<Ino, Vec<u8>>,
    /// Versions of a file that reference different chunks are found apart.
    found: BTreeMap<(VolumeId, Ino, Vec<ChunkId>), Vec<Vec<u8>>>,
    more: bool,
}

/// A volume, or one of the snapshots that were taken in it.
#[derive(Clone)]
struct Tree {
    volume: VolumeId,
    snapshot: Option<(Epoch, Name)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Extents,
    FileNames,
    Ancestors,
    DirectoryNames,
    Paths,
    Done,
}

impl Search {
    /// Starts a search of a space's volumes and snapshots for files that reference the `wanted` chunks.
    ///
    /// # Errors
    /// The store failed, or a record does not decode.
    pub fn new(view: &dyn View, space: SpaceId, wanted: BTreeSet<ChunkId>) -> Result<Search, ViewError> {
        let mut volumes = Vec::new();
        records::scan(view, keys::heads(), |key, value| {
            let head: Head = codec::decode(value).map_err(|err| damaged(key, &err))?;
            if head.space == space {
                volumes.push(keys::head_volume(key).map_err(|err| damaged(key, &err))?);
            }
            Ok(ControlFlow::Continue(()))
        })?;

        let mut trees = Vec::new();
        for volume in volumes.iter().copied() {
            trees.push(Tree { volume, snapshot: None });
            let mut epoch = NONE;
            while let Some(taken) = snapshot::above(view, volume, epoch)? {
                epoch = taken.epoch;
                trees.push(Tree { volume, snapshot: Some((epoch, taken.name)) });
            }
        }

        Ok(Search {
            wanted,
            stage: if volumes.is_empty() { Stage::Done } else { Stage::Extents },
            volumes,
            trees,
            at: 0,
            cursor: None,
            next_file: Ino(0),
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            directories: BTreeSet::new(),
            paths: BTreeMap::new(),
            found: BTreeMap::new(),
            more: false,
        })
    }

    /// The files found, and whether the result was truncated.
    pub fn into_found(self) -> (Vec<FoundFile>, bool) {
        let file = |((volume, ino, chunks), paths)| FoundFile { volume, ino, chunks, paths };
        (self.found.into_iter().map(file).collect(), self.more)
    }

    /// Reads about `limit` records. Returns false once the search is complete.
    ///
    /// # Errors
    /// The store failed, or a record does not decode.
    pub fn step(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let (is_finished, count) = match self.stage {
            Stage::Extents | Stage::FileNames | Stage::DirectoryNames => {
                (self.scan(view, limit.max(1))?, 2 * self.volumes.len())
            }
            Stage::Ancestors | Stage::Paths => (self.look_up(view, limit.div_ceil(4).max(1))?, self.trees.len()),
            Stage::Done => return Ok(false),
        };

        self.at += usize::from(is_finished);
        if self.at == count {
            self.at = 0;
            self.stage = match self.stage {
                Stage::Extents if !self.files.is_empty() => Stage::FileNames,
                Stage::FileNames => Stage::Ancestors,
                Stage::Ancestors => Stage::DirectoryNames,
                Stage::DirectoryNames => Stage::Paths,
                _ => Stage::Done,
            };
        }
        Ok(self.stage != Stage::Done)
    }

    /// Goes on through a volume's current records or its old versions. Returns true at their end.
    fn scan(&mut self, view: &dyn View, mut left: usize) -> Result<bool, ViewError> {
        let volume = self.volumes[self.at / 2];
        let is_past = self.at % 2 == 1;
        let range = match (self.stage, is_past) {
            (Stage::Extents, false) => keys::all_extents(volume),
            (Stage::Extents, true) => keys::past_extents(volume),
            (_, false) => keys::all_dirents(volume),
            (_, true) => keys::past_dirents(volume),
        };

        let from = self.cursor.take().unwrap_or(range.start);
        records::scan(view, from..range.end, |stored, value| {
            if left == 0 {
                self.cursor = Some(Bytes::copy_from_slice(stored));
                return Ok(ControlFlow::Break(()));
            }
            left -= 1;

            let past = is_past.then(|| keys::past_parts(stored)).transpose().map_err(|err| damaged(stored, &err))?;
            let key = past.as_ref().map_or(stored, |(key, _)| &key[..]);
            match self.stage {
                _ if codec::is_gone(value) => {}
                Stage::Extents => self.note_extent(key, value)?,
                _ => self.note_name(key, value)?,
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(self.cursor.is_none())
    }

    fn note_extent(&mut self, key: &[u8], value: &[u8]) -> Result<(), ViewError> {
        if self.wanted_chunk(key, value)?.is_none() {
            return Ok(());
        }

        let (ino, _) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
        if self.files.contains_key(&ino) || self.files.len() < MAX_FOUND {
            self.files.entry(ino).or_default().insert(keys::moved(key, self.volumes[0]));
        } else {
            self.more = true;
        }
        Ok(())
    }

    fn wanted_chunk(&self, key: &[u8], value: &[u8]) -> Result<Option<ChunkId>, ViewError> {
        Ok(match records::extent(key, value)? {
            Some(Extent { body: ExtentBody::Chunk { chunk, .. }, .. }) if self.wanted.contains(&chunk) => Some(chunk),
            _ => None,
        })
    }

    fn note_name(&mut self, key: &[u8], value: &[u8]) -> Result<(), ViewError> {
        let Dirent::Inode { ino, .. } = records::born(key, value)? else { return Ok(()) };
        if !self.files.contains_key(&ino) && !self.directories.contains(&ino) {
            return Ok(());
        }

        let (parent, rest) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
        let name = keys::name_rest(rest).map_err(|err| damaged(key, &err))?;
        let name = Name::parse(name.to_vec()).map_err(|error| ViewError(error.to_string()))?;
        self.names.entry(ino).or_default().insert((parent, name));
        Ok(())
    }

    /// Looks the next candidates up in a tree. Returns true after the last.
    fn look_up(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let tree = self.trees[self.at].clone();
        let layers = match &tree.snapshot {
            None => Layers::of(view, tree.volume)?,
            Some((epoch, _)) => match Layers::at(view, tree.volume, *epoch) {
                Ok(layers) => layers,
                Err(Fail::View(error)) => return Err(error),
                Err(Fail::Refused(_) | Fail::Unfinished(_)) => return Ok(true),
            },
        };

        let batch: Vec<Ino> = self.files.range(self.next_file..).map(|(ino, _)| *ino).take(limit + 1).collect();
        for ino in batch.iter().copied().take(limit) {
            self.look_up_file(&layers, &tree, ino)?;
        }

        let next = batch.get(limit).copied();
        self.next_file = next.unwrap_or(Ino(0));
        if next.is_none() {
            self.paths.clear();
        }
        Ok(next.is_none())
    }

    fn look_up_file(&mut self, view: &dyn View, tree: &Tree, ino: Ino) -> Result<(), ViewError> {
        let mut chunks = BTreeSet::new();
        for key in self.files[&ino].iter().map(|key| keys::moved(key, tree.volume)) {
            if let Some(value) = view.get(&key)? {
                chunks.extend(self.wanted_chunk(&key, &value)?);
            }
        }
        if chunks.is_empty() {
            return Ok(());
        }

        let mut paths = Vec::new();
        for (parent, name) in self.links(view, tree.volume, ino)? {
            paths.push([&self.path_of(view, tree, parent)?[..], b"/", name.as_bytes()].concat());
        }
        if self.stage == Stage::Paths && (tree.snapshot.is_none() || !paths.is_empty()) {
            self.found.entry((tree.volume, ino, chunks.into_iter().collect())).or_default().extend(paths);
        }
        Ok(())
    }

    /// Those of an inode's known names that it has in this view.
    fn links(&self, view: &dyn View, volume: VolumeId, ino: Ino) -> Result<Vec<(Ino, Name)>, ViewError> {
        let mut links = Vec::new();
        for (parent, name) in self.names.get(&ino).into_iter().flatten() {
            let entry = records::dirent(view, volume, *parent, name)?;
            if matches!(entry, Some(Dirent::Inode { ino: found, .. }) if found == ino) {
                links.push((*parent, name.clone()));
            }
        }
        Ok(links)
    }

    /// Follows parent pointers, and notes the directories on the way. One whose name is unknown is shown by its number.
    fn path_of(&mut self, view: &dyn View, tree: &Tree, mut dir: Ino) -> Result<Vec<u8>, ViewError> {
        let mut below = Vec::new();
        while dir != Ino::ROOT && !self.paths.contains_key(&dir) && below.len() < MAX_DEPTH as usize {
            below.push(dir);
            dir = records::inode_if(view, tree.volume, dir)?.map_or(Ino::ROOT, |inode| inode.parent);
        }

        let mut path = match (self.paths.get(&dir), &tree.snapshot) {
            (Some(known), _) => known.clone(),
            (None, Some((_, name))) => [b"/", DIRECTORY, b"/", name.as_bytes()].concat(),
            (None, None) => Vec::new(),
        };
        for dir in below.into_iter().rev() {
            path.push(b'/');
            match self.links(view, tree.volume, dir)?.first() {
                Some((_, name)) => path.extend(name.as_bytes()),
                None => path.extend(format!("<directory {dir}>").bytes()),
            }
            self.directories.insert(dir);
            self.paths.insert(dir, path.clone());
        }
        Ok(path)
    }
}
