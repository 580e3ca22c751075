//! Keys of what the system group keeps for the releases, pins and swaps of a space.

use bytes::Bytes;

use super::{Key, KeyRange, SITE, prefixed};
use crate::ids::{SlotId, SpaceId};

pub(super) const SPACE_HOLDS: u8 = 172;

const PURGED_SLOT: u8 = 1;
const PIN_HOLDER: u8 = 2;
const MIRROR_DEPENDENTS: u8 = 3;
const SLOT_SWAP: u8 = 4;

fn of_space(space: SpaceId) -> Key {
    Key::of(SITE).u8(SPACE_HOLDS).u64(space.0)
}

/// All of a space's keys in this table.
pub(crate) fn site_holds(space: SpaceId) -> KeyRange {
    prefixed(&of_space(space).done())
}

/// The slot of a purged volume, whose dependents still count in the rest of its space.
pub(crate) fn site_purged_slot(space: SpaceId, slot: SlotId) -> Bytes {
    of_space(space).u8(PURGED_SLOT).u64(slot.0).done()
}

/// Each [`site_purged_slot`] of a space.
pub(crate) fn site_purged_slots(space: SpaceId) -> KeyRange {
    prefixed(&of_space(space).u8(PURGED_SLOT).done())
}

/// The release that a pin was taken for.
pub(crate) fn site_pin_holder(space: SpaceId, uid: u32, id: u64) -> Bytes {
    of_space(space).u8(PIN_HOLDER).u64(uid.into()).u64(id).done()
}

/// The versions that one mirror's site needs, by the hash of that site's name and the mirror's space there.
pub(crate) fn site_mirror_dependents(space: SpaceId, site: u64, mirror: SpaceId) -> Bytes {
    of_space(space).u8(MIRROR_DEPENDENTS).u64(site).u64(mirror.0).done()
}

/// Each [`site_mirror_dependents`] of a space.
pub(crate) fn site_all_mirror_dependents(space: SpaceId) -> KeyRange {
    prefixed(&of_space(space).u8(MIRROR_DEPENDENTS).done())
}

/// The swap that the map with this version was the first to show.
pub(crate) fn site_slot_swap(space: SpaceId, map_version: u64) -> Bytes {
    of_space(space).u8(SLOT_SWAP).u64(map_version).done()
}

/// Each [`site_slot_swap`] of a space.
pub(crate) fn site_slot_swaps(space: SpaceId) -> KeyRange {
    prefixed(&of_space(space).u8(SLOT_SWAP).done())
}
