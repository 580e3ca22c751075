//! Reverse lookup from chunks to the paths of the files that reference them, in bounded steps over an unchanging view.
//!
//! Inodes do not store their names. The search therefore scans a space's extents once to find the files, then scans the
//! directory entries of their volumes twice: for the files, and for their ancestors.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::codec;
use crate::ids::{ChunkId, Ino, SpaceId, VolumeId};
use crate::keys::{self, KeyRange};
use crate::limits::MAX_DEPTH;
use crate::namespace::inode::{Dirent, Extent, ExtentBody};
use crate::namespace::layers::Layers;
use crate::namespace::records::{self, damaged};
use crate::record::Head;
use crate::view::{View, ViewError};

/// The maximum number of inodes that one search returns.
pub const MAX_FOUND: usize = 10_000;
/// The maximum number of paths reported per file.
const MAX_NAMES: usize = 8;

/// A file that references some of the wanted chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundFile {
    /// The file's volume.
    pub volume: VolumeId,
    /// The file.
    pub ino: Ino,
    /// The wanted chunks that it references.
    pub chunks: Vec<ChunkId>,
    /// Its first few paths from the volume's root. Empty if it is unlinked; a snapshot may still contain it.
    pub paths: Vec<Vec<u8>>,
}

/// A search in progress. Every step must be given the same view.
pub struct Search {
    wanted: BTreeSet<ChunkId>,
    volumes: Vec<(VolumeId, Head)>,
    at: usize,
    stage: Stage,
    cursor: Option<Bytes>,
    files: BTreeMap<Ino, BTreeSet<ChunkId>>,
    /// The parents and names of the files, and later of their ancestors.
    names: BTreeMap<Ino, Vec<(Ino, Vec<u8>)>>,
    directories: BTreeSet<Ino>,
    found: Vec<FoundFile>,
    more: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Extents,
    OldVersions,
    Files,
    Directories,
    Done,
}

