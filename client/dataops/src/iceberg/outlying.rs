//! *Outlying* tables: those that have a name below some directory, and their files outside it, since they were renamed
//! from another namespace. What is done to a namespace's tree does not reach them by itself.

use weft_client::fs::Fs;

use super::files::Files;
use super::names::{follow, unescape};
use super::namespaces::{Entry, entry_of};
use super::places::{Places, is_namespace};
use crate::error::{Result, optional, visible};
use crate::path::{canonicalize, is_within, join, split};
use crate::release::Source;

/// The outlying tables of a directory.
pub(crate) async fn find(fs: &Fs, path: &str) -> Result<Places> {
    if visible(is_namespace(fs, path).await)? != Some(true) {
        return Ok(Places::default());
    }

    let top = canonicalize(fs, path).await?;
    let mut places = Box::pin(Places::below(fs, &top)).await?;
    for (name, dir) in std::mem::take(&mut places.by_name) {
        if is_within(&name, &top) && !is_within(&dir, &top) && may_have_name(fs, &dir, &name).await? {
            places.by_name.insert(name, dir);
        }
    }
    Ok(places)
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

/// Whether the table in a directory has this name, or the caller cannot rule that out.
pub(super) async fn may_have_name(fs: &Fs, dir: &str, name: &str) -> Result<bool> {
    let Some(pointer) = visible(Files::new(fs, Source::Cluster(dir.into())).pointer().await)? else { return Ok(true) };
    let (namespace, escaped) = split(name);
    Ok(pointer.and_then(|pointer| pointer.name).is_some_and(|own| {
        follow(dir, &own.namespace).as_deref() == Some(namespace) && unescape(escaped) == Some(own.table)
    }))
}

/// For a change of a tree's permissions: a warning for each outlying table.
pub(crate) async fn warnings(fs: &Fs, path: &str) -> Result<Vec<String>> {
    let outlying = visible(Box::pin(find(fs, path)).await)?.unwrap_or_default();
    let warn = |(name, dir)| format!("the table {name} has its files in {dir}: repeat this for {dir}/.");
    Ok(outlying.by_name.into_iter().map(warn).collect())
}
