//! The steps that reclaim orphans, truncated extents and freed chunks. A step is proposed from state that may be stale,
//! so each rechecks its precondition.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::ids::{ChunkId, Ino, SpaceId};
use crate::keys::{self, KeyRange};
use crate::limits::{STEP_ORPHANS, STEP_RECORDS};
use crate::mirror::copies;
use crate::namespace::atime;
use crate::namespace::fail::Fail;
use crate::namespace::garbage;
use crate::namespace::inode::{Extent, Inode};
use crate::namespace::lease;
use crate::namespace::map;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::namespace::session;
use crate::namespace::snapshot::NONE;
use crate::namespace::tx::Tx;
use crate::record::ChunkRef;
use crate::view::{Overlay, View, ViewError};

/// Removes a batch of the orphans' records, and each inode once its other records are gone.
pub(crate) fn reap(tx: &mut Tx<'_>, inos: &[Ino]) -> Result<Outcome, Fail> {
    let mut room = STEP_RECORDS;
    for ino in inos.iter().take(STEP_ORPHANS) {
        if room == 0 || reap_one(tx, *ino, &mut room)? {
            return Ok(Outcome::Stepped { more: true });
        }
    }
    Ok(Outcome::Stepped { more: inos.len() > STEP_ORPHANS })
}

/// Returns whether part of the orphan remains. Deducts the records removed, other than the inode, from `room`.
pub(crate) fn reap_one(tx: &mut Tx<'_>, ino: Ino, room: &mut usize) -> Result<bool, Fail> {
    let Some(mut inode) = records::inode_if(&tx.out, tx.volume, ino)?.filter(|inode| inode.nlink == 0) else {
        return Ok(false);
    };
    let (extents, more) = extent_batch(tx, keys::file_extents(tx.volume, ino), *room)?;
    *room -= extents.len();
    drop_extents(tx, ino, &mut inode, &extents)?;
    let mut others = Vec::new();
    let mut more_others = false;
    for bounds in [keys::xattrs(tx.volume, ino), keys::locks_of(tx.volume, ino)] {
        records::scan(&tx.out, bounds, |key, _| {
            if others.len() >= *room {
                more_others = true;
                return Ok(ControlFlow::Break(()));
            }
            others.push(Bytes::copy_from_slice(key));
            Ok(ControlFlow::Continue(()))
        })?;
    }
    *room -= others.len();
    for key in others {
        tx.out.remove(key);
    }
    if more || more_others {
        tx.put_partly_reclaimed(ino, &inode)?;
        // It is partly reclaimed, so it must never be linked again.
        tx.put_orphan(ino, true);
        return Ok(true);
    }
    tx.end_orphan(ino, &inode);
    tx.out.remove(keys::inode(tx.volume, ino));
    tx.out.remove(keys::cut(tx.volume, ino));
    tx.out.remove(keys::small(tx.volume, ino));
    if atime::stored_separately(&tx.head) && tx.out.get(&keys::atime(tx.volume, ino))?.is_some() {
        tx.out.remove(keys::atime(tx.volume, ino));
    }
    tx.head.inodes -= 1;
    Ok(false)
}

/// Removes a batch of truncated extents: first those of older generations, then those past `cut_at`.
pub(crate) fn finish_truncation(tx: &mut Tx<'_>, ino: Ino) -> Result<Outcome, Fail> {
    let Some(before) = records::inode_if(&tx.out, tx.volume, ino)? else {
        return Ok(Outcome::Stepped { more: false });
    };
    let mut inode = before.clone();
    if records::get::<bool>(&tx.out, &keys::cut(tx.volume, ino))?.is_none() {
        return Ok(Outcome::Stepped { more: false });
    }
    let old = keys::old_extents(tx.volume, ino, inode.generation);
    let (mut extents, mut more) = extent_batch(tx, old, STEP_RECORDS)?;
    if let Some(cut) = inode.cut_at
        && !more
    {
        let behind = keys::extents(tx.volume, ino, inode.generation, cut);
        let (rest, more_rest) = extent_batch(tx, behind, STEP_RECORDS - extents.len())?;
        extents.extend(rest);
        more = more_rest;
    }
    drop_extents(tx, ino, &mut inode, &extents)?;
    if !more {
        inode.cut_at = None;
        tx.out.remove(keys::cut(tx.volume, ino));
    }
    // If only older generations were removed, leave the inode's birth epoch unchanged. Otherwise snapshots taken after
    // the truncation would retain the remaining extents.
    if inode != before {
        // Read-lease holders cache the allocated size.
        if inode.allocated != before.allocated && tx.head.shown == NONE {
            lease::guard_readers(&tx.out, tx.volume, &inode)?;
        }
        tx.put_inode(ino, &inode);
    }
    Ok(Outcome::Stepped { more })
}

type ExtentBatch = Vec<(u32, Extent)>;

/// Up to `limit` extents in a key range, with their generations, and whether there are more.
fn extent_batch(tx: &Tx<'_>, bounds: KeyRange, limit: usize) -> Result<(ExtentBatch, bool), ViewError> {
    let mut found = ExtentBatch::new();
    let mut more = false;
    records::scan(&tx.out, bounds, |key, value| {
        if found.len() >= limit {
            more = true;
            return Ok(ControlFlow::Break(()));
        }
        let (_, rest) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
        let (generation, _) = keys::extent_rest(rest).map_err(|err| damaged(key, &err))?;
        found.push((generation, records::born(key, value)?));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((found, more))
}

fn drop_extents(tx: &mut Tx<'_>, ino: Ino, inode: &mut Inode, extents: &[(u32, Extent)]) -> Result<(), Fail> {
    extents.iter().try_for_each(|(generation, extent)| map::remove(tx, ino, inode, *generation, extent))
}

/// Removes from the freed list the chunks that cannot be referenced again.
pub(crate) fn forget(out: &mut Overlay<'_>, space: SpaceId, chunks: &[ChunkId]) -> Result<Outcome, Fail> {
    let gone = garbage::is_gone(out, space)?;
    let imported = crate::image::intake::Imported::read(out)?;
    for chunk in chunks.iter().take(STEP_RECORDS) {
        let key = keys::freed(space, *chunk);
        if records::get::<ChunkRef>(out, &key)?.is_none() {
            continue;
        }
        // Only the uploader could reference it, and cannot if its session has ended, its watermark has passed the
        // chunk, or the space is deleted.
        if gone
            || imported.includes(chunk.client)
            || session::reference_watermark(out, chunk.client, space)?.is_some_and(|from| chunk.counter < from)
        {
            out.remove(key);
            copies::forget(out, space, *chunk)?;
        }
    }
    Ok(Outcome::Stepped { more: chunks.len() > STEP_RECORDS })
}
