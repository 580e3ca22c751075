//! Creating, changing, reading and searching runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_client::{Attr, File, Ino};
use weft_core::governance::SmallDirectory;

use super::claim::Overlap;
use super::experiment::{self, REQUESTS, check_active, check_format, set_deleted, set_tag};
use super::filter::RUNS;
use super::inheritance::warn;
use super::metrics::{self, LOG, keep_latest};
use super::names::{check_length, no_such};
use super::run::{MAX_TAG_CHARS, add_params};
use super::search::{Best, Plan, Ranked};
use super::{ACTIVE, Batch, CONCURRENCY, Dataset, ExperimentId, FORMAT, Metric, NAME_TAG, Page, Pairs, Point, Run};
use super::{RunId, Search, Status, Tracking};
use crate::dir::Dir;
use crate::error::{At, Error, Result, optional, visible};
use crate::path::{join, name};

const RUNS_PER_REQUEST: usize = 128;
const CONCURRENT_BATCHES: usize = 4;
pub(super) const ARTIFACTS: &str = "artifacts";
pub(super) const DOCUMENT: &str = "run.json";
/// The batch that takes the log past a multiple of this writes a checkpoint.
const CHECKPOINT_BYTES: u64 = 64 << 10;
/// MLflow 2 lists the models of a run in this tag.
const MODELS_TAG: &str = "mlflow.log-model.history";
/// A search keeps this many matches beyond its page, since the cache also has runs that only other users may read.
const SPARE_MATCHES: usize = 1000;

impl Tracking {
    /// Starts a run. Its name is the tag [`NAME_TAG`], and is invented if that is missing.
    pub async fn create_run(&self, experiment: ExperimentId, user: &str, start_ms: i64, tags: Pairs) -> Result<Run> {
        check_length("the user", user, MAX_TAG_CHARS)?;
        let parent = self.writable_experiment(experiment).await?;
        let location = experiment::read(&parent, experiment).await?.artifact_location;
        let origins = Box::pin(self.tagged_origins(&tags)).await?;
        let index_stamp = Box::pin(self.fs.client().index_stamp()).await?;

        let request = ("run", user, start_ms, &tags);
        let claim = self.claim(parent.child(REQUESTS).await?, &request, Overlap::Separate).await?;
        let id = self.new_id(experiment, claim.nonce);
        let artifact_location = location.map(|uri| format!("{uri}/{id}/{ARTIFACTS}"));
        let mut run = Run { format: FORMAT, user: user.into(), start_ms, artifact_location, tags, ..Run::default() };
        run.index_stamp = index_stamp;
        if run.name().is_empty() {
            run.tags.insert(NAME_TAG.into(), id.nickname());
        }

        let store = async {
            let run = store_new(&parent.child(experiment::RUNS).await?, &id.to_string(), DOCUMENT, run).await?;
            Box::pin(self.inherit_tagged(id, origins)).await?;
            Ok(run)
        };
        let stored = store.await;
        Ok(Run { id, ..claim.conclude(stored).await? })
    }

    /// A run, which may be deleted.
    pub async fn run(&self, id: RunId) -> Result<Run> {
        let (parent, dir) = self.run_dirs(id).await?;
        let (run, active) = tokio::try_join!(load(&dir, id), parent.entry(ACTIVE))?;
        Ok(Run { is_deleted: run.is_deleted || active.is_none(), ..run })
    }

    /// Adds to a run, durably. If a parameter would change, nothing is added. If a logged model refuses its points, the
    /// call fails, and the run keeps them.
    pub async fn log(&self, id: RunId, mut batch: Batch) -> Result<()> {
        batch.check()?;
        let dir = self.writable_run(id).await?;
        let origins = Box::pin(self.tagged_origins(&batch.tags)).await?;
        Box::pin(self.inherit_tagged(id, origins)).await?;
        if !batch.params.is_empty() || !batch.tags.is_empty() {
            let add = |run: &mut Run| {
                run.tags.extend(batch.tags.clone());
                add_params(&mut run.params, &batch.params)
            };
            update(&dir, id, &add).await?;
        }

        if batch.metrics.is_empty() {
            return Ok(());
        }

        let of_models = take_model_points(id, &mut batch.metrics);
        for model in of_models.keys() {
            Box::pin(self.inherit_scored(&dir, id, model)).await?;
        }

        let written = metrics::append(&dir, &batch.metrics).await?;
        if written.start / CHECKPOINT_BYTES != written.end / CHECKPOINT_BYTES
            && let Err(error) = Box::pin(checkpoint(&dir, id, written.end)).await
        {
            tracing::debug!(%error, "readers scan more of the log until the next checkpoint");
        }

        // One model's refusal does not keep the points from the others.
        let mut result = Ok(());
        for (model, points) in of_models {
            let logged = self.log_model_points(&dir, id, &model, &points).await;
            result = result.and(logged);
        }
        result
    }

