//! Promotions of clones, and rollbacks. [`weft_core::site::promotion`] has the cluster's side.

use std::time::Duration;

use futures::future::BoxFuture;
use weft_core::entry::Cred;
use weft_core::ids::{Epoch, VolumeId};
use weft_core::namespace::inode::SlotRef;
use weft_core::namespace::query::Found;
use weft_core::namespace::snapshot::Snapshot;
use weft_core::refusal::Refusal;
use weft_core::site;
use weft_proto::pb;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::nested::NestedVolumes;
use crate::releases::HeldReleases;
use crate::retry::Retry;
use crate::servers::{NewVolume, PromotionScope};
use crate::volume::Volume;

/// A promotion or rollback that has taken effect.
#[derive(Clone)]
#[non_exhaustive]
pub struct Promotion {
    /// The volume that has the name now.
    pub volume: Volume,
    /// The settings that have stayed with the names.
    pub settings: SwappedSettings,
    /// Whether the volume has [lost shares](Volume::keep_unshared) before the swap.
    pub has_lost_shares: bool,
}

/// The settings that the cluster has swapped, so that each name has those that it had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SwappedSettings {
    /// The quotas and the snapshot schedules.
    All,
    /// Only the schedules: the promoted volume holds more than the other's quota allows.
    Schedules,
    /// Those that an earlier call has swapped, which finished the promotion.
    Earlier,
    /// None: the cluster is below [`crate::FeatureLevel::REFERENCES`].
    Nothing,
}

/// A promotion or rollback that is under way, or whose client was killed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnfinishedPromotion {
    /// The volume that takes the name.
    pub volume: VolumeId,
    /// The name that gets new contents.
    pub name: String,
    /// The name for the previous contents. The promoted volume has it until the swap.
    pub kept: String,
    /// For a rollback, the epoch of its snapshot.
    pub rollback: Option<Epoch>,
    /// Whether the volumes have swapped their names.
    pub is_swapped: bool,
}

impl UnfinishedPromotion {
    /// Whether it rolls the volume with this name back to this snapshot.
    pub fn is_rollback_to(&self, name: &str, snapshot: &Snapshot) -> bool {
        self.name == name && self.rollback == Some(snapshot.epoch)
    }
}

/// The arguments of [`Client::roll_back`].
#[derive(Clone, Copy)]
struct Rollback<'a> {
    volume: &'a Volume,
    snapshot: &'a Snapshot,
    kept: &'a str,
    at: Option<&'a [u8]>,
}

/// All of these need an administrator. `weft_dataops::promotion` also keeps the settings, and rewrites the catalog.
impl Client {
    /// Swaps the names and slots of `volume` and the volume called `name`, which must be related by cloning. Promoting
    /// the other volume undoes this, and repeating the call does not.
    ///
    /// On return, paths that led to the other volume lead to `volume` in every client; below
    /// [`crate::FeatureLevel::REFERENCES`], within two seconds. Open files, quotas and snapshot schedules stay with their
    /// volumes: see [`Volume::swap_quotas`] and [`Client::begin_promotion`]. Nested volumes keep their paths, and the
    /// catalog shows the releases of `volume`.
    ///
    /// # Errors
    /// No volume has that name, the two volumes are unrelated, or one of them is the root volume. EBUSY if a nested
    /// volume cannot keep its path.
    pub async fn promote(&self, volume: &Volume, name: &str) -> Result<()> {
        self.promote_with(volume, name, HeldReleases::Discard).await
    }

    /// As [`Client::promote`], which discards the releases of the other volume.
    ///
    /// # Errors
    /// Also EBUSY for releases that are to be kept.
    pub async fn promote_with(&self, volume: &Volume, name: &str, held: HeldReleases) -> Result<()> {
        let promotion = self.swap(volume.id(), name, held, PromotionScope::Names).await?;
        self.finish_promotion(&promotion).await
    }

