//! The table of *unneeded objects*: those that a group has put into a tier, or is about to, and that no locator names.
//!
//! From [`FeatureLevel::HANDOVER`] on, only these are ever deleted. An object that merely appears in a listing may
//! belong to a later state of the cluster, of which this one is a copy.
//!
//! Invariants:
//! - An upload is entered before it begins, and leaves the table in the log entry that commits its locator.
//! - Removing a locator enters its object.
//! - A record is *stamped* only once no locator can name its object. That is permanent, so a stale read is harmless.
//! - An object is deleted only when a wait has passed since its stamp.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;

use super::TierId;
use super::locator::{self, Location};
use crate::broken::Bug;
use crate::ids::{ChunkId, SpaceId};
use crate::level::FeatureLevel;
use crate::machine::has_level;
use crate::namespace::records::{self, damaged};
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The record of an object that no locator names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unneeded {
    /// Its tier.
    pub tier: TierId,
    /// The chunk that it is a copy of.
    pub chunk: ChunkId,
    /// Whether it is an upload that has no locator yet. It may then be missing, or arrive late.
    pub is_upload: bool,
    /// Its stamp.
    pub since: Option<Timestamp>,
}

impl Unneeded {
    /// Whether the object may be deleted. The `settled` time may lag by a day, so a wait of zero does not consult it.
    pub fn is_due(&self, settled: Timestamp, wait: Duration) -> bool {
        self.since.is_some_and(|since| wait.is_zero() || since.after(wait) <= settled) || Bug::ObjectSweptEarly.is_on()
    }
}

/// A record of the table, with its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Row {
    /// The object's space.
    pub space: SpaceId,
    /// Its copy id.
    pub copy: ChunkId,
    /// Its record.
    pub object: Unneeded,
}

impl Row {
    /// Whether its wait can begin, or must begin again because a wrong clock has stamped it.
    ///
    /// # Errors
    /// The store failed.
    pub fn needs_stamp(&self, view: &dyn View, now: Timestamp) -> Result<bool, ViewError> {
        match self.object.since {
            Some(since) => Ok(since.is_ahead_of(now)),
            None if self.object.is_upload => locator::is_orphan(view, self.space, self.object.chunk, self.copy),
            None => Ok(true),
        }
    }
}

/// Up to `limit` rows of all spaces after `after`, in key order.
///
/// # Errors
/// The store failed.
pub fn list(view: &dyn View, after: Option<(SpaceId, ChunkId)>, limit: usize) -> Result<Vec<Row>, ViewError> {
    let mut range = keys::all_unneeded();
    if let Some((space, copy)) = after {
        range.start = Bytes::from([&keys::unneeded(space, copy)[..], &[0]].concat());
    }

    let mut found = Vec::new();
    records::scan(view, range, |key, value| {
        if found.len() == limit {
            return Ok(ControlFlow::Break(()));
        }

        let (space, copy) = keys::space_chunk(key).map_err(|error| damaged(key, &error))?;
        let object = codec::decode(value).map_err(|error| damaged(key, &error))?;
        found.push(Row { space, copy, object });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Enters an upload that is about to begin.
pub(super) fn announce(
    out: &mut Overlay<'_>,
    space: SpaceId,
    tier: TierId,
    chunk: ChunkId,
    copy: ChunkId,
) -> Result<(), ViewError> {
    if !locator::get(out, space, chunk)?.is_some_and(|known| locator::names(&known, copy)) {
        put(out, space, copy, Unneeded { tier, chunk, is_upload: true, since: None });
    }
    Ok(())
}

/// Takes out the object that a new locator names.
pub(super) fn claim(out: &mut Overlay<'_>, space: SpaceId, location: Location) -> Result<(), ViewError> {
    if let Location::Object { copy, .. } = location
        && has_level(out, FeatureLevel::HANDOVER)?
    {
        out.remove(keys::unneeded(space, copy));
    }
    Ok(())
}

/// Enters the object of a locator that is about to be removed.
pub(super) fn release(out: &mut Overlay<'_>, space: SpaceId, chunk: ChunkId) -> Result<(), ViewError> {
    if let Some(Location::Object { tier, copy, .. }) = locator::get(out, space, chunk)?.map(|known| known.location)
        && has_level(out, FeatureLevel::HANDOVER)?
    {
        put(out, space, copy, Unneeded { tier, chunk, is_upload: false, since: None });
    }
    Ok(())
}

/// Stamps a record, if it [needs](Row::needs_stamp) that.
pub(super) fn stamp(out: &mut Overlay<'_>, now: Timestamp, space: SpaceId, copy: ChunkId) -> Result<(), ViewError> {
    let Some(object) = records::get::<Unneeded>(out, &keys::unneeded(space, copy))? else { return Ok(()) };

    let row = Row { space, copy, object };
    if row.needs_stamp(out, now)? {
        put(out, space, copy, Unneeded { since: Some(now), ..object });
    }
    Ok(())
}

fn put(out: &mut Overlay<'_>, space: SpaceId, copy: ChunkId, object: Unneeded) {
    out.put(keys::unneeded(space, copy), codec::encode(&object));
}
