//! Shows imported runs and logged models under their former ids. Below this layer, only stored ids exist.
//!
//! Replies are translated too, because clients compare ids: `runs:/RUN/NAME` is the model whose `source_run_id` is RUN.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::Response;
use http_body_util::{BodyExt, Full};
use serde_json::{Map, Value};
use weft_dataops::tracking::{PARENT_TAG, RunId, Tracking};
use weft_listener::{Body, BoxError};

use super::fields::Fields;
use super::{reply, unsupported};
use crate::error::{Cause, Result};

const DIGITS: usize = 32;
/// The fields whose value may begin with an id. Protobuf's JSON also allows camel case.
const ID_FIELDS: [&str; 9] =
    ["run_id", "run_uuid", "source_run_id", "model_id", "source", "runId", "runUuid", "sourceRunId", "modelId"];

/// An id, with the offset of its digits in a text.
type Place = (usize, RunId);

/// Weft's own calls, for `weft-import-mlflow`.
pub(super) fn answer<'a>(store: &'a Tracking, action: &'a str, fields: Fields) -> BoxFuture<'a, Result> {
    Box::pin(async move {
        match action {
            "begin" => store.begin_import().await?,
            "keep-id" => store.keep_id(&fields.required("former_id")?, &fields.required("id")?).await?,
            _ => return Err(unsupported(&["imports", action])),
        }
        reply::done()
    })
}

pub(super) async fn translate_request(store: &Tracking, mut fields: Fields) -> Result<Fields> {
    let mut ids = BTreeSet::new();
    visit_object(&mut fields.0, &mut |_, (_, id)| {
        ids.insert(id);
    });

    let stored = store.stored_ids(ids).await?;
    if !stored.is_empty() {
        replace(&mut fields.0, &stored);
    }
    Ok(fields)
}

/// The id of a logged model in a route.
pub(super) async fn stored_model(store: &Tracking, id: &str) -> Result<String> {
    let Some(Ok(digits)) = id.strip_prefix("m-").map(str::parse::<RunId>) else { return Ok(id.into()) };
    let stored = store.stored_id(digits).await?;
    Ok(format!("m-{stored}"))
}

/// Works on the bytes, so that a large page never exists as a tree of values.
pub(super) fn translate_reply(store: &Tracking, response: Response<Body>) -> BoxFuture<'_, Result> {
    let (head, body) = response.into_parts();
    let collected: BoxFuture<'static, _> = Box::pin(body.map_err(unavailable).collect());
    Box::pin(async move {
        let mut json = Vec::from(collected.await?.to_bytes());
        let places = in_reply(&String::from_utf8_lossy(&json));
        let ids: BTreeSet<RunId> = places.iter().map(|(_, id)| *id).collect();

        let former = store.former_ids(ids).await?;
        for (at, id) in places {
            if let Some(former) = former.get(&id) {
                json[at..at + DIGITS].copy_from_slice(former.to_string().as_bytes());
            }
        }
        Ok(Response::from_parts(head, body_of(json)))
    })
}

fn unavailable(error: BoxError) -> crate::error::Error {
    Cause::Unavailable.with(error.to_string())
}

fn body_of(json: Vec<u8>) -> Body {
    Full::new(Bytes::from(json)).map_err(BoxError::from).boxed_unsync()
}

fn replace(fields: &mut Map<String, Value>, ids: &BTreeMap<RunId, RunId>) {
    visit_object(fields, &mut |text, (at, id)| {
        if let Some(other) = ids.get(&id) {
            text.replace_range(at..at + DIGITS, &other.to_string());
        }
    });
}

fn visit_object(fields: &mut Map<String, Value>, found: &mut dyn FnMut(&mut String, Place)) {
    let is_parent = fields.get("key").and_then(Value::as_str) == Some(PARENT_TAG);
    for (name, value) in fields {
        visit(if is_parent && name == "value" { "run_id" } else { name.as_str() }, value, found);
    }
}

