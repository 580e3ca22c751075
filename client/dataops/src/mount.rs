//! From a path on a mount to the same file's path in the cluster.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use weft_client::fs::Fs;
use weft_client::mount::{IDENTITY_XATTR, identity};
use weft_client::{Dirent, Ino, Volume, VolumeId};

use crate::error::{At, Error, Result, blocking, optional};
use crate::governance::junctions;
use crate::path;

const PAGE: u32 = 1024;

/// What a mount says about one of its files.
struct Mounted {
    identity: String,
    /// That of the mount's top directory.
    top: String,
    /// The path from there.
    below: String,
}

/// `None` if the file is not on a Weft mount.
pub(crate) async fn cluster_path(fs: &Fs, local: &Path) -> Result<Option<String>> {
    let given = local.to_path_buf();
    let Some(mounted) = blocking(move || ask_mount(&given)).await? else { return Ok(None) };
    let unusable = |why: &str| Error::Invalid(format!("{} is on a mount of {why}", local.display()));

    let ids: Vec<u64> = mounted.top.split(' ').map_while(|id| id.parse().ok()).collect();
    let &[site, volume, top] = &ids[..] else { return Ok(None) };
    if site != u64::from(fs.client().cluster_map().site.0) {
        return Err(unusable("another cluster"));
    }

    let volume = fs.client().volume_by_id(VolumeId(volume)).await?;
    let prefix = junctions::prefixes(fs, [volume.id()].into()).await?.into_values().next().unwrap_or_default();
    if prefix.is_empty() || prefix.starts_with('/') {
        let path = path::normalize(&format!("{prefix}/{}/{}", path_in(fs, &volume, Ino(top)).await?, mounted.below))?;
        let resolved = optional(fs.locate(&path).await)?;
        if resolved.is_some_and(|resolved| identity(&resolved.volume, resolved.found.ino) == mounted.identity) {
            return Ok(Some(path));
        }
    }
    Err(unusable(&format!("volume {}, but was not found in the cluster: give its path there", volume.info().name)))
}

fn ask_mount(local: &Path) -> Result<Option<Mounted>> {
    let path = local.canonicalize().at(local)?;
    let Some(identity) = identity_of(&path) else { return Ok(None) };

    let device = path.metadata().at(local)?.dev();
    let on_mount = |dir: &&Path| dir.metadata().is_ok_and(|found| found.dev() == device);
    let top = path.ancestors().take_while(on_mount).last().unwrap_or(&path);
    let below = path.strip_prefix(top).unwrap_or(&path).to_string_lossy().into_owned();
    Ok(identity_of(top).map(|top| Mounted { identity, top, below }))
}

fn identity_of(path: &Path) -> Option<String> {
    let mut value = [0; 128];
    let len = rustix::fs::getxattr(path, IDENTITY_XATTR, &mut value).ok()?;
    String::from_utf8(value[..len].to_vec()).ok()
}

/// The path of a directory from the root of its volume.
async fn path_in(fs: &Fs, volume: &Volume, mut dir: Ino) -> Result<String> {
    let mut path = String::new();
    while dir != Ino::ROOT {
        let parent = volume.getattr(fs.cred(), dir).await?.parent;
        path = format!("/{}{path}", name_in(fs, volume, parent, dir).await?);
        dir = parent;
    }
    Ok(path)
}

async fn name_in(fs: &Fs, volume: &Volume, parent: Ino, child: Ino) -> Result<String> {
    let mut after = None;
    loop {
        let page = volume.readdir(fs.cred(), parent, after, PAGE, false).await?;
        let is_child = |dirent: Dirent| matches!(dirent, Dirent::Inode { ino, .. } if ino == child);
        if let Some(entry) = page.entries.iter().find(|entry| is_child(entry.dirent)) {
            return Ok(entry.name.to_string());
        }
        if page.end {
            return Err(Error::NotFound("the mounted directory has been removed".into()));
        }
        after = page.entries.last().map(|last| last.name.clone());
    }
}
