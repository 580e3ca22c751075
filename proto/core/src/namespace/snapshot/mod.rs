//! Point-in-time snapshots of volumes.
//!
//! Taking a snapshot takes constant time: it records the volume's *epoch* and increments it. Every versioned record
//! carries its birth epoch. When a record that a snapshot sees is changed or removed, it is retained as an *old
//! version* ([`keep`]). Operations are unaware of this, and a volume without snapshots pays nothing. A snapshot is read
//! through a layered view ([`super::layers`]), by the same code as the live volume.
//!
//! # Invariants
//! These are checked by [`SnapshotCheck`] and the audit. Every old version:
//! - is visible to some snapshot, possibly one that is being deleted;
//! - holds a chunk reference, if it is an extent, just as a current one does;
//! - has a *change marker* in the epoch in which it died, so that deleting a snapshot ([`free`]) or computing a diff
//!   scans only the changes.

mod changes;
mod check;
mod holds;
mod pins;
mod query;
mod reclaim;
mod retain;
mod schedule;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

pub use self::changes::{ChangedInode, ChangedName, Changes, Target};
pub(crate) use self::check::SnapshotCheck;
pub use self::holds::{SnapshotHold, holds};
pub(crate) use self::holds::{add_hold, end_hold, is_held};
pub use self::pins::{PinUsage, parse_pin_name, pin_usage, protected};
pub(crate) use self::query::{answer, answer_mirrored};
pub(crate) use self::reclaim::{free, queue_reclaim};
pub(crate) use self::retain::keep;
pub(crate) use self::schedule::schedule;
pub use self::schedule::{Due, Schedule, due, due_by};
use crate::access;
use crate::codec::{self, CodecError};
use crate::entry::Cred;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::clone;
use crate::namespace::fail::Fail;
use crate::namespace::layers::Layers;
use crate::namespace::records::{self, damaged};
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{View, ViewError};

/// The hidden directory in a volume's root that contains its snapshots.
pub const DIRECTORY: &[u8] = b".snapshot";

/// No snapshot. The first epoch is 1.
pub(crate) const NONE: Epoch = Epoch(0);

/// A point-in-time image of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// A random id, the same on every site that has the snapshot. The snapshots of one multi-volume operation share it.
    pub id: u64,
    /// The last epoch that it includes. Never reused within the volume.
    pub epoch: Epoch,
    /// Unique among the snapshots of the volume.
    pub name: Name,
    /// When it was taken.
    pub made: Timestamp,
    /// While this is set, the snapshot cannot be deleted.
    pub protected: bool,
    /// The allocated bytes that it contains.
    pub bytes: u64,
    /// The number of inodes that it contains.
    pub inodes: u64,
    /// The epoch of the previous snapshot; 0 for the oldest.
    pub before: Epoch,
}

/// A summary of a volume's snapshots. The record exists while there are any, or their reclamation is unfinished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SnapshotSummary {
    /// The epoch of the newest snapshot; 0 for none.
    pub(crate) newest: Epoch,
    /// The number of snapshots.
    pub(crate) snapshots: u64,
    /// The bytes in old versions of extents.
    pub(crate) bytes: u64,
}

/// The reclamation progress of a deleted snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SnapshotReclaim {
    /// The last change marker processed; empty at the start.
    pub(crate) after: Bytes,
}

/// Looks up a snapshot by name, including inherited ones. Also returns the volume that took it.
pub(crate) fn named(view: &dyn View, volume: VolumeId, name: &Name) -> Result<(VolumeId, Snapshot), Fail> {
    for (holder, until) in clone::ancestry(view, volume)? {
        let epoch: Option<Epoch> = records::get(view, &keys::snapshot_name(holder, name))?;
        if let Some(epoch) = epoch.filter(|epoch| *epoch <= until) {
            return Ok((holder, of_epoch(view, holder, epoch)?));
        }
    }
    Err(Refusal::NoSnapshot { name: name.to_string() }.into())
}

