//! The ids and times that imported objects had on another server.
//!
//! An id names its experiment, so an imported run or logged model is stored under a new one, and its former id is an
//! alias. The index has the symlinks `FORMER -> STORED` and `of-STORED -> FORMER`, without the `m-` of a model. It counts
//! only if it belongs to root or to the owner of the experiments' directory, who can replace any run anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use weft_client::Kind;
use weft_core::access::WRITE;

use super::{CONCURRENCY, ModelId, RunId, Tracking, now_ms};
use crate::dir::Dir;
use crate::error::{At, Error, Result, optional, visible};
use crate::path::join;

const INDEX: &str = ".imported";
const FORWARD: &str = "";
const REVERSE: &str = "of-";
/// About the memory of a cached link.
const LINK_BYTES: usize = 192;

impl Tracking {
    /// Backdates the experiment, logged model, registered model or version that a call creates. Like the start of a
    /// run, that time is the caller's claim; a release also records when it was published.
    #[must_use]
    pub fn with_import_time(self, time_ms: i64) -> Tracking {
        Tracking { import_ms: Some(time_ms.min(now_ms()).max(0)), ..self }
    }

    pub(super) fn creation_ms(&self) -> i64 {
        self.import_ms.unwrap_or_else(now_ms)
    }

    /// Creates the index of former ids. Fails unless this user may add to it.
    pub async fn begin_import(&self) -> Result<()> {
        self.writable_id_index().await.map(drop)
    }

