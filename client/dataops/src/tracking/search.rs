//! Sorting and paging the matches of a filter. Pure.
//!
//! A page token holds the sort key of the page's last object. It therefore stays valid while objects are added or
//! deleted, and does not tell how many the caller may not see.

use std::cmp::Ordering;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use super::Number;
use super::filter::{Entity, Filter, Input, Key, Schema, Value};
use crate::error::{Error, Result};

const MAX_ORDERS: usize = 20;

/// Which objects to list, and in which order.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Search {
    /// In the syntax of [`Filter`].
    pub filter: String,
    /// Objects without a key come last, in both directions.
    pub order: Vec<Order>,
    /// Whether deleted objects count.
    pub view: View,
    /// The size of a page.
    pub limit: usize,
    /// [`Page::next`] of the previous page, or empty.
    pub page_token: String,
}

/// A key to sort by, such as `metrics.auc DESC`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    key: Key,
    descends: bool,
    /// Whether a text that is a number sorts as one.
    is_numeric: bool,
}

/// Whether a search lists deleted objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[non_exhaustive]
pub enum View {
    /// It does not.
    #[default]
    ActiveOnly,
    /// It lists no others.
    DeletedOnly,
    /// It lists both.
    All,
}

/// Selects the points of logged models that were measured on one dataset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatasetFilter {
    pub(super) name: String,
    /// Empty for any.
    pub(super) digest: String,
}

/// A part of the results.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page<T> {
    /// In order.
    pub items: Vec<T>,
    /// The token of the next page, if there is one.
    pub next: Option<String>,
}

pub(super) trait Searchable {
    fn value(&self, key: &Key) -> Value<'_>;
}

/// A search whose texts are parsed.
pub(super) struct Plan {
    pub(super) filter: Filter,
    order: Vec<Order>,
    after: Option<Vec<Cell>>,
    pub(super) limit: usize,
}

/// A match with its sort key.
pub(super) struct Ranked<T> {
    cells: Vec<Cell>,
    pub(super) item: T,
}

/// The first matches in a plan's order. Its memory follows its capacity, however many it is offered.
pub(super) struct Best<'a, T> {
    plan: &'a Plan,
    capacity: usize,
    matches: Vec<Ranked<T>>,
    is_complete: bool,
}

#[derive(Clone, Serialize, Deserialize)]
enum Cell {
    Number(Number),
    Text(String),
    NotANumber,
    Missing,
}

impl Default for Search {
    fn default() -> Search {
        let view = View::ActiveOnly;
        Search { filter: String::new(), order: Vec::new(), view, limit: 1000, page_token: String::new() }
    }
}

impl Order {
    /// By an attribute, or by a key such as `metrics.val loss`, which takes no quotes.
    pub fn new(field: &str, descends: bool) -> Result<Order> {
        let key = match field.split_once('.') {
            Some((prefix, name)) => Key::new(Some(prefix), name)?,
            None => Key::new(None, field)?,
        };
        Ok(Order { key, descends, is_numeric: false })
    }

    /// Sorts parameters that are numbers as numbers, before the others. MLflow sorts them all as text.
    #[must_use]
    pub fn numeric(self) -> Order {
        Order { is_numeric: self.key.entity == Entity::Param, ..self }
    }

    /// For a metric of logged models: only the points on this dataset count.
    #[must_use]
    pub fn on(self, dataset: Option<DatasetFilter>) -> Order {
        Order { key: Key { dataset, ..self.key }, ..self }
    }

    fn cell(&self, object: &dyn Searchable) -> Cell {
        match object.value(&self.key) {
            Value::Text(text) if self.is_numeric => match text.parse() {
                Ok(number) => Value::Number(number).into(),
                Err(_) => Cell::Text(text.into()),
            },
            value => value.into(),
        }
    }
}

impl FromStr for Order {
    type Err = Error;

    fn from_str(text: &str) -> Result<Order> {
        let mut input = Input { rest: text.trim() };
        let key = input.key()?;
        let descends = !input.word("ASC") && input.word("DESC");
        if !input.rest.is_empty() {
            return Err(input.expected("ASC or DESC in order_by"));
        }
        Ok(Order { key, descends, is_numeric: false })
    }
}

