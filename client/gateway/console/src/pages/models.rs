//! The list of models, and the parts that the page of a release has only for a model.

use std::collections::BTreeMap;

use axum::Extension;
use axum::extract::Query;
use axum::http::Uri;
use maud::{Markup, html};
use weft_client::fs::Fs;
use weft_dataops::catalog::Catalog;
use weft_dataops::release::{Details, Kind, Ref, Reference, Releases};
use weft_dataops::tracking::{RunId, Stage, Tracking, Version};

use super::release::version_url;
use super::snippets::{Api, Loadable};
use super::tracking::{run_link, tags};
use super::{LATEST, catalog, preview};
use crate::error::Result;
use crate::layout::{Page, Paging, empty, number, stamp, table, tag, url};
use crate::markdown;
use crate::params::Params;

pub(super) const SECTION: &str = "/models";
const MAX_METRICS: usize = 3;

pub(crate) async fn list(
    Extension(fs): Extension<Fs>,
    Query(params): Query<Params>,
    Query(paging): Query<Paging>,
    uri: Uri,
) -> Result {
    let releases = Releases::new(fs, Kind::Model);
    let words = params.get("q").to_lowercase();
    let mut found = releases.find("/").await?;
    found.retain(|model| words.split_whitespace().all(|word| model.path.to_lowercase().contains(word)));

    let mut rows = Vec::new();
    for model in paging.of(&found) {
        let reference =
            Reference { path: model.path.clone(), at: Ref::Version(model.versions.iter().copied().max().unwrap_or(0)) };
        // One model that cannot be read must not hide the others.
        let latest = releases.details(&reference).await.ok().map(|details| details.annotated().info);
        rows.push(html! { tr {
            th.wrap scope="row" { a href=(url("/releases", &model.path)) { (model.path) } }
            td.wrap { @for (alias, version) in model.aliases.iter().filter(|(alias, _)| *alias != LATEST) {
                a.tag.kind href=(version_url(&model.path, *version)) { "@" (alias) " → " (version) } " "
            } }
            @if let Some(info) = latest {
                td { "Version " (info.version) }
                td.wrap { (first_metrics(&info.metrics)) }
                td.muted { (stamp(&info.time)) } td { (info.publisher.name) }
            } @else { td.muted colspan="4" { @if model.versions.is_empty() { "No versions" } } }
        } });
    }

    let body = html! {
        form.row role="search" {
            label.wide { "Search" input type="search" name="q" value=(params.get("q")) placeholder="Words of a path"; }
            button.primary { "Search" }
        }
        @if rows.is_empty() {
            (empty("No model matches. Register or publish one.", "weft model publish DIR /models/NAME"))
        } @else {
            div.stacked {
                (table(&["Model", "Aliases", "Latest", "Its metrics", "Published", "By"], html! {
                    @for row in rows { (row) }
                }))
            }
        }
        (paging.links(found.len(), uri.query()))
    };
    Ok(Page::new(SECTION, "Models", body))
}

fn first_metrics(metrics: &BTreeMap<String, f64>) -> Markup {
    html! {
        @for (name, value) in metrics.iter().take(MAX_METRICS) { div { span.muted { (name) } " " (number(*value)) } }
        @if metrics.len() > MAX_METRICS { div.muted { (metrics.len() - MAX_METRICS) " more" } }
    }
}

/// What the catalog and the registry say about all versions.
pub(super) async fn about(tracking: &Tracking, path: &str) -> Markup {
    let listed = Catalog::new(tracking.fs().clone()).show(path).await.ok();
    let registered = match tracking.registered_name(path) {
        Some(name) => tracking.registered_model(&name).await.ok(),
        None => None,
    };

    html! {
        p.labels {
            @if let Some(listed) = &listed {
                span.muted { (catalog::summary(listed)) } (catalog::tag_links(&listed.entry))
            }
            @if let Some(model) = &registered { (tags(&model.tags)) }
        }
        @if let Some(model) = registered.filter(|model| !model.description.is_empty()) {
            (markdown::render(&model.description))
        }
    }
}

/// A version's run, its card, and the lines that load it.
pub(super) async fn version(tracking: &Tracking, api: &Api, details: &Details) -> Markup {
    let fs = tracking.fs();
    let release = &details.release;
    let name = tracking.registered_name(&release.path);
    let version = Version::new(name.as_deref().unwrap_or_default(), details.clone());
    let metrics = details.annotated().info.metrics;
    let file = |name: &str| format!("{}/{name}", release.directory());

    let has_mlmodel = fs.metadata(file("MLmodel")).await.is_ok();
    let has_config = fs.metadata(file("config.json")).await.is_ok();
    let card = preview::render(fs, file("README.md").as_ref()).await.ok();
    let run = match version.registration.run_id.parse::<RunId>() {
        Ok(id) => tracking.run(id).await.ok(),
        Err(_) => None,
    };

    html! {
        h2 #version { "Version " (version.number()) @for alias in version.aliases() { " " (tag("kind", alias)) } }
        div.halves {
            div {
                dl.card {
                    dt { "Published" } dd { (stamp(&release.info.time)) " by " (release.info.publisher.name) }
                    @if let Some(run) = &run { dt { "Run" } dd { (run_link(run)) } }
                    @else if !version.registration.run_id.is_empty() {
                        dt { "Run" } dd { code { (version.registration.run_id) } }
                    }
                    @if !version.description.is_empty() { dt { "Description" } dd { (version.description) } }
                    @if version.stage != Stage::None { dt { "Stage" } dd { (version.stage.name()) } }
                    @if !version.tags.is_empty() { dt { "Tags" } dd { (tags(&version.tags)) } }
                    @if !metrics.is_empty() { dt { "Metrics" } dd { (first_metrics(&metrics)) } }
                    dt { "Files" } dd {
                        a href=(url("/files", release.directory())) { "Files of version " (version.number()) }
                    }
                }
                @if let Some(card) = card { div.model-card tabindex="0" { (card) } }
            }
            (api.loading(&Loadable { release, name: name.as_deref(), has_mlmodel, has_config }))
        }
    }
}
