//! Mirrors that carry their source's named snapshots.
//!
//! The source offers each of them in turn, oldest first, before it takes one of its own. The destination publishes them
//! like any other, and keeps them until the source has deleted them.

use super::{DestinationState, MirrorState, is_for_mirrors, read_state};
use crate::ids::{Epoch, VolumeId};
use crate::level::FeatureLevel;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::snapshot::{self, NONE, Snapshot};
use crate::namespace::tx::Tx;
use crate::namespace::{clone, ops, records};
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{View, ViewError};
use crate::{codec, keys, machine};

/// The most snapshots that one step changes.
const MAX_CHANGED: usize = 64;

/// A snapshot's id, and whether it is protected.
pub type Listed = (u64, bool);

/// The epochs of the snapshots that a destination has from its source; `None` unless it carries them.
/// A source has the record too once a mirror has asked for them, so that a reversal goes on carrying them.
///
/// # Errors
/// The store failed.
pub fn carried(view: &dyn View, volume: VolumeId) -> Result<Option<Vec<Epoch>>, ViewError> {
    records::get(view, &keys::carried(volume))
}

/// A source's named snapshots, oldest first. Those without an id keep changes that were never sent.
///
/// # Errors
/// The store failed.
pub fn all(view: &dyn View, volume: VolumeId) -> Result<Vec<Snapshot>, ViewError> {
    let mut found = with_ids(view, volume)?;
    found.retain(|snapshot| !is_for_mirrors(snapshot));
    Ok(found)
}

/// What a source tells its mirrors. It includes their own snapshots, by which they recognise the volume.
///
/// # Errors
/// The store failed.
pub fn listed(view: &dyn View, volume: VolumeId) -> Result<Vec<Listed>, ViewError> {
    Ok(with_ids(view, volume)?.iter().map(|snapshot| (snapshot.id, snapshot.protected)).collect())
}

fn with_ids(view: &dyn View, volume: VolumeId) -> Result<Vec<Snapshot>, ViewError> {
    let mut found = Vec::new();
    let mut after = NONE;
    while let Some(snapshot) = snapshot::above(view, volume, after)? {
        after = snapshot.epoch;
        if snapshot.id != 0 {
            found.push(snapshot);
        }
    }
    Ok(found)
}

/// The carried snapshots that differ from the source's list: each with its protection there, or `None` if it is gone.
///
/// # Errors
/// The store failed.
pub fn outdated(view: &dyn View, volume: VolumeId, listed: &[Listed]) -> Result<Vec<(Epoch, Option<bool>)>, ViewError> {
    let listed: std::collections::BTreeMap<u64, bool> = listed.iter().copied().collect();
    let state = read_state(view, volume)?;
    // Another volume may have taken the source's name, and these snapshots may be all that is left of the first.
    if state.target.as_ref().is_none_or(|target| !listed.contains_key(&target.base.id)) {
        return Ok(Vec::new());
    }

    let mut found = Vec::new();
    for epoch in carried(view, volume)?.unwrap_or_default() {
        if snapshot::is_held(view, volume, epoch)? {
            continue;
        }

        let here: Option<Snapshot> = records::get(view, &keys::snapshot(volume, epoch))?;
        let there = here.as_ref().and_then(|here| listed.get(&here.id).copied());
        let is_needed = there.is_none()
            && (state.needs(epoch) || !clone::dependent_clones(view, volume, Some(epoch), 1)?.is_empty());
        if !is_needed && (there.is_none() || there != here.map(|here| here.protected)) && found.len() < MAX_CHANGED {
            found.push((epoch, there));
        }
    }
    Ok(found)
}

pub(super) fn set_carrying(tx: &mut Tx<'_>, on: bool) -> Result<(), Fail> {
    match carried(&tx.out, tx.volume)? {
        None if on => tx.out.put(keys::carried(tx.volume), codec::encode(&Vec::<Epoch>::new())),
        Some(_) if !on => tx.out.remove(keys::carried(tx.volume)),
        _ => {}
    }
    Ok(())
}

/// Makes the snapshots of an earlier source the volume's own. A new source may never have had them, so their absence
/// there is no deletion.
pub(super) fn disown(tx: &mut Tx<'_>) -> Result<(), Fail> {
    if carried(&tx.out, tx.volume)?.is_some() && machine::has_level(&tx.out, FeatureLevel::HANDOVER)? {
        tx.out.put(keys::carried(tx.volume), codec::encode(&Vec::<Epoch>::new()));
    }
    Ok(())
}

