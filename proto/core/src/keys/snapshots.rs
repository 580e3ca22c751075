//! Keys of snapshots and clones. Most are in the volume's own tables, so they are deleted with the volume.
//!
//! Old versions (`past` records) sort by their original key, then by the epoch in which they were superseded. No key of
//! a volume's record is a prefix of another, so this order holds across whole tables.

use bytes::{BufMut, Bytes};

use super::{CUTS, DIRENT, EXTENT, INODE, Key, KeyRange, LEASES, SITE, VOLUME, XATTR, prefixed, table};
use crate::codec::CodecError;
use crate::codec::wire::{Code, Reader};
use crate::ids::{Epoch, Ino, VolumeId};
use crate::name::Name;

/// Outside the per-volume tables, so that a leader finds all pending work with one scan.
pub(super) const DYING: u8 = 120;
pub(super) const SCHEDULES: u8 = 121;
pub(super) const CLONES: u8 = 122;
pub(super) const SETTLING: u8 = 123;
pub(super) const FENCES: u8 = 130;

const PAST: u8 = 120;
const CHANGED: u8 = 121;
const SNAPSHOT: u8 = 122;
const SNAPSHOT_NAME: u8 = 123;
const KEPT: u8 = 124;
const OWN: u8 = 125;
const SNAPSHOT_HOLD: u8 = 126;

/// The offset of the table byte in a volume's key, after the first byte and the volume id.
const TABLE_AT: usize = 9;

impl Key {
    fn raw(mut self, bytes: &[u8]) -> Key {
        self.0.put_slice(bytes);
        self
    }
}

/// The fence of a volume.
pub(crate) fn fence(volume: VolumeId) -> Bytes {
    Key::of(FENCES).u64(volume.0).done()
}

/// The epoch in which a volume was last promoted.
pub(crate) fn promotion_epoch(volume: VolumeId) -> Bytes {
    Key::of(FENCES).u64(volume.0).u8(1).done()
}

/// A replaced volume, whose catalog entries have stayed in its former slot.
pub(crate) fn site_replaced(volume: VolumeId) -> Bytes {
    Key::of(SITE).u8(131).u64(volume.0).done()
}

/// A catalog entry of a replaced volume that has been overwritten since.
pub(crate) fn site_saved_entry(volume: VolumeId, dir: Ino) -> Bytes {
    Key::of(SITE).u8(132).u64(volume.0).u64(dir.0).done()
}

/// The unfinished promotion of a volume.
pub(crate) fn site_promotion(volume: VolumeId) -> Bytes {
    Key::of(SITE).u8(130).u64(volume.0).done()
}

/// The range of a volume's versioned records, which snapshots see: inodes, directory entries, extents and extended
/// attributes.
pub(crate) fn versioned(volume: VolumeId) -> KeyRange {
    table(volume, INODE).done()..prefixed(&table(volume, XATTR).done()).end
}

/// Whether `key` is the key of a versioned record of `volume`.
pub(crate) fn is_versioned(volume: VolumeId, key: &[u8]) -> bool {
    key.len() > TABLE_AT
        && key[0] == VOLUME
        && key[1..TABLE_AT] == volume.0.to_be_bytes()
        && (INODE..=XATTR).contains(&key[TABLE_AT])
}

/// The same key in another volume. Also works for the bounds of key ranges.
pub(crate) fn moved(key: &[u8], volume: VolumeId) -> Bytes {
    Key::of(VOLUME).u64(volume.0).raw(&key[TABLE_AT..]).done()
}

/// Whether a versioned key is that of an inode.
pub(crate) fn is_inode(key: &[u8]) -> bool {
    key.get(TABLE_AT) == Some(&INODE)
}

/// Whether a versioned key is that of an extent.
pub(crate) fn is_extent(key: &[u8]) -> bool {
    key.get(TABLE_AT) == Some(&EXTENT)
}

/// Whether a versioned key is that of an extended attribute.
pub(crate) fn is_xattr(key: &[u8]) -> bool {
    key.get(TABLE_AT) == Some(&XATTR)
}

/// Whether a versioned key is that of a directory entry.
pub(crate) fn is_dirent(key: &[u8]) -> bool {
    key.get(TABLE_AT) == Some(&DIRENT)
}

/// The old version of a record that was changed or removed in epoch `death`.
pub(crate) fn past(key: &[u8], death: Epoch) -> Bytes {
    past_from(key).u64(death.0).done()
}

