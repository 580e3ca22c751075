//! Keys of locators and tiers.

use bytes::Bytes;

use super::{Key, SITE, prefixed};
use crate::ids::{ChunkId, SpaceId};
use crate::storage::TierId;

pub(super) const LOCATORS: u8 = 0x29;

/// Where a chunk is, other than on its placement group.
pub(crate) fn locator(space: SpaceId, chunk: ChunkId) -> Bytes {
    Key::of(LOCATORS).u64(space.0).u64(chunk.client.0).u64(chunk.counter).done()
}

/// The locators of all spaces.
pub(crate) fn locators() -> (Bytes, Bytes) {
    prefixed(&[LOCATORS])
}

/// The locators of a space.
pub(crate) fn locators_of(space: SpaceId) -> (Bytes, Bytes) {
    prefixed(&Key::of(LOCATORS).u64(space.0).done())
}

/// A tier.
pub(crate) fn site_tier(tier: TierId) -> Bytes {
    Key::of(SITE).u8(210).u64(tier.0).done()
}

/// The rule that moves a space's cold chunks to a tier.
pub(crate) fn site_tier_rule(space: SpaceId) -> Bytes {
    Key::of(SITE).u8(211).u64(space.0).done()
}
