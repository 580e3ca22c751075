//! Logged models: the models that runs have saved. They can still change; registering one seals a copy.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use super::claim::Overlap;
use super::experiment::{self, MODELS, REQUESTS, check_active, check_format, set_deleted, set_tag};
use super::filter::{Attribute, Entity, Key, Schema, Value};
use super::inheritance::warn;
use super::metrics::{self, LOG};
use super::names::{check_length, check_name, no_such};
use super::run::{MAX_TAG_CHARS, add_params};
use super::runs::{ARTIFACTS, store_new};
use super::search::{Plan, Searchable};
use super::{ACTIVE, CONCURRENCY, DatasetFilter, ExperimentId, FORMAT, Metric, ModelId, Page, Pairs, Point, RunId};
use super::{Search, Tracking, footprint, now_ms};
use crate::dir::Dir;
use crate::error::{Error, Result, optional, visible};
use crate::path::join;

pub(super) const DOCUMENT: &str = "model.json";
/// After registering a model, clients note the version in this tag.
const VERSIONS_TAG: &str = "mlflow.modelVersions";

/// A model, and its directory.
type Listed = (Arc<LoggedModel>, Dir);

/// A model that a run has saved. It is stored as `model.json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LoggedModel {
    format: u32,
    /// The name of its directory.
    #[serde(skip)]
    pub id: ModelId,
    /// It need not be unique.
    pub name: String,
    /// Free text, such as `Agent`.
    pub model_type: String,
    /// The id of the run that made it, or empty.
    pub run_id: String,
    /// Whether its files are complete.
    pub status: ModelStatus,
    /// In Unix milliseconds.
    pub created_ms: i64,
    /// In Unix milliseconds.
    pub updated_ms: i64,
    /// The URI of its files, if its experiment keeps them outside the cluster.
    pub artifact_location: Option<String>,
    /// Each is written once.
    pub params: Pairs,
    /// Its tags.
    pub tags: Pairs,
    /// All points, by key and with the latest last.
    #[serde(skip)]
    pub metrics: Vec<Metric>,
}

/// Whether the files of a logged model are complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ModelStatus {
    /// Not yet.
    #[default]
    #[serde(rename = "LOGGED_MODEL_PENDING")]
    Pending,
    /// They are.
    #[serde(rename = "LOGGED_MODEL_READY")]
    Ready,
    /// Their upload has failed.
    #[serde(rename = "LOGGED_MODEL_UPLOAD_FAILED")]
    Failed,
}

impl ModelStatus {
    /// As filters name it.
    pub fn name(self) -> &'static str {
        match self {
            ModelStatus::Pending => "PENDING",
            ModelStatus::Ready => "READY",
            ModelStatus::Failed => "FAILED",
        }
    }
}

impl LoggedModel {
    /// Where MLflow's clients keep its files.
    pub fn artifact_uri(&self) -> String {
        let own = || format!("mlflow-artifacts:/{}/{MODELS}/{}/{ARTIFACTS}", self.id.experiment(), self.id);
        self.artifact_location.clone().unwrap_or_else(own)
    }
}

impl Tracking {
    /// Creates a logged model with the name, type, run, parameters and tags of `new`. A missing name is invented.
    pub async fn create_logged_model(&self, experiment: ExperimentId, new: LoggedModel) -> Result<LoggedModel> {
        check(&new)?;
        let parent = self.writable_experiment(experiment).await?;
        let location = experiment::read(&parent, experiment).await?.artifact_location;

        let claim = self.claim(parent.child(REQUESTS).await?, &new, Overlap::Separate).await?;
        let id = ModelId(self.new_id(experiment, claim.nonce));
        let now = self.creation_ms();
        let model = LoggedModel {
            format: FORMAT,
            name: if new.name.is_empty() { id.0.nickname() } else { new.name },
            status: ModelStatus::Pending,
            created_ms: now,
            updated_ms: now,
            artifact_location: location.map(|uri| format!("{uri}/{MODELS}/{id}/{ARTIFACTS}")),
            ..new
        };

        let models = parent.child(MODELS).await?;
        let run = model.run_id.parse::<RunId>().ok();
        if let Some(run) = run
            && let Err(error) = Box::pin(self.begin_model(&models, id, run)).await
        {
            return claim.conclude(Err(error)).await;
        }

        let stored = store_new(&models, &id.to_string(), DOCUMENT, model).await;
        Ok(LoggedModel { id, ..claim.conclude(stored).await? })
    }

    /// A logged model that is not deleted.
    pub async fn logged_model(&self, id: ModelId) -> Result<LoggedModel> {
        load(&self.model_dir(id).await?, id).await
    }

    /// Sets the status.
    pub async fn finish_logged_model(&self, id: ModelId, status: ModelStatus) -> Result<()> {
        let set = |model: &mut LoggedModel| {
            model.status = status;
            model.updated_ms = now_ms();
            Ok(())
        };
        self.update_model(id, &set).await
    }

    /// Adds parameters, none of which may change.
    pub async fn log_model_params(&self, id: ModelId, params: &Pairs) -> Result<()> {
        self.update_model(id, &|model| add_params(&mut model.params, params)).await
    }

