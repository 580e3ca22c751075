//! The state shared by all handles to an inode in one client.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::{Epoch, Ino, VolumeId};
use weft_core::limits::MAX_MAP;
use weft_core::namespace::inode::{Attr, Extent};
use weft_core::namespace::op::{SetAttr, SetTime};
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::site;
use weft_core::span::Span;
use weft_core::time::Timestamp;

use super::dirty::{Dirty, UploadId};
use super::kept::Kept;
use super::map::Map;
use crate::chunks::StoredChunk;
use crate::client::Shared;
use crate::error::{Error, Result};
use crate::fence::Target;
use crate::session::Session;
use crate::volume::Volume;

/// The state of an open inode. It is bound to the session in which the inode was opened.
pub(crate) struct FileState {
    pub(super) shared: Arc<Shared>,
    pub(super) volume: Arc<site::Volume>,
    pub(super) session: Arc<Session>,
    pub(super) ino: Ino,
    /// The epoch of the snapshot that the file is in; 0 for the live volume.
    at: Epoch,
    inner: Mutex<Inner>,
    /// Serialises commits, truncations and attribute changes, in FIFO order.
    pub(super) commit: tokio::sync::Mutex<()>,
    pub(super) uploads: Arc<Semaphore>,
    pub(super) changed: Notify,
    revalidating: tokio::sync::Mutex<()>,
}

pub(super) struct Inner {
    /// The cached committed attributes; `None` while the first open is in progress.
    pub(super) attr: Option<Attr>,
    /// An ACL or extended attribute has changed since `attr` was cached.
    pub(super) attrs_stale: bool,
    /// Only this client has changed the contents after this version.
    pub(super) sole_writer_since: u64,
    /// When `attr` and `map` were last validated.
    pub(super) checked: Option<Instant>,
    pub(super) map: Map,
    /// The write buffer. Reads check it first, then `committing`, then `map`.
    pub(super) dirty: Dirty,
    /// The frozen buffer of the flush in progress, from before its chunks are uploaded until the commit.
    pub(super) committing: Dirty,
    pub(super) pending: Pending,
    pub(super) committing_pending: Pending,
    /// The credentials of the last write.
    pub(super) writer: Cred,
    pub(super) dirty_since: Option<Instant>,
    pub(super) last_write: Option<Instant>,
    pub(super) errors: BackgroundErrors,
    /// Whether the buffers hold [pages of a mapping](super::mapped).
    pub(super) has_pages: bool,
    /// Set while the buffer of a closed file waits for a new credential.
    pub(super) kept: Option<Kept>,
    /// The slot that the volume must be in for a change to be applied: see [`Volume::fence_file`].
    pub(super) target: Target,
    /// The bytes currently charged to the client's budget.
    accounted: u64,
}

/// Attribute changes to piggyback on the next commit.
#[derive(Clone, Default)]
pub(super) struct Pending {
    pub(super) mtime: Option<Timestamp>,
    /// The time of the last attribute change or write.
    pub(super) ctime: Option<Timestamp>,
    pub(super) set: SetAttr,
    pub(super) clear_suid: bool,
}

/// Background errors. Each handle compares these counts with the ones it has reported.
#[derive(Clone, Default)]
pub(super) struct BackgroundErrors {
    /// The number of failures.
    pub(super) failures: u64,
    /// How many times dirty data was discarded.
    pub(super) losses: u64,
    /// The last error. Truncating to zero clears it.
    pub(super) last: Option<Error>,
    /// How many times [pages of a mapping](super::mapped) were lost.
    pub(super) page_losses: u64,
    /// The cause of the last such loss.
    pub(super) page_error: Option<Error>,
    /// A failed flush has been reported for all writes made before this instant.
    pub(super) reported_until: Option<Instant>,
}

impl Pending {
    /// Whether the mode or owner changes.
    fn changes_permissions(&self) -> bool {
        changes_permissions(&self.set)
    }

    fn is_empty(&self) -> bool {
        self.mtime.is_none() && !self.clear_suid && self.set == SetAttr::default()
    }

