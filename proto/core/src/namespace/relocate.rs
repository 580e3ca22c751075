//! Moves stored data to placement groups of another replication factor.
//!
//! The leader copies a chunk under a new id, and a step rewrites the extent records that reference the old one. The old
//! chunk is freed with its last reference, like overwritten data.
//!
//! Invariants: a record keeps its key and its birth epoch, and no inode changes, so snapshots, clones and sealed trees
//! read as before. The copy keeps the origin of the old chunk, so mirrors do not send it again.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::fail::Fail;
use super::inode::{Extent, ExtentBody};
use super::layers::Layers;
use super::outcome::Outcome;
use super::records::{self, damaged};
use super::{lease, session, step};
use crate::ids::{ChunkId, PgId, SpaceId, VolumeId};
use crate::machine::ReferencedChunk;
use crate::mirror::copies::{self, Copy};
use crate::record::{ChunkRef, Head};
use crate::refusal::Refusal;
use crate::view::{Changes, Overlay, View, ViewError};
use crate::{codec, keys};

/// The most extent records that one step rewrites.
pub const MAX_MOVES: usize = 256;
/// The most records that one scan reads, since it blocks the state machine.
const SCAN_RECORDS: usize = 2048;

/// Points one extent record at a copy of its chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Move {
    /// The key of the record.
    pub record: Bytes,
    /// The chunk that it references.
    pub from: ChunkId,
    /// The copy. It must be referenced already, or belong to an open session.
    pub to: ChunkId,
    /// The placement group of the copy.
    pub pg: PgId,
}

impl Move {
    /// The move of a record from the chunk `from` to `copy`.
    pub fn new(record: Bytes, from: ChunkId, copy: Copy) -> Move {
        Move { record, from, to: copy.chunk, pg: copy.pg }
    }
}

/// A page of a volume's extent records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scanned {
    /// The records that reference a misplaced chunk: at most [`MAX_MOVES`].
    pub misplaced: Vec<(Bytes, ReferencedChunk)>,
    /// The cursor of the next page; `None` after the last.
    pub next: Option<Bytes>,
}

/// Reads a volume's own extent records, current and old, from the cursor `from`, which is empty at first.
///
/// # Errors
/// The store failed.
pub fn scan(
    view: &dyn View,
    volume: VolumeId,
    from: &Bytes,
    is_misplaced: impl Fn(PgId) -> bool,
) -> Result<Scanned, ViewError> {
    let mut page = Scanned::default();
    let mut read = 0;
    for range in [keys::all_extents(volume), keys::past_extents(volume)] {
        if page.next.is_some() || *from >= range.end {
            continue;
        }
        records::scan(view, range.start.max(from.clone())..range.end, |key, value| {
            if read == SCAN_RECORDS || page.misplaced.len() == MAX_MOVES {
                page.next = Some(Bytes::copy_from_slice(key));
                return Ok(ControlFlow::Break(()));
            }

            read += 1;
            if let Some(ExtentBody::Chunk { chunk, pg, chunk_len, .. }) = records::extent(key, value)?.map(|e| e.body)
                && is_misplaced(pg)
            {
                page.misplaced.push((Bytes::copy_from_slice(key), ReferencedChunk { chunk, pg, len: chunk_len }));
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(page)
}

/// The newest referenced chunk with the contents of `chunk`. An earlier step may have copied it for other records.
///
/// # Errors
/// The store failed.
pub fn newest_copy(view: &dyn View, space: SpaceId, chunk: ChunkId) -> Result<Option<Copy>, ViewError> {
    copies::find(view, space, origin(view, space, chunk)?)
}

/// The spaces and placement groups of the chunks whose reference counts `changes` write.
pub fn referenced_pgs(changes: &Changes) -> impl Iterator<Item = (SpaceId, PgId)> {
    changes.range(keys::chunks()).filter_map(|(key, value)| {
        let (space, _) = keys::space_chunk(key).ok()?;
        let reference: ChunkRef = codec::decode(value.as_ref()?).ok()?;
        Some((space, reference.pg))
    })
}

/// Applies the moves. One whose record has changed, or whose copy can no longer be referenced, is skipped.
pub(crate) fn apply(out: &mut Overlay<'_>, volume: VolumeId, moves: &[Move]) -> Result<Outcome, Fail> {
    Refusal::check_size("the list of moves", moves.len() as u64, MAX_MOVES as u64)?;
    let head = records::head(out, volume)?;

    let tables = [keys::all_extents(volume), keys::past_extents(volume)];
    for one in moves.iter().filter(|one| tables.iter().any(|table| table.contains(&one.record))) {
        apply_one(out, volume, &head, one)?;
    }
    Ok(Outcome::Stepped { more: false })
}

fn apply_one(out: &mut Overlay<'_>, volume: VolumeId, head: &Head, one: &Move) -> Result<(), Fail> {
    let key = &one.record;
    let Some(value) = out.get(key)?.filter(|value| !codec::is_gone(value)) else { return Ok(()) };
    let (born, extent) = codec::decode_born::<Extent>(&value).map_err(|error| damaged(key, &error))?;
    let ExtentBody::Chunk { chunk, at, chunk_len, .. } = extent.body else { return Ok(()) };
    if chunk != one.from || chunk == one.to {
        return Ok(());
    }

    if keys::is_extent(key) {
        // Readers cache extents for as long as their lease lasts, which may be longer than the old chunk does.
        let (ino, _) = keys::ino_and_rest(key).map_err(|error| damaged(key, &error))?;
        if let Some(inode) = records::inode_if(&Layers::now(out, volume, head)?, volume, ino)? {
            lease::guard_readers(out, volume, &inode)?;
        }
    }

    let space = head.space;
    let count = match records::chunk_ref(out, space, one.to)? {
        Some(known) if (known.pg, known.len) == (one.pg, chunk_len) => known.count + 1,
        None if may_be_referenced(out, space, one.to)? => 1,
        _ => return Ok(()),
    };
    out.put(keys::chunk(space, one.to), codec::encode(&ChunkRef { count, pg: one.pg, len: chunk_len }));
    if count == 1 {
        let origin = origin(out, space, chunk)?;
        copies::remember(out, space, one.to, origin);
    }

    let body = ExtentBody::Chunk { chunk: one.to, pg: one.pg, at, chunk_len };
    out.put(key.clone(), codec::encode_born(born, &Extent { body, ..extent }));
    step::release(out, space, chunk)
}

/// Whether a chunk may get its first reference: garbage collection cannot have deleted it.
pub(crate) fn may_be_referenced(view: &dyn View, space: SpaceId, chunk: ChunkId) -> Result<bool, ViewError> {
    let is_open = session::reference_watermark(view, chunk.client, space)?.is_some_and(|from| chunk.counter >= from);
    Ok(is_open && view.get(&keys::freed(space, chunk))?.is_none())
}

pub(crate) fn origin(view: &dyn View, space: SpaceId, chunk: ChunkId) -> Result<ChunkId, ViewError> {
    Ok(records::get(view, &keys::origin(space, chunk))?.unwrap_or(chunk))
}
