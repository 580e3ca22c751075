//! Reservations of quota for write leases.
//!
//! Invariant: a volume's usage and reservations together stay within its quota, so no write-back is refused for it. An
//! operation that needs reserved room recalls the lease, which keeps the quota exact. Only a lease that has outlasted a
//! promotion can exceed it.

use crate::ids::{Ino, VolumeId};
use crate::namespace::records;
use crate::record::Head;
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// A request gets at most this fraction of what is free, which leaves room for other writers.
const FREE_SHARE: u64 = 4;

/// An amount of quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// Bytes.
    pub bytes: u64,
    /// Inodes.
    pub inodes: u64,
}

impl Room {
    /// By how much the usage of `after` exceeds that of `before`.
    pub(crate) fn growth(before: &Head, after: &Head) -> Room {
        Room { bytes: after.bytes.saturating_sub(before.bytes), inodes: after.inodes.saturating_sub(before.inodes) }
    }

    /// Subtracts `used`; `None` on underflow.
    pub(crate) fn minus(self, used: Room) -> Option<Room> {
        Some(Room { bytes: self.bytes.checked_sub(used.bytes)?, inodes: self.inodes.checked_sub(used.inodes)? })
    }

    pub(crate) fn plus(self, more: Room) -> Room {
        Room { bytes: self.bytes.saturating_add(more.bytes), inodes: self.inodes.saturating_add(more.inodes) }
    }
}

/// A volume's reservations, by leased directory.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct Reservations(Vec<(Ino, Room)>);

impl Reservations {
    pub(crate) fn read(view: &dyn View, volume: VolumeId) -> Result<Reservations, ViewError> {
        Ok(Reservations(records::get(view, &keys::reserved(volume))?.unwrap_or_default()))
    }

    pub(crate) fn write(&self, out: &mut Overlay<'_>, volume: VolumeId) -> Result<(), ViewError> {
        match self.0.is_empty() {
            _ if *self == Reservations::read(out, volume)? => {}
            true => out.remove(keys::reserved(volume)),
            false => out.put(keys::reserved(volume), codec::encode(&self.0)),
        }
        Ok(())
    }

    /// Adds up to `wanted` to a lease's reservation, and returns how much. Asking for nothing gives it all back.
    pub(crate) fn grant(&mut self, head: &Head, dir: Ino, wanted: Room) -> Room {
        let taken = self.with_usage(head);
        let share = |wanted: u64, max: u64, taken| {
            if max == 0 { wanted } else { wanted.min(max.saturating_sub(taken) / FREE_SHARE) }
        };
        let bytes = share(wanted.bytes, head.max_bytes, taken.bytes);
        let granted = Room { bytes, inodes: share(wanted.inodes, head.max_inodes, taken.inodes) };
        let kept = self.remove(dir).filter(|_| wanted != Room::default()).unwrap_or_default();
        self.0.push((dir, kept.plus(granted)));
        granted
    }

    /// Uses a part of a lease's reservation, if it has one.
    pub(crate) fn consume(&mut self, dir: Ino, growth: Room) -> Result<(), Refusal> {
        if let Some((_, room)) = self.0.iter_mut().find(|(leased, _)| *leased == dir) {
            *room = room.minus(growth).ok_or(Refusal::QuotaExceeded)?;
        }
        Ok(())
    }

    pub(crate) fn remove(&mut self, dir: Ino) -> Option<Room> {
        let at = self.0.iter().position(|(leased, _)| *leased == dir)?;
        Some(self.0.remove(at).1)
    }

    /// The lease to recall if `growth` has taken a volume into reserved room: the one that has most of it.
    pub(crate) fn lease_to_recall(&self, head: &Head, growth: Room) -> Option<Ino> {
        let taken = self.with_usage(head);
        let short_of = |part: fn(Room) -> u64, max: u64| {
            let most = self.0.iter().filter(|(_, room)| part(*room) > 0).max_by_key(|(_, room)| part(*room));
            most.filter(|_| max > 0 && part(growth) > 0 && part(taken) > max).map(|(dir, _)| *dir)
        };
        short_of(|room| room.bytes, head.max_bytes).or_else(|| short_of(|room| room.inodes, head.max_inodes))
    }

    fn with_usage(&self, head: &Head) -> Room {
        self.0.iter().fold(Room { bytes: head.bytes, inodes: head.inodes }, |sum, (_, room)| sum.plus(*room))
    }
}

/// Whether the write lease on a directory has a reservation. Its holder's own requests may then have to recall it.
///
/// # Errors
/// The store failed.
pub fn has_reservation(view: &dyn View, volume: VolumeId, dir: Ino) -> Result<bool, ViewError> {
    Ok(Reservations::read(view, volume)?.remove(dir).is_some())
}
