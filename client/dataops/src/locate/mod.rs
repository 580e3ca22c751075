//! From identities to paths: where a volume is attached, and where a directory is now.
//!
//! Each metadata group indexes the names of its directories and its junctions. This module joins their answers. The
//! servers hide a name unless the caller governs its volume, or may list its directory.
//!
//! A group that does not answer gives an error, if the result depends on it.

mod graph;
mod outage;
mod reach;
mod route;
mod search;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use weft_client::fs::Fs;
use weft_client::locate::DirLookup;
use weft_client::{Ino, VolumeId, VolumeState};

pub(crate) use self::outage::Outage;
pub use self::reach::{CopyPlace, copy_place};
pub(crate) use self::route::Route;
pub(crate) use self::volumes::find_paths;
pub use self::volumes::{VolumePaths, all_volume_paths, volume_paths};
use crate::error::Result;

/// The identity of a directory. No rename, promotion or undelete changes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct DirId {
    /// Its volume. A clone has a copy of it, usually with the same inode number, but that is another directory.
    pub volume: VolumeId,
    /// Its inode.
    pub ino: Ino,
}

impl DirId {
    /// The directory `ino` of a volume.
    pub fn new(volume: VolumeId, ino: Ino) -> DirId {
        DirId { volume, ino }
    }
}

/// Where a directory is now. Only `Absent` proves that it is gone.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Location {
    /// It exists at this path. Of several, this is one through the fewest junctions.
    At(String),
    /// It exists, but each path to it has a name that is hidden from the caller, or is not UTF-8.
    Hidden,
    /// It exists, but no junction in the caller's namespace leads to its volume.
    Unattached,
    /// It has been removed from its volume, or that is deleted for good. A snapshot or a clone may have a copy.
    Absent,
    /// The cluster cannot tell.
    Unknown(Doubt),
}

/// Why a [`Location`] is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Doubt {
    /// The feature level is below 12, or a group is still indexing the names from before that.
    #[error("the cluster has not recorded all junctions yet: it does so after `weft cluster upgrade`")]
    NotRecorded,
    /// Its volume can be undeleted, and cannot be examined until then.
    #[error("its volume is deleted, but can be brought back")]
    Retained,
    /// The caller has a tenant, and does not see the volume. If that is known to be of a tenant that the caller sees,
    /// it is deleted for good.
    #[error("its volume is deleted, or belongs to another tenant")]
    NotVisible,
    /// The inode exists, but only directories have their names recorded.
    #[error("it is not a directory")]
    NotDirectory,
}

/// Where a directory is now. The cost follows the depth of its path.
pub async fn locate(fs: &Fs, dir: DirId) -> Result<Location> {
    let mut found = locate_all(fs, &BTreeSet::from([dir])).await?;
    Ok(found.remove(&dir).expect("each directory gets a location"))
}

/// [`locate`] for many directories, with few requests.
pub fn locate_all<'a>(fs: &'a Fs, dirs: &'a BTreeSet<DirId>) -> BoxFuture<'a, Result<BTreeMap<DirId, Location>>> {
    Box::pin(async move {
        let mut by_volume = BTreeMap::<VolumeId, Vec<Ino>>::new();
        for dir in dirs {
            by_volume.entry(dir.volume).or_default().push(dir.ino);
        }

        let mut found = BTreeMap::new();
        let mut present = Vec::new();
        for (id, inos) in by_volume {
            if let Some(location) = unless_usable(fs, id).await? {
                found.extend(inos.iter().map(|ino| (DirId::new(id, *ino), location.clone())));
                continue;
            }

            let volume = fs.client().volume_by_id(id).await?;
            let lookups = volume.find_directories(fs.cred(), &inos).await?;
            let lookups = lookups.unwrap_or_else(|| vec![DirLookup::Unindexed; inos.len()]);
            for (ino, lookup) in inos.into_iter().zip(lookups) {
                let dir = DirId::new(id, ino);
                let location = match lookup {
                    DirLookup::Present { path, .. } => {
                        present.push((dir, Route::of(&path)));
                        continue;
                    }
                    DirLookup::Absent => Location::Absent,
                    DirLookup::NotDirectory => Location::Unknown(Doubt::NotDirectory),
                    _ => Location::Unknown(Doubt::NotRecorded),
                };
                found.insert(dir, location);
            }
        }

        let volumes: BTreeSet<VolumeId> = present.iter().map(|(dir, _)| dir.volume).collect();
        let paths = volume_paths(fs, &volumes).await?;
        found.extend(present.iter().map(|(dir, below)| (*dir, paths[&dir.volume].location_of(below))));
        Ok(found)
    })
}

/// The location of everything in a volume that cannot be asked.
async fn unless_usable(fs: &Fs, id: VolumeId) -> Result<Option<Location>> {
    let client = fs.client();
    // The node that served the map may not know a new volume yet.
    if client.refresh_map().await?.volumes.last().is_none_or(|newest| newest.id < id) {
        client.wait_for_same_map().await?;
    }

    let state = client.cluster_map().volume(id).map(weft_client::site::Volume::state);
    let location = match state {
        Some(VolumeState::Retained) => Location::Unknown(Doubt::Retained),
        Some(VolumeState::Purging) => Location::Absent,
        Some(_) => return Ok(None),
        None => match client.whoami().await? {
            weft_client::Whoami::User(user) if user.tenant.0 != 0 => Location::Unknown(Doubt::NotVisible),
            _ => Location::Absent,
        },
    };
    Ok(Some(location))
}
