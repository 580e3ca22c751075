//! Fences: how a volume's group turns away requests whose path no longer leads to the volume.
//!
//! The cluster map says which volume is in a slot, and clients cache it. When a volume leaves its slot, its group
//! records the version of the map that shows this. A request by path carries the version of the map that led to the
//! volume, and is refused if that is older. The client then fetches the map and follows the junction again.
//!
//! A fence holds no slot, so it cannot contradict the map: a client with a current map always passes.

use crate::entry::{Caller, Command};
use crate::ids::{Epoch, Ino, VolumeId};
use crate::namespace::fail::Fail;
use crate::namespace::outcome::Outcome;
use crate::namespace::{lease, records};
use crate::record::Head;
use crate::refusal::{Reason, Refusal};
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys, machine};

/// The record of a volume that has changed its slot, or was deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fence {
    /// The oldest cluster map by which a path may lead to the volume.
    pub(crate) map_version: u64,
    /// The map version of the last promotion that swapped its settings. A repeated step must not swap them back.
    pub(crate) swapped_at: u64,
    /// Whether that promotion left the quotas where they were.
    pub(crate) kept_quotas: bool,
}

/// A client's mutation that must pass the fence of its volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FencedCommand {
    pub(crate) map_version: u64,
    /// Never another fenced command.
    pub(crate) command: Command,
}

impl Command {
    /// This mutation, to be refused if its volume has left its slot after `map_version`. With 0 it is never refused.
    #[must_use]
    pub fn fenced(self, map_version: u64) -> Command {
        match self {
            Command::Op { .. } | Command::Announced { .. } if map_version > 0 => {
                Command::Fenced(Box::new(FencedCommand { map_version, command: self }))
            }
            _ => self,
        }
    }

    /// The command without its fence.
    pub fn unfenced(&self) -> &Command {
        match self {
            Command::Fenced(fenced) => &fenced.command,
            command => command,
        }
    }
}

fn read(view: &dyn View, volume: VolumeId) -> Result<Fence, ViewError> {
    Ok(records::get(view, &keys::fence(volume))?.unwrap_or_default())
}

/// Checks the map version of a request; 0 always passes. The inner error has [`Reason::StaleMap`].
///
/// # Errors
/// The store failed.
pub fn check(view: &dyn View, volume: VolumeId, map_version: u64) -> Result<Result<(), Refusal>, ViewError> {
    if map_version == 0 {
        return Ok(Ok(()));
    }

    let needed = read(view, volume)?.map_version;
    if map_version >= needed {
        return Ok(Ok(()));
    }
    Ok(Err(Refusal::new(Reason::StaleMap, format!("volume {volume} needs version {needed}, not {map_version}"))))
}

/// The reply to a command that does not pass its fence. A retry of one that was applied before gets its stored reply,
/// so a refusal proves that no attempt has taken effect.
pub(crate) fn refuse(
    view: &dyn View,
    command: &Command,
    caller: Option<&Caller>,
) -> Result<Option<Result<Outcome, Refusal>>, ViewError> {
    let (Command::Fenced(fenced), Some(caller)) = (command, caller) else { return Ok(None) };
    let (Command::Op { volume, .. } | Command::Announced { volume, .. }) = &fenced.command else { return Ok(None) };

    match check(view, *volume, fenced.map_version)? {
        Ok(()) => Ok(None),
        Err(refusal) => Ok(Some(machine::answered(view, caller)?.unwrap_or(Err(refusal)))),
    }
}

/// Applies [`Step::Fence`](super::step::Step::Fence).
pub(crate) fn raise(out: &mut Overlay<'_>, volume: VolumeId, map_version: u64) -> Result<Outcome, Fail> {
    let fence = read(out, volume)?;
    if fence.map_version < map_version && out.get(&keys::head(volume))?.is_some() {
        out.put(keys::fence(volume), codec::encode(&Fence { map_version, ..fence }));
    }
    Ok(Outcome::Stepped { more: false })
}

