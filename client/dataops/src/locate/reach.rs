//! Whether the path to a volume restricts access. A clone has its origin's permissions and policies, but not those of
//! the directories above the origin's junction, so a junction elsewhere could expose it.

use std::collections::BTreeSet;

use weft_client::Volume;
use weft_client::fs::Fs;
use weft_client::site::ROOT_VOLUME;

use super::{Location, volume_paths};
use crate::error::Result;
use crate::governance::inspect;

/// Whether the caller finds a junction of `origin`, and no directory above it restricts access.
pub async fn has_public_path(fs: &Fs, origin: &Volume) -> Result<bool> {
    if is_at_default_path(fs, origin).await {
        return Ok(true);
    }

    let found = volume_paths(fs, &BTreeSet::from([origin.id()])).await?;
    let Some(Location::At(path)) = found.get(&origin.id()).map(|paths| paths.location()) else { return Ok(false) };

    for (end, _) in path.match_indices('/').skip(1) {
        if !is_public(fs, &path[..end], origin).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// This needs no index of junctions, so it works at every feature level.
async fn is_at_default_path(fs: &Fs, volume: &Volume) -> bool {
    let name = &volume.info().name;
    if name == ROOT_VOLUME {
        return true;
    }

    let path = format!("/{name}");
    let resolved = fs.client().resolve(fs.cred(), path.as_bytes()).await;
    resolved.is_ok_and(|resolved| resolved.volume.id() == volume.id())
}

/// Whether every user who sees `origin` may list and search `dir`.
async fn is_public(fs: &Fs, dir: &str, origin: &Volume) -> Result<bool> {
    let attr = fs.metadata(dir).await?;
    if attr.mode & 0o555 != 0o555 || attr.acl.is_some() {
        return Ok(false);
    }

    let (holder, inspection) = inspect(fs, dir).await?;
    let tenant = holder.info().tenant;
    Ok(inspection.policies.is_empty() && (tenant.0 == 0 || tenant == origin.info().tenant))
}
