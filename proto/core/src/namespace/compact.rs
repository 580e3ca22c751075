//! Compaction: moves the inline data of small writes out of extent records and into chunks, in steps.
//!
//! The group's leader reads a batch of a file's inline data ([`gather`]) and stores it as one chunk. Once the chunk is
//! durable, it proposes a [`Step::Compact`](super::step::Step::Compact) with a checksum of each range. Applying the
//! step replaces a range only if the records still hold exactly those bytes; a range that was overwritten, truncated or
//! punched in the meantime is skipped. The file's contents, attributes and version therefore do not change, and cached
//! extent maps stay valid.

use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use xxhash_rust::xxh3::Xxh3;

use crate::codec;
use crate::ids::{ChunkId, Ino, PgId, VolumeId};
use crate::keys;
use crate::limits::{COMPACT_FROM, MAX_CHUNK, STEP_RECORDS};
use crate::machine;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Extent, ExtentBody, Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::map::{self, Progress};
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;
use crate::span::Span;
use crate::view::{View, ViewError};

/// The maximum number of extents that one [`gather`] scans.
const MAX_SCANNED_EXTENTS: usize = 4 * STEP_RECORDS;

/// A contiguous range of a file that is stored inline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// First byte in the file.
    pub offset: u64,
    /// Number of bytes.
    pub len: u32,
    /// The XXH3 checksum of the bytes. Detects concurrent changes. It need not be collision-resistant: a malicious
    /// writer could only damage a file that it can write anyway.
    pub sum: u64,
}

impl Piece {
    fn span(&self) -> Span {
        Span { start: self.offset, end: self.offset + u64::from(self.len) }
    }
}

/// Inline data of a file that fits into one chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gathered {
    /// Sorted and disjoint.
    pub pieces: Vec<Piece>,
    /// The bytes of all pieces, concatenated: the contents of the chunk.
    pub bytes: Bytes,
    /// The number of extent records covered.
    pub extents: usize,
    /// The offset to resume at, if the scan stopped before the end of the file.
    pub more_from: Option<u64>,
}

