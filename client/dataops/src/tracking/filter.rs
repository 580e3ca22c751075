//! MLflow's search syntax: comparisons joined by `AND`, such as ``metrics.auc > 0.9 AND tags.`a b` LIKE 'x%'``. Pure.
//!
//! One parser serves all searches. A [`Schema`] says what each can name.

use std::borrow::Cow;
use std::cmp::Ordering::{self, Equal, Greater, Less};
use std::collections::{BTreeMap, BTreeSet};

pub use super::experiment::EXPERIMENTS;
pub use super::logged_model::LOGGED_MODELS;
pub use super::registry::{REGISTERED_MODELS, VERSIONS};
pub use super::run::RUNS;
use super::search::{DatasetFilter, Searchable};
use crate::error::{Error, Result};

const MAX_BYTES: usize = 64 << 10;
const MAX_CLAUSES: usize = 100;
/// Matching takes up to the product of this and the value's length.
const MAX_PATTERN_CHARS: usize = 512;
const DATASET_FIELDS: [&str; 4] = ["name", "digest", "context", "path"];
/// Clients add `!= 'true'` on it to hide prompts, so there its absence must match.
pub(super) const PROMPT_TAG: &str = "mlflow.prompt.is_prompt";

/// A parsed filter. The empty one matches everything.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Filter {
    clauses: Vec<(Key, Test)>,
    /// By stored id: the former one, which patterns match in its place.
    pub(super) former_ids: BTreeMap<String, String>,
}