/// The snapshot of an epoch.
pub(crate) fn of_epoch(view: &dyn View, volume: VolumeId, epoch: Epoch) -> Result<Snapshot, Fail> {
    let (holder, _) = clone::holder(view, volume, epoch)?;
    let found = records::get(view, &keys::snapshot(holder, epoch))?;
    found.ok_or_else(|| Refusal::NoSnapshot { name: format!("number {epoch}") }.into())
}

/// The first snapshot after an epoch.
pub(crate) fn above(view: &dyn View, volume: VolumeId, epoch: Epoch) -> Result<Option<Snapshot>, ViewError> {
    let mut found = None;
    records::scan(view, keys::snapshots(volume, epoch), |key, value| {
        found = Some(codec::decode(value).map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}

/// The first snapshot after an epoch that is being reclaimed.
pub(crate) fn next_reclaiming(view: &dyn View, volume: VolumeId, epoch: Epoch) -> Result<Option<Epoch>, ViewError> {
    let mut found = None;
    records::scan(view, keys::dying_of(volume, epoch), |key, _| {
        let (_, epoch) = keys::two_ids(key).map_err(|err| damaged(key, &err))?;
        found = Some(Epoch(epoch));
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}

/// Up to `limit` volumes with deleted snapshots that are not yet reclaimed.
///
/// # Errors
/// The store failed.
pub fn unfinished(view: &dyn View, limit: usize) -> Result<Vec<VolumeId>, ViewError> {
    let mut found: Vec<VolumeId> = Vec::new();
    while found.len() < limit {
        let from = found.last().map_or(VolumeId(0), |last| VolumeId(last.0.saturating_add(1)));
        let mut next = None;
        records::scan(view, keys::all_dying(from), |key, _| {
            next = Some(VolumeId(keys::two_ids(key).map_err(|err| damaged(key, &err))?.0));
            Ok(ControlFlow::Break(()))
        })?;
        let Some(next) = next else { break };
        found.push(next);
    }
    Ok(found)
}

/// The name of the snapshot that the user `uid` takes with [`Op::Pin`](super::op::Op::Pin).
pub fn pin_name(uid: u32, id: u64) -> Name {
    Name::parse(format!("pin-{uid}-{id:016x}").into_bytes()).expect("letters, digits and dashes are a valid name")
}

impl Snapshot {
    /// Whether it keeps the inputs of a release.
    pub fn is_pin(&self) -> bool {
        self.protected && self.name.as_bytes().starts_with(b"pin-")
    }

    /// Whether it is a volume's own. A clone also shows the earlier snapshots of its origin.
    pub fn was_taken_in(&self, volume: &crate::site::Volume) -> bool {
        volume.origin.is_none_or(|origin| self.epoch > origin.epoch)
    }
}

/// Fails unless the caller owns the volume's root directory.
pub(crate) fn owner(view: &dyn View, volume: VolumeId, cred: &Cred) -> Result<(), Fail> {
    let root = records::named_inode(view, volume, Ino::ROOT)?;
    if access::owns(cred, root.uid) { Ok(()) } else { Err(Refusal::NotPermitted.into()) }
}

/// Whether the caller may snapshot all these volumes, according to this replica. A precheck for use before recalling
/// other clients' leases; the state machine checks again.
///
/// # Errors
/// The store failed.
pub fn may_take(view: &dyn View, cred: &Cred, volumes: &BTreeSet<VolumeId>) -> Result<bool, ViewError> {
    for volume in volumes {
        let root = records::inode_if(&Layers::of(view, *volume)?, *volume, Ino::ROOT)?;
        if root.is_none_or(|root| !access::owns(cred, root.uid)) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn born(key: &[u8], value: &[u8]) -> Result<Epoch, ViewError> {
    codec::birth(value).map_err(|err: CodecError| damaged(key, &err))
}
