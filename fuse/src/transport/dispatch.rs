//! Turns each callback of fuser into an owned [`Request`].
//!
//! If a signal interrupted a call before its result was ready, the kernel never learns of the lookup or handle in that
//! result, so they are released here.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use fuser::{
    AccessFlags, CopyFileRangeFlags, FallocateFlags, FileHandle, FileType, Filesystem, Forget, INodeNo, IoctlFlags,
    KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, PollEvents, PollNotifier, RenameFlags, ReplyAttr,
    ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl,
    ReplyLock, ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request as Header,
    RequestId, SecurityContext, SetAttr, StatxMask, TimeOrNow, Whence, WriteFlags, XattrFlags,
};
use tokio::runtime::Handle;
use weft_core::namespace::op::SetTime;

use super::busy_poll::BusyPoll;
use super::calls::{Call, Calls, Fail};
use super::listing::{DirReply, Items};
use super::replies::{Respond, timestamp};
use super::session::negotiate;
use crate::request::{
    Created, Entry, FileLock, HandleId, Handler, NodeId, Opened, Operation, Process, Reply, Request, SetAttributes,
};

/// The uid or gid of a caller whose id is not mapped on this mount.
const NOBODY: u32 = 65_534;

pub(super) struct Dispatcher {
    handler: Arc<dyn Handler>,
    calls: Arc<Calls>,
    busy_poll: Arc<BusyPoll>,
}

impl Dispatcher {
    pub(super) fn new(handler: Arc<dyn Handler>, busy_poll: Arc<BusyPoll>, runtime: Handle) -> Dispatcher {
        Dispatcher { handler, calls: Calls::new(runtime), busy_poll }
    }

    fn dispatch<R: Fail>(&self, req: &Header, node: INodeNo, reply: R, make: impl FnOnce(Arc<Call<R>>) -> Operation) {
        self.dispatch_as(false, req, node, reply, make);
    }

    fn dispatch_as<R: Fail>(
        &self,
        kill_suid: bool,
        req: &Header,
        node: INodeNo,
        reply: R,
        make: impl FnOnce(Arc<Call<R>>) -> Operation,
    ) {
        let handle = |request| {
            if kill_suid { self.handler.handle_killing_suid(request) } else { self.handler.handle(request) }
        };
        self.dispatch_to(handle, req, node, reply, make);
    }

    fn dispatch_to<R: Fail>(
        &self,
        handle: impl FnOnce(Request),
        req: &Header,
        node: INodeNo,
        reply: R,
        make: impl FnOnce(Arc<Call<R>>) -> Operation,
    ) {
        self.busy_poll.received();
        let process = Process { uid: req.uid().unwrap_or(NOBODY), gid: req.gid().unwrap_or(NOBODY), pid: req.pid() };
        let call = self.calls.begin(req.request_id().0, process.pid, reply);
        let request = Request { process, node: NodeId(node.0), operation: make(call.clone()) };
        handle(request);

        // A caller that waits sends no further request, and the runtime needs the CPU for this one.
        if !call.register() {
            self.busy_poll.poll();
        }
    }

