//! Experiments: numbered directories, with a symlink for each name.
//!
//! Names change under one lock, and the symlink is made first. One whose experiment is missing or has another name is
//! therefore left over, and may be replaced.

use std::sync::atomic::{AtomicU32, Ordering};

use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use weft_client::{Refusal, RenameMode};
use weft_core::access::WRITE;

use super::filter::{Attribute, Entity, Key, Schema, Value};
use super::names::{check_length, check_name, check_pairs, link_name, no_such};
use super::search::{Plan, Searchable};
use super::{ACTIVE, CONCURRENCY, ExperimentId, FORMAT, Page, Pairs, Search, Tracking, now_ms};
use crate::dir::Dir;
use crate::error::{At, Error, Result, optional, visible};
use crate::path::join;
use crate::release::FileLock;

pub(super) const RUNS: &str = "runs";
pub(super) const MODELS: &str = "models";
/// Holds the markers of [`super::claim`].
pub(super) const REQUESTS: &str = ".requests";
pub(crate) const DOCUMENT: &str = "experiment.json";
pub(crate) const BY_NAME: &str = weft_core::access::teams::EXPERIMENT_NAMES;
const DEFAULT_NAME: &str = "Default";
const MAX_TAG_CHARS: usize = 20_000;
const MAX_LOCATION_CHARS: usize = 2048;
/// Numbers are seconds since 2026, so that none is given out again after a rollback or a restore.
const EPOCH_S: i64 = 1_767_225_600;

/// The last number that this process gave out.
static LAST_NUMBER: AtomicU32 = AtomicU32::new(0);

/// A group of runs. It is stored as `experiment.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Experiment {
    format: u32,
    /// The name of its directory.
    #[serde(skip)]
    pub id: ExperimentId,
    /// Whether it is deleted, with its runs. It keeps its name.
    #[serde(skip)]
    pub is_deleted: bool,
    /// It is unique.
    pub name: String,
    /// In Unix milliseconds.
    pub created_ms: i64,
    /// In Unix milliseconds.
    pub updated_ms: i64,
    /// A URI outside the cluster, at which clients keep the artifacts.
    pub artifact_location: Option<String>,
    /// Its tags.
    pub tags: Pairs,
    /// Of the request that created it, if that had an idempotency key.
    #[serde(skip_serializing_if = "Option::is_none")]
    request_id: Option<String>,
}

impl Experiment {
    /// Where MLflow's clients keep the artifacts of its runs.
    pub fn artifact_uri(&self) -> String {
        self.artifact_location.clone().unwrap_or_else(|| format!("mlflow-artifacts:/{}", self.id))
    }

    /// Experiment 0, before anything is stored in it.
    fn unused_default() -> Experiment {
        Experiment { format: FORMAT, name: DEFAULT_NAME.into(), ..Experiment::default() }
    }
}

impl Tracking {
    /// Creates an experiment. Every user that may create one may also add runs to it.
    pub async fn create_experiment(&self, name: &str, location: Option<String>, tags: Pairs) -> Result<ExperimentId> {
        check_name("experiment", name)?;
        check_pairs("tag", &tags, MAX_TAG_CHARS)?;
        let artifact_location = location.map(|uri| check_location(&uri)).transpose()?;

        let root = Dir::open_shared(&self.fs, &self.roots.experiments).await?;
        root.volume.access(self.fs.cred(), root.attr.ino, WRITE).await.at(&root.path)?;
        let _lock = lock_names(&root).await?;
        if self.request_id.is_some()
            && let Some(earlier) = visible(self.experiment_by_name(name).await)?
            && self.is_retry_of(earlier.request_id.as_deref())
        {
            return Ok(earlier.id);
        }
        self.check_unused(name).await?;

        let mut id = next_number(0);
        while root.entry(&id.to_string()).await?.is_some() {
            id = next_number(id.0);
        }
        if let Some(wanted) = self.wanted_experiment()
            && root.entry(&wanted.to_string()).await?.is_none()
        {
            id = wanted;
        }

        let request_id = self.request_id.clone();
        let experiment =
            Experiment { id, name: name.into(), artifact_location, tags, request_id, ..Experiment::default() };
        self.store_experiment(&root, experiment).await?;
        Ok(id)
    }

