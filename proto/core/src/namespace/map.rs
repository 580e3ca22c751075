//! A file's extent map: non-overlapping extents, and the reference counts of their chunks.
//!
//! All writes to the current generation of a map go through [`replace`]. It removes the parts of extents within a span,
//! keeps the parts on either side, and maintains one chunk reference per extent record.
//!
//! A span may cover more extents than one command may change. [`replace`] then processes a prefix and reports its
//! progress. The operation ends with [`Fail::Unfinished`], the leader retries it, and the retry recognises and skips
//! the part already written. In between, a reader sees new data followed by old data, as it may during any long write
//! that has not returned.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use crate::broken::{self, Variant};
use crate::codec;
use crate::ids::{ChunkId, Ino, PgId};
use crate::keys;
use crate::limits::{MAX_CHUNK, MAX_EXTENT, MAX_FILE, MAX_INLINE};
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Extent, ExtentBody, Inode};
use crate::namespace::tx::Tx;
use crate::namespace::{compact, records, session};
use crate::record::ChunkRef;
use crate::refusal::Refusal;
use crate::span::Span;

/// The most records changed by removing one extent: the extent, its chunk's reference count, and the freed list.
const CHANGES_PER_REMOVAL: usize = 3;
/// The additional records changed by inserting one extent: the extent, its chunk's reference count, the two remainders
/// beside it, and the compaction queue.
const CHANGES_PER_INSERT: usize = 5;

/// How much of a change to the map was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// All of it.
    Done,
    /// Up to this offset; the command has no capacity for more.
    UpTo(u64),
}

impl Extent {
    /// The bytes of the file that it covers.
    pub fn span(&self) -> Span {
        Span { start: self.offset, end: self.offset + u64::from(self.len) }
    }

    /// The part of it within `span`, which it must overlap.
    pub fn slice(&self, span: Span) -> Extent {
        let part = self.span().overlap(span).expect("the span overlaps the extent");
        let skip = (part.start - self.offset) as u32;
        let len = part.len() as u32;
        let body = match &self.body {
            ExtentBody::Chunk { chunk, pg, at, chunk_len } => {
                ExtentBody::Chunk { chunk: *chunk, pg: *pg, at: at + skip, chunk_len: *chunk_len }
            }
            ExtentBody::Inline(bytes) => ExtentBody::Inline(bytes.slice(skip as usize..(skip + len) as usize)),
            ExtentBody::Zero => ExtentBody::Zero,
        };
        Extent { offset: part.start, len, body }
    }

    /// Validates an extent. A correct client never sends one that fails.
    pub(crate) fn check(&self) -> Result<(), Refusal> {
        let invalid = |why: &str| Err(Refusal::Invalid { why: why.to_owned() });
        let end = self.offset.saturating_add(u64::from(self.len));
        if self.len == 0 || u64::from(self.len) > MAX_EXTENT {
            return invalid("an extent has 1 byte to 4 MiB");
        }
        if end > MAX_FILE {
            return Err(Refusal::FileTooBig { size: end });
        }
        match &self.body {
            ExtentBody::Chunk { at, chunk_len, .. } => {
                let fits = at.checked_add(self.len).is_some_and(|end| end <= *chunk_len);
                if fits && *chunk_len <= MAX_CHUNK { Ok(()) } else { invalid("an extent ends beyond its chunk") }
            }
            ExtentBody::Inline(bytes) => {
                let fits = bytes.len() == self.len as usize && self.len <= MAX_INLINE;
                if fits { Ok(()) } else { invalid("an extent's bytes are not as many as it says, or above 4 KiB") }
            }
            ExtentBody::Zero => Ok(()),
        }
    }
}

/// Resolves overlaps, with later extents of the list taking precedence. The result is sorted by offset.
pub(crate) fn flatten(list: &[Extent]) -> Vec<Extent> {
    // By end offset, as in the records.
    let mut flat: BTreeMap<u64, Extent> = BTreeMap::new();
    for extent in list {
        let span = extent.span();
        let under: Vec<u64> =
            flat.range(span.start + 1..).take_while(|(_, old)| old.offset < span.end).map(|(end, _)| *end).collect();
        for end in under {
            let Some(old) = flat.remove(&end) else { continue };
            for piece in remainders(&old, span) {
                flat.insert(piece.span().end, piece);
            }
        }
        flat.insert(span.end, extent.clone());
    }
    flat.into_values().collect()
}

