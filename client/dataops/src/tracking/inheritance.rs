//! Passes policies from inputs to a run, and from there to its logged models and registered versions.
//!
//! A new model is noted in its run before it asks for the run's policies, and a run inherits before it reads those
//! notes. So if the two race, at least one sees the other.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use weft_client::fs::Fs;
use weft_client::inheritance::Inherited;

use super::dataset_source::spark_paths;
use super::experiment::{MODELS, RUNS};
use super::run::MAX_TAG_CHARS;
use super::{Dataset, LoggedModel, ModelId, PARENT_TAG, Pairs, Roots, Run, RunId, Tracking, logged_model, runs};
use crate::RevisionCache;
use crate::dir::Dir;
use crate::error::{At, Error, Result, optional, visible};
use crate::governance::consumers;
use crate::governance::inheritance::{governing, of_run};
use crate::governance::inputs::Origins;
use crate::path::{self, join, split};

/// MLflow's replies have no place for a warning, so it becomes this tag of the run or version.
pub(super) const WARNING_TAG: &str = "weft.warning";
const SPARK_TAG: &str = "sparkDatasourceInfo";

impl Tracking {
    /// Lets a run inherit from inputs that it is about to record. `models` are their URIs.
    pub(super) async fn inherit_inputs(&self, run: &Dir, datasets: &[Dataset], models: &[String]) -> Result<Origins> {
        let mut origins = Origins::default();
        for dataset in datasets {
            self.add_dataset(&mut origins, dataset).await?;
        }
        for uri in models {
            self.add_location(&mut origins, uri).await?;
        }

        self.assume_ambiguous(&mut origins).await?;
        origins.policies.apply(&self.fs, &run.volume, run.attr.ino).await?;
        Ok(origins)
    }

    /// Autologging ignores a refusal, which would leave the run open and without its lineage.
    async fn assume_ambiguous(&self, origins: &mut Origins) -> Result<()> {
        for input in std::mem::take(&mut origins.ambiguous) {
            origins.add_unsearched(&self.fs, &input).await?;
        }
        Ok(())
    }

    /// The inputs that these tags name.
    pub(super) async fn tagged_origins(&self, tags: &Pairs) -> Result<Option<Origins>> {
        let parent = self.parent_origins(tags).await?;
        let Some(read) = tags.get(SPARK_TAG).filter(|_| self.fs.client().is_authenticated()) else { return Ok(parent) };

        let mut origins = parent.unwrap_or_default();
        for path in spark_paths(read) {
            match path {
                Some(path) => self.add_location(&mut origins, path).await?,
                None => origins.add_unsearched(&self.fs, SPARK_TAG).await?,
            }
        }
        self.assume_ambiguous(&mut origins).await?;
        Ok(Some(origins))
    }

    /// A nested run works on the data that its parent has logged.
    async fn parent_origins(&self, tags: &Pairs) -> Result<Option<Origins>> {
        let Some(parent) = parent_of(tags).filter(|_| self.fs.client().is_authenticated()) else { return Ok(None) };
        let mut origins = Origins::default();
        if visible(origins.add_path(&self.fs, &self.run_path(parent), &format!("runs:/{parent}")).await)?.is_none() {
            return Ok(None);
        }

        if let Some(Inherited { policy, .. }) = origins.policies.inherited().first()
            && self.run(parent).await.is_err_and(|error| error.is_denied())
        {
            return Err(Error::Denied(format!(
                "you may not read the parent run {parent}, and a nested run inherits its policy {policy}"
            )));
        }
        Ok(Some(origins))
    }

    /// The readable runs that a run is nested in, from the innermost.
    pub(super) async fn ancestors(&self, run: &Run) -> Result<Vec<Run>> {
        let mut seen = BTreeSet::from([run.id]);
        let mut all: Vec<Run> = Vec::new();
        while let Some(parent) = parent_of(&all.last().unwrap_or(run).tags).filter(|parent| seen.insert(*parent))
            && let Some(parent) = visible(self.run(parent).await)?
        {
            all.push(parent);
        }
        Ok(all)
    }

    pub(super) async fn inherit_tagged(&self, id: RunId, tagged: Option<Origins>) -> Result<()> {
        let Some(origins) = tagged else { return Ok(()) };
        let dir = self.writable_run(id).await?;
        origins.policies.apply(&self.fs, &dir.volume, dir.attr.ino).await?;
        let record = async {
            self.register_inputs(&dir, id, &origins).await?;
            self.run(id).await
        };
        let recorded = Box::pin(record).await;
        Box::pin(self.cover_derived(&dir, &origins.policies, recorded)).await
    }