fn past_from(key: &[u8]) -> Key {
    Key::of(VOLUME).raw(&key[1..TABLE_AT]).u8(PAST).raw(&key[TABLE_AT..])
}

/// The old versions of a record that were superseded after `epoch`, oldest first.
pub(crate) fn past_after(key: &[u8], epoch: Epoch) -> KeyRange {
    past(key, Epoch(epoch.0.saturating_add(1)))..prefixed(&past_from(key).done()).end
}

/// The old versions of the records between two keys. `from` must be a versioned key or a prefix of one.
pub(crate) fn past_between(volume: VolumeId, from: &[u8], to: &[u8]) -> KeyRange {
    let start = table(volume, PAST).raw(from.get(TABLE_AT..).unwrap_or_default()).done();
    let end = match to.get(TABLE_AT..) {
        Some(rest) if to[..TABLE_AT] == from[..TABLE_AT] => table(volume, PAST).raw(rest).done(),
        _ => all_past(volume).end,
    };
    start..end
}

/// All old versions in a volume.
pub(crate) fn all_past(volume: VolumeId) -> KeyRange {
    prefixed(&table(volume, PAST).done())
}

/// All old versions of a volume's extents.
pub(crate) fn past_extents(volume: VolumeId) -> KeyRange {
    prefixed(&table(volume, PAST).u8(EXTENT).done())
}

/// All old versions of a volume's extended attributes.
pub(crate) fn past_xattrs(volume: VolumeId) -> KeyRange {
    prefixed(&table(volume, PAST).u8(XATTR).done())
}

/// All old versions of a volume's directory entries.
pub(crate) fn past_dirents(volume: VolumeId) -> KeyRange {
    prefixed(&table(volume, PAST).u8(DIRENT).done())
}

/// Whether a key of any table is that of a directory entry, or of an old version of one.
pub(crate) fn is_stored_dirent(key: &[u8]) -> bool {
    key.first() == Some(&VOLUME) && matches!(key.get(TABLE_AT..), Some([DIRENT, ..] | [PAST, DIRENT, ..]))
}

/// Whether `key` is the key of an old version of an extent.
pub(crate) fn is_past_extent(key: &[u8]) -> bool {
    key.get(TABLE_AT..TABLE_AT + 2).is_some_and(|tables| tables == [PAST, EXTENT])
}

/// Splits a [`past`] key into the original key and the epoch in which the version was superseded.
pub(crate) fn past_parts(key: &[u8]) -> Result<(Bytes, Epoch), CodecError> {
    let rest = key.get(TABLE_AT + 1..).ok_or(CodecError::Short)?;
    let (rest, death) = rest.split_last_chunk::<8>().ok_or(CodecError::Short)?;
    Ok((Key::of(VOLUME).raw(&key[1..TABLE_AT]).raw(rest).done(), Epoch(u64::from_be_bytes(*death))))
}

/// A change marker: the record was created, changed or removed in `epoch`.
pub(crate) fn changed(epoch: Epoch, key: &[u8]) -> Bytes {
    Key::of(VOLUME).raw(&key[1..TABLE_AT]).u8(CHANGED).u64(epoch.0).raw(&key[TABLE_AT..]).done()
}

/// The change markers of the epochs after `after`, up to and including `until`.
pub(crate) fn changed_between(volume: VolumeId, after: Epoch, until: Option<Epoch>) -> KeyRange {
    let first_after = |epoch: Epoch| table(volume, CHANGED).u64(epoch.0.saturating_add(1)).done();
    first_after(after)..until.map_or_else(|| prefixed(&table(volume, CHANGED).done()).end, first_after)
}

/// One epoch's change markers for directory entries.
pub(crate) fn changed_names(volume: VolumeId, epoch: Epoch) -> KeyRange {
    prefixed(&table(volume, CHANGED).u64(epoch.0).u8(DIRENT).done())
}

/// One epoch's change markers for extents.
pub(crate) fn changed_extents(volume: VolumeId, epoch: Epoch) -> KeyRange {
    prefixed(&table(volume, CHANGED).u64(epoch.0).u8(EXTENT).done())
}

