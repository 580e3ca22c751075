//! Holds on named snapshots, for the releases whose inputs are in them.
//!
//! A hold protects its snapshot, and counts for as long as that stays protected. Mirrors delete protected snapshots, but
//! no held ones. A hold on a deleted snapshot is inert, because epochs are not reused.

use std::ops::ControlFlow;

use super::{Snapshot, of_epoch};
use crate::governance::hints::ReleaseIdentity;
use crate::ids::{Epoch, VolumeId};
use crate::mirror::lazy;
use crate::namespace::clone;
use crate::namespace::fail::Fail;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// Says that a release has an input in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotHold {
    /// The snapshot's epoch.
    pub epoch: Epoch,
    /// The publisher.
    pub uid: u32,
    /// The release.
    pub holder: ReleaseIdentity,
}

/// The holds on the snapshots that a volume took itself, or on one of them.
///
/// # Errors
/// The store failed.
pub fn holds(view: &dyn View, volume: VolumeId, epoch: Option<Epoch>) -> Result<Vec<SnapshotHold>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::snapshot_holds(volume, epoch), |key, value| {
        found.push(codec::decode(value).map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Whether a snapshot is protected, and has a hold.
pub(crate) fn is_held(view: &dyn View, volume: VolumeId, epoch: Epoch) -> Result<bool, ViewError> {
    let mut has_hold = false;
    records::scan(view, keys::snapshot_holds(volume, Some(epoch)), |_, _| {
        has_hold = true;
        Ok(ControlFlow::Break(()))
    })?;
    Ok(has_hold && records::get::<Snapshot>(view, &keys::snapshot(volume, epoch))?.is_some_and(|it| it.protected))
}

/// An inherited snapshot is held in the volume that took it.
pub(crate) fn add_hold(out: &mut Overlay<'_>, volume: VolumeId, hold: &SnapshotHold) -> Result<Outcome, Fail> {
    // Its data is at the source, which would not keep it.
    if lazy::is_lazy(out, volume)? {
        return Err(Refusal::Mirrored.into());
    }
    let (volume, _) = clone::holder(out, volume, hold.epoch)?;
    let snapshot = of_epoch(out, volume, hold.epoch)?;

    out.put(keys::snapshot(volume, hold.epoch), codec::encode(&Snapshot { protected: true, ..snapshot }));
    out.put(keys::snapshot_hold(volume, hold.epoch, &codec::encode(&hold.holder)), codec::encode(hold));
    Ok(Outcome::Stepped { more: false })
}

/// The snapshot stays protected, since its owner may rely on that too.
pub(crate) fn end_hold(out: &mut Overlay<'_>, volume: VolumeId, hold: &SnapshotHold) -> Result<Outcome, Fail> {
    let key = keys::snapshot_hold(volume, hold.epoch, &codec::encode(&hold.holder));
    if out.get(&key)?.is_some() {
        out.remove(key);
    }
    Ok(Outcome::Stepped { more: false })
}