/// The parts of `old` outside `span`.
fn remainders(old: &Extent, span: Span) -> impl Iterator<Item = Extent> {
    let whole = old.span();
    let left = (whole.start < span.start).then(|| old.slice(Span { start: whole.start, end: span.start }));
    let right = (span.end < whole.end).then(|| old.slice(Span { start: span.end, end: whole.end }));
    left.into_iter().chain(right)
}

/// Writes an extent, replacing whatever it overlaps.
pub(crate) fn insert(tx: &mut Tx<'_>, ino: Ino, inode: &mut Inode, extent: &Extent) -> Result<Progress, Fail> {
    replace(tx, ino, inode, extent.span(), Some(extent))
}

/// Punches a hole.
pub(crate) fn clear(tx: &mut Tx<'_>, ino: Ino, inode: &mut Inode, span: Span) -> Result<Progress, Fail> {
    replace(tx, ino, inode, span, None)
}

fn replace(tx: &mut Tx<'_>, ino: Ino, inode: &mut Inode, span: Span, new: Option<&Extent>) -> Result<Progress, Fail> {
    let bound = tx.room().saturating_sub(CHANGES_PER_INSERT) / CHANGES_PER_REMOVAL;
    if bound == 0 {
        return Ok(Progress::UpTo(span.start));
    }
    let mut olds: Vec<Extent> = Vec::new();
    let mut start = span.start;
    let mut end = span.end;
    let mut full = false;
    let mut visit = |old: Extent| {
        if old.offset >= span.end {
            return ControlFlow::Break(());
        }
        if olds.is_empty() && old.offset <= start && new.is_some_and(|new| same(&old, new)) {
            start = old.span().end;
            return if start < span.end { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        }
        if olds.len() == bound {
            full = true;
            return ControlFlow::Break(());
        }
        olds.push(old);
        ControlFlow::Continue(())
    };
    // Most files are written once, and scanning an empty map would double the cost.
    if inode.allocated > 0 {
        records::extents(&tx.out, tx.volume, ino, inode.generation, span.start, &mut visit)?;
    }
    if full {
        end = olds.last().expect("the bound is at least one").span().end;
    }
    if start >= span.end {
        return Ok(Progress::Done);
    }
    let span = Span { start, end };
    if let Some(new) = new {
        // Add the new reference first, so that a chunk that overwrites itself never drops to zero.
        reference_chunk(tx, new)?;
    }
    for old in &olds {
        let whole = old.span();
        tx.out.remove(keys::extent(tx.volume, ino, inode.generation, whole.end));
        let mut pieces = 0;
        for piece in remainders(old, span) {
            put(tx, ino, inode.generation, &piece);
            pieces += 1;
        }
        match pieces {
            0 => release(tx, old)?,
            1 => {}
            _ if broken::is(Variant::SplitUncounted) => {}
            _ => add_reference(tx, old)?,
        }
        if is_inline(old) {
            // Saturates because a write-lease holder does not know the true count.
            inode.small = (inode.small + pieces).saturating_sub(1);
        }
        let gone = whole.overlap(span).map_or(0, Span::len);
        tx.take_bytes(ino, inode, gone);
    }
    if let Some(new) = new {
        put(tx, ino, inode.generation, &new.slice(span));
        tx.add_bytes(ino, inode, span.len());
        if is_inline(new) {
            inode.small += 1;
            compact::enqueue_if_needed(tx, ino, inode)?;
        }
    }
    Ok(if full { Progress::UpTo(end) } else { Progress::Done })
}

/// Whether the extent's data is inline.
pub(crate) fn is_inline(extent: &Extent) -> bool {
    matches!(extent.body, ExtentBody::Inline(_))
}

/// Whether `old` and `new` refer to the same data where they overlap.
fn same(old: &Extent, new: &Extent) -> bool {
    let Some(both) = old.span().overlap(new.span()) else { return false };
    old.slice(both).body == new.slice(both).body
}

fn put(tx: &mut Tx<'_>, ino: Ino, generation: u32, extent: &Extent) {
    let key = keys::extent(tx.volume, ino, generation, extent.span().end);
    tx.out.put(key, codec::encode_born(tx.head.epoch, extent));
}

/// Removes one extent record of any generation. The inode's counters change only if it is of the current generation.
pub(crate) fn remove(
    tx: &mut Tx<'_>,
    ino: Ino,
    inode: &mut Inode,
    generation: u32,
    extent: &Extent,
) -> Result<(), Fail> {
    tx.out.remove(keys::extent(tx.volume, ino, generation, extent.span().end));
    release(tx, extent)?;
    if generation == inode.generation {
        tx.take_bytes(ino, inode, u64::from(extent.len));
        inode.small = inode.small.saturating_sub(u32::from(is_inline(extent)));
    }
    Ok(())
}

/// Adds a reference for a new extent record. The chunk must already be referenced, or be the caller's own and never
/// have been referenced.
fn reference_chunk(tx: &mut Tx<'_>, extent: &Extent) -> Result<(), Fail> {
    let ExtentBody::Chunk { chunk, pg, chunk_len, .. } = extent.body else { return Ok(()) };
    let space = tx.head.space;
    let reject = |why: &str| Err(Refusal::ChunkNotYours { why: format!("{chunk}: {why}") }.into());
    let count = match records::chunk_ref(&tx.out, space, chunk)? {
        Some(known) if known.pg != pg || known.len != chunk_len => {
            return reject("it is of another placement group or length");
        }
        Some(known) => known.count + 1,
        None if tx.client != Some(chunk.client) => return reject("another client uploaded it"),
        None if records::get::<ChunkRef>(&tx.out, &keys::freed(space, chunk))?.is_some() => {
            return reject("it was given up");
        }
        None if session::reference_watermark(&tx.out, chunk.client, space)?
            .is_some_and(|from| chunk.counter < from) =>
        {
            return reject("its client said that it would not name it any more");
        }
        None => 1,
    };
    put_ref(tx, chunk, count, pg, chunk_len);
    Ok(())
}

fn add_reference(tx: &mut Tx<'_>, extent: &Extent) -> Result<(), Fail> {
    if let Some((chunk, known)) = known_ref(tx, extent)? {
        put_ref(tx, chunk, known.count + 1, known.pg, known.len);
    }
    Ok(())
}

/// Drops the reference of a removed extent record. A chunk with no references left moves to the freed list.
fn release(tx: &mut Tx<'_>, extent: &Extent) -> Result<(), Fail> {
    let Some((chunk, known)) = known_ref(tx, extent)? else { return Ok(()) };
    if known.count > 1 {
        put_ref(tx, chunk, known.count - 1, known.pg, known.len);
    } else {
        tx.out.remove(keys::chunk(tx.head.space, chunk));
        tx.out.put(keys::freed(tx.head.space, chunk), codec::encode(&ChunkRef { count: 0, ..known }));
    }
    Ok(())
}

/// The reference count of the chunk of an existing extent record.
fn known_ref(tx: &Tx<'_>, extent: &Extent) -> Result<Option<(ChunkId, ChunkRef)>, Fail> {
    let ExtentBody::Chunk { chunk, .. } = extent.body else { return Ok(None) };
    let space = tx.head.space;
    match records::chunk_ref(&tx.out, space, chunk)? {
        Some(known) => Ok(Some((chunk, known))),
        None => {
            Err(Fail::View(crate::view::ViewError(format!("space {space} has no reference count for chunk {chunk}"))))
        }
    }
}

fn put_ref(tx: &mut Tx<'_>, chunk: ChunkId, count: u64, pg: PgId, len: u32) {
    tx.out.put(keys::chunk(tx.head.space, chunk), codec::encode(&ChunkRef { count, pg, len }));
}
