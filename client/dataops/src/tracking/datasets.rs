//! The datasets that a run has read, and the releases that they come from.

use serde::{Deserialize, Serialize};
use weft_client::Flags;

use super::names::check_length;
use super::{Pairs, Roots, Tracking, dataset_source, footprint};
use crate::error::{Error, Result, visible};
use crate::path::join;
use crate::release::{Ledger, Ref, ReleaseId};

const CONTEXT_TAG: &str = "mlflow.data.context";
const MAX_PER_CALL: usize = 1000;
/// The deepest mount point that is looked past.
const MAX_MOUNT_DEPTH: usize = 8;

/// Data that a run has read, as MLflow's client describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Dataset {
    /// Its name.
    pub name: String,
    /// The client's hash of it.
    pub digest: String,
    /// Such as `local`, `s3` or `hugging_face`.
    pub source_type: String,
    /// JSON that says where it is.
    pub source: String,
    /// JSON with its columns.
    pub schema: Option<String>,
    /// JSON with its statistics.
    pub profile: Option<String>,
    /// Tags on its use in this run.
    pub tags: Pairs,
    /// The version that its source named when it was logged.
    pub release: Option<ReleaseId>,
}

impl Dataset {
    /// What the run used it for, such as `train`.
    pub fn context(&self) -> Option<&str> {
        self.tags.get(CONTEXT_TAG).map(String::as_str)
    }

    /// A URI for the lineage, without a password or a query, which may hold a signature.
    pub fn uri(&self) -> String {
        let location = self.location().unwrap_or_default();
        if location.starts_with('/') {
            return format!("file://{location}");
        }
        match location.split(['?', '#']).next().unwrap_or_default().split_once("://") {
            Some((scheme, rest)) if scheme.len() > 1 && scheme != "weft" && scheme.chars().all(is_of_scheme) => {
                let start = rest.split('/').next().and_then(|authority| authority.rfind('@')).map_or(0, |at| at + 1);
                format!("{scheme}://{}", &rest[start..])
            }
            _ => format!("mlflow-dataset:{}@{}", self.name, self.digest),
        }
    }

    pub(super) fn field(&self, name: &str) -> Option<&str> {
        match name {
            "name" => Some(&self.name),
            "digest" => Some(&self.digest),
            "path" => self.release.as_ref().map(|release| release.path.as_str()),
            _ => self.context(),
        }
    }

    pub(super) fn footprint(&self) -> usize {
        let texts = self.schema.iter().chain(&self.profile).chain([&self.name, &self.source]);
        1024 + texts.map(String::len).sum::<usize>() + footprint(&self.tags)
    }

    pub(super) fn check_all(all: &[Dataset]) -> Result<()> {
        if all.len() > MAX_PER_CALL {
            return Err(Error::Invalid(format!("one call logs at most {MAX_PER_CALL} datasets")));
        }

        for dataset in all {
            if dataset.name.is_empty() || dataset.digest.is_empty() {
                return Err(Error::Invalid("a dataset needs a name and a digest".into()));
            }
            check_length("the name of a dataset", &dataset.name, 500)?;
            check_length("the digest of a dataset", &dataset.digest, 36)?;
            check_length("the source of a dataset", &dataset.source, 65_535)?;
        }
        Ok(())
    }

    pub(crate) fn locations(&self) -> Vec<String> {
        dataset_source::locations(&self.source_type, &self.source)
    }

    /// Whether it may have been read from anywhere.
    pub(crate) fn is_opaque(&self) -> bool {
        self.release.is_none() && dataset_source::is_opaque(&self.source)
    }

    fn location(&self) -> Option<String> {
        self.locations().into_iter().next()
    }
}

fn is_of_scheme(letter: char) -> bool {
    letter.is_ascii_alphabetic() || letter == '3' || letter == '+'
}