/// Up to `limit` files that are queued for compaction, starting after `after`.
///
/// # Errors
/// The store failed.
pub fn waiting(
    view: &dyn View,
    after: Option<(VolumeId, Ino)>,
    limit: usize,
) -> Result<Vec<(VolumeId, Ino)>, ViewError> {
    let mut range = keys::all_small();
    if let Some((volume, ino)) = after {
        range.start = [&keys::small(volume, ino)[..], &[0]].concat().into();
    }
    let mut found = Vec::new();
    records::scan(view, range, |key, _| {
        if found.len() >= limit {
            return Ok(ControlFlow::Break(()));
        }
        let (volume, ino) = keys::two_ids(key).map_err(|err| damaged(key, &err))?;
        found.push((VolumeId(volume), Ino(ino)));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Collects a file's inline data from `offset` on, up to the limits of one step and one chunk. `None` if the inode is
/// missing or not a regular file.
///
/// # Errors
/// The store failed.
pub fn gather(view: &dyn View, volume: VolumeId, ino: Ino, offset: u64) -> Result<Option<Gathered>, ViewError> {
    let view = &Layers::of(view, volume)?;
    let Some(inode) = file(view, volume, ino)? else { return Ok(None) };
    let until = end_of(&inode);
    let mut all = BytesMut::new();
    let mut sums: Vec<(Piece, Xxh3)> = Vec::new();
    let mut scanned = 0;
    let mut extents = 0;
    let mut more_from = None;
    records::extents(view, volume, ino, inode.generation, offset, |extent| {
        if extent.offset >= until {
            return ControlFlow::Break(());
        }
        scanned += 1;
        let ExtentBody::Inline(bytes) = &extent.body else {
            if scanned >= MAX_SCANNED_EXTENTS {
                more_from = Some(extent.span().end);
                return ControlFlow::Break(());
            }
            return ControlFlow::Continue(());
        };
        if extents == STEP_RECORDS || scanned > MAX_SCANNED_EXTENTS || all.len() + bytes.len() > MAX_CHUNK as usize {
            more_from = Some(extent.offset);
            return ControlFlow::Break(());
        }
        extents += 1;
        all.extend_from_slice(bytes);
        match sums.last_mut() {
            Some((piece, sum)) if piece.span().end == extent.offset => {
                piece.len += extent.len;
                sum.update(bytes);
            }
            _ => {
                let mut sum = Xxh3::new();
                sum.update(bytes);
                sums.push((Piece { offset: extent.offset, len: extent.len, sum: 0 }, sum));
            }
        }
        ControlFlow::Continue(())
    })?;
    let pieces = sums.into_iter().map(|(piece, sum)| Piece { sum: sum.digest(), ..piece }).collect();
    Ok(Some(Gathered { pieces, bytes: all.freeze(), extents, more_from }))
}

/// Replaces the pieces that are unchanged since [`gather`] with references to `chunk`. With no pieces, it only dequeues
/// the file if that no longer needs compaction.
pub(crate) fn swap(tx: &mut Tx<'_>, ino: Ino, chunk: ChunkId, pg: PgId, pieces: &[Piece]) -> Result<Outcome, Fail> {
    let Some(mut inode) = file(&tx.out, tx.volume, ino)? else {
        tx.out.remove(keys::small(tx.volume, ino));
        return Ok(Outcome::Stepped { more: false });
    };
    let chunk_len = total_len(pieces)?;
    if !pieces.is_empty() {
        machine::session(&tx.out, chunk.client, tx.head.space)??;
        // Only the uploader may make the first reference to a chunk.
        tx.client = Some(chunk.client);
    }
    let mut at = 0;
    let mut swapped = false;
    for piece in pieces {
        let body = ExtentBody::Chunk { chunk, pg, at, chunk_len };
        at += piece.len;
        if !is_unchanged(tx, ino, &inode, piece)? {
            continue;
        }
        let extent = Extent { offset: piece.offset, len: piece.len, body };
        extent.check()?;
        let progress = map::insert(tx, ino, &mut inode, &extent)?;
        swapped = true;
        if progress != Progress::Done {
            // The command is full; the rest is gathered again.
            break;
        }
    }
    let more = inode.small >= COMPACT_FROM;
    if !more {
        tx.out.remove(keys::small(tx.volume, ino));
    }
    if swapped {
        tx.put_inode(ino, &inode);
    }
    Ok(Outcome::Stepped { more })
}

/// Called when a file gains an inline extent. Queues the file for compaction once it has enough of them.
pub(crate) fn enqueue_if_needed(tx: &mut Tx<'_>, ino: Ino, inode: &Inode) -> Result<(), Fail> {
    if inode.small >= COMPACT_FROM && records::get::<bool>(&tx.out, &keys::small(tx.volume, ino))?.is_none() {
        tx.out.put(keys::small(tx.volume, ino), codec::encode(&true));
    }
    Ok(())
}

fn file(view: &dyn View, volume: VolumeId, ino: Ino) -> Result<Option<Inode>, ViewError> {
    Ok(records::inode_if(view, volume, ino)?.filter(|inode| inode.kind == Kind::File))
}

/// The pending truncation point, if any. Extents from there on are dead.
fn end_of(inode: &Inode) -> u64 {
    inode.cut_at.unwrap_or(u64::MAX)
}

/// Validates the pieces and returns their total length.
fn total_len(pieces: &[Piece]) -> Result<u32, Fail> {
    let invalid = |why: &str| Err(Refusal::Invalid { why: why.to_owned() }.into());
    if pieces.len() > STEP_RECORDS {
        return invalid("too many ranges for one compaction step");
    }
    let mut len = 0u32;
    for piece in pieces {
        match len.checked_add(piece.len).filter(|len| *len <= MAX_CHUNK && piece.len > 0) {
            Some(more) if piece.offset.checked_add(u64::from(piece.len)).is_some() => len = more,
            _ => return invalid("the ranges do not form a valid chunk"),
        }
    }
    Ok(len)
}

/// Whether inline extents still cover all of `piece` and match its checksum.
fn is_unchanged(tx: &Tx<'_>, ino: Ino, inode: &Inode, piece: &Piece) -> Result<bool, ViewError> {
    let span = piece.span();
    if span.end > end_of(inode) {
        return Ok(false);
    }
    let mut at = span.start;
    let mut sum = Xxh3::new();
    records::extents(&tx.out, tx.volume, ino, inode.generation, span.start, |extent| {
        let Some(part) = extent.span().overlap(span).filter(|part| part.start == at) else {
            return ControlFlow::Break(());
        };
        let ExtentBody::Inline(bytes) = extent.slice(part).body else { return ControlFlow::Break(()) };
        sum.update(&bytes);
        at = part.end;
        ControlFlow::Continue(())
    })?;
    Ok(at == span.end && sum.digest() == piece.sum)
}
