//! Sources, inputs and patterns name an Iceberg table as `NAMESPACE/NAME`, wherever its directory is.

use std::collections::{BTreeSet, HashMap};

use weft_client::fs::Fs;

use super::directories_above;
use crate::error::Result;
use crate::iceberg::files::Files;
use crate::iceberg::names::{escape, follow, unescape};
use crate::iceberg::namespaces::entry_of;
use crate::iceberg::paths::{Meaning, NamePath};
use crate::iceberg::pointer::{Name, POINTER};
use crate::path::{components, join, normalize, split};
use crate::release::Source;

/// The directory that a source means, with a note if that may surprise.
pub(in crate::release) async fn source(fs: &Fs, given: &Source) -> Result<(Source, Option<String>)> {
    let itself = match given {
        Source::Cluster(path) if split(path).1 == "." => Source::Cluster(normalize(path)?),
        _ => given.clone(),
    };
    let Some(name) = Box::pin(NamePath::of(fs, given)).await? else { return Ok((itself, None)) };

    let shown = given.shown("");
    Ok(match Box::pin(name.meaning(fs)).await? {
        Meaning::Itself => (itself, None),
        Meaning::Renamed(table) => (itself, Some(format!("{shown} is the directory of the table {table}"))),
        Meaning::Elsewhere(dir) => {
            let note = format!("the table {shown} is in {}", dir.shown(""));
            (dir, Some(note))
        }
    })
}

/// The directory of the table that an input names, if that is another one. Its path is on a mount or in the cluster.
pub(in crate::release) async fn input(fs: &Fs, given: &str) -> Result<Option<String>> {
    let mut name = Box::pin(NamePath::of(fs, &Source::Local(given.into()))).await?;
    let path = given.strip_prefix("weft:").unwrap_or(given);
    if name.is_none() && path.starts_with('/') {
        name = Box::pin(NamePath::of(fs, &Source::Cluster(path.into()))).await?;
    }

    let Some(name) = name else { return Ok(None) };
    match Box::pin(name.meaning(fs)).await? {
        Meaning::Elsewhere(dir) => Ok(Some(dir.shown(""))),
        Meaning::Itself | Meaning::Renamed(_) => Ok(None),
    }
}

/// `NAMESPACE/NAME`, for the path of a table's entry in its namespace.
pub(in crate::release) fn path_of_entry(entry: &str) -> Option<String> {
    let (namespace, escaped) = entry_of(entry)?;
    Some(join(namespace, unescape(escaped)?).trim_start_matches('/').into())
}

/// The paths that the directories of a tree's tables would have if they followed their names.
pub(in crate::release) struct NamedPaths(HashMap<String, BTreeSet<String>>);

impl NamedPaths {
    /// `paths` are those of all entries below `root`.
    pub(in crate::release) async fn read(fs: &Fs, root: &Source, paths: Vec<&str>) -> Result<NamedPaths> {
        let mut all = HashMap::new();
        for path in paths {
            let (dir, file) = split(path);
            if file != POINTER || dir.is_empty() {
                continue;
            }
            if let Some(name) = Files::new(fs, root.below(dir)).pointer().await?.and_then(|pointer| pointer.name) {
                all.insert(dir.into(), spellings(dir, &name));
            }
        }
        Ok(NamedPaths(all))
    }

    /// The other paths of an entry. Those of a table's own directory come with the directories on their way.
    pub(in crate::release) fn of(&self, path: &str) -> Vec<String> {
        let mut others = Vec::new();
        for dir in directories_above(path).chain([path]) {
            for named in self.0.get(dir).into_iter().flatten() {
                others.push(format!("{named}{}", &path[dir.len()..]));
                if dir == path {
                    others.extend(directories_above(named).map(String::from));
                }
            }
        }
        others
    }
}

/// A table's path by its name, with and without escapes. If its namespace is outside the tree, the name takes the place
/// of the directory's. Pure.
fn spellings(dir: &str, name: &Name) -> BTreeSet<String> {
    let namespace = follow(dir, &name.namespace).unwrap_or_else(|| split(dir).0.into());
    let levels: Vec<String> = components(&namespace).map(|level| unescape(level).unwrap_or(level.into())).collect();

    let mut all = BTreeSet::new();
    for namespace in [namespace.clone(), levels.join("/")] {
        for table in escape(&name.table).into_iter().chain([name.table.clone()]) {
            all.insert(join(&namespace, table).trim_start_matches('/').to_string());
        }
    }
    all.remove(dir);
    all
}