    /// Dispatches a request whose result holds no resource.
    fn ask<T: 'static>(&self, req: &Header, node: INodeNo, reply: impl Respond<T>, make: impl Make<T>) {
        self.dispatch(req, node, reply, |call| make(reply_to(call, drop)));
    }

    /// Dispatches a request whose result counts a lookup or opens a handle, which `undo` releases.
    fn acquire<T: 'static>(
        &self,
        req: &Header,
        node: INodeNo,
        reply: impl Respond<T>,
        undo: fn(&dyn Handler, T),
        make: impl Make<T>,
    ) {
        let handler = self.handler.clone();
        self.dispatch(req, node, reply, |call| make(reply_to(call, move |result| undo(&*handler, result))));
    }

    fn list<R: DirReply>(&self, req: &Header, dir: INodeNo, fh: FileHandle, offset: u64, room: usize, reply: R) {
        self.dispatch(req, dir, reply, |call| {
            let listing = Box::new(Items::new(call, self.handler.clone(), room));
            Operation::Readdir { handle: handle(fh), offset, plus: R::PLUS, listing }
        });
    }

    /// Busy-polls like any request: a FORGET follows each unlink, and the caller's next request follows that.
    fn forget_all(&self, nodes: impl IntoIterator<Item = (INodeNo, u64)>) {
        self.busy_poll.received();
        for (INodeNo(node), lookups) in nodes {
            forget(&*self.handler, NodeId(node), lookups);
        }
        self.busy_poll.poll();
    }

    fn lock(&self, req: &Header, node: INodeNo, fh: FileHandle, lock: FileLock, wait: bool, reply: ReplyEmpty) {
        self.dispatch(req, node, reply, |call| {
            let interrupted = call.interrupted();
            Operation::SetLock { handle: handle(fh), lock, wait, interrupted, reply: reply_to(call, drop) }
        });
    }
}

/// Builds an operation around its reply.
trait Make<T>: FnOnce(Reply<T>) -> Operation {}
impl<T, F: FnOnce(Reply<T>) -> Operation> Make<T> for F {}

impl Filesystem for Dispatcher {
    fn init(&mut self, _: &Header, config: &mut KernelConfig) -> io::Result<()> {
        negotiate(config)
    }

    fn interrupt(&self, _: &Header, id: RequestId) -> Result<(), fuser::Errno> {
        self.calls.interrupt(id.0);
        Ok(())
    }

    fn lookup(&self, req: &Header, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.acquire(req, parent, reply, undo_entry, |reply| Operation::Lookup { name: bytes(name), reply });
    }

    fn forget(&self, _: &Header, node: INodeNo, lookups: u64) {
        self.forget_all([(node, lookups)]);
    }

    fn batch_forget(&self, _: &Header, nodes: &[Forget]) {
        self.forget_all(nodes.iter().map(|node| (node.ino(), node.nlookup())));
    }

    fn getattr(&self, req: &Header, node: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        self.ask(req, node, reply, |reply| Operation::Getattr { handle: fh.map(handle), reply });
    }

    fn statx(&self, req: &Header, node: INodeNo, fh: Option<FileHandle>, _: StatxMask, reply: ReplyStatx) {
        self.ask(req, node, reply, |reply| Operation::Getattr { handle: fh.map(handle), reply });
    }

    fn setattr(
        &self,
        req: &Header,
        node: INodeNo,
        changes: SetAttr,
        fh: Option<FileHandle>,
        kill_suid: bool,
        reply: ReplyAttr,
    ) {
        let time = |time| match time {
            TimeOrNow::Now => SetTime::Now,
            TimeOrNow::SpecificTime(time) => SetTime::To(timestamp(time)),
        };
        let SetAttr { mode, uid, gid, size, atime, mtime, ctime, .. } = changes;
        let atime = atime.map(time);
        let mtime = mtime.map(time);
        let ctime = ctime.map(TimeOrNow::SpecificTime).map(time);
        let set = SetAttributes { mode: mode.map(|mode| mode.bits()), uid, gid, size, atime, mtime, ctime };
        let handle = fh.map(handle);
        self.dispatch_as(kill_suid, req, node, reply, |call| Operation::Setattr {
            set,
            handle,
            reply: reply_to(call, drop),
        });
    }

    fn readlink(&self, req: &Header, node: INodeNo, reply: ReplyData) {
        self.ask(req, node, reply, |reply| Operation::Readlink { reply });
    }

    fn mknod(
        &self,
        req: &Header,
        dir: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        _: Owner,
        _: &[SecurityContext],
        reply: ReplyEntry,
    ) {
        let mode = full_mode(kind, mode);
        let name = bytes(name);
        let umask = umask.bits();
        self.acquire(req, dir, reply, undo_entry, |reply| Operation::Mknod { name, mode, umask, rdev, reply });
    }

