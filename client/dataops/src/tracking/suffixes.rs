//! Longest-suffix matching, for an input whose beginning only its user knows: a mount point, or a gateway's directory.
//!
//! A match with strictly governed data counts as that data, although it may be a namesake. All matches of a URI count,
//! and the longest ones of a local path. A shorter one is likely by chance, so the user is asked for the path in the cluster.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use weft_client::Flags;

use super::dataset_source::PERHAPS_LOCAL;
use super::imports::digits_of;
use super::locations::{Reached, paths_of, url_path};
use super::prefixes::Prefixes;
use super::removed::Remains;
use super::{ModelId, Roots, RunId, Tracking, deep_matches};
use crate::error::{Error, Result, visible};
use crate::governance::inputs::Origins;
use crate::governance::name_index::NameIndex;
use crate::path::{components, join};

/// The ids of other MLflow servers are random, and so hardly ever begin with the number of an experiment below this.
const MAX_LIKELY_EXPERIMENT: u32 = 1 << 16;
const MAX_SUFFIXES: usize = 32;
/// For all inputs of one call. The servers' scan follows the size of the volumes.
const MAX_SEARCH_TIME: Duration = Duration::from_secs(30);

/// What a location names under the known roots.
pub(crate) struct Match {
    pub(super) path: String,
    /// How many components of the location it took.
    pub(super) length: usize,
}

/// The state of the search for one input.
pub(super) struct Matching<'a> {
    pub(super) location: &'a str,
    /// The location as people know it, without secrets.
    pub(super) input: &'a str,
    /// The length of the longest match so far.
    pub(super) best: usize,
    /// It ends with the whole path of a published version, or of something in one.
    is_in_release: bool,
    pub(super) namesakes: Vec<Namesake>,
}

/// A governed match that does not count.
pub(super) struct Namesake {
    pub(super) name: String,
    pub(super) policy: String,
}

impl Tracking {
    /// Adds the strictly governed data that a location may stand for, besides what it has been `resolved` to.
    pub(super) async fn add_by_suffix(
        &self,
        origins: &mut Origins,
        location: &str,
        resolved: Option<Match>,
    ) -> Result<()> {
        let started = Instant::now();
        let left = MAX_SEARCH_TIME.saturating_sub(origins.search_time);
        let searched = timeout(left, Box::pin(self.search_suffixes(origins, location, resolved))).await;
        origins.search_time += started.elapsed();
        if let Ok(result) = searched {
            return result;
        }

        // The location itself may hold a secret.
        let input = suffixes(location).into_iter().next().unwrap_or_else(|| ".".into());
        origins.add_doubt(format!("the search for governed data named like {input} timed out"));
        origins.add_unsearched(&self.fs, &input).await
    }

