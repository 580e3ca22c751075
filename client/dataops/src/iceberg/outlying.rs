//! *Outlying* tables: those that have a name below some directory, and their files outside it, since they were renamed
//! from another namespace. What is done to a namespace's tree does not reach them by itself.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use weft_client::Kind;
use weft_client::fs::Fs;

use super::files::Files;
use super::names::{follow, unescape};
use super::namespaces::{ENTRY_SUFFIX, Entry, NAMES_DIR, entry_of};
use crate::dir::Dir;
use crate::error::{Result, optional, visible};
use crate::path::{canonicalize, is_within, join, split};
use crate::release::Source;

const CONCURRENCY: usize = 32;

/// The directories of tables, by the path of their names. An entry may have outlived its table.
pub(super) type Places = BTreeMap<String, String>;

/// The outlying tables of a directory: the path of each name, and that of its directory.
pub(crate) async fn find(fs: &Fs, path: &str) -> Result<Places> {
    if !is_namespace(fs, path).await? {
        return Ok(Places::new());
    }

    let top = Dir::open(fs, &canonicalize(fs, path).await?).await?;
    let mut outlying = Places::new();
    for (name, dir) in places(&top).await? {
        if !is_within(&dir, &top.path) && may_have_name(fs, &dir, &name).await? {
            outlying.insert(name, dir);
        }
    }
    Ok(outlying)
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

/// A dropped namespace counts too.
pub(super) async fn is_namespace(fs: &Fs, dir: &str) -> Result<bool> {
    match fs.symlink_metadata(join(dir, NAMES_DIR)).await.map_err(crate::Error::from) {
        Err(error) if error.is_absent() => Ok(false),
        found => Ok(found?.kind == Kind::Directory),
    }
}

/// Those of a namespace, and of the namespaces in it. One of these that is closed to the caller is left out.
pub(super) async fn places(top: &Dir) -> Result<Places> {
    let mut all = places_in(top).await?.unwrap_or_default();
    let mut left = vec![top.clone()];
    while let Some(dir) = left.pop() {
        let look = |(name, attr): (String, _)| {
            let below = dir.listed(&name, attr);
            async move { Ok::<_, crate::Error>(visible(places_in(&below).await)?.flatten().map(|found| (found, below))) }
        };
        let mut looks = stream::iter(dir.subdirectories().await?).map(look).buffered(CONCURRENCY);
        let mut namespaces = Vec::new();
        while let Some(looked) = looks.try_next().await? {
            let Some((found, below)) = looked else { continue };
            all.extend(found);
            namespaces.push(below);
        }
        left.extend(namespaces);
    }
    Ok(all)
}

/// `None` if it is no namespace.
async fn places_in(namespace: &Dir) -> Result<Option<Places>> {
    let Some(entries) = namespace.subdirectory(NAMES_DIR).await? else { return Ok(None) };
    let entries = &entries.unreported();

    let read = |(file, attr): (String, _)| async move {
        let Some(name) = file.strip_suffix(ENTRY_SUFFIX) else { return Ok(None) };
        let entry: Option<Entry> = entries.read_found(&file, Some(attr)).await?;
        let dir = entry.and_then(|entry| follow(&namespace.path, &entry.directory));
        Ok::<_, crate::Error>(dir.map(|dir| (join(&namespace.path, name), dir)))
    };
    let found = stream::iter(entries.entries_of_kind(Kind::File).await?).map(read).buffered(CONCURRENCY);
    Ok(Some(found.try_collect::<Vec<_>>().await?.into_iter().flatten().collect()))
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
    Ok(outlying.into_iter().map(warn).collect())
}
