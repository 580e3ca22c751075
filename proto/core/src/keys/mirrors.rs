//! Keys of mirrors and of mirrored chunks.

use bytes::Bytes;

use super::{Key, KeyRange, SITE, prefixed};
use crate::ids::{ChunkId, SiteId, SpaceId, VolumeId};

/// Outside the per-volume tables, so that a leader finds all mirrors with one scan.
pub(super) const MIRRORS: u8 = 200;
pub(super) const ORIGINS: u8 = 201;
pub(super) const COPIES: u8 = 202;
pub(super) const CARRIED: u8 = 203;

/// A volume's mirror state: its source and its destinations.
pub(crate) fn mirror(volume: VolumeId) -> Bytes {
    Key::of(MIRRORS).u64(volume.0).done()
}

/// The named snapshots that a mirror has from its source.
pub(crate) fn carried(volume: VolumeId) -> Bytes {
    Key::of(CARRIED).u64(volume.0).done()
}

/// The mirror state of all volumes in the group.
pub(crate) fn mirrors() -> KeyRange {
    prefixed(&[MIRRORS])
}

/// Maps a local copy to the id of the original chunk on another site.
pub(crate) fn origin(space: SpaceId, copy: ChunkId) -> Bytes {
    Key::of(ORIGINS).u64(space.0).u64(copy.client.0).u64(copy.counter).done()
}

/// Maps the id of another site's chunk to its copy in this space.
pub(crate) fn copy(space: SpaceId, origin: ChunkId) -> Bytes {
    Key::of(COPIES).u64(space.0).u64(origin.client.0).u64(origin.counter).done()
}

/// A trusted peer site.
pub(crate) fn site_peer(site: SiteId) -> Bytes {
    Key::of(SITE).u8(200).u32(site.0).done()
}

/// The last name of a site that is no longer trusted.
pub(crate) fn site_former_name(site: SiteId) -> Bytes {
    Key::of(SITE).u8(203).u32(site.0).done()
}

/// The CA with which a plaintext cluster authenticates to its peer sites.
pub(crate) fn site_face() -> Bytes {
    Key::of(SITE).u8(201).done()
}
