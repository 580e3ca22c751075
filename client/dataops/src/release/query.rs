//! Filtering and sorting versions. Pure.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::str::FromStr;

use super::{Details, Info};
use crate::error::{Error, Result};

/// Which versions to list, and in which order.
///
/// A key is a metric, a parameter, or one of `version`, `size`, `time` and `publisher`. `metrics.NAME` and
/// `params.NAME` tell equal names apart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Query {
    /// All must hold.
    pub filters: Vec<Filter>,
    /// A version must have all.
    pub tags: Vec<String>,
    /// The key to sort by, highest first. Versions without it come last. `None` lists the oldest first.
    pub sort: Option<String>,
    /// Sort with the lowest first.
    pub ascending: bool,
}

/// A comparison such as `auc>=0.9` or `solver=lbfgs`. Two numbers are compared as numbers, and anything else as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    key: String,
    accepted: &'static [Ordering],
    value: String,
}

impl FromStr for Filter {
    type Err = Error;

    fn from_str(text: &str) -> Result<Filter> {
        use Ordering::{Equal, Greater, Less};
        const OPERATORS: [(&str, &[Ordering]); 7] = [
            (">=", &[Greater, Equal]),
            ("<=", &[Less, Equal]),
            ("!=", &[Less, Greater]),
            ("==", &[Equal]),
            ("=", &[Equal]),
            (">", &[Greater]),
            ("<", &[Less]),
        ];
        let invalid = |why: &str| Error::Invalid(format!("{text:?} {why}: a filter looks like 'auc>=0.9' or depth=6"));

        let (key, rest) = text.split_at(text.find(['<', '>', '=', '!']).unwrap_or(text.len()));
        let found = OPERATORS.iter().find_map(|(sign, accepted)| Some((rest.strip_prefix(sign)?.trim(), *accepted)));
        let Some((value, accepted)) = found.filter(|_| !key.trim().is_empty()) else {
            return Err(invalid("is no comparison"));
        };

        let unquoted = ['\'', '"'].iter().find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote));
        let unquoted = unquoted.filter(|inner| !inner.contains(['\'', '"']));
        if unquoted.is_none() && value.contains(['<', '>', '=']) {
            return Err(invalid("has several comparisons, or a value that needs quotes"));
        }
        Ok(Filter { key: key.trim().into(), accepted, value: unquoted.unwrap_or(value).into() })
    }
}

impl Filter {
    fn holds(&self, info: &Info) -> bool {
        let Some(found) = value(info, &self.key) else { return false };
        // `None` is neither above nor below 5.
        let is_comparable = number(&found).is_some() == number(&self.value).is_some();
        (self.is_equality() || is_comparable) && self.accepted.contains(&compare(&found, &self.value))
    }

    fn is_equality(&self) -> bool {
        self.accepted.contains(&Ordering::Less) == self.accepted.contains(&Ordering::Greater)
    }

    /// A value of the wrong kind would silently match nothing.
    fn check_value(&self, all: &[(Info, Details)]) -> Result<()> {
        let Filter { key, value: given, .. } = self;
        let is_param = all.iter().any(|(info, _)| info.params.contains_key(key.trim_start_matches("params.")));
        let has_numbers = all.iter().any(|(info, _)| value(info, key).is_some_and(|found| number(&found).is_some()));
        let is_date = matches!(given.as_bytes(), [b'0'..=b'9', _, _, _, b'-', _, b'0'..=b'9', ..]);

        let expected = match number(given) {
            None if has_numbers && !(is_param && self.is_equality()) => "a number such as 0.91",
            _ if key == "time" && !has_numbers && !is_param && !is_date => "a date such as 2026-03-14",
            _ => return Ok(()),
        };
        Err(Error::Invalid(format!("{given:?} is not {expected}, so it cannot be compared with {key}")))
    }
}

impl Query {
    /// Fails for a key that no version has, and for a value of the wrong kind.
    pub fn apply(&self, versions: Vec<Details>) -> Result<Vec<Details>> {
        let mut all: Vec<(Info, Details)> = versions.into_iter().map(|each| (each.annotated().info, each)).collect();
        for key in self.filters.iter().map(|filter| &filter.key).chain(&self.sort) {
            check_key(&all, key)?;
        }
        for filter in &self.filters {
            filter.check_value(&all)?;
        }

        all.retain(|(_, details)| self.tags.iter().all(|tag| super::Tags::of(details).current.contains(tag)));
        all.retain(|(info, _)| self.filters.iter().all(|filter| filter.holds(info)));
        if let Some(key) = &self.sort {
            all.sort_by(|a, b| match (value(&a.0, key), value(&b.0, key)) {
                (Some(a), Some(b)) if self.ascending => compare(&a, &b),
                (Some(a), Some(b)) => compare(&b, &a),
                (a, b) => a.is_none().cmp(&b.is_none()),
            });
        }
        Ok(all.into_iter().map(|(_, details)| details).collect())
    }
}

