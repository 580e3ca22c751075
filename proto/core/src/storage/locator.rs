//! Locators: records that say where a chunk is, other than on its placement group. A chunk server that lacks a chunk
//! follows its locator, so extents, chunk ids and clients are unaffected.
//!
//! Invariants:
//! - The order is: the copy is durable, the locator is committed, a grace period passes, the replicas are deleted.
//! - A chunk keeps its locator for as long as it is referenced or freed. Data comes back under a new chunk id
//!   ([`relocate`]), so a delayed deletion of the replicas is always harmless.
//! - Each copy has an id of the uploader's session, as a chunk has. An object without a locator therefore stays
//!   [`unneeded`] once that session can no longer reference it.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;

use super::{TierId, unneeded};
use crate::broken::Bug;
use crate::ids::{ChunkId, PgId, SpaceId, VolumeId};
use crate::limits::STEP_RECORDS;
use crate::machine::{ChunkState, chunk_state};
use crate::namespace::fail::Fail;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::namespace::{garbage, relocate, session};
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// Where a chunk's data is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Location {
    /// In a tier, with this [`digest`].
    Object { tier: TierId, copy: ChunkId, digest: u64 },
    /// At the source of this lazy mirror, which knows the chunk by its [origin](crate::mirror::copies).
    Source { volume: VolumeId },
}

impl Location {
    /// The chunks of one pool share a budget in a chunk server's cache.
    pub fn pool(&self) -> u64 {
        match self {
            Location::Object { tier, .. } => tier.0,
            Location::Source { volume } => volume.0,
        }
    }

    /// The tier, if it is in one.
    pub fn tier(&self) -> Option<TierId> {
        match self {
            Location::Object { tier, .. } => Some(*tier),
            Location::Source { .. } => None,
        }
    }
}

/// The record of a chunk that is stored outside the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Locator {
    /// Where it is.
    pub location: Location,
    /// When the record was committed.
    pub since: Timestamp,
    /// Whether some member of its placement group may still have a replica.
    pub has_replicas: bool,
}

impl Locator {
    /// Whether the replicas' grace period is over. One that began by a wrong clock ends with its correction.
    pub fn is_due(&self, now: Timestamp, grace: Duration) -> bool {
        !self.has_replicas || self.since.after(grace) <= now || self.since.is_ahead_of(now)
    }
}

/// The locator of a chunk that may be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Located {
    /// The locator.
    pub locator: Locator,
    /// The chunk's length in bytes.
    pub len: u32,
    /// Whether it has lost its last reference.
    pub is_freed: bool,
}

/// A locator, with the state of its chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listed {
    /// The chunk.
    pub chunk: ChunkId,
    /// Its locator.
    pub locator: Locator,
    /// Its state.
    pub state: ChunkState,
}

impl Listed {
    pub(super) fn read(view: &dyn View, key: &[u8], value: &[u8]) -> Result<Listed, ViewError> {
        let (space, chunk) = keys::space_chunk(key).map_err(|error| damaged(key, &error))?;
        let locator = codec::decode(value).map_err(|error| damaged(key, &error))?;
        Ok(Listed { chunk, locator, state: chunk_state(view, space, chunk)? })
    }

    /// The placement group and the length of a referenced chunk.
    pub fn referenced(&self) -> Option<(PgId, u32)> {
        match self.state {
            ChunkState::Named { pg, len, .. } => Some((pg, len)),
            _ => None,
        }
    }

    /// Whether garbage collection has finished with the chunk, so that its copy may be deleted.
    pub fn is_collected(&self) -> bool {
        is_collected(self.state)
    }
}

fn is_collected(state: ChunkState) -> bool {
    !matches!(state, ChunkState::Named { .. } | ChunkState::Freed { .. })
}

/// A change of at most [`STEP_RECORDS`] locators or [`unneeded`] objects. One that does not qualify is skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LocatorStep {
    /// Gives referenced chunks their locators.
    Add { chunks: Vec<(ChunkId, Location)> },
    /// Records that all members have deleted their replicas.
    ReplicasDeleted { chunks: Vec<ChunkId> },
    /// Removes the locators of collected chunks. Their objects become unneeded; below feature level 11, they must have
    /// been deleted.
    Remove { chunks: Vec<ChunkId> },
    /// Enters uploads as unneeded before they begin. Each is a chunk and its copy id.
    Announce { tier: TierId, uploads: Vec<(ChunkId, ChunkId)> },
    /// Begins the wait of unneeded objects that no locator can name any more.
    Stamp { copies: Vec<ChunkId> },
    /// Removes the records of unneeded objects that have been deleted, or whose upload never began.
    Forget { copies: Vec<ChunkId> },
}

/// Verifies a chunk that comes back from a tier.
pub fn digest(data: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(data)
}

/// A chunk's locator.
///
/// # Errors
/// The store failed.
pub fn get(view: &dyn View, space: SpaceId, chunk: ChunkId) -> Result<Option<Locator>, ViewError> {
    records::get(view, &keys::locator(space, chunk))
}

/// The locator of a chunk that is referenced or freed.
///
/// # Errors
/// The store failed.
pub fn locate(view: &dyn View, space: SpaceId, chunk: ChunkId) -> Result<Option<Located>, ViewError> {
    let Some(locator) = get(view, space, chunk)? else { return Ok(None) };

    Ok(match chunk_state(view, space, chunk)? {
        ChunkState::Named { len, .. } => Some(Located { locator, len, is_freed: false }),
        ChunkState::Freed { len, .. } => Some(Located { locator, len, is_freed: true }),
        _ => None,
    })
}