/// What one kind of search can name, and how it breaks ties.
#[derive(Clone, Copy, Debug)]
pub struct Schema {
    pub(super) entities: &'static [Entity],
    pub(super) attributes: &'static [Attribute],
    /// Whether parameters and tags take `IS NULL`.
    pub(super) has_null: bool,
    /// Whether parameters and tags take `IN`.
    pub(super) has_lists: bool,
    /// Attributes, and whether they descend. Together they are unique.
    pub(super) tie_breakers: &'static [(&'static str, bool)],
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Attribute {
    /// The first is the canonical one.
    names: &'static [&'static str],
    kind: Type,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Type {
    Number,
    Text,
    /// Text that also takes `IN`.
    Listable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entity {
    Attribute,
    Metric,
    Param,
    Tag,
    Dataset,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Key {
    pub(super) entity: Entity,
    pub(super) name: String,
    /// For a logged model's metric: only the points on this dataset count.
    pub(super) dataset: Option<DatasetFilter>,
}

/// What an object has for a key.
pub(super) enum Value<'a> {
    Missing,
    Number(f64),
    Text(Cow<'a, str>),
    /// It matches if one of them does.
    Any(Vec<&'a str>),
}

#[derive(Clone, Debug, PartialEq)]
enum Test {
    Compare { accepted: &'static [Ordering], value: f64 },
    In { values: BTreeSet<String>, is_negated: bool },
    Like { pattern: Vec<char>, ignores_case: bool },
    Null { is_negated: bool },
}

const NOT_EQUAL: &[Ordering] = &[Less, Greater];
const COMPARISONS: [(&str, &[Ordering]); 6] = [
    (">=", &[Greater, Equal]),
    ("<=", &[Less, Equal]),
    ("!=", NOT_EQUAL),
    ("=", &[Equal]),
    (">", &[Greater]),
    ("<", &[Less]),
];

impl Filter {
    /// The error says where the text goes wrong.
    pub fn parse(text: &str, schema: &Schema) -> Result<Filter> {
        if text.len() > MAX_BYTES {
            return Err(Error::Invalid(format!("the filter is longer than {} KiB", MAX_BYTES >> 10)));
        }

        let mut input = Input { rest: text.trim() };
        let mut clauses = Vec::new();
        while !input.rest.is_empty() {
            if clauses.len() == MAX_CLAUSES {
                return Err(Error::Invalid(format!("the filter has more than {MAX_CLAUSES} comparisons")));
            }
            if !clauses.is_empty() && !input.word("AND") {
                return Err(input.expected("AND, which is the only way to join comparisons"));
            }

            let (key, kind) = schema.resolve(input.key()?)?;
            let test = input.test(&key, kind, schema)?;
            clauses.push((key, test));
        }
        Ok(Filter { clauses, former_ids: BTreeMap::new() })
    }

    pub(super) fn matches(&self, object: &dyn Searchable) -> bool {
        self.clauses.iter().all(|(key, test)| match (object.value(key), test) {
            (Value::Missing, Test::Null { is_negated }) => !is_negated,
            (Value::Missing, Test::In { is_negated, .. }) => *is_negated && key.name == PROMPT_TAG,
            (Value::Missing, _) => false,
            (Value::Number(number), Test::Compare { accepted, value }) => match number.partial_cmp(value) {
                Some(order) => accepted.contains(&order),
                None => *accepted == NOT_EQUAL,
            },
            (Value::Number(_), _) => false,
            (Value::Text(text), Test::Like { pattern, .. }) if key.is_id() => {
                let shown = self.former_ids.get(&*text).map_or(&*text, String::as_str);
                // The gateway has already translated a pattern that is a whole id.
                test.accepts(shown) || text.chars().eq(pattern.iter().copied())
            }
            (Value::Text(uri), Test::Like { .. }) if key.is_source() => {
                let former = uri.split('/').nth(1).and_then(|id| Some((id, self.former_ids.get(id)?)));
                test.accepts(&uri) || former.is_some_and(|(id, former)| test.accepts(&uri.replacen(id, former, 1)))
            }
            (Value::Text(text), test) => test.accepts(&text),
            (Value::Any(texts), test) => texts.iter().any(|text| test.accepts(text)),
        })
    }

    pub(super) fn has_id_pattern(&self) -> bool {
        self.id_patterns().next().is_some() || self.has_source_pattern()
    }

    /// Whether a pattern can match the run or logged model with these digits.
    pub(super) fn has_pattern_for(&self, digits: &str) -> bool {
        self.has_source_pattern()
            || self.id_patterns().any(|test| test.accepts(digits) || test.accepts(&format!("m-{digits}")))
    }

    fn has_source_pattern(&self) -> bool {
        self.clauses.iter().any(|(key, test)| key.is_source() && matches!(test, Test::Like { .. }))
    }

    fn id_patterns(&self) -> impl Iterator<Item = &Test> {
        self.clauses.iter().filter(|(key, test)| key.is_id() && matches!(test, Test::Like { .. })).map(|(_, test)| test)
    }

    /// The values that the id of a run or of its parent is compared with.
    pub(super) fn run_ids(&mut self) -> Vec<&mut BTreeSet<String>> {
        let mut found = Vec::new();
        for (key, test) in &mut self.clauses {
            let is_id = matches!(
                (key.entity, key.name.as_str()),
                (Entity::Attribute, "run_id") | (Entity::Tag, super::PARENT_TAG)
            );
            if is_id && let Test::In { values, .. } = test {
                found.push(values);
            }
        }
        found
    }

    /// The only names that can match, if the filter lists them.
    pub(super) fn exact_names(&self) -> Option<&BTreeSet<String>> {
        self.clauses.iter().find_map(|(key, test)| match test {
            Test::In { values, is_negated: false } if key.entity == Entity::Attribute && key.name == "name" => {
                Some(values)
            }
            _ => None,
        })
    }

    /// Whether an object can match, given one of its attributes. A search need not read those that cannot.
    pub(super) fn admits(&self, attribute: &str, text: &str) -> bool {
        let mut tests = self.clauses.iter().filter(|(key, _)| key.entity == Entity::Attribute && key.name == attribute);
        tests.all(|(_, test)| test.accepts(text))
    }
}

impl Test {
    fn accepts(&self, text: &str) -> bool {
        match self {
            Test::Compare { .. } => false,
            Test::In { values, is_negated } => values.contains(text) != *is_negated,
            Test::Like { pattern, ignores_case } => is_like(text, pattern, *ignores_case),
            Test::Null { is_negated } => *is_negated,
        }
    }
}

/// SQL's `LIKE`. Only the last `%` is ever tried again, so the time is not exponential.
fn is_like(text: &str, pattern: &[char], ignores_case: bool) -> bool {
    let mut rest = text.chars();
    let mut at = 0;
    let mut retry = None;

    while let Some(letter) = rest.clone().next() {
        match pattern.get(at) {
            Some('%') => retry = Some((at, rest.clone())),
            Some(wanted)
                if ['_', letter].contains(wanted)
                    || ignores_case && wanted.to_lowercase().eq(letter.to_lowercase()) =>
            {
                rest.next();
            }
            _ => {
                let Some((wildcard, from)) = &mut retry else { return false };
                from.next();
                rest = from.clone();
                at = *wildcard;
            }
        }
        at += 1;
    }

    pattern[at..].iter().all(|wanted| *wanted == '%')
}

impl Schema {
    /// The key with an attribute's canonical name.
    pub(super) fn canonical(&self, key: Key) -> Result<Key> {
        Ok(self.resolve(key)?.0)
    }

    fn resolve(&self, key: Key) -> Result<(Key, Type)> {
        let invalid = |what: &str, valid: Vec<&str>| {
            Error::Invalid(format!("Invalid {what} {:?}: this search has {}", key.name, valid.join(", ")))
        };
        let kind = match key.entity {
            Entity::Attribute => {
                let Some(found) = self.attributes.iter().find(|each| each.names.contains(&key.name.as_str())) else {
                    let prefixed = self.entities.iter().map(|entity| entity.example());
                    let valid = self.attributes.iter().map(|each| each.names[0]).chain(prefixed);
                    return Err(invalid("attribute key", valid.collect()));
                };
                return Ok((Key { name: found.names[0].into(), ..key }, found.kind));
            }
            entity if !self.entities.contains(&entity) => {
                return Err(Error::Invalid(format!("this search has no {}", entity.example())));
            }
            Entity::Dataset if !DATASET_FIELDS.contains(&key.name.as_str()) => {
                return Err(invalid("dataset key", DATASET_FIELDS.into()));
            }
            Entity::Dataset => Type::Listable,
            Entity::Metric => Type::Number,
            Entity::Param | Entity::Tag if self.has_lists => Type::Listable,
            Entity::Param | Entity::Tag => Type::Text,
        };
        Ok((key, kind))
    }
}

impl Attribute {
    pub(super) const fn number(names: &'static [&'static str]) -> Attribute {
        Attribute { names, kind: Type::Number }
    }

    pub(super) const fn text(names: &'static [&'static str]) -> Attribute {
        Attribute { names, kind: Type::Text }
    }

    pub(super) const fn listable(names: &'static [&'static str]) -> Attribute {
        Attribute { names, kind: Type::Listable }
    }
}

impl Entity {
    fn example(self) -> &'static str {
        match self {
            Entity::Attribute => "attributes.NAME",
            Entity::Metric => "metrics.NAME",
            Entity::Param => "params.NAME",
            Entity::Tag => "tags.NAME",
            Entity::Dataset => "datasets.NAME",
        }
    }
}

