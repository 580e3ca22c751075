//! Volumes that are reserved for a mirror.
//!
//! The system group creates a volume, and its own group then makes it a mirror. In between, another site must not take
//! it for an empty source. The intent travels in the creation's token, which every feature level stores.

use crate::ids::Epoch;
use crate::keys;
use crate::namespace::records;
use crate::record::Head;
use crate::site::Volume;
use crate::view::{View, ViewError};

/// The high half of such a token.
const MARK: u64 = u32::from_be_bytes(*b"mirr") as u64;

/// The idempotency token with which to create a volume for a mirror.
pub fn token(random: u64) -> u64 {
    (MARK << 32) | (random >> 32)
}

/// Whether a volume was created for a mirror, and has neither become one nor been put to another use.
///
/// # Errors
/// The store failed.
pub fn is_reserved(view: &dyn View, volume: &Volume) -> Result<bool, ViewError> {
    if volume.token >> 32 != MARK {
        return Ok(false);
    }

    // Becoming a mirror takes a snapshot, which ends the first epoch.
    let head: Option<Head> = records::get(view, &keys::head(volume.id))?;
    Ok(head.is_none_or(|head| head.epoch == Epoch(1) && head.inodes == 1))
}
