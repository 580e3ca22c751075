//! The keys of the audit trail's indexes. `ring` is true for that of changes, and `user` is the hash of a name.

use bytes::Bytes;

use super::{Key, KeyRange, SITE, prefixed};
use crate::ids::{PrincipalId, VolumeId};

fn index(ring: bool, part: u8) -> Key {
    Key::of(SITE).u8(169).u8(ring.into()).u8(part)
}

/// The state of a ring's indexes.
pub(crate) fn site_ring_index(ring: bool) -> Bytes {
    index(ring, 1).done()
}

/// The number of a user's events.
pub(crate) fn site_user_event_count(ring: bool, user: u64) -> Bytes {
    index(ring, 2).u64(user).done()
}

/// The positions of a user's events.
pub(crate) fn site_user_events(ring: bool, user: u64) -> KeyRange {
    prefixed(&index(ring, 3).u64(user).done())
}

/// One of [`site_user_events`].
pub(crate) fn site_user_event(ring: bool, user: u64, position: u64) -> Bytes {
    index(ring, 3).u64(user).u64(position).done()
}

/// The users, from the one with the most events on.
pub(crate) fn site_busiest_users(ring: bool) -> KeyRange {
    prefixed(&index(ring, 4).done())
}

/// One of [`site_busiest_users`].
pub(crate) fn site_busiest_user(ring: bool, count: u64, user: u64) -> Bytes {
    index(ring, 4).u64(!count).u64(user).done()
}

/// How far a ring is in the order of its times.
pub(crate) fn site_ring_dates(ring: bool) -> Bytes {
    index(ring, 5).done()
}

/// The next position among the accesses when a change was stored.
pub(crate) fn site_next_access(change: u64) -> Bytes {
    index(true, 6).u64(change).done()
}

/// The settings and the state of the archive.
pub(crate) fn site_audit_archive() -> Bytes {
    Key::of(SITE).u8(173).done()
}

/// The events that have left a ring, by the archive's age at that time.
pub(crate) fn site_archived_events(ring: bool) -> KeyRange {
    prefixed(&Key::of(SITE).u8(174).u8(ring.into()).done())
}

/// One of [`site_archived_events`].
pub(crate) fn site_archived_event(ring: bool, age_s: u64, position: u64) -> Bytes {
    Key::of(SITE).u8(174).u8(ring.into()).u64(age_s).u64(position).done()
}

/// The next positions in both rings when a user was added.
pub(crate) fn site_user_start(user: PrincipalId) -> Bytes {
    Key::of(SITE).u8(169).u8(2).u64(user.0).done()
}

/// The slots that a volume has left from feature level 11 on, each with the next positions in both rings.
pub(crate) fn site_swaps(volume: VolumeId) -> KeyRange {
    prefixed(&Key::of(SITE).u8(169).u8(3).u64(volume.0).done())
}

/// One of [`site_swaps`].
pub(crate) fn site_swap(volume: VolumeId, nth: u64) -> Bytes {
    Key::of(SITE).u8(169).u8(3).u64(volume.0).u64(nth).done()
}

/// The slots that a volume has left below feature level 11.
pub(crate) fn site_former_slots(volume: VolumeId) -> KeyRange {
    prefixed(&Key::of(SITE).u8(170).u64(volume.0).done())
}

/// One of [`site_former_slots`].
pub(crate) fn site_former_slot(volume: VolumeId, until_ms: u64) -> Bytes {
    Key::of(SITE).u8(170).u64(volume.0).u64(until_ms).done()
}
