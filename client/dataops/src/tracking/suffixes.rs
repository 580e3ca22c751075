//! Longest-suffix matching, for an input whose beginning only its user knows: a mount point, or a gateway's directory.
//!
//! A match with strictly governed data counts as that data, although it may be a namesake. All matches of a URI count,
//! and the longest ones of a local path. A shorter one is a warning, since it is likely by chance.

use std::sync::Arc;

use weft_client::Flags;

use super::locations::{Reached, paths_of, url_path};
use super::{ModelId, Roots, RunId, Tracking, deep_matches};
use crate::error::{Error, Result, visible};
use crate::governance::inputs::Origins;
use crate::governance::name_index::NameIndex;
use crate::path::{components, join};

/// The ids of other MLflow servers are random, and so hardly ever begin with the number of an experiment below this.
const MAX_LIKELY_EXPERIMENT: u32 = 1 << 16;
const MAX_SUFFIXES: usize = 32;

/// What a location names under the known roots.
pub(crate) struct Match {
    pub(super) path: String,
    /// How many components of the location it took.
    pub(super) length: usize,
}

impl Tracking {
    /// Adds the strictly governed data that a location may stand for, besides what it has been `resolved` to.
    pub(super) async fn add_by_suffix(
        &self,
        origins: &mut Origins,
        location: &str,
        resolved: Option<Match>,
    ) -> Result<()> {
        // A run or logged model has no namesake.
        if resolved.as_ref().is_some_and(|known| known.path.split('/').any(is_id)) {
            return Ok(());
        }

        let suffixes = suffixes(location);
        let Some(longest) = suffixes.first() else { return Ok(()) };
        let index = match origins.names.clone() {
            Some(index) => index,
            None => Arc::new(NameIndex::load(&self.fs).await?),
        };
        origins.names = Some(index.clone());
        if origins.passes_on_all(&index.policies) {
            return Ok(());
        }

        let is_local = local_path(location).is_some();
        let whole = components(longest).count();
        let mut best = resolved.as_ref().map_or(0, |known| known.length);
        let is_exact = is_local && best >= whole;

        let mut found = Vec::new();
        for path in Box::pin(self.match_ids(location)).await? {
            found.push(Match { path, length: whole });
        }
        for suffix in &suffixes {
            for path in Box::pin(self.match_suffix(&index, suffix)).await? {
                found.push(Match { path, length: components(suffix).count() });
            }
        }
        if let Some(known) = &resolved {
            // A stage matches all versions, and has been resolved to one.
            let inside = join(&known.path, "");
            found.retain(|each| !inside.starts_with(&join(&each.path, "")));
        }

        let mut doubt = None;
        for Match { path, length } in found {
            let mut own = Origins::default();
            visible(own.add_tree(&self.fs, &path, &path).await)?;
            let inherited = own.policies.inherited();
            // The user cannot have read a namesake that a policy closes.
            if !inherited.iter().all(|each| index.policies.contains(&each.policy)) {
                continue;
            }

            best = best.max(length);
            let counts = !is_exact && (!is_local || length == best);
            let new = inherited.iter().find(|each| !origins.policies.passes_on(&each.policy));
            match new {
                Some(_) if counts => origins.add_tree(&self.fs, &path, &path).await?,
                Some(new) => {
                    doubt = Some(format!("may also be {path}, and does not pass on its policy {}", new.policy))
                }
                None if counts => origins.add_doubts_of(own),
                None => {}
            }
        }

        if !is_exact && !origins.passes_on_all(&index.policies) {
            let deep = deep_matches::add(&self.fs, origins, &index, location, longest, best);
            let is_found = Box::pin(deep).await? || best > 0;

            // A URL has its whole name, so without a match it is outside the cluster, or ends at a hidden junction.
            if !is_found && (!is_url(location) || !index.hidden_volumes.is_empty()) {
                doubt = Some("was not found in the cluster, and passes on no policy".to_string());
            }
        }
        if let Some(doubt) = doubt {
            origins
                .add_doubt(format!("the input {longest} {doubt}: if it is there, name it by its path in the cluster"));
        }
        Ok(())
    }

    /// The runs and logged models whose ids are in a location. Refuses the URI of one under other roots.
    async fn match_ids(&self, location: &str) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for part in location.split('/') {
            let (experiment, path) = match (part.parse::<RunId>(), part.parse::<ModelId>()) {
                (Ok(id), _) => (id.experiment(), self.run_path(id)),
                (_, Ok(id)) => (id.experiment(), self.logged_model_path(id)),
                _ => continue,
            };

            let is_uri = matches!(location.split_once(':'), Some(("runs" | "models" | "mlflow-artifacts", _)));
            match visible(self.fs.try_exists(&path).await.map_err(Error::from))? {
                Some(true) => found.push(path),
                Some(false) if is_uri && experiment.0 < MAX_LIKELY_EXPERIMENT => {
                    return Err(Error::Invalid(format!(
                        "the input {location} is not in {}, so its strict policies are unknown: name its directory",
                        self.roots.experiments
                    )));
                }
                _ => {}
            }
        }
        Ok(found)
    }

    async fn match_suffix(&self, index: &NameIndex, suffix: &str) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for base in index.bases(suffix) {
            // In a release, one name such as `1` or `train.csv` is too common for a warning. The servers match it.
            if !suffix.contains('/') {
                let dir = visible(self.fs.metadata(join(&base, "")).await.map_err(Error::from))?;
                if dir.is_some_and(|dir| dir.flags().has(Flags::LEDGER) || dir.flags().has(Flags::SEALED)) {
                    continue;
                }
            }
            if let Reached::Whole(path) = self.reach(&join(&base, suffix)).await? {
                found.push(path);
            }
        }
        Ok(found)
    }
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
    if let Some(path) = local_path(location) {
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
