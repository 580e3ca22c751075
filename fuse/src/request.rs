//! Kernel requests as owned values: the interface between the transport (FUSE, through fuser) and the file system. A
//! request can be moved to another thread and answered later. A reply handle that is dropped replies with `EIO`, so
//! that no caller hangs.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::op::SetTime;

/// The kernel's id for an inode of this mount. Except for [`NodeId::ROOT`], it is also the inode's `st_ino`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl NodeId {
    /// The root of the mount.
    pub const ROOT: NodeId = NodeId(1);
}

/// The id of an open file or directory, assigned by the file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HandleId(pub u64);

/// A positive Linux errno value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Errno(pub i32);

/// The process that made the system call, as reported by the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Process {
    /// File-system user id.
    pub uid: u32,
    /// File-system group id.
    pub gid: u32,
    /// Thread id; 0 for the kernel's own requests (write-back of mapped pages) and for other pid namespaces.
    pub pid: u32,
}

/// One request.
#[derive(Debug)]
pub struct Request {
    /// The caller.
    pub process: Process,
    /// The inode, or for operations on a name its directory.
    pub node: NodeId,
    /// The operation and its arguments.
    pub operation: Operation,
}

/// Handles requests. It is called on the transport's threads and must not block; a request that has to wait is answered
/// later.
pub trait Handler: Send + Sync + 'static {
    /// Handles one request.
    fn handle(&self, request: Request);

    /// Handles a request whose caller lacks the privilege to keep the setuid and setgid bits of a file that it
    /// truncates: a `Setattr`, or a `Create` with `O_TRUNC`.
    fn handle_killing_suid(&self, request: Request) {
        self.handle(request);
    }

    /// Handles a `Write` by which the kernel writes back dirty pages of a shared mapping. No system call waits for its
    /// result, and the kernel does not repeat it.
    fn handle_write_back(&self, request: Request) {
        self.handle(request);
    }
}

/// Invalidates the kernel's caches. A call may block while the inode's pages are being read or written, or its entries
/// looked up or changed. So it is made on a separate thread, never from [`Handler::handle`].
pub trait Invalidate: Send + Sync + 'static {
    /// Drops attributes and all cached pages.
    fn inode(&self, node: NodeId) -> std::io::Result<()>;
    /// Drops attributes, and the cached pages from the one that contains offset `from` on.
    fn tail(&self, node: NodeId, from: u64) -> std::io::Result<()>;
    /// Drops attributes, and at least the cached pages that hold the bytes `from..to`.
    fn range(&self, node: NodeId, from: u64, _to: u64) -> std::io::Result<()> {
        self.tail(node, from)
    }
    /// Drops only attributes.
    fn attributes(&self, node: NodeId) -> std::io::Result<()>;
    /// Expires a dentry, so that the kernel revalidates it before its next use.
    ///
    /// # Errors
    /// `Unsupported` if the kernel could only drop the dentry together with its subtree and any mounts on it.
    fn name(&self, dir: NodeId, name: &[u8]) -> std::io::Result<()>;
    /// Makes the size at least `offset + 1`, by storing the byte at `offset` in its page.
    ///
    /// # Errors
    /// `Unsupported` by default.
    fn extend(&self, _node: NodeId, _offset: u64, _byte: u8) -> std::io::Result<()> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
    /// Whether the kernel has queued requests that were not received yet.
    fn has_requests(&self) -> bool {
        false
    }
}

