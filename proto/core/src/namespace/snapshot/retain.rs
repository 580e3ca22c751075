//! Copy-on-write: retains old versions of changed records for the snapshots that see them. In a clone, also turns the
//! removal of an inherited record into a tombstone.

use bytes::Bytes;

use super::{NONE, Snapshot, SnapshotSummary, born};
use crate::broken::{self, Variant};
use crate::codec;
use crate::ids::{Epoch, Ino, SpaceId, VolumeId};
use crate::keys;
use crate::limits::MAX_CHANGES;
use crate::namespace::inode::{Extent, ExtentBody, Inode};
use crate::namespace::layers::Layers;
use crate::namespace::records::{self, damaged};
use crate::record::{ChunkRef, Head};
use crate::view::{Overlay, View, ViewError};

/// The maximum number of snapshots to walk back to find one from before an inode was unlinked. Beyond that, the file is
/// assumed to be visible, and its data is reclaimed with the snapshots.
const MAX_LOOKBACK: usize = 64;

/// Compares a log entry's pending changes to a volume with the records `before`. Retains the versions that a snapshot
/// sees, and writes one change marker per record and epoch. `head` is the volume header after the change.
pub(crate) fn keep(before: &dyn View, out: &mut Overlay<'_>, volume: VolumeId, head: &Head) -> Result<(), ViewError> {
    let clone = head.origin.is_some();
    // Fast path that reads no record: the volume has never had a snapshot.
    if head.epoch <= Epoch(1) && !clone {
        return Ok(());
    }
    let mut kept: SnapshotSummary = records::get(out, &keys::kept(volume))?.unwrap_or_default();
    if kept.newest == NONE && !clone {
        return Ok(());
    }
    assert!(out.changed() <= MAX_CHANGES, "operations stay within the limit of changed records per command");
    let seen_before = Layers::now(before, volume, head)?;
    let below = seen_before.inherited();
    let range = keys::versioned(volume);
    let changed: Vec<(Bytes, Option<Bytes>)> =
        out.changes().range(range).map(|(key, change)| (key.clone(), change.clone())).collect();
    let mut visibility = Visibility { before: &seen_before, volume, newest: kept.newest, clone, inode: None };
    let held = kept.bytes;
    let mut own = UnsharedDelta::default();
    for (key, change) in changed {
        let there = before.get(&key)?;
        let gone = there.as_ref().is_some_and(|there| codec::is_gone(there));
        if gone && change.is_none() {
            // It was created and removed again within this entry; keep the existing tombstone.
            out.undo(&key);
            continue;
        }
        let mut stays = change.is_some();
        if clone {
            own.less += bytes(&key, there.as_deref())?;
            own.more += bytes(&key, change.as_deref())?;
        }
        let lower = match &below {
            Some(below) if there.is_none() || !stays => below.get(&key)?,
            _ => None,
        };
        if lower.is_some() && !stays && !broken::is(Variant::GoneForgotten) {
            out.put(key.clone(), codec::encode_gone(head.epoch));
            stays = true;
        }
        let inherited = there.is_none();
        if inherited
            && !broken::is(Variant::CloneUncounted)
            && let Some(lower) = &lower
        {
            // The origin still holds the extent.
            restore_reference(before, out, head.space, &key, lower)?;
        }
        let mut seen = false;
        if let Some(old) = there.or(lower) {
            let born = born(&key, &old)?;
            if born == head.epoch {
                // Born in this epoch: it already has a marker, and no snapshot sees it.
                continue;
            }
            seen = visibility.is_visible(&key, &old, born)? && !broken::is(Variant::PastForgotten);
            if seen {
                kept.bytes += bytes(&key, Some(&old))?;
                restore_reference(before, out, head.space, &key, &old)?;
                out.put(keys::past(&key, head.epoch), old);
            }
        }
        // A removed record that no snapshot sees needs no marker.
        if seen || stays {
            out.put(keys::changed(head.epoch, &key), codec::encode(&true));
        }
    }
    if kept.bytes != held {
        out.put(keys::kept(volume), codec::encode(&kept));
    }
    own.store(out, volume)
}

/// The change in a clone's unshared bytes.
#[derive(Default)]
struct UnsharedDelta {
    more: u64,
    less: u64,
}

impl UnsharedDelta {
    fn store(self, out: &mut Overlay<'_>, volume: VolumeId) -> Result<(), ViewError> {
        if self.more != self.less {
            let key = keys::own(volume);
            let own: u64 = records::get(out, &key)?.unwrap_or_default();
            out.put(key, codec::encode(&(own + self.more - self.less)));
        }
        Ok(())
    }
}