    /// Sets tags.
    pub async fn tag_logged_model(&self, id: ModelId, tags: &Pairs) -> Result<()> {
        let add = |model: &mut LoggedModel| {
            model.tags.extend(tags.clone());
            Ok(())
        };
        match self.update_model(id, &add).await {
            // Registering needs only the right to read the model, and the version itself records where it came from.
            Err(error) if error.is_unwritable() && tags.keys().eq([VERSIONS_TAG]) => Ok(()),
            updated => updated,
        }
    }

    /// Removes a tag, which must exist.
    pub async fn untag_logged_model(&self, id: ModelId, key: &str) -> Result<()> {
        self.update_model(id, &|model| set_tag(&mut model.tags, key, None)).await
    }

    /// Deletes a logged model. Its files stay.
    pub async fn delete_logged_model(&self, id: ModelId) -> Result<()> {
        set_deleted(&self.model_dir(id).await?, true).await
    }

    /// The logged models that match, among those that this user may read. With `datasets`, only the points on one of
    /// them count, and only the models that have such a point.
    pub async fn search_logged_models(
        &self,
        experiments: &[ExperimentId],
        datasets: &[DatasetFilter],
        search: &Search,
    ) -> Result<Page<Arc<LoggedModel>>> {
        let mut plan = Plan::new(search, &LOGGED_MODELS, &[])?;
        self.add_former_ids(&mut plan.filter).await?;

        let mut experiments = experiments.to_vec();
        experiments.sort();
        experiments.dedup();

        let mut matches = Vec::new();
        for experiment in experiments {
            for (model, dir) in visible(self.logged_models(experiment).await)?.unwrap_or_default() {
                let view = OnDatasets { model: &model, datasets };
                if datasets.is_empty() || model.metrics.iter().any(|metric| is_on(metric, datasets)) {
                    matches.extend(plan.rank(&view, || (model.clone(), dir)));
                }
            }
        }
        plan.readable_page(matches, DOCUMENT).await
    }

    /// The directory of a logged model in the cluster.
    pub fn logged_model_path(&self, id: ModelId) -> String {
        join(&join(&self.experiment_path(id.experiment()), MODELS), id)
    }

    /// Fails if this user may not write to the model, since searches would then rank it without these points. The run
    /// only gets a warning if the model is gone, or if a strict policy keeps the points from the model's readers.
    pub(super) async fn log_model_points(&self, run: &Dir, id: RunId, model: &str, points: &[Metric]) -> Result<()> {
        let append = async {
            let dir = self.writable_model(model.parse()?).await?;
            let is_as_closed = self.is_as_closed(&dir, run).await?;
            if is_as_closed {
                metrics::append(&dir, points).await?;
            }
            Ok::<_, Error>(is_as_closed)
        };

        let outcome = format!("the metrics for the logged model {model} are stored only in the run");
        let why = match Box::pin(append).await {
            Ok(true) => return Ok(()),
            Ok(false) => "the model lacks a strict policy of the run",
            Err(error) if error.is_gone() || matches!(error, Error::Invalid(_)) => "the model is missing or deleted",
            Err(error) if error.is_unwritable() => {
                let path = self.logged_model_path(model.parse()?);
                return Err(Error::Denied(format!(
                    "{outcome}: {error}; log them without a model, or ask its owner for write access to {path} \
                     (`weft share {path} --with u:USER --write`, and in any policy that governs it)"
                )));
            }
            Err(error) => return Err(error),
        };
        warn(run, id, &format!("{outcome}: {why}")).await
    }

    pub(super) async fn writable_model(&self, id: ModelId) -> Result<Dir> {
        let dir = self.model_dir(id).await?;
        check_active(&dir, "logged model", id).await?;
        Ok(dir)
    }

    /// Those that are not deleted. Some may come from the cache, and not be readable by this user.
    fn logged_models(&self, experiment: ExperimentId) -> BoxFuture<'_, Result<Vec<Listed>>> {
        Box::pin(async move {
            let parent = self.experiment_dir(experiment).await?;
            if parent.entry(ACTIVE).await?.is_none() {
                return Ok(Vec::new());
            }
            let models = &parent.child(MODELS).await?;

            let reads = stream::iter(models.subdirectories().await?).map(|(name, attr)| async move {
                let id = name.parse().ok().filter(|id: &ModelId| id.experiment() == experiment);
                let Some(id) = id else { return Ok(None) };
                let dir = models.listed(&name, attr);
                if let Some(model) = self.cache.get(&dir.attr, "") {
                    return Ok(Some((model, dir)));
                }

                let Some(model) = visible(load(&dir.unreported(), id).await)?.map(Arc::new) else { return Ok(None) };
                let bytes = 1024 + footprint(&model.params) + footprint(&model.tags) + model.metrics.len() * 320;
                self.cache.put(&dir.attr, "", model.clone(), bytes);
                Ok::<_, Error>(Some((model, dir)))
            });

            let all: Vec<_> = reads.buffer_unordered(CONCURRENCY).try_collect().await?;
            Ok(all.into_iter().flatten().collect())
        })
    }

    /// The models of a deleted experiment count as deleted.
    pub(super) async fn model_dir(&self, id: ModelId) -> Result<Dir> {
        let open = async {
            let parent = self.experiment_dir(id.experiment()).await?;
            parent.entry(ACTIVE).await?.ok_or_else(|| no_such("logged model", id))?;
            parent.child(MODELS).await?.child(&id.to_string()).await
        };
        optional(open.await)?.ok_or_else(|| no_such("logged model", id))
    }

    fn update_model<'a>(
        &'a self,
        id: ModelId,
        change: &'a (dyn Fn(&mut LoggedModel) -> Result<()> + Sync),
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let dir = self.writable_model(id).await?;
            let updated = dir.update(DOCUMENT, |stored: Option<LoggedModel>| {
                let mut model = stored.ok_or_else(|| no_such("logged model", id))?;
                check_format(&dir, model.format)?;
                change(&mut model)?;
                Ok(model)
            });
            updated.await.map(drop)
        })
    }
}

