//! Clones (writable volumes based on a snapshot), and space accounting.

use bytes::Bytes;
use weft_core::entry::Cred;
use weft_core::ids::VolumeId;
use weft_core::namespace::clone::Origin;
use weft_core::namespace::op::Op;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::snapshot::Snapshot;
use weft_core::namespace::usage::Usage;
use weft_core::refusal::Refusal;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::servers::NewVolume;
use crate::volume::Volume;

impl Client {
    /// Creates a writable copy-on-write clone of a snapshot. The time and space it takes do not depend on the
    /// snapshot's size. With `at`, also creates a junction to it at that path, whose parent must exist.
    ///
    /// # Errors
    /// The name is in use, the snapshot has been deleted, or the chain of clones is too deep.
    pub async fn clone_volume(
        &self,
        source: &Volume,
        snapshot: &Snapshot,
        name: &str,
        at: Option<&[u8]>,
    ) -> Result<Volume> {
        self.new_volume(self.new_clone(source, snapshot, name), at).await
    }

    pub(crate) fn new_clone(&self, source: &Volume, snapshot: &Snapshot, name: &str) -> NewVolume {
        NewVolume {
            name: name.to_string(),
            replication: source.info.replication,
            token: self.shared.parts.dice.roll(),
            tenant: source.info.tenant.0,
            from: Some(Origin { volume: source.id(), epoch: snapshot.epoch }),
            for_rollback: false,
            own_group: false,
        }
    }

    /// Fails if clones depend on the volume. The error names one of them.
    pub(crate) async fn check_no_clones(&self, volume: &Volume) -> Result<()> {
        let clones = volume.usage().await?.clones;
        let map = if clones.is_empty() { self.cluster_map() } else { self.refresh_map().await? };
        // The cluster waits for deleted clones, and flattens those that it keeps.
        match clones.iter().find(|(clone, _)| map.volume(*clone).is_none_or(|clone| !clone.deleting)) {
            Some((clone, _)) => Err(self.with_clone_name(Error::Refused(Refusal::Cloned { clone: *clone }))),
            None => Ok(()),
        }
    }

    /// Adds the dependent clone's name to an error. The metadata group knows only its id.
    pub(crate) fn with_clone_name(&self, error: Error) -> Error {
        let Error::Refused(Refusal::Cloned { clone }) = &error else { return error };
        match self.volume_name(*clone) {
            Some(name) => {
                let why = format!("volume {name} is a clone that depends on it");
                Error::Refused(Refusal::InUse { why })
            }
            None => error,
        }
    }

    /// The name of a volume, if it is in the cached cluster map.
    pub fn volume_name(&self, volume: VolumeId) -> Option<String> {
        self.cluster_map().volume(volume).map(|known| known.name.clone())
    }
}

impl Volume {
    /// Starts flattening a clone: its inherited records are copied in the background while it stays in use. It then no
    /// longer depends on its origin, which can be deleted. Snapshots from before the clone was created are no longer
    /// visible in it.
    ///
    /// # Errors
    /// The volume is not a clone (EINVAL), or `cred` does not own its root directory (EPERM).
    pub async fn flatten_clone(&self, cred: &Cred) -> Result<()> {
        self.apply(cred, Op::SettleClone).await.map(drop)
    }

    /// Space usage: live data, data retained by snapshots, and data shared through cloning.
    ///
    /// # Errors
    /// The volume has been deleted.
    pub async fn usage(&self) -> Result<Usage> {
        match self.client.shared.query(self.info.space, &Cred::root(), self.info.id, &Query::Usage).await? {
            Answer::Usage(usage) => Ok(*usage),
            _ => Err(Error::unexpected("a usage query")),
        }
    }

    /// The bytes unique to a snapshot, which deleting it would free. The cost is proportional to the changes between it
    /// and the next snapshot.
    ///
    /// # Errors
    /// The snapshot does not exist, or `cred` lacks search permission on the root directory (EACCES).
    pub async fn snapshot_unique_bytes(&self, cred: &Cred, snapshot: &Snapshot) -> Result<u64> {
        let mut all = 0;
        let mut start = Bytes::new();
        loop {
            let query = Query::OnlyIn { epoch: snapshot.epoch, start };
            match self.client.shared.query(self.info.space, cred, self.info.id, &query).await? {
                Answer::OnlyIn { bytes, next } if next.is_empty() => return Ok(all + bytes),
                Answer::OnlyIn { bytes, next } => (all, start) = (all + bytes, next),
                _ => return Err(Error::unexpected("a snapshot size query")),
            }
        }
    }
}