fn check_key(all: &[(Info, Details)], key: &str) -> Result<()> {
    let Some((_, first)) = all.first() else { return Ok(()) };
    if all.iter().any(|(info, _)| value(info, key).is_some()) {
        return Ok(());
    }

    let names = all.iter().flat_map(|(info, _)| info.metrics.keys().chain(info.params.keys()));
    let known: Vec<&str> = BTreeSet::from_iter(names.map(String::as_str)).into_iter().take(20).collect();
    let known = [&known[..], &["version", "size", "time", "publisher"]].concat().join(", ");
    let path = &first.release.path;
    Err(Error::Invalid(format!("no version of {path} has the metric {key}, or such a parameter: there are {known}")))
}

fn value(info: &Info, key: &str) -> Option<String> {
    let metric = |name: &str| info.metrics.get(name).map(f64::to_string);
    let param = |name: &str| info.params.get(name).cloned();
    let other = || match key {
        "version" => Some(info.version.to_string()),
        "size" => Some(info.size.to_string()),
        "time" => Some(info.time.clone()),
        "publisher" => Some(info.publisher.name.clone()),
        _ => key.strip_prefix("metrics.").and_then(metric).or_else(|| param(key.strip_prefix("params.")?)),
    };
    metric(key).or_else(|| param(key)).or_else(other)
}

fn number(text: &str) -> Option<f64> {
    text.trim().parse().ok().filter(|number: &f64| number.is_finite())
}

/// A total order, with text below all numbers.
fn compare(a: &str, b: &str) -> Ordering {
    match (number(a), number(b)) {
        (None, None) => a.cmp(b),
        (a, b) => a.partial_cmp(&b).expect("the numbers are finite"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::manifest::tests::manifest;
    use super::super::{Annotation, Provenance, Release};
    use super::*;

    fn versions() -> Vec<Details> {
        let version = |(version, depth, loss): (u64, &str, Option<f64>)| {
            let params = [("depth".into(), depth.into())].into();
            let info = Info { version, params, metrics: [].into(), ..manifest(Vec::new()).info };
            let annotate = |loss| Annotation { metrics: [("loss".into(), loss)].into(), ..Annotation::default() };
            let release = Release { path: "/m".into(), aliases: Vec::new(), info };
            Details {
                release,
                provenance: Provenance::default(),
                annotations: loss.map(annotate).into_iter().collect(),
            }
        };
        [(1, "10", Some(0.5)), (2, "None", None), (3, "9", Some(-0.25))].map(version).into()
    }

    fn list(filters: &[&str], sort: Option<&str>, ascending: bool) -> Result<Vec<u64>> {
        let filters = filters.iter().map(|text| text.parse()).collect::<Result<_>>()?;
        let query = Query { filters, sort: sort.map(String::from), ascending, ..Query::default() };
        Ok(query.apply(versions())?.iter().map(|each| each.release.info.version).collect())
    }

    #[test]
    fn numbers_are_compared_as_numbers_and_missing_values_come_last() {
        assert_eq!(list(&[], Some("loss"), false).unwrap(), [1, 3, 2]);
        assert_eq!(list(&[], Some("loss"), true).unwrap(), [3, 1, 2]);
        assert_eq!(list(&[], Some("params.depth"), false).unwrap(), [1, 3, 2]);

        for (filter, expected) in [
            ("depth > 9", &[1][..]),
            ("depth<10", &[3]),
            ("depth=1e1", &[1]),
            ("depth != 9", &[1, 2]),
            ("params.depth == 'None'", &[2]),
            ("metrics.loss<=0.5", &[1, 3]),
        ] {
            assert_eq!(list(&[filter], None, false).unwrap(), expected, "{filter}");
        }
    }

    #[test]
    fn a_mistyped_filter_is_refused() {
        for (filter, cause) in [
            ("los<1", "there are depth, loss"),
            ("loss<0,5", "not a number"),
            ("size<1K", "not a number"),
            ("time>7d", "not a date"),
            ("loss", "no comparison"),
            ("a>1 and b<2", "several"),
        ] {
            assert!(list(&[filter], None, false).unwrap_err().to_string().contains(cause), "{filter}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_filter_is_refused_or_selects_versions_in_order(text in "(depth|loss|é)?[<>=! '\"19é.]{0,6}") {
            proptest::prop_assert!(list(&[&text], None, false).ok().is_none_or(|found| found.is_sorted()));
        }
    }
}
