//! Flattening: copies all inherited records into a clone, so that it no longer depends on its origin.
//!
//! The clone's visible contents do not change. The first pass copies each inherited record for which the clone has
//! neither a record nor a tombstone. The copy keeps its birth epoch and adds a reference to its chunk. The origin
//! snapshot is then released, and a second pass removes the tombstones. Records that were changed after one of the
//! clone's own snapshots need no copy: they are already retained as old versions.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::Origin;
use crate::codec;
use crate::ids::{Ino, VolumeId};
use crate::keys::{self, KeyRange};
use crate::limits::{COMPACT_FROM, FLATTEN_STEP_RECORDS, STEP_RECORDS};
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Extent, ExtentBody, Inode};
use crate::namespace::layers::Layers;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::{self, SnapshotSummary};
use crate::namespace::step::add_reference;
use crate::namespace::tx::Tx;
use crate::record::Head;
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};

/// The progress of flattening a clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlattenProgress {
    /// The key to resume at; empty at the start of a pass.
    pub(crate) from: Bytes,
}

/// Up to `limit` clones that are being flattened.
///
/// # Errors
/// The store failed.
pub fn settling(view: &dyn View, limit: usize) -> Result<Vec<VolumeId>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::all_settling(), |key, _| {
        if found.len() == limit {
            return Ok(ControlFlow::Break(()));
        }
        found.push(keys::head_volume(key).map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Starts flattening a clone in the background. Idempotent.
pub(crate) fn begin(tx: &mut Tx<'_>) -> Result<Outcome, Fail> {
    snapshot::owner(&tx.out, tx.volume, tx.cred)?;
    if tx.head.origin.is_none() {
        return Err(Refusal::Invalid { why: "the volume is no clone, or is settled".into() }.into());
    }
    let key = keys::settling(tx.volume);
    if records::get::<FlattenProgress>(&tx.out, &key)?.is_none() {
        tx.out.put(key, codec::encode(&FlattenProgress::default()));
    }
    Ok(Outcome::Done)
}

/// Runs one step of flattening. Does nothing if none is in progress.
pub(crate) fn step(out: &mut Overlay<'_>, volume: VolumeId) -> Result<Outcome, Fail> {
    let key = keys::settling(volume);
    let Some(FlattenProgress { from }) = records::get(out, &key)? else { return Ok(Outcome::Stepped { more: false }) };
    let mut head = records::head(out, volume)?;
    let Some(origin) = head.origin else {
        out.remove(key);
        return Ok(Outcome::Stepped { more: false });
    };

    let all = keys::versioned(volume);
    let range = if from.is_empty() { all } else { from..all.end };
    let next = if origin.is_below() { copy(out, volume, &head, range)? } else { remove_tombstones(out, range)? };
    if let Some(from) = next {
        out.put(key, codec::encode(&FlattenProgress { from }));
        return Ok(Outcome::Stepped { more: true });
    }
    if origin.is_below() {
        out.remove(keys::clone(origin.volume, origin.epoch, volume));
        out.put(key, codec::encode(&FlattenProgress::default()));
        head.origin = Some(Origin { volume: VolumeId(0), ..origin });
    } else {
        head.origin = None;
        out.remove(key);
        out.remove(keys::own(volume));
        // The origin can no longer be the base of a diff, so treat it as a deleted snapshot of the clone.
        if records::get::<SnapshotSummary>(out, &keys::kept(volume))?.is_none() {
            out.put(keys::kept(volume), codec::encode(&SnapshotSummary::default()));
        }
        snapshot::queue_reclaim(out, volume, origin.epoch)?;
    }
    out.put(keys::head(volume), codec::encode(&head));
    Ok(Outcome::Stepped { more: origin.is_below() })
}

/// Copies a batch of inherited records. Returns the key to resume at.
fn copy(out: &mut Overlay<'_>, volume: VolumeId, head: &Head, range: KeyRange) -> Result<Option<Bytes>, Fail> {
    let (copies, small, next) = select_batch(&*out, volume, head, &range)?;
    let mut own: u64 = records::get(out, &keys::own(volume))?.unwrap_or_default();
    for (key, value) in copies {
        if keys::is_extent(&key) {
            let extent: Extent = records::born(&key, &value)?;
            own += u64::from(extent.len);
            if let ExtentBody::Chunk { chunk, .. } = extent.body {
                add_reference(out, head.space, chunk)?;
            }
        }
        out.put(key, value);
    }
    for ino in small {
        out.put(keys::small(volume, ino), codec::encode(&true));
    }
    out.put(keys::own(volume), codec::encode(&own));
    Ok(next)
}

/// The records to copy, the files to queue for compaction, and the key to resume at.
type CopyBatch = (Vec<(Bytes, Bytes)>, BTreeSet<Ino>, Option<Bytes>);

fn select_batch(view: &dyn View, volume: VolumeId, head: &Head, range: &KeyRange) -> Result<CopyBatch, Fail> {
    let mut copies = Vec::new();
    let mut small = BTreeSet::new();
    let Some(below) = Layers::now(view, volume, head)?.inherited() else { return Ok((copies, small, None)) };
    let (found, next) = below.read_range(&range.start, &range.end, (FLATTEN_STEP_RECORDS / below.count()).max(1))?;
    let mut last: Option<(Ino, Option<Inode>)> = None;
    for (key, value) in found {
        let Some(value) = value else { continue };
        let own = view.get(&key)?;
        let (ino, rest) = keys::ino_and_rest(&key).map_err(|err| damaged(&key, &err))?;
        if keys::is_inode(&key) {
            let seen = own.as_ref().unwrap_or(&value);
            // The file was not queued while its inline extents belonged to another volume.
            if !codec::is_gone(seen) && records::born::<Inode>(&key, seen)?.small >= COMPACT_FROM {
                small.insert(ino);
            }
        } else if keys::is_extent(&key) || keys::is_xattr(&key) {
            // Skip leftovers of files that were already deleted or truncated when the snapshot was taken.
            if last.as_ref().is_none_or(|(known, _)| *known != ino) {
                last = Some((ino, records::inode_if(&below, volume, ino)?));
            }
            let Some((_, Some(inode))) = &last else { continue };
            if keys::is_extent(&key)
                && keys::extent_rest(rest).map_err(|err| damaged(&key, &err))?.0 != inode.generation
            {
                continue;
            }
        }
        if own.is_none() {
            copies.push((key, value));
        }
    }
    Ok((copies, small, next))
}

/// Removes a batch of tombstones. Returns the key to resume at.
fn remove_tombstones(out: &mut Overlay<'_>, range: KeyRange) -> Result<Option<Bytes>, ViewError> {
    let mut tombstones = Vec::new();
    let mut scanned = 0;
    let mut next = None;
    records::scan(out, range, |key, value| {
        if scanned == STEP_RECORDS {
            next = Some(Bytes::copy_from_slice(key));
            return Ok(ControlFlow::Break(()));
        }
        scanned += 1;
        if codec::is_gone(value) {
            tombstones.push(Bytes::copy_from_slice(key));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    tombstones.into_iter().for_each(|key| out.remove(key));
    Ok(next)
}