impl View {
    pub(super) fn shows(self, is_deleted: bool) -> bool {
        self == View::All || is_deleted == (self == View::DeletedOnly)
    }
}

impl DatasetFilter {
    /// An empty digest stands for any.
    pub fn new(name: String, digest: String) -> DatasetFilter {
        DatasetFilter { name, digest }
    }
}

impl Plan {
    /// `usual` is the order of a search that names none.
    pub(super) fn new(search: &Search, schema: &Schema, usual: &[(&str, bool)]) -> Result<Plan> {
        let filter = Filter::parse(&search.filter, schema)?;
        if search.order.len() > MAX_ORDERS || search.order.iter().any(|order| order.key.entity == Entity::Dataset) {
            return Err(Error::Invalid(format!("order_by takes at most {MAX_ORDERS} keys, and none of a dataset")));
        }

        let mut order = Vec::new();
        for given in &search.order {
            order.push(Order { key: schema.canonical(given.key.clone())?, ..given.clone() });
        }
        let usual = if order.is_empty() { usual } else { &[] };
        for (name, descends) in usual.iter().chain(schema.tie_breakers) {
            order.push(Order::new(name, *descends)?);
        }

        let after = (!search.page_token.is_empty()).then(|| decode(&search.page_token, order.len())).transpose()?;
        Ok(Plan { filter, order, after, limit: search.limit.max(1) })
    }

    /// `None` if the object does not match, or belongs to an earlier page.
    pub(super) fn rank<T>(&self, object: &dyn Searchable, item: impl FnOnce() -> T) -> Option<Ranked<T>> {
        if !self.filter.matches(object) {
            return None;
        }
        let cells: Vec<Cell> = self.order.iter().map(|order| order.cell(object)).collect();
        let is_ahead = self.after.as_ref().is_none_or(|after| self.compare(&cells, after).is_gt());
        is_ahead.then(|| Ranked { cells, item: item() })
    }

    pub(super) fn sort<T>(&self, matches: &mut [Ranked<T>]) {
        matches.sort_unstable_by(|a, b| self.compare(&a.cells, &b.cells));
    }

    /// The first of the sorted matches.
    pub(super) fn page<T>(&self, mut sorted: Vec<Ranked<T>>) -> Page<T> {
        let token = || URL_SAFE_NO_PAD.encode(crate::dir::encode(&sorted[self.limit - 1].cells));
        let next = (sorted.len() > self.limit).then(token);

        sorted.truncate(self.limit);
        Page { items: sorted.into_iter().map(|ranked| ranked.item).collect(), next }
    }

    /// The page among these objects.
    pub(super) fn select<T: Searchable>(&self, objects: Vec<T>) -> Page<T> {
        let rank = |item: T| self.rank(&item, || ()).map(|Ranked { cells, .. }| Ranked { cells, item });
        let mut matches: Vec<_> = objects.into_iter().filter_map(rank).collect();
        self.sort(&mut matches);
        self.page(matches)
    }

    fn compare(&self, a: &[Cell], b: &[Cell]) -> Ordering {
        let mut all = self.order.iter().zip(a.iter().zip(b)).map(|(order, (a, b))| a.compare(b, order.descends));
        all.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
    }
}

impl<'a, T> Best<'a, T> {
    pub(super) fn new(plan: &'a Plan, capacity: usize) -> Self {
        Best { plan, capacity, matches: Vec::new(), is_complete: true }
    }

    pub(super) fn offer(&mut self, found: Option<Ranked<T>>) {
        self.matches.extend(found);
        if self.matches.len() / 2 >= self.capacity {
            self.trim();
        }
    }

    /// The matches, unsorted, and whether they are all that were offered.
    pub(super) fn finish(mut self) -> (Vec<Ranked<T>>, bool) {
        self.trim();
        (self.matches, self.is_complete)
    }

    fn trim(&mut self) {
        if self.matches.len() > self.capacity {
            self.matches.select_nth_unstable_by(self.capacity, |a, b| self.plan.compare(&a.cells, &b.cells));
            self.matches.truncate(self.capacity);
            self.is_complete = false;
        }
    }
}

