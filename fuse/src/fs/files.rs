//! Open files: reads, writes and durability.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use tokio::time::Instant;
use weft_client::{AllocateMode, Attr, Cred, File, LockKind, Refusal, SetAttr};
use weft_core::namespace::flags::Flags;

use super::append::{page_size, unlocked_end};
use super::names::{CreateMode, permissions};
use super::set_id::cleared_mode;
use super::{AtimePolicy, FsResult, State, parse_name};
use crate::handles::OpenFile;
use crate::inodes::InodeRef;
use crate::request::{Created, Errno, HandleId, NodeId, Opened, Process};

/// The kernel adds this flag to `O_RDONLY` when it opens a program to run it. That needs execute permission, not read
/// permission.
const FMODE_EXEC: i32 = 0x20;
/// The most bytes that one copy reports, because the reply's count has 32 bits.
const MAX_COPY: u64 = 1 << 30;
/// A smaller file is read again in about the time that a lease takes to acquire.
const MIN_KEPT_BYTES: u64 = 256 << 10;

/// A position in an open file.
#[derive(Clone, Copy, Debug)]
pub(super) struct FilePosition {
    pub(super) handle: HandleId,
    pub(super) offset: u64,
}

async fn open_as(cred: &Cred, place: &InodeRef<weft_client::Volume>, flags: i32) -> FsResult<File> {
    let (read, write) = access_mode(flags);
    match place.volume.open(cred, place.ino, read, write).await {
        Err(error) if error.refusal() == Some(&Refusal::Denied) && flags & FMODE_EXEC != 0 => {
            place.volume.access(cred, place.ino, 1).await?;
            let root = if cred.is_guest() { Cred::root().into_guest() } else { Cred::root() };
            Ok(place.volume.open(&root, place.ino, read, write).await?)
        }
        opened => Ok(opened?),
    }
}

impl State {
    pub(super) async fn open(&self, process: Process, node: NodeId, flags: i32) -> FsResult<Opened> {
        let looked_again = self.stale.looked_again(process.pid, node);
        let opened = self.open_node(process, node, flags, looked_again).await;
        if matches!(opened, Err(Errno(libc::ESTALE))) {
            self.stale.refused(process.pid);
        }
        opened
    }

    async fn open_node(&self, process: Process, node: NodeId, flags: i32, looked_again: bool) -> FsResult<Opened> {
        let place = self.inode_ref(node)?;
        let cred = self.cred(process);

        let mut asked = Instant::now();
        let mut file = open_as(&cred, &place, flags).await?;
        if self.lease_would_keep_pages(node, &file, flags, asked) && file.acquire_read_lease().await {
            // Only a version that was read under the lease shows that the pages are current.
            asked = Instant::now();
            file = open_as(&cred, &place, flags).await?;
        }

        let (_, writable) = access_mode(flags);
        if writable {
            self.check_guests(node, &file, cred.is_guest()).await?;
        }

        // The kernel does not report reads from its page cache, so for the audit trail the open counts as one.
        if self.inodes.had_pages(node) {
            file.report_read().await?;
        }

        let attr = file.cached_attr().ok_or(Errno(libc::EIO))?;
        if attr.nlink == 0 && !looked_again && self.handles.of_node(node).is_none() {
            // The kernel used a stale dentry; `ESTALE` makes it repeat the lookup. A process that holds a lock must not
            // open a file that the previous holder replaced or removed.
            return Err(Errno(libc::ESTALE));
        }

        Ok(self.opened(node, file, &attr, cred, flags, asked).await)
    }

    /// Whether the kernel would drop current pages of a large file, only because its lease has ended.
    fn lease_would_keep_pages(&self, node: NodeId, file: &File, flags: i32, asked: Instant) -> bool {
        let (_, writable) = access_mode(flags);
        let Some(attr) = file.cached_attr().filter(|attr| !writable && attr.size >= MIN_KEPT_BYTES) else {
            return false;
        };

        let are_current = self.inodes.had_pages(node) && self.inodes.cache_validity(node, attr.version).pages;
        are_current && file.volume().attr_cache_ttl(&attr, asked).is_zero()
    }