    /// An experiment, which may be deleted.
    pub async fn experiment(&self, id: ExperimentId) -> Result<Experiment> {
        match self.experiment_dir(id).await {
            Err(Error::NotFound(_)) if id == ExperimentId::DEFAULT => Ok(Experiment::unused_default()),
            dir => read(&dir?, id).await,
        }
    }

    /// The experiment with this name, which may be deleted.
    pub async fn experiment_by_name(&self, name: &str) -> Result<Experiment> {
        check_name("experiment", name)?;
        let target = optional(self.fs.read_link(self.link_path(name)).await)?;
        let id = target.and_then(|target| target.file_name()?.to_str()?.parse().ok());

        let found = match id.or((name == DEFAULT_NAME).then_some(ExperimentId::DEFAULT)) {
            Some(id) => optional(self.experiment(id).await)?,
            None => None,
        };
        found.filter(|found| found.name == name).ok_or_else(|| no_such("experiment", format!("{name:?}")))
    }

    /// The experiments that match, among those that this user may read. The newest come first by default.
    pub async fn search_experiments(&self, search: &Search) -> Result<Page<Experiment>> {
        let plan = Plan::new(search, &EXPERIMENTS, &[("creation_time", true), ("experiment_id", false)])?;
        let mut ids = vec![ExperimentId::DEFAULT];
        if let Some(entries) = visible(self.fs.read_dir(&self.roots.experiments).await.map_err(Error::from))? {
            let entries = match entries.try_collect::<Vec<_>>().await.map_err(Error::from) {
                Err(error) if error.is_denied() => return Box::pin(self.search_named(&plan, search)).await,
                entries => entries?,
            };
            let numbers = entries.iter().filter_map(|entry| entry.name().to_string().parse().ok());
            ids.extend(numbers.filter(|id: &ExperimentId| *id != ExperimentId::DEFAULT));
        }

        let reads = stream::iter(ids).map(|id| async move { visible(self.experiment(id).await) });
        let all: Vec<_> = reads.buffer_unordered(CONCURRENCY).try_collect().await?;
        Ok(plan.select(all.into_iter().flatten().filter(|each| search.view.shows(each.is_deleted)).collect()))
    }

    /// For a user with whom only single experiments are shared.
    async fn search_named(&self, plan: &Plan, search: &Search) -> Result<Page<Experiment>> {
        let Some(names) = plan.filter.exact_names() else {
            let remedy = "to find an experiment that is shared with you, use the filter name = 'NAME'";
            return Err(Error::Denied(format!("{}: permission denied: {remedy}", self.roots.experiments)));
        };

        let mut found = Vec::new();
        for name in names {
            found.extend(visible(self.experiment_by_name(name).await)?);
        }
        Ok(plan.select(found.into_iter().filter(|each| search.view.shows(each.is_deleted)).collect()))
    }

    /// Gives an experiment another name.
    pub async fn rename_experiment(&self, id: ExperimentId, name: &str) -> Result<()> {
        check_name("experiment", name)?;
        let dir = self.writable_experiment(id).await?;

        let _lock = lock_names(&Dir::open(&self.fs, &self.roots.experiments).await?).await?;
        let old = read(&dir, id).await?.name;
        if old == name {
            return Ok(());
        }
        self.check_unused(name).await?;

        self.link(name, id).await?;
        let renamed = update(&dir, id, |experiment| {
            experiment.name = name.into();
            Ok(())
        });
        let renamed = renamed.await;

        // A symlink that stays is replaced when its name is used again.
        match &renamed {
            Ok(()) => drop(self.fs.remove_file(self.link_path(&old)).await),
            Err(error) if error.is_denied() => drop(self.fs.remove_file(self.link_path(name)).await),
            Err(_) => {}
        }
        renamed
    }

    /// Sets a tag or, without a value, removes it.
    pub async fn tag_experiment(&self, id: ExperimentId, key: &str, value: Option<&str>) -> Result<()> {
        check_pairs("tag", &Pairs::from([(key.into(), value.unwrap_or_default().into())]), MAX_TAG_CHARS)?;
        let dir = self.writable_experiment(id).await?;
        update(&dir, id, |experiment| set_tag(&mut experiment.tags, key, value)).await
    }

