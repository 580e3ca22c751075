//! The table of the runs of an experiment, or of those that read a dataset.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use axum::Extension;
use axum::extract::{Path, Query, State};
use axum::http::Uri;
use futures::future::try_join_all;
use maud::{Markup, html};
use weft_client::fs::Fs;
use weft_dataops::tracking::{Experiment, Order, Run, RunId, Search, Status, Tracking, View};

use super::columns::{Column, Columns, Group};
use super::{
    DELETED, SECTION, dataset_link, description, duration, experiment_link, filter_of, matching, mistake, quoted,
    run_link, run_name, started, status, tags,
};
use crate::App;
use crate::auth::User;
use crate::error::Result;
use crate::layout::{Page, Paging, banner, tag, url};
use crate::pages::sharing;
use crate::params::Params;
use crate::rights;

/// The first matches in the chosen order, which are nested and paged in memory.
const MAX_RUNS: usize = 2000;
const MAX_INDENT: usize = 3;
const STATES: [Status; 5] = [Status::Running, Status::Scheduled, Status::Finished, Status::Failed, Status::Killed];

/// The runs that a page is about, and how its user wants to see them.
struct Listing<'a> {
    experiments: &'a [Experiment],
    params: &'a Params,
    paging: Paging,
    uri: &'a Uri,
    user: &'a User,
}

struct Row<'a> {
    run: &'a Run,
    depth: usize,
}

pub(crate) async fn of_experiment(
    State(app): State<App>,
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Path(id): Path<String>,
    Query(params): Query<Params>,
    Query(paging): Query<Paging>,
    uri: Uri,
) -> Result {
    let tracking = app.tracking(fs);
    let experiments = [tracking.experiment(id.parse()?).await?];
    let listing = Listing { experiments: &experiments, params: &params, paging, uri: &uri, user: &user };
    let runs = listing.render(&tracking).await?;

    let [experiment] = &experiments;
    let body = html! {
        p.crumbs {
            a href=(SECTION) { "Experiments" } " / " (experiment.id) " " (tags(&experiment.tags))
            @if experiment.is_deleted { (tag("warn", DELETED)) }
        }
        div.row.actions { (sharing::link(tracking.fs(), &tracking.experiment_path(experiment.id))) }
        (description(&experiment.tags))
        (runs)
    };
    Ok(Page::new(SECTION, &experiment.name, body).wide())
}

pub(crate) async fn of_all(
    State(app): State<App>,
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Query(params): Query<Params>,
    Query(paging): Query<Paging>,
    uri: Uri,
) -> Result {
    let tracking = app.tracking(fs);
    let experiments = tracking.search_experiments(&Search::default()).await?.items;
    let listing = Listing { experiments: &experiments, params: &params, paging, uri: &uri, user: &user };
    let runs = listing.render(&tracking).await?;

    let dataset = params.get("dataset");
    let body = html! {
        p.crumbs {
            "Of all " a href=(SECTION) { "experiments" }
            @if !dataset.is_empty() { ", that read " a href=(url("/catalog", dataset)) { (dataset) } }
        }
        (runs)
    };
    Ok(Page::new(SECTION, "Runs", body).wide())
}