    /// Creates the handle of an open file, with close-to-open consistency.
    ///
    /// The kernel refetches the size if it has that of another version. It keeps its pages only if they are of this
    /// version, and the file is immutable or has been leased since `asked`. Without a lease no invalidation would arrive,
    /// and the kernel never rereads a cached page.
    async fn opened(&self, node: NodeId, file: File, attr: &Attr, cred: Cred, flags: i32, asked: Instant) -> Opened {
        let (_, writable) = access_mode(flags);
        let held = !file.volume().attr_cache_ttl(attr, asked).is_zero();
        self.claim_own_changes(node);
        let known = self.inodes.cache_validity(node, attr.version);
        if !known.attributes {
            self.invalidator.drop_attributes(node).await;
        }
        let is_immutable = !file.volume().is_live() || attr.flags().has(Flags::SEALED);
        let keep_cache = known.pages && (held || is_immutable);
        let is_guests = cred.is_guest();
        let reader = self.notes_reads(file.volume(), flags).then_some(cred);
        // The library reports the other reads, which keep data warm although this mount shows no new atime.
        if reader.is_some() || *self.atime_policy.lock() == AtimePolicy::Never || flags & libc::O_NOATIME != 0 {
            file.keep_atime();
        } else if !writable && self.inodes.had_pages(node) {
            file.update_atime();
        }
        // The kernel does not report reads served from the page cache, so the open counts as one.
        if let Some(cred) = reader.as_ref().filter(|_| keep_cache && attr.size > 0 && self.inodes.had_pages(node))
            && self.atimes.note(file.volume(), cred, attr)
        {
            self.drop_attributes_now(node);
        }
        self.inodes.cached(node, attr.version);
        // Otherwise the kernel sends the parts of a large direct append at once, and their order is lost.
        let direct = writable && flags & libc::O_APPEND != 0 && flags & libc::O_DIRECT != 0;
        // If the file is being locked, every close must be seen, to release the locks.
        let no_flush = !writable && !file.was_locked();

        let lockers = Default::default();
        let open = OpenFile { node, file, reader, writable, direct, is_immutable, is_guests, lockers };
        let handle = self.handles.open_file(open);
        self.watch_for_erasure(handle);
        Opened { no_flush, handle, keep_cache, direct }
    }

    /// Invalidating only attributes takes no kernel lock, so it needs no separate thread.
    pub(super) fn drop_attributes_now(&self, node: NodeId) {
        if let Some(Err(error)) = self.kernel.get().and_then(Weak::upgrade).map(|kernel| kernel.attributes(node)) {
            tracing::debug!(node = node.0, %error, "could not invalidate the kernel's attributes");
        }
    }

    /// Records a read of an open file, and returns whether its atime changes.
    fn note_read(&self, open: &OpenFile) -> bool {
        let Some(cred) = &open.reader else { return false };
        open.file.cached_attr().is_some_and(|attr| self.atimes.note(open.file.volume(), cred, &attr))
    }

    pub(super) async fn create(
        &self,
        process: Process,
        parent: NodeId,
        name: Bytes,
        mode: CreateMode,
        flags: i32,
        kill_suid: bool,
    ) -> FsResult<Created> {
        let place = self.inode_ref(parent)?;
        let cred = Cred { umask: mode.umask, ..self.cred(process) };
        let asked = Instant::now();
        let new = parse_name(name.clone())?;
        let exclusive = flags & libc::O_EXCL != 0;
        let made = place.volume.create_file(&cred, place.ino, new.clone(), permissions(mode.bits), exclusive).await;
        let (file, attr) = match made {
            Ok((file, attr, true)) => {
                self.inodes.renamed(parent);
                (file, attr)
            }
            // Another client created it since the lookup. The kernel assumes that it is new and checks no permissions.
            Ok((_there, attr, false)) => self.open_found(&cred, &place, attr, flags, kill_suid).await?,
            // The name now refers to something else; `ESTALE` makes the kernel repeat the lookup.
            Err(error) if !exclusive && error.errno() == libc::EEXIST => return Err(Errno(libc::ESTALE)),
            // If the file was created meanwhile, `create_file` requires both read and write permission, which may be
            // more than this caller requests.
            Err(error) if !exclusive && error.refusal() == Some(&Refusal::Denied) => {
                let (attr, _) = place.volume.create(&cred, place.ino, new, permissions(mode.bits), false).await?;
                // It may have been removed again and created by this call.
                self.inodes.renamed(parent);
                self.open_found(&cred, &place, attr, flags, kill_suid).await?
            }
            Err(error) => return Err(error.into()),
        };
        let entry = self.named(parent, &name, &place, attr.clone(), asked).await?;
        let opened = self.opened(entry.node, file, &attr, cred, flags, asked).await;
        Ok(Created { entry, opened })
    }