    /// Registers a run as a consumer of the inputs that it has inherited from.
    pub(super) async fn register_inputs(&self, run: &Dir, id: RunId, origins: &Origins) -> Result<()> {
        consumers::register(&self.fs, origins, &run.volume, run.attr.ino, &run.path).await?;

        // A policy that becomes strict meanwhile either finds the record, or is found by `apply_new`.
        if let Some(new) = origins.resolved(&self.fs).await?
            && !new.is_empty()
        {
            let record = |run: &mut Run| {
                run.resolved.get_or_insert_default().extend(&new);
                Ok(())
            };
            runs::update(run, id, &record).await?;
        }
        origins.apply_new(&self.fs, &run.volume, run.attr.ino).await?;

        if let Some(warning) = origins.warning(&self.fs, &run.path).await? {
            warn(run, id, &warning).await?;
        }
        Ok(())
    }

    /// Notes a logged model in its run. Without the right or the space to write there, it registers as a consumer.
    fn note_model<'a>(&'a self, run: RunId, id: ModelId, model: &'a Dir) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if !self.fs.client().is_authenticated() {
                return Ok(());
            }
            let Some(dir) = visible(Dir::open(&self.fs, &self.run_path(run)).await)? else { return Ok(()) };
            let note = |run: &mut Run| {
                run.logged_models.insert(id.to_string());
                Ok(())
            };
            match runs::update(&dir, run, &note).await {
                Err(error) if !error.is_transient() => {}
                noted => return noted.map(drop),
            }

            let mut origins = Origins::default();
            origins.paths.insert(dir.path);
            consumers::register(&self.fs, &origins, &model.volume, model.attr.ino, &model.path).await
        })
    }

    /// Makes the directory of a run's logged model, under all policies of the run.
    pub(super) async fn begin_model(&self, models: &Dir, id: ModelId, run: RunId) -> Result<()> {
        let dir = models.make(&id.to_string()).await?;
        self.note_model(run, id, &dir).await?;

        let covered = self.cover_model(run, id).await;
        if covered.is_err() {
            // Without its document, what stays is never listed.
            let _ = self.fs.remove_dir(&dir.path).await;
        }
        covered
    }

    pub(super) fn cover_model(&self, run: RunId, model: ModelId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let path = self.logged_model_path(model);
            let mut origins = Origins::default();
            visible(origins.add_path(&self.fs, &self.run_path(run), &format!("runs:/{run}")).await)?;
            let strict = origins.policies.clone();
            origins.pass_on_to(&self.fs, &path).await?;

            let mut policies = origins.policies.inherited();
            for each in &mut policies {
                if !strict.passes_on(&each.policy) {
                    *each = of_run(&each.policy, &self.run_path(run));
                }
            }
            cover(&self.fs, &path, policies).await
        })
    }

    /// Passes on the strict policies of one directory to another.
    pub(super) async fn cover_from(&self, from: &str, to: &str) -> Result<()> {
        let mut origins = Origins::default();
        visible(origins.add_path(&self.fs, from, from).await)?;
        cover(&self.fs, to, origins.policies.inherited()).await
    }

    /// Makes a logged model an origin of a run that scores it. It is among the inputs that MLflow's clients see only if
    /// the run lacks one of its strict policies.
    pub(super) async fn inherit_scored(&self, run: &Dir, id: RunId, model: &str) -> Result<()> {
        let Some(parsed) = model.parse().ok().filter(|_| self.fs.client().is_authenticated()) else { return Ok(()) };
        let inherit = async {
            if !self.is_as_closed(run, &self.model_dir(parsed).await?).await? {
                return Box::pin(self.log_inputs(id, Vec::new(), &[model.into()])).await;
            }

            let stored = run.read::<Run>(runs::DOCUMENT).await?.unwrap_or_default();
            let is_recorded = stored.scored_models.contains(model) || stored.model_inputs.contains(model);
            if is_recorded || models_of(&stored).contains(&parsed) {
                return Ok(());
            }

            let origins = Box::pin(self.inherit_inputs(run, &[], &[format!("models:/{model}")])).await?;
            Box::pin(self.inherit_tagged(id, Some(origins))).await?;
            let note = |run: &mut Run| {
                run.scored_models.insert(model.into());
                Ok(())
            };
            runs::update(run, id, &note).await.map(drop)
        };
        // A user who may not read the model has not evaluated it.
        visible(inherit.await).map(drop)
    }

    /// Whether a directory has all strict policies of another, so that it may repeat the other's metrics.
    pub(super) async fn is_as_closed(&self, dir: &Dir, other: &Dir) -> Result<bool> {
        if !self.fs.client().is_authenticated() {
            return Ok(true);
        }
        let needed = governing(&self.fs, &other.path).await?.strict;
        if needed.is_empty() {
            return Ok(true);
        }

        let present = governing(&self.fs, &dir.path).await?;
        Ok(needed.iter().all(|policy| present.strict.contains(policy) || present.attached.contains(policy)))
    }
}

