//! A run, and the rules for changing it. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::filter::{Attribute, Entity, Key, Schema, Value};
use super::names::{check_key, check_pairs};
use super::search::Searchable;
use super::{Dataset, Metric, Pairs, Point, RunId, footprint};
use crate::error::{Error, Result};
use crate::governance::resolved::ResolvedOrigins;

/// The tag that holds a run's name.
pub const NAME_TAG: &str = "mlflow.runName";
/// The tag that holds the id of a nested run's parent.
pub const PARENT_TAG: &str = "mlflow.parentRunId";
/// The tag that holds the description of a run or an experiment.
pub const NOTE_TAG: &str = "mlflow.note.content";

const MAX_PARAM_CHARS: usize = 6000;
pub(super) const MAX_TAG_CHARS: usize = 8000;
const MAX_BATCH: usize = 1000;

/// One execution of a program. It is stored as `run.json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Run {
    pub(super) format: u32,
    /// The name of its directory.
    #[serde(skip)]
    pub id: RunId,
    /// Whether it or its experiment is deleted.
    #[serde(skip)]
    pub is_deleted: bool,
    /// The user that started it.
    pub user: String,
    /// How far it is.
    pub status: Status,
    /// In Unix milliseconds.
    pub start_ms: i64,
    /// In Unix milliseconds.
    pub end_ms: Option<i64>,
    /// The URI of its artifacts, if its experiment keeps them outside the cluster.
    pub artifact_location: Option<String>,
    /// Each is written once.
    pub params: Pairs,
    /// Its tags.
    pub tags: Pairs,
    /// The data that it read.
    pub datasets: Vec<Dataset>,
    /// The ids of the logged models that it read.
    pub model_inputs: BTreeSet<String>,
    /// The ids of the logged models that it made, each with its step.
    pub model_outputs: Vec<(String, i64)>,
    /// The ids of the logged models that name it as their run. They inherit the policies that it gets later.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) logged_models: BTreeSet<String>,
    /// The ids of the logged models that only its metrics name, and that `resolved` has.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) scored_models: BTreeSet<String>,
    /// The strict policies of its inputs that have been passed on to its earlier results.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) covered_policies: BTreeSet<String>,
    /// Those for which a search of all volumes has been asked for instead.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) reported_policies: BTreeSet<String>,
    /// The cluster's [stamp](weft_client::Client::index_stamp) when it was created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) index_stamp: Option<String>,
    /// What its inputs led to when they were logged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) resolved: Option<ResolvedOrigins>,
    /// The latest point of each metric. In the file, it is a checkpoint of the log up to `log_offset`.
    pub metrics: BTreeMap<String, Point>,
    pub(super) log_offset: u64,
}

/// How far a run is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
#[non_exhaustive]
pub enum Status {
    /// It has started.
    #[default]
    Running,
    /// It has not started yet.
    Scheduled,
    /// It has succeeded.
    Finished,
    /// It has failed.
    Failed,
    /// It was stopped.
    Killed,
}

/// What one call adds to a run.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Batch {
    /// A point that the run has already counts once.
    pub metrics: Vec<Metric>,
    /// A parameter that the run has must have the same value.
    pub params: Pairs,
    /// They replace those with the same keys.
    pub tags: Pairs,
}

impl Status {
    /// As MLflow writes it.
    pub fn name(self) -> &'static str {
        match self {
            Status::Running => "RUNNING",
            Status::Scheduled => "SCHEDULED",
            Status::Finished => "FINISHED",
            Status::Failed => "FAILED",
            Status::Killed => "KILLED",
        }
    }
}

impl Run {
    /// Its name, which need not be unique.
    pub fn name(&self) -> &str {
        self.tags.get(NAME_TAG).map_or("", String::as_str)
    }

    /// The run that it is nested in.
    pub fn parent(&self) -> Option<RunId> {
        self.tags.get(PARENT_TAG)?.parse().ok()
    }

    /// Where MLflow's clients keep its artifacts.
    pub fn artifact_uri(&self) -> String {
        let own = || format!("mlflow-artifacts:/{}/runs/{}/artifacts", self.id.experiment(), self.id);
        self.artifact_location.clone().unwrap_or_else(own)
    }

    /// About the memory that it takes.
    pub(super) fn footprint(&self) -> usize {
        let metrics: usize = self.metrics.keys().map(|key| key.len() + 96).sum();
        let datasets: usize = self.datasets.iter().map(Dataset::footprint).sum();
        let noted = self.logged_models.len() + self.scored_models.len();
        let models = (noted + self.model_inputs.len() + self.model_outputs.len()) * 96;
        let origins = self.resolved.as_ref().map_or(0, ResolvedOrigins::footprint);
        1024 + footprint(&self.params) + footprint(&self.tags) + metrics + datasets + models + origins
    }
}