    /// Rolls a volume back to a snapshot, by cloning the snapshot and promoting the clone. The current contents remain
    /// as the volume `kept`, with a junction at `at`. Promoting that volume to the original name undoes the rollback.
    ///
    /// If the call is interrupted, one with the same names and snapshot finishes it.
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
        let rollback = Rollback { volume, snapshot, kept, at };
        let promotion = self.clone_and_swap(rollback, held, PromotionScope::Names).await?;
        self.finish_promotion(&promotion).await?;
        Ok(promotion.volume)
    }

    /// [`Client::promote_with`] that also leaves each name its quotas and snapshot schedule. The promotion stays among
    /// the [unfinished ones](Client::unfinished_promotions) until [`Client::finish_promotion`].
    ///
    /// # Errors
    /// As [`Client::promote_with`].
    pub async fn begin_promotion(&self, volume: &Volume, name: &str, held: HeldReleases) -> Result<Promotion> {
        self.swap(volume.id(), name, held, PromotionScope::NamesAndSettings).await
    }

    /// [`Client::roll_back_with`] for a caller that has more to do, as [`Client::begin_promotion`].
    ///
    /// # Errors
    /// As [`Client::roll_back_with`].
    pub async fn begin_rollback(
        &self,
        volume: &Volume,
        snapshot: &Snapshot,
        kept: &str,
        at: Option<&[u8]>,
        held: HeldReleases,
    ) -> Result<Promotion> {
        self.clone_and_swap(Rollback { volume, snapshot, kept, at }, held, PromotionScope::NamesAndSettings).await
    }

    fn clone_and_swap<'a>(
        &'a self,
        rollback: Rollback<'a>,
        held: HeldReleases,
        scope: PromotionScope,
    ) -> BoxFuture<'a, Result<Promotion>> {
        Box::pin(async move {
            let Rollback { volume, snapshot, kept, at } = rollback;
            let name = volume.info.name.as_str();
            if name == site::ROOT_VOLUME {
                let why = "the root volume cannot be rolled back: copy the files you need from its snapshots";
                return Err(Error::Refused(Refusal::Invalid { why: why.into() }));
            }

            let unfinished = self.unfinished_promotions().await?;
            let earlier = unfinished.into_iter().find(|it| it.is_rollback_to(name, snapshot) && it.kept == kept);
            let clone = match earlier {
                Some(earlier) if earlier.is_swapped => return self.swap(earlier.volume, name, held, scope).await,
                Some(earlier) => self.resume_clone(&earlier, rollback).await?,
                None => {
                    let new = NewVolume { for_rollback: true, ..self.new_clone(volume, snapshot, kept) };
                    self.new_volume(new, at).await?
                }
            };

            let promoted = self.swap(clone.id(), name, held, scope).await;
            let is_refused = matches!(promoted, Err(Error::Refused(Refusal::InUse { .. })));
            // After the swap, `kept` names the previous contents.
            if is_refused && self.refresh_map().await?.volume(clone.id()).is_some_and(|clone| clone.name == kept) {
                if let Some(path) = at {
                    let place = self.resolve_parent(&Cred::root(), path).await?;
                    place.volume.remove_junction(&Cred::root(), place.parent, place.name).await?;
                }
                self.delete_volume(kept).await?;
            }
            promoted
        })
    }

    /// Ends a promotion or rollback, so that it is not resumed.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn finish_promotion(&self, promotion: &Promotion) -> Result<()> {
        if promotion.settings == SwappedSettings::Nothing {
            return Ok(());
        }
        self.ask_promotions(Some(promotion.volume.id())).await.map(drop)
    }

    /// The unfinished promotions and rollbacks of the volumes that the caller administers.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn unfinished_promotions(&self) -> Result<Vec<UnfinishedPromotion>> {
        let parse = |wire: pb::UnfinishedPromotion| UnfinishedPromotion {
            volume: VolumeId(wire.volume),
            name: wire.name,
            kept: wire.kept,
            rollback: (wire.rollback_epoch > 0).then_some(Epoch(wire.rollback_epoch)),
            is_swapped: wire.swapped,
        };
        Ok(self.ask_promotions(None).await?.unfinished.into_iter().map(parse).collect())
    }

    pub(crate) async fn ask_promotions(&self, finish: Option<VolumeId>) -> Result<pb::PromotionsReply> {
        let shared = &self.shared;
        shared.at_any_node(|addr, call| async move { shared.servers.promotions(&addr, call, finish).await }).await
    }

    fn swap<'a>(
        &'a self,
        id: VolumeId,
        name: &'a str,
        held: HeldReleases,
        scope: PromotionScope,
    ) -> BoxFuture<'a, Result<Promotion>> {
        Box::pin(async move {
            // The cluster completes a swap whose client is killed, so the new contents must be ready before it.
            let mut nested = None;
            let mut has_lost_shares = false;
            if let Some((former, promoted)) = self.volumes_to_swap(id, name).await? {
                has_lost_shares = promoted.keep_unshared(&former).await?;
                nested = Some(NestedVolumes::carry(former, promoted).await?);
            }

            let shared = &self.shared;
            let promoted = shared.at_any_node(|addr, call| async move {
                shared.servers.promote_volume(&addr, call, id, name, held, scope).await
            });
            let reply = promoted.await?;

            let settings = match reply {
                pb::PromoteVolumeReply { fenced: false, .. } => SwappedSettings::Nothing,
                pb::PromoteVolumeReply { former: 0, .. } => SwappedSettings::Earlier,
                pb::PromoteVolumeReply { kept_quotas: true, .. } => SwappedSettings::Schedules,
                pb::PromoteVolumeReply { .. } => SwappedSettings::All,
            };

            let mut retry = Retry::new(&shared.options);
            while !self.refresh_map().await?.volumes.iter().any(|volume| volume.id == id && volume.name == name) {
                // The node that served the map has not seen the promotion yet.
                let why = format!("the cluster map does not show the promotion of volume {name} yet");
                retry.pause(&*shared.parts.dice, Duration::ZERO, &why).await?;
            }

            if let Some(nested) = nested {
                nested.catch_up().await.map_err(|error| match error {
                    Error::Refused(Refusal::InUse { why }) => {
                        Error::Refused(Refusal::InUse { why: format!("volume {name} has been replaced, but {why}") })
                    }
                    error => error,
                })?;
            }
            Ok(Promotion { volume: self.volume_by_id(id).await?, settings, has_lost_shares })
        })
    }

    /// The replaced and the promoted one. `None` if that has the name already, or the cluster is going to refuse the swap.
    async fn volumes_to_swap(&self, id: VolumeId, name: &str) -> Result<Option<(Volume, Volume)>> {
        self.refresh_map().await?;
        let former = self.volume(name).await?.unfenced();
        let promoted = self.volume_by_id(id).await?.unfenced();

        let has_root = name == site::ROOT_VOLUME || promoted.info.name == site::ROOT_VOLUME;
        if former.id() == id || former.info.space != promoted.info.space || has_root {
            return Ok(None);
        }
        Ok(Some((former, promoted)))
    }

    /// The clone that an interrupted rollback has made, with its junction.
    async fn resume_clone(&self, earlier: &UnfinishedPromotion, rollback: Rollback<'_>) -> Result<Volume> {
        let Rollback { volume, snapshot, at, .. } = rollback;
        let clone = self.ready_volume(|map| map.volume(earlier.volume), &earlier.kept).await?;
        let root = Cred::root();

        let obstacle = match clone.has_changed_since(snapshot, volume).await {
            Ok(false) => None,
            Ok(true) => Some("has been changed"),
            Err(Error::Refused(Refusal::Denied | Refusal::NotPermitted)) => Some("cannot be checked for changes"),
            Err(error) => return Err(error),
        };
        if let Some(obstacle) = obstacle {
            let why = format!(
                "volume {}, the clone of an interrupted rollback, {obstacle}: delete it, and roll back again",
                earlier.kept
            );
            return Err(Error::Refused(Refusal::InUse { why }));
        }

        let Some(path) = at else { return Ok(clone) };
        let slot = SlotRef { space: clone.info.space, slot: clone.info.slot };
        let place = self.resolve_parent(&root, path).await?;
        let is_attached =
            place.volume.lookup(&root, place.parent, place.name.clone()).await == Ok(Found::Junction(slot));
        if !is_attached {
            place.volume.create_junction(&root, place.parent, place.name, slot).await?;
        }
        Ok(clone)
    }
}

/// After [`Client::promote`], these calls on the promoted volume leave each name the settings that it had.
/// [`Client::begin_promotion`] swaps them itself, and [`Promotion::settings`] says which.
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

        self.unfenced().schedule_snapshots(cred, wanted).await?;
        former.unfenced().schedule_snapshots(cred, own).await
    }
}
