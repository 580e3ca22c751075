//! Open files: reading, writing and what makes written data durable.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use tokio::time::Instant;
use weft_client::{AllocateMode, Attr, Cred, File, LockKind, Refusal};

use super::append::{page_size, unlocked_end};
use super::names::permissions;
use super::{Answer, State, parse_name};
use crate::handles::OpenFile;
use crate::inodes::Place;
use crate::request::{Created, Errno, HandleId, NodeId, Opened, Process};

/// The kernel opens a program to run it with this flag beside `O_RDONLY`: the right to execute is needed, not to read.
const FMODE_EXEC: i32 = 0x20;
/// Most bytes that one copy reports: the answer has 32 bits.
const MAX_COPY: u64 = 1 << 30;

/// A byte of an open file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spot {
    pub(super) handle: HandleId,
    pub(super) offset: u64,
}

impl State {
    pub(super) async fn open(&self, process: Process, node: NodeId, flags: i32) -> Answer<Opened> {
        let looked_again = self.stale.looked_again(process.pid, node);
        let opened = self.open_node(process, node, flags, looked_again).await;
        if matches!(opened, Err(Errno(libc::ESTALE))) {
            self.stale.refused(process.pid);
        }
        opened
    }

    async fn open_node(&self, process: Process, node: NodeId, flags: i32, looked_again: bool) -> Answer<Opened> {
        let place = self.place(node)?;
        let (cred, asked) = (self.cred(process), Instant::now());
        let (read, write) = rights(flags);
        let file = match place.volume.open(&cred, place.ino, read, write).await {
            Err(error) if error.refusal() == Some(&Refusal::Denied) && flags & FMODE_EXEC != 0 => {
                place.volume.access(&cred, place.ino, 1).await?;
                place.volume.open(&Cred::root(), place.ino, read, write).await?
            }
            opened => opened?,
        };
        let attr = file.last_attr().ok_or(Errno(libc::EIO))?;
        if attr.nlink == 0 && !looked_again && self.handles.of_node(node).is_none() {
            // The kernel came by a name that stands for another file by now, or for none: it looks again. Who has a lock must not find what was replaced or removed under it before.
            return Err(Errno(libc::ESTALE));
        }
        Ok(self.opened(node, file, &attr, (cred, flags), asked).await)
    }

    /// Gives an open file its handle. The kernel keeps its pages if they are of this version, and asks for the size
    /// again if it was told that of another one: who opens after a close elsewhere sees what was written there. But it keeps
    /// them only where the file has been leased since before the version was asked for, at `asked`: else nobody says when
    /// others change it, and the kernel reads no page again that it has.
    async fn opened(
        &self,
        node: NodeId,
        file: File,
        attr: &Attr,
        (cred, flags): (Cred, i32),
        asked: Instant,
    ) -> Opened {
        let (_, writable) = rights(flags);
        let held = !file.volume().sure_of(attr, asked).is_zero();
        self.claim_own_changes(node);
        let known = self.inodes.known(node, attr.version);
        if !known.attributes {
            self.notices.drop_attributes(node).await;
        }
        let (keep_cache, reader) = (known.pages && held, self.notes_reads(file.volume(), flags).then_some(cred));
        // Of what it reads from pages that it has the kernel says nothing: the open stands for that.
        if let Some(cred) = reader.as_ref().filter(|_| keep_cache && attr.size > 0 && self.inodes.had_pages(node))
            && self.atimes.note(file.volume(), cred, attr)
        {
            self.drop_attributes_now(node);
        }
        self.inodes.cached(node, attr.version);
        // Otherwise the kernel sends the parts of a large direct append at once, and their order is lost.
        let direct = writable && flags & libc::O_APPEND != 0 && flags & libc::O_DIRECT != 0;
        Opened {
            // Where locks are taken, each close counts.
            no_flush: !writable && !file.was_locked(),
            handle: self.handles.open_file(OpenFile {
                node,
                file,
                reader,
                writable,
                direct,
                lockers: Default::default(),
            }),
            keep_cache,
            direct,
        }
    }

    /// Attributes alone are dropped without any lock, so that takes no other thread.
    fn drop_attributes_now(&self, node: NodeId) {
        if let Some(Err(error)) = self.kernel.get().and_then(Weak::upgrade).map(|kernel| kernel.attributes(node)) {
            tracing::debug!(node = node.0, %error, "tell the kernel to drop attributes");
        }
    }

    /// Bytes of an open file were read. Says whether that moves its time of access.
    fn note_read(&self, open: &OpenFile) -> bool {
        let Some(cred) = &open.reader else { return false };
        open.file.last_attr().is_some_and(|attr| self.atimes.note(open.file.volume(), cred, &attr))
    }