    /// Creates an `O_TMPFILE` file in the directory's volume. A later link gives it a name.
    pub(super) async fn tmpfile(
        &self,
        process: Process,
        parent: NodeId,
        mode: CreateMode,
        flags: i32,
    ) -> FsResult<Created> {
        let place = self.inode_ref(parent)?;
        let cred = Cred { umask: mode.umask, ..self.cred(process) };
        let asked = Instant::now();
        let (file, attr) = place.volume.create_tmpfile(&cred, place.ino, permissions(mode.bits)).await?;
        let entry = self.entry(&place.volume, attr.clone(), None, asked).await?;
        let opened = self.opened(entry.node, file, &attr, cred, flags, asked).await;
        Ok(Created { entry, opened })
    }

    async fn open_found(
        &self,
        cred: &Cred,
        place: &InodeRef<weft_client::Volume>,
        found: Attr,
        flags: i32,
        kill_suid: bool,
    ) -> FsResult<(File, Attr)> {
        let (read, write) = access_mode(flags);
        // The kernel has not checked this open, so inferred groups must not count.
        let cred = &Cred { gids: if cred.process_id() == 0 { Vec::new() } else { cred.gids.clone() }, ..cred.clone() };
        let file = place.volume.open(cred, found.ino, read, write).await?;
        let attr = if flags & libc::O_TRUNC != 0 && write {
            let mode = if kill_suid { cleared_mode(&place.volume, cred, found.ino).await? } else { None };
            let attr = file.truncate_with(cred, 0, SetAttr { mode, ..SetAttr::default() }).await?;
            self.made(self.sibling(place, attr.ino), &attr);
            attr
        } else {
            file.cached_attr().ok_or(Errno(libc::EIO))?
        };
        Ok((file, attr))
    }

    /// The kernel caches the data until it is invalidated, so the read first acquires a lease.
    pub(super) async fn read(
        self: &Arc<Self>,
        node: NodeId,
        handle: HandleId,
        offset: u64,
        len: u32,
    ) -> FsResult<Vec<Bytes>> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        let end = offset + u64::from(len);
        let expected = self.inodes.begin_read(node, end);
        let may_be_short = !open.file.is_leased() || open.file.cached_attr().is_none_or(|attr| attr.size < expected);
        let _refresh = may_be_short.then(|| self.begin_refresh(node, Some(offset)));
        let home = open.file.parent();
        let leased = tokio::select! {
            biased;
            leased = open.file.acquire_read_lease() => leased,
            () = self.kernel_cache.pages.bypass_lease(node) => false,
        };
        self.check_guests(node, &open.file, open.is_guests).await?;

