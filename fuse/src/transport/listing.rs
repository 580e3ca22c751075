//! One reply to READDIR or READDIRPLUS. Entries are collected first, because their TTLs can still be withdrawn.

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use fuser::{INodeNo, ReplyDirectory, ReplyDirectoryPlus};

use super::calls::{Call, Fail};
use super::dispatch::forget;
use super::replies::{GENERATION, file_attr, file_type};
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
    fn send(self, items: &[DirItem]);
}

impl DirReply for ReplyDirectory {
    const PLUS: bool = false;
    const HEADER_BYTES: usize = DIRENT_BYTES;

    fn send(mut self, items: &[DirItem]) {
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

    fn send(mut self, items: &[DirItem]) {
        for item in items {
            let name = OsStr::from_bytes(&item.name);
            let full = match &item.attr {
                Some((attr, ttl)) => {
                    self.add_with_ttls(item.next, name, &ttl.attr, &ttl.name, &file_attr(item.st_ino, attr), GENERATION)
                }
                None => self.add_without_attr(INodeNo(item.st_ino), item.next, file_type(item.kind), name),
            };
            debug_assert!(!full, "the size of an entry was miscounted");
        }
        self.ok();
    }
}

pub(super) struct Items<R: DirReply> {
    call: Arc<Call<R>>,
    handler: Arc<dyn Handler>,
    free_bytes: usize,
    items: Vec<DirItem>,
}

impl<R: DirReply> Items<R> {
    pub(super) fn new(call: Arc<Call<R>>, handler: Arc<dyn Handler>, free_bytes: usize) -> Items<R> {
        Items { call, handler, free_bytes, items: Vec::new() }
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
            (Some(reply), Ok(())) => reply.send(&std::mem::take(&mut self.items)),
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