    pub(super) async fn create(
        &self,
        process: Process,
        parent: NodeId,
        name: Bytes,
        (mode, umask): (u32, u16),
        flags: i32,
    ) -> Answer<Created> {
        let place = self.place(parent)?;
        let (cred, asked) = (Cred { umask, ..self.cred(process) }, Instant::now());
        let (new, exclusive) = (parse_name(name.clone())?, flags & libc::O_EXCL != 0);
        let made = place.volume.create_file(&cred, place.ino, new.clone(), permissions(mode), exclusive).await;
        let (file, attr) = match made {
            Ok((file, attr, true)) => {
                self.inodes.renamed(parent);
                (file, attr)
            }
            // Somebody else made it since the kernel looked, which believes that it is new and checks nothing.
            Ok((_there, attr, false)) => self.open_found(&cred, &place, attr, flags).await?,
            // Something else got the name: this makes the kernel look again.
            Err(error) if !exclusive && error.errno() == libc::EEXIST => return Err(Errno(libc::ESTALE)),
            // Of a file that was made meanwhile more is asked there than this caller may want: to read and to write it.
            Err(error) if !exclusive && error.refusal() == Some(&Refusal::Denied) => {
                let (attr, _) = place.volume.create(&cred, place.ino, new, permissions(mode), false).await?;
                // Unless it was gone again.
                self.inodes.renamed(parent);
                self.open_found(&cred, &place, attr, flags).await?
            }
            Err(error) => return Err(error.into()),
        };
        let entry = self.named((parent, &name), &place, attr.clone(), asked).await?;
        let opened = self.opened(entry.node, file, &attr, (cred, flags), asked).await;
        Ok(Created { entry, opened })
    }

    /// A file without a name in the volume of a directory; a link gives it one.
    pub(super) async fn tmpfile(
        &self,
        process: Process,
        parent: NodeId,
        (mode, umask): (u32, u16),
        flags: i32,
    ) -> Answer<Created> {
        let place = self.place(parent)?;
        let (cred, asked) = (Cred { umask, ..self.cred(process) }, Instant::now());
        let (file, attr) = place.volume.create_nameless(&cred, place.ino, permissions(mode)).await?;
        let entry = self.entry(&place.volume, attr.clone(), None, asked).await?;
        let opened = self.opened(entry.node, file, &attr, (cred, flags), asked).await;
        Ok(Created { entry, opened })
    }

    async fn open_found(
        &self,
        cred: &Cred,
        place: &Place<weft_client::Volume>,
        found: Attr,
        flags: i32,
    ) -> Answer<(File, Attr)> {
        let (read, write) = rights(flags);
        // The kernel has not checked this open, so inferred groups must not count.
        let cred = &Cred { gids: if cred.pid == 0 { Vec::new() } else { cred.gids.clone() }, ..cred.clone() };
        let file = place.volume.open(cred, found.ino, read, write).await?;
        let attr = if flags & libc::O_TRUNC != 0 && write {
            let attr = file.truncate(0).await?;
            self.made(self.sibling(place, attr.ino), &attr);
            attr
        } else {
            file.last_attr().ok_or(Errno(libc::EIO))?
        };
        Ok((file, attr))
    }