/// Splits a [`changed`] key into the epoch and the record's key.
pub(crate) fn changed_parts(key: &[u8]) -> Result<(Epoch, Bytes), CodecError> {
    let rest = key.get(TABLE_AT + 1..).ok_or(CodecError::Short)?;
    let (epoch, rest) = rest.split_first_chunk::<8>().ok_or(CodecError::Short)?;
    Ok((Epoch(u64::from_be_bytes(*epoch)), Key::of(VOLUME).raw(&key[1..TABLE_AT]).raw(rest).done()))
}

/// A snapshot.
pub(crate) fn snapshot(volume: VolumeId, epoch: Epoch) -> Bytes {
    table(volume, SNAPSHOT).u64(epoch.0).done()
}

/// A volume's snapshots after an epoch, oldest first.
pub(crate) fn snapshots(volume: VolumeId, after: Epoch) -> KeyRange {
    snapshot(volume, Epoch(after.0.saturating_add(1)))..prefixed(&table(volume, SNAPSHOT).done()).end
}

/// Maps a snapshot's name to its epoch.
pub(crate) fn snapshot_name(volume: VolumeId, name: &Name) -> Bytes {
    table(volume, SNAPSHOT_NAME).name(name.as_bytes()).done()
}

/// A volume's snapshot names, or only those after `after`.
pub(crate) fn snapshot_names(volume: VolumeId, after: Option<&Name>) -> KeyRange {
    let all = prefixed(&table(volume, SNAPSHOT_NAME).done());
    // As for directory entries: sorts after the name itself, and not after any name that it is a prefix of.
    let from = after.map(|name| table(volume, SNAPSHOT_NAME).raw(name.as_bytes()).u8(1).done());
    from.unwrap_or(all.start)..all.end
}

/// A hold on a snapshot, by the encoded identity of its release.
pub(crate) fn snapshot_hold(volume: VolumeId, epoch: Epoch, holder: &[u8]) -> Bytes {
    table(volume, SNAPSHOT_HOLD).u64(epoch.0).raw(holder).done()
}

/// The holds on all of a volume's snapshots, or on one.
pub(crate) fn snapshot_holds(volume: VolumeId, epoch: Option<Epoch>) -> KeyRange {
    match epoch {
        Some(epoch) => prefixed(&snapshot_hold(volume, epoch, &[])),
        None => prefixed(&table(volume, SNAPSHOT_HOLD).done()),
    }
}

/// The totals of the data that a volume retains for its snapshots.
pub(crate) fn kept(volume: VolumeId) -> Bytes {
    table(volume, KEPT).done()
}

/// A snapshot that is being deleted.
pub(crate) fn dying(volume: VolumeId, epoch: Epoch) -> Bytes {
    Key::of(DYING).u64(volume.0).u64(epoch.0).done()
}

/// A volume's snapshots after an epoch that are being deleted, oldest first.
pub(crate) fn dying_of(volume: VolumeId, after: Epoch) -> KeyRange {
    dying(volume, Epoch(after.0.saturating_add(1)))..prefixed(&Key::of(DYING).u64(volume.0).done()).end
}

/// All snapshots that are being deleted, starting at volume `from`.
pub(crate) fn all_dying(from: VolumeId) -> KeyRange {
    Key::of(DYING).u64(from.0).done()..prefixed(&[DYING]).end
}

/// A volume's snapshot schedule.
pub(crate) fn schedule(volume: VolumeId) -> Bytes {
    Key::of(SCHEDULES).u64(volume.0).done()
}

/// All schedules of a group.
pub(crate) fn schedules() -> KeyRange {
    prefixed(&[SCHEDULES])
}

/// Records that `volume` is a clone that depends on a snapshot of volume `of`.
pub(crate) fn clone(of: VolumeId, epoch: Epoch, volume: VolumeId) -> Bytes {
    Key::of(CLONES).u64(of.0).u64(epoch.0).u64(volume.0).done()
}

/// All clones that depend on a volume, or on one of its snapshots.
pub(crate) fn clones_of(of: VolumeId, epoch: Option<Epoch>) -> KeyRange {
    let all = Key::of(CLONES).u64(of.0);
    let key = match epoch {
        Some(epoch) => all.u64(epoch.0),
        None => all,
    };
    prefixed(&key.done())
}

/// The snapshot's epoch and the clone's id in a [`clone`] key.
pub(crate) fn clone_parts(key: &[u8]) -> Result<(Epoch, VolumeId), CodecError> {
    let mut from = Reader::new(key.get(TABLE_AT..).ok_or(CodecError::Short)?);
    let parts = Code::take(&mut from)?;
    from.end()?;
    Ok(parts)
}