/// Applies [`Step::SwapSettings`](super::step::Step::SwapSettings).
pub(crate) fn swap_settings(
    out: &mut Overlay<'_>,
    promoted: VolumeId,
    former: VolumeId,
    map_version: u64,
) -> Result<Outcome, Fail> {
    let done = Outcome::Stepped { more: false };
    let Some(new) = records::get::<Head>(out, &keys::head(promoted))? else { return Ok(done) };
    let Some(old) = records::get::<Head>(out, &keys::head(former))? else { return Ok(done) };
    if read(out, promoted)?.swapped_at >= map_version {
        return Ok(done);
    }

    let differ = (new.max_bytes, new.max_inodes) != (old.max_bytes, old.max_inodes);
    let exceeds = |used: u64, quota: u64| (1..used).contains(&quota);
    let kept_quotas = differ && (exceeds(new.bytes, old.max_bytes) || exceeds(new.inodes, old.max_inodes));
    if !kept_quotas {
        for (volume, own, other) in [(promoted, &new, &old), (former, &old, &new)] {
            let Head { max_bytes, max_inodes, soft_bytes, soft_inodes, .. } = *other;
            let head = Head { max_bytes, max_inodes, soft_bytes, soft_inodes, ..own.clone() };
            out.put(keys::head(volume), codec::encode(&head));
        }
    }

    let new_schedule = out.get(&keys::schedule(promoted))?;
    let old_schedule = out.get(&keys::schedule(former))?;
    out.absorb([(keys::schedule(promoted), old_schedule), (keys::schedule(former), new_schedule)].into());

    for volume in [promoted, former] {
        let fence = Fence { swapped_at: map_version, kept_quotas, ..read(out, volume)? };
        out.put(keys::fence(volume), codec::encode(&fence));
    }
    out.put(keys::promotion_epoch(promoted), codec::encode(&new.epoch));
    Ok(done)
}

/// The epoch in which a volume was last promoted. `None` if it may have been promoted later, without its settings.
pub(crate) fn promotion_epoch(view: &dyn View, volume: VolumeId) -> Result<Option<Epoch>, ViewError> {
    let fence = read(view, volume)?;
    Ok(records::get(view, &keys::promotion_epoch(volume))?.filter(|_| fence.swapped_at == fence.map_version))
}

/// Whether a promotion has swapped a volume's settings. A write lease may then be older than its quota.
pub(crate) fn has_swapped_settings(view: &dyn View, volume: VolumeId) -> Result<bool, ViewError> {
    Ok(read(view, volume)?.swapped_at > 0)
}

/// Whether the write lease on `dir` has outlasted a fence, and must take no further changes: its holder has an older
/// map, or does not know of the volume's quota.
///
/// # Errors
/// The store failed.
pub fn is_lease_outdated(view: &dyn View, volume: VolumeId, dir: Ino, map_version: u64) -> Result<bool, ViewError> {
    let fence = read(view, volume)?;
    if (1..fence.map_version).contains(&map_version) {
        return Ok(true);
    }
    if fence.swapped_at == 0 || !lease::leases_on(view, volume, dir)?.iter().any(|lease| !lease.shared) {
        return Ok(false);
    }

    let head = records::get::<Head>(view, &keys::head(volume))?;
    let has_quota = head.is_some_and(|head| head.max_bytes > 0 || head.max_inodes > 0);
    Ok(has_quota && !lease::has_reservation(view, volume, dir)? && !lease::is_for_removal(view, volume, dir)?)
}

/// Whether a volume's last promotion left it its own quotas, because it holds more than the other's allow.
///
/// # Errors
/// The store failed.
pub fn kept_quotas(view: &dyn View, volume: VolumeId) -> Result<bool, ViewError> {
    Ok(read(view, volume)?.kept_quotas)
}

/// Removes the fence of a volume that is being deleted.
pub(crate) fn forget(out: &mut Overlay<'_>, volume: VolumeId) -> Result<(), ViewError> {
    for key in [keys::fence(volume), keys::promotion_epoch(volume)] {
        if out.get(&key)?.is_some() {
            out.remove(key);
        }
    }
    Ok(())
}
