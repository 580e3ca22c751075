//! Whether the path to a volume restricts access. A clone has its origin's permissions and policies, but not those of
//! the directories above the origin's junction, so a junction elsewhere could expose it.

use std::collections::BTreeSet;

use weft_client::Volume;
use weft_client::fs::Fs;
use weft_client::site::ROOT_VOLUME;

use super::{Location, volume_paths};
use crate::error::Result;
use crate::governance::inspect;

/// Where a copy of a volume is no easier to reach than the volume.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CopyPlace {
    /// No directory above the volume's junction restricts access.
    Anywhere,
    /// In this directory, which has the volume's junction.
    In(String),
    /// The volume has no junction.
    Nowhere,
    /// Its junction is hidden from the caller, or the cluster cannot tell.
    Unknown,
}

/// Where to attach a copy of `origin`.
pub async fn copy_place(fs: &Fs, origin: &Volume) -> Result<CopyPlace> {
    if is_at_default_path(fs, origin).await {
        return Ok(CopyPlace::Anywhere);
    }

    let found = volume_paths(fs, &BTreeSet::from([origin.id()])).await?;
    let path = match found.get(&origin.id()).map(|paths| paths.location()) {
        Some(Location::At(path)) => path,
        Some(Location::Unattached) => return Ok(CopyPlace::Nowhere),
        _ => return Ok(CopyPlace::Unknown),
    };

    let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
    for (end, _) in path.match_indices('/').skip(1) {
        // A directory that the caller cannot inspect may restrict access.
        if !matches!(is_public(fs, &path[..end], origin).await, Ok(true)) {
            return Ok(CopyPlace::In(parent.into()));
        }
    }
    Ok(CopyPlace::Anywhere)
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