/// The progress of a clone that is being flattened.
pub(crate) fn settling(volume: VolumeId) -> Bytes {
    Key::of(SETTLING).u64(volume.0).done()
}

/// All clones that are being flattened.
pub(crate) fn all_settling() -> KeyRange {
    prefixed(&[SETTLING])
}

/// The number of bytes in a clone's own extents.
pub(crate) fn own(volume: VolumeId) -> Bytes {
    table(volume, OWN).done()
}

/// A volume's files with a pending truncation.
pub(crate) fn cuts_of(volume: VolumeId) -> KeyRange {
    prefixed(&Key::of(CUTS).u64(volume.0).done())
}

/// All leases in a volume.
pub(crate) fn leases_of(volume: VolumeId) -> KeyRange {
    prefixed(&Key::of(LEASES).u64(volume.0).done())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys;

    const VOLUME_7: VolumeId = VolumeId(7);

    fn name(text: &'static str) -> Name {
        Name::parse(text).expect("a valid name")
    }

    #[test]
    fn old_versions_sort_by_their_original_key() {
        let names = ["a", "a\u{1}", "ab", "b"].map(name);
        let records: Vec<Bytes> = [keys::inode(VOLUME_7, Ino(5)), keys::inode(VOLUME_7, Ino(6))]
            .into_iter()
            .chain(names.iter().map(|name| keys::dirent(VOLUME_7, Ino(5), name)))
            .chain([9, 10].map(|end| keys::extent(VOLUME_7, Ino(5), 1, end)))
            .collect();
        assert!(records.is_sorted());
        let all: Vec<Bytes> = records.iter().flat_map(|key| [2, 3, 300].map(|death| past(key, Epoch(death)))).collect();
        assert!(all.is_sorted());
        for key in &records {
            assert!(is_versioned(VOLUME_7, key) && !is_versioned(VolumeId(8), key));
            assert_eq!(past_parts(&past(key, Epoch(300))), Ok((key.clone(), Epoch(300))));
            assert_eq!(changed_parts(&changed(Epoch(4), key)), Ok((Epoch(4), key.clone())));
            assert!(!is_versioned(VOLUME_7, &past(key, Epoch(3))) && !is_versioned(VOLUME_7, &changed(Epoch(3), key)));
            let range = past_after(key, Epoch(2));
            let later: Vec<&Bytes> = all.iter().filter(|past| range.contains(*past)).collect();
            assert_eq!(later, [&past(key, Epoch(3)), &past(key, Epoch(300))]);
        }
        // The entries after a given name, as a paginated readdir requests them.
        let entries = keys::dirents(VOLUME_7, Ino(5), Some(&names[0]));
        let range = past_between(VOLUME_7, &entries.start, &entries.end);
        let later = all.iter().filter(|past| range.contains(*past)).count();
        assert_eq!(later, 3 * 3);
    }

    #[test]
    fn clones_are_indexed_by_their_origin_snapshot() {
        let key = clone(VOLUME_7, Epoch(5), VolumeId(9));
        assert_eq!(clone_parts(&key), Ok((Epoch(5), VolumeId(9))));
        let within = |range: KeyRange| range.contains(&key);
        assert!(within(clones_of(VOLUME_7, None)) && within(clones_of(VOLUME_7, Some(Epoch(5)))));
        assert!(!within(clones_of(VOLUME_7, Some(Epoch(4)))) && !within(clones_of(VolumeId(8), None)));
        let record = keys::dirent(VOLUME_7, Ino(5), &name("a"));
        assert_eq!(moved(&record, VolumeId(8)), keys::dirent(VolumeId(8), Ino(5), &name("a")));
    }

    #[test]
    fn change_markers_are_selected_by_epoch_range() {
        let key = keys::inode(VOLUME_7, Ino(5));
        let within = |after, until: Option<u64>| {
            let range = changed_between(VOLUME_7, Epoch(after), until.map(Epoch));
            (1..9u64).filter(|epoch| range.contains(&changed(Epoch(*epoch), &key))).collect::<Vec<_>>()
        };
        assert_eq!(within(3, Some(5)), [4, 5]);
        assert_eq!(within(5, None), [6, 7, 8]);
        assert_eq!(within(0, Some(1)), [1]);
    }
}
