//! Open files.
//!
//! All handles to an inode in one client share a [`state::FileState`]. Writes are buffered in memory ([`dirty`]),
//! uploaded to chunk servers in the background ([`write`]), and published by a commit ([`flush`]). Reads ([`read`])
//! overlay the buffer on the committed extent map ([`map`]).
//!
//! Invariants:
//! - A read returns this client's latest writes.
//! - A commit references only durable chunks.

mod audit;
mod baseline;
mod dirty;
mod download;
mod erasure;
mod flush;
mod kept;
mod map;
mod mapped;
mod plan;
mod read;
mod seek;
mod state;
mod table;
#[cfg(test)]
mod tests;
mod write;
mod write_through;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::name::Name;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::lock::{Lock, LockKind};
use weft_core::namespace::op::{Op, SetAttr};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::span::Span;

use crate::buffers;
use crate::error::{Error, Result};
use crate::meta::Failed;
use crate::session::{Session, is_session_end};
use crate::volume::Volume;
pub use baseline::Baseline;
pub use download::Download;
use erasure::ErasureCheck;
use map::Map;
use plan::Planner;
use read::Reader;
pub(crate) use state::FileState;
pub(crate) use table::FileTable;

/// An open file. Clones share the handle. All handles to an inode in one client share its write buffer and cache.
#[derive(Clone)]
pub struct File {
    handle: Arc<Handle>,
}

/// The state of one `open` call.
struct Handle {
    volume: Volume,
    state: Arc<FileState>,
    cred: Cred,
    read: bool,
    write: bool,
    reader: Mutex<Reader>,
    reported: Mutex<Reported>,
    /// The file's count of lost pages when it was opened.
    page_losses: u64,
    /// When a read was last reported to the audit trail.
    audited_period: AtomicI64,
    /// Whether one has been. Later reads do not wait for their reports.
    is_audited: AtomicBool,
    erasure: Mutex<ErasureCheck>,
    /// Whether reads leave the atime as it is.
    keeps_atime: AtomicBool,
}

/// The background error counts already reported through this handle.
#[derive(Clone, Copy, Default)]
struct Reported {
    failures: u64,
    losses: u64,
}

