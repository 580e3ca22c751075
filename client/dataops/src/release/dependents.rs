//! The releases that were made from a version: the cluster's index of them, and the links in `.dependents`.
//!
//! Both are only hints, and the dependents' manifests decide. The index takes any reader of the version. The links go
//! with the volume to mirrors, and are all that clients of Weft 0.2 know.

use std::io::ErrorKind;

use futures::TryStreamExt;
use weft_client::fs::Fs;
use weft_client::{Ino, Refusal, Volume};

use super::content::sha256;
use super::ledger::{DEPENDENTS, Ledger};
use super::{Info, Ref, Reference, ReleaseId};
use crate::error::{At, Error, Result};
use crate::governance::{junctions, policies};
use crate::path::{join, split};

/// Tells each dependency that `info` is about to be published at `path`. Returns a warning for each that cannot know.
pub(super) async fn register(fs: &Fs, path: &str, info: &Info) -> Result<Vec<String>> {
    let dependent = format!("{path}@{}", info.version);
    let mut warnings = Vec::new();
    for id in info.dependencies() {
        let ledger = Ledger::open(fs, &id.path).await?;
        let dir = ledger.version_dir(id.version).await?;
        let is_indexed = ledger.volume.add_dependent(fs.cred(), dir.ino, &dependent).await.at(id.to_string())?;

        // An attempt that a policy denies would be on record as the user's.
        let is_linked = policies::allow_writing(fs, &id.path).await? && link(fs, id, &dependent, is_indexed).await?;
        if !is_indexed && !is_linked {
            warnings.push(format!("{id} is read-only here, so it can be retired although {dependent} uses it"));
        }
        ledger.resolve(&Ref::Version(id.version)).await?;
    }
    Ok(warnings)
}

/// Returns whether the link exists.
async fn link(fs: &Fs, id: &ReleaseId, dependent: &str, is_optional: bool) -> Result<bool> {
    let link = join(&join(&id.path, DEPENDENTS), format!("{}-{}", id.version, &sha256(dependent)[..32]));
    let Err(error) = fs.symlink(dependent, link).await else { return Ok(true) };
    match error.kind() {
        ErrorKind::AlreadyExists => Ok(true),
        ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied => Ok(false),
        ErrorKind::QuotaExceeded | ErrorKind::StorageFull if is_optional => Ok(false),
        _ => Err(error.into()),
    }
}

impl Ledger {
    /// The existing releases that depend on a version. One that this user may not read counts too.
    pub(crate) async fn dependents(&self, version: u64) -> Result<Vec<Reference>> {
        let dir = self.version_dir(version).await?;
        let indexed = self.volume.dependents(self.fs.cred(), dir.ino).await.at(&self.path)?;
        let mut linked = self.links(version).await?;
        linked.retain(|name| !indexed.contains(name));

        let mut found = Vec::new();
        if !indexed.is_empty() {
            // The index goes by identity, so it holds after this path has been renamed.
            let digest = self.read_release(version, Vec::new()).await?.info.digest;
            found = self.confirmed(indexed, |id| id.version == version && id.digest == digest).await?;
        }
        found.extend(self.confirmed(linked, |id| id.version == version && id.path == self.path).await?);
        found.sort_by_key(Reference::to_string);
        found.dedup();
        Ok(found)
    }

    async fn links(&self, version: u64) -> Result<Vec<String>> {
        let prefix = format!("{version}-");
        let mut targets = Vec::new();
        let mut links = self.fs.read_dir(join(&self.path, DEPENDENTS)).await?;
        while let Some(link) = links.try_next().await? {
            if link.kind() == weft_client::Kind::Symlink && link.name().as_bytes().starts_with(prefix.as_bytes()) {
                targets.push(link.read_link().await?.to_string_lossy().into_owned());
            }
        }
        Ok(targets)
    }

    async fn confirmed(&self, names: Vec<String>, is_it: impl Fn(&ReleaseId) -> bool) -> Result<Vec<Reference>> {
        let mut found = Vec::new();
        for dependent in names.iter().filter_map(|name| name.parse::<Reference>().ok()) {
            if depends(&self.fs, &dependent, &is_it).await? {
                found.push(dependent);
                continue;
            }
            for path in copies_of(&self.fs, &dependent.path).await? {
                let copy = Reference { path, at: dependent.at.clone() };
                found.extend(depends(&self.fs, &copy, &is_it).await?.then_some(copy));
            }
        }
        Ok(found)
    }
}

async fn depends(fs: &Fs, release: &Reference, is_it: impl Fn(&ReleaseId) -> bool) -> Result<bool> {
    match Info::read(fs, &join(&release.path, &release.at)).await {
        Ok(info) => Ok(info.dependencies().any(is_it)),
        Err(error) if error.refusal() == Some(&Refusal::Denied) => Ok(true),
        // Any reader can add a name, so one that leads to no release must not block this one.
        Err(Error::Corrupt(_)) => Ok(false),
        Err(error) if error.is_gone() || is_bad_path(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// The same path in the clones and the kept volumes of its volume, which may have releases that it has lost.
async fn copies_of(fs: &Fs, path: &str) -> Result<Vec<String>> {
    let mut top = path;
    let volume = loop {
        match fs.locate(top).await.map_err(Error::from) {
            Ok(found) if found.found.ino == Ino::ROOT => break found.volume,
            Err(error) if !error.is_gone() && !is_bad_path(&error) => return Err(error),
            _ if top == "/" || top.is_empty() => return Ok(Vec::new()),
            _ => top = Some(split(top).0).filter(|above| !above.is_empty()).unwrap_or("/"),
        }
    };

    let relatives = volume.relatives().await.at(path)?;
    if relatives.is_empty() {
        return Ok(Vec::new());
    }
    let below = &path[top.trim_end_matches('/').len()..];
    let tops = junctions::prefixes(fs, relatives.iter().map(Volume::id).collect()).await?.into_values();
    Ok(tops.filter(|top| top.starts_with('/')).map(|top| format!("{top}{below}")).collect())
}

fn is_bad_path(error: &Error) -> bool {
    use Refusal::{BadName, IsDirectory, NameTooLong, NoSlot, NoSnapshot, NotDirectory, TooDeep};
    matches!(
        error.refusal(),
        Some(
            BadName
                | IsDirectory { .. }
                | NameTooLong { .. }
                | NoSlot { .. }
                | NoSnapshot { .. }
                | NotDirectory { .. }
                | TooDeep
        )
    )
}
