//! Keeps requests by path out of a volume that a rollback or a promotion has replaced.
//!
//! A volume's group refuses a request that carries the version of a cluster map from before the volume left its slot
//! ([`weft_core::namespace::fence`]). Every query and every request for a lease carries that version, and is sent again
//! once the client has a newer map. A mutation carries it if its handle is fenced, as those of calls by path are.
//!
//! Invariant: after any reply, from the group or from a lease, the client's map shows every promotion of the volume
//! that had returned before the request began. Comparing a handle with that map is therefore exact.

use std::time::Duration;

use futures::future::BoxFuture;
use weft_core::entry::Cred;
use weft_core::ids::{Ino, VolumeId};
use weft_core::namespace::inode::SlotRef;
use weft_core::namespace::op::Op;
use weft_core::refusal::{Reason, Refusal};
use weft_core::site::MapIndex;

use crate::client::{Client, Shared};
use crate::error::{Error, Result};
use crate::file::File;
use crate::path::Resolved;
use crate::retry::Retry;
use crate::volume::Volume;

/// The calls on a handle that fail once its volume has left the slot that it had when the handle was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fencing {
    Off,
    /// A listing or a copy that is under way can then still read the volume to its end.
    Mutations,
    All,
}

/// The volume that a mutation is for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Target {
    pub(crate) volume: VolumeId,
    /// The slot that it must still be in.
    pub(crate) slot: Option<SlotRef>,
    /// A map version since which it must not have left the slot, even to come back.
    pub(crate) since: Option<u64>,
}

impl From<VolumeId> for Target {
    fn from(volume: VolumeId) -> Target {
        Target { volume, slot: None, since: None }
    }
}

impl Target {
    /// Fails with [`Reason::Replaced`] or `NoVolume` if the map does not show the volume in the slot.
    pub(crate) fn check(self, map: &MapIndex) -> Result<(), Refusal> {
        let Some(SlotRef { space, slot }) = self.slot else { return Ok(()) };
        let is_replaced = match map.volume(self.volume) {
            Some(volume) if volume.slot == slot && !volume.deleting => return Ok(()),
            Some(volume) => volume.slot != slot,
            None => map.volumes_of(space).any(|other| other.slot == slot),
        };

        Err(match is_replaced {
            true => replaced(),
            false => Refusal::NoVolume { what: self.volume.to_string() },
        })
    }

    /// The map version that a mutation carries; 0 if it is not fenced.
    pub(crate) fn fence_version(self, map: &MapIndex, op: &Op) -> Result<u64, Refusal> {
        self.check(map)?;
        let is_lease =
            matches!(op, Op::Lease { .. } | Op::Reserve { .. } | Op::Share { .. } | Op::LeaseForRemoval { .. });
        Ok(if self.slot.is_some() || is_lease { self.since.unwrap_or(map.version) } else { 0 })
    }
}

pub(crate) fn replaced() -> Refusal {
    Refusal::new(Reason::Replaced, "it was rolled back, or a clone was promoted; try again")
}

pub(crate) fn is_deleted(error: &Error) -> bool {
    matches!(error.refusal(), Some(Refusal::NoVolume { .. }))
}

impl Shared {
    /// Refreshes the cluster map until it is newer than one that a group has refused.
    pub(crate) async fn wait_for_newer_map(&self, refused: u64, retry: &mut Retry) -> Result<()> {
        loop {
            self.open()?;
            let refreshed = self.refresh().await;
            if self.topology.map().version > refused {
                return Ok(());
            }

            let why = match refreshed {
                Ok(()) => "the nodes do not have the newest cluster map yet".to_string(),
                // The caller may have to keep its data for a new credential.
                Err(refusal @ (Refusal::WrongVersion { .. } | Refusal::NotTrusted { .. })) => {
                    return Err(Error::Refused(refusal));
                }
                Err(refusal) => refusal.to_string(),
            };
            retry.pause(&*self.parts.dice, Duration::ZERO, &why).await?;
        }
    }

    /// Refreshes a map that shows the target as deleted. No fence tells a client that a volume was undeleted.
    pub(crate) async fn refresh_if_deleted(&self, target: Target) -> Result<()> {
        let is_deleted = matches!(target.check(&self.topology.index()), Err(Refusal::NoVolume { .. }));
        if is_deleted { self.refresh_with_retry().await } else { Ok(()) }
    }

    /// Waits until the group of a deleted volume has raised its fence, and recalled its leases.
    pub(crate) async fn wait_for_deletion_fence(&self, id: VolumeId, name: &str) -> Result<()> {
        let fenced =
            self.at_any_node(|addr, call| async move { self.servers.fence_deleted_volume(&addr, call, id).await });
        match fenced.await {
            // Its records have been removed.
            Err(error) if is_deleted(&error) => Ok(()),
            Err(Error::Unknown { waited_ms, why }) => {
                let why = format!(
                    "volume {name} is deleted, but may still accept writes: check that its metadata group has a \
                     leader, and that no client keeps a recalled lease ({why})"
                );
                Err(Error::Unknown { waited_ms, why })
            }
            fenced => fenced,
        }
    }
}