        let bytes = open.file.read_parts(offset, len as usize).await?;
        let read_end = offset + bytes.iter().map(|part| part.len() as u64).sum::<u64>();
        if read_end < expected {
            self.short_read(node, offset, read_end).await;
        }
        // If another client has moved the file, the lease is on its former directory.
        if !open.is_immutable && (!leased || open.file.parent() != home) {
            self.drop_pages_later(node);
        }
        // The kernel invalidates its cached atime itself after a read.
        self.note_read(&open);
        Ok(bytes)
    }

    pub(super) async fn write(
        self: &Arc<Self>,
        node: NodeId,
        handle: HandleId,
        offset: u64,
        data: Bytes,
        flags: i32,
        kill_suid: bool,
    ) -> FsResult<u32> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        self.check_guests(node, &open.file, open.is_guests).await?;

        let len = data.len() as u32;
        // Many programs ignore the result of `close`, so a write must not be left in the buffer at the expiry.
        let is_durable =
            flags & (libc::O_SYNC | libc::O_DSYNC) != 0 || open.file.volume().client().is_credential_ending();
        if is_durable {
            open.file.sync_if_dirty().await?;
        }

        if kill_suid {
            open.file.clear_suid_on_commit();
        }
        let mut at = offset;
        if flags & libc::O_APPEND != 0 {
            at = self.append(node, &open, offset, data).await?;
        } else {
            open.file.write_at(offset, data).await?;
        }
        if kill_suid {
            self.refresh_set_id(node);
        }
        // The kernel keeps the pages that a write covers completely.
        if u64::from(len) >= page_size() && !open.direct && at == offset {
            self.note_cached_write(&open, offset, len);
        }

        if is_durable {
            self.after_commit(node, open.file.sync_or_withdraw(at, len.into()).await)?;
        }
        self.inodes.extend(node, offset + u64::from(len));
        Ok(len)
    }

    /// Takes dirty pages of a shared mapping. It never commits: the kernel would take a failure for their loss.
    pub(super) async fn write_back(
        self: &Arc<Self>,
        node: NodeId,
        handle: HandleId,
        offset: u64,
        data: Bytes,
    ) -> FsResult<u32> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        let len = data.len() as u32;
        // The client logs the loss once, not for each page.
        open.file.write_pages(offset, data).await.map_err(|error| Errno(error.errno()))?;

        self.inodes.extend(node, offset + u64::from(len));
        if u64::from(len) >= page_size() && !open.direct {
            self.note_cached_write(&open, offset, len);
        }
        Ok(len)
    }

    fn note_cached_write(self: &Arc<Self>, open: &OpenFile, offset: u64, len: u32) {
        self.inodes.caches_pages(open.node, unlocked_end(offset, len.into(), page_size()));
        if !open.file.is_leased() {
            self.drop_pages_later(open.node);
        }
    }

    /// Makes all writes to the file durable, through whichever handle they came. It must work on a read-only descriptor
    /// too, because `sync FILE` opens one.
    pub(super) async fn sync(&self, node: NodeId, handle: HandleId) -> FsResult<()> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        // Snapshots are already durable.
        if open.file.volume().is_live() { self.commit(node, &open).await } else { Ok(()) }
    }

    /// Handles the close of a descriptor. Its writes are durable on return, or within a second under a write lease.
    pub(super) async fn closed(&self, node: NodeId, handle: HandleId, owner: u64) -> FsResult<()> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        let mut result = Ok(());
        if open.writable {
            result = open.file.close().await;
            self.inodes.changed(node);
            self.claim_own_changes(node);
        }
        self.handles.closed_by(node, owner);
        self.release_locks(&open.file, LockKind::Range, owner).await;
        Ok(result?)
    }

    async fn commit(&self, node: NodeId, open: &OpenFile) -> FsResult<()> {
        self.after_commit(node, open.file.sync().await)
    }

    fn after_commit(&self, node: NodeId, result: weft_client::Result<()>) -> FsResult<()> {
        self.inodes.changed(node);
        self.claim_own_changes(node);
        Ok(result?)
    }

    pub(super) async fn release(&self, node: NodeId, handle: HandleId, flock: Option<u64>) {
        let Some(open) = self.handles.close_file(handle) else { return };
        if let Some(owner) = flock {
            self.release_locks(&open.file, LockKind::Whole, owner).await;
        }
        for owner in self.handles.gone_with(&open) {
            self.release_locks(&open.file, LockKind::Range, owner).await;
        }
        // Data may have been written through a mapping after the last close.
        open.file.release().await;
        self.release_shm(open.node, &open.file).await;
        if open.writable {
            self.inodes.changed(node);
            let (version, ours_since) = open.file.versions();
            self.inodes.own_changes(node, ours_since, version);
        }
    }

    pub(super) async fn fallocate(
        &self,
        process: Process,
        node: NodeId,
        handle: HandleId,
        offset: u64,
        len: u64,
        mode: i32,
    ) -> FsResult<()> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        let mode = allocate_mode(mode).ok_or(Errno(libc::EOPNOTSUPP))?;

        self.clear_set_id(process, node, &open.file).await?;
        let attr = open.file.volume().allocate(&self.cred(process), open.file.ino(), mode, offset, len).await?;

        self.made(node, &attr);
        self.refresh_set_id(node);
        if matches!(mode, AllocateMode::Reserve | AllocateMode::ZeroRange) {
            self.inodes.extend(node, offset + len);
        }
        Ok(())
    }

    pub(super) async fn lseek(&self, handle: HandleId, offset: i64, whence: i32) -> FsResult<u64> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        let offset = u64::try_from(offset).map_err(|_| Errno(libc::ENXIO))?;
        let found = match whence {
            libc::SEEK_DATA => open.file.seek_data(offset).await?,
            libc::SEEK_HOLE => open.file.seek_hole(offset).await?,
            _ => return Err(Errno(libc::EINVAL)),
        };
        found.ok_or(Errno(libc::ENXIO))
    }

    pub(super) async fn copy_range(
        &self,
        process: Process,
        source: FilePosition,
        target_node: NodeId,
        target: FilePosition,
        len: u64,
    ) -> FsResult<u64> {
        let from = self.handles.file(source.handle).ok_or(Errno(libc::EBADF))?;
        let to = self.handles.file(target.handle).ok_or(Errno(libc::EBADF))?;
        let cred = self.cred(process);
        let len = len.min(MAX_COPY);
        let volume = from.file.volume();
        let ino = from.file.ino();

        self.clear_set_id(process, target_node, &to.file).await?;
        let (copied, attr) =
            volume.copy_range(&cred, ino, source.offset, to.file.volume(), to.file.ino(), target.offset, len).await?;

        self.made(target_node, &attr);
        self.refresh_set_id(target_node);
        if copied > 0 {
            self.inodes.extend(target_node, target.offset + copied);
        }
        if self.note_read(&from) {
            self.drop_attributes_now(from.node);
        }
        Ok(copied)
    }
}

