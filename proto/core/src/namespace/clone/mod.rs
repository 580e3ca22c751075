//! Clones: writable, copy-on-write volumes made from a snapshot.
//!
//! Cloning takes constant time. A new clone has only a volume header, which names its [`Origin`], and reads fall
//! through to the snapshot's records ([`super::layers`]). A change writes a record in the clone, and a removal writes a
//! tombstone ([`super::snapshot`]). Neither the origin snapshot nor its volume can be deleted while the clone depends
//! on it.
//!
//! A clone's epochs continue from those of its origin. An epoch therefore identifies the ancestor that took a snapshot
//! ([`holder`]), and a clone inherits the snapshots from before it was made.
//!
//! *Flattening* ([`flatten`]) copies all inherited records into the clone, in steps, after which it is independent.

mod flatten;
mod governed;

use std::ops::ControlFlow;

pub use self::flatten::{FlattenProgress, settling};
pub(crate) use self::flatten::{begin, step};
pub use self::governed::GovernedClone;
use crate::codec;
pub use crate::deprecated::namespace_clone::*;
use crate::ids::{Epoch, VolumeId};
use crate::keys;
use crate::limits::MAX_CLONE_DEPTH;
use crate::namespace::fail::Fail;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::{self, Schedule};
use crate::namespace::{bindings, moves};
use crate::record::Head;
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};

/// The snapshot that a clone was made from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The volume that took the snapshot. 0 in the last phase of flattening: all records are copied, and tombstones are
    /// being removed.
    pub volume: VolumeId,
    /// The snapshot's epoch. The clone's own epochs follow it.
    pub epoch: Epoch,
}

impl Origin {
    /// Whether the clone still depends on the snapshot.
    pub fn is_below(&self) -> bool {
        self.volume != VolumeId(0)
    }
}

/// Creates a clone. Idempotent: an existing volume is left unchanged, and a deleted one stays deleted. The clone
/// inherits the quotas, the policies and the snapshot schedule of `from.volume`.
pub(crate) fn make(out: &mut Overlay<'_>, volume: VolumeId, from: &Origin) -> Result<Outcome, Fail> {
    if records::get::<Head>(out, &keys::head(volume))?.is_some() {
        return Ok(Outcome::Done);
    }
    if records::get::<Option<Head>>(out, &keys::dropped(volume))?.is_some() {
        return Err(Refusal::NoVolume { what: volume.to_string() }.into());
    }
    let named = records::head(out, from.volume)?;
    let (holder, below) = holder(out, from.volume, from.epoch)?;
    let snapshot = snapshot::of_epoch(out, holder, from.epoch)?;
    if ancestry(out, holder)?.len() > MAX_CLONE_DEPTH {
        let why = format!("volume {holder} is a clone nested {MAX_CLONE_DEPTH} deep: flatten one of the clones first");
        return Err(Refusal::Invalid { why }.into());
    }
    let origin = Origin { volume: holder, epoch: snapshot.epoch };
    let head = Head {
        epoch: Epoch(snapshot.epoch.0 + 1),
        // Above every inode number in the snapshot.
        next_ino: below.next_ino,
        bytes: snapshot.bytes,
        inodes: snapshot.inodes,
        nameless: None,
        origin: Some(origin),
        shown: snapshot::NONE,
        ..named
    };
    out.put(keys::head(volume), codec::encode(&head));
    out.put(keys::clone(holder, snapshot.epoch, volume), codec::encode(&true));
    bindings::inherit(out, head.space, from.volume, volume)?;
    moves::inherit(out, head.space, from.volume, volume)?;
    if let Some(schedule) = records::get::<Schedule>(out, &keys::schedule(from.volume))? {
        out.put(keys::schedule(volume), codec::encode(&schedule));
    }
    Ok(Outcome::Done)
}

/// The volume that took `volume`'s snapshot of `epoch`: itself, or an ancestor if the snapshot is inherited.
pub(crate) fn holder(view: &dyn View, mut volume: VolumeId, epoch: Epoch) -> Result<(VolumeId, Head), Fail> {
    let mut head = records::head(view, volume)?;
    while let Some(origin) = head.origin.filter(|origin| origin.is_below() && epoch <= origin.epoch) {
        volume = origin.volume;
        head = records::head(view, volume)?;
    }
    Ok((volume, head))
}

/// A volume and its ancestors, each with the last of its epochs that the volume can see.
pub(crate) fn ancestry(view: &dyn View, volume: VolumeId) -> Result<Vec<(VolumeId, Epoch)>, Fail> {
    let mut ancestry = vec![(volume, Epoch(u64::MAX))];
    let mut head = records::head(view, volume)?;
    while let Some(origin) = head.origin.filter(Origin::is_below) {
        ancestry.push((origin.volume, origin.epoch));
        head = records::head(view, origin.volume)?;
    }
    Ok(ancestry)
}

/// Up to `limit` clones that depend on a volume, or on one of its snapshots, each with the epoch of its origin.
pub(crate) fn dependent_clones(
    view: &dyn View,
    on: VolumeId,
    epoch: Option<Epoch>,
    limit: usize,
) -> Result<Vec<(Epoch, VolumeId)>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::clones_of(on, epoch), |key, _| {
        if found.len() == limit {
            return Ok(ControlFlow::Break(()));
        }
        found.push(keys::clone_parts(key).map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// The first clones that depend on a volume, or on its unprotected snapshot of a name.
///
/// # Errors
/// The store failed.
pub fn dependents(
    view: &dyn View,
    on: VolumeId,
    snapshot: Option<&crate::name::Name>,
) -> Result<Vec<VolumeId>, ViewError> {
    let epoch = match snapshot.map(|name| snapshot::named(view, on, name)) {
        None => None,
        Some(Ok((holder, found))) if holder == on && !found.protected => Some(found.epoch),
        Some(Err(Fail::View(error))) => return Err(error),
        Some(_) => return Ok(Vec::new()),
    };

    let clones = dependent_clones(view, on, epoch, crate::limits::MAX_CLONES_LISTED)?;
    Ok(clones.into_iter().map(|(_, clone)| clone).collect())
}

/// Fails if a clone depends on the volume, or on the given snapshot of it.
pub(crate) fn guard(view: &dyn View, on: VolumeId, epoch: Option<Epoch>) -> Result<(), Fail> {
    match dependent_clones(view, on, epoch, 1)?.first() {
        Some((_, clone)) => Err(Refusal::Cloned { clone: *clone }.into()),
        None => Ok(()),
    }
}