    /// As [`Tracking::log`], but truncates long values as MLflow's server does, since an error would end the job. The
    /// run's tag `weft.warning` names them.
    pub async fn log_truncated(&self, id: RunId, mut batch: Batch) -> Result<()> {
        let warnings = batch.truncate();
        Box::pin(self.log(id, batch)).await?;

        if warnings.is_empty() {
            return Ok(());
        }
        warn(&self.writable_run(id).await?, id, &warnings.join("\n")).await
    }

    /// Sets those of the status, the end and the name that are given. The result lacks recent metrics.
    pub async fn update_run(&self, id: RunId, status: Option<Status>, end_ms: Option<i64>, name: &str) -> Result<Run> {
        check_length("the name of the run", name, MAX_TAG_CHARS)?;
        let change = |run: &mut Run| {
            run.status = status.unwrap_or(run.status);
            run.end_ms = end_ms.or(run.end_ms);
            if name.is_empty() { Ok(()) } else { set_tag(&mut run.tags, NAME_TAG, Some(name)) }
        };
        let dir = self.writable_run(id).await?;
        let run = update(&dir, id, &change).await?;

        if matches!(status, Some(Status::Finished | Status::Failed | Status::Killed))
            && let Err(error) = Box::pin(checkpoint_all(&dir, id)).await
        {
            tracing::debug!(%error, "readers scan the log of this run");
        }
        Ok(run)
    }

    /// Removes a tag, which must exist.
    pub async fn untag_run(&self, id: RunId, key: &str) -> Result<()> {
        update(&self.writable_run(id).await?, id, &|run| set_tag(&mut run.tags, key, None)).await.map(drop)
    }

    /// Records what a run has read. A dataset with a known name and digest counts once. The run, and what has
    /// been derived from it, inherits the strict policies of the inputs.
    pub async fn log_inputs(&self, id: RunId, mut datasets: Vec<Dataset>, models: &[String]) -> Result<()> {
        let dir = self.writable_run(id).await?;
        Dataset::check_all(&datasets)?;
        for dataset in &mut datasets {
            dataset.release = self.release_of(dataset).await?;
        }

        let mut uris = Vec::new();
        let mut logged = Vec::new();
        for model in models {
            if let Some(version) = self.stand_in(model).await? {
                uris.push(version.download_uri());
            } else {
                uris.push(format!("models:/{model}"));
                logged.push(model.clone());
            }
        }
        let origins = Box::pin(self.inherit_inputs(&dir, &datasets, &uris)).await?;

        let add = |run: &mut Run| {
            for dataset in &datasets {
                if !run.datasets.iter().any(|known| known.name == dataset.name && known.digest == dataset.digest) {
                    run.datasets.push(dataset.clone());
                }
            }
            run.model_inputs.extend(logged.iter().cloned());
            Ok(())
        };
        let record = async {
            self.register_inputs(&dir, id, &origins).await?;
            update(&dir, id, &add).await
        };
        let recorded = Box::pin(record).await;
        Box::pin(self.cover_derived(&dir, &origins.policies, recorded)).await
    }

    /// Records the logged models that a run has made, each with its step.
    pub async fn log_outputs(&self, id: RunId, models: &[(String, i64)]) -> Result<()> {
        let add = |run: &mut Run| {
            for model in models {
                if !run.model_outputs.contains(model) {
                    run.model_outputs.push(model.clone());
                }
            }
            Ok(())
        };
        update(&self.writable_run(id).await?, id, &add).await?;

        for (model, _) in models {
            let Ok(model) = model.parse() else { continue };
            self.cover_model(id, model).await?;
        }
        Ok(())
    }

    /// Records the description of a model among the run's artifacts, as MLflow 2 and R do.
    pub async fn log_model_description(&self, id: RunId, description: &serde_json::Value) -> Result<()> {
        let add = |run: &mut Run| {
            let known = run.tags.get(MODELS_TAG).and_then(|json| serde_json::from_str(json).ok());
            let mut all: Vec<serde_json::Value> = known.unwrap_or_default();
            if !all.contains(description) {
                all.push(description.clone());
            }
            set_tag(&mut run.tags, MODELS_TAG, Some(&serde_json::Value::from(all).to_string()))
        };
        update(&self.writable_run(id).await?, id, &add).await.map(drop)
    }