    /// Merges `newer` over these changes.
    pub(super) fn absorb(&mut self, newer: Pending) {
        if newer.mtime.is_some() {
            self.mtime = newer.mtime;
            self.set.mtime = None;
        }
        self.ctime = self.ctime.max(newer.ctime);
        if newer.clear_suid {
            self.clear_suid = true;
        }
        self.set = merge_setattr(std::mem::take(&mut self.set), newer.set);
    }

    fn with_uncommitted(&self, attr: &mut Attr) {
        attr.mtime = self.mtime.unwrap_or(attr.mtime);
        attr.ctime = self.ctime.unwrap_or(attr.ctime).max(attr.ctime);

        if self.clear_suid || self.set.uid.is_some() || self.set.gid.is_some() {
            attr.mode = without_suid(attr.mode);
        }
        attr.mode = self.set.mode.unwrap_or(attr.mode);
        attr.uid = self.set.uid.unwrap_or(attr.uid);
        attr.gid = self.set.gid.unwrap_or(attr.gid);

        if let Some(SetTime::To(time)) = self.set.atime {
            attr.atime = time;
        }
        if let Some(SetTime::To(time)) = self.set.mtime {
            attr.mtime = time;
        }
    }
}

/// Whether `set` changes the mode or owner.
pub(super) fn changes_permissions(set: &SetAttr) -> bool {
    set.mode.is_some() || set.uid.is_some() || set.gid.is_some()
}

/// Whether a reply is older than the cached attributes. A ctime far ahead of it is from a clock that was wrong.
fn predates(reply: &Attr, known: &Attr) -> bool {
    let has_older_ctime = reply.ctime < known.ctime && !known.ctime.is_ahead_of(reply.ctime);
    reply.version < known.version || reply.version == known.version && has_older_ctime
}

/// Combines two attribute changes of a regular file into one with the effect of `older` followed by `newer`.
pub(super) fn merge_setattr(older: SetAttr, newer: SetAttr) -> SetAttr {
    // A change of owner clears the set-user-ID and set-group-ID bits.
    let given_away = newer.uid.is_some() || newer.gid.is_some();
    let older_mode = if given_away { older.mode.map(without_suid) } else { older.mode };
    SetAttr {
        mode: newer.mode.or(older_mode),
        uid: newer.uid.or(older.uid),
        gid: newer.gid.or(older.gid),
        atime: newer.atime.or(older.atime),
        mtime: newer.mtime.or(older.mtime),
        ctime: newer.ctime.or(older.ctime),
    }
}

/// The mode after an unprivileged write or a change of owner.
pub(super) fn without_suid(mode: u16) -> u16 {
    let sgid = if mode & 0o010 != 0 { 0o2000 } else { 0 };
    mode & !(0o4000 | sgid)
}

impl Inner {
    /// Whether this client has no uncommitted changes.
    pub(super) fn is_clean(&self) -> bool {
        self.dirty.is_empty() && self.committing.is_empty() && self.pending.is_empty()
    }

    /// The file size, including uncommitted writes.
    pub(super) fn size(&self) -> u64 {
        let committed = self.attr.as_ref().map_or(0, |attr| attr.size);
        committed.max(self.dirty.end()).max(self.committing.end())
    }

    /// Overlays this client's uncommitted changes on `attr`.
    pub(super) fn with_uncommitted(&self, mut attr: Attr) -> Attr {
        attr.size = attr.size.max(self.dirty.end()).max(self.committing.end());
        // Count uncommitted data as allocated, uploaded or not, so that tools which check `st_blocks` do not take the
        // file for one hole. The cap keeps overwrites from inflating the count.
        let written = self.dirty.bytes() + self.committing.bytes();
        attr.allocated = (attr.allocated + written).min(attr.allocated.max(attr.size));

        self.committing_pending.with_uncommitted(&mut attr);
        self.pending.with_uncommitted(&mut attr);
        attr
    }