impl Key {
    /// The key `PREFIX.NAME`, or an attribute.
    pub(super) fn new(prefix: Option<&str>, name: &str) -> Result<Key> {
        let entity = match prefix {
            None | Some("attribute" | "attributes" | "attr" | "run") => Entity::Attribute,
            Some("metric" | "metrics") => Entity::Metric,
            Some("param" | "params" | "parameter" | "parameters") => Entity::Param,
            Some("tag" | "tags") => Entity::Tag,
            Some("dataset" | "datasets") => Entity::Dataset,
            Some(other) => {
                let valid = "metrics, params, tags, datasets or attributes";
                return Err(Error::Invalid(format!("Invalid entity type {other:?}: a key begins with {valid}")));
            }
        };
        Ok(Key { entity, name: name.into(), dataset: None })
    }

    fn is_source(&self) -> bool {
        self.entity == Entity::Attribute && self.name == "source_path"
    }

    fn is_id(&self) -> bool {
        matches!(
            (self.entity, self.name.as_str()),
            (Entity::Attribute, "run_id" | "source_run_id" | "model_id") | (Entity::Tag, super::PARENT_TAG)
        )
    }
}

impl<'a> From<Option<&'a String>> for Value<'a> {
    fn from(text: Option<&'a String>) -> Value<'a> {
        text.map_or(Value::Missing, |text| Value::Text(text.into()))
    }
}

impl From<Option<f64>> for Value<'_> {
    fn from(number: Option<f64>) -> Self {
        number.map_or(Value::Missing, Value::Number)
    }
}

/// The text that is left to parse. Each step also takes the spaces after it.
pub(super) struct Input<'a> {
    pub(super) rest: &'a str,
}

impl<'a> Input<'a> {
    pub(super) fn expected(&self, what: &str) -> Error {
        let found = match &self.rest[..self.rest.floor_char_boundary(40)] {
            "" => "the end".into(),
            start => format!("{start:?}"),
        };
        Error::Invalid(format!("Invalid clause: expected {what}, but found {found}"))
    }