    fn mkdir(
        &self,
        req: &Header,
        dir: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: Owner,
        _: &[SecurityContext],
        reply: ReplyEntry,
    ) {
        let mode = mode.bits().into();
        let name = bytes(name);
        let umask = umask.bits();
        self.acquire(req, dir, reply, undo_entry, |reply| Operation::Mkdir { name, mode, umask, reply });
    }

    fn unlink(&self, req: &Header, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.ask(req, dir, reply, |reply| Operation::Unlink { name: bytes(name), reply });
    }

    fn rmdir(&self, req: &Header, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.ask(req, dir, reply, |reply| Operation::Rmdir { name: bytes(name), reply });
    }

    fn symlink(
        &self,
        req: &Header,
        dir: INodeNo,
        name: &OsStr,
        target: &Path,
        _: Owner,
        _: &[SecurityContext],
        reply: ReplyEntry,
    ) {
        let name = bytes(name);
        let target = bytes(target.as_os_str());
        self.acquire(req, dir, reply, undo_entry, |reply| Operation::Symlink { name, target, reply });
    }

    fn rename(
        &self,
        req: &Header,
        dir: INodeNo,
        name: &OsStr,
        new_dir: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let name = bytes(name);
        let new_parent = NodeId(new_dir.0);
        let new_name = bytes(new_name);
        let flags = flags.bits();
        self.ask(req, dir, reply, |reply| Operation::Rename { name, new_parent, new_name, flags, reply });
    }

    fn link(&self, req: &Header, node: INodeNo, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let parent = NodeId(dir.0);
        let name = bytes(name);
        self.acquire(req, node, reply, undo_entry, |reply| Operation::Link { parent, name, reply });
    }

    /// Without `ATOMIC_O_TRUNC` an open never truncates: the kernel sends a SETATTR, with its own `kill_suid`.
    fn open(&self, req: &Header, node: INodeNo, flags: OpenFlags, _kill_suid: bool, reply: ReplyOpen) {
        self.acquire(req, node, reply, undo_open, |reply| Operation::Open { flags: flags.0, reply });
    }

    fn create(
        &self,
        req: &Header,
        dir: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        kill_suid: bool,
        _: Owner,
        _: &[SecurityContext],
        reply: ReplyCreate,
    ) {
        let mode = full_mode(FileType::RegularFile, mode);
        let name = bytes(name);
        let umask = umask.bits();
        let handler = self.handler.clone();
        self.dispatch_as(kill_suid, req, dir, reply, |call| {
            let reply = reply_to(call, move |created| undo_create(&*handler, created));
            Operation::Create { name, mode, umask, flags, reply }
        });
    }