    /// Caches attributes from the server and, optionally, a page of the extent map. A new version invalidates the
    /// cached map. A reply older than the cache is ignored.
    pub(super) fn adopt(&mut self, attr: Attr, page: Option<(Span, Vec<Extent>)>) {
        if let Some(known) = &self.attr {
            if attr.version < known.version {
                return;
            }
            if attr.version != known.version || attr.generation != known.generation {
                self.map.invalidate();
                self.sole_writer_since = attr.version;
            } else if predates(&attr, known) {
                // The contents are the same, but the reply predates a cached attribute change.
                if let Some((span, extents)) = page {
                    self.map.learn(span, extents);
                }
                return;
            }
        } else {
            self.sole_writer_since = attr.version;
        }

        self.learn(attr);
        if let Some((span, extents)) = page {
            self.map.learn(span, extents);
        }
    }

    /// Completes an upload in the buffer that owns it, `committing` or `dirty`.
    pub(super) fn uploaded(&mut self, upload: UploadId, stored: Option<StoredChunk>) {
        let layer = if self.committing.knows(upload) { &mut self.committing } else { &mut self.dirty };
        layer.uploaded(upload, stored);
    }

    /// Replaces the cached attributes.
    pub(super) fn learn(&mut self, mut attr: Attr) {
        // Only the answer to a query says that no directory's lease covers the file.
        if self.attr.as_ref().is_some_and(|known| known.parent == Ino(0)) {
            attr.parent = Ino(0);
        }
        self.attr = Some(attr);
        self.attrs_stale = false;
    }

    pub(super) fn fail(&mut self, error: Error) {
        self.errors.failures += 1;
        self.errors.last = Some(error);
    }

    /// Discards all uncommitted changes and records the loss.
    pub(super) fn lose(&mut self, error: Error) {
        if self.has_pages {
            self.errors.page_losses += 1;
            self.errors.page_error = Some(error.clone());
        }

        self.dirty.clear_all();
        self.committing.clear_all();
        self.pending = Pending::default();
        self.committing_pending = Pending::default();
        self.map.invalidate();
        self.errors.losses += 1;
        self.fail(error);
    }
}

impl FileState {
    /// Finds or creates the shared state of an inode.
    pub(super) fn of(shared: &Arc<Shared>, volume: &Volume, session: &Arc<Session>, ino: Ino) -> Arc<FileState> {
        let info = &volume.info;
        let at = volume.epoch();
        shared.files.find_or_make((info.id, at, ino), || {
            Arc::new(FileState {
                shared: shared.clone(),
                volume: info.clone(),
                session: session.clone(),
                ino,
                at,
                inner: Mutex::new(Inner {
                    attr: None,
                    attrs_stale: false,
                    sole_writer_since: 0,
                    checked: None,
                    map: Map::default(),
                    dirty: Dirty::default(),
                    committing: Dirty::default(),
                    pending: Pending::default(),
                    committing_pending: Pending::default(),
                    writer: Cred::root(),
                    dirty_since: None,
                    last_write: None,
                    errors: BackgroundErrors::default(),
                    has_pages: false,
                    kept: None,
                    target: info.id.into(),
                    accounted: 0,
                }),
                commit: tokio::sync::Mutex::new(()),
                uploads: Arc::new(Semaphore::new(shared.options.uploads_per_file.max(1))),
                changed: Notify::new(),
                revalidating: tokio::sync::Mutex::new(()),
            })
        })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Mutates the state and updates the client's budget.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Inner) -> T) -> T {
        let mut inner = self.inner.lock();
        let result = change(&mut inner);

        let held = inner.dirty.held() + inner.committing.held();
        let mut kept = None;
        if inner.dirty.is_empty() && inner.committing.is_empty() {
            inner.dirty_since = None;
            inner.has_pages = false;
            kept = inner.kept.take();
        }
        self.shared.budget.changed(inner.accounted, held);
        inner.accounted = held;

        drop(inner);
        // This takes the lock of the leases, so the file's must be free.
        drop(kept);
        result
    }

    pub(crate) fn set_target(&self, target: Target) {
        self.lock().target = target;
    }

    pub(crate) fn ended(&self) -> bool {
        self.session.ended()
    }

    pub(crate) fn is_dirty(&self) -> bool {
        !self.lock().is_clean()
    }

