//! Where a release's inputs are now, if the paths in its manifest no longer lead to them.
//!
//! An identity names the space to look in. At another site the ids mean nothing, so the other volumes are asked too.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use weft_client::fs::Fs;
use weft_client::{Flags, Ino, Refusal, SpaceId, Volume, site};
use weft_core::governance::hints::ReleaseIdentity;
use weft_core::mirror::named::superseded_name;

use super::erase::permitted;
use super::identity::{self, SnapshotIdentity};
use super::{Ledger, ReleaseId};
use crate::error::{At, Error, Result, visible};
use crate::locate::{DirId, Location, locate, volume_paths};
use crate::path::{self, name};

/// The volumes that a user sees, as of one moment.
pub(super) struct Volumes {
    fs: Fs,
    pub(super) all: Vec<site::Volume>,
}

/// An input of ordinary files, as a manifest has it.
pub(crate) struct KeptFiles<'a> {
    /// The path in the snapshot.
    pub(crate) path: &'a str,
    pub(crate) volume: &'a str,
    pub(crate) snapshot: &'a str,
    pub(crate) identity: Option<SnapshotIdentity>,
}

/// The present paths of the ledger that was at `path`, and of its copies. The caller checks which has the version.
/// `near` is the path of the release that names it.
pub(crate) fn ledger_paths<'a>(
    fs: &'a Fs,
    path: &'a str,
    identity: Option<ReleaseIdentity>,
    near: Option<&'a str>,
) -> BoxFuture<'a, Result<Vec<String>>> {
    Box::pin(async move {
        let volumes = Volumes::fetch(fs).await?;
        let near = space_of(fs, near).await?;
        let Some(identity) = identity else {
            let mut all = volumes.of(near.as_slice()).await?;
            all.extend(volumes.outside(near.as_slice()).await?);
            return ledgers_ending_like(fs, &all, path).await;
        };

        let mut found = Vec::new();
        for volume in volumes.with_ledger(&identity, near).await? {
            match locate(fs, DirId::new(volume.id(), identity.ledger.ino)).await? {
                Location::At(path) => found.push(path),
                Location::Unknown(_) => found.extend(ledgers_ending_like(fs, &[volume], path).await?),
                _ => {}
            }
        }
        Ok(found)
    })
}

