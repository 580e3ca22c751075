//! The arguments of a call, in protobuf's JSON or in a query. Unknown ones are ignored, and numbers may be strings.

use std::str::FromStr;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use weft_dataops::tracking::{Metric, Number, Order, Pairs, RunId, Search, Subject};

use crate::call::{Call, MAX_JSON_BYTES, parse_json};
use crate::error::{Cause, Error, Result};

#[derive(Clone, Default)]
pub(super) struct Fields(pub(super) Map<String, Value>);

impl Fields {
    pub(super) async fn of(call: &mut Call) -> Result<Fields> {
        let body = call.whole(MAX_JSON_BYTES).await?.bytes;
        let mut all: Map<_, _> = if body.trim_ascii().is_empty() { Map::new() } else { parse_json(&body)? };

        for (key, value) in call.query() {
            match all.entry(key).or_insert_with(|| Value::Array(Vec::new())) {
                Value::Array(values) => values.push(value.into()),
                other => *other = value.into(),
            }
        }
        Ok(Fields(all))
    }

    /// MLflow's client takes its login name for the author, and here that is the id of a key.
    pub(super) fn with_user(mut self, key_id: &str, user: &str) -> Fields {
        let rename = |claimed: Option<&mut Value>| {
            if let Some(claimed) = claimed
                && claimed.as_str().map(str::trim) == Some(key_id)
            {
                *claimed = Value::from(user);
            }
        };

        rename(self.0.get_mut("user_id"));
        for tag in self.0.get_mut("tags").and_then(Value::as_array_mut).into_iter().flatten() {
            if tag.get("key").and_then(Value::as_str) == Some("mlflow.user") {
                rename(tag.get_mut("value"));
            }
        }
        self
    }

    /// In a query every field is a list, and R sends a list of one as the value itself.
    fn all(&self, name: &str) -> &[Value] {
        match self.0.get(name).or_else(|| self.0.get(&camel_case(name))) {
            None | Some(Value::Null) => &[],
            Some(Value::Array(values)) => values,
            Some(value) => std::slice::from_ref(value),
        }
    }

    pub(super) fn texts(&self, name: &str) -> Result<Vec<String>> {
        let text = |value: &Value| match value {
            Value::String(text) => Ok(text.clone()),
            Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
            _ => Err(invalid(name, "a string")),
        };
        self.all(name).iter().map(text).collect()
    }

    pub(super) fn optional(&self, name: &str) -> Result<Option<String>> {
        Ok(self.texts(name)?.pop())
    }

    /// Empty if it is missing.
    pub(super) fn text(&self, name: &str) -> Result<String> {
        Ok(self.optional(name)?.unwrap_or_default())
    }

    pub(super) fn required(&self, name: &str) -> Result<String> {
        self.optional(name)?.filter(|text| !text.is_empty()).ok_or_else(|| missing(name))
    }

    pub(super) fn id<T: FromStr<Err = weft_dataops::Error>>(&self, name: &str) -> Result<T> {
        Ok(self.required(name)?.parse()?)
    }

    pub(super) fn run_id(&self) -> Result<RunId> {
        self.id(if self.text("run_id")?.is_empty() && !self.all("run_uuid").is_empty() { "run_uuid" } else { "run_id" })
    }

    pub(super) fn integer(&self, name: &str) -> Result<Option<i64>> {
        // R writes 100000 as 1e+05.
        let whole = |text: &str| text.parse::<f64>().ok().filter(|real| real.fract() == 0.0 && real.abs() < 9e18);
        let parse = |text: String| text.trim().parse().ok().or_else(|| Some(whole(text.trim())? as i64));
        self.optional(name)?.map(|text| parse(text).ok_or_else(|| invalid(name, "an integer"))).transpose()
    }

    pub(super) fn version(&self) -> Result<u64> {
        let number = self.integer("version")?.ok_or_else(|| missing("version"))?;
        number.try_into().map_err(|_| invalid("version", "a positive integer"))
    }

    pub(super) fn flag(&self, name: &str) -> Result<Option<bool>> {
        Ok(self.optional(name)?.map(|text| text.eq_ignore_ascii_case("true")))
    }

    /// An enum by its name, or a number.
    pub(super) fn typed<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let parse = |value| T::deserialize(value).map_err(|error| invalid(name, &format!("valid ({error})")));
        self.all(name).last().map(parse).transpose()
    }

    pub(super) fn objects(&self, name: &str) -> Result<Vec<Fields>> {
        let object = |value: &Value| value.as_object().cloned().map(Fields).ok_or_else(|| invalid(name, "an object"));
        self.all(name).iter().map(object).collect()
    }

    pub(super) fn pair(&self) -> Result<(String, String)> {
        Ok((self.required("key")?, self.text("value")?))
    }

    pub(super) fn tags(&self) -> Result<Pairs> {
        self.objects("tags")?.iter().map(Fields::pair).collect()
    }

    pub(super) fn params(&self) -> Result<Pairs> {
        let mut params = Pairs::new();
        for each in self.objects("params")? {
            let (key, value) = each.pair()?;
            if params.insert(key.clone(), value.clone()).is_some_and(|other| other != value) {
                return Err(Cause::Invalid.with(format!("Duplicate parameter keys have been submitted: {key}")));
            }
        }
        Ok(params)
    }

    pub(super) fn metric(&self) -> Result<Metric> {
        let Number(value) = self.typed("value")?.ok_or_else(|| missing("value"))?;
        let time_ms = self.integer("timestamp")?.ok_or_else(|| missing("timestamp"))?;
        let mut metric = Metric::new(self.required("key")?, value, time_ms, self.integer("step")?.unwrap_or(0));

        if let Some(model_id) = self.optional("model_id")? {
            let subject = metric.subject.insert(Box::<Subject>::default());
            subject.model_id = model_id;
            subject.dataset_name = self.text("dataset_name")?;
            subject.dataset_digest = self.text("dataset_digest")?;
        }
        Ok(metric)
    }

    /// A search without its order.
    pub(super) fn unordered_search(&self, usual: i64, most: i64) -> Result<Search> {
        let mut search = Search::default();
        search.filter = self.text("filter")?;
        search.view = self.typed("run_view_type")?.or(self.typed("view_type")?).unwrap_or_default();
        search.page_token = self.text("page_token")?;
        search.limit = match self.integer("max_results")?.unwrap_or(usual) {
            limit if (1..=most).contains(&limit) => limit as usize,
            _ => return Err(invalid("max_results", &format!("a positive integer, and at most {most}"))),
        };
        Ok(search)
    }

    pub(super) fn search(&self, usual: i64, most: i64) -> Result<Search> {
        let mut search = self.unordered_search(usual, most)?;
        search.order = self.texts("order_by")?.iter().map(|text| text.parse::<Order>()).collect::<Result<_, _>>()?;
        Ok(search)
    }
}

fn camel_case(name: &str) -> String {
    let capitalized = |word: &str| word[..1].to_uppercase() + &word[1..];
    name.split('_').enumerate().map(|(nth, word)| if nth == 0 { word.into() } else { capitalized(word) }).collect()
}

fn missing(name: &str) -> Error {
    Cause::Invalid.with(format!("Missing value for required parameter '{name}'"))
}

fn invalid(name: &str, wanted: &str) -> Error {
    Cause::Invalid.with(format!("Invalid value for parameter '{name}': it must be {wanted}"))
}
