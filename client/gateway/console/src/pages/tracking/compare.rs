//! Runs side by side.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use maud::{Markup, html};
use weft_client::fs::Fs;
use weft_dataops::tracking::Run;

use super::columns::{Column, Columns, Group};
use super::{
    SECTION, curves, dataset_link, duration, experiment_link, is_running, run_link, run_name, started, status,
};
use crate::App;
use crate::axis::Scale;
use crate::error::{Error, Result};
use crate::layout::Page;
use crate::parallel::{self, Dimension};
use crate::params::Params;
use crate::plot::{Axes, Curve, color, plot};

/// A page of the table of runs.
const MAX_RUNS: usize = crate::layout::PAGE_ROWS;

pub(crate) async fn show(State(app): State<App>, Extension(fs): Extension<Fs>, Query(params): Query<Params>) -> Result {
    let ids = params.all("run");
    if !(1..=MAX_RUNS).contains(&ids.len()) {
        return Err(Error::new(
            StatusCode::BAD_REQUEST,
            format!("go back, and select up to {MAX_RUNS} runs to compare"),
        ));
    }

    let tracking = app.tracking(fs);
    let mut runs = Vec::new();
    for id in ids {
        runs.push(Arc::new(tracking.run(tracking.stored_id(id.parse()?).await?).await?));
    }
    let experiment = tracking.experiment(runs[0].id.experiment()).await?;
    let curves = curves::render(&tracking, &runs, &params).await?;

    let columns = Columns::of(&runs);
    let shows_all = !params.get("all").is_empty();
    let row = |name: &str, cell: fn(&Run) -> Markup| {
        html! {
            tr { th scope="row" { (name) } @for run in &runs { td { (cell(run)) } } }
        }
    };

    let body = html! {
        p.crumbs { a href=(SECTION) { "Experiments" } " / " (experiment_link(&experiment)) }
        div.table.compare tabindex="0" { table {
            thead {
                tr {
                    td {} @for (nth, run) in runs.iter().enumerate() {
                        th scope="col" { span.key.(color(nth)) { (run_link(run)) } }
                    }
                }
            }
            tbody {
                (row("Status", status)) (row("Started", started)) (row("Duration", |run| html! { (duration(run)) }))
                @if runs.iter().any(|run| !run.datasets.is_empty()) {
                    (row("Data", |run| html! { @for dataset in &run.datasets { div { (dataset_link(dataset)) } } }))
                }
            }
            @for group in Group::ALL { (section(group, &columns, &runs, shows_all, &params)) }
        } }
        (curves)
        @if runs.len() > 1 { (coordinates(&columns, &runs, &params)) }
        (scatter(&columns, &runs, &params))
    };

    let page = Page::new(SECTION, "Compare runs", body).wide();
    Ok(if runs.iter().any(|run| is_running(run)) { page.live() } else { page })
}

/// The rows that differ come first. Equal parameters and tags are left out unless `shows_all`.
fn section(group: Group, columns: &Columns<'_>, runs: &[Arc<Run>], shows_all: bool, params: &Params) -> Markup {
    let is_equal = |column: &Column<'_>| runs.iter().all(|run| column.agrees(&runs[0], run));
    let (equal, different): (Vec<_>, Vec<_>) = columns.group(group).into_iter().partition(is_equal);
    let hides_equal = !shows_all && group != Group::Metrics && !equal.is_empty();
    let row = |column: Column<'_>, differs: bool| {
        let bar = |run: &Run| column.number(run).filter(|value| group == Group::Metrics && value.is_finite());
        let values = || runs.iter().filter_map(|run| bar(run));
        let low = values().fold(0.0, f64::min);
        let high = values().fold(0.0, f64::max);

        html! {
            tr.differs[differs && group != Group::Metrics] {
                th scope="row" title=(column.name) { (column.name) }
                @for run in runs { td {
                    (column.text(run).as_deref().unwrap_or("–"))
                    @if let Some(value) = bar(run) {
                        meter min=(low) max=(high) value=(value) aria-hidden="true" {}
                    }
                } }
            }
        }
    };

    html! {
        @if !equal.is_empty() || !different.is_empty() { tbody {
            tr.group { th scope="rowgroup" colspan=(runs.len() + 1) {
                (group.title())
                @if hides_equal {
                    " " a href=(params.with("all", "1")) { "Show " (equal.len()) " more that are equal" }
                }
            } }
            @for column in different { (row(column, true)) }
            @if !hides_equal { @for column in equal { (row(column, false)) } }
        } }
    }
}

/// Parameters and tags lead to metrics, from left to right.
fn coordinates<'a>(columns: &Columns<'a>, runs: &[Arc<Run>], params: &'a Params) -> Markup {
    let mut shown = columns.shown(params);
    shown.sort_by_key(|column| column.group == Group::Metrics);

    let names: Vec<String> = runs.iter().map(|run| run_name(run)).collect();
    let mut dimensions = Vec::new();
    for column in &shown {
        let values = runs.iter().map(|run| column.exact(run)).collect();
        dimensions.push(Dimension { group: column.group.prefix(), name: column.name, values });
    }

    html! {
        h2 { "Parallel coordinates" }
        div.row { (columns.chooser(&shown, params)) }
        @if dimensions.len() > 1 { (parallel::plot(&names, &dimensions)) }
        @else { p.muted { "This plot needs at least two columns." } }
    }
}

/// A metric against a numeric parameter, with a dot for each run.
fn scatter(columns: &Columns<'_>, runs: &[Arc<Run>], params: &Params) -> Markup {
    let is_drawable =
        |column: &Column<'_>| columns.varies(*column) && runs.iter().any(|run| column.number(run).is_some());
    let offered = |group| columns.group(group).into_iter().filter(is_drawable).collect::<Vec<_>>();
    let parameters = offered(Group::Params);
    let metrics = offered(Group::Metrics);
    let Some((x, y)) = chosen(&parameters, params.get("x")).zip(chosen(&metrics, params.get("y"))) else {
        return html! {};
    };

    let names: Vec<String> = runs.iter().map(|run| run_name(run)).collect();
    let dot = |(nth, run): (usize, &Arc<Run>)| {
        let last = y.number(run)?;
        Some(Curve { name: &names[nth], nth, points: vec![(x.number(run)?, last)], last })
    };
    let dots: Vec<_> = runs.iter().enumerate().filter_map(dot).collect();

    let horizontal = Scale::suiting(&Vec::from_iter(dots.iter().map(|dot| dot.points[0].0)));
    let axes = Axes { across: x.name, horizontal, vertical: Scale::Linear };

    let select = |name: &str, all: &[Column<'_>], chosen: Column<'_>| {
        html! {
            select name=(name) {
                @for each in all { option value=(each.name) selected[each.name == chosen.name] { (each.name) } }
            }
        }
    };
    html! {
        h2 #scatter { "Metric by parameter" }
        form.row action="#scatter" data-eager {
            (params.carry(&["x", "y"]))
            label { "Metric" (select("y", &metrics, y)) } label { "Parameter" (select("x", &parameters, x)) }
            button { "Draw" }
        }
        div.grid.plots { (plot(y.name, &axes, dots)) }
    }
}

fn chosen<'a>(offered: &[Column<'a>], name: &str) -> Option<Column<'a>> {
    offered.iter().find(|column| column.name == name).or(offered.first()).copied()
}
