//! Runs a [`Relocation`] over a table's files, bottom up, since each records the sizes of those that it names.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use weft_client::Expect;

use super::files::Files;
use super::format::{FileKind, Metadata, Relocation, Rewritten, Sizes};
use crate::RevisionCache;
use crate::dir::Dir;
use crate::error::{Error, Result, optional};
use crate::path::{join, split};

const CONCURRENCY: usize = 4;
const CACHED_SIZE_BYTES: usize = 512;

/// What becomes of the rewritten files.
pub(crate) enum Sink<'a> {
    /// They are written beside their originals in this directory.
    Table(&'a Dir),
    /// They are collected by their new paths.
    Memory(&'a Mutex<BTreeMap<String, Bytes>>),
    /// Only their sizes are needed. The path is that of the table's directory.
    Sizes(&'a str, &'a RevisionCache),
}

pub(crate) struct Rewriter<'a> {
    files: &'a Files,
    relocation: Arc<Relocation>,
    sink: Sink<'a>,
    /// Snapshots share most of their files. `None` for one that is missing.
    sizes: Mutex<HashMap<String, Arc<OnceCell<Option<u64>>>>>,
}

impl<'a> Rewriter<'a> {
    pub(crate) fn new(files: &'a Files, relocation: Relocation, sink: Sink<'a>) -> Rewriter<'a> {
        Rewriter { files, relocation: Arc::new(relocation), sink, sizes: Mutex::default() }
    }

    /// Rewrites the metadata, and all files below it. One that the table has lost is missing in the copy too.
    pub(crate) async fn relocate(&self, table: &mut Metadata) -> Result<()> {
        let lists = self.relocation.rewrite_metadata(table).map_err(Error::Invalid)?;
        self.sizes_of(lists.into_iter().map(|path| (FileKind::ManifestList, path)).collect()).await.map(drop)
    }

    /// The new content of a file.
    pub(super) async fn content(&self, kind: FileKind, path: &str) -> Result<Bytes> {
        let Rewritten { bytes, children } = self.rewrite(kind, path, Sizes::new()).await?;
        if children.is_empty() {
            return Ok(bytes);
        }

        drop(bytes);
        let sizes = self.sizes_of(children).await?;
        Ok(self.rewrite(kind, path, sizes).await?.bytes)
    }

    async fn rewrite(&self, kind: FileKind, path: &str, sizes: Sizes) -> Result<Rewritten> {
        let relocation = self.relocation.clone();
        self.files.decode(path, move |bytes| relocation.rewrite(kind, bytes, &sizes)).await
    }

    fn sizes_of(&self, files: Vec<(FileKind, String)>) -> BoxFuture<'_, Result<Sizes>> {
        let size = move |(kind, path): (FileKind, String)| async move {
            // With the kind in the key, no file waits for itself.
            let known = self.sizes.lock().entry(format!("{kind:?} {path}")).or_default().clone();
            let size = *known.get_or_try_init(|| self.emit(kind, &path)).await?;
            Ok::<_, Error>(size.map(|size| (path, size)))
        };
        let sizes = stream::iter(files).map(size).buffer_unordered(CONCURRENCY);
        Box::pin(sizes.try_filter_map(|found| std::future::ready(Ok(found))).try_collect())
    }

    /// Gives a file's new content to the sink, and returns its size.
    async fn emit(&self, kind: FileKind, path: &str) -> Result<Option<u64>> {
        if self.files.size(path).await?.is_none() {
            return Ok(None);
        }

        let new_path = self.relocation.stored_path(path);
        match self.sink {
            Sink::Table(table) => {
                // The files below it were written before it.
                if let Some(size) = self.files.size(&new_path).await? {
                    return Ok(Some(size));
                }

                let bytes = self.content(kind, path).await?;
                let mode = table.fs.metadata(join(&table.path, path)).await?.mode;
                let (dir, name) = split(&new_path);
                Dir::open(&table.fs, &join(&table.path, dir))
                    .await?
                    .put(name, bytes, Some(mode), Expect::Absent)
                    .await?;
                // Another gateway may have been first.
                self.files.size(&new_path).await
            }
            Sink::Memory(all) => {
                let bytes = self.content(kind, path).await?;
                let size = bytes.len() as u64;
                all.lock().insert(new_path, bytes);
                Ok(Some(size))
            }
            Sink::Sizes(table, cache) => {
                let Some(attr) = optional(self.files.fs.metadata(join(table, path)).await)? else { return Ok(None) };
                let part = format!("size {}", self.relocation.cache_key(kind));
                if let Some(size) = cache.get::<u64>(&attr, &part) {
                    return Ok(Some(*size));
                }

                let size = self.content(kind, path).await?.len() as u64;
                cache.put(&attr, &part, Arc::new(size), CACHED_SIZE_BYTES);
                Ok(Some(size))
            }
        }
    }
}