    async fn search_suffixes(&self, origins: &mut Origins, location: &str, resolved: Option<Match>) -> Result<()> {
        // A run or logged model has no namesake.
        if resolved.as_ref().is_some_and(|known| known.path.split('/').any(is_id)) {
            return Ok(());
        }

        let suffixes = suffixes(location);
        let is_local = local_path(location).is_some();
        let input = match suffixes.first() {
            Some(longest) => longest.as_str(),
            // Such as `.`, which may be a mount point.
            None if is_local && !location.is_empty() => location,
            None => return Ok(()),
        };

        let index = match origins.names.clone() {
            Some(index) => index,
            None => Arc::new(NameIndex::load(&self.fs).await?),
        };
        origins.names = Some(index.clone());
        if origins.passes_on_all(&index.policies) {
            return Ok(());
        }

        let whole = components(input).count();
        let best = resolved.as_ref().map_or(0, |known| known.length);
        let is_in_release = is_local && self.is_in_release(input, resolved.as_ref()).await?;
        let mut matching = Matching { location, input, best, is_in_release, namesakes: Vec::new() };

        let prefixes =
            if is_url(location) { Box::pin(Prefixes::load(&self.fs, &index)).await? } else { Prefixes::default() };

        let mut found = Vec::new();
        for path in Box::pin(self.match_ids(origins, location)).await? {
            found.push(Match { path, length: whole });
        }
        let mut remains = Vec::new();
        for suffix in &suffixes {
            for (base, reached) in Box::pin(self.match_suffix(&index, &prefixes, suffix)).await? {
                match reached {
                    Reached::Whole(path) => found.push(Match { path, length: components(suffix).count() }),
                    Reached::Part(dir) => {
                        let existing = components(&dir).skip(components(&base).count()).count();
                        remains.push(Remains { dir, existing, suffix });
                    }
                }
            }
        }
        if let Some(known) = &resolved {
            // A stage matches all versions, and has been resolved to one.
            let inside = join(&known.path, "");
            found.retain(|each| !inside.starts_with(&join(&each.path, "")));
        }

        for Match { path, length } in found {
            let mut own = Origins::default();
            visible(own.add_tree(&self.fs, &path, &path).await)?;
            let inherited = own.policies.inherited();
            // The user cannot have read a namesake that a policy closes.
            if !inherited.iter().all(|each| index.policies.contains(&each.policy)) {
                continue;
            }

            matching.best = matching.best.max(length);
            if is_local && length < matching.best {
                for each in inherited {
                    matching.namesakes.push(Namesake { name: path.clone(), policy: each.policy });
                }
            } else if inherited.iter().all(|each| origins.policies.passes_on(&each.policy)) {
                origins.add_doubts_of(own);
            } else {
                origins.add_tree(&self.fs, &path, &path).await?;
            }
        }

        if !origins.passes_on_all(&index.policies) {
            Box::pin(deep_matches::add(&self.fs, origins, &index, &mut matching)).await?;
        }
        Box::pin(self.add_remains(origins, &index, &matching, remains)).await?;
        if origins.passes_on_all(&index.policies) {
            return Ok(());
        }
        matching.report(origins, prefixes.is_partial)
    }

    /// A mount point may have any single name, or be named like a release's path without a version.
    async fn is_in_release(&self, input: &str, resolved: Option<&Match>) -> Result<bool> {
        let Some(known) = resolved.filter(|known| known.length > 1) else { return Ok(false) };
        let has_reference = input.rsplit('/').take(known.length).any(|name| name.contains('@'));
        if !has_reference && known.length < components(&known.path).count() {
            return Ok(false);
        }

        let attr = visible(self.fs.metadata(&known.path).await.map_err(Error::from))?;
        Ok(attr.is_some_and(|attr| attr.flags().has(Flags::SEALED)))
    }

    /// The runs and logged models whose ids are in a location. A publication refuses a missing one with a low number.
    async fn match_ids(&self, origins: &mut Origins, location: &str) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for part in location.split('/') {
            let Some(given) = digits_of(part) else { continue };
            let id = self.stored_id(given).await?;
            let path = if part.starts_with("m-") { self.logged_model_path(ModelId(id)) } else { self.run_path(id) };

            let is_uri = matches!(location.split_once(':'), Some(("runs" | "models" | "mlflow-artifacts", _)));
            match visible(self.fs.try_exists(&path).await.map_err(Error::from))? {
                Some(true) => found.push(path),
                Some(false) if is_uri && origins.refuses_ambiguity && given.experiment().0 < MAX_LIKELY_EXPERIMENT => {
                    return Err(Error::Invalid(format!(
                        "the input {location} is not in {}, so its strict policies are unknown: name its directory",
                        self.roots.experiments
                    )));
                }
                Some(false) if is_uri || self.has_experiment(location, id).await? => {
                    origins.add_removed(&self.fs, &path).await?;
                }
                _ => {}
            }
        }
        Ok(found)
    }

    /// Whether the experiment in an id is in the location or in the cluster. If not, the id is another server's.
    async fn has_experiment(&self, location: &str, id: RunId) -> Result<bool> {
        if location.split('/').any(|name| name.parse() == Ok(id.experiment().0)) {
            return Ok(true);
        }
        let exists = self.fs.try_exists(self.experiment_path(id.experiment())).await;
        Ok(visible(exists.map_err(Error::from))? == Some(true))
    }

    /// The directories in which a suffix may begin, and how far it leads in each.
    async fn match_suffix(
        &self,
        index: &NameIndex,
        prefixes: &Prefixes,
        suffix: &str,
    ) -> Result<Vec<(String, Reached)>> {
        let mut bases = index.bases(suffix);
        bases.extend(prefixes.bases(suffix));

        let mut found = Vec::new();
        for base in bases {
            // In a release, one name such as `1` or `train.csv` is too common for a warning. The servers match it.
            if !suffix.contains('/') {
                let dir = visible(self.fs.metadata(join(&base, "")).await.map_err(Error::from))?;
                if dir.is_some_and(|dir| dir.flags().has(Flags::LEDGER) || dir.flags().has(Flags::SEALED)) {
                    continue;
                }
            }
            let reached = self.reach(&join(&base, suffix)).await?;
            found.push((base, reached));
        }
        Ok(found)
    }
}

