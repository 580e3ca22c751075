//! Reclaims the old versions that only deleted snapshots could see, in steps.
//!
//! An old version that died between two consecutive snapshots is invisible to the later one and all after it. Each
//! snapshot is therefore responsible for the epochs up to the next one. Deleting it scans the change markers of that
//! range, after which the range passes to the previous snapshot. The oldest deletion runs first, so that no range is
//! scanned twice. Deleting a snapshot just before one whose scan has begun restarts that scan ([`queue_reclaim`]).

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{NONE, SnapshotReclaim, SnapshotSummary, above, born, next_reclaiming};
use crate::broken::{self, Variant};
use crate::codec::{self, CodecError};
use crate::ids::{Epoch, VolumeId};
use crate::keys;
use crate::limits::FREE_STEP_MARKERS;
use crate::namespace::fail::Fail;
use crate::namespace::inode::ExtentBody;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::namespace::step::release;
use crate::record::Head;
use crate::view::{Overlay, View, ViewError};

/// Queues the deleted snapshot of `epoch` for reclamation.
pub(crate) fn queue_reclaim(out: &mut Overlay<'_>, volume: VolumeId, epoch: Epoch) -> Result<(), ViewError> {
    let next = above(out, volume, epoch)?.map(|next| next.epoch);
    // Restart the next deletion: the versions that it kept for this snapshot may now be garbage.
    if let Some(deleted) =
        next_reclaiming(out, volume, epoch)?.filter(|deleted| next.is_none_or(|next| *deleted < next))
    {
        out.put(keys::dying(volume, deleted), codec::encode(&SnapshotReclaim::default()));
    }
    out.put(keys::dying(volume, epoch), codec::encode(&SnapshotReclaim::default()));
    Ok(())
}

/// Processes a batch of change markers. Does nothing if no deletion is pending.
pub(crate) fn free(out: &mut Overlay<'_>, volume: VolumeId) -> Result<Outcome, Fail> {
    let Some(epoch) = next_reclaiming(out, volume, NONE)? else { return Ok(Outcome::Stepped { more: false }) };
    let head = records::head(out, volume)?;
    let Head { space, origin, .. } = head;
    // A clone can be diffed against its origin, which acts as a snapshot older than all its own.
    let base = origin.map_or(NONE, |origin| origin.epoch);
    let key = keys::kept(volume);
    let missing = || damaged(&key, &CodecError::Invalid("missing snapshot summary for a volume with snapshots"));
    let mut kept: SnapshotSummary = records::get(out, &key)?.ok_or_else(missing)?;
    let SnapshotReclaim { after } = records::get(out, &keys::dying(volume, epoch))?.unwrap_or_default();

    let above = above(out, volume, epoch)?;
    // The previous snapshot that is not deleted.
    let below = above.as_ref().map_or(kept.newest, |above| above.before);
    let next = next_reclaiming(out, volume, epoch)?;
    let until = above.map(|above| above.epoch).into_iter().chain(next).min();
    let mut range = keys::changed_between(volume, epoch, until);
    if !after.is_empty() {
        range.start = [&after[..], &[0]].concat().into();
    }
    let mut marks = Vec::new();
    let mut more = false;
    records::scan(out, range, |mark, _| {
        if marks.len() == FREE_STEP_MARKERS {
            more = true;
            return Ok(ControlFlow::Break(()));
        }
        marks.push(Bytes::copy_from_slice(mark));
        Ok(ControlFlow::Continue(()))
    })?;
    for mark in &marks {
        let (death, record) = keys::changed_parts(mark).map_err(|err| damaged(mark, &err))?;
        let past = keys::past(&record, death);
        let is_unneeded = match out.get(&past)? {
            Some(value) => match born(&past, &value)? {
                born if born <= below => false,
                born => {
                    if let Some(extent) = records::extent(&past, &value)? {
                        kept.bytes -= u64::from(extent.len);
                        if let ExtentBody::Chunk { chunk, .. } = extent.body {
                            release(out, space, chunk)?;
                        }
                    }
                    out.remove(past);
                    // The version was born after the previous snapshot, so its birth has a marker of its own.
                    born > base
                }
            },
            // The marker records a creation. It is needed only if there is an older snapshot to diff against.
            None => below.max(base) == NONE,
        };
        if is_unneeded || broken::is(Variant::MarksDropped) {
            out.remove(mark.clone());
        }
    }
    match marks.last().filter(|_| more) {
        Some(last) => out.put(keys::dying(volume, epoch), codec::encode(&SnapshotReclaim { after: last.clone() })),
        None => out.remove(keys::dying(volume, epoch)),
    }
    let more = more || next.is_some();
    if more || kept.newest > NONE {
        out.put(key, codec::encode(&kept));
    } else {
        out.remove(key);
        // The orphan totals are not needed until the next snapshot, which recomputes them.
        if head.nameless.is_some() {
            out.put(keys::head(volume), codec::encode(&Head { nameless: None, ..head }));
        }
    }
    Ok(Outcome::Stepped { more })
}