    /// Makes `former` an alias of one of this user's runs or logged models. An id that is in use is refused.
    pub fn keep_id<'a>(&'a self, former: &'a str, stored: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (former, stored, path) = match stored.parse::<ModelId>() {
                Ok(model) => (former.parse::<ModelId>()?.0, model.0, self.logged_model_path(model)),
                Err(_) => (former.parse::<RunId>()?, stored.parse::<RunId>()?, self.run_path(stored.parse()?)),
            };
            let index = self.writable_id_index().await?;
            let uid = self.fs.client().effective_cred(self.fs.cred())?.uid;
            if self.fs.symlink_metadata(&path).await?.uid != uid {
                return Err(Error::Denied(format!("{path} belongs to another user, and cannot take the id {former}")));
            }

            let forward = former.to_string();
            let reverse = format!("{REVERSE}{stored}");
            let _lock = index.lock(".lock").await?;
            let holder = read_link(&index, &forward).await?;
            let known = read_link(&index, &reverse).await?;
            if let Some(other) = known.filter(|other| *other != former) {
                return Err(Error::Exists(format!("{path} already has the id {other}")));
            }

            if holder != Some(stored) {
                self.check_id_unused(former, former).await?;
                if let Some(removed) = holder {
                    self.check_id_unused(former, removed).await?;
                    index.remove(&format!("{REVERSE}{removed}")).await?;
                    index.remove(&forward).await?;
                }
                self.fs.symlink(stored.to_string(), join(&index.path, &forward)).await?;
            }

            // Replies show the former id only once it leads to the object.
            if known.is_none() {
                self.fs.symlink(&forward, join(&index.path, &reverse)).await?;
            }
            Ok(())
        })
    }

    /// The id under which a run is stored, which differs only if it was imported.
    pub async fn stored_id(&self, id: RunId) -> Result<RunId> {
        Ok(self.stored_ids(BTreeSet::from([id])).await?.remove(&id).unwrap_or(id))
    }

    /// The stored id for each of these that is a former one. A logged model's id is given without its `m-`.
    pub async fn stored_ids(&self, ids: BTreeSet<RunId>) -> Result<BTreeMap<RunId, RunId>> {
        self.linked_ids(FORWARD, ids).await
    }

    /// The inverse of [`Tracking::stored_ids`].
    pub async fn former_ids(&self, ids: BTreeSet<RunId>) -> Result<BTreeMap<RunId, RunId>> {
        self.linked_ids(REVERSE, ids).await
    }

    /// A `runs:` or `models:` URI with the stored id in place of a former one.
    pub(crate) async fn stored_uri(&self, uri: &str) -> Result<String> {
        let digits = match uri.split_once(':') {
            Some(("runs", rest)) => rest.trim_start_matches('/').get(..32),
            Some(("models", rest)) => rest.trim_start_matches('/').strip_prefix("m-").and_then(|id| id.get(..32)),
            _ => None,
        };
        let Some(Ok(id)) = digits.map(str::parse::<RunId>) else { return Ok(uri.into()) };
        let stored = self.stored_id(id).await?;
        Ok(uri.replacen(&id.to_string(), &stored.to_string(), 1))
    }

    fn linked_ids(&self, prefix: &'static str, ids: BTreeSet<RunId>) -> BoxFuture<'_, Result<BTreeMap<RunId, RunId>>> {
        Box::pin(async move {
            let found = if ids.is_empty() { None } else { visible(self.id_index().await)?.flatten() };
            let Some(index) = found.as_ref() else { return Ok(BTreeMap::new()) };

            let reads = stream::iter(ids).map(|id| async move {
                let name = format!("{prefix}{id}");
                if let Some(cached) = self.cache.get::<Option<RunId>>(&index.attr, &name) {
                    return Ok((*cached).map(|other| (id, other)));
                }
                let Some(linked) = visible(read_link(index, &name).await)? else { return Ok(None) };
                self.cache.put(&index.attr, &name, Arc::new(linked), LINK_BYTES);
                Ok::<_, Error>(linked.map(|other| (id, other)))
            });
            let all: Vec<Option<(RunId, RunId)>> = reads.buffer_unordered(CONCURRENCY).try_collect().await?;
            Ok(all.into_iter().flatten().collect())
        })
    }

    /// `None` also if another user has put something in its place.
    async fn id_index(&self) -> Result<Option<Dir>> {
        let root = Dir::open(&self.fs, &self.roots.experiments).await?;
        let Some(attr) = root.entry(INDEX).await? else { return Ok(None) };
        let is_trusted = attr.kind == Kind::Directory && [0, root.attr.uid].contains(&attr.uid);
        Ok(is_trusted.then(|| root.listed(INDEX, attr)))
    }

    fn writable_id_index(&self) -> BoxFuture<'_, Result<Dir>> {
        Box::pin(async move {
            let root = Dir::open_shared(&self.fs, &self.roots.experiments).await?;
            let uid = self.fs.client().effective_cred(self.fs.cred())?.uid;
            if ![0, root.attr.uid].contains(&uid) {
                return Err(Error::Denied(format!("only root and the owner of {} may import ids", root.path)));
            }
            if root.entry(INDEX).await?.is_none() {
                root.make_shared(INDEX, 0o1755).await?;
            }

            let Some(index) = self.id_index().await? else {
                let path = join(&root.path, INDEX);
                return Err(Error::Conflict(format!("{path} belongs to another user: remove it, and import again")));
            };
            index.volume.access(self.fs.cred(), index.attr.ino, WRITE).await.at(&index.path)?;
            Ok(index)
        })
    }

    async fn check_id_unused(&self, wanted: RunId, holder: RunId) -> Result<()> {
        for path in [self.run_path(holder), self.logged_model_path(ModelId(holder))] {
            if optional(self.fs.symlink_metadata(&path).await)?.is_some() {
                return Err(Error::Exists(format!("the id {wanted} is in use by {path}")));
            }
        }
        Ok(())
    }
}

fn read_link<'a>(index: &'a Dir, name: &'a str) -> BoxFuture<'a, Result<Option<RunId>>> {
    Box::pin(async move {
        let Some(attr) = index.entry(name).await? else { return Ok(None) };
        // Sharing the experiments' directory with a team also lets its members write here.
        if attr.kind != Kind::Symlink || ![0, index.attr.uid].contains(&attr.uid) {
            return Ok(None);
        }

        let target = index.volume.readlink(index.fs.cred(), attr.ino).await.at(&index.path)?;
        let id = String::from_utf8_lossy(&target).parse::<RunId>();
        id.map(Some).map_err(|_| Error::Corrupt(format!("{} is damaged: remove it", join(&index.path, name))))
    })
}