/// Whether an input of the release at `near` is erased, by whichever path that was done.
pub(crate) async fn is_erased(fs: &Fs, id: &ReleaseId, identity: Option<ReleaseIdentity>, near: &str) -> Result<bool> {
    let ledger = visible(Ledger::open(fs, &id.path).await)?;
    let Some(identity) = identity else {
        let Some(ledger) = ledger else { return Ok(false) };
        return ledger.is_erased(id.version).await;
    };

    let mut spaces = vec![identity.space];
    spaces.extend(ledger.map(|ledger| ledger.volume.info().space));
    spaces.extend(space_of(fs, Some(near)).await?);
    let mut volumes = Volumes::fetch(fs).await?.of(&spaces).await?;
    volumes.dedup_by_key(|volume| volume.info().space);

    for volume in volumes {
        if visible(volume.is_erased(fs.cred(), identity.tree).await.at(&id.path))? == Some(true) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The path of a release's ledger, if that is no longer `path`. It asks only what is not audited.
pub(crate) async fn moved_release(
    fs: &Fs,
    path: &str,
    identity: &ReleaseIdentity,
    near: &str,
) -> Result<Option<String>> {
    let near = fs.client().volume_by_id(fs.locate(near).await?.volume.id()).await?;
    let is_indexed = near.find_directories(fs.cred(), &[Ino::ROOT]).await?.is_some();
    if !is_indexed || path.contains("/.snapshot/") {
        return Ok(None);
    }

    let mut moved = None;
    for volume in Volumes::fetch(fs).await?.with_ledger(identity, Some(near.info().space)).await? {
        if !identity::has(fs, &volume, identity.tree).await? {
            continue;
        }
        match locate(fs, DirId::new(volume.id(), identity.ledger.ino)).await? {
            Location::At(now) if now != path => moved = moved.or(Some(now)),
            Location::At(_) | Location::Hidden => return Ok(None),
            _ => {}
        }
    }
    Ok(moved)
}

impl KeptFiles<'_> {
    /// Their path, if that is no longer the recorded one. It asks only the volumes that this user may list.
    pub(crate) async fn moved_to(&self, fs: &Fs) -> Result<Option<String>> {
        let Some(identity) = self.identity else { return Ok(None) };
        let volumes = Volumes::fetch(fs).await?;

        let mut moved = None;
        for volume in volumes.of(&[identity.space]).await? {
            if !may_list(fs, &volume).await? {
                continue;
            }
            match self.find_among(fs, &[volume]).await? {
                Some(now) if now == self.path => return Ok(None),
                now => moved = moved.or(now),
            }
        }

        if moved.is_none() {
            moved = self.find_among(fs, &volumes.outside(&[identity.space]).await?).await?;
        }
        Ok(moved.filter(|now| now != self.path))
    }

    /// The path at which they can be read. `near` is the path of the release that names them.
    pub(crate) fn find<'a>(&'a self, fs: &'a Fs, near: &'a str) -> BoxFuture<'a, Result<Option<String>>> {
        Box::pin(async move {
            let at_path = match fs.locate(self.path).await.map_err(Error::from) {
                Err(error) if error.is_absent() => None,
                found => Some(found?.volume),
            };
            if let Some(volume) = &at_path
                && self.is_in(fs, volume, self.snapshot).await?
            {
                return Ok(Some(self.path.into()));
            }

            let volumes = Volumes::fetch(fs).await?;
            let mut spaces = volumes.spaces_of_snapshot(self.volume, self.identity);
            spaces.extend(space_of(fs, Some(near)).await?);
            let mut found = self.find_among(fs, &volumes.of(&spaces).await?).await?;
            if found.is_none() {
                found = self.find_among(fs, &volumes.outside(&spaces).await?).await?;
            }

            // Without an identity, a mirror under another name cannot be told from another volume.
            let may_be_at_path = at_path.is_some() && self.identity.is_none();
            Ok(found.or_else(|| may_be_at_path.then(|| self.path.to_string())))
        })
    }

    async fn find_among(&self, fs: &Fs, volumes: &[Volume]) -> Result<Option<String>> {
        let Some((_, below)) = self.path.split_once(&format!("/.snapshot/{}", self.snapshot)) else { return Ok(None) };
        let mut names = vec![self.snapshot.to_string()];
        names.extend(self.identity.map(|identity| superseded_name(identity.id).to_string()));

        for snapshot in &names {
            for volume in volumes {
                if permitted(self.is_in(fs, volume, snapshot).await)? == Some(true)
                    && let Some(top) = top_of(fs, volume).await?
                {
                    return path::normalize(&format!("{top}/.snapshot/{snapshot}{below}")).map(Some);
                }
            }
        }
        Ok(None)
    }

    /// Without an identity, only the name of a pin is unique.
    async fn is_in(&self, fs: &Fs, volume: &Volume, snapshot: &str) -> Result<bool> {
        let found = match volume.snapshot(fs.cred(), name(snapshot)?).await.at(self.path) {
            Err(error) if error.is_absent() => return Ok(false),
            found => found?,
        };
        Ok(match self.identity {
            Some(identity) => identity.id == found.id,
            None => self.snapshot.starts_with("pin-") || volume.info().name == self.volume,
        })
    }
}

impl Volumes {
    pub(super) async fn fetch(fs: &Fs) -> Result<Volumes> {
        Ok(Volumes { fs: fs.clone(), all: fs.client().volumes().await? })
    }

    /// The live volumes of some spaces, in that order. In a space, the one that has the original's name comes first.
    pub(super) async fn of(&self, spaces: &[SpaceId]) -> Result<Vec<Volume>> {
        let rank = |volume: &site::Volume| spaces.iter().position(|space| *space == volume.space);
        let mut wanted: Vec<&site::Volume> =
            self.all.iter().filter(|volume| volume.is_live() && rank(volume).is_some()).collect();
        wanted.sort_by_key(|volume| (rank(volume), volume.slot));

        let mut found = Vec::new();
        for volume in wanted {
            found.push(self.fs.client().volume_by_id(volume.id).await?);
        }
        Ok(found)
    }

