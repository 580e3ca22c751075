//! Deletes a volume in steps. Reference counts are correct after every step, because each chunk reference is released
//! together with its extent.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::codec;
use crate::ids::{ChunkId, Epoch, SpaceId, VolumeId};
use crate::keys;
use crate::limits::STEP_RECORDS;
use crate::namespace::clone::{self, Origin};
use crate::namespace::fail::Fail;
use crate::namespace::fence;
use crate::namespace::inode::{Extent, ExtentBody};
use crate::namespace::lease;
use crate::namespace::moves;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::record::{ChunkRef, Head};
use crate::refusal::Refusal;
use crate::view::Overlay;

/// Runs one step. Does nothing once the deletion is complete.
pub(crate) fn drop_volume(out: &mut Overlay<'_>, volume: VolumeId) -> Result<Outcome, Fail> {
    if let Some(head) = records::get::<Head>(out, &keys::head(volume))? {
        clone::guard(out, volume, None)?;
        // Recall all leases, so that no client keeps serving the volume from its cache.
        if let Some(dir) = lease::first_leased(out, volume)? {
            return Err(Refusal::Leased { volume, dir }.into());
        }
        // Without its header, the volume is invisible.
        out.remove(keys::head(volume));
        if let Some(Origin { volume: below, epoch }) = head.origin.filter(Origin::is_below) {
            out.remove(keys::clone(below, epoch, volume));
        }
        out.remove(keys::settling(volume));
        out.remove(keys::schedule(volume));
        out.remove(keys::mirror(volume));
        out.remove(keys::carried(volume));
        fence::forget(out, volume)?;
        out.put(keys::dropped(volume), codec::encode(&Some(head)));
        return Ok(Outcome::Stepped { more: true });
    }
    let head = match records::get::<Option<Head>>(out, &keys::dropped(volume))? {
        Some(Some(head)) => head,
        Some(None) => return Ok(Outcome::Stepped { more: false }),
        None => {
            // It was never created. Write a tombstone, so that a delayed creation fails.
            out.put(keys::dropped(volume), codec::encode(&None::<Head>));
            return Ok(Outcome::Stepped { more: false });
        }
    };
    let mut left = STEP_RECORDS;
    let mut extents: Vec<(Bytes, Option<Extent>)> = Vec::new();
    for bounds in [keys::all_extents(volume), keys::past_extents(volume)] {
        records::scan(out, bounds, |key, value| {
            if extents.len() >= left {
                return Ok(ControlFlow::Break(()));
            }
            extents.push((Bytes::copy_from_slice(key), records::extent(key, value)?));
            Ok(ControlFlow::Continue(()))
        })?;
    }
    left -= extents.len();
    for (key, extent) in extents {
        out.remove(key);
        if let Some(Extent { body: ExtentBody::Chunk { chunk, .. }, .. }) = extent {
            release(out, head.space, chunk)?;
        }
    }

    // The restrictions go with the last volume of their space.
    let is_last = crate::machine::volume_list(out)?.iter().all(|(_, space)| *space != head.space);
    moves::forget(out, head.space, volume, is_last)?;
    let restrictions = is_last.then(|| keys::all_restrictions(head.space));
    for bounds in keys::all_of_volume(volume).into_iter().chain([keys::dying_of(volume, Epoch(0))]).chain(restrictions)
    {
        let mut found = Vec::new();
        records::scan(out, bounds, |key, _| {
            if found.len() >= left {
                return Ok(ControlFlow::Break(()));
            }
            found.push(Bytes::copy_from_slice(key));
            Ok(ControlFlow::Continue(()))
        })?;
        left -= found.len();
        found.into_iter().for_each(|key| out.remove(key));
    }
    if left > 0 {
        out.put(keys::dropped(volume), codec::encode(&None::<Head>));
    }
    Ok(Outcome::Stepped { more: left == 0 })
}

/// Adds a reference to a chunk.
pub(crate) fn add_reference(out: &mut Overlay<'_>, space: SpaceId, chunk: ChunkId) -> Result<(), Fail> {
    let (key, known) = reference(out, space, chunk)?;
    out.put(key, codec::encode(&ChunkRef { count: known.count + 1, ..known }));
    Ok(())
}

/// Drops a reference to a chunk. A chunk with no references left moves to the freed list.
pub(crate) fn release(out: &mut Overlay<'_>, space: SpaceId, chunk: ChunkId) -> Result<(), Fail> {
    let (key, known) = reference(out, space, chunk)?;
    if known.count > 1 {
        out.put(key, codec::encode(&ChunkRef { count: known.count - 1, ..known }));
    } else {
        out.remove(key);
        out.put(keys::freed(space, chunk), codec::encode(&ChunkRef { count: 0, ..known }));
    }
    Ok(())
}

fn reference(out: &Overlay<'_>, space: SpaceId, chunk: ChunkId) -> Result<(Bytes, ChunkRef), Fail> {
    let key = keys::chunk(space, chunk);
    let known: Option<ChunkRef> = records::get(out, &key)?;
    let known = known
        .ok_or_else(|| damaged(&key, &codec::CodecError::Invalid("missing reference count for a referenced chunk")))?;
    Ok((key, known))
}