impl Matching<'_> {
    /// Refuses an input that may have a further strict policy, or warns where that is unlikely.
    fn report(&self, origins: &mut Origins, has_unseen_prefixes: bool) -> Result<()> {
        const REMEDY: &str = "name it by its path in the cluster (in MLflow, as PATH@VERSION or an S3 URI)";
        let input = self.input;

        let namesake = self.namesakes.iter().find(|each| !origins.policies.passes_on(&each.policy));
        if let Some(Namesake { name, policy }) = namesake {
            let why = format!("the input {input} may also be {name}, which is under policy {policy}: {REMEDY}");
            return origins.add_ambiguity(input, why);
        }

        if self.may_be_any_directory(has_unseen_prefixes) {
            return origins.add_ambiguity(input, format!(
                "the input {input} may be a mount point or directory with strictly governed data: {REMEDY}. If it is \
                 outside the cluster, name a file in it that has an extension, or leave it out"
            ));
        }

        // A URL has its whole name, so after a complete search it is outside the cluster.
        let is_outside = is_url(self.location) && !has_unseen_prefixes || self.location.starts_with(PERHAPS_LOCAL);
        if self.best == 0 && !is_outside {
            origins.add_doubt(format!(
                "the input {input} was not found in the cluster, and passes on no policy: if it is there, {REMEDY}"
            ));
        }
        Ok(())
    }

    fn is_directory(&self) -> bool {
        let names = fixed_names(self.input);
        let has_pattern = names.len() < components(self.input).count();
        has_pattern || self.location.ends_with('/') || names.last().is_none_or(|name| !is_file_or_version(name))
    }

    fn may_be_any_directory(&self, has_unseen_prefixes: bool) -> bool {
        if !self.is_directory() {
            return false;
        }

        if local_path(self.location).is_some() {
            // The name of a mount point says nothing about the directory that it shows.
            return !self.is_in_release;
        }
        has_unseen_prefixes && self.location.starts_with("s3") && self.best < components(self.input).count()
    }
}

fn is_file_or_version(name: &str) -> bool {
    let (stem, extension) = name.rsplit_once('.').unwrap_or(("", ""));
    name.contains('@') || (!stem.is_empty() && extension.contains(char::is_alphabetic))
}

/// The components of a path before its first pattern.
pub(super) fn fixed_names(path: &str) -> Vec<&str> {
    components(path).take_while(|part| !part.contains(['*', '?', '[', '{'])).collect()
}

/// Whether a location is an S3 or HTTP URL.
pub(crate) fn is_url(location: &str) -> bool {
    matches!(location.split_once(':'), Some(("s3" | "s3a" | "s3n" | "http" | "https", _)))
}

pub(super) fn is_id(part: &str) -> bool {
    part.parse::<RunId>().is_ok() || part.parse::<ModelId>().is_ok()
}