    /// The live volumes of the other spaces, if this user may list them. Asking the rest would be audited as a denial.
    async fn outside(&self, spaces: &[SpaceId]) -> Result<Vec<Volume>> {
        let mut found = Vec::new();
        for other in &self.all {
            if !other.is_live() || spaces.contains(&other.space) {
                continue;
            }

            let volume = self.fs.client().volume_by_id(other.id).await?;
            if may_list(&self.fs, &volume).await? {
                found.push(volume);
            }
        }
        Ok(found)
    }

    /// The volumes that have a release's ledger, also if it was published at another site.
    pub(super) async fn with_ledger(&self, identity: &ReleaseIdentity, near: Option<SpaceId>) -> Result<Vec<Volume>> {
        let spaces: Vec<SpaceId> = [identity.space].into_iter().chain(near).collect();
        let found = self.filter_by_ledger(self.of(&spaces).await?, identity).await?;
        if found.is_empty() { self.filter_by_ledger(self.outside(&spaces).await?, identity).await } else { Ok(found) }
    }

    async fn filter_by_ledger(&self, volumes: Vec<Volume>, identity: &ReleaseIdentity) -> Result<Vec<Volume>> {
        let mut found = Vec::new();
        for volume in volumes {
            if permitted(identity::has(&self.fs, &volume, identity.ledger).await)? == Some(true) {
                found.push(volume);
            }
        }
        Ok(found)
    }

    /// Where a snapshot should be: in the space of its identity, or else of the volume that has its volume's name.
    pub(super) fn spaces_of_snapshot(&self, volume: &str, identity: Option<SnapshotIdentity>) -> Vec<SpaceId> {
        let named = self.all.iter().find(|each| each.name == volume && each.is_live());
        identity.map(|identity| identity.space).into_iter().chain(named.map(|named| named.space)).collect()
    }
}

/// For a ledger whose identity or name is not recorded. Its path within its volume never changes, so that is an end of
/// the path that it had.
async fn ledgers_ending_like(fs: &Fs, volumes: &[Volume], earlier: &str) -> Result<Vec<String>> {
    let ends: Vec<&str> = earlier.match_indices('/').map(|(at, _)| &earlier[at..]).chain([""]).collect();

    let mut found = Vec::new();
    for volume in volumes {
        if visible(volume.holds_releases(fs.cred()).await.at(&volume.info().name))? != Some(true) {
            continue;
        }
        let Some(top) = top_of(fs, volume).await? else { continue };

        for end in &ends {
            let path = path::normalize(&format!("{top}{end}"))?;
            let dir = visible(fs.locate(&path).await.map_err(Error::from))?;
            if dir.is_some_and(|dir| dir.volume.is_same(volume) && dir.found.flags().has(Flags::LEDGER)) {
                found.push(path);
            }
        }
    }
    Ok(found)
}

async fn may_list(fs: &Fs, volume: &Volume) -> Result<bool> {
    let root = match volume.inspect(fs.cred(), vec![Ino::ROOT]).await {
        // Below feature level 4 nothing is audited.
        Err(weft_client::Error::Refused(Refusal::UpgradeRequired { .. })) => return Ok(true),
        inspected => visible(inspected.at(&volume.info().name))?,
    };
    Ok(root.is_some_and(|root| root.iter().flatten().any(|root| root.readable)))
}

async fn top_of(fs: &Fs, volume: &Volume) -> Result<Option<String>> {
    let paths = volume_paths(fs, &BTreeSet::from([volume.id()])).await?;
    Ok(paths.values().flat_map(|paths| paths.paths()).next())
}

async fn space_of(fs: &Fs, path: Option<&str>) -> Result<Option<SpaceId>> {
    let Some(path) = path else { return Ok(None) };
    Ok(visible(fs.locate(path).await.map_err(Error::from))?.map(|dir| dir.volume.info().space))
}