fn parent_of(tags: &Pairs) -> Option<RunId> {
    tags.get(PARENT_TAG)?.parse().ok()
}

/// Puts a warning before a run's earlier ones.
pub(super) async fn warn(dir: &Dir, id: RunId, warning: &str) -> Result<()> {
    tracing::warn!("{warning}");
    let add = |run: &mut Run| {
        let all = run.tags.entry(WARNING_TAG.into()).or_default();
        if !all.contains(warning) {
            *all = as_tag(&format!("{warning}\n{all}"));
        }
        Ok(())
    };
    runs::update(dir, id, &add).await.map(drop)
}

pub(super) fn as_tag(warnings: &str) -> String {
    warnings.trim_end().chars().take(MAX_TAG_CHARS).collect()
}

/// The directories of the logged models of the run at a path, or of all runs in it. None for any other path.
pub(crate) fn logged_models_at<'a>(fs: &'a Fs, path: &'a str) -> BoxFuture<'a, Result<BTreeSet<String>>> {
    Box::pin(async move {
        let mut found = BTreeSet::new();
        let path = path::canonicalize(fs, path).await?;
        let run = split(&path).1.parse::<RunId>().ok();
        let (experiment, name) = split(if run.is_some() { split(&path).0 } else { path.as_str() });
        if name != RUNS {
            return Ok(found);
        }

        // The run knows those in other experiments, and those that this user may not read.
        let mut is_run_read = false;
        if let Some(id) = run {
            let roots = Roots { experiments: join(split(experiment).0, ""), ..Roots::default() };
            let tracking = Tracking::new(fs.clone(), Arc::new(roots), Arc::new(RevisionCache::new(0)));
            if let Some(run) = visible(tracking.run(id).await)? {
                found.extend(models_of(&run).into_iter().map(|id| tracking.logged_model_path(id)));
                is_run_read = true;
            }
        }

        let Some(models) = optional(Dir::open(fs, &join(experiment, MODELS)).await)? else { return Ok(found) };
        let listed = match models.subdirectories().await {
            // The leader reads the models' documents for a governor who may not.
            Err(error) if error.is_denied() => {
                let dir = fs.locate(experiment).await?;
                let mut all = dir.volume.logged_models(fs.cred(), dir.found.ino, "").await.map_err(|_| error)?;
                all.retain(|(_, its_run)| its_run.parse::<RunId>().is_ok_and(|id| run.is_none_or(|run| run == id)));
                found.extend(all.iter().map(|(model, _)| join(&models.path, model)));
                return Ok(found);
            }
            listed => listed?,
        };

        for (name, attr) in listed {
            if name.parse::<ModelId>().is_err() {
                continue;
            }
            let dir = models.listed(&name, attr);
            let read = dir.read::<LoggedModel>(logged_model::DOCUMENT).await;
            let model = if is_run_read { visible(read)?.flatten() } else { read? };
            let its_run = model.and_then(|model| model.run_id.parse::<RunId>().ok());
            if its_run.is_some() && (run.is_none() || its_run == run) {
                found.insert(dir.path);
            }
        }
        Ok(found)
    })
}

/// Lets the directory at a path, if there is one, inherit those of the policies that it has not inherited yet.
pub(crate) fn cover<'a>(fs: &'a Fs, path: &'a str, mut policies: Vec<Inherited>) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        if policies.is_empty() {
            return Ok(());
        }
        let Some(present) = optional(governing(fs, path).await)? else { return Ok(()) };
        policies.retain(|new| present.inherited.iter().all(|known| known.policy != new.policy));
        let Some(Inherited { policy, input, .. }) = policies.first().cloned() else { return Ok(()) };

        let dir = fs.locate(path).await?;
        match dir.volume.inherit(fs.cred(), dir.found.ino, policies).await.at(path) {
            Err(error) if error.is_denied() => Err(Error::Denied(format!(
                "{path} must inherit policy {policy} from {input}, and you may not close it: ask a governor"
            ))),
            inherited => inherited,
        }
    })
}

pub(super) fn models_of(run: &Run) -> Vec<ModelId> {
    let ids: BTreeSet<&String> = run.model_outputs.iter().map(|(id, _)| id).chain(&run.logged_models).collect();
    ids.into_iter().filter_map(|id| id.parse().ok()).collect()
}
