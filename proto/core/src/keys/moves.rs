//! Keys of the [moves](crate::namespace::moves) that brought data under policies.

use bytes::Bytes;

use super::{GUARDS, Key, KeyRange, prefixed};
use crate::codec::CodecError;
use crate::codec::wire::{Code, Reader};
use crate::governance::hints::Birth;
use crate::ids::{Ino, SpaceId, VolumeId};

pub(super) const UNFOLLOWED: u8 = 0x2c;

const SUMMARY: u8 = 0;
const RECORDS: u8 = 1;
const NAMED: u8 = 2;
const ORIGINS: u8 = 3;
const QUEUE: u8 = 4;
const SEARCHED: u8 = 5;
const FORK: u8 = 6;

/// The length of a [`prefix`].
const PREFIX_LEN: usize = 11;

fn prefix(space: SpaceId, kind: u8) -> Key {
    Key::of(GUARDS).u64(space.0).u8(15).u8(kind)
}

/// The summary of a space's moves.
pub(crate) fn move_summary(space: SpaceId) -> Bytes {
    prefix(space, SUMMARY).done()
}

/// The records of an inode's moves.
pub(crate) fn moves(space: SpaceId, inode: Birth) -> Bytes {
    prefix(space, RECORDS).u64(inode.ino.0).u64(inode.time.secs as u64).u32(inode.time.nanos).done()
}

/// All [`moves`] keys of a space.
pub(crate) fn all_moves(space: SpaceId) -> KeyRange {
    prefixed(&prefix(space, RECORDS).done())
}

/// An attachment that the record of a removed directory names.
pub(crate) fn moved_under(space: SpaceId, attachment: u64) -> Bytes {
    prefix(space, NAMED).u64(attachment).done()
}

/// The volumes that a clone was made from.
pub(crate) fn clone_origins(space: SpaceId, clone: VolumeId) -> Bytes {
    prefix(space, ORIGINS).u64(clone.0).done()
}

/// The first inode number that a clone gives out.
pub(crate) fn clone_fork(space: SpaceId, clone: VolumeId) -> Bytes {
    prefix(space, FORK).u64(clone.0).done()
}

/// An inode that the leader has yet to examine.
pub(crate) fn queued_move(space: SpaceId, volume: VolumeId, ino: Ino) -> Bytes {
    prefix(space, QUEUE).u64(volume.0).u64(ino.0).done()
}

/// All [`queued_move`] keys of a space.
pub(crate) fn queued_moves(space: SpaceId) -> KeyRange {
    prefixed(&prefix(space, QUEUE).done())
}

/// The attachments of a space whose trees have been searched.
pub(crate) fn searched_attachments(space: SpaceId) -> Bytes {
    prefix(space, SEARCHED).done()
}

/// What follows the space in a [`moves`] or [`queued_move`] key.
pub(crate) fn move_parts<T: Code>(key: &[u8]) -> Result<T, CodecError> {
    Code::take(&mut Reader::new(key.get(PREFIX_LEN..).ok_or(CodecError::Short)?))
}

/// A space that has a [`queued_move`].
pub(crate) fn unfollowed(space: SpaceId) -> Bytes {
    Key::of(UNFOLLOWED).u64(space.0).done()
}

/// All [`unfollowed`] keys.
pub(crate) fn all_unfollowed() -> KeyRange {
    prefixed(&[UNFOLLOWED])
}