    /// Takes a keyword, in any case.
    pub(super) fn word(&mut self, word: &str) -> bool {
        let len = self.rest.find(|letter: char| !letter.is_alphanumeric() && letter != '_').unwrap_or(self.rest.len());
        let is_it = self.rest[..len].eq_ignore_ascii_case(word);
        if is_it {
            self.rest = self.rest[len..].trim_start();
        }
        is_it
    }

    fn sign(&mut self, sign: &str) -> bool {
        self.rest.strip_prefix(sign).map(|rest| self.rest = rest.trim_start()).is_some()
    }

    /// Parts joined by dots, each of which may be quoted.
    pub(super) fn key(&mut self) -> Result<Key> {
        let mut parts = vec![self.key_part()?];
        while let Some(rest) = self.rest.strip_prefix('.') {
            self.rest = rest;
            parts.push(self.key_part()?);
        }
        self.rest = self.rest.trim_start();

        match &parts[..] {
            [prefix, _, ..] => Key::new(Some(prefix), &parts[1..].join(".")),
            _ => Key::new(None, parts[0]),
        }
    }

    fn key_part(&mut self) -> Result<&'a str> {
        if self.rest.starts_with(['`', '"', '\'']) {
            return self.quoted();
        }

        let ends = |letter: char| letter.is_whitespace() || ".<>=!(),;`\"'".contains(letter);
        let (part, rest) = self.rest.split_at(self.rest.find(ends).unwrap_or(self.rest.len()));
        if part.is_empty() {
            return Err(self.expected("a key such as metrics.auc"));
        }

