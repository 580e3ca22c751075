//! `NAMESPACE/NAME` as the path of a table, whose directory may have another name.

use weft_client::fs::Fs;

use super::Warehouse;
use super::error::Error;
use super::names::{escape, unescape};
use super::namespaces::{ENTRY_SUFFIX, NAMES_DIR};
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
