//! Checks that a transfer's directory entries and inodes are consistent before it is published. A dangling entry would
//! make lookups fail, and a file with more links than its `nlink` would be deleted while it still has a name.
//!
//! The check is an additive hash. Each directory entry adds one hash for its inode and one for its directory. Each
//! inode subtracts the first for every link that it claims, and the second for every entry that it claims to contain. A
//! consistent volume sums to 0. The published snapshot is consistent, so only the changes since then need to be summed.
//! The first transfer sums the whole volume instead, in one scan without point lookups.

use std::ops::ControlFlow;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use crate::deprecated::mirror_check::*;
use crate::ids::{Ino, VolumeId};
use crate::keys::{self, KeyRange};
use crate::limits::MAX_DIFF_MARKERS;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::records::{self, damaged};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// Replaces the inode kind in the hash for "an entry of this directory".
const DIR_ENTRY_TAG: u8 = u8::MAX;

/// Sums the next batch of a transfer's changes after the cursor `after`, and returns the sum and the next cursor.
/// `seed` must be random and the same for all batches, so that the source cannot craft errors that cancel out.
///
/// # Errors
/// The store failed. The inner error: the volume does not exist.
pub fn consistency_sum(
    view: &dyn View,
    volume: VolumeId,
    seed: u64,
    after: &Bytes,
) -> Result<Result<(u64, Option<Bytes>), Refusal>, ViewError> {
    let summed = (|| {
        let shown = records::head(view, volume)?.shown;
        if super::read_state(view, volume)?.target.is_some_and(|target| target.base.id == 0) {
            return Ok(sum_all(view, volume, seed, after)?);
        }
        let was = Layers::at(view, volume, shown)?;
        // A mirror takes no snapshot until it publishes, so each record has exactly one change marker.
        let mut changed = Vec::new();
        let next = scan_batch(view, keys::changed_between(volume, shown, None), after, |mark, _| {
            let (_, key) = keys::changed_parts(mark).map_err(|err| damaged(mark, &err))?;
            if keys::is_dirent(&key) || keys::is_inode(&key) {
                changed.push(key);
            }
            Ok(())
        })?;
        let mut sum = 0u64;
        for key in changed {
            let within = |view: &dyn View| view.get(&key)?.map_or(Ok(0), |record| record_hash(&key, &record, seed));
            sum = sum.wrapping_add(within(view)?).wrapping_sub(within(&was)?);
        }
        Ok((sum, next))
    })();
    match summed {
        Ok(summed) => Ok(Ok(summed)),
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Ok(Err(refusal)),
        Err(Fail::View(err)) => Err(err),
    }
}

/// Like [`consistency_sum`], over all inodes and directory entries.
fn sum_all(view: &dyn View, volume: VolumeId, seed: u64, after: &Bytes) -> Result<(u64, Option<Bytes>), ViewError> {
    let mut sum = 0u64;
    let next = scan_batch(view, keys::inodes(volume).start..keys::all_dirents(volume).end, after, |key, record| {
        sum = sum.wrapping_add(record_hash(key, record, seed)?);
        Ok(())
    })?;
    Ok((sum, next))
}

/// Visits a bounded batch of records after `after`, and returns the cursor for the next batch.
pub(super) fn scan_batch(
    view: &dyn View,
    range: KeyRange,
    after: &Bytes,
    mut each: impl FnMut(&[u8], &Bytes) -> Result<(), ViewError>,
) -> Result<Option<Bytes>, ViewError> {
    let mut left = MAX_DIFF_MARKERS;
    let mut next = None;
    let start = range.start.max([&after[..], &[0]].concat().into());
    records::scan(view, start..range.end, |key, record| {
        each(key, record)?;
        left -= 1;
        next = (left == 0).then(|| Bytes::copy_from_slice(key));
        Ok(if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(next)
}

/// The contribution of a directory entry or an inode to the sum.
fn record_hash(key: &[u8], record: &Bytes, seed: u64) -> Result<u64, ViewError> {
    let of = |ino: Ino, what: u8| {
        let mut bytes = [what; 9];
        bytes[..8].copy_from_slice(&ino.0.to_be_bytes());
        xxh3_64_with_seed(&bytes, seed)
    };
    let (own, _) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
    if keys::is_dirent(key) {
        let named = match records::born(key, record)? {
            Dirent::Inode { ino, kind } => of(ino, kind as u8),
            Dirent::Junction(_) => 0,
        };
        return Ok(of(own, DIR_ENTRY_TAG).wrapping_add(named));
    }
    let inode: Inode = records::born(key, record)?;
    // Snapshots do not contain unlinked inodes.
    if inode.nlink == 0 {
        return Ok(0);
    }
    let (names, within) = match inode.kind {
        Kind::Directory => (u64::from(own != Ino::ROOT), inode.size),
        _ => (u64::from(inode.nlink), 0),
    };
    let named = of(own, inode.kind as u8).wrapping_mul(names);
    Ok(named.wrapping_add(of(own, DIR_ENTRY_TAG).wrapping_mul(within)).wrapping_neg())
}
