//! An inverted index from names to directories, over the places where a user may have read strictly governed data.
//!
//! It has the attachments, the catalog's paths, the ledgers of guarded volumes, and a bounded breadth-first listing below
//! the attachments. Beyond that bound, the servers search.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

use futures::TryStreamExt;
use futures::future::BoxFuture;
use weft_client::fs::Fs;
use weft_client::{Kind, Volume};

use super::{governance, now_s, policies};
use crate::catalog::Catalog;
use crate::error::{At, Error, Result, visible};
use crate::locate::{DirId, Location, locate_all};
use crate::path::{components, split};

const MAX_DIRECTORIES: usize = 256;
/// In each directory.
const MAX_ENTRIES: usize = 1024;

#[derive(Default)]
pub(crate) struct NameIndex {
    /// The strict policies that admit the user. Without any, the index is empty.
    pub(crate) policies: Vec<String>,
    /// The volumes with governed directories that were not listed.
    pub(crate) large_volumes: Vec<Volume>,
    /// The user may read a ledger, but not learn its path.
    pub(crate) has_hidden: bool,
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

            let mut tops = Vec::new();
            for policy in Box::pin(policies::list(fs)).await? {
                if index.policies.contains(&policy.name) {
                    tops.extend(policy.paths);
                }
            }
            for top in index.add_trees(fs, tops).await? {
                if let Some(found) = visible(fs.locate(&top).await.map_err(Error::from))?
                    && !index.large_volumes.iter().any(|known| known.is_same(&found.volume))
                {
                    index.large_volumes.push(found.volume);
                }
            }
            Ok(index)
        })
    }

    /// Adds every path that may have a restricted version.
    async fn add_ledgers(&mut self, fs: &Fs) -> Result<()> {
        let mut ledgers = BTreeSet::new();
        for info in fs.client().volumes().await? {
            if info.is_live() {
                let volume = fs.client().volume_by_id(info.id).await?;
                let found = visible(volume.find_ledgers(fs.cred()).await.at(&info.name))?;
                ledgers.extend(found.into_iter().flatten().map(|ino| DirId::new(info.id, ino)));
            }
        }

        for location in locate_all(fs, &ledgers).await?.into_values() {
            match location {
                Location::At(path) => self.insert(&path),
                Location::Hidden | Location::Unknown(_) => self.has_hidden = true,
                Location::Unattached | Location::Absent => {}
            }
        }
        Ok(())
    }

    /// Adds attachments, and the directories below them. Returns those that were not listed completely.
    pub(super) async fn add_trees(&mut self, fs: &Fs, mut tops: Vec<String>) -> Result<Vec<String>> {
        tops.retain(|path| path.starts_with('/'));
        let mut left = VecDeque::from(tops.clone());
        left.iter().for_each(|path| self.insert(path));

        for _ in 0..MAX_DIRECTORIES {
            let Some(dir) = left.pop_front() else { break };
            if visible(self.list(fs, &dir, &mut left).await)? != Some(true) {
                self.unlisted.insert(dir);
            }
        }

        tops.retain(|top| left.iter().chain(&self.unlisted).any(|dir| Path::new(dir).starts_with(top)));
        Ok(tops)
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