    /// The kernel keeps what it reads until it is told otherwise: the file is leased for that.
    pub(super) async fn read(
        self: &Arc<Self>,
        node: NodeId,
        handle: HandleId,
        offset: u64,
        len: u32,
    ) -> Answer<Vec<Bytes>> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        let end = offset + u64::from(len);
        let expected = self.inodes.begin_read(node, end);
        let may_be_short = !open.file.is_held() || open.file.last_attr().is_none_or(|attr| attr.size < expected);
        let _refresh = may_be_short.then(|| self.begin_refresh(node, Some(offset)));
        let home = open.file.home();
        let leased = tokio::select! {
            biased;
            leased = open.file.hold() => leased,
            () = self.told.pages.let_through(node) => false,
        };
        let bytes = open.file.read_parts(offset, len as usize).await?;
        let read_end = offset + bytes.iter().map(|part| part.len() as u64).sum::<u64>();
        if read_end < expected {
            self.short_read(node, offset, read_end).await;
        }
        // Where others have moved the file, it was the former directory that is leased.
        if !leased || open.file.home() != home {
            self.drop_pages_later(node);
        }
        // The kernel asks for that time by itself after a read.
        self.note_read(&open);
        Ok(bytes)
    }

    pub(super) async fn write(
        self: &Arc<Self>,
        node: NodeId,
        handle: HandleId,
        offset: u64,
        data: Bytes,
        (flags, kill_suid): (i32, bool),
    ) -> Answer<u32> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        let len = data.len() as u32;
        if kill_suid {
            open.file.forgo_privilege();
        }
        // The kernel keeps the pages that a write covers wholly.
        let cached = u64::from(len) >= page_size() && !open.direct;
        if flags & libc::O_APPEND != 0 {
            self.append(node, &open, offset, data).await?;
        } else {
            open.file.write_at(offset, data).await?;
        }
        self.inodes.extend(node, offset + u64::from(len));
        if cached {
            self.inodes.caches_pages(node, unlocked_end(offset, len.into(), page_size()));
            if !open.file.is_held() {
                self.drop_pages_later(node);
            }
        }
        if flags & (libc::O_SYNC | libc::O_DSYNC) != 0 {
            self.commit(node, &open).await?;
        }
        Ok(len)
    }

    /// Makes all that was written to the file durable, whoever wrote it, and through a descriptor for reading too: `sync FILE`
    /// opens none other.
    pub(super) async fn sync(&self, node: NodeId, handle: HandleId) -> Answer<()> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        // What a snapshot saw is durable.
        if open.file.volume().is_live() { self.commit(node, &open).await } else { Ok(()) }
    }

    /// A descriptor was closed: durable then, or below a write lease within a second.
    pub(super) async fn closed(&self, node: NodeId, handle: HandleId, owner: u64) -> Answer<()> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        let mut result = Ok(());
        if open.writable {
            result = open.file.close().await;
            self.inodes.changed(node);
            self.claim_own_changes(node);
        }
        self.handles.closed_by(node, owner);
        self.let_go(&open.file, LockKind::Range, owner).await;
        Ok(result?)
    }

    async fn commit(&self, node: NodeId, open: &OpenFile) -> Answer<()> {
        let result = open.file.sync().await;
        self.inodes.changed(node);
        self.claim_own_changes(node);
        Ok(result?)
    }

    pub(super) async fn release(&self, node: NodeId, handle: HandleId, flock: Option<u64>) {
        let Some(open) = self.handles.close_file(handle) else { return };
        if let Some(owner) = flock {
            self.let_go(&open.file, LockKind::Whole, owner).await;
        }
        for owner in self.handles.gone_with(&open) {
            self.let_go(&open.file, LockKind::Range, owner).await;
        }
        // There may be bytes that were written through memory after the last close.
        open.file.leave().await;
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
    ) -> Answer<()> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        let mode = allocate_mode(mode).ok_or(Errno(libc::EOPNOTSUPP))?;
        let attr = open.file.volume().allocate(&self.cred(process), open.file.ino(), mode, offset, len).await?;
        self.made(node, &attr);
        if matches!(mode, AllocateMode::Reserve | AllocateMode::ZeroRange) {
            self.inodes.extend(node, offset + len);
        }
        Ok(())
    }

    pub(super) async fn lseek(&self, handle: HandleId, offset: i64, whence: i32) -> Answer<u64> {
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
        source: Spot,
        (target_node, target): (NodeId, Spot),
        len: u64,
    ) -> Answer<u64> {
        let from = self.handles.file(source.handle).ok_or(Errno(libc::EBADF))?;
        let to = self.handles.file(target.handle).ok_or(Errno(libc::EBADF))?;
        let cred = self.cred(process);
        let len = len.min(MAX_COPY);
        let (volume, ino) = (from.file.volume(), from.file.ino());
        let (copied, attr) =
            volume.copy_range(&cred, ino, source.offset, to.file.volume(), to.file.ino(), target.offset, len).await?;
        self.made(target_node, &attr);
        if copied > 0 {
            self.inodes.extend(target_node, target.offset + copied);
        }
        if self.note_read(&from) {
            self.drop_attributes_now(from.node);
        }
        Ok(copied)
    }
}

/// Whether a file opened so may be read and written.
fn rights(flags: i32) -> (bool, bool) {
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
    fn rights_follow_the_open_flags() {
        assert_eq!(rights(libc::O_RDONLY | libc::O_NONBLOCK), (true, false));
        assert_eq!(rights(libc::O_WRONLY | libc::O_APPEND), (false, true));
        assert_eq!(rights(libc::O_RDWR), (true, true));
    }

    #[test]
    fn fallocate_modes_that_are_not_kept_are_refused() {
        assert_eq!(allocate_mode(0), Some(AllocateMode::Reserve));
        assert_eq!(
            allocate_mode(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE),
            Some(AllocateMode::PunchHole)
        );
        assert_eq!(allocate_mode(libc::FALLOC_FL_PUNCH_HOLE), None);
        assert_eq!(allocate_mode(libc::FALLOC_FL_COLLAPSE_RANGE), None);
    }
}
