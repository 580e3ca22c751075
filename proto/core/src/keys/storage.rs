//! Keys of locators, tiers, lazy mirrors and subscriptions.

use bytes::Bytes;

use super::{GROUP, Key, KeyRange, SITE, prefixed};
use crate::ids::{ChunkId, SiteId, SpaceId, VolumeId};
use crate::storage::TierId;

pub(super) const LOCATORS: u8 = 0x29;
pub(super) const LAZY: u8 = 0x2a;
pub(super) const UNNEEDED: u8 = 0x2b;

/// What a space is known to have lost, of its objects or of its replicas.
pub(crate) fn loss(space: SpaceId, is_in_tier: bool) -> Bytes {
    Key::of(GROUP).u8(6).u64(space.0).u8(is_in_tier.into()).done()
}

/// Each [`loss`] of a group.
pub(crate) fn losses() -> KeyRange {
    prefixed(&[GROUP, 6])
}

/// Where a chunk is, other than on its placement group.
pub(crate) fn locator(space: SpaceId, chunk: ChunkId) -> Bytes {
    Key::of(LOCATORS).u64(space.0).u64(chunk.client.0).u64(chunk.counter).done()
}

/// The locators of all spaces.
pub(crate) fn locators() -> KeyRange {
    prefixed(&[LOCATORS])
}

/// The locators of a space.
pub(crate) fn locators_of(space: SpaceId) -> KeyRange {
    prefixed(&Key::of(LOCATORS).u64(space.0).done())
}

/// An object that no locator names, by its copy id.
pub(crate) fn unneeded(space: SpaceId, copy: ChunkId) -> Bytes {
    Key::of(UNNEEDED).u64(space.0).u64(copy.client.0).u64(copy.counter).done()
}

/// The [`unneeded`] objects of all spaces.
pub(crate) fn all_unneeded() -> KeyRange {
    prefixed(&[UNNEEDED])
}

/// A tier.
pub(crate) fn site_tier(tier: TierId) -> Bytes {
    Key::of(SITE).u8(210).u64(tier.0).done()
}

/// The rule that moves a space's cold chunks to a tier.
pub(crate) fn site_tier_rule(space: SpaceId) -> Bytes {
    Key::of(SITE).u8(211).u64(space.0).done()
}

/// Marks a volume as a lazy mirror, in its group.
pub(crate) fn lazy(volume: VolumeId) -> Bytes {
    Key::of(LAZY).u64(volume.0).u8(1).done()
}

/// What a lazy mirror of a volume has reported. The reports follow the mark, and are deleted with it.
pub(crate) fn report(volume: VolumeId, token: u64) -> Bytes {
    Key::of(LAZY).u64(volume.0).u8(2).u64(token).done()
}

/// The settings of a lazy mirror.
pub(crate) fn site_lazy(volume: VolumeId) -> Bytes {
    Key::of(SITE).u8(212).u64(volume.0).done()
}

/// The subscription to a site.
pub(crate) fn site_subscription(site: SiteId) -> Bytes {
    Key::of(SITE).u8(213).u32(site.0).done()
}

/// The name of the directory in which sites appear.
pub(crate) fn site_directory_name() -> Bytes {
    Key::of(SITE).u8(214).done()
}

/// A token with which a site may enrol.
pub(crate) fn site_invitation(id: u64) -> Bytes {
    Key::of(SITE).u8(215).u64(id).done()
}

/// Whether a policy needs a search for derived data.
pub(crate) fn site_uncovered(policy: &str) -> Bytes {
    Key::of(SITE).u8(177).name(policy.as_bytes()).done()
}

/// How many of the latest requests for such a search are deferred.
pub(crate) fn site_deferred_searches(policy: &str) -> Bytes {
    Key::of(SITE).u8(177).name(policy.as_bytes()).u8(1).done()
}

/// The count of results that the index of dependents lacks.
pub(crate) fn site_unindexed_results() -> Bytes {
    Key::of(SITE).u8(183).done()
}

/// The reserved gids that nodes enforce.
pub(crate) fn site_reserved_gids() -> Bytes {
    Key::of(SITE).u8(181).done()
}

/// The group that a gid is reserved for.
pub(crate) fn site_group_gid(gid: u32) -> Bytes {
    Key::of(SITE).u8(180).u32(gid).done()
}

/// The inodes whose moves under a policy have caused one of its requests for a search.
pub(crate) fn site_arrivals(policy: &str, event: u64) -> Bytes {
    Key::of(SITE).u8(177).name(policy.as_bytes()).u8(3).u64(event).done()
}

/// The results that the last searches have left open.
pub(crate) fn site_doubts(policy: &str) -> Bytes {
    Key::of(SITE).u8(177).name(policy.as_bytes()).u8(2).done()
}

/// The site from which a policy was taken.
pub(crate) fn site_taken_policy(name: &str) -> Bytes {
    Key::of(SITE).u8(216).name(name.as_bytes()).done()
}

/// The settings of a subscribed mirror with kept paths, which outlive it.
pub(crate) fn site_kept(site: SiteId, source: &str) -> Bytes {
    Key::of(SITE).u8(217).u32(site.0).name(source.as_bytes()).done()
}

/// The volumes that were last removed from the cluster map.
pub(crate) fn site_removed() -> Bytes {
    Key::of(SITE).u8(218).done()
}