    /// Caches attributes from the server and returns them with this client's uncommitted changes overlaid. If the reply
    /// predates a completed commit, the cached attributes are used instead, because that commit's data has left the
    /// buffer.
    pub(crate) fn observe(&self, attr: Attr) -> Attr {
        let mut inner = self.lock();
        if inner.attr.is_some() {
            inner.adopt(attr.clone(), None);
        }
        let newest = match &inner.attr {
            Some(known) if predates(&attr, known) => known.clone(),
            _ => attr,
        };
        inner.with_uncommitted(newest)
    }

    /// The cached attributes, with this client's uncommitted changes overlaid.
    pub(crate) fn cached_attr(&self) -> Option<Attr> {
        let inner = self.lock();
        inner.attr.clone().map(|attr| inner.with_uncommitted(attr))
    }

    /// The cached content version, and the version since which only this client has written.
    pub(crate) fn versions(&self) -> (u64, u64) {
        let inner = self.lock();
        (inner.attr.as_ref().map_or(0, |attr| attr.version), inner.sole_writer_since)
    }

    /// Whether a change of mode or owner is waiting for a commit.
    pub(super) fn has_pending_permissions(&self) -> bool {
        let inner = self.lock();
        inner.pending.changes_permissions() || inner.committing_pending.changes_permissions()
    }

    /// Commits a pending change of mode or owner, so that the server's next permission check sees it.
    pub(crate) async fn flush_permissions(self: &Arc<Self>) {
        if self.has_pending_permissions()
            && let Err(error) = self.flush().await
        {
            // The check then uses the old permissions, and the writer gets the error.
            tracing::debug!(volume = %self.volume.id, ino = %self.ino, %error, "failed to commit a permission change");
        }
    }

    /// Sends a query about the file in its session.
    pub(super) async fn query(&self, cred: &Cred, query: &Query) -> Result<Answer> {
        self.session.check()?;
        let at = self.at;
        let volume = self.volume.id;
        match at {
            Epoch(0) => self.shared.query_in(&self.session, cred, volume, query, &mut Instant::now()).await,
            epoch => {
                let query = Query::At { epoch, query: Box::new(query.clone()) };
                self.shared.query_in(&self.session, cred, volume, &query, &mut Instant::now()).await
            }
        }
    }

    /// Refreshes the cached attributes if their TTL or lease has expired. Files with uncommitted changes are skipped.
    pub(super) async fn revalidate(&self, cred: &Cred) -> Result<()> {
        if self.is_current() {
            return Ok(());
        }

        let _alone = self.revalidating.lock().await;
        if self.is_current() {
            return Ok(());
        }

        if let Some(parent) = self.parent() {
            self.shared.lease_on_revalidation(&self.session, cred, self.volume.id, parent).await;
        }

        let asked = Instant::now();
        match self.query(cred, &Query::Getattr { ino: self.ino }).await? {
            Answer::Attr(attr) => {
                self.renew(attr, asked);
                Ok(())
            }
            _ => Err(Error::unexpected("getattr")),
        }
    }

    fn is_current(&self) -> bool {
        let (checked, parent) = {
            let inner = self.lock();
            // Snapshots are immutable.
            if self.is_in_snapshot() && inner.attr.is_some() || !inner.is_clean() {
                return true;
            }
            (inner.checked, inner.attr.as_ref().map(|attr| attr.parent))
        };
        match (checked, parent) {
            (Some(at), Some(parent)) if self.shared.options.read_leases => {
                !self.shared.sure(self.volume.id, parent, self.ino, at).is_zero()
            }
            (Some(at), _) => at.elapsed() <= self.shared.options.map_ttl,
            (None, _) => false,
        }
    }

    /// Whether this client is sure to be notified before another client changes the file.
    pub(crate) fn is_leased(&self) -> bool {
        self.is_in_snapshot()
            || self
                .parent()
                .is_some_and(|parent| !self.shared.sure(self.volume.id, parent, self.ino, Instant::now()).is_zero())
    }

    /// Acquires the read lease that covers the file. Returns whether it is held.
    pub(crate) async fn acquire_read_lease(&self, cred: &Cred) -> bool {
        match self.parent() {
            Some(parent) => self.shared.hold(&self.session, cred, self.volume.id, parent, self.ino).await,
            None => false,
        }
    }

    /// The directory whose lease covers the file.
    pub(crate) fn parent(&self) -> Option<Ino> {
        self.lock().attr.as_ref().map(|attr| attr.parent).filter(|parent| *parent != Ino(0))
    }

