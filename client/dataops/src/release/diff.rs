//! The differences between two versions.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::{Content, Details, Info, Input, Manifest, Reference, Releases};
use crate::error::Result;

/// What differs between two versions. Equal items are left out.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Diff {
    /// The first version, as `PATH@VERSION`.
    pub from: String,
    /// The second version.
    pub to: String,
    /// Files, symlinks and directories.
    pub files: Vec<FileChange>,
    /// Parameters.
    pub params: Vec<ValueChange<String>>,
    /// Metrics, with those of annotations.
    pub metrics: Vec<ValueChange<f64>>,
    /// The git commit, the environment, and each input by its path.
    pub provenance: Vec<ValueChange<String>>,
}

/// An entry that differs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FileChange {
    /// Relative to the version's directory.
    pub path: String,
    /// `added`, `removed` or `changed`.
    pub change: &'static str,
}

/// A named value that differs. `None` if a version lacks it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ValueChange<T> {
    /// Its name.
    pub name: String,
    /// In the first version.
    pub from: Option<T>,
    /// In the second version.
    pub to: Option<T>,
}

impl Releases {
    /// Compares two versions, which may be of different paths.
    pub async fn diff(&self, from: &Reference, to: &Reference) -> Result<Diff> {
        let from = self.details(from).await?;
        let to = self.details(to).await?;
        let mut diff = compare(self.annotated_manifest(&from).await?, self.annotated_manifest(&to).await?);

        diff.provenance.extend(changes(&further_provenance(&from), &further_provenance(&to)));
        Ok(Diff { from: from.release.to_string(), to: to.release.to_string(), ..diff })
    }

    async fn annotated_manifest(&self, details: &Details) -> Result<Manifest> {
        Ok(Manifest { info: details.annotated().info, files: self.files(&details.release).await? })
    }
}

fn further_provenance(Details { provenance, .. }: &Details) -> BTreeMap<String, String> {
    let uris = provenance.external_inputs.iter().map(|uri| (uri.clone(), "input".into()));
    uris.chain(provenance.python.clone().map(|version| ("python".into(), version))).collect()
}

fn compare(a: Manifest, b: Manifest) -> Diff {
    let params = changes(&a.info.params, &b.info.params);
    let metrics = changes(&a.info.metrics, &b.info.metrics);
    let provenance = changes(&provenance(&a.info), &provenance(&b.info));

    let [a, b]: [BTreeMap<String, Content>; 2] =
        [a, b].map(|manifest| manifest.files.into_iter().map(|entry| (entry.path, entry.content)).collect());
    let files = changes(&a, &b).into_iter().map(|ValueChange { name, from, to }| {
        let change = match (from, to) {
            (None, _) => "added",
            (_, None) => "removed",
            _ => "changed",
        };
        FileChange { path: name, change }
    });

    Diff { from: String::new(), to: String::new(), files: files.collect(), params, metrics, provenance }
}

fn changes<T: Clone + PartialEq>(a: &BTreeMap<String, T>, b: &BTreeMap<String, T>) -> Vec<ValueChange<T>> {
    let names: BTreeSet<&String> = a.keys().chain(b.keys()).filter(|name| a.get(*name) != b.get(*name)).collect();
    let change =
        |name: &String| ValueChange { name: name.clone(), from: a.get(name).cloned(), to: b.get(name).cloned() };
    names.into_iter().map(change).collect()
}

fn provenance(info: &Info) -> BTreeMap<String, String> {
    let inputs = info.inputs.iter().map(|input| match input {
        Input::Release(id) => (id.path.clone(), id.version.to_string()),
        Input::Snapshot { path, snapshot, .. } => (path.clone(), snapshot.clone()),
    });
    let git = info.git.iter().map(|git| ("git".to_string(), git.commit.clone()));
    inputs.chain(git).chain(info.environment.iter().map(|env| ("environment".to_string(), env.to_string()))).collect()
}

#[cfg(test)]
mod tests {
    use super::super::manifest::tests::{file, manifest};
    use super::*;

    #[test]
    fn only_differences_are_listed() {
        let a = manifest(vec![file("gone", "0"), file("other", "0"), file("same", "0")]);
        let mut b = manifest(vec![file("new", "0"), file("other", "1"), file("same", "0")]);
        b.info.metrics.insert("recall".into(), 0.5);
        let diff = compare(a, b);
        let files: Vec<_> = diff.files.iter().map(|file| (file.path.as_str(), file.change)).collect();
        assert_eq!(files, [("gone", "removed"), ("new", "added"), ("other", "changed")]);
        assert_eq!(diff.metrics, [ValueChange { name: "recall".into(), from: None, to: Some(0.5) }]);
        assert!(diff.params.is_empty() && diff.provenance.is_empty());
    }
}
