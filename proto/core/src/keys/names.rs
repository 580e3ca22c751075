//! Keys of the [index of names](crate::namespace::names).
//!
//! All kinds of key are two ids, followed by the place of the directory entry: the epoch in which it was superseded
//! (0 if it is current), its directory and its name. For a file the directory comes first, so that a reader can skip it.

use bytes::Bytes;

use super::{Key, KeyRange, name_rest, prefixed};
use crate::codec::CodecError;
use crate::ids::{Epoch, Ino, SlotId, SpaceId, VolumeId};
use crate::name::Name;

pub(super) const NAMES: u8 = 0x30;

const BACKFILL: u8 = 0;
const DIRECTORY: u8 = 1;
const JUNCTION: u8 = 2;
const HISTORY: u8 = 3;
const FILE: u8 = 4;
const FILE_BACKFILL: u8 = 5;

/// The key at which the backfill goes on.
pub(crate) fn name_backfill() -> Bytes {
    Key::of(NAMES).u8(BACKFILL).done()
}

/// The key at which the backfill of a newly guarded space goes on.
pub(crate) fn file_backfill(space: SpaceId) -> Bytes {
    Key::of(NAMES).u8(FILE_BACKFILL).u64(space.0).done()
}

/// All [`file_backfill`] keys.
pub(crate) fn file_backfills() -> KeyRange {
    prefixed(&[NAMES, FILE_BACKFILL])
}

/// The space of a [`file_backfill`] key.
pub(crate) fn backfilled_space(key: &[u8]) -> Result<SpaceId, CodecError> {
    let id = key.get(2..).and_then(<[u8]>::first_chunk::<8>).ok_or(CodecError::Short)?;
    Ok(SpaceId(u64::from_be_bytes(*id)))
}

/// An entry for the file `ino` that `volume` stores.
pub(crate) fn file_name(volume: VolumeId, ino: Ino, death: Epoch, dir: Ino, name: &Name) -> Bytes {
    Key::of(NAMES).u8(FILE).u64(volume.0).u64(ino.0).u64(dir.0).u64(death.0).name(name.as_bytes()).done()
}

/// The [`file_name`] keys of a file in one volume, from a directory on.
pub(crate) fn file_names(volume: VolumeId, ino: Ino, from: Ino) -> KeyRange {
    let prefix = || Key::of(NAMES).u8(FILE).u64(volume.0).u64(ino.0);
    prefix().u64(from.0).done()..prefixed(&prefix().done()).end
}

/// An entry for the directory `ino` that `volume` stores.
pub(crate) fn directory_name(volume: VolumeId, ino: Ino, death: Epoch, dir: Ino, name: &Name) -> Bytes {
    Key::of(NAMES).u8(DIRECTORY).u64(volume.0).u64(ino.0).u64(death.0).u64(dir.0).name(name.as_bytes()).done()
}

/// All [`directory_name`] keys of a directory in one volume.
pub(crate) fn directory_names(volume: VolumeId, ino: Ino) -> KeyRange {
    prefixed(&Key::of(NAMES).u8(DIRECTORY).u64(volume.0).u64(ino.0).done())
}

/// All [`directory_name`] keys of a volume.
pub(crate) fn all_directory_names(volume: VolumeId) -> KeyRange {
    prefixed(&Key::of(NAMES).u8(DIRECTORY).u64(volume.0).done())
}

/// A second [`directory_name`] for the history of a ledger, by which ledgers are listed.
pub(crate) fn history_name(volume: VolumeId, ino: Ino, death: Epoch, dir: Ino, name: &Name) -> Bytes {
    Key::of(NAMES).u8(HISTORY).u64(volume.0).u64(ino.0).u64(death.0).u64(dir.0).name(name.as_bytes()).done()
}

/// All [`history_name`] keys of a volume.
pub(crate) fn history_names(volume: VolumeId) -> KeyRange {
    prefixed(&Key::of(NAMES).u8(HISTORY).u64(volume.0).done())
}

/// The `ino` of a [`directory_name`] or [`history_name`] key, and the prefix that ends with it.
pub(crate) fn named_directory(key: &[u8]) -> Result<(Ino, &[u8]), CodecError> {
    let ino = key.get(10..).and_then(<[u8]>::first_chunk::<8>).ok_or(CodecError::Short)?;
    Ok((Ino(u64::from_be_bytes(*ino)), &key[..18]))
}

/// A junction to `slot` that `volume` stores.
pub(crate) fn junction_name(slot: SlotId, volume: VolumeId, death: Epoch, dir: Ino, name: &Name) -> Bytes {
    Key::of(NAMES).u8(JUNCTION).u64(slot.0).u64(volume.0).u64(death.0).u64(dir.0).name(name.as_bytes()).done()
}

/// All [`junction_name`] keys of a slot.
pub(crate) fn junction_names(slot: SlotId) -> KeyRange {
    prefixed(&Key::of(NAMES).u8(JUNCTION).u64(slot.0).done())
}

/// The volume, directory and name in a [`directory_name`], [`history_name`], [`file_name`] or [`junction_name`] key.
pub(crate) fn name_parts(key: &[u8]) -> Result<(VolumeId, Ino, Name), CodecError> {
    let id_at = |at: usize| {
        let id = key.get(at..).and_then(<[u8]>::first_chunk::<8>).ok_or(CodecError::Short)?;
        Ok::<_, CodecError>(u64::from_be_bytes(*id))
    };
    let volume = id_at(if key.get(1) == Some(&JUNCTION) { 10 } else { 2 })?;
    let dir = id_at(if key.get(1) == Some(&FILE) { 18 } else { 26 })?;

    let name = Name::parse(name_rest(&key[34..])?.to_vec()).map_err(|_| CodecError::Invalid("name"))?;
    Ok((VolumeId(volume), Ino(dir), name))
}
