//! Longest-suffix matching, for an input whose beginning only its user knows: a mount point, or a gateway's directory.
//!
//! A match with strictly governed data counts as that data, although it may be a namesake.

use std::sync::Arc;

use weft_client::Flags;

use super::locations::{Reached, paths_of, url_path};
use super::{ModelId, Roots, RunId, Tracking};
use crate::error::{Error, Result, visible};
use crate::governance::inputs::Origins;
use crate::governance::name_index::NameIndex;
use crate::path::{components, join};

/// The ids of other MLflow servers are random, and so hardly ever begin with the number of an experiment below this.
const MAX_LIKELY_EXPERIMENT: u32 = 1 << 16;
const MAX_SUFFIXES: usize = 32;

impl Tracking {
    /// Adds the strictly governed data that a location may stand for, if it leads nowhere under these roots.
    pub(super) async fn add_by_suffix(&self, origins: &mut Origins, location: &str) -> Result<()> {
        let suffixes = suffixes(location);
        let Some(longest) = suffixes.first() else { return Ok(()) };
        let index = match origins.names.clone() {
            Some(index) => index,
            None => Arc::new(NameIndex::load(&self.fs).await?),
        };
        origins.names = Some(index.clone());
        if index.policies.iter().all(|policy| origins.policies.passes_on(policy)) {
            return Ok(());
        }

        let mut found = Box::pin(self.match_ids(location)).await?;
        for suffix in &suffixes {
            if found.is_empty() {
                found = Box::pin(self.match_suffix(&index, suffix)).await?;
            }
        }
        if found.is_empty() && (index.is_partial || local_path(location).is_some()) {
            origins.doubt = Some(format!(
                "the input {longest} was not found in the cluster, and passes on no policy: if it is there, name it \
                 by its path in the cluster"
            ));
        }

        for path in found {
            // The user cannot have read a namesake that a policy closes.
            let mut own = Origins::default();
            visible(own.add_tree(&self.fs, &path, &path).await)?;
            let inherited = own.policies.inherited();
            if !inherited.is_empty() && inherited.iter().all(|each| index.policies.contains(&each.policy)) {
                origins.add_tree(&self.fs, &path, &path).await?;
            }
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
            // In a release, one name such as `1` or `train.csv` is too common to count.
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

/// The relative paths that a location may stand for in some directory, longest first. Only a local path loses
/// components: a URL must match with its bucket or repository.
pub(super) fn suffixes(location: &str) -> Vec<String> {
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

fn local_path(location: &str) -> Option<&str> {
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
