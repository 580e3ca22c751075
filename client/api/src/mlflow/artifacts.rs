//! The files of runs, logged models and registered versions.

use futures::TryStreamExt;
use serde_json::{Value, json};
use weft_client::{Caller, Kind};
use weft_dataops::tracking::Tracking;

use super::fields::Fields;
use super::{reply, unsupported};
use crate::call::{Call, ok};
use crate::error::{Cause, Error, Result};
use crate::transfer;

pub(super) async fn answer(store: &Tracking, caller: &Caller, call: &mut Call, path: &str) -> Result {
    let fs = store.fs();
    match call.head.method.clone().as_str() {
        "GET" if path.is_empty() => return ok(&json!({ "files": list(store, &call.argument("path"), "").await? })),
        "GET" | "HEAD" => return transfer::send(call, caller, &store.artifact_path(path)?).await,
        "PUT" => {
            let target = store.writable_artifact_path(path).await?;
            fs.create_dir_all(target.rsplit_once('/').map_or("/", |(dir, _)| dir)).await?;

            let file = fs.create_atomic(&target).await?;
            let handle = file.handle().clone();
            transfer::receive(call, &handle, &mut |_| {}).await?;
            file.close().await?;
        }
        "DELETE" => {
            let target = store.writable_artifact_path(path).await?;
            match absent(fs.symlink_metadata(&target).await.map_err(Error::from))? {
                Some(found) if found.kind == Kind::Directory => fs.remove_dir_all(&target).await?,
                Some(_) => fs.remove_file(&target).await?,
                None => {}
            }
        }
        method => return Err(unsupported(&[method, "artifacts"])),
    }
    reply::done()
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

/// A file or a missing path has no entries: that is how clients tell a file from a directory.
async fn list(store: &Tracking, path: &str, prefix: &str) -> Result<Vec<Value>> {
    let open = async { Ok(store.fs().read_dir(store.artifact_path(path)?).await?) };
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
