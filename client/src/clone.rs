//! Clones (writable volumes based on a snapshot), promotion, rollback, and space accounting.

use std::time::Duration;

use bytes::Bytes;
use weft_core::entry::Cred;
use weft_core::ids::VolumeId;
use weft_core::namespace::clone::Origin;
use weft_core::namespace::op::Op;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::snapshot::Snapshot;
use weft_core::namespace::usage::Usage;
use weft_core::refusal::Refusal;
use weft_core::site;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::releases::HeldReleases;
use crate::retry::Retry;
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
        let new = NewVolume {
            name: name.to_string(),
            replication: source.info.replication,
            token: self.shared.parts.dice.roll(),
            tenant: source.info.tenant.0,
            from: Some(Origin { volume: source.id(), epoch: snapshot.epoch }),
        };
        self.new_volume(new, at).await
    }

    /// Swaps the names and slots of `volume` and the volume called `name`, which must be related by cloning. Paths that
    /// led to the other volume now lead to `volume`; promoting the other volume undoes this. Open files stay in their
    /// volume. Other mounts see the swap within two seconds.
    ///
    /// # Errors
    /// No volume has that name, the two volumes are unrelated, or one of them is the root volume.
    pub async fn promote(&self, volume: &Volume, name: &str) -> Result<()> {
        self.promote_with(volume, name, HeldReleases::Discard).await
    }

    /// As [`Client::promote`], which discards the releases of the other volume.
    ///
    /// # Errors
    /// Also EBUSY for releases that are to be kept.
    pub async fn promote_with(&self, volume: &Volume, name: &str, held: HeldReleases) -> Result<()> {
        let id = volume.id();
        let promoted = self.shared.at_any_node(|addr, call| async move {
            self.shared.servers.promote_volume(&addr, call, id, name, held).await
        });
        promoted.await?;

        let mut retry = Retry::new(&self.shared.options);
        while !self.refresh_map().await?.volumes.iter().any(|volume| volume.id == id && volume.name == name) {
            // The node that served the map has not seen the promotion yet.
            let why = format!("the cluster map does not show the promotion of volume {name} yet");
            retry.pause(&*self.shared.parts.dice, Duration::ZERO, &why).await?;
        }
        Ok(())
    }

    /// Rolls a volume back to a snapshot, by cloning the snapshot and promoting the clone. The current contents remain
    /// as the volume `kept`, with a junction at `at`. Promoting that volume to the original name undoes the rollback.
    ///
    /// # Errors
    /// As [`Client::clone_volume`] and [`Client::promote`].
    pub async fn roll_back(
        &self,
        volume: &Volume,
        snapshot: &Snapshot,
        kept: &str,
        at: Option<&[u8]>,
    ) -> Result<Volume> {
        self.roll_back_with(volume, snapshot, kept, at, HeldReleases::Discard).await
    }

    /// As [`Client::roll_back`], which discards the releases that are newer than the snapshot.
    ///
    /// # Errors
    /// Also EBUSY for releases that are to be kept. Nothing has changed then.
    pub async fn roll_back_with(
        &self,
        volume: &Volume,
        snapshot: &Snapshot,
        kept: &str,
        at: Option<&[u8]>,
        held: HeldReleases,
    ) -> Result<Volume> {
        if volume.info.name == site::ROOT_VOLUME {
            let why = "the root volume cannot be rolled back: copy the files you need from its snapshots";
            return Err(Error::Refused(Refusal::Invalid { why: why.into() }));
        }

        let clone = self.clone_volume(volume, snapshot, kept, at).await?;
        let promoted = self.promote_with(&clone, &volume.info.name, held).await;
        if let Err(Error::Refused(Refusal::InUse { .. })) = promoted {
            self.delete_volume(kept).await?;
        }
        promoted?;
        self.volume_by_id(clone.id()).await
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

/// Quotas and snapshot schedules are stored in the volumes, and a clone has those of the day on which it was made.
/// After [`Client::promote`], these calls on the promoted volume leave each name the settings that it had.
impl Volume {
    /// Swaps the hard and soft quotas with those of `former`. Returns false, and changes nothing, if this volume holds
    /// more than the other's quota allows.
    ///
    /// # Errors
    /// The caller does not administer the volumes.
    pub async fn swap_quotas(&self, former: &Volume) -> Result<bool> {
        let own = self.usage().await?;
        let wanted = former.usage().await?;
        let exceeds = |used: u64, quota: u64| (1..used).contains(&quota);
        if exceeds(own.live.bytes, wanted.live.max_bytes) || exceeds(own.live.inodes, wanted.live.max_inodes) {
            return Ok(false);
        }

        // In a tenant with a quota, one share must shrink before the other can grow.
        let mut changes = [(self, &own, &wanted), (former, &wanted, &own)];
        changes.sort_by_key(|(_, _, new)| new.live.max_bytes);
        for (volume, old, new) in changes {
            if (old.live.max_bytes, old.live.max_inodes) != (new.live.max_bytes, new.live.max_inodes) {
                volume.set_quota(new.live.max_bytes, new.live.max_inodes).await?;
            }
            if (old.soft_bytes, old.soft_inodes) != (new.soft_bytes, new.soft_inodes) {
                volume.set_soft_quota(new.soft_bytes, new.soft_inodes).await?;
            }
        }
        Ok(true)
    }

    /// Swaps the snapshot schedule with that of `former`.
    ///
    /// # Errors
    /// `cred` may not manage the volumes' snapshots.
    pub async fn swap_schedules(&self, cred: &Cred, former: &Volume) -> Result<()> {
        let own = self.snapshot_schedule(cred).await?;
        let wanted = former.snapshot_schedule(cred).await?;
        if own == wanted {
            return Ok(());
        }

        self.schedule_snapshots(cred, wanted).await?;
        former.schedule_snapshots(cred, own).await
    }
}
