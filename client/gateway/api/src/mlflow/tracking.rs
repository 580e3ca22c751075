//! The calls on experiments, runs and logged models.

use futures::future::BoxFuture;
use serde_json::json;
use tokio::sync::Semaphore;
use weft_client::Caller;
use weft_dataops::tracking::{
    Batch, Dataset, DatasetFilter, ExperimentId, LoggedModel, ModelId, NAME_TAG, Order, Tracking, now_ms,
};

use super::fields::Fields;
use super::{imports, reply, unsupported};
use crate::call::{ok, parse_json};
use crate::error::{Cause, Result};

const MAX_RESULTS: i64 = 50_000;

/// A search holds a listing of all runs, and a history all points of a metric.
static LARGE_READS: Semaphore = Semaphore::const_new(4);

pub(super) fn experiments<'a>(store: &'a Tracking, action: &'a str, fields: Fields) -> BoxFuture<'a, Result> {
    Box::pin(async move {
        let id = || fields.id("experiment_id");
        let one = |experiment| ok(&json!({ "experiment": reply::experiment(&experiment) }));

        match action {
            "create" => {
                let location = fields.optional("artifact_location")?.filter(|uri| !uri.is_empty());
                let id = store.create_experiment(&fields.text("name")?, location, fields.tags()?).await?;
                return ok(&json!({ "experiment_id": id.to_string() }));
            }
            "get" => return one(store.experiment(id()?).await?),
            "get-by-name" => return one(store.experiment_by_name(&fields.required("experiment_name")?).await?),
            "search" => {
                let found = store.search_experiments(&fields.search(1000, MAX_RESULTS)?).await?;
                return reply::page("experiments", &found, reply::experiment);
            }
            "update" => store.rename_experiment(id()?, &fields.required("new_name")?).await?,
            "delete" | "restore" => store.set_experiment_deleted(id()?, action == "delete").await?,
            "set-experiment-tag" | "delete-experiment-tag" => {
                let (key, value) = fields.pair()?;
                store.tag_experiment(id()?, &key, action.starts_with("set").then_some(&value)).await?;
            }
            _ => return Err(unsupported(&["experiments", action])),
        }
        reply::done()
    })
}

pub(super) fn runs<'a>(
    store: &'a Tracking,
    caller: &'a Caller,
    action: &'a str,
    fields: Fields,
) -> BoxFuture<'a, Result> {
    Box::pin(async move {
        let id = || fields.run_id();
        match action {
            "create" => return create_run(store, caller, &fields).await,
            "get" => return ok(&json!({ "run": reply::run(&store.run(id()?).await?) })),
            "search" => {
                let _turn = LARGE_READS.acquire().await;
                let found = store.search_runs(&experiment_ids(&fields)?, &fields.search(1000, MAX_RESULTS)?).await?;
                return reply::page("runs", &found, |run| reply::run(run));
            }
            "update" => {
                let name = fields.text("run_name")?;
                let run = store.update_run(id()?, fields.typed("status")?, fields.integer("end_time")?, &name).await?;
                return ok(&json!({ "run_info": reply::run_info(&run) }));
            }
            "delete" | "restore" => store.set_run_deleted(id()?, action == "delete").await?,
            "log-batch" | "log-metric" | "log-parameter" | "set-tag" => {
                store.log_truncated(id()?, batch(action, &fields)?).await?
            }
            "delete-tag" => store.untag_run(id()?, &fields.required("key")?).await?,
            "log-inputs" => {
                let datasets = fields.objects("datasets")?.iter().map(dataset).collect::<Result<_>>()?;
                let models: Vec<String> = models(&fields)?.into_iter().map(|(id, _)| id).collect();
                store.log_inputs(id()?, datasets, &models).await?;
            }
            "outputs" => store.log_outputs(id()?, &models(&fields)?).await?,
            "log-model" => {
                let description = parse_json(fields.required("model_json")?.as_bytes())?;
                store.log_model_description(id()?, &description).await?;
            }
            _ => return Err(unsupported(&["runs", action])),
        }
        reply::done()
    })
}

async fn create_run(store: &Tracking, caller: &Caller, fields: &Fields) -> Result {
    let mut tags = fields.tags()?;
    let name = fields.text("run_name")?;
    if !name.is_empty() && tags.insert(NAME_TAG.into(), name.clone()).is_some_and(|tag| !tag.is_empty() && tag != name)
    {
        return Err(Cause::Invalid.with(format!("'run_name' and the tag {NAME_TAG} have different values")));
    }

    // A cluster with users knows who is calling. The tag `mlflow.user` keeps the login name.
    let claimed = fields.optional("user_id")?.filter(|_| !caller.fs.client().is_authenticated());
    let user = claimed.as_ref().unwrap_or(&caller.name);
    let experiment = fields.optional("experiment_id")?.map_or(Ok(ExperimentId::DEFAULT), |id| id.parse())?;

    let run = store.create_run(experiment, user, fields.integer("start_time")?.unwrap_or_else(now_ms), tags).await?;
    ok(&json!({ "run": reply::run(&run) }))
}