    fn tmpfile(
        &self,
        req: &Header,
        dir: INodeNo,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext],
        reply: ReplyCreate,
    ) {
        let mode = full_mode(FileType::RegularFile, mode);
        let umask = umask.bits();
        self.acquire(req, dir, reply, undo_create, |reply| Operation::Tmpfile { mode, umask, flags, reply });
    }

    fn read(
        &self,
        req: &Header,
        node: INodeNo,
        fh: FileHandle,
        offset: u64,
        len: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.ask(req, node, reply, |reply| Operation::Read { handle: handle(fh), offset, len, reply });
    }

    fn write(
        &self,
        req: &Header,
        node: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        how: WriteFlags,
        OpenFlags(flags): OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let handle = handle(fh);
        let data = Bytes::copy_from_slice(data);
        let kill_suid = how.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let make = |reply| Operation::Write { handle, offset, data, flags, kill_suid, reply };

        if how.contains(WriteFlags::FUSE_WRITE_CACHE) {
            let write_back = |request| self.handler.handle_write_back(request);
            self.dispatch_to(write_back, req, node, reply, |call| make(reply_to(call, drop)));
        } else {
            self.ask(req, node, reply, make);
        }
    }

    fn flush(&self, req: &Header, node: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        self.ask(req, node, reply, |reply| Operation::Flush { handle: handle(fh), owner: owner.0, reply });
    }

    fn release(
        &self,
        req: &Header,
        node: INodeNo,
        fh: FileHandle,
        _: OpenFlags,
        flock: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let flock = flock.map(|owner| owner.0);
        self.ask(req, node, reply, |reply| Operation::Release { handle: handle(fh), flock, reply });
    }

    fn fsync(&self, req: &Header, node: INodeNo, fh: FileHandle, _data_only: bool, reply: ReplyEmpty) {
        self.ask(req, node, reply, |reply| Operation::Fsync { handle: handle(fh), reply });
    }

    fn opendir(&self, req: &Header, dir: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        self.acquire(req, dir, reply, undo_opendir, |reply| Operation::Opendir { flags: flags.0, reply });
    }

    fn readdir(&self, req: &Header, dir: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        self.list(req, dir, fh, offset, reply.remaining_capacity(), reply);
    }

    fn readdirplus(&self, req: &Header, dir: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectoryPlus) {
        self.list(req, dir, fh, offset, reply.remaining_capacity(), reply);
    }

    fn releasedir(&self, req: &Header, dir: INodeNo, fh: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.ask(req, dir, reply, |reply| Operation::Releasedir { handle: handle(fh), reply });
    }

    fn fsyncdir(&self, req: &Header, dir: INodeNo, _: FileHandle, _data_only: bool, reply: ReplyEmpty) {
        self.ask(req, dir, reply, |reply| Operation::Fsyncdir { reply });
    }

    fn statfs(&self, req: &Header, node: INodeNo, reply: ReplyStatfs) {
        self.ask(req, node, reply, |reply| Operation::Statfs { reply });
    }

    fn setxattr(
        &self,
        req: &Header,
        node: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _: u32,
        kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let flags = flags.bits();
        let name = bytes(name);
        let value = Bytes::copy_from_slice(value);
        self.ask(req, node, reply, |reply| Operation::Setxattr { name, value, flags, kill_sgid, reply });
    }

    fn getxattr(&self, req: &Header, node: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        self.ask(req, node, reply, |reply| Operation::Getxattr { name: bytes(name), size, reply });
    }

    fn listxattr(&self, req: &Header, node: INodeNo, size: u32, reply: ReplyXattr) {
        self.ask(req, node, reply, |reply| Operation::Listxattr { size, reply });
    }

    fn removexattr(&self, req: &Header, node: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.ask(req, node, reply, |reply| Operation::Removexattr { name: bytes(name), reply });
    }

    fn getlk(
        &self,
        req: &Header,
        node: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        let lock = FileLock { flock: false, owner: owner.0, first, last, write: is_write(kind), pid: 0 };
        self.ask(req, node, reply, |reply| Operation::TestLock { handle: handle(fh), lock, reply });
    }

    fn setlk(
        &self,
        req: &Header,
        node: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: LockType,
        pid: u32,
        wait: bool,
        reply: ReplyEmpty,
    ) {
        let lock = FileLock { flock: false, owner: owner.0, first, last, write: is_write(kind), pid };
        self.lock(req, node, fh, lock, wait, reply);
    }

    fn flock(
        &self,
        req: &Header,
        node: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        kind: LockType,
        pid: u32,
        wait: bool,
        reply: ReplyEmpty,
    ) {
        let lock =
            FileLock { flock: true, owner: owner.0, first: 0, last: i64::MAX as u64, write: is_write(kind), pid };
        self.lock(req, node, fh, lock, wait, reply);
    }

    fn fallocate(
        &self,
        req: &Header,
        node: INodeNo,
        fh: FileHandle,
        offset: u64,
        len: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let mode = mode.bits();
        self.ask(req, node, reply, |reply| Operation::Fallocate { handle: handle(fh), offset, len, mode, reply });
    }

    fn lseek(&self, req: &Header, node: INodeNo, fh: FileHandle, offset: u64, whence: Whence, reply: ReplyLseek) {
        let offset = offset.cast_signed();
        let whence = match whence {
            Whence::Data => libc::SEEK_DATA,
            Whence::Hole => libc::SEEK_HOLE,
        };
        self.ask(req, node, reply, |reply| Operation::Lseek { handle: handle(fh), offset, whence, reply });
    }

    fn copy_file_range(
        &self,
        req: &Header,
        source: INodeNo,
        fh: FileHandle,
        offset: u64,
        target: INodeNo,
        target_fh: FileHandle,
        target_offset: u64,
        len: u64,
        _: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let target = NodeId(target.0);
        let target_handle = handle(target_fh);
        let handle = handle(fh);
        let copy = |reply| Operation::CopyRange { handle, offset, target, target_handle, target_offset, len, reply };
        self.ask(req, source, reply, copy);
    }

    /// The kernel checks permissions itself (`default_permissions`), and stops asking after this reply.
    fn access(&self, _: &Header, _: INodeNo, _: AccessFlags, reply: ReplyEmpty) {
        reply.error(fuser::Errno::ENOSYS);
    }

    /// After this reply the kernel treats files as always ready.
    fn poll(&self, _: &Header, _: INodeNo, _: FileHandle, _: PollEvents, _: Option<PollNotifier>, reply: ReplyPoll) {
        reply.error(fuser::Errno::ENOSYS);
    }

    fn ioctl(&self, _: &Header, _: INodeNo, _: FileHandle, _: IoctlFlags, _: u32, _: &[u8], _: u32, reply: ReplyIoctl) {
        reply.error(fuser::Errno::ENOTTY);
    }
}

