//! The files of runs, logged models and registered versions.

use futures::TryStreamExt;
use serde_json::{Value, json};
use weft_client::{Caller, Kind};
use weft_dataops::tracking::Tracking;

use super::fields::Fields;
use super::{artifact_names, python_client, reply, unsupported};
use crate::call::{Call, ok};
use crate::error::{Cause, Error, Result};
use crate::server::SearchRoot;
use crate::transfer;

pub(super) async fn answer(store: &Tracking, caller: &Caller, call: &mut Call, path: &str) -> Result {
    let fs = store.fs();
    match call.head.method.clone().as_str() {
        "GET" if path.is_empty() => return ok(&json!({ "files": list(store, &call.argument("path"), "").await? })),
        "GET" | "HEAD" => {
            let mut response = transfer::send(call, caller, &find(store, path).await?, None).await?;
            python_client::send_in_chunks(call, &mut response);
            return Ok(response);
        }
        "PUT" => {
            let path = artifact_names::stored(path);
            artifact_names::check(&path)?;

            let target = store.writable_artifact_path(&path).await?;
            fs.create_dir_all(target.rsplit_once('/').map_or("/", |(dir, _)| dir)).await?;

            let file = fs.create_atomic(&target).await?;
            let received = transfer::receive(call, caller, &file.handle().clone(), &mut |_| {}).await;
            received.map_err(|error| error.cause.with(format!("{target}: {}", error.message)))?;
            file.close().await?;
        }
        "DELETE" => {
            store.writable_artifact_path(path).await?;
            let target = find(store, path).await?;
            match absent(fs.symlink_metadata(&target).await.map_err(Error::from))? {
                Some(found) if found.kind == Kind::Directory => fs.remove_dir_all(&target).await?,
                Some(_) => fs.remove_file(&target).await?,
                // It is absent only if its run or logged model is still there.
                None => drop(store.writable_artifact_path(path).await?),
            }
        }
        method => return Err(unsupported(&[method, "artifacts"])),
    }
    reply::done()
}

/// A file that was written in another way may have an escape in its name.
async fn find(store: &Tracking, path: &str) -> Result<String> {
    let exact = store.artifact_path(path)?;
    // Decoded, the name of a registered model could be that of another.
    let Some((owner, rest)) = path.split_once("/artifacts/") else { return Ok(exact) };
    let stored = format!("{owner}/artifacts/{}", artifact_names::stored(rest));
    if stored == path || store.fs().try_exists(&exact).await? {
        return Ok(exact);
    }
    Ok(store.artifact_path(&stored)?)
}

/// For MLflow 2 and R. Its paths are relative to the run's artifacts.
pub(super) async fn list_of_run(store: &Tracking, fields: Fields) -> Result {
    let root = store.run(fields.run_id()?).await?.artifact_uri();
    let dir = fields.text("path")?;
    let dir = dir.trim_matches('/');
    let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };

    let files = list(store, &format!("{}/{dir}", root.trim_start_matches("mlflow-artifacts:")), &prefix).await?;
    ok(&json!({ "root_uri": root, "files": files }))
}

/// Fails unless the run, logged model or version is there throughout: a download takes an empty list for an empty
/// directory.
async fn list(store: &Tracking, path: &str, prefix: &str) -> Result<Vec<Value>> {
    let owner = store.artifact_owner_path(path)?;
    let root = SearchRoot::require(store.fs(), &owner).await?;
    let files = entries(store, path, prefix).await?;
    root.check_unmoved().await?;
    Ok(files)
}

/// A file or a missing path has no entries: that is how clients tell a file from a directory.
async fn entries(store: &Tracking, path: &str, prefix: &str) -> Result<Vec<Value>> {
    let open = async { Ok(store.fs().read_dir(find(store, path).await?).await?) };
    let Some(mut entries) = absent(open.await)? else { return Ok(Vec::new()) };

    let mut files = Vec::new();
    while let Some(entry) = entries.try_next().await? {
        let is_link = entry.kind() == Kind::Symlink;
        let found = if is_link { store.fs().metadata(entry.path()).await } else { entry.metadata().await };
        let path = format!("{prefix}{}", String::from_utf8_lossy(entry.name().as_bytes()));
        match absent(found.map_err(Error::from))? {
            Some(found) if found.kind == Kind::Directory => files.push(json!({ "path": path, "is_dir": true })),
            Some(found) => files.push(json!({ "path": path, "is_dir": false, "file_size": found.size })),
            None => {}
        }
    }
    Ok(files)
}

fn absent<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.cause == Cause::Missing => Ok(None),
        result => result.map(Some),
    }
}