/// The relative paths that a location may stand for in some directory, longest first. Only a local path loses
/// components: a URL must match with its bucket or repository.
pub(crate) fn suffixes(location: &str) -> Vec<String> {
    let mut all = suffixes_of(location);
    let decoded = urlencoding::decode(location).unwrap_or(location.into());
    if decoded != location {
        all.extend(suffixes_of(&decoded));
    }

    all.retain(|suffix| !suffix.is_empty());
    all.sort_by_key(|suffix| std::cmp::Reverse(components(suffix).count()));
    all
}

fn suffixes_of(location: &str) -> Vec<String> {
    if let Some(path) = local_path(location).or(location.strip_prefix(PERHAPS_LOCAL)) {
        let mut parts: Vec<&str> = components(path).rev().take_while(|part| *part != "..").take(MAX_SUFFIXES).collect();
        parts.reverse();
        return (0..parts.len()).map(|from| parts[from..].join("/")).collect();
    }

    let (scheme, rest) = location.split_once(':').unwrap_or_default();
    let rest = rest.trim_matches('/');
    match (scheme, rest.rsplit_once('/')) {
        ("models", Some((name, "latest"))) => vec![name.into()],
        // A stage may stand for any version.
        ("models", Some((name, at))) if !at.contains('@') && at.parse::<u64>().is_err() => vec![join(name, "*")],
        ("models" | "runs" | "s3" | "s3a" | "s3n", _) => vec![rest.into()],
        ("mlflow-artifacts", _) => vec![rest.strip_prefix("models/").unwrap_or(rest).into()],
        ("hf" | "http" | "https", _) => {
            let roots = Roots { models: "/".into(), datasets: "/".into(), ..Roots::default() };
            let paths = paths_of(location, &roots).into_iter().map(|path| path.trim_matches('/').to_string());
            paths.filter(|path| url_path(location).is_none() || path.contains(['/', '@'])).collect()
        }
        _ => Vec::new(),
    }
}

pub(crate) fn local_path(location: &str) -> Option<&str> {
    match location.split_once(':') {
        Some(("file", path)) => Some(path),
        Some((scheme, _)) if !scheme.contains('/') => None,
        _ => Some(location),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_directory_is_ambiguous_and_a_prefix_needs_a_complete_search() {
        for (location, best, has_unseen_prefixes, expected) in [
            ("/mnt/data", 1, false, true),
            ("/mnt/data-1.2", 0, false, true),
            ("/mnt/data/*.csv", 2, false, true),
            ("/mnt/v/data", 2, false, true),
            ("/home/a.csv", 0, false, false),
            ("/data@1", 0, false, false),
            ("s3://lake/runs", 0, true, true),
            ("s3://lake/runs", 2, true, false),
            ("s3://lake/runs", 0, false, false),
            ("s3://lake/a.csv", 0, true, false),
        ] {
            let input = suffixes(location).remove(0);
            let matching = Matching { location, input: &input, best, is_in_release: false, namesakes: Vec::new() };
            assert_eq!(matching.may_be_any_directory(has_unseen_prefixes), expected, "{location}");
        }
    }

    #[test]
    fn only_a_local_path_loses_components() {
        assert_eq!(suffixes("file:///mnt/x/a.csv"), ["mnt/x/a.csv", "x/a.csv", "a.csv"]);
        assert_eq!(suffixes("../x/a.csv"), ["x/a.csv", "a.csv"]);
        assert_eq!(suffixes("s3://risk/a.csv"), ["risk/a.csv"]);
        assert_eq!(suffixes("https://risk.gateway:9000/a.csv?signature=1"), ["risk/a.csv"]);
        assert_eq!(suffixes("hf://datasets/team/d@main"), ["team/d@latest"]);
        assert_eq!(suffixes("models:/knn/Production"), ["knn/*"]);
        assert!(suffixes("doi:10.1000/182").is_empty());
    }
}
