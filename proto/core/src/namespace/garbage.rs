//! Garbage collection: finds the chunks that are unreferenced and can never be referenced again.
//!
//! A chunk without a reference count can be referenced only by its uploader, and only while all of these hold
//! (`map.rs`): the uploader's session is open, the chunk is not on the freed list, and its counter is not below the
//! client's low watermark for first references. Each condition fails permanently: sessions do not reopen, watermarks
//! only rise, and a chunk leaves the freed list only once its session has ended or the watermark has passed it
//! (`step/reclaim.rs`). The results here therefore stay true forever, even if read from a stale replica. An *unknown*
//! session or space (such as one of another group) proves nothing, so its chunks are kept.
//!
//! A chunk from an [image](crate::image) has no session here. It can be referenced only until the import ends.
//!
//! A space stays known after all its volumes are deleted, and never gets another volume. None of its chunks can be
//! referenced again, whatever the state of its sessions.

use std::ops::ControlFlow;

use crate::codec;
use crate::ids::{ChunkId, ClientId, PgId, SpaceId};
use crate::image::intake::Imported;
use crate::keys;
use crate::machine::{ChunkState, chunk_state};
use crate::namespace::records::{self, damaged};
use crate::namespace::session;
use crate::record::{ChunkRef, Head};
use crate::view::{View, ViewError};

/// A chunk that lost its last reference. Its replicas may be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Freed {
    /// The chunk's space.
    pub space: SpaceId,
    /// The chunk's id.
    pub chunk: ChunkId,
    /// The placement group that stores it.
    pub pg: PgId,
    /// Whether this record may be removed too, because the chunk cannot be referenced even without it: the uploader's
    /// session has ended, its watermark has passed the chunk, or the space is deleted.
    pub ended: bool,
}

/// Up to `limit` freed chunks of all spaces, starting after `after`.
///
/// # Errors
/// The store failed.
pub fn freed(view: &dyn View, after: Option<(SpaceId, ChunkId)>, limit: usize) -> Result<Vec<Freed>, ViewError> {
    let mut range = keys::all_freed();
    if let Some((space, chunk)) = after {
        range.start = [&keys::freed(space, chunk)[..], &[0]].concat().into();
    }
    let mut found: Vec<Freed> = Vec::new();
    let imported = Imported::read(view)?;
    let mut known: Option<((SpaceId, ClientId), u64)> = None;
    records::scan(view, range, |key, value| {
        if found.len() >= limit {
            return Ok(ControlFlow::Break(()));
        }
        let (space, chunk) = keys::space_chunk(key).map_err(|err| damaged(key, &err))?;
        let ChunkRef { pg, .. } = codec::decode(value).map_err(|err| damaged(key, &err))?;
        let from = match known {
            Some((of, from)) if of == (space, chunk.client) => from,
            _ if imported.includes(chunk.client) || is_gone(view, space)? => u64::MAX,
            _ => session::reference_watermark(view, chunk.client, space)?.unwrap_or(0),
        };
        known = Some(((space, chunk.client), from));
        let ended = chunk.counter < from;
        found.push(Freed { space, chunk, pg, ended });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// The subset of `chunks` whose replicas may be deleted: freed chunks, and unreferenced chunks whose uploader's session
/// is known to have ended or whose space is deleted.
///
/// # Errors
/// The store failed.
pub fn garbage(view: &dyn View, space: SpaceId, chunks: &[ChunkId]) -> Result<Vec<ChunkId>, ViewError> {
    let gone = is_gone(view, space)?;
    let imported = Imported::read(view)?;
    let is_here = view.get(&keys::space(space))?.is_some();

    let mut found = Vec::new();
    for chunk in chunks {
        match chunk_state(view, space, *chunk)? {
            ChunkState::Unknown if imported.includes(chunk.client) => {
                found.extend((is_here && !imported.may_arrive).then_some(*chunk));
            }
            // A former source may get its own chunks back from its successor.
            ChunkState::Abandoned | ChunkState::Open | ChunkState::Unknown if imported.may_arrive => {}
            ChunkState::Freed { .. } | ChunkState::Abandoned => found.push(*chunk),
            ChunkState::Open | ChunkState::Unknown if gone => found.push(*chunk),
            ChunkState::Named { .. } | ChunkState::Open | ChunkState::Unknown => {}
        }
    }
    Ok(found)
}

/// Whether the space existed in this group and all its volumes are completely deleted, including their chunk
/// references. This is permanent: a deleted volume is never recreated, and a new volume gets a new space.
pub(crate) fn is_gone(view: &dyn View, space: SpaceId) -> Result<bool, ViewError> {
    if records::get::<bool>(view, &keys::space(space))?.is_none() {
        return Ok(false);
    }
    let mut used = false;
    let mut see = |head: Option<Head>| {
        used |= head.is_some_and(|head| head.space == space);
        if used { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    records::scan(view, keys::heads(), |key, value| {
        Ok(see(Some(codec::decode(value).map_err(|err| damaged(key, &err))?)))
    })?;
    records::scan(view, keys::all_dropped(), |key, value| {
        Ok(see(codec::decode(value).map_err(|err| damaged(key, &err))?))
    })?;
    Ok(!used)
}
