//! Whether what was told fits together. A name of nothing would stop whoever looks it up, and a file with more names than it
//! says would be gone under the last of them: so all is weighed before anybody can see it.
//!
//! Each name weighs something for the inode that it stands for, and for the directory that it is in. Each inode takes away as
//! much for every name that it says it has, and for every one in it. Where all fits together a volume comes to 0. So it is with
//! what is shown, and then what was changed since must come to 0 as well: nothing else has to be looked at. The first time
//! everything is new, and the volume is weighed as it lies, which takes a scan and no look at single records.

use std::ops::ControlFlow;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::ids::{Ino, VolumeId};
use crate::keys;
use crate::limits::MAX_CHANGES_TOLD;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::records::{self, damaged};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// Where the number of an inode's kind would be, for the names in a directory.
const WITHIN: u8 = u8::MAX;

/// What some of the changes weigh that a transfer made, and behind which mark to go on. `seed` is random, and the same for all:
/// whoever tells the changes can't choose faults that make up for each other.
///
/// # Errors
/// The store failed. The refusal: there is no such volume.
pub fn weigh(
    view: &dyn View,
    volume: VolumeId,
    seed: u64,
    after: &Bytes,
) -> Result<Result<(u64, Option<Bytes>), Refusal>, ViewError> {
    let weighed = (|| {
        let shown = records::head(view, volume)?.shown;
        if super::book(view, volume)?.target.is_some_and(|target| target.base.id == 0) {
            return Ok(weigh_all(view, volume, seed, after)?);
        }
        let was = Layers::at(view, volume, shown)?;
        // No snapshot is taken of a mirror but the one that is shown next, so each record has one mark.
        let mut changed = Vec::new();
        let next = some(view, keys::changed_between(volume, shown, None), after, |mark, _| {
            let (_, key) = keys::changed_parts(mark).map_err(|err| damaged(mark, &err))?;
            if keys::is_dirent(&key) || keys::is_inode(&key) {
                changed.push(key);
            }
            Ok(())
        })?;
        let mut sum = 0u64;
        for key in changed {
            let within = |view: &dyn View| view.get(&key)?.map_or(Ok(0), |record| weight(&key, &record, seed));
            sum = sum.wrapping_add(within(view)?).wrapping_sub(within(&was)?);
        }
        Ok((sum, next))
    })();
    match weighed {
        Ok(weighed) => Ok(Ok(weighed)),
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Ok(Err(refusal)),
        Err(Fail::View(err)) => Err(err),
    }
}

/// The same of all inodes and names.
fn weigh_all(view: &dyn View, volume: VolumeId, seed: u64, after: &Bytes) -> Result<(u64, Option<Bytes>), ViewError> {
    let mut sum = 0u64;
    let next = some(view, (keys::inodes(volume).0, keys::all_dirents(volume).1), after, |key, record| {
        sum = sum.wrapping_add(weight(key, record, seed)?);
        Ok(())
    })?;
    Ok((sum, next))
}

/// Looks at some records behind a key, and says behind which to go on.
fn some(
    view: &dyn View,
    (from, to): (Bytes, Bytes),
    after: &Bytes,
    mut look: impl FnMut(&[u8], &Bytes) -> Result<(), ViewError>,
) -> Result<Option<Bytes>, ViewError> {
    let (mut left, mut next) = (MAX_CHANGES_TOLD, None);
    records::scan(view, (from.max([&after[..], &[0]].concat().into()), to), |key, record| {
        look(key, record)?;
        left -= 1;
        next = (left == 0).then(|| Bytes::copy_from_slice(key));
        Ok(if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(next)
}

/// What the record of a name or an inode weighs.
fn weight(key: &[u8], record: &Bytes, seed: u64) -> Result<u64, ViewError> {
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
        return Ok(of(own, WITHIN).wrapping_add(named));
    }
    let inode: Inode = records::born(key, record)?;
    // What has no name is in no snapshot.
    if inode.nlink == 0 {
        return Ok(0);
    }
    let (names, within) = match inode.kind {
        Kind::Directory => (u64::from(own != Ino::ROOT), inode.size),
        _ => (u64::from(inode.nlink), 0),
    };
    let named = of(own, inode.kind as u8).wrapping_mul(names);
    Ok(named.wrapping_add(of(own, WITHIN).wrapping_mul(within)).wrapping_neg())
}
