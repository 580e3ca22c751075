//! Experiments and their runs, and the parts that these pages share.

mod artifacts;
mod columns;
pub(crate) mod compare;
mod curves;
pub(crate) mod edit;
pub(crate) mod experiments;
pub(crate) mod register;
pub(crate) mod run;
pub(crate) mod runs;

use std::time::Duration;

use maud::{Markup, html};
use weft_dataops::tracking::{Dataset, Experiment, NOTE_TAG, Pairs, Run, Search, Status};

use super::{preview, release};
use crate::layout::{tag, time};
use crate::markdown;

const SECTION: &str = "/experiments";
/// The `state` in a query that lists the deleted runs.
const DELETED: &str = "deleted";

fn matching(filter: String) -> Search {
    let mut search = Search::default();
    search.filter = filter;
    search
}

/// A string in a filter. The syntax has no escapes, so it takes a quote that the text lacks.
fn quoted(text: &str) -> String {
    let quote = if text.contains('\'') { '"' } else { '\'' };
    format!("{quote}{text}{quote}")
}

/// The filter for the text of a search box: itself or, if it compares nothing, its words in the attribute `name`.
fn filter_of(text: &str, name: &str) -> String {
    let is_operator = |word: &str| ["LIKE", "ILIKE", "IN", "IS"].contains(&word);
    let is_key = |word: &str| {
        ["metrics.", "params.", "tags.", "attributes.", "datasets."].iter().any(|prefix| word.starts_with(prefix))
    };
    if text.contains(['=', '<', '>', '\'']) || text.split_whitespace().any(|word| is_operator(word) || is_key(word)) {
        return text.into();
    }

    let clauses: Vec<_> = text.split_whitespace().map(|word| format!("{name} ILIKE '%{word}%'")).collect();
    clauses.join(" AND ")
}

/// Separates a mistake in the search, which the page shows beside its form, from a failure.
fn mistake<T>(found: weft_dataops::Result<T>) -> weft_dataops::Result<Result<T, String>> {
    match found {
        Err(weft_dataops::Error::Invalid(why)) => Ok(Err(why)),
        found => found.map(Ok),
    }
}

fn run_name(run: &Run) -> String {
    if run.name().is_empty() { run.id.to_string() } else { preview::cell(run.name()) }
}

pub(super) fn run_link(run: &Run) -> Markup {
    html! { a href={ "/runs/" (run.id) } { (run_name(run)) } }
}

/// Of the runs that read a dataset.
pub(super) fn runs_url(dataset: &str) -> String {
    format!("/runs?dataset={}", urlencoding::encode(dataset))
}

fn experiment_link(experiment: &Experiment) -> Markup {
    html! { a href={ "/experiments/" (experiment.id) } { (preview::cell(&experiment.name)) } }
}

fn status(run: &Run) -> Markup {
    let tone = match run.status {
        Status::Finished => "good",
        Status::Failed => "bad",
        Status::Killed => "warn",
        _ => "kind",
    };
    html! { (tag(tone, run.status.name().to_lowercase())) @if run.is_deleted { " " (tag("warn", "deleted")) } }
}

fn is_running(run: &Run) -> bool {
    run.status == Status::Running && !run.is_deleted
}

fn started(run: &Run) -> Markup {
    time(run.start_ms / 1000)
}

fn duration(run: &Run) -> String {
    let Some(ms) = run.end_ms.and_then(|end| u64::try_from(end.saturating_sub(run.start_ms)).ok()) else {
        return String::new();
    };
    match ms {
        ..60_000 => format!("{:.1}s", ms as f64 / 1000.0),
        _ => humantime::format_duration(Duration::from_secs(ms / 1000)).to_string(),
    }
}

fn dataset_link(dataset: &Dataset) -> Markup {
    match &dataset.release {
        Some(id) => html! { a href=(release::version_url(&id.path, id.version)) { (id.path) "@" (id.version) } },
        None => html! { (preview::cell(&dataset.name)) },
    }
}

fn description(tags: &Pairs) -> Markup {
    html! { @if let Some(text) = tags.get(NOTE_TAG).filter(|text| !text.is_empty()) { (markdown::render(text)) } }
}

/// Whether a user set the tag, and not MLflow's client.
fn is_own_tag(key: &str) -> bool {
    !key.starts_with("mlflow.")
}

pub(super) fn tags(all: &Pairs) -> Markup {
    html! {
        @for (key, value) in all.iter().filter(|(key, _)| is_own_tag(key)) {
            (tag("", html! { (key) @if !value.is_empty() { ": " (preview::cell(value)) } })) " "
        }
    }
}

#[cfg(test)]
mod tests {
    use super::filter_of;

    #[test]
    fn plain_words_search_names() {
        assert_eq!(filter_of("", "name"), "");
        assert_eq!(filter_of("lr-0.1 in", "name"), "name ILIKE '%lr-0.1%' AND name ILIKE '%in%'");
        for filter in ["metrics.auc>1", "tags.a IS NULL", "name like 'a%'", "metrics.auc"] {
            assert_eq!(filter_of(filter, "name"), filter);
        }
    }
}
