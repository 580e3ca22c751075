//! Dropping and purging a table. A purge finds files by their paths in the directory, so it never leaves that.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use weft_client::Kind;

use super::error::Result;
use super::format::Location;
use super::namespaces::Found;
use super::pointer::POINTER;
use super::references::References;
use super::table::Listing;
use super::{TableName, Warehouse, releases};
use crate::dir::Dir;
use crate::error::optional;
use crate::path::join;

const CONCURRENCY: usize = 32;

/// What a purge deletes.
enum Purge {
    Nothing,
    Directory,
    /// Other files may have been in the directory before the table.
    Files(BTreeSet<String>),
}

impl Warehouse {
    /// Takes a table out of the catalog. With `purge` it also deletes its files, unless `gc.enabled` is false.
    pub async fn drop_table(&self, name: &TableName, purge: bool) -> Result<()> {
        releases::check_writable(&name.namespace)?;
        let mut lock = None;
        let (dir, purge) = loop {
            let (namespace, found) = self.find(name).await?;
            // The move of its directory would not change the pointer's revision.
            if found.pointer.moving.is_some() && lock.is_none() {
                lock = Some(namespace.lock(&name.namespace).await?);
                continue;
            }

            let purge = if purge { Box::pin(self.plan_purge(&found)).await? } else { Purge::Nothing };
            if found.dir.remove_revision(POINTER, &found.revision).await? {
                Box::pin(self.remove_entry(&namespace, &name.name, &found)).await;
                break (found.dir, purge);
            }
        };
        drop(lock);
        self.list(&dir, Listing::Remove).await;

        let dir = &dir;
        let deleted = match purge {
            Purge::Nothing => Ok(()),
            Purge::Directory => Box::pin(remove_directory(dir)).await,
            Purge::Files(paths) => {
                let remove = |path| async move { optional(dir.fs.remove_file(join(&dir.path, path)).await).map(drop) };
                stream::iter(paths).map(remove).buffer_unordered(CONCURRENCY).try_collect().await
            }
        };
        deleted.map_err(|error| {
            let path = self.cluster_path(dir);
            crate::Error::Invalid(format!("{name} was dropped, but some of its files stay in {path}: {error}")).into()
        })
    }

    async fn plan_purge(&self, found: &Found) -> Result<Purge> {
        let files = self.files(&found.dir);
        let (table, _share) = match files.metadata(&found.pointer.metadata).await {
            // Trino drops only with a purge, and a damaged table must not keep its name for ever.
            Err(crate::Error::NotFound(_) | crate::Error::Corrupt(_)) => return Ok(Purge::Nothing),
            read => read?,
        };
        if table.keeps_files() {
            return Ok(Purge::Nothing);
        }
        if found.pointer.owns_directory {
            return Ok(Purge::Directory);
        }

        let location = Location::new(&table.location);
        let References { live, mut removed, .. } = References::of(&files, &table).await?;
        removed.extend(live.into_keys());
        removed.extend(table.statistics_files().chain(table.earlier_files()).filter_map(|url| location.file(url).ok()));
        removed.insert(found.pointer.metadata.clone());
        Ok(Purge::Files(removed))
    }
}

/// A new table may take the directory as soon as it is empty, so it is listed only once.
async fn remove_directory(dir: &Dir) -> crate::Result<()> {
    let entries: Vec<_> = dir.fs.read_dir(&dir.path).await?.try_collect().await?;
    for entry in entries {
        let is_directory = entry.kind() == Kind::Directory;
        optional(if is_directory { dir.fs.remove_dir_all(entry.path()).await } else { entry.remove().await })?;
    }

    if let Err(error) = dir.fs.remove_dir(&dir.path).await {
        tracing::debug!(%error, "the directory of a purged table stays");
    }
    Ok(())
}
