//! Applies deltas to a volume.
//!
//! Some state stays local to each site: how a file is split into extent records, its generation, and the inode version
//! that clients use to validate their caches. Every inode delta increases the version, so a version is never reused for
//! different data, even after a rollback.

use std::collections::BTreeSet;

use super::delta::{self, Delta};
use crate::codec;
use crate::ids::{ChunkId, Ino};
use crate::keys;
use crate::limits::{MAX_FILE, STEP_RECORDS};
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Extent, Inode, Kind};
use crate::namespace::map::{self, Progress};
use crate::namespace::records;
use crate::namespace::step;
use crate::namespace::tx::{Tx, WriteBackTx};
use crate::record::ChunkRef;
use crate::refusal::Refusal;
use crate::span::Span;

/// The record budget that a delta needs to make progress before it can be interrupted.
const MIN_DELTA_BUDGET: usize = 16;

/// Applies `deltas`, reserving `spare` records of the entry's budget for the caller. Returns true if the budget ran
/// out, in which case the same deltas must be applied again.
pub(crate) fn apply(tx: &mut Tx<'_>, deltas: &[Delta], spare: usize) -> Result<bool, Fail> {
    deltas.iter().try_for_each(Delta::check)?;
    let pinned = pin(tx, delta::chunks(deltas))?;
    // The reservation is accounted like the earlier operations of a write-back batch.
    tx.held = Some(WriteBackTx { new_ino: None, used: pinned.len() + spare });
    let mut more = false;
    for delta in deltas {
        if tx.room() < MIN_DELTA_BUDGET || apply_delta(tx, delta)? {
            more = true;
            break;
        }
    }
    tx.held = None;
    for chunk in pinned {
        step::release(&mut tx.out, tx.head.space, chunk)?;
    }
    Ok(more)
}

/// Takes a temporary reference on each of `chunks` that is already referenced. One delta may drop a chunk's last
/// reference before a later one adds another, and a freed chunk can never be referenced again.
fn pin(tx: &mut Tx<'_>, chunks: BTreeSet<ChunkId>) -> Result<Vec<ChunkId>, Fail> {
    let space = tx.head.space;
    let mut pinned = Vec::new();
    for chunk in chunks {
        if let Some(known) = records::chunk_ref(&tx.out, space, chunk)? {
            tx.out.put(keys::chunk(space, chunk), codec::encode(&ChunkRef { count: known.count + 1, ..known }));
            pinned.push(chunk);
        }
    }
    Ok(pinned)
}

/// Applies one delta. Returns true if it is unfinished.
fn apply_delta(tx: &mut Tx<'_>, delta: &Delta) -> Result<bool, Fail> {
    match delta {
        Delta::Inode { ino, inode } => apply_inode(tx, *ino, inode),
        Delta::Gone { ino } => remove_inode(tx, *ino),
        Delta::Name { dir, name, is } => {
            let there = records::dirent(&tx.out, tx.volume, *dir, name)?;
            let key = keys::dirent(tx.volume, *dir, name);
            match is {
                Some(is) if there != Some(*is) => tx.out.put(key, codec::encode_born(tx.head.epoch, is)),
                None if there.is_some() => tx.out.remove(key),
                _ => {}
            }
            Ok(false)
        }
        Delta::Stretch { ino, span, extents } => apply_range(tx, *ino, *span, extents),
        Delta::Attribute { ino, name, value } => {
            let there = records::xattr(&tx.out, tx.volume, *ino, name)?;
            let key = keys::xattr(tx.volume, *ino, name);
            match value {
                Some(value) if there.as_ref() != Some(value) => {
                    tx.out.put(key, codec::encode_born(tx.head.epoch, value));
                }
                None if there.is_some() => tx.out.remove(key),
                _ => {}
            }
            Ok(false)
        }
    }
}

/// An inode without its site-local fields.
pub(crate) fn without_local_fields(inode: &Inode) -> Inode {
    Inode { allocated: 0, small: 0, generation: 0, cut_at: None, version: 0, ..inode.clone() }
}

fn apply_inode(tx: &mut Tx<'_>, ino: Ino, incoming: &Inode) -> Result<bool, Fail> {
    let mut own = records::inode_if(&tx.out, tx.volume, ino)?;
    let version = own.as_ref().map_or(incoming.version, |own| own.version.max(incoming.version) + 1);
    // The number belongs to a different file, because the two sites diverged, or to an unlinked one. The sender treats
    // that inode as absent and sends no deltas for its contents.
    if own.as_ref().is_some_and(|own| own.kind != incoming.kind || own.nlink == 0) {
        if remove_inode(tx, ino)? {
            return Ok(true);
        }
        own = None;
    }
    if incoming.ctime.is_ahead_of(tx.now) {
        crate::storage::cold::note_future_times(&mut tx.out, tx.now)?;
    }

    let mut inode = Inode { version, ..without_local_fields(incoming) };
    crate::namespace::labels::mirrored(tx, ino, own.as_ref(), &inode)?;
    match own {
        Some(Inode { allocated, small, generation, .. }) => inode = Inode { allocated, small, generation, ..inode },
        None => tx.head.inodes += 1,
    }
    tx.head.next_ino = tx.head.next_ino.max(Ino(ino.0 + 1));
    let mut more = false;
    if let Some(cut) = incoming.cut_at.filter(|cut| incoming.kind == Kind::File && *cut < MAX_FILE) {
        more = map::clear(tx, ino, &mut inode, Span { start: cut, end: MAX_FILE })? != Progress::Done;
    }
    tx.put_inode(ino, &inode);
    Ok(more)
}

/// Removes an inode's contents and then the inode, which is an ordinary orphan in between. Returns true if unfinished.
fn remove_inode(tx: &mut Tx<'_>, ino: Ino) -> Result<bool, Fail> {
    let Some(mut inode) = records::inode_if(&tx.out, tx.volume, ino)? else { return Ok(false) };
    if inode.nlink > 0 {
        inode.nlink = 0;
        tx.make_orphan(ino, &inode, true);
        tx.put_inode(ino, &inode);
    }
    // Removing an extent changes three records.
    let mut room = (tx.room().saturating_sub(MIN_DELTA_BUDGET) / 4).min(STEP_RECORDS);
    Ok(room == 0 || step::reap_one(tx, ino, &mut room)?)
}

fn apply_range(tx: &mut Tx<'_>, ino: Ino, span: Span, extents: &[Extent]) -> Result<bool, Fail> {
    let before = records::inode_if(&tx.out, tx.volume, ino)?.filter(|inode| inode.kind == Kind::File);
    let Some(before) = before else {
        return Err(Refusal::Invalid {
            why: format!("mirrored data for inode {ino}, which is not a regular file here"),
        }
        .into());
    };
    let mut inode = before.clone();
    let mut at = span.start;
    let mut progress = Progress::Done;
    for extent in extents {
        if extent.offset > at {
            progress = map::clear(tx, ino, &mut inode, Span { start: at, end: extent.offset })?;
        }
        if progress == Progress::Done {
            progress = map::insert(tx, ino, &mut inode, extent)?;
        }
        if progress != Progress::Done {
            break;
        }
        at = extent.span().end;
    }
    if progress == Progress::Done && at < span.end {
        progress = map::clear(tx, ino, &mut inode, Span { start: at, end: span.end })?;
    }
    if inode != before {
        tx.put_inode(ino, &inode);
    }
    Ok(progress != Progress::Done)
}