fn check(new: &LoggedModel) -> Result<()> {
    if !new.name.is_empty() {
        check_name("logged model", &new.name)?;
    }
    if new.name.contains(['/', ':', '.', '%', '"', '\'']) {
        return Err(Error::Invalid(format!("Invalid model name {:?}: it cannot contain / : . % or quotes", new.name)));
    }

    check_length("the type of the model", &new.model_type, MAX_TAG_CHARS)?;
    check_length("the id of the run", &new.run_id, MAX_TAG_CHARS)
}

fn load(dir: &Dir, id: ModelId) -> BoxFuture<'_, Result<LoggedModel>> {
    Box::pin(async move {
        let (stored, active) = tokio::try_join!(dir.read::<LoggedModel>(DOCUMENT), dir.entry(ACTIVE))?;
        let mut model = LoggedModel { id, ..active.and(stored).ok_or_else(|| no_such("logged model", id))? };
        check_format(dir, model.format)?;

        if let Some((log, attr)) = dir.open_file(LOG).await? {
            metrics::scan(dir, &log, 0..attr.size, &mut |metric| model.metrics.push(metric)).await?;
        }
        model.metrics.sort();
        model.metrics.dedup();
        Ok(model)
    })
}

/// What the filters of logged models can name.
pub const LOGGED_MODELS: Schema = Schema {
    entities: &[Entity::Metric, Entity::Param, Entity::Tag],
    attributes: &[
        Attribute::listable(&["model_id"]),
        Attribute::listable(&["name"]),
        Attribute::listable(&["model_type"]),
        Attribute::listable(&["status"]),
        Attribute::listable(&["source_run_id"]),
        Attribute::listable(&["experiment_id"]),
        Attribute::number(&["creation_timestamp", "creation_time", "creation_timestamp_ms"]),
        Attribute::number(&["last_updated_timestamp", "last_updated_time", "last_updated_timestamp_ms"]),
    ],
    has_null: false,
    has_lists: true,
    tie_breakers: &[("creation_timestamp", true), ("model_id", false)],
};

/// A model of whose points only those on some datasets count.
struct OnDatasets<'a> {
    model: &'a LoggedModel,
    datasets: &'a [DatasetFilter],
}

impl OnDatasets<'_> {
    fn latest(&self, key: &Key) -> Option<Point> {
        let points = self.model.metrics.iter().filter(|metric| metric.key == key.name);
        let mut points = points.filter(|metric| is_on(metric, self.datasets) && is_on(metric, key.dataset.as_slice()));
        points.next_back().map(|metric| metric.point)
    }
}

impl Searchable for OnDatasets<'_> {
    fn value(&self, key: &Key) -> Value<'_> {
        let model = self.model;
        let filled = |text| Some(text).filter(|text: &&String| !text.is_empty()).into();
        match (key.entity, key.name.as_str()) {
            (Entity::Metric, _) => self.latest(key).map(|point| point.value.0).into(),
            (Entity::Param, name) => model.params.get(name).into(),
            (Entity::Tag | Entity::Dataset, name) => model.tags.get(name).into(),
            (_, "model_id") => Value::Text(model.id.to_string().into()),
            (_, "name") => filled(&model.name),
            (_, "model_type") => filled(&model.model_type),
            (_, "status") => Value::Text(model.status.name().into()),
            (_, "source_run_id") => filled(&model.run_id),
            (_, "experiment_id") => Value::Text(model.id.experiment().to_string().into()),
            (_, "creation_timestamp") => Value::Number(model.created_ms as f64),
            _ => Value::Number(model.updated_ms as f64),
        }
    }
}

/// Whether a point was measured on one of the datasets, if any are given.
fn is_on(metric: &Metric, datasets: &[DatasetFilter]) -> bool {
    let is_it = |wanted: &DatasetFilter| {
        metric.subject.as_ref().is_some_and(|subject| {
            subject.dataset_name == wanted.name && (wanted.digest.is_empty() || subject.dataset_digest == wanted.digest)
        })
    };
    datasets.is_empty() || datasets.iter().any(is_it)
}
