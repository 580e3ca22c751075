//! MLflow's entities in protobuf's JSON. Ids and versions are strings, and a field without a value is left out.

use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Value, json};
use weft_dataops::tracking::{Experiment, LoggedModel, Metric, Page, Pairs, Point, RegisteredModel, Run, Version};

use crate::call::ok;
use crate::error::Result;

pub(super) fn done() -> Result {
    ok(&json!({}))
}

/// A page of results. Each is converted as it is written, so a large page never exists as a tree of values.
pub(super) fn page<T>(name: &str, page: &Page<T>, convert: impl Fn(&T) -> Value) -> Result {
    list(name, &page.items, page.next.as_deref(), convert)
}

pub(super) fn list<T>(name: &str, items: &[T], next: Option<&str>, convert: impl Fn(&T) -> Value) -> Result {
    ok(&List { name, items: Items(items, convert), next })
}

struct List<'a, I> {
    name: &'a str,
    items: I,
    next: Option<&'a str>,
}

struct Items<'a, T, F>(&'a [T], F);

impl<I: Serialize> Serialize for List<'_, I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry(self.name, &self.items)?;
        if let Some(next) = self.next {
            map.serialize_entry("next_page_token", next)?;
        }
        map.end()
    }
}

impl<T, F: Fn(&T) -> Value> Serialize for Items<'_, T, F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(&self.1))
    }
}

/// An object without its nulls. Unlike `json!`, it copies no value.
fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    Value::Object(
        fields.into_iter().filter(|(_, value)| !value.is_null()).map(|(key, value)| (key.into(), value)).collect(),
    )
}

fn filled(text: &str) -> Value {
    if text.is_empty() { Value::Null } else { text.into() }
}

fn pairs(pairs: &Pairs) -> Value {
    pairs.iter().map(|(key, value)| object([("key", key.as_str().into()), ("value", value.as_str().into())])).collect()
}

fn stage(is_deleted: bool) -> Value {
    if is_deleted { "deleted" } else { "active" }.into()
}

pub(super) fn point(key: &str, point: &Point) -> Value {
    json!({ "key": key, "value": point.value, "timestamp": point.time_ms, "step": point.step })
}

pub(super) fn experiment(experiment: &Experiment) -> Value {
    object([
        ("experiment_id", experiment.id.to_string().into()),
        ("name", experiment.name.as_str().into()),
        ("artifact_location", experiment.artifact_uri().into()),
        ("lifecycle_stage", stage(experiment.is_deleted)),
        ("creation_time", experiment.created_ms.into()),
        ("last_update_time", experiment.updated_ms.into()),
        ("tags", pairs(&experiment.tags)),
    ])
}

pub(super) fn run_info(run: &Run) -> Value {
    object([
        ("run_id", run.id.to_string().into()),
        ("run_uuid", run.id.to_string().into()),
        ("run_name", run.name().into()),
        ("experiment_id", run.id.experiment().to_string().into()),
        ("user_id", run.user.as_str().into()),
        ("status", run.status.name().into()),
        ("start_time", run.start_ms.into()),
        ("end_time", run.end_ms.into()),
        ("artifact_uri", run.artifact_uri().into()),
        ("lifecycle_stage", stage(run.is_deleted)),
    ])
}

/// R's client fails on an empty list where MLflow's server sends none.
fn some(list: Value) -> Value {
    if list.as_array().is_some_and(Vec::is_empty) { Value::Null } else { list }
}

pub(super) fn run(run: &Run) -> Value {
    let datasets = run.datasets.iter().map(|each| {
        let dataset = object([
            ("name", each.name.as_str().into()),
            ("digest", each.digest.as_str().into()),
            ("source_type", each.source_type.as_str().into()),
            ("source", each.source.as_str().into()),
            ("schema", each.schema.clone().into()),
            ("profile", each.profile.clone().into()),
        ]);
        object([("tags", pairs(&each.tags)), ("dataset", dataset)])
    });

    let metrics = run.metrics.iter().map(|(key, each)| point(key, each)).collect();
    let inputs = run.model_inputs.iter().map(|id| json!({ "model_id": id })).collect();
    let outputs = run.model_outputs.iter().map(|(id, step)| json!({ "model_id": id, "step": step })).collect();

    let data = [("metrics", some(metrics)), ("params", some(pairs(&run.params))), ("tags", some(pairs(&run.tags)))];
    object([
        ("info", run_info(run)),
        ("data", object(data)),
        ("inputs", object([("dataset_inputs", some(datasets.collect())), ("model_inputs", some(inputs))])),
        ("outputs", object([("model_outputs", some(outputs))])),
    ])
}

pub(super) fn logged_model(model: &LoggedModel) -> Value {
    let metric = |metric: &Metric| {
        let subject = metric.subject.clone().unwrap_or_default();
        object([
            ("key", metric.key.as_str().into()),
            ("value", json!(metric.point.value)),
            ("timestamp", metric.point.time_ms.into()),
            ("step", metric.point.step.into()),
            ("model_id", model.id.to_string().into()),
            ("run_id", filled(&subject.run_id)),
            ("dataset_name", filled(&subject.dataset_name)),
            ("dataset_digest", filled(&subject.dataset_digest)),
        ])
    };

    let info = object([
        ("model_id", model.id.to_string().into()),
        ("experiment_id", model.id.experiment().to_string().into()),
        ("name", model.name.as_str().into()),
        ("creation_timestamp_ms", model.created_ms.into()),
        ("last_updated_timestamp_ms", model.updated_ms.into()),
        ("artifact_uri", model.artifact_uri().into()),
        ("status", json!(model.status)),
        ("model_type", filled(&model.model_type)),
        ("source_run_id", filled(&model.run_id)),
        ("tags", pairs(&model.tags)),
    ]);
    let data = object([("params", pairs(&model.params)), ("metrics", model.metrics.iter().map(metric).collect())]);
    object([("info", info), ("data", data)])
}

pub(super) fn version(version: &Version) -> Value {
    let registration = &version.registration;
    object([
        ("name", version.name.as_str().into()),
        ("version", version.number().to_string().into()),
        ("creation_timestamp", registration.time_ms.into()),
        ("last_updated_timestamp", version.updated_ms.into()),
        ("user_id", version.details.release.info.publisher.name.as_str().into()),
        ("current_stage", version.stage.name().into()),
        ("description", version.description.as_str().into()),
        ("source", registration.source.as_str().into()),
        ("run_id", registration.run_id.as_str().into()),
        ("run_link", registration.run_link.as_str().into()),
        ("model_id", filled(&registration.model_id)),
        ("status", "READY".into()),
        ("tags", some(pairs(&version.tags))),
        ("aliases", some(version.aliases().collect())),
    ])
}

pub(super) fn registered_model(model: &RegisteredModel) -> Value {
    let mut aliases = Vec::new();
    for version in &model.versions {
        aliases
            .extend(version.aliases().map(|alias| json!({ "alias": alias, "version": version.number().to_string() })));
    }

    object([
        ("name", model.name.as_str().into()),
        ("creation_timestamp", model.created_ms.into()),
        ("last_updated_timestamp", model.updated_ms.into()),
        ("description", filled(&model.description)),
        ("latest_versions", some(model.latest_versions().into_iter().map(version).collect())),
        ("tags", some(pairs(&model.tags))),
        ("aliases", some(aliases.into())),
    ])
}
