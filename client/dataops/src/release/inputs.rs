//! What a release depends on: other releases, and snapshots that pin ordinary files.

use std::collections::BTreeSet;
use std::fmt;
use std::io::ErrorKind;
use std::path::Path;

use serde::{Deserialize, Serialize};
use weft_client::fs::Fs;
use weft_client::{Flags, Ino, Volume, Whoami};
use weft_core::access::principal::NOBODY;
use weft_core::namespace::snapshot::pin_name;

use super::ledger::Ledger;
use super::{Info, Kind, Ref, Reference, identity, pins};
use crate::error::{At, Error, Result, optional, visible};
use crate::locate::{DirId, Location, locate};
use crate::mount;
use crate::path::{self, split};

/// One version, identified for good.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseId {
    /// The path that holds all versions.
    pub path: String,
    /// What it is.
    pub kind: Kind,
    /// Its number.
    pub version: u64,
    /// The digest of its content.
    pub digest: String,
}

/// Data that a release was made from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum Input {
    /// Another release.
    Release(ReleaseId),
    /// An ordinary file or directory, as a protected snapshot keeps it.
    Snapshot {
        /// Where it was.
        path: String,
        /// Where it can be read as it was.
        snapshot_path: String,
        /// The name of its volume.
        volume: String,
        /// The name of the snapshot.
        snapshot: String,
    },
}

impl fmt::Display for ReleaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.path, self.version)
    }
}

impl Info {
    /// The releases among the inputs, and the environment.
    pub(crate) fn dependencies(&self) -> impl Iterator<Item = &ReleaseId> {
        let releases = self.inputs.iter().filter_map(|input| match input {
            Input::Release(id) => Some(id),
            Input::Snapshot { .. } => None,
        });
        releases.chain(&self.environment)
    }
}

/// Whether an input is outside the cluster, as `s3://bucket/key` and `doi:10.1000/182` are.
pub(super) fn is_uri(given: &str) -> bool {
    let Some((scheme, rest)) = given.split_once(':') else { return false };
    let is_scheme = scheme.starts_with(|first: char| first.is_ascii_alphabetic())
        && scheme.chars().all(|letter| letter.is_ascii_alphanumeric() || "+.-".contains(letter));
    // One letter is a drive of Windows.
    is_scheme && scheme.len() > 1 && scheme != "weft" && !rest.is_empty() && !Path::new(given).exists()
}

pub(super) fn password_warning(uri: &str) -> Option<String> {
    let authority = uri.split_once("://")?.1.split('/').next()?;
    let (user, host) = authority.rsplit_once('@')?;
    user.contains(':').then(|| format!("the input at {host} has a password, which every reader of the version sees"))
}

/// Finds what `--input` names, in the cluster or else on a mount. A snapshot is only named here; `pins::take` takes it.
pub(super) async fn resolve(fs: &Fs, given: &str, pin_id: u64) -> Result<Input> {
    if given.starts_with("weft:") {
        return resolve_in_cluster(fs, given, pin_id).await;
    }
    let mut missing = Error::NotFound(format!("the input {given} exists neither in the cluster nor on a mount"));
    if given.starts_with('/') {
        match resolve_in_cluster(fs, given, pin_id).await {
            Err(error) if error.is_gone() => missing = error,
            found => return found,
        }
    }

    let (local, at) = match given.rsplit_once('@') {
        Some((path, at)) if !Path::new(given).exists() && !at.contains('/') => (path, format!("@{at}")),
        _ => (given, String::new()),
    };
    match Path::new(local).try_exists() {
        Ok(true) => {}
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Err(error).at(local),
        Ok(false) | Err(_) => return Err(missing),
    }

    match mount::cluster_path(fs, local.as_ref()).await? {
        Some(path) => resolve_in_cluster(fs, &(path + &at), pin_id).await,
        None if !at.is_empty() => Err(missing),
        None => Err(Error::NotFound(format!(
            "the input {given} does not exist in the cluster, only on this machine: publish it as a dataset, or record it as a file:// URI"
        ))),
    }
}

