//! `NAMESPACE/NAME` as the path of a table, whose directory may have another name.

use std::path::{Path, PathBuf};

use weft_client::fs::Fs;

use super::Warehouse;
use super::error::Error;
use super::names::{escape, unescape};
use super::namespaces::{ENTRY_SUFFIX, Entry, NAMES_DIR};
use super::pointer::{POINTER, Pointer};
use super::view::volume_root;
use crate::error::{Result, visible};
use crate::path::{canonicalize, split};

/// The directory of the table that a path in the cluster names, unless it is that path.
pub(crate) async fn directory_by_name(fs: &Fs, path: &str) -> Result<Option<String>> {
    let (namespace, given) = split(path.trim_end_matches('/'));
    let name = unescape(given).unwrap_or_else(|| given.into());
    let Ok(escaped) = escape(&name) else { return Ok(None) };
    let entry = fs.symlink_metadata(format!("{namespace}/{NAMES_DIR}/{escaped}{ENTRY_SUFFIX}")).await;
    if visible(entry.map_err(Into::into))?.is_none() || namespace.is_empty() {
        return Ok(None);
    }

    let namespace = canonicalize(fs, namespace).await?;
    let root = volume_root(fs, &namespace).await?;
    let volume = Warehouse::within(&fs.confine(format!("{root}/")).await?.stay_in_volume()).await?;
    let dir = match volume.directory_of(&namespace[root.len()..], &name).await {
        Err(Error::Other(error)) => return Err(error),
        found => found.ok().flatten(),
    };
    Ok(dir.map(|dir| format!("{root}{}", dir.path)).filter(|dir| split(dir) != (&namespace, given)))
}

/// For those who grant or restrict access: fails if the path names a table that is in another directory.
pub(crate) async fn check_is_directory(fs: &Fs, path: &str) -> Result<()> {
    let Some(dir) = visible(Box::pin(directory_by_name(fs, path)).await)?.flatten() else { return Ok(()) };
    let path = path.trim_end_matches('/');
    Err(crate::Error::Invalid(format!(
        "the Iceberg table {path} has its files in {dir}: give {dir}/. for the table, or {path}/. for a directory with its name"
    )))
}

/// As [`directory_by_name`], in a copy of a namespace on this machine.
pub(crate) fn local_directory_by_name(namespace: &Path, given: &str) -> Option<PathBuf> {
    let name = unescape(given).unwrap_or_else(|| given.into());
    let entry = std::fs::read(namespace.join(NAMES_DIR).join(escape(&name).ok()? + ENTRY_SUFFIX)).ok()?;
    let Entry { directory } = serde_json::from_slice(&entry).ok()?;
    let dir = namespace.join(&directory);

    let pointer: Pointer = serde_json::from_slice(&std::fs::read(dir.join(POINTER)).ok()?).ok()?;
    (directory != given && pointer.name?.table == name).then_some(dir)
}
