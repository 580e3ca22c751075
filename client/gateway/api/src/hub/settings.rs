//! A repository's visibility.

use serde::Deserialize;
use serde_json::json;

use super::Repo;
use crate::call::{Call, ok};
use crate::error::{Cause, Result};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    /// Earlier clients send this in place of `visibility`.
    private: Option<bool>,
    visibility: Option<Visibility>,
    gated: Option<serde_json::Value>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Visibility {
    Private,
    Public,
}

pub(super) async fn update(repo: &Repo<'_>, call: &mut Call) -> Result {
    repo.tree("main").await?;
    let Settings { private, visibility, gated } = call.json().await?;
    if gated.is_some_and(|gated| gated.as_bool() != Some(false)) {
        return Err(Cause::Invalid.with("Weft gates a repository with a policy: use `weft policy attach`"));
    }

    if let Some(is_private) = visibility.map(|wanted| wanted == Visibility::Private).or(private) {
        repo.releases.set_private(&repo.path, is_private).await?;
    }
    ok(&json!({}))
}
