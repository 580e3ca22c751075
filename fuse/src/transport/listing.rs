//! One reply to READDIR or READDIRPLUS. Entries are collected first, because their TTLs can still be withdrawn.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use fuser::{FileAttr, INodeNo, ReplyDirectory, ReplyDirectoryPlus};
use parking_lot::Mutex;

use super::calls::{Call, Fail};
use super::dispatch::forget;
use super::replies::{BLOCK_BYTES, GENERATION, file_attr, file_type};
use crate::request::{DirItem, Errno, Handler, Listing, NodeId, Ttl};

/// The sizes of `fuse_dirent` without its name, and of `fuse_entry_out`.
const DIRENT_BYTES: usize = 24;
const ENTRY_BYTES: usize = 128;

/// A reply that takes directory entries.
pub(super) trait DirReply: Fail {
    /// Whether it answers READDIRPLUS.
    const PLUS: bool;
    /// Bytes of an entry before its name.
    const HEADER_BYTES: usize;
    /// Sends entries that are known to fit.
    fn send(self, items: &[DirItem], placeholders: &Placeholders);
}

impl DirReply for ReplyDirectory {
    const PLUS: bool = false;
    const HEADER_BYTES: usize = DIRENT_BYTES;

    fn send(mut self, items: &[DirItem], _: &Placeholders) {
        for item in items {
            let full = self.add(INodeNo(item.st_ino), item.next, file_type(item.kind), OsStr::from_bytes(&item.name));
            debug_assert!(!full, "the size of an entry was miscounted");
        }
        self.ok();
    }
}

impl DirReply for ReplyDirectoryPlus {
    const PLUS: bool = true;
    const HEADER_BYTES: usize = ENTRY_BYTES + DIRENT_BYTES;

    fn send(mut self, items: &[DirItem], placeholders: &Placeholders) {
        for item in items {
            let (attr, ttl) = match &item.attr {
                Some((attr, ttl)) => (file_attr(item.st_ino, attr), *ttl),
                None => (placeholders.add(item), Ttl::default()),
            };
            let name = OsStr::from_bytes(&item.name);
            let full = self.add_with_ttls(attr.ino, item.next, name, &ttl.attr, &ttl.name, &attr, GENERATION);
            debug_assert!(!full, "the size of an entry was miscounted");
        }
        self.ok();
    }
}

/// READDIRPLUS entries that were sent without attributes, counted by node.
///
/// The protocol marks such an entry with node 0, but fuser would then list it with `d_ino` 0 as well. An invalid size
/// has the same effect: the kernel lists the name, caches nothing, and returns the lookup with a FORGET. On a kernel
/// that may not check the size, READDIRPLUS is not negotiated.
#[derive(Default)]
pub(super) struct Placeholders(Mutex<HashMap<u64, u64>>);

impl Placeholders {
    fn add(&self, item: &DirItem) -> FileAttr {
        // The kernel never counts a lookup for these two.
        if !matches!(&item.name[..], b"." | b"..") {
            *self.0.lock().entry(item.st_ino).or_default() += 1;
        }
        FileAttr {
            ino: INodeNo(item.st_ino),
            size: u64::MAX,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: file_type(item.kind),
            perm: 0,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: BLOCK_BYTES,
            flags: 0,
        }
    }

    /// Subtracts a node's placeholders from a FORGET, and returns the number of real lookups in it.
    pub(super) fn subtract(&self, node: NodeId, lookups: u64) -> u64 {
        let mut counts = self.0.lock();
        let Some(count) = counts.remove(&node.0) else { return lookups };
        if count > lookups {
            counts.insert(node.0, count - lookups);
        }
        lookups.saturating_sub(count)
    }
}

pub(super) struct Items<R: DirReply> {
    call: Arc<Call<R>>,
    handler: Arc<dyn Handler>,
    placeholders: Arc<Placeholders>,
    free_bytes: usize,
    items: Vec<DirItem>,
}

impl<R: DirReply> Items<R> {
    pub(super) fn new(
        call: Arc<Call<R>>,
        handler: Arc<dyn Handler>,
        placeholders: Arc<Placeholders>,
        free_bytes: usize,
    ) -> Items<R> {
        Items { call, handler, placeholders, free_bytes, items: Vec::new() }
    }
}

impl<R: DirReply> fmt::Debug for Items<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Items")
    }
}

impl<R: DirReply> Listing for Items<R> {
    fn add(&mut self, item: &DirItem) -> bool {
        let bytes = (R::HEADER_BYTES + item.name.len()).next_multiple_of(8);
        let Some(left) = self.free_bytes.checked_sub(bytes) else { return false };
        self.free_bytes = left;
        self.items.push(item.clone());
        true
    }

    fn doubt(&mut self) {
        for (_, ttl) in self.items.iter_mut().filter_map(|item| item.attr.as_mut()) {
            *ttl = Ttl::default();
        }
    }

    fn send(mut self: Box<Self>, result: Result<(), Errno>) {
        match (self.call.take(), result) {
            (Some(reply), Ok(())) => reply.send(&std::mem::take(&mut self.items), &self.placeholders),
            (Some(reply), Err(errno)) => reply.fail(errno.0),
            (None, _) => {}
        }
    }
}

impl<R: DirReply> Drop for Items<R> {
    /// Returns the lookups of entries that the kernel never got.
    fn drop(&mut self) {
        if let Some(reply) = self.call.take() {
            reply.fail(libc::EIO);
        }
        for item in self.items.iter().filter(|item| item.attr.is_some()) {
            forget(&*self.handler, NodeId(item.st_ino), 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use weft_core::namespace::inode::Kind;

    use super::*;

    #[test]
    fn placeholders_do_not_count_as_lookups() {
        let placeholders = Placeholders::default();
        for name in ["file", "link", "other link", ".", ".."] {
            placeholders.add(&DirItem { name: Bytes::from(name), next: 3, st_ino: 5, kind: Kind::File, attr: None });
        }
        assert_eq!(placeholders.subtract(NodeId(6), 2), 2);
        assert_eq!(placeholders.subtract(NodeId(5), 1), 0);
        assert_eq!(placeholders.subtract(NodeId(5), 7), 5);
        assert!(placeholders.0.lock().is_empty());
    }
}