/// The name that a carried snapshot gets when its source has given its own to a later one.
pub fn superseded_name(id: u64) -> Name {
    Name::parse(format!("superseded-{id:016x}")).expect("letters, digits and dashes are a valid name")
}

/// Renames the carried snapshot that has a name. One that a release or a clone keeps would otherwise stop the mirror.
pub(super) fn free_name(tx: &mut Tx<'_>, name: &Name) -> Result<(), Fail> {
    let old_key = keys::snapshot_name(tx.volume, name);
    let Some(epoch) = records::get::<Epoch>(&tx.out, &old_key)? else { return Ok(()) };
    let is_carried = carried(&tx.out, tx.volume)?.is_some_and(|epochs| epochs.contains(&epoch));
    if !is_carried || !machine::has_level(&tx.out, FeatureLevel::REFERENCES)? {
        return Ok(());
    }

    let mut kept = snapshot::of_epoch(&tx.out, tx.volume, epoch)?;
    kept.name = superseded_name(kept.id);
    let new_key = keys::snapshot_name(tx.volume, &kept.name);
    if tx.out.get(&new_key)?.is_none() {
        tx.out.remove(old_key);
        tx.out.put(new_key, codec::encode(&epoch));
        tx.out.put(keys::snapshot(tx.volume, epoch), codec::encode(&kept));
    }
    Ok(())
}

/// Keeps a snapshot that has just been published, if it is a named one. Returns whether it is.
pub(super) fn adopt(tx: &mut Tx<'_>, epoch: Epoch, made: Timestamp) -> Result<bool, Fail> {
    let Some(mut epochs) = carried(&tx.out, tx.volume)? else { return Ok(false) };
    let taken = snapshot::of_epoch(&tx.out, tx.volume, epoch)?;
    if is_for_mirrors(&taken) {
        return Ok(false);
    }

    epochs.push(epoch);
    tx.out.put(keys::snapshot(tx.volume, epoch), codec::encode(&Snapshot { made, protected: false, ..taken }));
    tx.out.put(keys::carried(tx.volume), codec::encode(&epochs));
    Ok(true)
}

/// Applies a result of [`outdated`].
pub(super) fn update(
    tx: &mut Tx<'_>,
    target: &DestinationState,
    changes: &[(Epoch, Option<bool>)],
) -> Result<(), Fail> {
    let Some(mut epochs) = carried(&tx.out, tx.volume)? else { return Ok(()) };
    for (epoch, there) in changes.iter().take(MAX_CHANGED) {
        let is_in_use = *epoch == tx.head.shown || *epoch == target.base.epoch;
        if !epochs.contains(epoch) || there.is_none() && is_in_use || snapshot::is_held(&tx.out, tx.volume, *epoch)? {
            continue;
        }

        if let Some(here) = records::get::<Snapshot>(&tx.out, &keys::snapshot(tx.volume, *epoch))? {
            let name = here.name.clone();
            tx.out.put(
                keys::snapshot(tx.volume, *epoch),
                codec::encode(&Snapshot { protected: *there == Some(true), ..here }),
            );
            if there.is_none() {
                ops::snapshot::remove(tx, &name)?;
            }
        }
        epochs.retain(|kept| kept != epoch || there.is_some());
    }
    tx.out.put(keys::carried(tx.volume), codec::encode(&epochs));
    Ok(())
}

/// Whether a hold leaves a snapshot's protection alone. [`require_not_held`] keeps it instead.
pub(super) fn is_users(view: &dyn View, snapshot: &Snapshot) -> Result<bool, ViewError> {
    Ok(!is_for_mirrors(snapshot) && machine::has_level(view, FeatureLevel::BACKUP)?)
}

/// Fails if a mirror is receiving a named snapshot, or goes on from it. The reason is stored, and must not change.
pub(crate) fn require_not_held(view: &dyn View, volume: VolumeId, snapshot: &Snapshot) -> Result<(), Fail> {
    let MirrorState { followers, .. } = read_state(view, volume)?;
    let holder = followers.iter().find(|follower| follower.held.iter().any(|point| point.epoch == snapshot.epoch));
    match holder {
        Some(holder) if is_users(view, snapshot)? => {
            let why = format!("snapshot {} is being sent to {}:{}", snapshot.name, holder.site_name, holder.volume);
            Err(Refusal::InUse { why }.into())
        }
        _ => Ok(()),
    }
}