/// Whether these open flags permit reading and writing.
fn access_mode(flags: i32) -> (bool, bool) {
    match flags & libc::O_ACCMODE {
        libc::O_RDONLY => (true, false),
        libc::O_WRONLY => (false, true),
        _ => (true, true),
    }
}

fn allocate_mode(mode: i32) -> Option<AllocateMode> {
    const KEEP: i32 = libc::FALLOC_FL_KEEP_SIZE;
    const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | KEEP;
    const ZERO: i32 = libc::FALLOC_FL_ZERO_RANGE;
    const ZERO_KEEP: i32 = ZERO | KEEP;
    match mode {
        0 => Some(AllocateMode::Reserve),
        KEEP => Some(AllocateMode::ReserveKeepSize),
        PUNCH => Some(AllocateMode::PunchHole),
        ZERO => Some(AllocateMode::ZeroRange),
        ZERO_KEEP => Some(AllocateMode::ZeroRangeKeepSize),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_mode_follows_the_open_flags() {
        assert_eq!(access_mode(libc::O_RDONLY | libc::O_NONBLOCK), (true, false));
        assert_eq!(access_mode(libc::O_WRONLY | libc::O_APPEND), (false, true));
        assert_eq!(access_mode(libc::O_RDWR), (true, true));
    }

    #[test]
    fn unsupported_fallocate_modes_are_rejected() {
        assert_eq!(allocate_mode(0), Some(AllocateMode::Reserve));
        assert_eq!(
            allocate_mode(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE),
            Some(AllocateMode::PunchHole)
        );
        assert_eq!(allocate_mode(libc::FALLOC_FL_PUNCH_HOLE), None);
        assert_eq!(allocate_mode(libc::FALLOC_FL_COLLAPSE_RANGE), None);
    }
}
