//! Finds where the tables of a namespace or a bucket have their files, also for a governor who may read only a part.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use weft_client::Kind;
use weft_client::fs::Fs;

use super::names::{escape, follow};
use super::namespaces::{ENTRY_SUFFIX, Entry, NAMES_DIR};
use super::pointer::{POINTER, Pointer};
use crate::dir::Dir;
use crate::error::{Error, Result, optional, visible};
use crate::path::{join, split};

const CONCURRENCY: usize = 32;

/// The directories of tables, by the path of their names. One may be left over from a former table of that name.
#[derive(Default)]
pub(crate) struct Places {
    pub(crate) by_name: BTreeMap<String, String>,
    /// The namespaces and tables that the caller could not read.
    closed: Vec<String>,
}

impl Places {
    /// A name and a table lead to each other. So the tables of a closed namespace are searched for in all its bucket.
    pub(super) async fn below(fs: &Fs, top: &str) -> Result<Places> {
        let mut places = Places::default();
        let Some(dir) = optional(Dir::open(fs, &join(top, "")).await)? else { return Ok(places) };
        places.add_entries(dir).await?;

        if !places.closed.is_empty() {
            let bucket = bucket_above(fs, top).await?.unwrap_or(top.into());
            places.closed.clear();
            places.add_pointers(Dir::open(fs, &join(&bucket, "")).await?).await?;
        }
        Ok(places)
    }

    /// A table may have been missed if both its name and its files are in closed directories.
    pub(crate) fn doubt(&self) -> Option<String> {
        let [first, second, ..] = &self.closed[..] else { return None };
        Some(format!(
            "you may not read {first} and {second}, so Iceberg tables that were renamed between such namespaces may lack \
             a policy: have a governor who may read them attach it again"
        ))
    }

    async fn add_entries(&mut self, top: Dir) -> Result<()> {
        let mut left = vec![top];
        while let Some(dir) = left.pop() {
            match visible(read_namespace(&dir).await)? {
                Some((entries, below)) => {
                    self.by_name.extend(entries);
                    left.extend(below);
                }
                None => self.closed.push(dir.path),
            }
        }
        Ok(())
    }

    async fn add_pointers(&mut self, bucket: Dir) -> Result<()> {
        let mut left = visible(namespaces_in(&bucket).await)?.unwrap_or_default();
        while let Some(dir) = left.pop() {
            let look = async {
                match dir.unreported().read::<Pointer>(POINTER).await? {
                    Some(pointer) => Ok((pointer.name, Vec::new())),
                    None => Ok((None, dir.subdirectories().await?)),
                }
            };
            let Some((name, below)) = visible(look.await)? else {
                if !self.by_name.values().any(|known| *known == dir.path) {
                    self.closed.push(dir.path);
                }
                continue;
            };

            let path =
                name.and_then(|name| Some(join(&follow(&dir.path, &name.namespace)?, escape(&name.table).ok()?)));
            if let Some(path) = path {
                self.by_name.entry(path).or_insert(dir.path.clone());
            }
            // A table has a subdirectory, and a directory has a link for each.
            let below = below.into_iter().filter(|(_, attr)| attr.nlink > 2);
            left.extend(below.map(|(name, attr)| dir.listed(&name, attr)));
        }
        Ok(())
    }
}

/// A dropped namespace counts too.
pub(super) async fn is_namespace(fs: &Fs, dir: &str) -> Result<bool> {
    match fs.symlink_metadata(join(dir, NAMES_DIR)).await.map_err(Error::from) {
        Err(error) if error.is_absent() => Ok(false),
        found => Ok(found?.kind == Kind::Directory),
    }
}

/// The directory that holds the highest namespace at or above a path.
pub(super) async fn bucket_above(fs: &Fs, path: &str) -> Result<Option<String>> {
    let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]).filter(|end| *end > 1);
    for dir in ends.map(|end| &path[..end]) {
        if visible(is_namespace(fs, dir).await)? == Some(true) {
            return Ok(Some(split(dir).0.into()));
        }
    }
    Ok(None)
}

/// Its entries, if it has any, and the namespaces in it.
async fn read_namespace(dir: &Dir) -> Result<(Vec<(String, String)>, Vec<Dir>)> {
    let below = namespaces_in(dir).await?;
    let Some(entries) = dir.subdirectory(NAMES_DIR).await? else { return Ok((Vec::new(), below)) };
    let entries = &entries.unreported();

    let read = |(file, attr): (String, _)| async move {
        let Some(name) = file.strip_suffix(ENTRY_SUFFIX) else { return Ok(None) };
        let entry: Option<Entry> = entries.read_found(&file, Some(attr)).await?;
        let place = entry.and_then(|entry| follow(&dir.path, &entry.directory));
        Ok::<_, Error>(place.map(|place| (join(&dir.path, name), place)))
    };
    let found = stream::iter(entries.entries_of_kind(Kind::File).await?).map(read).buffered(CONCURRENCY);
    Ok((found.try_collect::<Vec<_>>().await?.into_iter().flatten().collect(), below))
}

async fn namespaces_in(dir: &Dir) -> Result<Vec<Dir>> {
    let look = |(name, attr): (String, _)| {
        let below = dir.listed(&name, attr);
        async move { Ok::<_, Error>(visible(below.entry(NAMES_DIR).await)?.flatten().map(|_| below)) }
    };
    let found = stream::iter(dir.subdirectories().await?).map(look).buffered(CONCURRENCY);
    Ok(found.try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
}
