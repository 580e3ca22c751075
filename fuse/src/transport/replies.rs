//! Sends the results of requests through fuser's reply types.

use std::io::IoSlice;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use fuser::{
    FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, LockType, ReplyAttr, ReplyCopyFileRange,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek,
    ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, StatxAttr,
};
use weft_core::limits::MAX_NAME;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::time::Timestamp;

use super::calls::Fail;
use crate::request::{Attributes, Created, Entry, FileLock, Opened, Statfs, Xattr};

/// The preferred I/O size that `stat` reports, and the block size of `statfs`.
const BLOCK_BYTES: u32 = 4096;
/// The unit of `st_blocks`.
const STAT_BLOCK: u64 = 512;
/// Inode numbers are never reused.
pub(super) const GENERATION: Generation = Generation(0);

/// A reply of fuser that can carry a `T`.
pub(super) trait Respond<T>: Fail {
    fn respond(self, result: T);
}

macro_rules! fail_with_errno {
    ($($reply:ty),*) => {$(
        impl Fail for $reply {
            fn fail(self, errno: i32) {
                self.error(fuser::Errno::from_i32(errno));
            }
        }
    )*};
}

fail_with_errno!(ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry);
fail_with_errno!(ReplyCopyFileRange, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr);

impl Respond<()> for ReplyEmpty {
    fn respond(self, (): ()) {
        self.ok();
    }
}

impl Respond<Entry> for ReplyEntry {
    fn respond(self, Entry { node, attr, ttl }: Entry) {
        self.entry_with_ttls(&ttl.attr, &ttl.name, &file_attr(node.0, &attr), GENERATION);
    }
}

impl Respond<Attributes> for ReplyAttr {
    fn respond(self, found: Attributes) {
        self.attr(&found.ttl, &file_attr(found.st_ino, &found.attr));
    }
}

impl Respond<Attributes> for ReplyStatx {
    fn respond(self, found: Attributes) {
        let attr = file_attr(found.st_ino, &found.attr);
        self.statx(&found.ttl, &StatxAttr { btime: Some(attr.crtime), ..attr.into() });
    }
}

impl Respond<Opened> for ReplyOpen {
    fn respond(self, opened: Opened) {
        self.opened(FileHandle(opened.handle.0), open_flags(opened));
    }
}

impl Respond<Created> for ReplyCreate {
    fn respond(self, Created { entry: Entry { node, attr, ttl }, opened }: Created) {
        let attr = file_attr(node.0, &attr);
        let handle = FileHandle(opened.handle.0);
        self.created_with_ttls(&ttl.attr, &ttl.name, &attr, GENERATION, handle, open_flags(opened));
    }
}

impl Respond<Bytes> for ReplyData {
    fn respond(self, bytes: Bytes) {
        self.data(&bytes);
    }
}

impl Respond<Vec<Bytes>> for ReplyData {
    fn respond(self, parts: Vec<Bytes>) {
        self.data_vectored(&parts.iter().map(|part| IoSlice::new(part)).collect::<Vec<_>>());
    }
}

impl Respond<u32> for ReplyWrite {
    fn respond(self, len: u32) {
        self.written(len);
    }
}

impl Respond<u64> for ReplyCopyFileRange {
    fn respond(self, copied: u64) {
        self.copied(copied);
    }
}

impl Respond<u64> for ReplyLseek {
    fn respond(self, offset: u64) {
        self.offset(offset);
    }
}

impl Respond<Option<FileLock>> for ReplyLock {
    fn respond(self, conflict: Option<FileLock>) {
        match conflict {
            Some(FileLock { first, last, write: Some(write), pid, .. }) => {
                self.locked(first, last, if write { LockType::Write } else { LockType::Read }, pid);
            }
            _ => self.locked(0, 0, LockType::Unlock, 0),
        }
    }
}

impl Respond<Statfs> for ReplyStatfs {
    fn respond(self, found: Statfs) {
        let blocks = found.bytes.div_ceil(BLOCK_BYTES.into());
        let free = found.free_bytes / u64::from(BLOCK_BYTES);
        self.statfs(blocks, free, free, found.inodes, found.free_inodes, BLOCK_BYTES, MAX_NAME as u32, BLOCK_BYTES);
    }
}

impl Respond<Xattr> for ReplyXattr {
    fn respond(self, found: Xattr) {
        match found {
            Xattr::Bytes(bytes) => self.data(&bytes),
            Xattr::Len(len) => self.size(len),
        }
    }
}

fn open_flags(opened: Opened) -> FopenFlags {
    let mut flags = FopenFlags::empty();
    flags.set(FopenFlags::FOPEN_KEEP_CACHE, opened.keep_cache);
    flags.set(FopenFlags::FOPEN_NOFLUSH, opened.no_flush);
    flags.set(FopenFlags::FOPEN_DIRECT_IO, opened.direct);
    flags
}

pub(super) fn file_attr(st_ino: u64, attr: &Attr) -> FileAttr {
    FileAttr {
        ino: INodeNo(st_ino),
        size: attr.size,
        blocks: attr.allocated.div_ceil(STAT_BLOCK),
        atime: system_time(attr.atime),
        mtime: system_time(attr.mtime),
        ctime: system_time(attr.ctime),
        crtime: system_time(attr.btime),
        kind: file_type(attr.kind),
        perm: attr.mode & 0o7777,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

pub(super) fn file_type(kind: Kind) -> FileType {
    match kind {
        Kind::File => FileType::RegularFile,
        Kind::Directory => FileType::Directory,
        Kind::Symlink => FileType::Symlink,
        Kind::Fifo => FileType::NamedPipe,
        Kind::Socket => FileType::Socket,
        Kind::CharDevice => FileType::CharDevice,
        Kind::BlockDevice => FileType::BlockDevice,
    }
}

/// Nanoseconds count forwards from the whole second, also before 1970.
fn system_time(time: Timestamp) -> SystemTime {
    let seconds = Duration::from_secs(time.secs.unsigned_abs());
    let whole = if time.secs < 0 { UNIX_EPOCH.checked_sub(seconds) } else { UNIX_EPOCH.checked_add(seconds) };
    whole.and_then(|whole| whole.checked_add(Duration::from_nanos(time.nanos.into()))).unwrap_or(UNIX_EPOCH)
}

/// The inverse of [`system_time`].
pub(super) fn timestamp(time: SystemTime) -> Timestamp {
    const NANOS: i128 = 1_000_000_000;
    let nanos = match time.duration_since(UNIX_EPOCH) {
        Ok(after) => after.as_nanos() as i128,
        Err(before) => -(before.duration().as_nanos() as i128),
    };
    Timestamp { secs: nanos.div_euclid(NANOS) as i64, nanos: nanos.rem_euclid(NANOS) as u32 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_time_survives_the_conversion() {
        for secs in [i64::MIN, -3, -1, 0, 1_800_000_000, i64::MAX] {
            for nanos in [0, 1, 999_999_999] {
                assert_eq!(timestamp(system_time(Timestamp { secs, nanos })), Timestamp { secs, nanos });
            }
        }
    }
}
