//! Infers the origins that a product has not recorded: it is from Weft 0.2.1 or earlier, or its input was not found.

use std::cmp::Reverse;

use super::{Graph, Key, Node, Source, is_within, ledger_of};
use crate::error::{Error, Result};
use crate::governance::name_index::NameIndex;
use crate::path::{components, join};
use crate::tracking::{Candidate, Roots, is_url, local_path, possible_paths, suffixes};

const GLOB: [char; 4] = ['*', '?', '[', '{'];

impl Graph<'_> {
    /// The earlier versions whose files this one may have kept, if it can be a Hub commit.
    pub(super) fn possible_bases(&self, node: &Node) -> Vec<Source> {
        if !node.lacks_record() || !node.document.inputs.is_empty() {
            return Vec::new();
        }
        let mut earlier = self.get(Key::Ledger(ledger_of(&node.path)));
        earlier.retain(|at| self.nodes[*at].version() < node.version());
        earlier.sort_by_key(|at| Reverse(self.nodes[*at].version()));

        let mut left = node.document.fingerprints.clone();
        let mut found = Vec::new();
        for at in earlier {
            if let Some(left) = &mut left
                && let Some(theirs) = &self.nodes[at].document.fingerprints
            {
                if left.is_disjoint(theirs) {
                    continue;
                }
                left.retain(|file| !theirs.contains(file));
            }
            found.push(Source::Possible(at));
        }
        found
    }

    /// As when an input is logged: all matches of a URI count, and the longest ones of a local path.
    pub(super) async fn of_location(&self, location: &str) -> Result<Vec<Source>> {
        let is_local = local_path(location).is_some();
        let mut found = Vec::new();
        let mut best = 0;
        for Candidate { path, is_guess } in possible_paths(location, &Roots::default()) {
            match self.of_existing(&path, is_guess).await {
                Ok(Some(sources)) if is_local && !is_guess => return Ok(sources),
                Ok(Some(sources)) => {
                    found.extend(sources);
                    best = components(&path).count();
                    break;
                }
                Ok(None) if is_guess => {}
                Err(error) if !error.is_denied() => return Err(error),
                Ok(None) | Err(_) => found.extend(self.of_path(&path).await),
            }
        }

        for suffix in suffixes(location) {
            let length = components(&suffix).count();
            if is_local && length < best {
                break;
            }
            let matches = self.of_suffix(&suffix).await?;
            if !matches.is_empty() {
                best = length;
            }
            found.extend(matches);
        }

        // The mount or gateway may have been rooted inside a result. A URL's query may be a secret.
        if best == 0 && (is_local || is_url(location)) {
            found.push(Source::Uncertain(location.split_once('?').map_or(location, |(name, _)| name).into()));
        }
        Ok(found)
    }

    /// A location that led to open data may have meant governed data with the same suffix.
    pub(super) async fn of_namesakes(&self, node: &Node, location: &str) -> Result<Vec<Source>> {
        for suffix in suffixes(location) {
            let matches = self.of_suffix(&suffix).await?;
            if let Some(path) = matches.iter().find_map(|source| self.governed_namesake(node, source)) {
                // Neither a mount nor a bucket has `PATH@REF`.
                let is_reference = components(&suffix).any(|part| part.find('@').is_some_and(|at| at > 0));
                if !is_reference && (local_path(location).is_some() || is_url(location)) {
                    return Ok(vec![Source::Namesake(path)]);
                }
                return Ok(vec![Source::Uncertain(format!("perhaps {path}"))]);
            }
        }

        // A gateway has guessed the mount point, and the index lacks the files of results.
        for origin in node.origins() {
            let point =
                local_path(location).and_then(|path| path.trim_end_matches('/').strip_suffix(origin.path.as_str()));
            let is_guess = !origin.path.is_empty() && point.is_some();
            if is_guess && origin.versions.is_empty() && node.version().is_none() {
                return Ok(vec![Source::Uncertain(location.into())]);
            }
        }
        Ok(Vec::new())
    }

    fn governed_namesake(&self, node: &Node, source: &Source) -> Option<String> {
        let candidates = match source {
            Source::Governed(path) => return Some(path.clone()),
            Source::Possible(at) => vec![*at],
            Source::Tree(dir) => self.get(Key::Ledger(dir.clone())),
            _ => return None,
        };
        let mut versions = candidates.into_iter().map(|at| &self.nodes[at]);
        let version = versions.find(|each| self.governs(&each.path, &each.product.governing))?;

        // In the ledger that it led to, the version behind an alias or stage is known.
        let ledger = ledger_of(&version.path);
        let is_known = node.origins().any(|origin| is_within(&origin.path, &ledger));
        (!is_known).then(|| version.name())
    }

    async fn of_suffix(&self, suffix: &str) -> Result<Vec<Source>> {
        let bases = self.name_index().await?.bases(suffix);
        let mut found = Vec::new();
        for base in bases {
            // In a release, one name such as `1` or `train.csv` is too common to count.
            if !suffix.contains('/') && self.split_at_ledger(&base).is_some() {
                continue;
            }
            match self.of_existing(&join(&base, suffix), true).await {
                Err(error) if error.is_denied() => {}
                sources => found.extend(sources?.into_iter().flatten()),
            }
        }
        Ok(found)
    }

    async fn name_index(&self) -> Result<&NameIndex> {
        if let Some(index) = self.names.get() {
            return Ok(index);
        }

        let mut index = NameIndex::default();
        for key in self.index.keys() {
            if let Key::Ledger(path) = key {
                index.insert(path);
            }
        }
        Box::pin(index.add_trees(self.fs, self.attached.clone())).await?;
        Ok(self.names.get_or_init(|| index))
    }

    /// `None` if nothing is at the path.
    async fn of_existing(&self, given: &str, is_guess: bool) -> Result<Option<Vec<Source>>> {
        let mut path = before_glob(given);
        if path.is_empty() {
            return Ok(None);
        }

        if let Some((ledger, at)) = self.split_at_ledger(&path) {
            let is_alias = if at.is_empty() { !given.contains(GLOB) } else { at.starts_with('@') || !is_guess };
            match at.trim_start_matches('@').parse::<u64>() {
                Ok(version) if !is_guess && self.get(Key::Path(join(&ledger, version))).is_empty() => {
                    return Ok(Some(self.of_unknown_version(ledger, given, is_guess).await));
                }
                Ok(version) if at.starts_with('@') => path = join(&ledger, version),
                Err(_) if is_alias => return Ok(Some(self.of_unknown_version(ledger, given, is_guess).await)),
                _ => {}
            }
        }

        match self.fs.try_exists(&path).await.map_err(Error::from) {
            Ok(true) => {}
            Err(error) if !error.is_bad_path() => return Err(error),
            Ok(false) | Err(_) => return Ok(None),
        }
        let mut found = self.of_path(&path).await;
        found.push(self.of_tree(&path));
        Ok(Some(found))
    }

    /// An alias may have pointed to any version, also to one that is deleted.
    async fn of_unknown_version(&self, ledger: String, given: &str, is_guess: bool) -> Vec<Source> {
        let mut found = self.of_path(&ledger).await;
        if is_guess {
            found.extend(self.get(Key::Ledger(ledger)).into_iter().map(Source::Possible));
        } else {
            found.push(Source::Missing(given.into()));
        }
        found
    }

    /// The ledger that a path leads into, and what follows: `@REF`, a component, or nothing.
    fn split_at_ledger<'p>(&self, path: &'p str) -> Option<(String, &'p str)> {
        let mut dir = String::new();
        let mut parts = components(path);
        while let Some(part) = parts.next() {
            let (name, at) = part.split_at(part.find('@').unwrap_or(part.len()));
            let ledger = join(&dir, name);
            if self.index.contains_key(&Key::Ledger(ledger.clone())) {
                return Some((ledger, if at.is_empty() { parts.next().unwrap_or_default() } else { at }));
            }
            dir = join(&dir, part);
        }
        None
    }
}

/// Empty for the root.
fn before_glob(path: &str) -> String {
    let fixed = components(path).take_while(|part| !part.contains(GLOB));
    fixed.fold(String::new(), |dir, part| join(&dir, part))
}