impl Listing<'_> {
    async fn render(&self, tracking: &Tracking) -> Result<Markup> {
        let ids: Vec<_> = self.experiments.iter().map(|each| each.id).collect();
        let found = mistake(async { tracking.search_runs(&ids, &self.search()?).await }.await)?;

        Ok(html! {
            (self.form())
            @match found {
                Err(why) => (banner(&Err(why))),
                Ok(page) if page.items.is_empty() => div.empty { p { "No run matches." } },
                Ok(page) => (self.table(tracking, &page.items, page.next.is_some()).await?),
            }
        })
    }

    fn search(&self) -> weft_dataops::Result<Search> {
        let state = self.params.get("state");
        let dataset = self.params.get("dataset");
        let mut clauses = vec![filter_of(self.params.get("q"), "run_name")];
        if STATES.iter().any(|each| each.name() == state) {
            clauses.insert(0, format!("status = '{state}'"));
        }
        if !dataset.is_empty() {
            clauses.insert(0, format!("datasets.path = {}", quoted(dataset)));
        }
        clauses.retain(|clause| !clause.is_empty());

        let mut search = matching(clauses.join(" AND "));
        search.limit = MAX_RUNS;
        search.view = if state == DELETED { View::DeletedOnly } else { View::ActiveOnly };

        let sort = self.params.get("sort");
        if !sort.is_empty() {
            search.order.push(Order::new(sort.trim_start_matches('-'), sort.starts_with('-'))?.numeric());
        }
        Ok(search)
    }

    fn form(&self) -> Markup {
        let chosen = self.params.get("state");
        html! {
            form.row role="search" data-eager {
                (self.params.carry(&["q", "state"]))
                label.wide {
                    "Filter" input type="search" name="q" value=(self.params.get("q")) spellcheck="false"
                        placeholder="Words of a name, or metrics.auc > 0.9 AND params.depth = '6'";
                }
                label { "Status" select name="state" {
                    option value="" { "any" }
                    @for name in STATES.map(Status::name).into_iter().chain([DELETED]) {
                        option value=(name) selected[name == chosen] { (name.to_lowercase()) }
                    }
                } }
                button.primary { "Search" }
            }
        }
    }

    /// The runs among these that the user may delete and restore.
    async fn changeable(&self, tracking: &Tracking, rows: &[Row<'_>]) -> Result<HashSet<RunId>> {
        if self.experiments.iter().all(|each| each.is_deleted) {
            return Ok(HashSet::new());
        }

        let mut checks = Vec::new();
        for row in rows {
            checks.push(rights::may_write(tracking.fs(), tracking.run_path(row.run.id)));
        }
        let allowed = try_join_all(checks).await?;
        Ok(rows.iter().zip(allowed).filter_map(|(row, is_allowed)| is_allowed.then_some(row.run.id)).collect())
    }

    async fn table(&self, tracking: &Tracking, runs: &[Arc<Run>], is_cut: bool) -> Result<Markup> {
        let columns = Columns::of(runs);
        let shown = columns.shown(self.params);
        let is_sorted = !self.params.get("sort").is_empty();

        // Nesting would hide the order that the user asked for.
        let rows = if is_sorted { runs.iter().map(|run| Row { run, depth: 0 }).collect() } else { nest(runs) };
        let changeable = self.changeable(tracking, self.paging.of(&rows)).await?;

        let is_trash = self.params.get("state") == DELETED;
        let has_data = runs.iter().any(|run| !run.datasets.is_empty());
        let is_mixed = self.experiments.len() > 1;

        Ok(html! {
            div.row {
                button form="runs" data-compare data-selected { "Compare" }
                // As the button's own value, the token stays out of the URL of a comparison.
                @if !changeable.is_empty() {
                    button form="runs" formmethod="post" formaction=(self.uri) name="csrf"
                        value=(self.user.session.csrf) data-selected { @if is_trash { "Restore" } @else { "Delete" } }
                }
                span.muted {
                    @if is_cut { "The first " } (runs.len()) @if runs.len() == 1 { " run" } @else { " runs" }
                    @if is_sorted { " · " a href=(self.params.with("sort", "")) { "Show nested, newest first" } }
                }
                (columns.chooser(&shown, self.params))
            }
            form #runs action="/compare" { div.table.runs tabindex="0" { table {
                thead { tr {
                    td { input type="checkbox" data-all aria-label="Select all"; }
                    (self.header("run_name", "", "Run")) (self.header("status", "", "Status"))
                    (self.header("start_time", "", "Started")) th scope="col" { "Duration" }
                    @for column in &shown { (self.header(&column.key(), column.group.prefix(), column.name)) }
                    @if is_mixed { th scope="col" { "Experiment" } }
                    @if has_data { th scope="col" { "Data" } }
                    (self.header("user_id", "", "User"))
                } }
                tbody { @for Row { run, depth } in self.paging.of(&rows) { tr {
                    td {
                        input type="checkbox" name="run" value=(run.id) aria-label={ "Select " (run_name(run)) }
                            data-readonly[!changeable.contains(&run.id)];
                    }
                    th scope="row" class={ "depth" (depth.min(&MAX_INDENT)) } { (run_link(run)) }
                    td { (status(run)) } td.muted { (started(run)) } td.muted { (duration(run)) }
                    @for column in &shown {
                        @let text = column.text(run); td title=[&text] { (text.as_deref().unwrap_or_default()) }
                    }
                    @if is_mixed { td {
                        @for each in self.experiments.iter().filter(|each| each.id == run.id.experiment()) {
                            (experiment_link(each))
                        }
                    } }
                    @if has_data { td { (data(run)) } }
                    td { (run.user) }
                } } }
            } } }
            (self.paging.links(rows.len(), self.uri.query()))
        })
    }

    /// The first click sorts metrics and times downwards and the rest upwards. The next one reverses the order.
    fn header(&self, key: &str, prefix: &str, name: &str) -> Markup {
        let descending = format!("-{key}");
        let is_number = key == "start_time" || Column::parse(key).is_some_and(|column| column.group == Group::Metrics);
        let (order, next) = match self.params.get("sort") {
            sort if sort == key => (Some("ascending"), descending.as_str()),
            sort if sort == descending => (Some("descending"), key),
            _ => (None, if is_number { descending.as_str() } else { key }),
        };
        html! {
            th scope="col" aria-sort=[order] {
                small { (prefix) } a href=(self.params.with("sort", next)) title=(name) { (name) }
            }
        }
    }
}

