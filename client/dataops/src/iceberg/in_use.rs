//! Keeps an engine from deleting files that a table needs.
//!
//! A removal of orphan files compares a listing with the metadata that the engine has. That is safe while files are
//! young when they join a table. A promotion or a rollback brings in files of any age, which a cached table does not name.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use weft_client::Attr;
use weft_client::fs::Fs;

use super::Warehouse;
use super::error::Error;
use super::format::Location;
use super::names::unescape;
use super::namespaces::{NAMES_DIR, PROPERTIES, entry_of};
use super::pointer::{METADATA_DIR, POINTER, Pointer};
use super::references::References;
use crate::RevisionCache;
use crate::dir::Dir;
use crate::error::{Result, visible};
use crate::governance::now_s;
use crate::path::{components, join};

/// Writers delete many younger files. Those are worth reading all manifests only after a promotion or a rollback.
const MIN_AGE_S: i64 = 3600;

/// The hashes of the paths that a table needs.
struct Needed {
    hasher: RandomState,
    hashes: HashSet<u64>,
}

/// Whether a table of the catalog needs the file at `path`. `fs` is confined to a bucket. Fails if a table that may need
/// it is damaged, or cannot be read by the caller.
pub async fn is_in_use(fs: &Fs, path: &str, cache: &RevisionCache) -> Result<bool> {
    let Some(file) = visible(fs.symlink_metadata(path).await.map_err(Into::into))? else { return Ok(false) };
    let is_young = file.mtime.secs > now_s() - MIN_AGE_S;

    match Box::pin(find(fs, path, is_young, cache)).await {
        Ok(is_needed) => Ok(is_needed),
        Err(Error::Other(error)) if error.is_transient() => Err(error),
        Err(Error::Other(error)) => Err(crate::Error::Denied(format!("an Iceberg table may need this file ({error})"))),
        // No namespace or table has such a name.
        Err(_) => Ok(false),
    }
}

async fn find(fs: &Fs, path: &str, is_young: bool, cache: &RevisionCache) -> super::Result<bool> {
    let bucket = Warehouse::within(fs).await?;
    if let Some((namespace, escaped)) = entry_of(path) {
        return Ok(bucket.directory_of(namespace, &unescape(escaped).unwrap_or_default()).await?.is_some());
    }
    if let Some(namespace) = path.strip_suffix(&format!("/{NAMES_DIR}/{PROPERTIES}")) {
        let levels: Vec<String> = components(namespace).filter_map(unescape).collect();
        let namespace = bucket.namespace(&levels).await?;
        return Ok(!Box::pin(bucket.candidates(&namespace)).await?.is_empty());
    }

    let mut dir = bucket.root.clone();
    let mut parts = components(path).peekable();
    let (pointer, revision) = loop {
        let Some(part) = parts.next().filter(|_| parts.peek().is_some()) else { return Ok(false) };
        let Some(below) = dir.subdirectory(part).await? else { return Ok(false) };
        dir = below;
        if let Some(found) = dir.unreported().read_revision::<Pointer>(POINTER).await? {
            break found;
        }
    };

    let path = parts.collect::<Vec<_>>().join("/");
    let pointer = pointer.checked(&dir.path)?;
    if !bucket.is_named(&dir, &pointer).await? {
        return Ok(false);
    }
    if path == POINTER {
        return Ok(true);
    }
    // A writer may delete an old metadata file after each commit.
    if is_young && path.ends_with(".metadata.json") {
        return Ok(path == pointer.metadata);
    }
    if is_young && !Box::pin(may_have_been_replaced(&dir)).await {
        return Ok(false);
    }

    let needed = Box::pin(needed(&bucket, &dir, &pointer, &revision, cache)).await?;
    Ok(needed.hashes.contains(&needed.hasher.hash_one(&path)))
}

/// Whether a promotion, a rollback or the cluster's failover or restore may have changed a table without a commit.
async fn may_have_been_replaced(dir: &Dir) -> bool {
    let Ok(history) = dir.volume.slot_history().await else { return true };
    history.skip.is_some() || history.swaps.is_none_or(|swaps| !swaps.is_empty())
}

async fn needed(
    bucket: &Warehouse,
    dir: &Dir,
    pointer: &Pointer,
    revision: &Attr,
    cache: &RevisionCache,
) -> Result<Arc<Needed>> {
    let part = join("needed", &pointer.metadata);
    if let Some(needed) = cache.get(revision, &part) {
        return Ok(needed);
    }

    // The keys of one request are deleted together, and one of them reads the manifests for all. Commits take turns in
    // the table's own directory, and do not wait for this.
    let _turn = dir.child(METADATA_DIR).await?.turn().await;
    if let Some(needed) = cache.get(revision, &part) {
        return Ok(needed);
    }

    let files = bucket.files(dir);
    let (table, _share) = files.metadata(&pointer.metadata).await?;
    let location = Location::new(&table.location);
    let statistics = table.statistics_files().filter_map(|url| location.file(url).ok());
    let References { live, missing, .. } = References::of(&files, &table).await?;
    if let Some(path) = missing {
        return Err(crate::Error::NotFound(format!("{} is missing", join(&files.shown, path))));
    }
    let paths = live.into_keys().chain(statistics);

    let hasher = RandomState::new();
    let hashes: HashSet<u64> = paths.chain([pointer.metadata.clone()]).map(|path| hasher.hash_one(path)).collect();
    let needed = Arc::new(Needed { hasher, hashes });
    cache.put(revision, &part, needed.clone(), needed.hashes.len() * size_of::<u64>());
    Ok(needed)
}
