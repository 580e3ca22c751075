//! A URL's query, in which a name may repeat.

use maud::{Markup, html};
use serde::Deserialize;
use urlencoding::encode;

use crate::layout::hidden;

#[derive(Deserialize)]
#[serde(transparent)]
pub(crate) struct Params(Vec<(String, String)>);

impl Params {
    /// Empty if it is missing.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.all(name).first().map_or("", |value| value.trim())
    }

    pub(crate) fn all(&self, name: &str) -> Vec<&str> {
        self.0.iter().filter(|(key, _)| key == name).map(|(_, value)| value.as_str()).collect()
    }

    /// A link to the first page with another value for `name`.
    pub(crate) fn with(&self, name: &str, value: &str) -> String {
        let kept: String =
            self.except(&[name]).map(|(key, value)| format!("{}={}&", encode(key), encode(value))).collect();
        format!("?{kept}{name}={}", encode(value))
    }

    /// Hidden fields, so that a form with the fields `own` keeps the others.
    pub(crate) fn carry(&self, own: &[&str]) -> Markup {
        html! { @for (key, value) in self.except(own) { (hidden(key, value)) } }
    }

    fn except(&self, names: &[&str]) -> impl Iterator<Item = &(String, String)> {
        self.0.iter().filter(|(key, _)| key != "page" && !names.contains(&key.as_str()))
    }
}
