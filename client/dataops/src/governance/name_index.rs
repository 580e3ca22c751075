//! An inverted index from names to directories, over the places where a user may have read strictly governed data.
//!
//! It has the attachments, the catalog's paths, and a bounded breadth-first listing below the attachments.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use futures::TryStreamExt;
use futures::future::BoxFuture;
use weft_client::Kind;
use weft_client::fs::Fs;

use super::{governance, now_s, policies};
use crate::catalog::Catalog;
use crate::error::{Result, visible};
use crate::path::{components, split};

const MAX_DIRECTORIES: usize = 256;
/// In each directory.
const MAX_ENTRIES: usize = 1024;

#[derive(Default)]
pub(crate) struct NameIndex {
    /// The strict policies that admit the user. Without any, the index is empty.
    pub(crate) policies: Vec<String>,
    /// Some governed directories were not listed.
    pub(crate) is_partial: bool,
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

            // These include the releases that have inherited a policy.
            for path in Catalog::new(fs.clone()).paths().await? {
                index.insert(&path);
            }

            let mut tops = Vec::new();
            for policy in Box::pin(policies::list(fs)).await? {
                if index.policies.contains(&policy.name) {
                    tops.extend(policy.paths);
                }
            }
            index.add_trees(fs, tops).await?;
            Ok(index)
        })
    }

    /// Adds attachments, and the directories below them.
    pub(super) async fn add_trees(&mut self, fs: &Fs, tops: Vec<String>) -> Result<()> {
        let mut left: VecDeque<String> = tops.into_iter().filter(|path| path.starts_with('/')).collect();
        left.iter().for_each(|path| self.insert(path));

        for _ in 0..MAX_DIRECTORIES {
            let Some(dir) = left.pop_front() else { break };
            if visible(self.list(fs, &dir, &mut left).await)? != Some(true) {
                self.unlisted.insert(dir);
            }
        }
        self.is_partial = !left.is_empty() || !self.unlisted.is_empty();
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

async fn admitting(fs: &Fs) -> Result<Vec<String>> {
    let mut strict = fs.client().strict_policies().await?;
    if !strict.is_empty() {
        let known = governance(fs).await?;
        if let Some(user) = &known.caller {
            strict.retain(|policy| known.rules.decide_inherited(policy, user, now_s()).allows());
        }
    }
    Ok(strict)
}
