//! The ids and times that imported objects had on another server.
//!
//! An id names its experiment, so an imported run or logged model is stored under a new one, and its former id is an
//! alias. The index has the symlinks `FORMER` and `of-STORED`, without the `m-` of a model. Each points to `NAME=ID`, so
//! it is void under another name. The index counts only if it belongs to root or to the owner of the experiments'
//! directory, who can replace any run anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use weft_client::fs::Fs;
use weft_client::{Cred, Kind};
use weft_core::access::WRITE;

use super::filter::Filter;
use super::{CONCURRENCY, ExperimentId, ModelId, RunId, Tracking, now_ms};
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

    /// The id that the object which a call creates had on another server. An experiment keeps it if it is free.
    #[must_use]
    pub fn with_import_id(self, id: &str) -> Tracking {
        Tracking { import_id: Some(id.into()), ..self }
    }

    pub(super) fn wanted_experiment(&self) -> Option<ExperimentId> {
        let Ok(id) = self.import_id.as_deref()?.parse::<ExperimentId>() else { return None };
        (id != ExperimentId::DEFAULT).then_some(id)
    }

    /// Searches break ties by id, so that of an imported object continues with the first 8 digits of its former one.
    pub(super) fn new_id(&self, experiment: ExperimentId, nonce: u128) -> RunId {
        match self.import_id.as_deref().and_then(digits_of) {
            Some(former) => RunId::new(experiment, (u128::from(former.experiment().0) << 96) | (nonce >> 32)),
            None => RunId::new(experiment, nonce),
        }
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
                index.fs.symlink(format!("{forward}={stored}"), join(&index.path, &forward)).await?;
            }

            // Replies show the former id only once it leads to the object.
            if known.is_none() {
                index.fs.symlink(format!("{reverse}={former}"), join(&index.path, &reverse)).await?;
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

    /// Lets a filter of runs match by former ids too.
    pub(super) async fn add_stored_ids(&self, filter: &mut Filter) -> Result<()> {
        for values in filter.run_ids() {
            let ids: BTreeSet<RunId> = values.iter().filter_map(|text| digits_of(text)).collect();
            let stored = self.stored_ids(ids).await?;
            values.extend(stored.values().map(RunId::to_string));
        }
        self.add_former_ids(filter).await
    }

    /// Lets a filter's patterns match former ids. Only the links whose names match can change the result.
    pub(super) fn add_former_ids<'a>(&'a self, filter: &'a mut Filter) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let found = if filter.has_id_pattern() { visible(self.id_index(&self.fs).await)?.flatten() } else { None };
            let Some(index) = found else { return Ok(()) };

            let mut former = BTreeSet::new();
            let mut stored = BTreeSet::new();
            for (name, _) in index.entries_of_kind(Kind::Symlink).await? {
                let digits = name.trim_start_matches(REVERSE);
                if filter.has_pattern_for(digits) {
                    let ids = if name.starts_with(REVERSE) { &mut stored } else { &mut former };
                    ids.extend(digits_of(digits));
                }
            }

            stored.extend(self.stored_ids(former).await?.into_values());
            for (stored, former) in self.former_ids(stored).await? {
                filter.former_ids.insert(stored.to_string(), former.to_string());
                filter.former_ids.insert(ModelId(stored).to_string(), ModelId(former).to_string());
            }
            Ok(())
        })
    }

    /// One of MLflow's URIs with the stored id in place of a former one.
    pub(crate) async fn stored_uri(&self, uri: &str) -> Result<String> {
        let found = match uri.split_once(':') {
            Some(("runs", rest)) => rest.split('/').find_map(digits_of),
            Some(("mlflow-artifacts", rest)) if !rest.starts_with("/models/") => rest.split('/').find_map(digits_of),
            Some(("models", rest)) if rest.trim_start_matches('/').starts_with("m-") => {
                rest.split('/').find_map(digits_of)
            }
            _ => None,
        };
        let Some(id) = found else { return Ok(uri.into()) };
        let stored = self.stored_id(id).await?;
        Ok(uri.replacen(&id.to_string(), &stored.to_string(), 1))
    }

    fn linked_ids(&self, prefix: &'static str, ids: BTreeSet<RunId>) -> BoxFuture<'_, Result<BTreeMap<RunId, RunId>>> {
        Box::pin(async move {
            let found = if ids.is_empty() { None } else { visible(self.id_index(&self.fs).await)?.flatten() };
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
    async fn id_index(&self, fs: &Fs) -> Result<Option<Dir>> {
        let root = Dir::open(fs, &self.roots.experiments).await?;
        let Some(attr) = root.entry(INDEX).await? else { return Ok(None) };
        let is_trusted = attr.kind == Kind::Directory && [0, root.attr.uid].contains(&attr.uid);
        Ok(is_trusted.then(|| root.listed(INDEX, attr)))
    }

    fn writable_id_index(&self) -> BoxFuture<'_, Result<Dir>> {
        Box::pin(async move {
            let own = Dir::open_shared(&self.fs, &self.roots.experiments).await?;
            own.volume.access(self.fs.cred(), own.attr.ino, WRITE).await.at(&own.path)?;

            let fs = self.index_writer(&own)?;
            let root = Dir::open(&fs, &own.path).await?;
            if root.entry(INDEX).await?.is_none() {
                root.make_shared(INDEX, 0o1755).await?;
            }

            let Some(index) = self.id_index(&fs).await? else {
                let path = join(&root.path, INDEX);
                return Err(Error::Conflict(format!("{path} belongs to another user: remove it, and import again")));
            };
            index.volume.access(fs.cred(), index.attr.ino, WRITE).await.at(&index.path)?;
            Ok(index)
        })
    }

    /// A team's volume belongs to root. An administrator who signs in cannot make a key of root, and so acts as root here.
    fn index_writer(&self, root: &Dir) -> Result<Fs> {
        let client = self.fs.client();
        if [0, root.attr.uid].contains(&client.effective_cred(self.fs.cred())?.uid) {
            return Ok(self.fs.clone());
        }
        if client.effective_cred(&Cred::root())?.uid != 0 && client.effective_cred(&Cred::administrator())?.uid == 0 {
            return Ok(Fs::new(client.clone(), Cred::administrator()));
        }
        Err(Error::Denied(format!(
            "use a key of root, of the owner of {} or of a cluster administrator who signs in",
            root.path
        )))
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

/// Of the id of a run or logged model.
pub(super) fn digits_of(text: &str) -> Option<RunId> {
    text.strip_prefix("m-").unwrap_or(text).parse().ok()
}

fn read_link<'a>(index: &'a Dir, name: &'a str) -> BoxFuture<'a, Result<Option<RunId>>> {
    Box::pin(async move {
        let Some(attr) = index.entry(name).await? else { return Ok(None) };
        // Sharing the experiments' directory with a team also lets its members write here.
        if attr.kind != Kind::Symlink || ![0, index.attr.uid].contains(&attr.uid) {
            return Ok(None);
        }

        let target = index.volume.readlink(index.fs.cred(), attr.ino).await.at(&index.path)?;
        let id = String::from_utf8_lossy(&target).strip_prefix(&format!("{name}=")).and_then(digits_of);
        id.map(Some).ok_or_else(|| Error::Corrupt(format!("{} is damaged: remove it", join(&index.path, name))))
    })
}