/// Sends the result of a call, or passes it to `undo` if the caller is gone.
fn reply_to<T: 'static, R: Respond<T>>(call: Arc<Call<R>>, undo: impl FnOnce(T) + Send + 'static) -> Reply<T> {
    Reply::new(move |result| match (call.take(), result) {
        (Some(reply), Ok(result)) => reply.respond(result),
        (Some(reply), Err(errno)) => reply.fail(errno.0),
        (None, Ok(result)) => undo(result),
        (None, Err(_)) => {}
    })
}

pub(super) fn forget(handler: &dyn Handler, node: NodeId, lookups: u64) {
    if lookups > 0 {
        handler.handle(Request { process: Process::default(), node, operation: Operation::Forget { lookups } });
    }
}

fn undo_entry(handler: &dyn Handler, entry: Entry) {
    forget(handler, entry.node, 1);
}

fn undo_open(handler: &dyn Handler, opened: Opened) {
    let operation = Operation::Release { handle: opened.handle, flock: None, reply: Reply::new(drop) };
    handler.handle(Request { process: Process::default(), node: NodeId(0), operation });
}

fn undo_opendir(handler: &dyn Handler, opened: Opened) {
    let operation = Operation::Releasedir { handle: opened.handle, reply: Reply::new(drop) };
    handler.handle(Request { process: Process::default(), node: NodeId(0), operation });
}

fn undo_create(handler: &dyn Handler, created: Created) {
    undo_open(handler, created.opened);
    undo_entry(handler, created.entry);
}

fn handle(fh: FileHandle) -> HandleId {
    HandleId(fh.0)
}

fn bytes(name: &OsStr) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}

/// A mode with the bits of the file's type, as in `stat`.
fn full_mode(kind: FileType, permissions: Mode) -> u32 {
    let kind = match kind {
        FileType::RegularFile => libc::S_IFREG,
        FileType::Directory => libc::S_IFDIR,
        FileType::Symlink => libc::S_IFLNK,
        FileType::NamedPipe => libc::S_IFIFO,
        FileType::Socket => libc::S_IFSOCK,
        FileType::CharDevice => libc::S_IFCHR,
        FileType::BlockDevice => libc::S_IFBLK,
    };
    kind | u32::from(permissions.bits())
}

/// `None` for an unlock.
fn is_write(kind: LockType) -> Option<bool> {
    (kind != LockType::Unlock).then_some(kind == LockType::Write)
}
