//! The metrics, parameters and tags that a table of runs shows.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maud::{Markup, html};
use weft_dataops::tracking::Run;

use super::is_own_tag;
use crate::layout::number;
use crate::pages::preview;
use crate::params::Params;

/// Of each group, unless the user chooses.
const USUAL_COLUMNS: usize = 4;
const MAX_OFFERED: usize = 300;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    Metrics,
    Params,
    Tags,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Column<'a> {
    pub(super) group: Group,
    pub(super) name: &'a str,
}

/// The columns that some runs have, each with the number of those runs.
pub(super) struct Columns<'a> {
    runs: &'a [Arc<Run>],
    counts: BTreeMap<Column<'a>, usize>,
}

impl Group {
    pub(super) const ALL: [Group; 3] = [Group::Metrics, Group::Params, Group::Tags];

    /// As filters write it.
    pub(super) fn prefix(self) -> &'static str {
        match self {
            Group::Metrics => "metrics",
            Group::Params => "params",
            Group::Tags => "tags",
        }
    }

    pub(super) fn title(self) -> &'static str {
        match self {
            Group::Metrics => "Metrics",
            Group::Params => "Parameters",
            Group::Tags => "Tags",
        }
    }
}

impl<'a> Column<'a> {
    pub(super) fn parse(key: &'a str) -> Option<Column<'a>> {
        let (prefix, name) = key.split_once('.')?;
        Some(Column { group: Group::ALL.into_iter().find(|group| group.prefix() == prefix)?, name })
    }

    pub(super) fn key(self) -> String {
        format!("{}.{}", self.group.prefix(), self.name)
    }

    pub(super) fn text(self, run: &Run) -> Option<String> {
        match self.group {
            Group::Metrics => self.number(run).map(number),
            _ => self.pair(run).map(|value| preview::cell(value)),
        }
    }

    /// Neither rounded nor cut.
    pub(super) fn exact(self, run: &Run) -> Option<String> {
        match self.group {
            Group::Metrics => self.number(run).map(|value| value.to_string()),
            _ => self.pair(run).cloned(),
        }
    }

    pub(super) fn number(self, run: &Run) -> Option<f64> {
        match self.group {
            Group::Metrics => run.metrics.get(self.name).map(|point| point.value.0),
            _ => self.pair(run)?.parse().ok(),
        }
    }

    /// Whether two runs have the same value, before it is rounded or cut.
    pub(super) fn agrees(self, one: &Run, other: &Run) -> bool {
        match self.group {
            Group::Metrics => self.number(one).map(f64::to_bits) == self.number(other).map(f64::to_bits),
            _ => self.pair(one) == self.pair(other),
        }
    }

    fn pair(self, run: &Run) -> Option<&String> {
        if self.group == Group::Params { run.params.get(self.name) } else { run.tags.get(self.name) }
    }
}

impl<'a> Columns<'a> {
    pub(super) fn of(runs: &'a [Arc<Run>]) -> Columns<'a> {
        let mut counts = BTreeMap::new();
        let mut count = |group, name: &'a String| *counts.entry(Column { group, name }).or_default() += 1;
        for run in runs {
            run.metrics.keys().for_each(|name| count(Group::Metrics, name));
            run.params.keys().for_each(|name| count(Group::Params, name));
            run.tags.keys().filter(|name| is_own_tag(name)).for_each(|name| count(Group::Tags, name));
        }
        Columns { runs, counts }
    }

    pub(super) fn group(&self, group: Group) -> Vec<Column<'a>> {
        self.counts.keys().copied().filter(|column| column.group == group).collect()
    }

    /// Whether the runs that have the column disagree on it.
    pub(super) fn varies(&self, column: Column<'_>) -> bool {
        let mut having = self.runs.iter().filter(|run| column.text(run).is_some());
        having.next().is_some_and(|first| having.any(|run| !column.agrees(first, run)))
    }

    /// Those that the query names, or else the commonest metrics and varying parameters. The sort key is always shown.
    pub(super) fn shown(&self, params: &'a Params) -> Vec<Column<'a>> {
        let chosen = params.all("col");
        let mut shown: BTreeSet<_> = chosen.iter().filter_map(|key| Column::parse(key)).take(MAX_OFFERED).collect();
        if chosen.is_empty() {
            let metrics = self.commonest(Group::Metrics).filter(|column| !column.name.starts_with("system/"));
            let varying = self.commonest(Group::Params).filter(|column| self.varies(*column));
            shown.extend(metrics.take(USUAL_COLUMNS).chain(varying.take(USUAL_COLUMNS)));
        }

        shown.extend(Column::parse(params.get("sort").trim_start_matches('-')));
        shown.into_iter().collect()
    }

    pub(super) fn chooser(&self, shown: &[Column<'_>], params: &Params) -> Markup {
        html! {
            details.chooser {
                summary.button { "Columns: " (shown.len()) " of " (self.counts.len()) }
                form.card {
                    (params.carry(&["col"]))
                    // Tells a choice of no columns from no choice.
                    input type="hidden" name="col";
                    @for group in Group::ALL.into_iter().filter(|group| !self.group(*group).is_empty()) {
                        fieldset {
                            legend { (group.title()) }
                            @for column in self.commonest(group).take(MAX_OFFERED).collect::<BTreeSet<_>>() {
                                label {
                                    input type="checkbox" name="col" value=(column.key())
                                        checked[shown.contains(&column)]; (column.name)
                                }
                            }
                        }
                    }
                    button.primary { "Show these columns" }
                }
            }
        }
    }

    fn commonest(&self, group: Group) -> impl Iterator<Item = Column<'a>> {
        let mut columns = self.group(group);
        columns.sort_by_key(|column| Reverse(self.counts[column]));
        columns.into_iter()
    }
}
