//! This machine's cache of releases and environments. Any entry can be deleted while it is not in use.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use futures::future::BoxFuture;
use weft_client::fs::Fs;

use crate::error::{At, Error, Result, blocking};
use crate::governance::inheritance::governing;
use crate::governance::inspect;

/// A directory of the cache: below `WEFT_CACHE_DIR`, or else `~/.cache/weft`.
pub(crate) fn dir(name: &str) -> Result<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let base = || variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let root = variable("WEFT_CACHE_DIR").or_else(|| Some(base()?.join("weft")));
    let dir = root.ok_or_else(|| Error::Invalid("there is no cache directory: set WEFT_CACHE_DIR or HOME".into()))?;
    let dir = std::path::absolute(dir.join(name)).at(&dir)?;
    std::fs::create_dir_all(&dir).at(&dir)?;
    Ok(dir)
}

/// Excludes other processes from an entry until the returned file is dropped.
pub(crate) async fn lock(entry: &Path) -> Result<File> {
    let path = entry.with_extension("lock");
    blocking(move || {
        let file = File::create(&path).at(&path)?;
        file.lock().at(&path)?;
        Ok(file)
    })
    .await
}

/// Whether a directory of the cluster may be under a policy, so that its copies must be private.
pub(crate) fn is_governed(fs: &Fs, path: String) -> BoxFuture<'_, bool> {
    Box::pin(async move {
        if !fs.client().is_authenticated() {
            return false;
        }
        if !governing(fs, &path).await.is_ok_and(|found| found.attached.is_empty() && found.strict.is_empty()) {
            return true;
        }

        // Nodes before feature level 12 name the policies only in an inspection.
        inspect(fs, &path).await.map_or_else(|error| error.is_transient(), |(_, found)| !found.policies.is_empty())
    })
}

/// Closes a directory to the other users of this machine, and creates it if it is missing.
pub(crate) fn make_private(dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir).at(dir)?;
    std::fs::set_permissions(dir, Permissions::from_mode(0o700)).at(dir)
}

/// Removes an entry, if it exists.
pub(crate) async fn remove(entry: &Path) -> Result<()> {
    match tokio::fs::remove_dir_all(entry).await {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.at(entry),
    }
}
