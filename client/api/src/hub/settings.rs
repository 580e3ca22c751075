//! A repository's visibility, which is the mode of its directory.

use serde::Deserialize;
use serde_json::json;
use weft_client::SetAttr;
use weft_dataops::catalog::Catalog;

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
        set_private(repo, is_private).await?;
    }
    ok(&json!({}))
}

async fn set_private(repo: &Repo<'_>, is_private: bool) -> Result<()> {
    let fs = &repo.caller.fs;
    let mode = fs.metadata(&repo.path).await?.mode;
    let was_private = mode & 0o077 == 0;
    if is_private != was_private {
        let mode = if is_private { mode & !0o077 } else { mode | 0o055 };
        fs.set_metadata(&repo.path, SetAttr { mode: Some(mode), ..SetAttr::default() }).await?;
    }
    if !is_private {
        return Ok(());
    }

    match Catalog::new(fs.clone()).remove(&repo.path).await {
        Ok(()) | Err(weft_dataops::Error::NotFound(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