/// The length of the extent in a record; 0 for other records.
fn bytes(key: &[u8], value: Option<&[u8]>) -> Result<u64, ViewError> {
    let extent = value.map(|value| records::extent(key, value)).transpose()?.flatten();
    Ok(extent.map_or(0, |extent| u64::from(extent.len)))
}

/// Undoes the operation's release of a chunk reference, because the extent survives as an old version or in a clone's
/// origin.
fn restore_reference(
    before: &dyn View,
    out: &mut Overlay<'_>,
    space: SpaceId,
    record: &[u8],
    value: &[u8],
) -> Result<(), ViewError> {
    let Some(Extent { body: ExtentBody::Chunk { chunk, .. }, .. }) = records::extent(record, value)? else {
        return Ok(());
    };
    let key = keys::chunk(space, chunk);
    let Some(was) = records::get::<ChunkRef>(before, &key)? else {
        return Err(damaged(&key, &codec::CodecError::Invalid("missing reference count for a referenced chunk")));
    };
    let count = match records::get::<ChunkRef>(out, &key)? {
        Some(now) => now.count + 1,
        None => {
            // It had a count before, so this entry freed it.
            out.undo(&keys::freed(space, chunk));
            1
        }
    };
    if count == was.count {
        out.undo(&key);
    } else {
        out.put(key, codec::encode(&ChunkRef { count, ..was }));
    }
    Ok(())
}

/// Decides which records the snapshots of a volume see.
struct Visibility<'a> {
    before: &'a dyn View,
    volume: VolumeId,
    newest: Epoch,
    clone: bool,
    /// A cache of the last inode read.
    inode: Option<(Ino, Option<(Epoch, Inode)>)>,
}

impl Visibility<'_> {
    /// Whether any snapshot sees a current record that was born in the epoch `born`.
    fn is_visible(&mut self, key: &[u8], value: &[u8], born: Epoch) -> Result<bool, ViewError> {
        if self.newest < born {
            return Ok(false);
        }
        Ok(match self.unreachable_since(key, value)? {
            Some(since) => self.newest_before(since)? >= born,
            None => true,
        })
    }

    /// The epoch since which a record has been unreachable, because its inode is unlinked or it awaits removal after a
    /// truncation. Later snapshots do not see it; otherwise they would retain data that was deleted before they were
    /// taken.
    fn unreachable_since(&mut self, key: &[u8], value: &[u8]) -> Result<Option<Epoch>, ViewError> {
        let (ino, rest) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
        if keys::is_dirent(key) || codec::is_gone(value) {
            return Ok(None);
        }
        if keys::is_inode(key) {
            let (born, inode) = codec::decode_born::<Inode>(value).map_err(|err| damaged(key, &err))?;
            // In a clone it must be retained, because it may shadow a linked inode of the origin.
            return Ok((inode.nlink == 0 && !self.clone).then_some(born));
        }
        let Some((since, inode)) = self.inode(ino)? else { return Ok(None) };
        if inode.nlink == 0 {
            return Ok(Some(*since));
        }
        if !keys::is_extent(key) {
            return Ok(None);
        }
        let (generation, _) = keys::extent_rest(rest).map_err(|err| damaged(key, &err))?;
        let extent: Extent = records::born(key, value)?;
        let cut = generation != inode.generation || inode.cut_at.is_some_and(|cut| extent.offset >= cut);
        Ok(cut.then_some(*since))
    }

    fn inode(&mut self, ino: Ino) -> Result<Option<&(Epoch, Inode)>, ViewError> {
        if self.inode.as_ref().is_none_or(|(known, _)| *known != ino) {
            let key = keys::inode(self.volume, ino);
            let found = self.before.get(&key)?.map(|value| codec::decode_born(&value));
            self.inode = Some((ino, found.transpose().map_err(|err| damaged(&key, &err))?));
        }
        Ok(self.inode.as_ref().and_then(|(_, inode)| inode.as_ref()))
    }

    /// The newest snapshot that was taken before an epoch began.
    fn newest_before(&self, epoch: Epoch) -> Result<Epoch, ViewError> {
        let mut found = self.newest;
        for _ in 0..MAX_LOOKBACK {
            if found < epoch {
                break;
            }
            let at: Option<Snapshot> = records::get(self.before, &keys::snapshot(self.volume, found))?;
            found = at.map_or(NONE, |at| at.before);
        }
        Ok(found)
    }
}
