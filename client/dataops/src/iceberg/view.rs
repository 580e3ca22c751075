//! The relocated files of a table that cannot be written to, as in a snapshot or a mirror.
//!
//! They are stored nowhere. The S3 gateway computes each from its original, which it reads as the caller. So they are
//! under the table's permissions and policies, and nothing has to be cleaned up.

use std::sync::Arc;

use bytes::Bytes;
use weft_client::fs::Fs;
use weft_client::{Attr, Ino};

use super::files::Files;
use super::format::{Naming, Relocation, ViewKey};
use super::rewriter::{Rewriter, Sink};
use crate::RevisionCache;
use crate::error::{At, Result};
use crate::path::{join, name, split};

/// The content of a key below a table's `.weft-view`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ViewFile {
    /// The relocated file.
    pub bytes: Bytes,
    /// The attributes of its original.
    pub original: Attr,
}

impl ViewFile {
    /// Whether an S3 key names such a file.
    pub fn is_key(key: &str) -> bool {
        ViewKey::parse(key).is_some()
    }

    /// `fs` is confined to the directory with the URL `root_url`, and `key` is relative to that.
    pub async fn read(fs: &Fs, root_url: &str, key: &str, cache: &RevisionCache) -> Result<Option<ViewFile>> {
        let Some(ViewKey { table, kind, from, path }) = ViewKey::parse(key) else { return Ok(None) };
        let url = join(root_url, table);
        let table = format!("/{table}");

        // This checks the caller's access, and reports the read.
        let mut file = fs.open(join(&table, path)).await?;
        let original = file.metadata().await?;
        file.read_at(0, 1).await?;

        let relocation = Relocation::new(&from, &url, Naming::View);
        let part = relocation.cache_key(kind);
        if let Some(bytes) = cache.get::<Bytes>(&original, &part) {
            return Ok(Some(ViewFile { bytes: Bytes::clone(&bytes), original }));
        }

        let files = Files::in_bucket(fs, &table, &url);
        let bytes = Box::pin(Rewriter::new(&files, relocation, Sink::Sizes(&table, cache)).content(kind, path)).await?;
        cache.put(&original, &part, Arc::new(bytes.clone()), bytes.len() + part.len());
        Ok(Some(ViewFile { bytes, original }))
    }
}

/// A view that is confined to the directory at `path`, as a snapshot of its volume has it.
pub async fn snapshot_of(fs: &Fs, path: &str, snapshot: &str) -> Result<Fs> {
    let snapshot = name(snapshot)?;
    let root = volume_root(fs, path).await?;
    let then = format!("{root}/.snapshot/{snapshot}{}", &path[root.len()..]);
    Ok(fs.confine(&then).await.map_err(|error| error.cause).at(&then)?.stay_in_volume())
}

/// The start of a path, up to the root of its volume or snapshot.
pub(super) async fn volume_root<'a>(fs: &Fs, path: &'a str) -> Result<&'a str> {
    let mut root = path;
    while fs.metadata(join(root, "")).await?.ino != Ino::ROOT && !root.is_empty() {
        root = split(root).0;
    }
    Ok(root)
}
