//! The identities that a manifest records beside the paths of its inputs. Paths change, and are used again.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use weft_client::fs::Fs;
use weft_client::locate::DirLookup;
use weft_client::{Ino, SpaceId, Timestamp, Volume, VolumeId};
use weft_core::governance::hints::{Birth, ReleaseIdentity};
use weft_core::namespace::snapshot::parse_pin_name;

use super::ledger::Ledger;
use super::{Info, ReleaseId, inputs};
use crate::error::{At, Error, Result, optional};
use crate::path::name;

/// By `PATH@VERSION` for a release, and by `VOLUME@SNAPSHOT` for files. Weft 0.2.1 and earlier record none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Identities(BTreeMap<String, String>);

/// Identifies a snapshot. As in a [`ReleaseIdentity`], the space and the volume only say where to look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotIdentity {
    pub(super) space: SpaceId,
    pub(super) volume: VolumeId,
    /// Random, and the same at every site.
    pub(super) id: u64,
}

impl Identities {
    /// Of what `info` names, as that is now. Its pins need not exist yet.
    pub(super) async fn of(fs: &Fs, info: &Info) -> Result<Identities> {
        let mut all = BTreeMap::new();
        for id in info.dependencies() {
            let ledger = Ledger::open(fs, &id.path).await?;
            let dir = ledger.version_dir(id.version).await?;
            if ledger.digest(id.version).await?.as_ref() != Some(&id.digest) {
                return Err(replaced(id));
            }
            all.insert(id.to_string(), ledger.identity(Birth::from(&dir)).await?.to_string());
        }

        for (volume, snapshot) in inputs::snapshots(&info.inputs) {
            let key = format!("{volume}@{snapshot}");
            let handle = fs.client().volume(volume).await.at(&key)?;
            let snapshot = name(snapshot)?;
            let id = match parse_pin_name(&snapshot) {
                Some((_, id)) => id,
                None => handle.snapshot(fs.cred(), snapshot).await.at(&key)?.id,
            };
            all.insert(key, SnapshotIdentity { space: handle.info().space, volume: handle.id(), id }.to_string());
        }
        Ok(Identities(all))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn release(&self, id: &ReleaseId) -> Option<ReleaseIdentity> {
        ReleaseIdentity::parse(self.0.get(&id.to_string())?)
    }

    pub(crate) fn snapshot(&self, volume: &str, snapshot: &str) -> Option<SnapshotIdentity> {
        let mut fields = self.0.get(&format!("{volume}@{snapshot}"))?.splitn(3, ',');
        let mut next = || fields.next()?.parse::<u64>().ok();
        Some(SnapshotIdentity { space: SpaceId(next()?), volume: VolumeId(next()?), id: next()? })
    }
}

impl fmt::Display for SnapshotIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{},{},{}", self.space, self.volume, self.id)
    }
}

impl Ledger {
    /// The identity of one of its versions or staged trees.
    pub(super) async fn identity(&self, tree: Birth) -> Result<ReleaseIdentity> {
        let volume = self.volume.info();
        Ok(ReleaseIdentity {
            site: self.fs.client().cluster_map().site,
            tenant: volume.tenant,
            space: volume.space,
            volume: volume.id,
            ledger: self.birth(self.ino).await?,
            tree,
        })
    }

    /// Of a directory in its volume.
    pub(super) async fn birth(&self, ino: Ino) -> Result<Birth> {
        let gone = || Error::NotFound(format!("{} was deleted meanwhile", self.path));
        let time = birth_time(&self.fs, &self.volume, ino).await?.ok_or_else(gone)?;
        Ok(Birth { ino, time })
    }
}

/// Whether a volume has a directory.
pub(super) async fn has(fs: &Fs, volume: &Volume, dir: Birth) -> Result<bool> {
    Ok(birth_time(fs, volume, dir.ino).await? == Some(dir.time))
}

/// From feature level 12 this needs no permission, and no cache takes part.
async fn birth_time(fs: &Fs, volume: &Volume, ino: Ino) -> Result<Option<Timestamp>> {
    let shown = &volume.info().name;
    if volume.is_live() {
        match volume.find_directories(fs.cred(), &[ino]).await.at(shown)?.and_then(|mut all| all.pop()) {
            Some(DirLookup::Present { born, .. }) => return Ok(Some(born)),
            Some(DirLookup::Absent | DirLookup::NotDirectory) => return Ok(None),
            _ => {}
        }
    }

    let attr = optional(volume.getattr(fs.cred(), ino).await.at(shown))?;
    Ok(attr.filter(|attr| attr.nlink > 0).map(|attr| attr.btime))
}

/// The error of a publisher whose input's path has gone to another release.
pub(super) fn replaced(id: &ReleaseId) -> Error {
    Error::Conflict(format!("the input {id} was replaced meanwhile: check it, and publish again"))
}

#[cfg(test)]
mod tests {
    use super::super::Kind;
    use super::*;

    #[test]
    fn stored_identities_keep_their_meaning() {
        let stored: Identities =
            serde_json::from_str(r#"{"/d@1": "7,0,5,6,9.100.1,12.100.2", "raw@s": "3,4,255", "raw@t": "3"}"#).unwrap();
        let id = ReleaseId { path: "/d".into(), kind: Kind::Dataset, version: 1, digest: String::new() };

        assert_eq!(stored.release(&id).map(|it| (it.space, it.tree.ino)), Some((SpaceId(5), Ino(12))));
        assert_eq!(stored.release(&ReleaseId { version: 2, ..id }), None);
        assert_eq!(stored.snapshot("raw", "s").map(|it| it.to_string()).as_deref(), Some("3,4,255"));
        assert_eq!(stored.snapshot("raw", "t"), None);
    }
}
