//! Ben's training program. It logs runs and registers models as MLflow's client does through the gateway.

use std::path::Path;
use std::sync::Arc;

use futures::future::try_join_all;
use serde_json::json;
use weft_client::fs::Fs;
use weft_dataops::RevisionCache;
use weft_dataops::tracking::{
    Batch, Dataset, ExperimentId, Metric, NAME_TAG, NewVersion, Pairs, Run, Status, Tracking, now_ms,
};

use super::plant::{self, Model};
use super::story::DATASET;
use super::terminal::detail;
use crate::connect::{close, connect_with, load_credential};
use crate::dev::cluster::DevCluster;
use crate::failure::{Doing, Failure};
use crate::system;

/// Of the experiment, and of the registered model.
const NAME: &str = "overheating";
const DESCRIPTION: &str = "Predicts from its temperature whether a machine fails.";
const ARTIFACT: &str = "model.txt";
const CACHE_BYTES: usize = 1 << 20;

pub(super) struct Trainer {
    tracking: Tracking,
    experiment: ExperimentId,
    csv: String,
}

impl Trainer {
    /// Creates the experiment and the registered model.
    pub(super) async fn start(cloud: &DevCluster, credential: &Path, csv: String) -> Result<Trainer, Failure> {
        let client = connect_with(cloud.connect_options(), Some(&load_credential(credential)?)).await?;
        let cache = Arc::new(RevisionCache::new(CACHE_BYTES));
        let tracking = Tracking::new(Fs::new(client, system::cred()), Arc::default(), cache);

        let experiment = tracking.create_experiment(NAME, None, Pairs::new()).await.doing("create the experiment")?;
        tracking.create_registered_model(NAME, DESCRIPTION, &Pairs::new()).await.doing("create the model")?;
        Ok(Trainer { tracking, experiment, csv })
    }

    /// Makes a run for each spacing of thresholds, registers the most accurate model, and returns its file.
    pub(super) async fn register_best(&self, spacings: &[usize]) -> Result<String, Failure> {
        let runs = try_join_all(spacings.iter().map(|spacing| self.train(*spacing))).await?;
        for (run, model) in &runs {
            detail(format!("run {} has an accuracy of {:.3}", run.name(), model.accuracy))?;
        }

        let best = runs.iter().max_by(|(_, one), (_, other)| one.accuracy.total_cmp(&other.accuracy));
        let (run, model) = best.ok_or_else(|| Failure::new("there is no run to register"))?;

        let mut new = NewVersion::default();
        new.source = format!("runs:/{}/{ARTIFACT}", run.id);
        new.description = format!("Warns above {} degrees", model.threshold);
        let version = self.tracking.register(NAME, new).await.doing("register the model")?;
        detail(format!("run {} is registered as version {} of {NAME}", run.name(), version.number()))?;
        Ok(file(model))
    }

    pub(super) async fn finish(self) -> Result<(), Failure> {
        close(self.tracking.fs().client()).await
    }

    async fn train(&self, spacing: usize) -> Result<(Run, Model), Failure> {
        let curve = plant::train(&self.csv, (40..100).step_by(spacing)).unwrap_or_default();
        let model = *curve.last().ok_or_else(|| Failure::new("the dataset is malformed"))?;

        let mut batch = Batch::default();
        batch.params.insert("spacing".into(), spacing.to_string());
        batch.params.insert("candidates".into(), curve.len().to_string());
        for (step, best) in (0..).zip(&curve) {
            batch.metrics.push(Metric::new("accuracy", best.accuracy, now_ms(), step));
            batch.metrics.push(Metric::new("threshold", best.threshold.into(), now_ms(), step));
        }

        let run = self.log(format!("spacing-{spacing}"), batch, file(&model)).await.doing("log a run")?;
        Ok((run, model))
    }

    async fn log(&self, name: String, batch: Batch, artifact: String) -> weft_dataops::Result<Run> {
        let tracking = &self.tracking;
        let run = tracking.create_run(self.experiment, "ben", now_ms(), [(NAME_TAG.into(), name)].into()).await?;
        tracking.log_inputs(run.id, vec![readings()], &[]).await?;
        tracking.log(run.id, batch).await?;

        let artifacts = format!("{}/artifacts", tracking.run_path(run.id));
        tracking.fs().create_dir_all(&artifacts).await?;
        tracking.fs().write(format!("{artifacts}/{ARTIFACT}"), artifact).await?;
        tracking.update_run(run.id, Some(Status::Finished), Some(now_ms()), "").await
    }
}

fn readings() -> Dataset {
    let mut dataset = Dataset::default();
    dataset.name = "readings".into();
    dataset.digest = "1".into();
    dataset.source_type = "local".into();
    dataset.source = json!({"uri": format!("{DATASET}@1")}).to_string();
    dataset.tags.insert("mlflow.data.context".into(), "training".into());
    dataset
}

fn file(model: &Model) -> String {
    format!("failure above {} degrees\n", model.threshold)
}