async fn resolve_in_cluster(fs: &Fs, given: &str, pin_id: u64) -> Result<Input> {
    let given = path::normalize(given)?;
    let path = match optional(path::canonicalize(fs, &given).await)? {
        Some(path) => path,
        None if split(&given).1.contains('@') => {
            let Reference { path, at } = given.parse()?;
            let ledger = Ledger::open(fs, &path).await?;
            let release = ledger.release(&at).await?;
            if ledger.volume.is_live() {
                return Ok(Input::Release(release.id()));
            }
            release.directory()
        }
        None => return Err(Error::NotFound(format!("the input {given} does not exist in the cluster"))),
    };

    // Go up to the root of the volume, unless the path is in a release.
    let mut dir = path.as_str();
    let mut below = None;
    let root = loop {
        let resolved = fs.locate(dir).await?;
        if resolved.found.flags().has(Flags::LEDGER) {
            let named = release(fs, dir, &below.map_or(Ok(Ref::latest()), str::parse)?).await?;
            if resolved.volume.is_live() {
                return Ok(Input::Release(named));
            }
            if let Some(live) = Box::pin(live_release(fs, dir, named.version)).await? {
                return Ok(Input::Release(live));
            }
        }
        if resolved.found.ino == Ino::ROOT {
            break resolved.volume;
        }
        let (above, last) = split(dir);
        dir = above;
        below = Some(last);
    };

    let volume = root.info().name.clone();
    pins::check_can_keep(fs, &root, &path).await?;
    if root.is_live() {
        let snapshot = pin_name(uid_in(fs, &root).await?, pin_id).to_string();
        let snapshot_path = path::normalize(&format!("{dir}/.snapshot/{snapshot}/{}", &path[dir.len()..]))?;
        return Ok(Input::Snapshot { path, snapshot_path, volume, snapshot });
    }

    match split(dir).1 {
        snapshot if root.is_snapshot_dir() || parse_pin(snapshot).is_some() => Err(Error::Invalid(format!(
            "{path} cannot be an input, because its snapshot may be deleted: publish it as a dataset, with the source weft:{path}"
        ))),
        snapshot => Ok(Input::Snapshot { snapshot_path: path.clone(), volume, snapshot: snapshot.into(), path }),
    }
}

async fn release(fs: &Fs, path: &str, at: &Ref) -> Result<ReleaseId> {
    Ok(Ledger::open(fs, path).await?.release(at).await?.id())
}

/// A version in a snapshot, as the release that it is today. `None` once it is retired: then only the snapshot keeps it.
async fn live_release(fs: &Fs, in_snapshot: &str, version: u64) -> Result<Option<ReleaseId>> {
    let then = Ledger::open(fs, in_snapshot).await?;
    let live = fs.client().volume_by_id(then.volume.id()).await?;
    if !identity::has(fs, &live, (&then.version_dir(version).await?).into()).await? {
        return Ok(None);
    }

    let Location::At(path) = locate(fs, DirId::new(live.id(), then.ino)).await? else { return Ok(None) };
    visible(release(fs, &path, &Ref::Version(version)).await)
}

/// The uid that the servers use for this user in a volume. They squash a tenant's root outside its tenant.
async fn uid_in(fs: &Fs, volume: &Volume) -> Result<u32> {
    let uid = fs.client().effective_cred(fs.cred())?.uid;
    if uid == 0
        && let Whoami::User(user) = fs.client().whoami().await?
        && user.tenant.0 != 0
        && user.tenant != volume.info().tenant
    {
        return Ok(NOBODY);
    }
    Ok(uid)
}

/// Whether the owner of a tree can have taken a pin of `uid`. A manifest that names another user's pin is forged.
pub(super) fn is_pin_of(owner: u32, uid: u32) -> bool {
    uid == owner || (owner == 0 && uid == NOBODY)
}

pub(super) fn parse_pin(snapshot: &str) -> Option<(u32, u64)> {
    let (uid, id) = snapshot.strip_prefix("pin-")?.split_once('-')?;
    Some((uid.parse().ok()?, u64::from_str_radix(id, 16).ok()?))
}

/// The volumes and snapshots of the inputs, each once.
pub(super) fn snapshots(inputs: &[Input]) -> BTreeSet<(&str, &str)> {
    let snapshots = inputs.iter().filter_map(|input| match input {
        Input::Snapshot { volume, snapshot, .. } => Some((volume.as_str(), snapshot.as_str())),
        Input::Release(_) => None,
    });
    snapshots.collect()
}

impl Info {
    /// Whether a snapshot was taken for any of its inputs.
    pub(super) fn has_pins(&self) -> bool {
        snapshots(&self.inputs).iter().any(|(_, snapshot)| parse_pin(snapshot).is_some())
    }
}
