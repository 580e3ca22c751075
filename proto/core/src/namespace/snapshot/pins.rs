//! The names of pins, and the space that they hold.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::changes::scan_markers;
use super::{NONE, Snapshot, born, holds, pin_name};
use crate::ids::{Epoch, VolumeId};
use crate::name::Name;
use crate::namespace::records::{self, damaged};
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// What the pins of one user hold in a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PinUsage {
    /// The user that took them.
    pub uid: u32,
    /// Their number, with that of the named snapshots that the user's releases hold.
    pub pins: u64,
    /// The deleted or overwritten file data that at least one of them still shows. Other snapshots may show it too.
    pub held_bytes: u64,
}

/// The uid and the id in a [`pin_name`]; `None` for any other name.
pub fn parse_pin_name(name: &Name) -> Option<(u32, u64)> {
    let (uid, id) = str::from_utf8(name.as_bytes()).ok()?.strip_prefix("pin-")?.split_once('-')?;
    let uid = uid.parse().ok()?;
    let id = u64::from_str_radix(id, 16).ok()?;
    (pin_name(uid, id) == *name).then_some((uid, id))
}

/// The usage of each user who has pins, by uid, and a cursor that is empty at the end. The bytes are those of one page
/// of the change markers since the oldest pin, so the caller adds them up. Live data is not visited.
///
/// # Errors
/// The store failed.
pub fn pin_usage(view: &dyn View, volume: VolumeId, start: &Bytes) -> Result<(Vec<PinUsage>, Bytes), ViewError> {
    let pins = epochs_by_user(view, volume)?;
    let Some(oldest) = pins.values().flatten().min() else { return Ok((Vec::new(), Bytes::new())) };
    let mut usage: Vec<PinUsage> =
        pins.iter().map(|(uid, epochs)| PinUsage { uid: *uid, pins: epochs.len() as u64, held_bytes: 0 }).collect();

    let markers = keys::changed_between(volume, *oldest, None);
    let next = scan_markers(view, markers.start.max(start.clone())..markers.end, &mut 0, |mark, death, record| {
        if !keys::is_extent(&record) {
            let extents = keys::changed_extents(volume, death).start;
            let skip_to = if mark < &extents[..] { extents } else { keys::changed_between(volume, death, None).start };
            return Ok(Some(skip_to));
        }

        let past = keys::past(&record, death);
        let Some(value) = view.get(&past)? else { return Ok(None) };
        let birth = born(&past, &value)?;
        let bytes = records::extent(&past, &value)?.map_or(0, |extent| u64::from(extent.len));
        for (user, epochs) in usage.iter_mut().zip(pins.values()) {
            let first_since_birth = epochs.get(epochs.partition_point(|epoch| *epoch < birth));
            if first_since_birth.is_some_and(|epoch| *epoch < death) {
                user.held_bytes += bytes;
            }
        }
        Ok(None)
    })?;
    Ok((usage, next))
}

/// The protected snapshots that a volume took itself, oldest first.
///
/// # Errors
/// The store failed.
pub fn protected(view: &dyn View, volume: VolumeId) -> Result<Vec<Snapshot>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::snapshots(volume, NONE), |key, value| {
        let snapshot: Snapshot = codec::decode(value).map_err(|err| damaged(key, &err))?;
        if snapshot.protected {
            found.push(snapshot);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// The epochs of a volume's own pins and held snapshots, oldest first.
fn epochs_by_user(view: &dyn View, volume: VolumeId) -> Result<BTreeMap<u32, Vec<Epoch>>, ViewError> {
    let mut found = BTreeMap::<u32, Vec<Epoch>>::new();
    for snapshot in protected(view, volume)? {
        let mut users: BTreeSet<u32> = holds(view, volume, Some(snapshot.epoch))?.iter().map(|hold| hold.uid).collect();
        users.extend(parse_pin_name(&snapshot.name).map(|(uid, _)| uid));
        for uid in users {
            found.entry(uid).or_default().push(snapshot.epoch);
        }
    }
    Ok(found)
}