impl Search {
    /// Starts a search of a space's volumes for files that reference the `wanted` chunks.
    ///
    /// # Errors
    /// The store failed, or a record does not decode.
    pub fn new(view: &dyn View, space: SpaceId, wanted: BTreeSet<ChunkId>) -> Result<Search, ViewError> {
        let mut volumes = Vec::new();
        records::scan(view, keys::heads(), |key, value| {
            let head: Head = codec::decode(value).map_err(|err| damaged(key, &err))?;
            if head.space == space {
                volumes.push((keys::head_volume(key).map_err(|err| damaged(key, &err))?, head));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let stage = if volumes.is_empty() { Stage::Done } else { Stage::Extents };
        Ok(Search {
            wanted,
            volumes,
            at: 0,
            stage,
            cursor: None,
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            directories: BTreeSet::new(),
            found: Vec::new(),
            more: false,
        })
    }

    /// The files found, and whether the result was truncated.
    pub fn into_found(self) -> (Vec<FoundFile>, bool) {
        (self.found, self.more)
    }

    /// Reads about `limit` records. Returns false once the search is complete.
    ///
    /// # Errors
    /// The store failed, or a record does not decode.
    pub fn step(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let Some((volume, head)) = self.volumes.get(self.at) else { return Ok(false) };
        let volume = *volume;
        // Use the layered view, so that a clone's inherited files are found too.
        let view = &Layers::now(view, volume, head)?;

        let finished = match self.stage {
            Stage::Extents | Stage::OldVersions => self.read_extents(view, volume, limit)?,
            Stage::Files | Stage::Directories => self.read_names(view, volume, limit)?,
            Stage::Done => return Ok(false),
        };
        if finished {
            self.stage = match self.stage {
                Stage::Extents => Stage::OldVersions,
                Stage::OldVersions if !self.files.is_empty() => Stage::Files,
                Stage::Files => {
                    self.collect_ancestors(view, volume)?;
                    Stage::Directories
                }
                _ => {
                    self.end_volume(volume);
                    self.at += 1;
                    if self.at < self.volumes.len() { Stage::Extents } else { Stage::Done }
                }
            };
        }
        Ok(self.stage != Stage::Done)
    }

    fn scan_batch(
        &mut self,
        view: &dyn View,
        range: KeyRange,
        limit: usize,
        mut each: impl FnMut(&mut Search, &[u8], &Bytes) -> Result<(), ViewError>,
    ) -> Result<bool, ViewError> {
        let from = self.cursor.take().unwrap_or(range.start);
        let mut left = limit.max(1);
        let mut next = None;
        records::scan(view, from..range.end, |key, value| {
            if left == 0 {
                next = Some(Bytes::copy_from_slice(key));
                return Ok(ControlFlow::Break(()));
            }
            left -= 1;
            each(self, key, value)?;
            Ok(ControlFlow::Continue(()))
        })?;
        let finished = next.is_none();
        self.cursor = next;
        Ok(finished)
    }

    fn read_extents(&mut self, view: &dyn View, volume: VolumeId, limit: usize) -> Result<bool, ViewError> {
        // Old versions retained for snapshots also reference chunks.
        let past = self.stage == Stage::OldVersions;
        let bounds = if past { keys::past_extents(volume) } else { keys::all_extents(volume) };
        self.scan_batch(view, bounds, limit, |search, key, value| {
            let extent = records::extent(key, value)?;
            let Some(Extent { body: ExtentBody::Chunk { chunk, .. }, .. }) = extent else { return Ok(()) };
            if search.wanted.contains(&chunk) {
                let was = past.then(|| keys::past_parts(key)).transpose().map_err(|err| damaged(key, &err))?;
                let record = was.as_ref().map_or(key, |(record, _)| &record[..]);
                let (ino, _) = keys::ino_and_rest(record).map_err(|err| damaged(key, &err))?;
                if search.files.contains_key(&ino) || search.files.len() + search.found.len() < MAX_FOUND {
                    search.files.entry(ino).or_default().insert(chunk);
                } else {
                    search.more = true;
                }
            }
            Ok(())
        })
    }

    fn read_names(&mut self, view: &dyn View, volume: VolumeId, limit: usize) -> Result<bool, ViewError> {
        let of_files = self.stage == Stage::Files;
        self.scan_batch(view, keys::all_dirents(volume), limit, |search, key, value| {
            let Dirent::Inode { ino, .. } = records::born(key, value)? else { return Ok(()) };
            let wanted = if of_files { search.files.contains_key(&ino) } else { search.directories.contains(&ino) };
            if wanted {
                let (parent, rest) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
                let name = keys::name_rest(rest).map_err(|err| damaged(key, &err))?;
                let names = search.names.entry(ino).or_default();
                if names.len() < MAX_NAMES {
                    names.push((parent, name.to_vec()));
                }
            }
            Ok(())
        })
    }

    /// Collects the ancestors of the files by following parent pointers.
    fn collect_ancestors(&mut self, view: &dyn View, volume: VolumeId) -> Result<(), ViewError> {
        let mut above: Vec<Ino> = self.names.values().flatten().map(|(parent, _)| *parent).collect();
        while let Some(dir) = above.pop() {
            if dir != Ino::ROOT
                && self.directories.insert(dir)
                && let Some(inode) = records::inode_if(view, volume, dir)?
            {
                above.push(inode.parent);
            }
        }
        Ok(())
    }

    fn end_volume(&mut self, volume: VolumeId) {
        for (ino, chunks) in std::mem::take(&mut self.files) {
            let names = self.names.get(&ino).map_or(&[][..], Vec::as_slice);
            let paths = names.iter().map(|(parent, name)| self.path(*parent, name)).collect();
            self.found.push(FoundFile { volume, ino, chunks: chunks.into_iter().collect(), paths });
        }
        self.names.clear();
        self.directories.clear();
    }

    /// `/a/b/name`; a directory whose name was not found is shown by its number.
    fn path(&self, parent: Ino, name: &[u8]) -> Vec<u8> {
        let mut parts = vec![name.to_vec()];
        let mut dir = parent;
        for _ in 0..MAX_DEPTH {
            if dir == Ino::ROOT {
                break;
            }
            let Some((above, name)) = self.names.get(&dir).and_then(|names| names.first()) else {
                parts.push(format!("<directory {dir}>").into_bytes());
                break;
            };
            parts.push(name.clone());
            dir = *above;
        }
        parts.iter().rev().flat_map(|part| [b"/", &part[..]].concat()).collect()
    }
}