/// The paths in the cluster that a location may stand for, most likely first.
pub(super) fn candidates(location: &str, roots: &Roots) -> Vec<String> {
    if let Some(rest) = location.strip_prefix("hf://") {
        let (root, rest) = match rest.strip_prefix("datasets/") {
            Some(rest) => (&roots.datasets, rest),
            None => (&roots.models, rest.strip_prefix("models/").unwrap_or(rest)),
        };
        let (rest, depth) = rest.strip_prefix("_/").map_or((rest, 2), |rest| (rest, 1));

        // The revision follows the repository, also before a file's path.
        let path = match rest.split_once('@') {
            Some((repository, rest)) => {
                format!("{repository}@{}", hub_revision(rest.split('/').next().unwrap_or(rest)))
            }
            None => rest.split('/').take(depth).collect::<Vec<_>>().join("/"),
        };
        return vec![join(root, path)];
    }

    let rest = ["weft://", "weft:", "file://", "s3:/", "s3a:/"].iter().find_map(|scheme| location.strip_prefix(scheme));
    let path = rest.unwrap_or(location);
    // A path on a mount begins with the mount point.
    let starts = path.match_indices('/').take(MAX_MOUNT_DEPTH).map(|(at, _)| at);
    if path.contains("://") { Vec::new() } else { starts.map(|at| path[at..].into()).collect() }
}

fn hub_revision(revision: &str) -> String {
    match revision {
        "main" => "latest".into(),
        _ => crate::release::version_of_commit(revision).map_or(revision.into(), |version| version.to_string()),
    }
}

impl Tracking {
    /// The version that holds a dataset now, if it is in one that this user may read.
    pub(super) async fn release_of(&self, dataset: &Dataset) -> Result<Option<ReleaseId>> {
        let by_name = dataset.name.starts_with('/').then(|| dataset.name.clone());
        let by_source = dataset.location().map(|location| candidates(&location, &self.roots));

        for path in by_source.into_iter().flatten().chain(by_name) {
            if let Some(release) = visible(Box::pin(self.release_at(&path)).await)?.flatten() {
                return Ok(Some(release));
            }
        }
        Ok(None)
    }

    /// The version that a path leads into, or that `PATH@REF` or `PATH` names.
    async fn release_at(&self, path: &str) -> Result<Option<ReleaseId>> {
        let mut dir = String::new();
        let mut parts = path.split('/').filter(|part| !part.is_empty());
        while let Some(part) = parts.next() {
            let (name, suffix) = match part.split_once('@') {
                Some(split) if !self.fs.try_exists(join(&dir, part)).await? => split,
                _ => (part, ""),
            };
            dir = join(&dir, name);
            if !self.fs.metadata(&dir).await?.flags().has(Flags::LEDGER) {
                continue;
            }

            let at =
                if suffix.is_empty() { parts.next().map_or(Ok(Ref::latest()), str::parse) } else { suffix.parse() };
            let ledger = Ledger::open(&self.fs, &dir).await?;
            let version = ledger.resolve_revision(&at?).await?;
            let release = ledger.read_release(version, Vec::new()).await?;
            let inside = join(&release.directory(), parts.collect::<Vec<_>>().join("/"));
            return Ok(self.fs.try_exists(inside).await?.then(|| release.id()));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dataset(source_type: &str, source: &str) -> Dataset {
        let source_type = source_type.into();
        Dataset { name: "n".into(), digest: "d".into(), source_type, source: source.into(), ..Dataset::default() }
    }

    #[test]
    fn sources_lead_to_paths_in_the_cluster() {
        for (source_type, source, expected) in [
            ("local", r#"{"uri": "/datasets/sales@3"}"#, "/datasets/sales@3"),
            ("local", r#"{"uri": "file:///mnt/weft/lab/wine/2/a.csv"}"#, "/lab/wine/2/a.csv"),
            ("s3", r#"{"uri": "s3://lab/wine/@latest/a.csv"}"#, "/lab/wine/@latest/a.csv"),
            ("hugging_face", r#"{"path": "team/d", "revision": null}"#, "/datasets/team/d@latest"),
            ("http", r#"{"url": "hf://datasets/team/d@7/a.csv"}"#, "/datasets/team/d@7"),
            ("http", r#"{"url": "hf://_/m@main/weights"}"#, "/models/m@latest"),
        ] {
            let found = candidates(&dataset(source_type, source).location().unwrap(), &Roots::default());
            assert!(found.contains(&expected.into()), "{source}: {found:?}");
        }
    }

    #[test]
    fn the_uri_of_outside_data_has_no_secret() {
        assert_eq!(dataset("http", r#"{"url": "https://u:p@h/a@b.csv?sig=1"}"#).uri(), "https://h/a@b.csv");
        assert_eq!(dataset("code", r#"{"tags": {}}"#).uri(), "mlflow-dataset:n@d");
    }
}
