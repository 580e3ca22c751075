//! Depth-first traversal. It keeps one page of entries per level, so memory grows with the depth, not the size.

use std::path::{Path, PathBuf};

use futures::{StreamExt, TryFutureExt, stream};
use weft_core::ids::{Ino, VolumeId};
use weft_core::namespace::inode::Kind;
use weft_core::refusal::Refusal;

use super::error::at;
use super::{DirEntry, Entries, Fs, Result};
use crate::path::Junctions;
use crate::volume::Volume;

/// How [`Fs::walk_with`] traverses a tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct WalkOptions {
    contents_first: bool,
    same_volume: bool,
    no_follow: bool,
}

impl WalkOptions {
    /// Returns a directory after its contents instead of before them.
    pub fn contents_first(self, contents_first: bool) -> WalkOptions {
        WalkOptions { contents_first, ..self }
    }

    /// Returns junctions without entering them. A confined [`Fs`] never enters them.
    pub fn same_volume(self, same_volume: bool) -> WalkOptions {
        WalkOptions { same_volume, ..self }
    }

    /// Fails with ENOTDIR if the starting path is a symlink, instead of following it.
    pub fn no_follow(self, no_follow: bool) -> WalkOptions {
        WalkOptions { no_follow, ..self }
    }
}

impl Fs {
    /// Every entry below a directory: depth first, in name order, each directory before its contents. Symlinks below
    /// `path` are not followed. A directory that cannot be listed yields an error, and the walk continues.
    pub fn walk(&self, path: impl AsRef<Path>) -> Entries {
        self.walk_with(path, WalkOptions::default())
    }

    /// As [`Fs::walk`], with options.
    pub fn walk_with(&self, path: impl AsRef<Path>, options: WalkOptions) -> Entries {
        let fs = self.clone();
        let path = path.as_ref().to_path_buf();
        let start = async move {
            let dir = fs.resolve(&path, !options.no_follow).await.map_err(at(&path))?;
            if dir.found.kind != Kind::Directory {
                return Err(at(&path)(Refusal::NotDirectory { ino: dir.found.ino }));
            }
            Ok(fs.walk_inode(dir.volume, dir.found.ino, path, options))
        };
        start.try_flatten_stream().boxed()
    }

    pub(super) fn walk_inode(&self, volume: Volume, dir: Ino, path: PathBuf, options: WalkOptions) -> Entries {
        let top = Level { volume: volume.id(), entries: self.list(volume, dir, path), deferred: None };
        let walk = Walk { fs: self.clone(), options, levels: vec![top] };
        stream::unfold(walk, |mut walk| async move { Some((walk.next().await?, walk)) }).boxed()
    }
}

struct Walk {
    fs: Fs,
    options: WalkOptions,
    levels: Vec<Level>,
}

/// A directory that is being listed.
struct Level {
    volume: VolumeId,
    entries: Entries,
    /// With `contents_first`: the directory's own entry.
    deferred: Option<DirEntry>,
}

impl Walk {
    async fn next(&mut self) -> Option<Result<DirEntry>> {
        loop {
            let entry = match self.levels.last_mut()?.entries.next().await {
                Some(Ok(entry)) if self.enters(&entry) => entry,
                Some(other) => return Some(other),
                None => match self.levels.pop()?.deferred {
                    Some(dir) => return Some(Ok(dir)),
                    None => continue,
                },
            };

            let (volume, dir) = match entry.inode().await {
                Ok(inode) => inode,
                Err(error) => return Some(Err(error)),
            };
            // Junctions can form a cycle.
            if entry.is_junction() && self.levels.iter().any(|level| level.volume == volume.id()) {
                return Some(Ok(entry));
            }

            let deferred = self.options.contents_first.then(|| entry.clone());
            let id = volume.id();
            self.levels.push(Level { volume: id, entries: self.fs.list(volume, dir, entry.path().into()), deferred });
            if !self.options.contents_first {
                return Some(Ok(entry));
            }
        }
    }

    fn enters(&self, entry: &DirEntry) -> bool {
        let crosses = !self.options.same_volume && self.fs.junctions() == Junctions::Follow;
        entry.kind() == Kind::Directory && (crosses || !entry.is_junction())
    }
}