    /// Deletes an experiment or restores it. Its files stay.
    pub async fn set_experiment_deleted(&self, id: ExperimentId, is_deleted: bool) -> Result<()> {
        if id == ExperimentId::DEFAULT {
            let refusal = Error::Invalid("the default experiment cannot be deleted: delete its runs".into());
            return if is_deleted { Err(refusal) } else { Ok(()) };
        }
        set_deleted(&self.experiment_dir(id).await?, is_deleted).await
    }

    /// The directory of an experiment in the cluster.
    pub fn experiment_path(&self, id: ExperimentId) -> String {
        join(&self.roots.experiments, id)
    }

    pub(super) async fn experiment_dir(&self, id: ExperimentId) -> Result<Dir> {
        optional(Dir::open(&self.fs, &self.experiment_path(id)).await)?.ok_or_else(|| no_such("experiment", id))
    }

    /// The directory of an experiment that is not deleted. That of experiment 0 is created by the first write.
    pub(super) async fn writable_experiment(&self, id: ExperimentId) -> Result<Dir> {
        let dir = match self.experiment_dir(id).await {
            Err(Error::NotFound(_)) if id == ExperimentId::DEFAULT => Box::pin(self.create_default()).await?,
            dir => dir?,
        };
        check_active(&dir, "experiment", id).await?;
        Ok(dir)
    }

    async fn create_default(&self) -> Result<Dir> {
        let root = Dir::open_shared(&self.fs, &self.roots.experiments).await?;
        let _lock = lock_names(&root).await?;
        if root.entry("0").await?.is_none() {
            self.store_experiment(&root, Experiment::unused_default()).await?;
        }
        root.child("0").await
    }

    /// The directory appears whole. The caller holds the lock.
    async fn store_experiment(&self, root: &Dir, experiment: Experiment) -> Result<()> {
        let now = self.creation_ms();
        let experiment = Experiment { format: FORMAT, created_ms: now, updated_ms: now, ..experiment };

        // An attempt that was killed may have left it.
        let unfinished = format!(".new-{}", self.fs.client().effective_cred(self.fs.cred())?.uid);
        optional(Box::pin(self.fs.remove_dir_all(join(&root.path, &unfinished))).await)?;
        let dir = root.make(&unfinished).await?;

        let store = async {
            for shared in [RUNS, MODELS, REQUESTS] {
                dir.make_shared(shared, root.attr.mode).await?;
            }
            dir.put_empty(&[ACTIVE]).await?;
            dir.update(DOCUMENT, |_| Ok(experiment.clone())).await?;

            self.link(&experiment.name, experiment.id).await?;
            Ok(self.fs.rename_with(&dir.path, self.experiment_path(experiment.id), RenameMode::NoReplace).await?)
        };
        let stored: Result<()> = Box::pin(store).await;
        if stored.is_err() {
            // What stays is no experiment, and is never listed.
            let _ = self.fs.remove_dir_all(&dir.path).await;
        }
        stored
    }

    async fn check_unused(&self, name: &str) -> Result<()> {
        match self.experiment_by_name(name).await {
            Err(Error::NotFound(_)) => Ok(()),
            Err(error) if !error.is_denied() => Err(error),
            Ok(found) if found.is_deleted => {
                Err(Error::Exists(format!("the experiment {name:?} already exists, and is deleted: restore it")))
            }
            _ => Err(Error::Exists(format!("the experiment {name:?} already exists"))),
        }
    }

    async fn link(&self, name: &str, id: ExperimentId) -> Result<()> {
        let path = self.link_path(name);
        match optional(self.fs.remove_file(&path).await) {
            Err(error) if error.refusal() == Some(&Refusal::NotPermitted) => {
                let remedy = format!("its creator or an administrator frees it with `weft rm {path}`");
                return Err(Error::Exists(format!("the name {name:?} is left from a removed experiment: {remedy}")));
            }
            removed => removed?,
        };
        Ok(self.fs.symlink(format!("../{id}"), &path).await?)
    }

    fn link_path(&self, name: &str) -> String {
        join(&join(&self.roots.experiments, BY_NAME), link_name(name))
    }
}

