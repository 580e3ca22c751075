//! The files that a table's snapshots name.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};

use super::files::Files;
use super::format::manifest::{self, State};
use super::format::{FileKind, Location, Metadata, Snapshot, ViewKey};
use crate::error::{Error, Result, optional};
use crate::path::join;

const CONCURRENT_READS: usize = 4;
const CONCURRENT_LOOKUPS: usize = 32;

/// A file of the table, by its path there.
struct Named {
    path: String,
    kind: Option<FileKind>,
    state: State,
}

/// All files of some snapshots.
#[derive(Default)]
pub(crate) struct References {
    /// Those that a reader needs. The kind is `None` for a file without URLs.
    pub(crate) live: BTreeMap<String, Option<FileKind>>,
    /// Those that an entry records as removed.
    pub(super) removed: BTreeSet<String>,
    /// A manifest list or a manifest that is missing. The files that only it names are not known.
    pub(super) missing: Option<String>,
}

impl References {
    /// Fails for a file outside the table.
    pub(crate) async fn of(files: &Files, table: &Metadata) -> Result<References> {
        let location = &Location::new(&table.location);
        let mut found = References::default();
        for snapshot in &table.snapshots {
            found.live.insert(path_of(files, location, &snapshot.manifest_list)?, Some(FileKind::ManifestList));
        }

        for kind in [FileKind::ManifestList, FileKind::Manifest] {
            let of_kind = found.live.iter().filter(|(_, its)| **its == Some(kind));
            let paths: Vec<String> = of_kind.map(|(path, _)| path.clone()).collect();
            let read = |path: String| async move {
                Ok::<_, Error>((optional(read(files, location, kind, &path).await)?, path))
            };

            let mut reads = stream::iter(paths).map(read).buffer_unordered(CONCURRENT_READS);
            while let Some((named, path)) = reads.try_next().await? {
                if named.is_none() {
                    found.missing = Some(path);
                }
                for Named { path, kind, state } in named.into_iter().flatten() {
                    if state == State::Deleted {
                        found.removed.insert(path);
                    } else {
                        found.live.insert(path, kind);
                    }
                }
            }
        }
        Ok(found)
    }
}

/// Fails unless the files that a new snapshot adds are in the table's directory. A rollback or a promotion may have
/// taken away those that the writer had already written.
pub(super) async fn check_added(files: &Files, location: &Location, snapshot: &Snapshot) -> Result<()> {
    let list = path_of(files, location, &snapshot.manifest_list)?;
    let mut manifests = read(files, location, FileKind::ManifestList, &list).await?;
    manifests.retain(|each| !matches!(each.state, State::Listed(Some(id)) if id != snapshot.snapshot_id));

    for manifest in manifests {
        let mut added = read(files, location, FileKind::Manifest, &manifest.path).await?;
        added.retain(|file| file.state == State::Added);

        let check = |Named { path, .. }| async move {
            let size = files.size(&path).await?;
            size.map(drop).ok_or_else(|| Error::NotFound(format!("{} is missing", join(&files.shown, path))))
        };
        stream::iter(added).map(check).buffer_unordered(CONCURRENT_LOOKUPS).try_collect::<()>().await?;
    }
    Ok(())
}

async fn read(files: &Files, location: &Location, kind: FileKind, path: &str) -> Result<Vec<Named>> {
    let references = files.decode(path, move |bytes| manifest::references(kind, &bytes)).await?;
    let named = |each: manifest::Reference| {
        Ok(Named { path: path_of(files, location, &each.url)?, kind: each.kind, state: each.state })
    };
    references.into_iter().map(named).collect()
}

fn path_of(files: &Files, location: &Location, url: &str) -> Result<String> {
    if ViewKey::parse(url).is_some() {
        return Err(Error::Invalid(format!("{} was read-only when it was loaded: load it again", files.shown)));
    }
    location.file(url).map_err(Error::Invalid)
}