    /// Deletes a run or restores it. Its files stay.
    pub async fn set_run_deleted(&self, id: RunId, is_deleted: bool) -> Result<()> {
        set_deleted(&self.run_dirs(id).await?.1, is_deleted).await
    }

    /// All points of a metric, each once, by time and then by step.
    pub async fn history(&self, id: RunId, key: &str) -> Result<Arc<Vec<Point>>> {
        Ok(self.histories(id, &[key]).await?.swap_remove(0))
    }

    /// As [`Tracking::history`] for each key, with one pass over the log.
    pub async fn histories(&self, id: RunId, keys: &[&str]) -> Result<Vec<Arc<Vec<Point>>>> {
        let dir = self.run_dirs(id).await?.1;
        let Some((log, attr)) = dir.open_file(LOG).await? else { return Ok(vec![Arc::default(); keys.len()]) };
        // A client asks for a long history in pages.
        if let Some(all) = keys.iter().map(|key| self.cache.get(&attr, key)).collect() {
            log.report_read().await?;
            return Ok(all);
        }

        let mut found: BTreeMap<&str, Vec<Point>> = keys.iter().map(|key| (*key, Vec::new())).collect();
        let mut add = |metric: Metric| found.get_mut(&*metric.key).into_iter().for_each(|all| all.push(metric.point));
        metrics::scan(&dir, &log, 0..attr.size, &mut add).await?;

        let mut sorted = BTreeMap::new();
        for (key, mut points) in found {
            points.sort_unstable_by(|a, b| a.time_ms.cmp(&b.time_ms).then(a.cmp(b)));
            points.dedup();
            points.shrink_to_fit();

            let points = Arc::new(points);
            self.cache.put(&attr, key, points.clone(), 512 + points.len() * size_of::<Point>());
            sorted.insert(key, points);
        }
        Ok(keys.iter().map(|key| sorted[key].clone()).collect())
    }

    /// The runs of these experiments that match, among those that this user may read. The newest come first by default.
    pub async fn search_runs(&self, experiments: &[ExperimentId], search: &Search) -> Result<Page<Arc<Run>>> {
        let mut plan = Plan::new(search, &RUNS, &[])?;
        self.add_stored_ids(&mut plan.filter).await?;

        let mut experiments = experiments.to_vec();
        experiments.sort();
        experiments.dedup();

        let mut capacity = plan.limit.saturating_add(SPARE_MATCHES);
        loop {
            let mut best = Best::new(&plan, capacity);
            for experiment in &experiments {
                visible(self.matching_runs(*experiment, &plan, search, &mut best).await)?;
            }

            let (matches, is_complete) = best.finish();
            let page = plan.readable_page(matches, DOCUMENT).await?;
            if is_complete || page.next.is_some() {
                return Ok(page);
            }
            capacity = capacity.saturating_mul(8);
        }
    }

    /// The directory of a run in the cluster.
    pub fn run_path(&self, id: RunId) -> String {
        join(&join(&self.experiment_path(id.experiment()), experiment::RUNS), id)
    }

    fn matching_runs<'a>(
        &'a self,
        experiment: ExperimentId,
        plan: &'a Plan,
        search: &'a Search,
        best: &'a mut Best<'_, (Arc<Run>, Dir)>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let parent = self.experiment_dir(experiment).await?;
            let is_deleted = parent.entry(ACTIVE).await?.is_none();
            let runs = &parent.child(experiment::RUNS).await?;

            let mut consider = |mut run: Arc<Run>, attr: Attr| {
                if is_deleted {
                    Arc::make_mut(&mut run).is_deleted = true;
                }
                if search.view.shows(run.is_deleted) {
                    best.offer(plan.rank(&*run, || (run.clone(), runs.listed(&run.id.to_string(), attr))));
                }
            };

            let mut unknown = Vec::new();
            for (name, attr) in runs.subdirectories().await? {
                let Some(id) = name.parse().ok().filter(|id: &RunId| id.experiment() == experiment) else { continue };
                match self.cache.get(&attr, "") {
                    Some(run) => consider(run, attr),
                    None => unknown.push((id, attr)),
                }
            }