impl File {
    pub(crate) fn open<'a>(
        volume: &'a Volume,
        cred: &'a Cred,
        ino: Ino,
        read: bool,
        write: bool,
    ) -> BoxFuture<'a, Result<File>> {
        Box::pin(async move {
            if write {
                volume.check_writable()?;
            }

            let shared = &volume.client.shared;
            let spoken = shared.speak(cred)?;
            let cred = &*spoken;

            let session = shared.session(volume.info.space).await?;
            match File::open_in(&session, volume, cred, ino, read, write).await {
                Err(error) if is_session_end(&error) => {
                    let session = shared.session(volume.info.space).await?;
                    File::open_in(&session, volume, cred, ino, read, write).await
                }
                result => result,
            }
        })
    }

    async fn open_in(
        session: &Arc<Session>,
        volume: &Volume,
        cred: &Cred,
        ino: Ino,
        read: bool,
        write: bool,
    ) -> Result<File> {
        // Register the inode as open before the query, so that it is not reaped if it is unlinked meanwhile.
        let state = FileState::of(&volume.client.shared, volume, session, ino);
        state.flush_permissions().await;
        let asked = Instant::now();
        match state.query(cred, &Query::Open { ino, read, write }).await? {
            Answer::Map { attr, extents, more_from } => match attr.kind {
                // A guarded volume shows no extents to a caller that may only write.
                Kind::File if more_from == Some(0) => state.renew(attr, asked),
                Kind::File => state.learn_page(asked, attr, 0, extents, more_from)?,
                Kind::Directory => return Err(Error::Refused(Refusal::IsDirectory { ino })),
                _ => return Err(Error::Refused(Refusal::Invalid { why: "not a regular file".into() })),
            },
            _ => return Err(Error::unexpected("open")),
        }

        let file = File::new(volume, state, cred, read, write);
        file.locate_version_later();
        Ok(file)
    }

    pub(crate) async fn create(
        volume: &Volume,
        cred: &Cred,
        parent: Ino,
        name: Name,
        mode: u16,
        exclusive: bool,
    ) -> Result<(File, Attr, bool)> {
        File::make(volume, cred, &Op::Create { parent, name, mode, exclusive }).await
    }

    pub(crate) async fn create_tmpfile(volume: &Volume, cred: &Cred, parent: Ino, mode: u16) -> Result<(File, Attr)> {
        File::make(volume, cred, &Op::Tmpfile { parent, mode }).await.map(|(file, attr, _)| (file, attr))
    }

    fn make<'a>(volume: &'a Volume, cred: &'a Cred, op: &'a Op) -> BoxFuture<'a, Result<(File, Attr, bool)>> {
        Box::pin(async move {
            volume.check_writable()?;

            let shared = &volume.client.shared;
            let spoken = shared.speak(cred)?;
            let cred = &*spoken;

            let mut session = shared.session(volume.info.space).await?;
            let mut created = File::create_in(&session, volume, cred, op).await;
            if let Err(Failed { error, ambiguous: false }) = &created
                && is_session_end(error)
            {
                session = shared.session(volume.info.space).await?;
                created = File::create_in(&session, volume, cred, op).await;
            }

            let (state, attr, fresh) = created?;
            if fresh {
                let file = File::new(volume, state, cred, true, true);
                return Ok((file, attr, true));
            }

            // The file already existed, so check permissions as for any open.
            let file = File::open_in(&session, volume, cred, attr.ino, true, true).await?;
            let attr = file.handle.state.observe(attr);
            Ok((file, attr, false))
        })
    }

    async fn create_in(
        session: &Arc<Session>,
        volume: &Volume,
        cred: &Cred,
        op: &Op,
    ) -> Result<(Arc<FileState>, Attr, bool), Failed> {
        let shared = &volume.client.shared;
        let _creating = session.creating();
        let asked = Instant::now();
        match shared.apply_in(session, cred, volume.target(), op).await? {
            Outcome::Created { attr, fresh } => {
                let state = FileState::of(shared, volume, session, attr.ino);
                if fresh {
                    state.change(|inner| {
                        if inner.attr.is_none() {
                            inner.attr = Some(attr.clone());
                            inner.map = Map::empty();
                            inner.checked = Some(asked);
                        }
                    });
                }
                Ok((state, attr, fresh))
            }
            _ => Err(Failed { error: Error::unexpected("create"), ambiguous: true }),
        }
    }

    fn new(volume: &Volume, state: Arc<FileState>, cred: &Cred, read: bool, write: bool) -> File {
        let reported = {
            let errors = &state.lock().errors;
            Reported { failures: errors.failures, losses: errors.losses }
        };
        let page_losses = state.lock().errors.page_losses;
        File {
            handle: Arc::new(Handle {
                // An open file stays in its volume.
                volume: volume.unfenced(),
                state,
                cred: cred.clone(),
                read,
                write,
                reader: Mutex::default(),
                reported: Mutex::new(reported),
                page_losses,
                audited_period: AtomicI64::new(i64::MIN),
                is_audited: AtomicBool::new(false),
                keeps_atime: AtomicBool::new(false),
                erasure: Mutex::new(ErasureCheck::at_open()),
            }),
        }
    }

    /// The file's inode number.
    pub fn ino(&self) -> Ino {
        self.handle.state.key().1
    }

    /// The file's volume.
    pub fn volume(&self) -> &Volume {
        &self.handle.volume
    }

    /// Reads up to `len` bytes at `offset`. The read is short only at the end of the file, and includes this client's
    /// uncommitted writes.
    ///
    /// # Errors
    /// EBADF if not open for reading; EIO if no replica returns intact data within the deadline.
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Bytes> {
        self.read_parts(offset, len).await.map(buffers::joined)
    }

    /// Like [`File::read_at`], but returns the buffers without concatenating them, for vectored I/O. Their number stays
    /// below `IOV_MAX`.
    ///
    /// # Errors
    /// As [`File::read_at`].
    pub async fn read_parts(&self, offset: u64, len: usize) -> Result<Vec<Bytes>> {
        let read = self.read_unreported(offset, len).await;
        // Afterwards, because the read revalidates the file. An erasure also explains a denial.
        if matches!(read, Ok(_) | Err(Error::Refused(Refusal::Denied))) {
            self.check_not_erased().await?;
        }

        let parts = read?;
        if !parts.is_empty() {
            self.report_read().await?;
            self.update_atime();
        }
        Ok(parts)
    }

    /// Makes the reads through this handle leave the atime as it is, like `O_NOATIME`. Otherwise they update that of a
    /// file of 64 KiB or more, by `relatime` rules, so that its data stays out of tiers.
    pub fn keep_atime(&self) {
        self.handle.keeps_atime.store(true, Ordering::Relaxed);
    }

    /// Counts as a read for the atime, for a caller that serves this file from a cache of its own.
    pub fn update_atime(&self) {
        if !self.handle.keeps_atime.load(Ordering::Relaxed)
            && let Some(attr) = self.cached_attr()
        {
            crate::atimes::note(&self.handle.volume, &self.handle.cred, &attr);
        }
    }

    async fn read_unreported(&self, offset: u64, len: usize) -> Result<Vec<Bytes>> {
        if !self.handle.read {
            return Err(Error::BadHandle { what: "reading" });
        }
        self.check_pages()?;
        self.handle.state.read(&self.handle.cred, &self.handle.reader, offset, len as u64).await
    }

    /// Writes at `offset`. Returns once the data is buffered; it is durable after [`File::flush`]. Waits while the
    /// write buffer is full.
    ///
    /// # Errors
    /// EBADF if not open for writing, EFBIG, EACCES while the cluster rejects the credential, or the error of an
    /// earlier background upload. On error, none of `data` is written.
    pub async fn write_at(&self, offset: u64, data: Bytes) -> Result<()> {
        self.writable()?;
        self.report_failures()?;
        self.handle.state.write(&self.handle.cred, offset, data).await
    }

    /// Appends to the file and returns the offset of the data. Appends are atomic across clients. Waits while another
    /// client is appending.
    ///
    /// # Errors
    /// As [`File::write_at`].
    pub async fn append(&self, data: Bytes) -> Result<u64> {
        self.append_with(data, false).await
    }

    /// Appends one part of a write. With `more`, the next part follows immediately.
    pub(crate) async fn append_with(&self, data: Bytes, more: bool) -> Result<u64> {
        self.writable()?;
        self.report_failures()?;
        self.handle.state.append(&self.handle.cred, data, more).await
    }

    /// The first offset at or after `offset` that holds data, like `SEEK_DATA`; `None` if there is none. Preallocated
    /// ranges count as holes.
    ///
    /// # Errors
    /// EIO if the extent map cannot be fetched within the deadline.
    pub async fn seek_data(&self, offset: u64) -> Result<Option<u64>> {
        self.handle.state.seek(&self.handle.cred, offset, false).await
    }

    /// The first offset at or after `offset` that is in a hole, like `SEEK_HOLE`. The end of the file counts as a hole.
    /// Returns `None` if `offset` is at or beyond the end.
    ///
    /// # Errors
    /// As [`File::seek_data`].
    pub async fn seek_hole(&self, offset: u64) -> Result<Option<u64>> {
        self.handle.state.seek(&self.handle.cred, offset, true).await
    }

    /// Sets the size. The new size and all earlier writes are durable on return.
    ///
    /// # Errors
    /// EBADF if not open for writing, EFBIG, or any error of a flush.
    pub async fn truncate(&self, size: u64) -> Result<Attr> {
        self.truncate_with(&self.handle.cred, size, SetAttr::default()).await
    }

    /// Sets the size, together with the attributes in `set`, as `cred`.
    ///
    /// # Errors
    /// As [`File::truncate`] and [`File::setattr`].
    pub async fn truncate_with(&self, cred: &Cred, size: u64, set: SetAttr) -> Result<Attr> {
        self.writable()?;
        self.handle.state.truncate(cred, size, set, true).await
    }

    /// Sets attributes. If the file has uncommitted writes, the change may be piggybacked on the next commit.
    ///
    /// # Errors
    /// As POSIX specifies for chmod, chown and utimens.
    pub async fn setattr(&self, cred: &Cred, set: SetAttr) -> Result<Attr> {
        self.handle.state.setattr(cred, set).await
    }

    /// Makes all earlier writes durable and visible to other clients: uploads the data, then commits it.
    ///
    /// # Errors
    /// This flush failed, or earlier writes were lost in the background (reported once to each handle). Data that could
    /// not be written is kept for the next flush, unless the file or the session no longer exists.
    pub async fn flush(&self) -> Result<()> {
        self.flush_by(plan::at_flush).await
    }

    async fn flush_by(&self, planning: Planner) -> Result<()> {
        let (volume, ino) = self.handle.state.key();
        let shared = &self.handle.volume.client.shared;
        if let Err(error) = self.flush_buffer(planning).await {
            // This error also covers any loss recorded for the next caller.
            shared.take_write_back_error(volume, ino);
            return Err(error);
        }
        shared.sync_leased_file(volume, ino).await
    }

    /// Flushes the write buffer. Under a write lease, the commit only reaches the write-back batch.
    async fn flush_buffer(&self, planning: Planner) -> Result<()> {
        let begun = Instant::now();
        let result = self.handle.state.flush_by(planning).await;
        let errors = {
            let mut inner = self.handle.state.lock();
            if result.is_err() {
                inner.errors.reported_until = Some(begun);
            }
            inner.errors.clone()
        };
        let pages = self.check_pages();

        let mut reported = self.handle.reported.lock();
        let lost = errors.losses > reported.losses;
        *reported = Reported { failures: errors.failures, losses: errors.losses };
        match (result, errors.last) {
            (Err(error), _) => Err(error),
            (Ok(()), Some(error)) if lost => Err(error),
            (Ok(()), _) => pages,
        }
    }

    /// Like [`File::flush`], optimised for small synchronous writes such as a database's: up to 16 KiB take one
    /// request.
    ///
    /// # Errors
    /// As [`File::flush`].
    pub async fn sync(&self) -> Result<()> {
        self.flush_by(plan::at_sync).await
    }

    /// The file's attributes. The size and times include this client's uncommitted writes.
    ///
    /// # Errors
    /// ESTALE if the file no longer exists.
    pub async fn attr(&self) -> Result<Attr> {
        let state = &self.handle.state;
        state.revalidate(&self.handle.cred).await?;
        state.cached_attr().ok_or(Error::Closed)
    }

    /// Frees the cached extent map, which holds the data of small writes. For a file that stays open while it grows.
    pub fn drop_cache(&self) {
        self.handle.state.lock().map.invalidate();
    }

    /// Flushes the file if it is open for writing. Do not use the handle afterwards. Under a write lease, this returns
    /// early and the data is durable within a second. A handle dropped without `close` is flushed in the background,
    /// and cannot report errors.
    ///
    /// # Errors
    /// As [`File::flush`]. Under a write lease, any earlier failure, including those of other closed handles to the
    /// file.
    pub async fn close(&self) -> Result<()> {
        let (volume, ino) = self.handle.state.key();
        if !self.handle.write {
            return Ok(());
        }

        // A commit that needs no upload is made before this returns, and checks the quota itself.
        let is_immediate = self.handle.state.flushes_without_waiting();
        let size = if is_immediate { 0 } else { self.handle.state.cached_attr().map_or(u64::MAX, |attr| attr.size) };
        let Some(uploading) = self.handle.volume.client.shared.begin_upload(volume, ino, size) else {
            return self.flush().await;
        };

        self.report_failures()?;
        let lost = self.handle.volume.client.shared.check_write_back_error(volume, ino);
        match is_immediate {
            true => self.flush_buffer(plan::at_flush).await.and(lost),
            false => {
                self.handle.state.flush_with_guard(Some(uploading));
                lost
            }
        }
    }

    /// Acquires or converts an advisory lock, which is enforced across all clients of the cluster. `lock.owner`
    /// distinguishes lock owners within this client. With `wait`, blocks until the lock is available. Dropping the
    /// future cancels the wait and leaves the owner's locks unchanged. Returns whether other clients may have changed
    /// the file since the owner last held a lock; their changes are now visible.
    ///
    /// In a snapshot, shared locks always succeed and exclusive locks fail with EROFS. A lock of the whole file does
    /// not conflict with those of Weft's own writers, such as [`Lock::WRITER`].
    ///
    /// # Errors
    /// EAGAIN on a conflict without `wait`, EDEADLK on a deadlock, or ENOLCK. EIO once the session has ended, which
    /// happens if this client is partitioned from the cluster for several seconds while another client waits for its
    /// locks.
    pub async fn lock(&self, lock: Lock, wait: bool) -> Result<bool> {
        let state = &self.handle.state;
        match state.is_in_snapshot() {
            true if lock.write => return Err(Error::Refused(Refusal::ReadOnly)),
            true => return Ok(false),
            false => {}
        }

        let (volume, ino) = state.key();
        state.shared.lock_file(&state.session, volume, ino, lock.as_taken(), wait).await
    }

    /// Releases an owner's locks in a range. If other clients may be waiting, earlier writes are committed first.
    ///
    /// # Errors
    /// EIO once the session has ended.
    pub async fn unlock(&self, kind: LockKind, owner: u64, span: Span) -> Result<()> {
        let state = &self.handle.state;
        if state.is_in_snapshot() {
            return Ok(());
        }

        let (volume, ino) = state.key();
        state.shared.unlock_file(&state.session, volume, ino, kind, owner, span).await
    }

    /// Finds another owner's lock that conflicts with `lock`, like `F_GETLK`. Also returns whether that owner is in
    /// this client.
    ///
    /// # Errors
    /// EIO once the session has ended.
    pub async fn conflicting_lock(&self, lock: Lock) -> Result<Option<(Lock, bool)>> {
        let state = &self.handle.state;
        if state.is_in_snapshot() {
            return Ok(None);
        }

        let (volume, ino) = state.key();
        let found = state.shared.find_conflict(&state.session, volume, ino, lock.as_taken()).await?;
        Ok(found.map(|found| (found.lock.as_requested(), found.client == state.session.client)))
    }

    pub(crate) fn state(&self) -> &Arc<FileState> {
        &self.handle.state
    }

    /// The session that holds the file's locks.
    pub(crate) fn session(&self) -> &Arc<Session> {
        &self.handle.state.session
    }

    /// The credentials that the file was opened with.
    pub(crate) fn cred(&self) -> &Cred {
        &self.handle.cred
    }

    pub(crate) fn writable(&self) -> Result<()> {
        match self.handle.write {
            true => Ok(()),
            false => Err(Error::BadHandle { what: "writing" }),
        }
    }

    /// Returns any background failure not yet reported through this handle.
    fn report_failures(&self) -> Result<()> {
        self.check_pages()?;

        let errors = self.handle.state.lock().errors.clone();
        let mut reported = self.handle.reported.lock();
        if errors.failures > reported.failures
            && let Some(error) = errors.last
        {
            // After a rejected credential the data is still buffered, and there may be a new credential by now.
            let is_kept = error.reason().needs_new_credential() && errors.losses == reported.losses;
            *reported = Reported { failures: errors.failures, losses: errors.losses };
            if !is_kept {
                return Err(error);
            }
        }
        Ok(())
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if self.state.is_dirty() {
            self.state.flush_in_background();
        }
    }
}
