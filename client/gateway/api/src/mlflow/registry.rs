//! The calls on registered models and their versions.

use futures::future::BoxFuture;
use serde_json::json;
use weft_dataops::release::Ref;
use weft_dataops::tracking::{NewVersion, Stage, Tracking, Version};

use super::fields::Fields;
use super::{reply, unsupported};
use crate::call::ok;
use crate::error::{Cause, Result};

fn one(version: Version) -> Result {
    ok(&json!({ "model_version": reply::version(&version) }))
}

pub(super) fn models<'a>(
    store: &'a Tracking,
    method: &'a str,
    action: &'a str,
    fields: Fields,
) -> BoxFuture<'a, Result> {
    Box::pin(async move {
        if action == "search" {
            let found = store.search_registered_models(&fields.search(100, 1000)?).await?;
            return reply::page("registered_models", &found, reply::registered_model);
        }

        let name = &fields.required("name")?;
        match (action, method) {
            ("get", _) => {}
            ("create", _) => store.create_registered_model(name, &fields.text("description")?, &fields.tags()?).await?,
            ("update", _) => store.describe_model(name, &fields.text("description")?).await?,
            ("get-latest-versions", _) => return latest_versions(store, name, &fields).await,
            ("alias", "GET") => return by_alias(store, name, &fields.required("alias")?).await,
            _ => return change_model(store, method, action, &fields).await,
        }
        ok(&json!({ "registered_model": reply::registered_model(&store.registered_model(name).await?) }))
    })
}

/// The calls with an empty reply.
async fn change_model(store: &Tracking, method: &str, action: &str, fields: &Fields) -> Result {
    let name = &fields.required("name")?;
    match (action, method) {
        ("delete", _) => store.delete_registered_model(name).await?,
        ("set-tag" | "delete-tag", _) => {
            let (key, value) = fields.pair()?;
            store.tag_model(name, &key, (action == "set-tag").then_some(&value)).await?;
        }
        ("alias", "POST") => store.set_alias(name, &fields.required("alias")?, Some(fields.version()?)).await?,
        ("alias", "DELETE") => store.set_alias(name, &fields.required("alias")?, None).await?,
        _ => return Err(unsupported(&["registered-models", action])),
    }
    reply::done()
}

async fn latest_versions(store: &Tracking, name: &str, fields: &Fields) -> Result {
    let stages: Vec<Stage> = fields.texts("stages")?.iter().map(|stage| stage.parse()).collect::<Result<_, _>>()?;
    let mut model = store.registered_model(name).await?;
    if model.latest_in(&stages)?.len() < stages.len() {
        // A read that overlaps a promotion can see the new version before it, and the old one after it.
        model = store.registered_model(name).await?;
    }

    let latest = model.latest_in(&stages)?;
    reply::list("model_versions", &latest, None, |version| reply::version(version))
}

async fn by_alias(store: &Tracking, name: &str, alias: &str) -> Result {
    let at = if alias.eq_ignore_ascii_case("latest") { Ref::latest() } else { Ref::Alias(alias.into()) };
    match store.version(name, at).await {
        // MLflow's server tells a missing alias from a missing model by this code.
        Err(weft_dataops::Error::NotFound(_)) if store.registered_model(name).await.is_ok() => {
            Err(Cause::Invalid.with(format!("Registered model alias {alias} not found.")))
        }
        version => one(version?),
    }
}

pub(super) fn versions<'a>(store: &'a Tracking, action: &'a str, fields: Fields) -> BoxFuture<'a, Result> {
    Box::pin(async move {
        if action == "search" {
            let found = store.search_versions(&fields.search(200_000, 200_000)?).await?;
            return reply::page("model_versions", &found, reply::version);
        }

        let name = &fields.required("name")?;
        match action {
            "create" => return one(store.register(name, new_version(&fields)?).await?),
            "get" => return one(store.version(name, Ref::Version(fields.version()?)).await?),
            "get-download-uri" => {
                let version = store.version(name, Ref::Version(fields.version()?)).await?;
                return ok(&json!({ "artifact_uri": version.download_uri() }));
            }
            "update" => {
                return one(store.describe_version(name, fields.version()?, &fields.text("description")?).await?);
            }
            "transition-stage" => {
                let archives_others = fields.flag("archive_existing_versions")?.unwrap_or(false);
                return one(store.stage_version(name, fields.version()?, fields.id("stage")?, archives_others).await?);
            }
            "set-tag" | "delete-tag" => {
                let (key, value) = fields.pair()?;
                store.tag_version(name, fields.version()?, &key, (action == "set-tag").then_some(&value)).await?;
            }
            "delete" => store.delete_version(name, fields.version()?).await?,
            _ => return Err(unsupported(&["model-versions", action])),
        }
        reply::done()
    })
}

fn new_version(fields: &Fields) -> Result<NewVersion> {
    let mut new = NewVersion::default();
    new.source = fields.required("source")?;
    new.run_id = fields.text("run_id")?;
    new.run_link = fields.text("run_link")?;
    new.model_id = fields.text("model_id")?;
    new.description = fields.text("description")?;
    new.tags = fields.tags()?;
    Ok(new)
}