            let batches: Vec<_> = unknown.chunks(RUNS_PER_REQUEST).map(|batch| load_all(runs, batch)).collect();
            let mut loads = stream::iter(batches).buffer_unordered(CONCURRENT_BATCHES);
            while let Some(loaded) = loads.try_next().await? {
                for (run, attr) in loaded {
                    self.cache.put(&attr, "", run.clone(), run.footprint());
                    consider(run, attr);
                }
            }
            Ok(())
        })
    }

    /// The directories of the experiment and of the run.
    async fn run_dirs(&self, id: RunId) -> Result<(Dir, Dir)> {
        let open = async {
            let parent = self.experiment_dir(id.experiment()).await?;
            let dir = parent.child(experiment::RUNS).await?.child(&id.to_string()).await?;
            Ok::<_, Error>((parent, dir))
        };
        optional(open.await)?.ok_or_else(|| no_such("run", id))
    }

    pub(super) fn writable_run(&self, id: RunId) -> BoxFuture<'_, Result<Dir>> {
        Box::pin(async move {
            let (parent, dir) = self.run_dirs(id).await?;
            tokio::try_join!(check_active(&parent, "experiment", id.experiment()), check_active(&dir, "run", id))?;
            Ok(dir)
        })
    }
}

/// Makes the directory of a run or logged model, unless an earlier attempt has. The creator owns all of its files.
pub(super) async fn store_new<T>(parent: &Dir, name: &str, document: &str, value: T) -> Result<T>
where
    T: Clone + Serialize + DeserializeOwned,
{
    let dir = parent.make(name).await?;
    if let Some(earlier) = dir.read(document).await? {
        return Ok(earlier);
    }

    let store = async {
        let (files, artifacts) = tokio::join!(dir.put_empty(&[ACTIVE, LOG]), dir.make(ARTIFACTS));
        files.and(artifacts)?;
        dir.update(document, |earlier| Ok(earlier.unwrap_or_else(|| value.clone()))).await
    };
    let stored = store.await;

    if stored.as_ref().is_err_and(|error| !error.is_transient()) {
        // Without its document, what stays is never listed.
        let _ = Box::pin(dir.fs.remove_dir_all(&dir.path)).await;
    }
    stored
}

impl Plan {
    /// The page among the matches whose files this user can open. The cache also has what only other users may read.
    pub(super) async fn readable_page<T: Send + Sync>(
        &self,
        mut matches: Vec<Ranked<(T, Dir)>>,
        document: &'static str,
    ) -> Result<Page<T>> {
        self.sort(&mut matches);
        let checks = stream::iter(matches).map(|found| async move {
            let dir = &found.item.1;
            let opened = tokio::try_join!(dir.open_file(document), dir.open_file(LOG));
            let Some((Some((file, _)), _)) = visible(opened)? else { return Ok(None) };
            Ok::<_, Error>(Some((found, file)))
        });
        let mut checks = checks.buffered(CONCURRENCY);

        let mut readable = Vec::new();
        let mut files = Vec::new();
        while let Some(checked) = checks.try_next().await? {
            let Some((found, file)) = checked else { continue };
            readable.push(found);
            // One more than the page shows whether another follows.
            if readable.len() > self.limit {
                break;
            }
            files.push(file);
        }
        drop(checks);

        let reports = stream::iter(files).map(|file: File| async move { file.report_read().await });
        reports.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;

        let Page { items, next } = self.page(readable);
        Ok(Page { items: items.into_iter().map(|(item, _)| item).collect(), next })
    }
}

fn load(dir: &Dir, id: RunId) -> BoxFuture<'_, Result<Run>> {
    Box::pin(async move {
        let [document, log, active] = dir.entries([DOCUMENT, LOG, ACTIVE]).await?;
        let stored = dir.read_found::<Run>(DOCUMENT, document).await?.ok_or_else(|| no_such("run", id))?;
        complete(dir, Run { id, is_deleted: active.is_none(), ..stored }, log).await
    })
}

/// A run, and the attributes of its directory.
type Loaded = (Arc<Run>, Attr);

/// Those of these runs that this user may read. It reports no read.
fn load_all<'a>(runs: &'a Dir, batch: &'a [(RunId, Attr)]) -> BoxFuture<'a, Result<Vec<Loaded>>> {
    Box::pin(async move {
        let dirs: Vec<Ino> = batch.iter().map(|(_, attr)| attr.ino).collect();
        let listed = runs.volume.read_documents(runs.fs.cred(), &dirs, name(DOCUMENT)?).await.at(&runs.path)?;

        let mut loads = Vec::new();
        for ((id, attr), listed) in batch.iter().zip(listed) {
            let dir = runs.listed(&id.to_string(), attr.clone()).unreported();
            loads.push(load_listed(dir, *id, listed));
        }
        let all: Vec<_> = stream::iter(loads).buffer_unordered(CONCURRENCY / CONCURRENT_BATCHES).try_collect().await?;
        Ok(all.into_iter().flatten().collect())
    })
}