    /// Caches attributes that were current at some point after `asked`.
    pub(crate) fn renew(&self, attr: Attr, asked: Instant) {
        let mut inner = self.lock();
        inner.adopt(attr, None);
        inner.checked = inner.checked.max(Some(asked));
    }

    /// Forces revalidation on the next read, because another client may have changed the file.
    pub(crate) fn require_revalidation(&self) {
        self.lock().checked = None;
    }

    /// Fetches the page of the extent map that starts at `offset`.
    pub(super) async fn load_map(&self, cred: &Cred, offset: u64) -> Result<()> {
        let asked = Instant::now();
        let query = Query::Map { ino: self.ino, offset, limit: MAX_MAP };
        match self.query(cred, &query).await? {
            Answer::Map { attr, extents, more_from } => self.learn_page(asked, attr, offset, extents, more_from),
            _ => Err(Error::unexpected("an extent map query")),
        }
    }

    /// Fetches a page of the extent map from the server, past any lease or cache, with the tickets for its chunks.
    /// Returns where the page ends.
    pub(super) async fn fetch_map(&self, cred: &Cred, offset: u64) -> Result<u64> {
        self.shared.flush_leases(self.volume.id).await?;
        let asked = Instant::now();
        let query = Query::Map { ino: self.ino, offset, limit: MAX_MAP };
        let query = if self.is_in_snapshot() { Query::At { epoch: self.at, query: Box::new(query) } } else { query };
        match self.shared.query_at_server(&self.session, cred, self.volume.id, &query).await? {
            Answer::Map { attr, extents, more_from } => {
                self.learn_page(asked, attr, offset, extents, more_from).map(|()| more_from.unwrap_or(u64::MAX))
            }
            _ => Err(Error::unexpected("an extent map query")),
        }
    }

    /// Caches a page of the extent map that starts at `offset`.
    pub(super) fn learn_page(
        &self,
        asked: Instant,
        attr: Attr,
        offset: u64,
        extents: Vec<Extent>,
        more_from: Option<u64>,
    ) -> Result<()> {
        let end = more_from.unwrap_or(u64::MAX);
        if end <= offset {
            let why = format!("the server returned an extent map page for inode {} that makes no progress", self.ino);
            return Err(Error::Refused(Refusal::Invalid { why }));
        }

        let mut inner = self.lock();
        inner.adopt(attr, Some((Span { start: offset, end }, extents)));
        inner.checked = inner.checked.max(Some(asked));
        Ok(())
    }

    /// Marks the cached attributes as stale, because an ACL or extended attribute is being changed on the server.
    pub(crate) fn mark_attrs_stale(&self) {
        self.lock().attrs_stale = true;
    }

    /// Invalidates the whole cache after a locally acknowledged change was lost. Its version numbers will be reused for
    /// other contents.
    pub(crate) fn distrust(&self) {
        let mut inner = self.lock();
        inner.map.invalidate();
        inner.checked = None;
        inner.sole_writer_since = u64::MAX;
        if let Some(attr) = &mut inner.attr {
            // Make any reply from the server count as newer.
            attr.version = 0;
            attr.ctime = Timestamp::default();
        }
    }

    /// Whether the file is in a snapshot.
    pub(crate) fn is_in_snapshot(&self) -> bool {
        self.at != Epoch(0)
    }

    pub(crate) fn key(&self) -> (VolumeId, Ino) {
        (self.volume.id, self.ino)
    }
}

impl Drop for FileState {
    fn drop(&mut self) {
        let inner = self.inner.get_mut();
        if !inner.dirty.is_empty() || !inner.committing.is_empty() {
            let error = inner.errors.last.clone().unwrap_or(Error::Closed);
            let volume = self.volume.id;
            tracing::warn!(%volume, ino = %self.ino, %error, "discarding unflushed data of a closed file");
            if inner.errors.reported_until < inner.last_write {
                self.shared.record_write_back_error(self.volume.id, self.ino, &error);
            }
        }

        self.shared.budget.changed(inner.accounted, 0);
        self.shared.files.gone((self.volume.id, self.at, self.ino));
    }
}
