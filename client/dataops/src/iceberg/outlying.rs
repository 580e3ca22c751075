//! *Outlying* tables: those whose files are outside their namespace, since they were renamed or registered while nothing
//! was restricted. What is done to a namespace's tree does not reach them by itself.

use weft_client::Volume;
use weft_client::fs::Fs;
use weft_core::access::guard::tables::{TableLink, TableSearch};

use super::Warehouse;
use super::names::unescape;
use super::namespaces::{Entry, NAMES_DIR, Namespace, entry_of};
use super::rename::Locked;
use super::view::volume_root;
use crate::error::{At, Error, Result, optional, visible};
use crate::path::{canonicalize, is_within, join, split};
use crate::release::Source;

/// Whether a table below a path has its files elsewhere. Only a governor finds one that it may not read.
pub(crate) async fn any(fs: &Fs, path: &str) -> Result<bool> {
    if is_namespace(fs, path).await? == Some(false) {
        return Ok(false);
    }
    let Some(whole) = visible(canonicalize(fs, path).await)? else { return Ok(false) };

    let top = &whole[volume_root(fs, &whole).await?.len()..];
    let tables = current(fs, &fs.locate(&whole).await?.volume, TableSearch::new(None, top)).await?;
    Ok(tables.iter().any(|table| !is_within(&table.directory, top)))
}

/// Precedes a change of the permissions at a canonical path. Moves each table into its namespace that has only its name
/// or only its files below the path, or fails if one has data. Returns notes.
pub(crate) async fn gather(fs: &Fs, top: &str) -> Result<Vec<String>> {
    if is_namespace(fs, top).await? != Some(true) {
        return Ok(Vec::new());
    }
    let root = volume_root(fs, top).await?;
    let mut bucket = top;
    while bucket.len() > root.len() && is_namespace(fs, bucket).await? != Some(false) {
        bucket = split(bucket).0;
    }

    let warehouse = Warehouse::at(fs, bucket, split(bucket).1).await?;
    let top = &top[root.len()..];
    let is_divided = |table: &TableLink| is_within(&table.name, top) != is_within(&table.directory, top);
    Box::pin(warehouse.gather(Movable::Empty, is_divided)).await
}

/// Moves all tables of a volume that is a bucket into their namespaces, after a promotion has ended its jobs.
pub(crate) async fn gather_all(fs: &Fs, volume: &Volume) -> Result<Vec<String>> {
    let name = &volume.info().name;
    let view = Fs::of_volume(fs.client().clone(), fs.cred().clone(), name).await?;
    let warehouse = Warehouse::at(&view, "", name).await?;
    Box::pin(warehouse.gather(Movable::All, |table| !is_within(&table.directory, split(&table.name).0))).await
}

/// A client may repeat a delete with the paths from before a move, and match no file. So a table with data keeps its
/// name only in a move that no job can be running across.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Movable {
    Empty,
    All,
}

impl Warehouse {
    async fn gather(&self, movable: Movable, is_wanted: impl Fn(&TableLink) -> bool) -> Result<Vec<String>> {
        let bucket = self.path_in_volume().await?;
        let mut search = TableSearch::new(None, bucket);
        search.is_bucket = true;

        let mut notes = Vec::new();
        for table in current(&self.cluster, &self.root.volume, search).await?.iter().filter(|table| is_wanted(table)) {
            let [name, from] = [&table.name, &table.directory].map(|path| path.strip_prefix(bucket).unwrap_or(path));
            match Box::pin(self.move_home(name, movable)).await {
                Ok(to) => notes.push(format!(
                    "the files of the table {name} were in {from}, and have moved to {to}: restart the jobs that use it"
                )),
                Err(super::Error::Other(error)) if error.is_transient() => return Err(error),
                Err(error) => {
                    return Err(Error::Conflict(format!(
                        "the table {name} has its files in {from}, and they cannot move to its namespace ({error}): stop \
                         its jobs, and have its owner or an administrator rename it, and back"
                    )));
                }
            }
        }
        Ok(notes)
    }

    pub(super) async fn move_home(&self, path: &str, movable: Movable) -> super::Result<String> {
        let (dir, escaped) = split(path);
        let gone = || super::Error::NoNamespace(dir.into());
        let namespace = Namespace::of(self.directory(dir).await?.ok_or_else(gone)?).await?.ok_or_else(gone)?;

        let lock = namespace.lock(&[dir.into()]).await?;
        let table = Locked { namespace: &namespace, name: &unescape(escaped).unwrap_or_default(), lock: &lock };
        let found = self.find_locked(table).await?;
        // Another caller was faster.
        if split(&found.dir.path).0 == dir {
            return Ok(found.dir.path);
        }
        // The next load would move a stray table.
        if movable == Movable::Empty && !self.is_stray(&found, &namespace).await? && !self.is_empty(&found).await? {
            return Err(super::error::invalid("jobs may be using them"));
        }
        self.move_table(&found, table, table).await
    }
}

async fn current(fs: &Fs, volume: &Volume, search: TableSearch) -> Result<Vec<TableLink>> {
    let all = Box::pin(fs.client().tables(fs.cred(), volume.info(), search)).await.at(&volume.info().name)?;
    Ok(all.into_iter().filter(|table| table.is_current).collect())
}

/// `None` if the caller may not look.
async fn is_namespace(fs: &Fs, dir: &str) -> Result<Option<bool>> {
    match fs.symlink_metadata(join(dir, NAMES_DIR)).await.map_err(Error::from) {
        Err(error) if error.is_denied() => Ok(None),
        found => Ok(Some(visible(found)?.is_some())),
    }
}

/// The directory that the file at `path` leads to, if it is an entry that leads out of its namespace.
pub(crate) async fn target(fs: &Fs, path: &str) -> Result<Option<String>> {
    let Some((namespace, escaped)) = entry_of(path) else { return Ok(None) };
    let way = optional(Entry::way(fs, &Source::Cluster(join(namespace, "")), escaped).await)?;
    Ok(way.filter(|way| way.starts_with("../")).map(|way| join(namespace, way)))
}