/// An operation, with its reply handle.
#[derive(Debug)]
pub enum Operation {
    /// Resolves a name, and increments the node's lookup count.
    Lookup { name: Bytes, reply: Reply<Entry> },
    /// Decrements the node's lookup count.
    Forget { lookups: u64 },
    /// Gets attributes.
    Getattr { handle: Option<HandleId>, reply: Reply<Attributes> },
    /// Changes attributes.
    Setattr { set: SetAttributes, handle: Option<HandleId>, reply: Reply<Attributes> },
    /// Reads a symlink's target.
    Readlink { reply: Reply<Bytes> },
    /// Creates any type of file except a directory or symlink; `mode` includes the type (`S_IFMT`). Here and below the
    /// umask has not been applied, because a default ACL on the directory overrides it.
    Mknod { name: Bytes, mode: u32, umask: u16, rdev: u32, reply: Reply<Entry> },
    /// Creates a directory.
    Mkdir { name: Bytes, mode: u32, umask: u16, reply: Reply<Entry> },
    /// Creates a symlink.
    Symlink { name: Bytes, target: Bytes, reply: Reply<Entry> },
    /// Creates a hard link to `node` in `parent`.
    Link { parent: NodeId, name: Bytes, reply: Reply<Entry> },
    /// Removes a name.
    Unlink { name: Bytes, reply: Reply<()> },
    /// Removes an empty directory.
    Rmdir { name: Bytes, reply: Reply<()> },
    /// Renames; `flags` as in `renameat2`.
    Rename { name: Bytes, new_parent: NodeId, new_name: Bytes, flags: u32, reply: Reply<()> },
    /// Opens a file; `flags` as in `open`.
    Open { flags: i32, reply: Reply<Opened> },
    /// Creates and opens a file.
    Create { name: Bytes, mode: u32, umask: u16, flags: i32, reply: Reply<Created> },
    /// Creates and opens an unnamed file in the directory's volume (`O_TMPFILE`).
    Tmpfile { mode: u32, umask: u16, flags: i32, reply: Reply<Created> },
    /// Reads. The reply may consist of several buffers, which the transport concatenates.
    Read { handle: HandleId, offset: u64, len: u32, reply: Reply<Vec<Bytes>> },
    /// Writes. `kill_suid` means that the writer lacks the privilege to keep the setuid and setgid bits.
    Write { handle: HandleId, offset: u64, data: Bytes, flags: i32, kill_suid: bool, reply: Reply<u32> },
    /// A descriptor of the file was closed, which releases all `fcntl` locks of `owner`.
    Flush { handle: HandleId, owner: u64, reply: Reply<()> },
    /// Makes written data durable.
    Fsync { handle: HandleId, reply: Reply<()> },
    /// The last descriptor and mapping of an open file is gone, which releases the `flock` lock of this owner, if any.
    Release { handle: HandleId, flock: Option<u64>, reply: Reply<()> },
    /// Finds a conflicting lock (`F_GETLK`).
    TestLock { handle: HandleId, lock: FileLock, reply: Reply<Option<FileLock>> },
    /// Acquires or releases a lock. With `wait` it blocks until the lock is available.
    SetLock { handle: HandleId, lock: FileLock, wait: bool, interrupted: Interrupted, reply: Reply<()> },
    /// Preallocates, punches a hole or zeroes a range; `mode` as in `fallocate`.
    Fallocate { handle: HandleId, offset: u64, len: u64, mode: i32, reply: Reply<()> },
    /// Finds data or a hole; `whence` as in `lseek`.
    Lseek { handle: HandleId, offset: i64, whence: i32, reply: Reply<u64> },
    /// Copies within the mount from `node`.
    CopyRange {
        handle: HandleId,
        offset: u64,
        target: NodeId,
        target_handle: HandleId,
        target_offset: u64,
        len: u64,
        reply: Reply<u64>,
    },
    /// Opens a directory.
    Opendir { flags: i32, reply: Reply<Opened> },
    /// Lists the entries after an offset, as many as fit. With `plus`, each entry except `.` and `..` counts as a
    /// lookup of its node.
    Readdir { handle: HandleId, offset: u64, plus: bool, listing: Box<dyn Listing> },
    /// Makes changes of a directory durable.
    Fsyncdir { reply: Reply<()> },
    /// A directory's last descriptor is gone.
    Releasedir { handle: HandleId, reply: Reply<()> },
    /// Gets the volume's capacity and usage.
    Statfs { reply: Reply<Statfs> },
    /// Sets an extended attribute; `flags` as in `setxattr`. `kill_sgid` means that setting an ACL must clear the
    /// setgid bit for this caller.
    Setxattr { name: Bytes, value: Bytes, flags: i32, kill_sgid: bool, reply: Reply<()> },
    /// Gets an extended attribute.
    Getxattr { name: Bytes, size: u32, reply: Reply<Xattr> },
    /// Lists the names of the extended attributes, each NUL-terminated.
    Listxattr { size: u32, reply: Reply<Xattr> },
    /// Removes an extended attribute.
    Removexattr { name: Bytes, reply: Reply<()> },
}

/// An advisory lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileLock {
    /// Whether it is a whole-file `flock` lock rather than an `fcntl` byte-range lock.
    pub flock: bool,
    /// The lock owner: a process for `fcntl`, an open file description for `flock`.
    pub owner: u64,
    /// First byte.
    pub first: u64,
    /// Last byte.
    pub last: u64,
    /// Whether the lock is exclusive; `None` means unlocked.
    pub write: Option<bool>,
    /// The process that holds it.
    pub pid: u32,
}

/// Reports that a request's caller received a signal, so that an unbounded wait can be abandoned.
#[derive(Clone, Debug, Default)]
pub struct Interrupted {
    notify: Arc<Notify>,
    freed: Arc<Notify>,
}

