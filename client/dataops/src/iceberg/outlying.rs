//! *Outlying* tables: those that have a name below some directory, and their files outside it, since they were renamed
//! from another namespace. What is done to a namespace's tree does not reach them by itself.

use weft_client::fs::Fs;
use weft_core::access::guard::tables::TableSearch;

use super::files::Files;
use super::names::follow;
use super::namespaces::{Entry, NAMES_DIR, entry_of};
use super::view::volume_root;
use crate::error::{At, Error, Result, optional, visible};
use crate::path::{canonicalize, is_within, join, split};
use crate::release::Source;

/// Its paths are those of the cluster.
pub(crate) struct Outlying {
    /// `NAMESPACE/NAME`.
    pub(crate) name: String,
    pub(crate) directory: String,
}

/// The outlying tables of a directory. Only a governor finds those in namespaces that it may not read.
pub(crate) async fn find(fs: &Fs, path: &str) -> Result<Vec<Outlying>> {
    let is_namespace = match fs.symlink_metadata(join(path, NAMES_DIR)).await.map_err(Error::from) {
        Err(error) if error.is_denied() => visible(canonicalize(fs, path).await)?.is_some(),
        found => visible(found)?.is_some(),
    };
    if !is_namespace {
        return Ok(Vec::new());
    }

    let top = canonicalize(fs, path).await?;
    let root = volume_root(fs, &top).await?;
    let volume = fs.locate(&top).await?.volume;
    let search = TableSearch::new(None, &top[root.len()..]);
    let found = Box::pin(fs.client().tables(fs.cred(), volume.info(), search)).await.at(path)?;

    let current = found.into_iter().filter(|table| table.is_current);
    let all = current
        .map(|table| Outlying { name: [root, &table.name].concat(), directory: [root, &table.directory].concat() });
    Ok(all.filter(|table| !is_within(&table.directory, &top)).collect())
}

/// The namespace of the table in a directory, unless the directory is in that.
pub(crate) async fn namespace_of(fs: &Fs, dir: &str) -> Result<Option<String>> {
    let pointer = visible(Files::new(fs, Source::Cluster(dir.into())).pointer().await)?.flatten();
    let namespace = pointer.and_then(|pointer| follow(dir, &pointer.name?.namespace));
    Ok(namespace.filter(|namespace| !is_within(dir, namespace)))
}

/// The directory that the file at `path` leads to, if it is an entry that leads out of its namespace.
pub(crate) async fn target(fs: &Fs, path: &str) -> Result<Option<String>> {
    let Some((namespace, _)) = entry_of(path) else { return Ok(None) };
    let read = Files::new(fs, Source::Cluster(split(path).0.into()));
    let Some(entry) = optional(read.decode(split(path).1, |bytes| Entry::decode(&bytes)).await)? else {
        return Ok(None);
    };
    Ok(entry.directory.starts_with("../").then(|| join(namespace, entry.directory)))
}