impl Client {
    /// Follows a junction to the root of the volume that is in its slot now. Mutations through the result fail with
    /// [`Reason::Replaced`] once another volume is.
    ///
    /// # Errors
    /// ENOENT if the slot does not exist.
    pub async fn cross_junction(&self, cred: &Cred, slot: SlotRef) -> Result<Resolved> {
        self.find_in_slot(cred, slot, Ino::ROOT).await
    }

    fn find_in_slot<'a>(&'a self, cred: &'a Cred, slot: SlotRef, ino: Ino) -> BoxFuture<'a, Result<Resolved>> {
        Box::pin(async move {
            // A further round needs a further change of the map.
            loop {
                let volume = match self.shared.servers.has_fences() {
                    true => self.volume_in_slot(slot).await?,
                    false => self.follow_junction(slot).await?,
                };
                let volume = Volume { fencing: Fencing::Mutations, ..volume };

                let found = volume.getattr(cred, ino).await;
                if found.as_ref().is_err_and(is_deleted) {
                    self.refresh_map().await?;
                }
                if volume.check_slot().is_ok() {
                    return Ok(Resolved { volume, found: found? });
                }
            }
        })
    }
}

impl Volume {
    /// The same handle, but its queries too fail with [`Reason::Replaced`] once a rollback or a promotion has moved the
    /// volume out of the slot in [`Volume::info`]. A snapshot is never replaced.
    #[must_use]
    pub fn fenced(&self) -> Volume {
        let fencing = if self.is_live() { Fencing::All } else { Fencing::Off };
        Volume { fencing, ..self.clone() }
    }

    /// The same handle, but it goes on working in this volume after a rollback or a promotion, as an open file does.
    #[must_use]
    pub fn unfenced(&self) -> Volume {
        Volume { fencing: Fencing::Off, ..self.clone() }
    }

    /// Whether this client knows that mutations through this handle fail with [`Reason::Replaced`].
    pub fn is_replaced(&self) -> bool {
        self.check_slot().is_err_and(|refusal| refusal.reason() == Reason::Replaced)
    }

    /// Makes the writes to an open file of this volume fail when this handle's mutations do. What is not durable by
    /// then is discarded. This is for a file that stays open on behalf of a path, and holds for all its handles in this
    /// client.
    pub fn fence_file(&self, file: &File) {
        if self.is_same(file.volume()) {
            file.state().set_target(self.target());
        }
    }

    /// [`Volume::fence_file`], but the writes also fail if the volume has left its slot after this version of the
    /// cluster map and has come back.
    pub fn fence_file_at(&self, file: &File, map_version: u64) {
        if self.is_same(file.volume()) {
            file.state().set_target(Target { since: Some(map_version), ..self.target() });
        }
    }

    pub(crate) fn target(&self) -> Target {
        let slot = SlotRef { space: self.info.space, slot: self.info.slot };
        Target { volume: self.info.id, slot: (self.fencing != Fencing::Off).then_some(slot), since: None }
    }

    pub(crate) fn check_slot(&self) -> Result<(), Refusal> {
        self.target().check(&self.client.shared.topology.index())
    }

    /// Checks a [fenced](Volume::fenced) handle after a query. A volume that is gone may have been replaced first.
    pub(crate) async fn check_after_query(&self, was_deleted: bool) -> Result<()> {
        if was_deleted {
            self.client.refresh_map().await?;
        }
        match self.check_slot() {
            Err(refusal) if refusal.reason() == Reason::Replaced => Err(refusal.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

impl Resolved {
    pub(crate) fn unfenced(self) -> Resolved {
        Resolved { volume: Volume { fencing: Fencing::Off, ..self.volume }, found: self.found }
    }

    /// This inode with its present attributes. If the handle is fenced and its volume has been replaced, that is its
    /// copy in the new volume, wherever it has been renamed to.
    ///
    /// # Errors
    /// ESTALE if it was removed, or the new volume never had it.
    pub async fn follow(&self, cred: &Cred) -> Result<Resolved> {
        let ino = self.found.ino;
        let Some(slot) = self.volume.target().slot else {
            let found = self.volume.getattr(cred, ino).await?;
            return Ok(Resolved { volume: self.volume.clone(), found });
        };

        let now = self.volume.client.find_in_slot(cred, slot, ino).await?;
        // Since they diverged, both volumes may have given the number to an inode of their own.
        if now.volume.is_same(&self.volume) || ino == Ino::ROOT || now.found.btime == self.found.btime {
            return Ok(now);
        }
        Err(Refusal::NoInode { volume: now.volume.id(), ino }.into())
    }
}
