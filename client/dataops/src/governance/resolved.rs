//! The record of what a result's inputs and source led to. A policy that becomes strict later follows it, since
//! aliases move and paths change.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use weft_client::fs::Fs;
use weft_client::locate::DirLookup;
use weft_client::{Attr, Flags, Ino, Kind, Volume};
use weft_core::governance::hints::Birth;

use super::consumers::is_run_or_model;
use super::read_files::ReadFiles;
use crate::error::{At, Result, visible};
use crate::locate::Route;

const CONCURRENCY: usize = 16;
/// For one origin.
const MAX_DIRECTORIES: usize = 128;
const MAX_PRODUCTS: usize = 1024;

/// The key `resolved` of a manifest or a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ResolvedOrigins {
    pub(crate) origins: BTreeSet<ResolvedOrigin>,
    /// The URIs and paths that `origins` accounts for. They are not resolved again.
    pub(crate) locations: BTreeSet<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) files: Vec<ReadFiles>,
}

impl ResolvedOrigins {
    /// Adds those of a further input.
    pub(crate) fn extend(&mut self, new: &ResolvedOrigins) {
        self.origins.extend(new.origins.iter().cloned());
        self.locations.extend(new.locations.iter().cloned());
        new.files.iter().for_each(|record| record.clone().merge_into(&mut self.files));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.origins.is_empty() && self.files.is_empty()
    }

    /// About the memory that it takes.
    pub(crate) fn footprint(&self) -> usize {
        self.origins.len() * 1024 + self.files.iter().map(|record| 256 + record.inodes.len() * 16).sum::<usize>()
    }
}

/// The part of an input or source that is in one volume. Directories are given by their births.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ResolvedOrigin {
    /// Its path in the cluster at the time; empty if it had none.
    pub(super) path: String,
    /// The name of the volume, which tells it from its clones.
    pub(super) volume: String,
    /// The directories that were read, and all above them.
    pub(super) directories: BTreeSet<String>,
    /// Those that count with everything below them.
    pub(super) trees: BTreeSet<String>,
    /// Those that are versions.
    pub(super) versions: BTreeSet<String>,
    /// The runs, logged models and versions that were read, also below `trees`. Their lineage goes with them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) products: BTreeSet<String>,
    /// Some directories are missing: a search was cut off, or the user has read them through another's mount.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) partial: bool,
    /// The path is a symbolic link that could not be followed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) dangling: bool,
}

/// The inodes from which a [`ResolvedOrigin`] is made.
#[derive(Clone)]
pub(super) struct OriginInodes {
    pub(super) volume: Volume,
    pub(super) input: String,
    pub(super) path: String,
    pub(super) inos: BTreeSet<Ino>,
    pub(super) trees: BTreeSet<Ino>,
}

impl OriginInodes {
    pub(super) async fn resolve(&self, fs: &Fs) -> Result<ResolvedOrigin> {
        let (dirs, partial) = self.directories(fs).await?;
        let mut parents: BTreeMap<Ino, Ino> = dirs.iter().map(|(ino, dir)| (*ino, dir.parent)).collect();
        let cut = prune(&mut parents, MAX_DIRECTORIES);

        let volume = self.volume.info().name.clone();
        let mut origin = ResolvedOrigin { path: self.path.clone(), volume, partial, ..ResolvedOrigin::default() };
        for ino in parents.keys() {
            let birth = Birth::from(&dirs[ino]).to_string();
            if self.trees.contains(ino) || cut.contains(ino) {
                origin.trees.insert(birth.clone());
            }
            if is_version(&dirs, &dirs[ino]) {
                origin.versions.insert(birth.clone());
            }
            origin.directories.insert(birth);
        }

        let products = self.products(fs, &dirs).await?;
        origin.partial |= products.len() > MAX_PRODUCTS;
        origin.products = products.iter().take(MAX_PRODUCTS).map(Birth::to_string).collect();
        Ok(origin)
    }

    async fn products(&self, fs: &Fs, dirs: &BTreeMap<Ino, Attr>) -> Result<Vec<Birth>> {
        let inos: Vec<Ino> = dirs.keys().copied().collect();
        let lookups = self.volume.find_directories(fs.cred(), &inos).await.at(&self.input)?.unwrap_or_default();
        let has_id = |at: usize| match lookups.get(at) {
            Some(DirLookup::Present { path, .. }) => is_run_or_model(&Route::of(path).text()),
            _ => false,
        };
        let products = dirs.values().enumerate().filter(|(at, dir)| has_id(*at) || is_version(dirs, dir));
        Ok(products.map(|(_, dir)| Birth::from(dir)).collect())
    }

    /// The directories among the inodes, and those above any of them. Also returns whether one was denied.
    async fn directories(&self, fs: &Fs) -> Result<(BTreeMap<Ino, Attr>, bool)> {
        let mut seen = self.inos.clone();
        seen.insert(Ino::ROOT);
        let mut left: Vec<Ino> = seen.iter().copied().collect();

        let mut dirs = BTreeMap::new();
        let mut is_partial = false;
        while !left.is_empty() {
            let mut requests = Vec::new();
            for ino in left.split_off(left.len().saturating_sub(CONCURRENCY)) {
                requests.push(self.volume.getattr(fs.cred(), ino));
            }

            for answer in join_all(requests).await {
                let answer = answer.at(&self.input);
                is_partial |= answer.as_ref().is_err_and(|error| error.is_denied());
                // A mount may not have written it back yet, and then names the directories above it too.
                let Some(attr) = visible(answer)? else { continue };
                // A hard link from before the guard has directories that are not known.
                if attr.parent == Ino(0) {
                    is_partial = true;
                } else if attr.ino != Ino::ROOT && seen.insert(attr.parent) {
                    left.push(attr.parent);
                }
                if attr.kind == Kind::Directory {
                    dirs.insert(attr.ino, attr);
                }
            }
        }
        Ok((dirs, is_partial))
    }
}

fn is_version(dirs: &BTreeMap<Ino, Attr>, dir: &Attr) -> bool {
    dir.flags().has(Flags::SEALED) && dirs.get(&dir.parent).is_some_and(|parent| parent.flags().has(Flags::LEDGER))
}

/// Removes the deepest levels of a tree until it has at most `limit` directories. Returns those that lost children.
fn prune(parents: &mut BTreeMap<Ino, Ino>, limit: usize) -> BTreeSet<Ino> {
    let mut levels = BTreeMap::<usize, Vec<Ino>>::new();
    for ino in parents.keys() {
        let above = std::iter::successors(Some(*ino), |ino| parents.get(ino).copied());
        // Concurrent renames can make a cycle appear.
        let depth = above.take_while(|ino| *ino != Ino::ROOT).take(limit).count();
        levels.entry(depth).or_default().push(*ino);
    }

    let mut cut = BTreeSet::new();
    while parents.len() > limit
        && let Some((_, level)) = levels.pop_last()
    {
        cut.extend(level.iter().filter_map(|ino| parents.remove(ino)));
    }
    cut
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_stands_for_those_that_are_pruned_below_it() {
        let root = Ino::ROOT.0;
        let pairs = [(root, root), (10, root), (11, root), (20, 10), (21, 10)];
        let mut parents = BTreeMap::from(pairs.map(|(ino, parent)| (Ino(ino), Ino(parent))));

        assert!(prune(&mut parents, 5).is_empty());
        assert_eq!(prune(&mut parents, 4), BTreeSet::from([Ino(10)]));
        assert_eq!(parents.len(), 3);
    }
}
