//! The list of experiments.

use axum::Extension;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, Uri};
use maud::html;
use weft_client::fs::Fs;
use weft_dataops::tracking::{NOTE_TAG, View};

use super::{SECTION, experiment_link, filter_of, matching, mistake, tags};
use crate::App;
use crate::error::Result;
use crate::layout::{Page, Paging, banner, table, tag, time};
use crate::markdown;
use crate::pages::preview;
use crate::pages::snippets::Api;
use crate::params::Params;

pub(crate) async fn list(
    State(app): State<App>,
    Extension(fs): Extension<Fs>,
    Query(params): Query<Params>,
    Query(paging): Query<Paging>,
    headers: HeaderMap,
    uri: Uri,
) -> Result {
    let mut search = matching(filter_of(params.get("q"), "name"));
    search.limit = paging.needed();
    search.view = if params.get("deleted").is_empty() { View::ActiveOnly } else { View::All };
    let found = mistake(app.tracking(fs).search_experiments(&search).await)?;

    let body = html! {
        form.row role="search" data-mlflow-links {
            label.wide {
                "Search" input type="search" name="q" value=(params.get("q"))
                    placeholder="Words of a name, or tags.team = 'risk'";
            }
            label.check { input type="checkbox" name="deleted" checked[search.view == View::All]; "With deleted" }
            button.primary { "Search" }
        }
        @match found {
            Err(why) => (banner(&Err(why))),
            Ok(page) if page.items.is_empty() => div.empty { p { "No experiment matches." } },
            Ok(page) => {
                div.stacked { (table(&["Experiment", "Description", "Tags", "Created"], html! {
                    @for each in paging.of(&page.items) { tr {
                        th.wrap scope="row" {
                            (experiment_link(each)) @if each.is_deleted { " " (tag("warn", "deleted")) }
                        }
                        td.wrap {
                            @if let Some(text) = each.tags.get(NOTE_TAG) { (preview::cell(&markdown::plain(text))) }
                        }
                        td.wrap { (tags(&each.tags)) }
                        td.muted { @if each.created_ms > 0 { (time(each.created_ms / 1000)) } }
                    } }
                })) }
                (paging.links(page.items.len(), uri.query()))
            }
        }
        p { a href="/runs" { "Search the runs of all experiments" } }
        h2 { "Log runs with MLflow" }
        (Api::of(&app, &headers).tracking())
    };
    Ok(Page::new(SECTION, "Experiments", body))
}
