//! The commit that last changed each entry of a listing.

use std::pin::pin;

use futures::future::join_all;
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use weft_dataops::release::{Content, Tree};

use super::dialect::Dialect;
use super::{Repo, no_repository, read};
use crate::error::Result;

/// How far back one request looks: in versions, and in their entries together.
const MAX_VERSIONS: usize = 1000;
const MAX_ENTRIES: usize = 1_000_000;
/// How much of that it reads at once.
const VERSIONS_AHEAD: usize = 16;
const ENTRIES_AHEAD: usize = 50_000;

/// Adds `lastCommit` to the described entries of a tree: the oldest version since which each is the same, among those
/// that this user may read. Where the search ends, the history does, as in a shallow clone.
pub(super) async fn add(repo: &Repo<'_>, tree: &Tree, dialect: Dialect, listed: &mut [Value]) -> Result<()> {
    let mut unchanged = Vec::from_iter(listed);
    let mut since = describe(tree, dialect);
    let mut entries = 0;

    // Numbers are skipped after a failover or a restore.
    let summary = repo.releases.summary(&repo.path).await.map_err(no_repository)?;
    let mut earlier = summary.map(|summary| summary.versions).unwrap_or_default();
    earlier.retain(|version| *version < tree.version());

    // Large manifests are read one at a time.
    let ahead = (ENTRIES_AHEAD / tree.entries().len().max(1)).clamp(1, VERSIONS_AHEAD);
    let read = |version: u64| async move { repo.readable_tree(&version.to_string()).await };
    // Whole batches, so that no read stands still, with what it has locked, while the loop follows a symlink.
    let batches = stream::iter(earlier.into_iter().rev().take(MAX_VERSIONS).map(read)).chunks(ahead).then(join_all);
    let mut trees = pin!(batches.flat_map(stream::iter));

    while let Some(older) = trees.next().await {
        if unchanged.is_empty() || entries > MAX_ENTRIES {
            break;
        }
        let Some(older) = older? else { continue };
        entries += older.entries().len();

        for entry in std::mem::take(&mut unchanged) {
            if is_same(repo, tree, &older, entry["path"].as_str().unwrap_or_default()).await? {
                unchanged.push(entry);
            } else {
                entry["lastCommit"] = since.clone();
            }
        }
        since = describe(&older, dialect);
    }

    unchanged.into_iter().for_each(|entry| entry["lastCommit"] = since.clone());
    Ok(())
}

async fn is_same(repo: &Repo<'_>, tree: &Tree, older: &Tree, path: &str) -> Result<bool> {
    let Some(now) = read::follow(repo, tree, path).await? else { return Ok(false) };
    let Some(then) = read::follow(repo, older, path).await? else { return Ok(false) };
    let is_directory = now.content == Content::Directory;
    Ok(now == then && (!is_directory || read::below(tree, &now.path) == read::below(older, &now.path)))
}

fn describe(tree: &Tree, dialect: Dialect) -> Value {
    let Some(manifest) = &tree.manifest else { return Value::Null };
    let title = manifest.info.message.lines().next().unwrap_or_default();
    json!({ "id": tree.commit_id, "title": title, "date": dialect.time(&manifest.info.time) })
}
