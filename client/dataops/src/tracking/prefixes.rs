//! Finds the open directories that a URL may begin with, by a bounded breadth-first search of the guarded volumes. Such
//! a directory may have inheriting runs below it, and the servers match only governed data.

use std::collections::{BTreeSet, VecDeque};

use futures::TryStreamExt;
use weft_client::fs::Fs;
use weft_client::{Flags, Kind};

use super::experiment::{BY_NAME, MODELS, RUNS};
use super::suffixes::{fixed_names, is_id};
use crate::error::{Error, Result, visible};
use crate::governance::name_index::NameIndex;
use crate::path::{join, split};

const MAX_DIRECTORIES: usize = 256;
/// In all directories together.
const MAX_ENTRIES: usize = 32_768;

#[derive(Default)]
pub(super) struct Prefixes {
    /// Some directories are hidden, or beyond the bounds.
    pub(super) is_partial: bool,
    dirs: BTreeSet<String>,
    /// Their layout is known, so they are not listed.
    experiments: Vec<String>,
    left: VecDeque<String>,
    entry_count: usize,
}

impl Prefixes {
    pub(super) async fn load(fs: &Fs, index: &NameIndex) -> Result<Prefixes> {
        let mut found = Prefixes { is_partial: !index.hidden_volumes.is_empty(), ..Prefixes::default() };
        found.left.extend(index.guarded_roots.iter().cloned());

        for _ in 0..MAX_DIRECTORIES {
            let Some(dir) = found.left.pop_front() else { break };
            if !index.attachments.contains(&dir) && visible(found.list(fs, &dir).await)?.is_none() {
                // A user who may look up any name there may have read something below it.
                let lookup = fs.try_exists(join(&dir, BY_NAME)).await.map_err(Error::from);
                found.is_partial |= visible(lookup)?.is_some();
            }
        }

        found.is_partial |= !found.left.is_empty();
        Ok(found)
    }

    /// The directories in which a relative path may begin.
    pub(super) fn bases(&self, relative: &str) -> Vec<String> {
        let names = fixed_names(relative);
        let mut bases = Vec::new();
        for dir in &self.dirs {
            let (parent, name) = split(dir);
            if names.first() == Some(&name) {
                bases.push(parent.to_string());
            }
        }

        if names == [RUNS] || names == [MODELS] {
            bases.extend(self.experiments.iter().cloned());
        }
        bases
    }

    async fn list(&mut self, fs: &Fs, dir: &str) -> Result<()> {
        let has_experiments = fs.try_exists(join(dir, BY_NAME)).await?;
        let mut entries = fs.read_dir(dir).await?;
        while let Some(entry) = entries.try_next().await? {
            self.entry_count += 1;
            if self.entry_count > MAX_ENTRIES {
                self.is_partial = true;
                self.left.clear();
                break;
            }

            let path = entry.path().display().to_string();
            let name = split(&path).1;
            if entry.kind() != Kind::Directory || entry.is_junction() || is_id(name) {
                continue;
            }

            self.dirs.insert(path.clone());
            if has_experiments && name.parse::<u32>().is_ok() {
                self.experiments.push(path);
            } else if let Some(attr) = visible(entry.metadata().await.map_err(Error::from))?
                && attr.nlink != 2
                && !attr.flags().has(Flags::LEDGER)
            {
                self.left.push_back(path);
            }
        }
        Ok(())
    }
}
