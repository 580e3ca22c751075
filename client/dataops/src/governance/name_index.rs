//! An inverted index from names to directories, over the places where a user may have read strictly governed data.
//!
//! It has the attachments, the catalog's paths, the ledgers of guarded volumes, and a bounded breadth-first listing below
//! the attachments. The servers search everything else.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use futures::TryStreamExt;
use futures::future::BoxFuture;
use weft_client::fs::Fs;
use weft_client::{Ino, Kind, Volume, VolumeId};

use super::{governance, inspect_all, now_s, policies};
use crate::catalog::Catalog;
use crate::error::{At, Result, visible};
use crate::locate::{DirId, Location, locate_all};
use crate::path::{components, split};

const MAX_DIRECTORIES: usize = 256;
/// In each directory.
const MAX_ENTRIES: usize = 1024;

#[derive(Default)]
pub(crate) struct NameIndex {
    /// The strict policies that admit the user. Without any, the index is empty.
    pub(crate) policies: Vec<String>,
    /// All live ones.
    pub(crate) volumes: Vec<Volume>,
    /// Those with a ledger that the user may read, but knows no path to.
    pub(crate) with_pathless_ledgers: BTreeSet<VolumeId>,
    /// The guarded ones that the user may read in, and that are attached below a directory that the user may not list.
    pub(crate) hidden_volumes: BTreeSet<VolumeId>,
    /// The paths of the guarded volumes.
    pub(crate) guarded_roots: Vec<String>,
    /// Those of `policies`.
    pub(crate) attachments: Vec<String>,
    parents: BTreeMap<String, BTreeSet<String>>,
    /// Directories that may have any name.
    unlisted: BTreeSet<String>,
}

impl NameIndex {
    pub(crate) fn load(fs: &Fs) -> BoxFuture<'_, Result<NameIndex>> {
        Box::pin(async move {
            let mut index = NameIndex { policies: admitting(fs).await?, ..NameIndex::default() };
            if index.policies.is_empty() {
                return Ok(index);
            }

            for path in Catalog::new(fs.clone()).paths().await? {
                index.insert(&path);
            }
            Box::pin(index.add_ledgers(fs)).await?;
            Box::pin(index.add_roots(fs)).await?;

            let mut tops = Vec::new();
            for policy in Box::pin(policies::list(fs)).await? {
                if index.policies.contains(&policy.name) {
                    tops.extend(policy.paths);
                }
            }
            index.attachments.clone_from(&tops);
            index.add_trees(fs, tops).await?;
            Ok(index)
        })
    }

    /// Adds every path that may have a restricted version.
    async fn add_ledgers(&mut self, fs: &Fs) -> Result<()> {
        let mut dirs = BTreeSet::new();
        for info in fs.client().volumes().await? {
            if info.is_live() {
                let volume = fs.client().volume_by_id(info.id).await?;
                let found = visible(volume.find_ledgers(fs.cred()).await.at(&info.name))?;
                for ino in found.into_iter().flatten() {
                    dirs.insert(DirId::new(info.id, ino));
                }
                self.volumes.push(volume);
            }
        }

        for (dir, location) in locate_all(fs, &dirs).await? {
            if let Location::At(path) = &location {
                self.insert(path);
            } else if location != Location::Absent {
                self.with_pathless_ledgers.insert(dir.volume);
            }
        }
        Ok(())
    }

    /// Adds the junctions of the guarded volumes.
    async fn add_roots(&mut self, fs: &Fs) -> Result<()> {
        let mut roots = BTreeSet::new();
        for volume in &self.volumes {
            let attached = volume.attachments(fs.cred()).await.at(&volume.info().name);
            if visible(attached)?.flatten().is_some() {
                roots.insert(DirId::new(volume.id(), Ino::ROOT));
            }
        }

        for (root, location) in locate_all(fs, &roots).await? {
            if let Location::At(path) = &location {
                self.insert(path);
                self.guarded_roots.push(path.clone());
            } else if matches!(location, Location::Hidden | Location::Unknown(_)) {
                let volume = fs.client().volume_by_id(root.volume).await?;
                let top = inspect_all(fs, &volume, &[Ino::ROOT]).await?.pop().flatten();
                if top.is_some_and(|top| top.readable) || self.with_pathless_ledgers.contains(&root.volume) {
                    self.hidden_volumes.insert(root.volume);
                }
            }
        }
        Ok(())
    }

    /// Adds attachments, and the directories below them.
    pub(super) async fn add_trees(&mut self, fs: &Fs, mut tops: Vec<String>) -> Result<()> {
        tops.retain(|path| path.starts_with('/'));
        let mut left = VecDeque::from(tops);
        left.iter().for_each(|path| self.insert(path));

        for _ in 0..MAX_DIRECTORIES {
            let Some(dir) = left.pop_front() else { break };
            if visible(self.list(fs, &dir, &mut left).await)? != Some(true) {
                self.unlisted.insert(dir);
            }
        }
        Ok(())
    }

    /// The directories in which a relative path may begin. The root is empty.
    pub(crate) fn bases(&self, relative: &str) -> BTreeSet<String> {
        let first = components(relative).next().unwrap_or_default();
        if first.contains(['*', '?', '[', '{']) {
            return BTreeSet::new();
        }

        let ledger = first.split_once('@').map_or(first, |(name, _)| name);
        let known = [first, ledger].into_iter().filter_map(|name| self.parents.get(name)).flatten();
        known.chain(&self.unlisted).cloned().collect()
    }

    /// Returns whether it has seen all entries.
    async fn list(&mut self, fs: &Fs, dir: &str, left: &mut VecDeque<String>) -> Result<bool> {
        let mut entries = fs.read_dir(dir).await?;
        for _ in 0..MAX_ENTRIES {
            let Some(entry) = entries.try_next().await? else { return Ok(true) };
            let path = entry.path().display().to_string();
            self.insert(&path);
            if entry.kind() == Kind::Directory && !split(&path).1.starts_with('.') {
                left.push_back(path);
            }
        }
        Ok(false)
    }

    /// Adds an absolute path, and those above it.
    pub(super) fn insert(&mut self, mut path: &str) {
        while path.len() > 1 && path.starts_with('/') {
            let (parent, name) = split(path);
            if !self.parents.entry(name.into()).or_default().insert(parent.into()) {
                break;
            }
            path = parent;
        }
    }
}

/// The strict policies under which the user may read.
pub(crate) async fn admitting(fs: &Fs) -> Result<Vec<String>> {
    let mut strict = fs.client().strict_policies().await?;
    if !strict.is_empty() {
        let known = governance(fs).await?;
        if let Some(user) = &known.caller {
            strict.retain(|policy| known.rules.decide_inherited(policy, user, now_s()).allows());
        }
    }
    Ok(strict)
}