fn next_number(taken: u32) -> ExperimentId {
    let least = ((now_ms() / 1000 - EPOCH_S).clamp(0, u32::MAX.into()) as u32).max(taken.saturating_add(1));
    let next = |last: u32| least.max(last.saturating_add(1));
    let last = LAST_NUMBER.try_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));
    ExperimentId(next(last.unwrap_or_else(|last| last)))
}

async fn lock_names(root: &Dir) -> Result<FileLock> {
    Ok(root.make_shared(BY_NAME, root.attr.mode).await?.lock(".lock").await?.0)
}

fn check_location(uri: &str) -> Result<String> {
    check_length("the artifact location", uri, MAX_LOCATION_CHARS)?;
    if uri.starts_with("mlflow-artifacts:") {
        return Err(Error::Invalid("artifacts in the cluster stay with their run: leave out artifact_location".into()));
    }
    Ok(uri.trim_end_matches('/').into())
}

pub(super) async fn read(dir: &Dir, id: ExperimentId) -> Result<Experiment> {
    // Like a manifest, it describes the data and holds none.
    let dir = &dir.unreported();
    let (stored, active) = tokio::try_join!(dir.read::<Experiment>(DOCUMENT), dir.entry(ACTIVE))?;
    let stored = stored.ok_or_else(|| no_such("experiment", id))?;
    check_format(dir, stored.format)?;
    Ok(Experiment { id, is_deleted: active.is_none(), ..stored })
}

async fn update(dir: &Dir, id: ExperimentId, change: impl Fn(&mut Experiment) -> Result<()>) -> Result<()> {
    let changed = dir.update(DOCUMENT, |stored: Option<Experiment>| {
        let mut experiment = stored.ok_or_else(|| no_such("experiment", id))?;
        check_format(dir, experiment.format)?;
        change(&mut experiment)?;
        Ok(Experiment { updated_ms: now_ms(), ..experiment })
    });
    changed.await.map(drop)
}

/// A later format may have keys that rewriting it would drop.
pub(super) fn check_format(dir: &Dir, format: u32) -> Result<()> {
    if format > FORMAT {
        return Err(Error::Corrupt(format!("{} has format {format}: install a newer weft", dir.path)));
    }
    Ok(())
}

/// Sets a tag or, without a value, removes it.
pub(super) fn set_tag(tags: &mut Pairs, key: &str, value: Option<&str>) -> Result<()> {
    match value {
        Some(value) => drop(tags.insert(key.into(), value.into())),
        None => drop(tags.remove(key).ok_or_else(|| no_such("tag", key))?),
    }
    Ok(())
}

pub(super) async fn set_deleted(dir: &Dir, is_deleted: bool) -> Result<()> {
    if is_deleted { dir.remove(ACTIVE).await } else { dir.put_empty(&[ACTIVE]).await }
}

pub(super) async fn check_active(dir: &Dir, what: &str, id: impl std::fmt::Display) -> Result<()> {
    match dir.entry(ACTIVE).await? {
        Some(_) => Ok(()),
        None => Err(Error::Invalid(format!("the {what} {id} must be in the 'active' state, and is deleted"))),
    }
}

/// What the filters of experiments can name.
pub const EXPERIMENTS: Schema = Schema {
    entities: &[Entity::Tag],
    attributes: &[
        Attribute::text(&["name"]),
        Attribute::listable(&["experiment_id"]),
        Attribute::number(&["creation_time"]),
        Attribute::number(&["last_update_time"]),
    ],
    has_null: true,
    has_lists: false,
    tie_breakers: &[("experiment_id", true)],
};

impl Searchable for Experiment {
    fn value(&self, key: &Key) -> Value<'_> {
        match (key.entity, key.name.as_str()) {
            (Entity::Attribute, "name") => Some(&self.name).into(),
            (Entity::Attribute, "experiment_id") => Value::Text(self.id.to_string().into()),
            (Entity::Attribute, "creation_time") => Value::Number(self.created_ms as f64),
            (Entity::Attribute, _) => Value::Number(self.updated_ms as f64),
            (_, tag) => self.tags.get(tag).into(),
        }
    }
}