fn data(run: &Run) -> Markup {
    let mut seen = BTreeSet::new();
    let links = run.datasets.iter().map(dataset_link).filter(|link| seen.insert(link.0.clone()));
    html! { @for link in links { (link) " " } }
}

/// Puts each run below its parent, if that is listed too. Parents are users' tags, so they may form a cycle.
fn nest(runs: &[Arc<Run>]) -> Vec<Row<'_>> {
    let listed: HashSet<RunId> = runs.iter().map(|run| run.id).collect();
    let mut children = HashMap::<Option<RunId>, Vec<&Run>>::new();
    for run in runs {
        children.entry(run.parent().filter(|parent| listed.contains(parent))).or_default().push(run);
    }

    let mut rows = Vec::new();
    let mut placed = HashSet::new();
    let roots = children.remove(&None).unwrap_or_default();
    for run in roots.into_iter().chain(runs.iter().map(Arc::as_ref)) {
        let mut stack = vec![Row { run, depth: 0 }];
        while let Some(row) = stack.pop() {
            if placed.insert(row.run.id) {
                let below = children.remove(&Some(row.run.id)).unwrap_or_default();
                stack.extend(below.into_iter().rev().map(|run| Row { run, depth: row.depth + 1 }));
                rows.push(row);
            }
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use weft_dataops::tracking::PARENT_TAG;

    use super::*;

    #[test]
    fn every_run_is_listed_once_and_below_its_parent() {
        let run = |(id, parent): (u8, u8)| {
            let mut run = Run::default();
            run.id = format!("{id:032}").parse().unwrap();
            run.tags.insert(PARENT_TAG.into(), format!("{parent:032}"));
            Arc::new(run)
        };
        let runs = [(1, 2), (2, 3), (3, 9), (4, 5), (5, 4), (6, 6)].map(run);
        let rows: Vec<_> = nest(&runs).iter().map(|row| (row.run.id.to_string().parse().unwrap(), row.depth)).collect();

        assert_eq!(rows, [(3u8, 0), (2, 1), (1, 2), (4, 0), (5, 1), (6, 0)]);
    }
}