async fn load_listed(dir: Dir, id: RunId, listed: Option<SmallDirectory>) -> Result<Option<Loaded>> {
    let loaded = match listed {
        Some(SmallDirectory { entries, contents, .. }) => {
            let entry = |wanted: &str| entries.iter().find(|(name, _)| name.as_bytes() == wanted.as_bytes());
            let run = Run { id, is_deleted: entry(ACTIVE).is_none(), ..dir.decode(DOCUMENT, &contents)? };
            Box::pin(complete(&dir, run, entry(LOG).map(|(_, log)| log.clone()))).await
        }
        None => load(&dir, id).await,
    };
    Ok(visible(loaded)?.map(|run| (Arc::new(run), dir.attr)))
}

/// Adds the points after its checkpoint to a stored run.
async fn complete(dir: &Dir, mut run: Run, log: Option<Attr>) -> Result<Run> {
    check_format(dir, run.format)?;
    let unread = log.filter(|log| log.size != run.log_offset);
    replay(dir, dir.open_found(LOG, unread).await?, &mut run, u64::MAX).await?;
    Ok(run)
}

/// Brings the latest points from the checkpoint up to `end` in the log.
async fn replay(dir: &Dir, log: Option<(File, Attr)>, run: &mut Run, end: u64) -> Result<()> {
    let Some((log, attr)) = log else { return Ok(()) };
    // The log has been replaced by a shorter one.
    if attr.size < run.log_offset {
        run.metrics.clear();
        run.log_offset = 0;
    }

    let part = run.log_offset..end.min(attr.size).max(run.log_offset);
    run.log_offset = part.end;
    metrics::scan(dir, &log, part, &mut |metric| keep_latest(&mut run.metrics, metric.key, metric.point)).await
}

/// Spares readers the log of a run that has ended.
async fn checkpoint_all(dir: &Dir, id: RunId) -> Result<()> {
    let Some(attr) = dir.entry(LOG).await?.filter(|attr| attr.size > 0) else { return Ok(()) };
    let log = dir.volume.open(dir.fs.cred(), attr.ino, false, true).await.at(&dir.path)?;
    log.sync().await.at(&dir.path)?;
    checkpoint(&dir.unreported(), id, attr.size).await
}

/// `durable` bytes of the log are committed. This client also reads its own uncommitted appends, which may yet be lost.
async fn checkpoint(dir: &Dir, id: RunId, durable: u64) -> Result<()> {
    let mut replayed: Run = dir.read(DOCUMENT).await?.ok_or_else(|| no_such("run", id))?;
    let earlier = replayed.log_offset;
    replay(dir, dir.open_file(LOG).await?, &mut replayed, durable).await?;

    let store = |run: &mut Run| {
        if run.log_offset == earlier || run.log_offset < replayed.log_offset {
            run.metrics = replayed.metrics.clone();
            run.log_offset = replayed.log_offset;
        }
        Ok(())
    };
    update(dir, id, &store).await.map(drop)
}

pub(super) fn update<'a>(
    dir: &'a Dir,
    id: RunId,
    change: &'a (dyn Fn(&mut Run) -> Result<(), Error> + Sync),
) -> BoxFuture<'a, Result<Run>> {
    Box::pin(dir.update(DOCUMENT, move |stored: Option<Run>| {
        let mut run = Run { id, ..stored.ok_or_else(|| no_such("run", id))? };
        check_format(dir, run.format)?;
        change(&mut run)?;
        Ok(run)
    }))
}

/// Copies the points that also belong to logged models, by their ids. The run's own keep no subject.
fn take_model_points(run: RunId, all: &mut [Metric]) -> BTreeMap<String, Vec<Metric>> {
    let mut by_model = BTreeMap::<_, Vec<_>>::new();
    for metric in all {
        if let Some(mut subject) = metric.subject.take().filter(|subject| !subject.model_id.is_empty()) {
            subject.run_id = run.to_string();
            let points = by_model.entry(std::mem::take(&mut subject.model_id)).or_default();
            points.push(Metric { subject: Some(subject), ..metric.clone() });
        }
    }
    by_model
}
