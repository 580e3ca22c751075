//! One run, with links to the data that it read and the models that it made.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Path, Query, State};
use maud::{Markup, html};
use weft_client::fs::Fs;
use weft_dataops::tracking::{ModelStatus, NAME_TAG, NOTE_TAG, PARENT_TAG, Run, RunId, Tracking};

use super::columns::Columns;
use super::register::{self, Candidate};
use super::{
    SECTION, artifacts, curves, dataset_link, description, duration, edit, experiment_link, is_running, matching,
    run_link, run_name, started, status,
};
use crate::App;
use crate::auth::User;
use crate::error::Result;
use crate::layout::{PAGE_ROWS, Page, copyable, number, pairs, table, tag, url};
use crate::pages::{preview, release};
use crate::params::Params;
use crate::rights;

pub(crate) async fn show(
    State(app): State<App>,
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Path(id): Path<String>,
    Query(params): Query<Params>,
) -> Result {
    let tracking = app.tracking(fs);
    let stored = tracking.stored_id(id.parse()?).await?;
    let run = Arc::new(tracking.run(stored).await?);
    // MLflow's clients find the logged models of an imported run only by its former id.
    let shown = tracking.former_ids([stored].into()).await?.remove(&stored).unwrap_or(stored);
    let experiment = tracking.experiment(run.id.experiment()).await?;
    let parent = match run.parent() {
        Some(parent) => tracking.run(parent).await.ok(),
        None => None,
    };

    let (models, mut candidates) = models(&tracking, run.id).await?;
    let curves = curves::render(&tracking, std::slice::from_ref(&run), &params).await?;
    let children = children(&tracking, run.id, &params).await?;
    let artifacts =
        artifacts::render(tracking.fs(), format!("{}/artifacts", tracking.run_path(run.id)).as_ref()).await?;

    for dir in &artifacts.models {
        candidates.push(Candidate { label: format!("artifacts/{dir}"), source: format!("runs:/{}/{dir}", run.id) });
    }
    let registration = Box::pin(register::form(&tracking, &user, run.id, &candidates, artifacts.is_complete)).await?;

    let path = tracking.run_path(run.id);
    let rights = rights::at(tracking.fs(), path.as_ref()).await?;
    let inherited = crate::pages::strict::inherited(tracking.fs(), &path, rights.is_mutable.then_some(&user)).await?;

    let tags = run.tags.iter().filter(|(key, _)| ![NAME_TAG, NOTE_TAG, PARENT_TAG].contains(&key.as_str()));
    let tags = tags.filter(|(key, value)| !(key.as_str() == "mlflow.user" && is_key_id(value)));
    let body = html! {
        p.crumbs {
            a href=(SECTION) { "Experiments" } " / " (experiment_link(&experiment))
            @if let Some(parent) = &parent { " / " (run_link(parent)) }
        }
        @if rights.may_write() && !experiment.is_deleted { (edit::forms(&user, &run)) }
        div.halves { (overview(&run, shown)) (models) }
        (registration) (inherited)
        (description(&run.tags))
        div.halves {
            (pairs("Metrics", run.metrics.iter().map(|(key, point)| (key, number(point.value.0)))))
            (pairs("Parameters", &run.params))
        }
        (curves) (children) (artifacts.listing)
        (pairs("Tags", tags))
    };

    let page = Page::new(SECTION, run_name(&run), body);
    Ok(if is_running(&run) { page.live() } else { page })
}

/// Gateways of Weft 0.2.1 store the id of the author's key in a tag.
fn is_key_id(text: &str) -> bool {
    text.strip_prefix("WEFT").is_some_and(|digits| digits.len() == 16 && u64::from_str_radix(digits, 16).is_ok())
}

fn overview(run: &Run, id: RunId) -> Markup {
    html! {
        dl.card {
            dt { "Status" } dd { (status(run)) " " (duration(run)) }
            dt { "Started" } dd { (started(run)) " by " (run.user) }
            dt { "Run ID" } dd { (copyable(&id.to_string())) }
            @if let Some(source) = run.tags.get("mlflow.source.name") { dt { "Source" } dd { (preview::cell(source)) } }
            @if let Some(commit) = run.tags.get("mlflow.source.git.commit") { dt { "Commit" } dd { code { (commit) } } }
            @if let Some(location) = &run.artifact_location { dt { "Artifacts" } dd { code { (location) } } }
            @for dataset in &run.datasets {
                dt { "Data" }
                dd {
                    (dataset_link(dataset)) " "
                    @if let Some(context) = dataset.context() { (tag("", context)) " " }
                    code.muted { (dataset.digest) }
                }
            }
        }
    }
}

/// The models that the run logged, and the versions that were registered from it. Also returns the complete models.
async fn models(tracking: &Tracking, id: RunId) -> Result<(Markup, Vec<Candidate>)> {
    let logged =
        tracking.search_logged_models(&[id.experiment()], &[], &matching(format!("source_run_id = '{id}'"))).await?;
    let versions = tracking.search_versions(&matching(format!("run_id = '{id}'"))).await?;

    let mut candidates = Vec::new();
    for model in &logged.items {
        if model.status == ModelStatus::Ready && model.artifact_location.is_none() {
            let label = format!("{} ({})", preview::cell(&model.name), model.id);
            candidates.push(Candidate { label, source: format!("models:/{}", model.id) });
        }
    }

    let card = html! {
        @if !logged.items.is_empty() || !versions.items.is_empty() { dl.card {
            @for version in &versions.items {
                dt { "Registered as" }
                dd {
                    a href=(release::version_url(&version.details.release.path, version.number())) {
                        (version.name) ", version " (version.number())
                    }
                    @for alias in version.aliases() { " " (tag("kind", alias)) }
                }
            }
            @for model in &logged.items {
                dt { "Logged model" }
                dd {
                    @if model.artifact_location.is_some() { (model.name) } @else {
                        a href=(url("/files", format!("{}/artifacts", tracking.logged_model_path(model.id)))) {
                            (model.name)
                        }
                    }
                    " " (tag("", model.status.name().to_lowercase()))
                    (copyable(&format!("models:/{}", model.id)))
                }
            }
        } }
    };
    Ok((card, candidates))
}

async fn children(tracking: &Tracking, id: RunId, params: &Params) -> Result<Markup> {
    let mut search = matching(format!("tags.`{PARENT_TAG}` = '{id}'"));
    search.limit = PAGE_ROWS;
    let runs = tracking.search_runs(&[id.experiment()], &search).await?.items;

    let columns = Columns::of(&runs).shown(params);
    let head: Vec<_> = ["Run", "Status"].into_iter().chain(columns.iter().map(|column| column.name)).collect();
    let compared: Vec<_> = runs.iter().map(|run| format!("run={}", run.id)).collect();
    Ok(html! {
        @if !runs.is_empty() {
            h2 { "Child runs" }
            p.row {
                a.button href={ "/compare?" (compared.join("&")) } { "Compare" }
                a.button href={ "/experiments/" (id.experiment()) "?q=" (urlencoding::encode(&search.filter)) } {
                    "Filter and sort"
                }
            }
            (table(&head, html! { @for run in &runs { tr {
                th scope="row" { (run_link(run)) } td { (status(run)) }
                @for column in &columns { td { (column.text(run).unwrap_or_default()) } }
            } } }))
        }
    })
}