fn visit(name: &str, value: &mut Value, found: &mut dyn FnMut(&mut String, Place)) {
    match value {
        Value::Object(fields) => visit_object(fields, found),
        Value::Array(values) => {
            for each in values {
                visit(name, each, found);
            }
        }
        Value::String(text) => {
            let places = match name {
                "filter" => in_filter(text),
                _ if ID_FIELDS.contains(&name) => id_at(text, 0).into_iter().collect(),
                _ => Vec::new(),
            };
            for place in places {
                found(text, place);
            }
        }
        _ => {}
    }
}

/// The id, or the id of the URI, that begins at this offset.
fn id_at(text: &str, start: usize) -> Option<Place> {
    let prefix = ["runs:/", "models:/m-", "m-"].into_iter().find(|prefix| text[start..].starts_with(*prefix));
    let at = start + prefix.map_or(0, str::len);
    let Ok(id) = text.get(at..at + DIGITS)?.parse::<RunId>() else { return None };
    matches!(text.as_bytes().get(at + DIGITS).copied(), None | Some(b'/' | b'"' | b'\'')).then_some((at, id))
}

/// Quotes inside JSON's strings are escaped, so a user's text cannot look like a field.
fn in_reply(json: &str) -> Vec<Place> {
    let parent = format!("\"key\":\"{PARENT_TAG}\",\"value");
    let mut places = Vec::new();
    for (at, mark) in json.match_indices("\":\"") {
        let before = &json[..at];
        let name = before.rsplit_once('"').map_or("", |(_, name)| name);
        if ID_FIELDS.contains(&name) || before.ends_with(parent.as_str()) {
            places.extend(id_at(json, at + mark.len()));
        }
    }
    places
}

/// Other tags and parameters are stored as they were given, so their comparisons stay.
fn in_filter(filter: &str) -> Vec<Place> {
    let plain = filter.to_ascii_lowercase().replace(['\t', '\n', '\r'], " ");
    let mut places = Vec::new();
    let mut start = 0;
    for clause in plain.split_inclusive(" and ") {
        let key = clause.trim_start().split([' ', '=', '!']).next().unwrap_or_default().replace(['`', '"', '\''], "");
        let is_id = match key.split_once('.').unwrap_or(("attribute", key.as_str())) {
            ("tag" | "tags", name) => name.eq_ignore_ascii_case(PARENT_TAG),
            ("attr" | "attribute" | "attributes" | "run", name) => name == "source_path" || ID_FIELDS.contains(&name),
            _ => false,
        };
        if is_id {
            places.extend(clause.match_indices(['\'', '"']).filter_map(|(at, _)| id_at(filter, start + at + 1)));
        }
        start += clause.len();
    }
    places
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FORMER: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
    const STORED: &str = "00000007ffffffffffffffffffffffff";

    fn message(id: &str) -> Value {
        json!({
            "run_id": id,
            "source": format!("runs:/{id}/{FORMER}"),
            "models": [{ "model_id": format!("m-{id}") }],
            "tags": [{ "key": PARENT_TAG, "value": id }, { "key": "run_id", "value": FORMER }],
            "description": format!("\"run_id\":\"{FORMER}\""),
            "filter": format!("tags.é = '{FORMER}' AND run_id IN ('{id}') and tags.`{PARENT_TAG}`='{id}'"),
        })
    }

    #[test]
    fn ids_are_translated_and_other_texts_are_not() {
        let mut request = message(FORMER);
        let ids = BTreeMap::from([(FORMER.parse().unwrap(), STORED.parse().unwrap())]);
        replace(request.as_object_mut().unwrap(), &ids);
        assert_eq!(request, message(STORED));

        let reply = request.to_string();
        let found: Vec<&str> = in_reply(&reply).into_iter().map(|(at, _)| &reply[at..at + DIGITS]).collect();
        assert_eq!(found, [STORED; 4]);
    }
}