impl Interrupted {
    /// Waits for a signal.
    pub async fn wait(&self) {
        self.notify.notified().await;
    }

    /// Waits until the signal's grace period has passed, after which even a wait for the server must be abandoned.
    pub async fn wait_until_freed(&self) {
        self.freed.notified().await;
    }

    /// Reports a signal.
    pub fn tell(&self) {
        self.notify.notify_one();
    }

    /// Reports the end of the grace period.
    pub fn free(&self) {
        self.freed.notify_one();
    }
}

/// An inode's attributes, and their TTL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attributes {
    /// Its `st_ino`.
    pub st_ino: u64,
    /// The other attributes.
    pub attr: Attr,
    /// How long the kernel may cache them.
    pub ttl: Duration,
}

/// How long the kernel may cache the result of a lookup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ttl {
    /// The TTL of the dentry.
    pub name: Duration,
    /// The TTL of the attributes.
    pub attr: Duration,
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The node, whose lookup count this entry increments.
    pub node: NodeId,
    /// Its attributes.
    pub attr: Attr,
    /// How long the kernel may cache it.
    pub ttl: Ttl,
}

/// An open file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opened {
    /// The handle.
    pub handle: HandleId,
    /// Previously cached pages are still valid.
    pub keep_cache: bool,
    /// Closing needs no `Flush`, because the handle is read-only.
    pub no_flush: bool,
    /// Reads and writes bypass the page cache.
    pub direct: bool,
}

/// A newly created and opened file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    /// The new inode.
    pub entry: Entry,
    /// Its open handle.
    pub opened: Opened,
}

/// Attributes to set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SetAttributes {
    /// The permission bits (`0o7777`).
    pub mode: Option<u16>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Length.
    pub size: Option<u64>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
    /// Status change time.
    pub ctime: Option<SetTime>,
}

/// One entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirItem {
    /// Its name.
    pub name: Bytes,
    /// The offset at which to resume after this entry.
    pub next: u64,
    /// Its `st_ino`.
    pub st_ino: u64,
    /// Its file type.
    pub kind: Kind,
    /// With `plus`: its attributes and TTLs.
    pub attr: Option<(Attr, Ttl)>,
}

/// What `statfs` shows, in bytes and inodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statfs {
    /// Total bytes.
    pub bytes: u64,
    /// Free bytes.
    pub free_bytes: u64,
    /// Total inodes.
    pub inodes: u64,
    /// Free inodes.
    pub free_inodes: u64,
}

/// The reply to an xattr query: the data, or its length if the caller passed no buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Xattr {
    /// The data.
    Bytes(Bytes),
    /// Its length in bytes.
    Len(u32),
}

type SendAnswer<T> = Box<dyn FnOnce(Result<T, Errno>) + Send>;

/// A handle that replies to a request exactly once.
pub struct Reply<T>(Option<SendAnswer<T>>);

impl<T> Reply<T> {
    /// Creates a handle that passes the reply to `send`.
    pub fn new(send: impl FnOnce(Result<T, Errno>) + Send + 'static) -> Reply<T> {
        Reply(Some(Box::new(send)))
    }

    /// Sends the reply.
    pub fn send(mut self, answer: Result<T, Errno>) {
        if let Some(send) = self.0.take() {
            send(answer);
        }
    }
}

impl<T> Drop for Reply<T> {
    fn drop(&mut self) {
        if let Some(send) = self.0.take() {
            send(Err(Errno(libc::EIO)));
        }
    }
}

impl<T> fmt::Debug for Reply<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reply")
    }
}

/// A directory listing reply that is being filled. If it is dropped unsent, it replies with `EIO`.
pub trait Listing: Send + fmt::Debug {
    /// Adds an entry. Returns `false` if the buffer is full; add no further entries then.
    fn add(&mut self, item: &DirItem) -> bool;
    /// Sets the TTL of all added entries to zero.
    fn doubt(&mut self);
    /// Sends the entries, or an error. An empty listing marks the end of the directory.
    fn send(self: Box<Self>, result: Result<(), Errno>);
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn a_reply_is_sent_once_and_never_lost() {
        let (sent, got) = channel();
        let answer = sent.clone();
        Reply::new(move |result: Result<u32, Errno>| answer.send(result).unwrap()).send(Ok(7));
        drop(Reply::new(move |result: Result<u32, Errno>| sent.send(result).unwrap()));
        assert_eq!(got.iter().collect::<Vec<_>>(), [Ok(7), Err(Errno(libc::EIO))]);
    }
}