fn batch(action: &str, fields: &Fields) -> Result<Batch> {
    let mut batch = Batch::default();
    match action {
        "log-metric" => batch.metrics.push(fields.metric()?),
        "log-parameter" => batch.params.extend([fields.pair()?]),
        "set-tag" => batch.tags.extend([fields.pair()?]),
        _ => {
            batch.metrics = fields.objects("metrics")?.iter().map(Fields::metric).collect::<Result<_>>()?;
            batch.params = fields.params()?;
            batch.tags = fields.tags()?;
        }
    }
    Ok(batch)
}

fn dataset(input: &Fields) -> Result<Dataset> {
    let fields = input.objects("dataset")?.pop().unwrap_or_default();
    let mut dataset = Dataset::default();
    dataset.name = fields.required("name")?;
    dataset.digest = fields.required("digest")?;
    dataset.source_type = fields.text("source_type")?;
    dataset.source = fields.text("source")?;
    dataset.schema = fields.optional("schema")?;
    dataset.profile = fields.optional("profile")?;
    dataset.tags = input.tags()?;
    Ok(dataset)
}

/// Ids with steps.
fn models(fields: &Fields) -> Result<Vec<(String, i64)>> {
    let model = |model: &Fields| Ok((model.required("model_id")?, model.integer("step")?.unwrap_or(0)));
    fields.objects("models")?.iter().map(model).collect()
}

/// An experiment that does not exist has no matches.
fn experiment_ids(fields: &Fields) -> Result<Vec<ExperimentId>> {
    let ids = fields.texts("experiment_ids")?.into_iter().map(|id| id.parse());
    Ok(ids.filter(|id| !matches!(id, Err(weft_dataops::Error::NotFound(_)))).collect::<Result<_, _>>()?)
}

pub(super) async fn history(store: &Tracking, fields: Fields) -> Result {
    let key = fields.required("metric_key")?;
    let search = fields.unordered_search(i32::MAX.into(), i32::MAX.into())?;
    let start = if search.page_token.is_empty() { Ok(0) } else { search.page_token.parse() };
    let start: usize = start.map_err(|_| Cause::Invalid.with("Invalid page token"))?;

    let _turn = LARGE_READS.acquire().await;
    let all = store.history(fields.run_id()?, &key).await?;

    let end = start.saturating_add(search.limit).min(all.len());
    let next = (end < all.len()).then(|| end.to_string());
    reply::list("metrics", &all[start.min(end)..end], next.as_deref(), |point| reply::point(&key, point))
}

pub(super) fn logged_models<'a>(
    store: &'a Tracking,
    method: &'a str,
    route: &'a [&str],
    fields: Fields,
) -> BoxFuture<'a, Result> {
    Box::pin(async move {
        let one = |model| ok(&json!({ "model": reply::logged_model(&model) }));
        let (id, rest): (ModelId, _) = match (method, route) {
            ("POST", []) => {
                let mut new = LoggedModel::default();
                new.name = fields.text("name")?;
                new.model_type = fields.text("model_type")?;
                new.run_id = fields.text("source_run_id")?;
                new.params = fields.params()?;
                new.tags = fields.tags()?;
                return one(store.create_logged_model(fields.id("experiment_id")?, new).await?);
            }
            ("POST", ["search"]) => return search_logged_models(store, &fields).await,
            (_, [id, rest @ ..]) => (imports::stored_model(store, id).await?.parse()?, rest),
            (_, []) => return Err(unsupported(&["logged-models"])),
        };

        match (method, rest) {
            ("GET", []) => {}
            ("PATCH", []) => store.finish_logged_model(id, fields.typed("status")?.unwrap_or_default()).await?,
            ("PATCH", ["tags"]) => store.tag_logged_model(id, &fields.tags()?).await?,
            ("POST", ["params"]) => store.log_model_params(id, &fields.params()?).await?,
            ("DELETE", ["tags", key @ ..]) => store.untag_logged_model(id, &key.join("/")).await?,
            ("DELETE", []) => {
                store.delete_logged_model(id).await?;
                return reply::done();
            }
            _ => return Err(unsupported(route)),
        }
        one(store.logged_model_or_version(id).await?)
    })
}

async fn search_logged_models(store: &Tracking, fields: &Fields) -> Result {
    let dataset = |each: &Fields| -> Result<_> {
        Ok(DatasetFilter::new(each.required("dataset_name")?, each.text("dataset_digest")?))
    };
    let datasets: Vec<_> = fields.objects("datasets")?.iter().map(dataset).collect::<Result<_>>()?;

    let mut search = fields.unordered_search(100, MAX_RESULTS)?;
    for each in fields.objects("order_by")? {
        let order = Order::new(&each.required("field_name")?, each.flag("ascending")? == Some(false))?;
        search.order.push(order.on(dataset(&each).ok()));
    }

    let _turn = LARGE_READS.acquire().await;
    let found = store.search_logged_models(&experiment_ids(fields)?, &datasets, &search).await?;
    reply::page("models", &found, |model| reply::logged_model(model))
}