impl Batch {
    pub(super) fn check(&self) -> Result<()> {
        let count = self.metrics.len() + self.params.len() + self.tags.len();
        if count > MAX_BATCH {
            let why = format!("a batch has at most {MAX_BATCH} metrics, parameters and tags, and this one has {count}");
            return Err(Error::Invalid(why));
        }

        for Metric { key, point, .. } in &self.metrics {
            check_key("metric", key)?;
            if point.time_ms < 0 {
                return Err(Error::Invalid(format!("the metric {key} has a negative timestamp")));
            }
        }
        check_pairs("parameter", &self.params, MAX_PARAM_CHARS)?;
        check_pairs("tag", &self.tags, MAX_TAG_CHARS)
    }

    /// Truncates long values, and returns a warning for each.
    pub(super) fn truncate(&mut self) -> Vec<String> {
        let mut warnings = truncate_values("parameter", &mut self.params, MAX_PARAM_CHARS);
        warnings.extend(truncate_values("tag", &mut self.tags, MAX_TAG_CHARS));
        warnings
    }
}

fn truncate_values(what: &str, pairs: &mut Pairs, max_chars: usize) -> Vec<String> {
    let mut warnings = Vec::new();
    for (key, value) in pairs {
        let Some((end, _)) = value.char_indices().nth(max_chars) else { continue };
        value.truncate(end);
        warnings.push(format!("the {what} {key} was truncated to {max_chars} characters"));
    }
    warnings
}

/// Adds parameters, none of which may change.
pub(super) fn add_params(params: &mut Pairs, more: &Pairs) -> Result<()> {
    for (key, value) in more {
        let known = params.entry(key.clone()).or_insert_with(|| value.clone());
        if known != value {
            let why = format!("{key} was logged as {known:?}, and cannot become {value:?}");
            return Err(Error::Invalid(format!("Changing param values is not allowed: {why}")));
        }
    }
    Ok(())
}

/// What the filters of runs can name.
pub const RUNS: Schema = Schema {
    entities: &[Entity::Metric, Entity::Param, Entity::Tag, Entity::Dataset],
    attributes: &[
        Attribute::listable(&["run_id"]),
        Attribute::text(&["run_name", "run name", "Run name", "Run Name"]),
        Attribute::text(&["status"]),
        Attribute::text(&["user_id"]),
        Attribute::text(&["artifact_uri"]),
        Attribute::number(&["start_time", "created", "Created"]),
        Attribute::number(&["end_time"]),
    ],
    has_null: true,
    has_lists: false,
    tie_breakers: &[("start_time", true), ("run_id", false)],
};

impl Searchable for Run {
    fn value(&self, key: &Key) -> Value<'_> {
        let name = key.name.as_str();
        match (key.entity, name) {
            (Entity::Metric, _) => self.metrics.get(name).map(|point| point.value.0).into(),
            (Entity::Param, _) => self.params.get(name).into(),
            (Entity::Tag, _) => self.tags.get(name).into(),
            (Entity::Dataset, _) => Value::Any(self.datasets.iter().filter_map(|each| each.field(name)).collect()),
            (Entity::Attribute, "run_id") => Value::Text(self.id.to_string().into()),
            (Entity::Attribute, "run_name") => self.tags.get(NAME_TAG).into(),
            (Entity::Attribute, "status") => Value::Text(self.status.name().into()),
            (Entity::Attribute, "user_id") => Some(&self.user).into(),
            (Entity::Attribute, "artifact_uri") => Value::Text(self.artifact_uri().into()),
            (Entity::Attribute, "start_time") => Value::Number(self.start_ms as f64),
            (Entity::Attribute, _) => self.end_ms.map(|ms| ms as f64).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_run_decodes_and_encodes_to_the_same_bytes() {
        let stored = include_str!("../../fixtures/run.json");
        let run: Run = serde_json::from_str(stored).unwrap();

        assert_eq!(run.name(), "calm-loom-7");
        assert_eq!(crate::dir::encode(&run), stored);
    }

    #[test]
    fn a_parameter_can_be_repeated_but_not_changed() {
        let pairs = |value: &str| Pairs::from([("depth".into(), value.into())]);
        let mut params = pairs("3");

        assert!(add_params(&mut params, &pairs("3")).is_ok());
        assert!(add_params(&mut params, &pairs("4")).unwrap_err().to_string().contains("depth was logged as \"3\""));
    }
}
