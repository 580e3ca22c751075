//! A Delta table names its files by relative paths, unless it is a shallow clone.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;

use super::{Changes, Table};
use crate::error::Result;
use crate::iceberg::files::MAX_FILE_BYTES;
use crate::iceberg::format::deletes::find_text;
use crate::path::components;

pub(crate) const LOG: &str = "_delta_log";
const CONCURRENCY: usize = 8;

#[derive(Deserialize)]
struct Action {
    #[serde(alias = "cdc")]
    add: Option<File>,
}

/// An action that changes the table's files.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Change {
    Add { path: String },
    Remove { path: String },
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct File {
    path: String,
    deletion_vector: Option<DeletionVector>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeletionVector {
    storage_type: String,
    path_or_inline_dv: String,
}

pub(super) async fn prepare(table: &Table<'_>, excluded_logs: &[String]) -> Result<Changes> {
    if let Some(path) = excluded_logs.iter().find(|path| path.starts_with(&table.path_of(""))) {
        let why = format!("its file {path} is excluded. For plain files, exclude all of {LOG}");
        return Err(table.refusal("a Delta table", why));
    }
    if let Some((_, path)) = absolute_path(table).await? {
        let why = format!("its log names {path} by an absolute path, as a shallow clone does: publish a deep clone");
        return Err(table.refusal("a Delta table", why));
    }

    if let Some(missing) = Box::pin(live_files(table)).await?.into_iter().find(|path| !table.has_file(path)) {
        let why = format!("its file {missing} is missing or excluded. For plain files, also exclude {LOG}");
        return Err(table.refusal("a Delta table", why));
    }

    let unchecked = log_files(table).filter(|(_, size)| *size > MAX_FILE_BYTES);
    let warn = |(path, _)| format!("{path} is too large to be checked for files outside {}", table.files.shown);
    Ok(Changes { warnings: unchecked.map(warn).collect(), ..Changes::default() })
}

/// A file of the log that names a file outside the table, and the path of that.
pub(super) async fn absolute_path(table: &Table<'_>) -> Result<Option<(String, String)>> {
    let checked = log_files(table).filter(|(_, size)| *size <= MAX_FILE_BYTES);
    let paths: Vec<String> = checked.map(|(path, _)| path.into()).collect();

    let search = |path: String| async move {
        let found = match path.ends_with(".json") {
            true => table.files.decode(&path, |bytes| Ok(in_commit(&bytes))).await?,
            false => table.files.decode(&path, |bytes| Ok(find_text(bytes, "add.path", leaves).ok().flatten())).await?,
        };
        Ok(found.map(|found| (path, found)))
    };
    let found = stream::iter(paths).map(search).buffered(CONCURRENCY);
    std::pin::pin!(found.try_filter_map(|found| std::future::ready(Ok(found)))).try_next().await
}

/// The data files of the newest version, as far as the last checkpoint and the commits after it can be read.
async fn live_files(table: &Table<'_>) -> Result<BTreeSet<String>> {
    let numbered = |(name, path): (&str, _)| {
        let (number, kind) = name.split_once('.')?;
        let is_checkpoint = kind.starts_with("checkpoint.") && kind.ends_with(".parquet");
        (is_checkpoint || kind == "json").then_some((number.parse::<u64>().ok()?, is_checkpoint, path))
    };
    let all: Vec<_> = table.files_in(LOG).filter_map(numbered).collect();
    let checkpoint = all.iter().filter(|(_, is_checkpoint, _)| *is_checkpoint).map(|(number, ..)| *number).max();

    let mut live = BTreeSet::new();
    for (number, is_checkpoint, path) in all {
        if Some(number) < checkpoint || Some(number) == checkpoint && !is_checkpoint {
            continue;
        }
        if table.entries[path].size() > MAX_FILE_BYTES {
            return Ok(BTreeSet::new());
        }

        let read = move |bytes| Ok(if is_checkpoint { in_checkpoint(bytes) } else { changes(&bytes) });
        for change in table.files.decode(path, read).await? {
            match change {
                Change::Add { path } => live.insert(path),
                Change::Remove { path } => live.remove(&path),
            };
        }
    }
    Ok(live.into_iter().map(|path| urlencoding::decode(&path).map_or(path.clone(), String::from)).collect())
}

/// Removals come first: a commit that changes a file's deletion vector removes and adds it.
fn changes(json: &[u8]) -> Vec<Change> {
    let mut all: Vec<_> =
        json.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect();
    all.sort_by_key(|change| matches!(change, Change::Add { .. }));
    all
}

fn in_checkpoint(parquet: bytes::Bytes) -> Vec<Change> {
    let mut all = Vec::new();
    let collect = |path: &str| {
        all.push(Change::Add { path: path.into() });
        false
    };
    // One that cannot be read names no files.
    let _ = find_text(parquet, "add.path", collect);
    all
}

/// Commits, checkpoints and their sidecars, with their sizes.
fn log_files<'a>(table: &Table<'a>) -> impl Iterator<Item = (&'a str, u64)> {
    let is_log =
        |path: &str| components(path).next() == Some(LOG) && (path.ends_with(".json") || path.ends_with(".parquet"));
    table
        .entries
        .iter()
        .filter(move |(path, _)| is_log(path) && table.has_file(path))
        .map(|(path, entry)| (*path, entry.size()))
}

fn in_commit(json: &[u8]) -> Option<String> {
    let actions = json.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<Action>(line).ok());
    actions.filter_map(|action| action.add).find_map(|File { path, deletion_vector }| match deletion_vector {
        Some(vector) if vector.storage_type == "p" => Some(vector.path_or_inline_dv),
        _ => leaves(&path).then_some(path),
    })
}

fn leaves(path: &str) -> bool {
    // Hadoop writes URLs without a host with one slash. The name of a partition column may look like any other scheme.
    let is_url = |(scheme, rest): (&str, &str)| {
        rest.starts_with('/') && !scheme.contains(['/', '=']) || ["file", "dbfs", "hdfs", "viewfs"].contains(&scheme)
    };
    let has_scheme = path.split_once(":/").is_some_and(is_url);
    has_scheme || path.starts_with('/') || components(path).any(|part| part == "..")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_path_that_leaves_the_table_is_found() {
        let add = |path: &str| format!("{{\"commitInfo\":{{}}}}\n{{\"add\":{{\"path\":\"{path}\"}}}}\n");
        for path in ["part-0.parquet", "at=12:00/part-0.parquet", "url=http:/part-0.parquet", "km:/h=1/part-0.parquet"]
        {
            assert_eq!(in_commit(add(path).as_bytes()), None);
        }
        for path in ["s3://lake/t/f", "file:/mnt/f", "/mnt/f", "../t/f"] {
            assert_eq!(in_commit(add(path).as_bytes()).as_deref(), Some(path));
        }
    }
}