fn decode(token: &str, len: usize) -> Result<Vec<Cell>> {
    let cells = URL_SAFE_NO_PAD.decode(token).ok().and_then(|json| serde_json::from_slice::<Vec<Cell>>(&json).ok());
    let invalid = || Error::Invalid("Invalid page token: it is not from this search".into());
    cells.filter(|cells| cells.len() == len).ok_or_else(invalid)
}

impl Cell {
    fn compare(&self, other: &Cell, descends: bool) -> Ordering {
        let ascending = match (self, other) {
            (Cell::Number(a), Cell::Number(b)) => a.0.total_cmp(&b.0),
            (Cell::Text(a), Cell::Text(b)) => a.cmp(b),
            _ => return self.class().cmp(&other.class()),
        };
        if descends { ascending.reverse() } else { ascending }
    }

    fn class(&self) -> u8 {
        match self {
            Cell::Number(_) => 0,
            Cell::Text(_) => 1,
            Cell::NotANumber => 2,
            Cell::Missing => 3,
        }
    }
}

impl From<Value<'_>> for Cell {
    fn from(value: Value<'_>) -> Cell {
        match value {
            Value::Number(number) if number.is_nan() => Cell::NotANumber,
            // The sum makes the two zeroes equal.
            Value::Number(number) => Cell::Number(Number(number + 0.0)),
            Value::Text(text) => Cell::Text(text.into()),
            Value::Missing | Value::Any(_) => Cell::Missing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::filter::RUNS;
    use super::super::{ExperimentId, Metric, Run, RunId};
    use super::*;

    fn runs() -> Vec<Run> {
        let values = [None, Some(f64::NAN), Some(2.0), Some(f64::INFINITY), Some(1.0)];
        let run = |(nth, value): (usize, Option<f64>)| Run {
            id: RunId::new(ExperimentId::DEFAULT, (nth as u128) << 32),
            start_ms: nth as i64,
            params: [("p".into(), ["128", "auto", "32", "1e-3", "-4"][nth].into())].into(),
            metrics: value.map(|value| ("m".into(), Metric::new("m", value, 0, 0).point)).into_iter().collect(),
            ..Run::default()
        };
        values.into_iter().enumerate().map(run).collect()
    }

    /// The indexes of the runs, from pages of one.
    fn sorted(order: Order) -> Vec<i64> {
        let mut search = Search { order: vec![order], limit: 1, ..Search::default() };
        let mut found = Vec::new();
        loop {
            let page = Plan::new(&search, &RUNS, &[]).unwrap().select(runs());
            found.extend(page.items.iter().map(|run| run.start_ms));
            let Some(next) = page.next else { return found };
            search.page_token = next;
        }
    }

    #[test]
    fn missing_values_come_last_in_both_directions_and_pages_join_up() {
        assert_eq!(sorted("metrics.m".parse().unwrap()), [4, 2, 3, 1, 0]);
        assert_eq!(sorted("metrics.`m` desc".parse().unwrap()), [3, 2, 4, 1, 0]);
    }

    #[test]
    fn the_best_matches_are_a_prefix_of_all() {
        let search = Search { order: vec!["metrics.m".parse().unwrap()], ..Search::default() };
        let plan = Plan::new(&search, &RUNS, &[]).unwrap();

        for capacity in 1..=5 {
            let mut best = Best::new(&plan, capacity);
            for run in runs() {
                best.offer(plan.rank(&run, || run.start_ms));
            }

            let (mut matches, is_complete) = best.finish();
            plan.sort(&mut matches);
            assert_eq!(plan.page(matches).items, [4, 2, 3, 1, 0][..capacity]);
            assert_eq!(is_complete, capacity == 5);
        }
    }

    #[test]
    fn parameters_sort_as_numbers_except_for_mlflow() {
        assert_eq!(sorted(Order::new("params.p", false).unwrap().numeric()), [4, 3, 2, 0, 1]);
        assert_eq!(sorted(Order::new("params.p", true).unwrap().numeric()), [0, 2, 3, 4, 1]);
        assert_eq!(sorted(Order::new("params.p", false).unwrap()), [4, 0, 3, 2, 1]);
        assert_eq!(sorted("params.p".parse().unwrap()), [4, 0, 3, 2, 1]);
    }
}