        self.rest = rest;
        Ok(part)
    }

    /// As in MLflow, a quote that is doubled or follows a backslash does not end the text, and stays as it is written.
    fn quoted(&mut self) -> Result<&'a str> {
        let bytes = self.rest.as_bytes();
        let quote = bytes[0];
        let mut end = None;
        let mut at = 1;

        while at < bytes.len() {
            if [quote, b'\\'].contains(&bytes[at]) && bytes.get(at + 1) == Some(&quote) {
                // It does end the text if no other quote does.
                end = Some(at + usize::from(bytes[at] != quote));
                at += 1;
            } else if bytes[at] == quote {
                end = Some(at);
                break;
            }
            at += 1;
        }

        let end = end.ok_or_else(|| self.expected("a closing quote"))?;
        let text = &self.rest[1..end];
        self.rest = &self.rest[end + 1..];
        Ok(text)
    }

    fn text(&mut self) -> Result<&'a str> {
        if !self.rest.starts_with(['\'', '"']) {
            return Err(self.expected("a quoted string value, such as 'my-value'"));
        }
        let text = self.quoted()?;
        self.rest = self.rest.trim_start();
        Ok(text)
    }

    fn number(&mut self, may_be_quoted: bool) -> Result<f64> {
        let problem = self.expected("a numeric value");
        let text = if may_be_quoted && self.rest.starts_with(['\'', '"']) {
            self.text()?
        } else {
            let (word, rest) = self.rest.split_once(char::is_whitespace).unwrap_or((self.rest, ""));
            self.rest = rest.trim_start();
            word
        };
        text.parse().ok().filter(|number: &f64| number.is_finite()).ok_or(problem)
    }

    fn list(&mut self) -> Result<BTreeSet<String>> {
        if !self.sign("(") {
            return Err(self.expected("a list such as ('a', 'b')"));
        }
        let mut values = BTreeSet::from([self.text()?.into()]);
        while self.sign(",") && !self.rest.starts_with(')') {
            values.insert(self.text()?.into());
        }
        if self.sign(")") { Ok(values) } else { Err(self.expected("a comma or the end of the list")) }
    }

    fn test(&mut self, key: &Key, kind: Type, schema: &Schema) -> Result<Test> {
        if kind == Type::Number {
            let Some((_, accepted)) = COMPARISONS.into_iter().find(|(sign, _)| self.sign(sign)) else {
                return Err(self.expected(&format!("one of = != < <= > >= after {}", key.name)));
            };
            return Ok(Test::Compare { accepted, value: self.number(key.entity == Entity::Attribute)? });
        }

        for (sign, is_negated) in [("=", false), ("!=", true)] {
            if self.sign(sign) {
                return Ok(Test::In { values: [self.text()?.into()].into(), is_negated });
            }
        }
        for (word, ignores_case) in [("LIKE", false), ("ILIKE", true)] {
            if self.word(word) {
                let pattern: Vec<char> = self.text()?.chars().collect();
                if pattern.len() > MAX_PATTERN_CHARS {
                    return Err(Error::Invalid(format!("a pattern has at most {MAX_PATTERN_CHARS} characters")));
                }
                return Ok(Test::Like { pattern, ignores_case });
            }
        }

        let has_null = schema.has_null && matches!(key.entity, Entity::Param | Entity::Tag);
        if has_null && self.word("IS") {
            let is_negated = self.word("NOT");
            return if self.word("NULL") { Ok(Test::Null { is_negated }) } else { Err(self.expected("NULL")) };
        }
        if kind == Type::Listable {
            let is_negated = self.word("NOT");
            if self.word("IN") {
                return Ok(Test::In { values: self.list()?, is_negated });
            }
        }

        let lists = if kind == Type::Listable { ", IN, NOT IN" } else { "" };
        let null = if has_null { ", IS NULL, IS NOT NULL" } else { "" };
        Err(self.expected(&format!("one of =, !=, LIKE, ILIKE{lists}{null} after {}, which is text", key.name)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::Run;
    use super::*;

    fn run() -> Run {
        let mut run: Run = serde_json::from_str(include_str!("../../fixtures/run.json")).unwrap();
        run.metrics.insert("val/auc".into(), super::super::Metric::new("", 0.9, 0, 0).point);
        run.params.insert("a b".into(), "C:\\".into());
        run.params.insert("city".into(), "Malmö".into());
        run
    }

    #[test]
    fn filters_match_as_in_mlflow() {
        for (text, expected) in [
            ("", true),
            ("metrics.`val/auc`>=.9 and params.depth = \"3\"", true),
            ("metric.\"val/auc\" > 9e-1", false),
            ("tags.mlflow.runName ILIKE 'CALM%7' AND run_name LIKE 'calm_loom%'", true),
            ("tags.mlflow.runName LIKE 'CALM%'", false),
            ("params.`a b` = 'C:\\'", true),
            ("params.city ILIKE '%MÖ'", true),
            ("params.missing != 'x'", false),
            ("tag.`mlflow.prompt.is_prompt` != 'true'", true),
            ("params.missing IS NULL AND params.depth is not null", true),
            ("metrics.loss != 1", true),
            ("metrics.loss <= 1", false),
            ("datasets.context IN ('eval', 'train',) AND dataset.path = '/datasets/sales'", true),
            ("attributes.run_id NOT IN ('x') AND created < 1767225600001", true),
        ] {
            assert_eq!(Filter::parse(text, &RUNS).unwrap().matches(&run()), expected, "{text}");
        }
    }

    #[test]
    fn a_bad_filter_is_refused_with_its_cause() {
        for (text, cause) in [
            ("params.depth = 3", "quoted string"),
            ("params.depth > '3'", "which is text"),
            ("metrics.a = 'x'", "numeric"),
            ("metrics.a = 1 OR metrics.a = 2", "only way to join"),
            ("metrics.a = 1 AND", "found the end"),
            ("auc > 1", "metrics.NAME"),
            ("foo.bar = 'x'", "entity type"),
            ("tags.a = 'x", "closing quote"),
            (&format!("tags.a LIKE '{}'", "%".repeat(513)), "at most 512"),
            (&["metrics.a = 1"; 101].join(" AND "), "more than 100"),
        ] {
            let error = Filter::parse(text, &RUNS).unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    fn is_like_by_definition(text: &[char], pattern: &[char]) -> bool {
        match (pattern, text) {
            ([], _) => text.is_empty(),
            (['%', rest @ ..], _) => (0..=text.len()).any(|at| is_like_by_definition(&text[at..], rest)),
            ([wanted, rest @ ..], [letter, left @ ..]) => {
                ['_', *letter].contains(wanted) && is_like_by_definition(left, rest)
            }
            _ => false,
        }
    }

    proptest! {
        #[test]
        fn like_agrees_with_its_definition(text in "[aé%]{0,7}", pattern in "[aé%_]{0,6}") {
            let letters: Vec<char> = text.chars().collect();
            let pattern: Vec<char> = pattern.chars().collect();
            prop_assert_eq!(is_like(&text, &pattern, false), is_like_by_definition(&letters, &pattern));
        }
    }
}