/// Up to `limit` locators of a space after `after`, in key order.
///
/// # Errors
/// The store failed.
pub fn list(view: &dyn View, space: SpaceId, after: Option<ChunkId>, limit: usize) -> Result<Vec<Listed>, ViewError> {
    let all = keys::locators_of(space);
    let from = after.map_or(all.start, |after| Bytes::from([&keys::locator(space, after)[..], &[0]].concat()));

    let mut found = Vec::new();
    records::scan(view, from..all.end, |key, value| {
        if found.len() == limit {
            return Ok(ControlFlow::Break(()));
        }

        found.push(Listed::read(view, key, value)?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// The locator of one chunk, as [`list`] gives it.
///
/// # Errors
/// The store failed.
pub fn listed(view: &dyn View, space: SpaceId, chunk: ChunkId) -> Result<Option<Listed>, ViewError> {
    let with_state = |locator| Ok(Listed { chunk, locator, state: chunk_state(view, space, chunk)? });
    get(view, space, chunk)?.map(with_state).transpose()
}

/// The spaces that have locators.
///
/// # Errors
/// The store failed.
pub fn spaces(view: &dyn View) -> Result<Vec<SpaceId>, ViewError> {
    let mut range = keys::locators();
    let mut found = Vec::new();
    loop {
        let mut next = None;
        records::scan(view, range.clone(), |key, _| {
            next = Some(keys::space_chunk(key).map_err(|error| damaged(key, &error))?.0);
            Ok(ControlFlow::Break(()))
        })?;

        let Some(space) = next else { return Ok(found) };
        found.push(space);
        range.start = keys::locators_of(space).end;
    }
}

/// Whether the object of a copy has no locator, and can never get one.
///
/// # Errors
/// The store failed.
pub fn is_orphan(view: &dyn View, space: SpaceId, chunk: ChunkId, copy: ChunkId) -> Result<bool, ViewError> {
    if get(view, space, chunk)?.is_some_and(|locator| names(&locator, copy)) {
        return Ok(false);
    }

    let is_ended = session::reference_watermark(view, copy.client, space)?.is_some_and(|from| copy.counter < from);
    Ok(is_ended || garbage::is_gone(view, space)? || Bug::ObjectSweptEarly.is_on())
}

/// Whether a locator leads to this copy.
pub fn names(locator: &Locator, wanted: ChunkId) -> bool {
    matches!(locator.location, Location::Object { copy, .. } if copy == wanted)
}

pub(crate) fn apply(
    out: &mut Overlay<'_>,
    now: Timestamp,
    space: SpaceId,
    step: &LocatorStep,
) -> Result<Outcome, Fail> {
    let count = match step {
        LocatorStep::Add { chunks } => chunks.len(),
        LocatorStep::ReplicasDeleted { chunks } | LocatorStep::Remove { chunks } => chunks.len(),
        LocatorStep::Announce { uploads, .. } => uploads.len(),
        LocatorStep::Stamp { copies } | LocatorStep::Forget { copies } => copies.len(),
    };
    Refusal::check_size("the list of chunks", count as u64, STEP_RECORDS as u64)?;

    match step {
        LocatorStep::Add { chunks } => {
            for (chunk, location) in chunks {
                if may_add(out, space, *chunk, location)? {
                    put(out, space, *chunk, Locator { location: *location, since: now, has_replicas: true });
                    unneeded::claim(out, space, *location)?;
                }
            }
        }
        LocatorStep::ReplicasDeleted { chunks } => {
            for chunk in chunks {
                if let Some(locator) = get(out, space, *chunk)? {
                    put(out, space, *chunk, Locator { has_replicas: false, ..locator });
                }
            }
        }
        LocatorStep::Remove { chunks } => {
            for chunk in chunks {
                if is_collected(chunk_state(out, space, *chunk)?) {
                    remove(out, space, *chunk)?;
                }
            }
        }
        LocatorStep::Announce { tier, uploads } => {
            for (chunk, copy) in uploads {
                unneeded::announce(out, space, *tier, *chunk, *copy)?;
            }
        }
        LocatorStep::Stamp { copies } => {
            for copy in copies {
                unneeded::stamp(out, now, space, *copy)?;
            }
        }
        LocatorStep::Forget { copies } => {
            for copy in copies {
                out.remove(keys::unneeded(space, *copy));
            }
        }
    }
    Ok(Outcome::Stepped { more: false })
}

fn may_add(view: &dyn View, space: SpaceId, chunk: ChunkId, location: &Location) -> Result<bool, ViewError> {
    if records::chunk_ref(view, space, chunk)?.is_none() || get(view, space, chunk)?.is_some() {
        return Ok(false);
    }

    match location {
        Location::Object { copy, .. } => relocate::may_be_referenced(view, space, *copy),
        Location::Source { volume } => {
            Ok(crate::mirror::lazy::is_lazy(view, *volume)? && view.get(&keys::origin(space, chunk))?.is_some())
        }
    }
}

pub(crate) fn put(out: &mut Overlay<'_>, space: SpaceId, chunk: ChunkId, locator: Locator) {
    out.put(keys::locator(space, chunk), codec::encode(&locator));
}

/// Removes a chunk's locator, and leaves its object to be deleted.
pub(crate) fn remove(out: &mut Overlay<'_>, space: SpaceId, chunk: ChunkId) -> Result<(), ViewError> {
    unneeded::release(out, space, chunk)?;
    out.remove(keys::locator(space, chunk));
    Ok(())
}
