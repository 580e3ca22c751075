//! What all opens of one inode in one client share.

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
use super::map::Map;
use crate::chunks::Stored;
use crate::client::Shared;
use crate::error::{Error, Result};
use crate::session::Session;
use crate::volume::Volume;

/// Changed by every open of the inode; bound to the session in which it was opened.
pub(crate) struct FileState {
    pub(super) shared: Arc<Shared>,
    pub(super) volume: Arc<site::Volume>,
    pub(super) session: Arc<Session>,
    pub(super) ino: Ino,
    /// The snapshot as which the file is seen; 0: as it is.
    at: Epoch,
    inner: Mutex<Inner>,
    /// One commit, truncation or change of attributes at a time, in order.
    pub(super) commit: tokio::sync::Mutex<()>,
    pub(super) uploads: Arc<Semaphore>,
    pub(super) changed: Notify,
    revalidating: tokio::sync::Mutex<()>,
}

pub(super) struct Inner {
    /// As committed, as far as is known; `None` while the first open is under way.
    pub(super) attr: Option<Attr>,
    /// An access list or extended attribute was changed since `attr` was learnt.
    pub(super) outdated: bool,
    /// Every change of content after this version was made by this client.
    pub(super) ours_since: u64,
    /// When `attr` and `map` were last known to be right.
    pub(super) checked: Option<Instant>,
    pub(super) map: Map,
    /// Written, over `committing`, over `map`.
    pub(super) dirty: Dirty,
    /// In a commit that is under way, from before its chunks are stored.
    pub(super) committing: Dirty,
    pub(super) pending: Pending,
    pub(super) committing_pending: Pending,
    /// On whose behalf the last write was made.
    pub(super) writer: Cred,
    pub(super) dirty_since: Option<Instant>,
    pub(super) last_write: Option<Instant>,
    pub(super) troubles: Troubles,
    /// What of it the client's budget knows.
    accounted: u64,
}

/// Changes of attributes that ride in the next commit.
#[derive(Clone, Default)]
pub(super) struct Pending {
    pub(super) mtime: Option<Timestamp>,
    /// When the last of them was made, or the last byte written.
    pub(super) ctime: Option<Timestamp>,
    pub(super) set: SetAttr,
    pub(super) clear_suid: bool,
}

/// What went wrong in the background. Handles compare the counts with those they have reported.
#[derive(Clone, Default)]
pub(super) struct Troubles {
    /// How many times something failed.
    pub(super) failures: u64,
    /// How many times written bytes were given up.
    pub(super) losses: u64,
    /// The last of them, unless the file was emptied since.
    pub(super) last: Option<Error>,
    /// Whoever wrote until then was told that not all of it can be stored.
    pub(super) told: Option<Instant>,
}

impl Pending {
    /// Whether it changes who may do what with the file.
    fn has_rights(&self) -> bool {
        has_rights(&self.set)
    }

    fn is_empty(&self) -> bool {
        self.mtime.is_none() && !self.clear_suid && self.set == SetAttr::default()
    }

    /// Lays `newer` over this.
    pub(super) fn absorb(&mut self, newer: Pending) {
        if newer.mtime.is_some() {
            self.mtime = newer.mtime;
            self.set.mtime = None;
        }
        self.ctime = self.ctime.max(newer.ctime);
        if newer.clear_suid {
            self.clear_suid = true;
        }
        self.set = over(std::mem::take(&mut self.set), newer.set);
    }

    fn show(&self, attr: &mut Attr) {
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

/// Whether attributes to set say who may do what.
pub(super) fn has_rights(set: &SetAttr) -> bool {
    set.mode.is_some() || set.uid.is_some() || set.gid.is_some()
}

/// `newer` where it says something, else `older`: what one change then the other leave of a regular file.
pub(super) fn over(older: SetAttr, newer: SetAttr) -> SetAttr {
    // A new owner must not inherit what the old one let the file do.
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

/// What a plain user's write, or a new owner, leaves of a mode.
pub(super) fn without_suid(mode: u16) -> u16 {
    let sgid = if mode & 0o010 != 0 { 0o2000 } else { 0 };
    mode & !(0o4000 | sgid)
}

impl Inner {
    /// Nothing of this client's is uncommitted.
    pub(super) fn is_clean(&self) -> bool {
        self.dirty.is_empty() && self.committing.is_empty() && self.pending.is_empty()
    }

    /// One past the last byte for readers of this client.
    pub(super) fn size(&self) -> u64 {
        let committed = self.attr.as_ref().map_or(0, |attr| attr.size);
        committed.max(self.dirty.end()).max(self.committing.end())
    }

    /// With what this client wrote.
    pub(super) fn show(&self, mut attr: Attr) -> Attr {
        attr.size = attr.size.max(self.dirty.end()).max(self.committing.end());
        // So that a file never looks like one hole to those who go by its blocks, wherever its bytes are by now. What lies over
        // others takes no more than they do.
        let written = self.dirty.bytes() + self.committing.bytes();
        attr.allocated = (attr.allocated + written).min(attr.allocated.max(attr.size));
        self.committing_pending.show(&mut attr);
        self.pending.show(&mut attr);
        attr
    }

    /// Takes attributes answered by the server, and with them perhaps what part of the map is. What was known of
    /// another version is forgotten; an answer older than what is known is ignored.
    pub(super) fn adopt(&mut self, attr: Attr, page: Option<(Span, Vec<Extent>)>) {
        if let Some(known) = &self.attr {
            if attr.version < known.version {
                return;
            }
            if attr.version != known.version || attr.generation != known.generation {
                self.map.forget();
                self.ours_since = attr.version;
            } else if attr.ctime < known.ctime {
                // Of the same content, but before a change of attributes that is known already.
                if let Some((span, extents)) = page {
                    self.map.learn(span, extents);
                }
                return;
            }
        } else {
            self.ours_since = attr.version;
        }
        self.learn(attr);
        if let Some((span, extents)) = page {
            self.map.learn(span, extents);
        }
    }

    /// An upload ended, of what is being committed or of what was written since.
    pub(super) fn uploaded(&mut self, upload: UploadId, stored: Option<Stored>) {
        let layer = if self.committing.knows(upload) { &mut self.committing } else { &mut self.dirty };
        layer.uploaded(upload, stored);
    }

    /// The file's newest attributes.
    pub(super) fn learn(&mut self, attr: Attr) {
        self.attr = Some(attr);
        self.outdated = false;
    }

    pub(super) fn fail(&mut self, error: Error) {
        self.troubles.failures += 1;
        self.troubles.last = Some(error);
    }

    /// Gives up everything that is not committed.
    pub(super) fn lose(&mut self, error: Error) {
        self.dirty.clear_all();
        self.committing.clear_all();
        self.pending = Pending::default();
        self.committing_pending = Pending::default();
        self.map.forget();
        self.troubles.losses += 1;
        self.fail(error);
    }
}

impl FileState {
    /// The state of an inode, shared with its other opens.
    pub(super) fn of(shared: &Arc<Shared>, volume: &Volume, session: &Arc<Session>, ino: Ino) -> Arc<FileState> {
        let (info, at) = (&volume.info, volume.epoch());
        shared.files.find_or_make((info.id, at, ino), || {
            Arc::new(FileState {
                shared: shared.clone(),
                volume: info.clone(),
                session: session.clone(),
                ino,
                at,
                inner: Mutex::new(Inner {
                    attr: None,
                    outdated: false,
                    ours_since: 0,
                    checked: None,
                    map: Map::default(),
                    dirty: Dirty::default(),
                    committing: Dirty::default(),
                    pending: Pending::default(),
                    committing_pending: Pending::default(),
                    writer: Cred::root(),
                    dirty_since: None,
                    last_write: None,
                    troubles: Troubles::default(),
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

    /// Changes what is held and tells the budget.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Inner) -> T) -> T {
        let mut inner = self.inner.lock();
        let result = change(&mut inner);
        let held = inner.dirty.held() + inner.committing.held();
        if inner.dirty.is_empty() && inner.committing.is_empty() {
            inner.dirty_since = None;
        }
        self.shared.budget.changed(inner.accounted, held);
        inner.accounted = held;
        result
    }

    pub(crate) fn ended(&self) -> bool {
        self.session.ended()
    }

    pub(crate) fn is_dirty(&self) -> bool {
        !self.lock().is_clean()
    }

    /// The attributes with what this client wrote, after taking a server's newer ones. Where the server answered before
    /// a commit of this client that is known already, those that the commit left: what it wrote is not held here any more.
    pub(crate) fn observe(&self, attr: Attr) -> Attr {
        let mut inner = self.lock();
        if inner.attr.is_some() {
            inner.adopt(attr.clone(), None);
        }
        let newest = match &inner.attr {
            Some(known) if (attr.version, attr.ctime) < (known.version, known.ctime) => known.clone(),
            _ => attr,
        };
        inner.show(newest)
    }

    /// Whether rights that were changed here wait for a commit.
    pub(super) fn has_new_rights(&self) -> bool {
        let inner = self.lock();
        inner.pending.has_rights() || inner.committing_pending.has_rights()
    }

    /// Has the group know them, before it is asked who may do what.
    pub(crate) async fn settle_rights(self: &Arc<Self>) {
        if self.has_new_rights()
            && let Err(error) = self.flush().await
        {
            // Those from before decide then, and whoever wrote is told.
            tracing::debug!(volume = %self.volume.id, ino = %self.ino, %error, "commit a change of rights");
        }
    }

    /// Asks a question about the file in its session.
    pub(super) async fn query(&self, cred: &Cred, query: &Query) -> Result<Answer> {
        self.session.check()?;
        let (at, volume) = (self.at, self.volume.id);
        match at {
            Epoch(0) => self.shared.query_in(&self.session, cred, volume, query, &mut Instant::now()).await,
            epoch => {
                let query = Query::At { epoch, query: Box::new(query.clone()) };
                self.shared.query_in(&self.session, cred, volume, &query, &mut Instant::now()).await
            }
        }
    }

    /// Makes sure that what is known of a file that this client is not writing is no older than the settings allow.
    pub(super) async fn revalidate(&self, cred: &Cred) -> Result<()> {
        if self.is_current() {
            return Ok(());
        }
        let _alone = self.revalidating.lock().await;
        if self.is_current() {
            return Ok(());
        }
        if let Some(home) = self.home() {
            self.shared.share_again(&self.session, cred, self.volume.id, home).await;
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
        let (checked, home) = {
            let inner = self.lock();
            // What a snapshot saw does not change.
            if self.is_past() && inner.attr.is_some() || !inner.is_clean() {
                return true;
            }
            (inner.checked, inner.attr.as_ref().map(|attr| attr.parent))
        };
        match (checked, home) {
            (Some(at), Some(home)) if self.shared.options.read_leases => {
                !self.shared.sure(self.volume.id, (home, self.ino), at).is_zero()
            }
            (Some(at), _) => at.elapsed() <= self.shared.options.map_ttl,
            (None, _) => false,
        }
    }

    /// Whether others can't change the file without this client hearing of it before.
    pub(super) fn is_held(&self) -> bool {
        self.is_past()
            || self
                .home()
                .is_some_and(|home| !self.shared.sure(self.volume.id, (home, self.ino), Instant::now()).is_zero())
    }

    /// Has the lease taken under which that is so. Whether it is there.
    pub(super) async fn hold(&self, cred: &Cred) -> bool {
        match self.home() {
            Some(home) => self.shared.hold(&self.session, cred, self.volume.id, (home, self.ino)).await,
            None => false,
        }
    }

    /// The directory with which the file is leased.
    pub(super) fn home(&self) -> Option<Ino> {
        self.lock().attr.as_ref().map(|attr| attr.parent)
    }

    /// Takes attributes that were right at some moment after `asked`.
    pub(crate) fn renew(&self, attr: Attr, asked: Instant) {
        let mut inner = self.lock();
        inner.adopt(attr, None);
        inner.checked = inner.checked.max(Some(asked));
    }

    /// Others may have changed the file: whoever reads it next asks.
    pub(crate) fn doubt(&self) {
        self.lock().checked = None;
    }

    /// Learns the part of the map that begins at `offset`.
    pub(super) async fn load_map(&self, cred: &Cred, offset: u64) -> Result<()> {
        let asked = Instant::now();
        let query = Query::Map { ino: self.ino, offset, limit: MAX_MAP };
        match self.query(cred, &query).await? {
            Answer::Map { attr, extents, more_from } => self.learn_page(asked, attr, offset, extents, more_from),
            _ => Err(Error::unexpected("a question about a map")),
        }
    }

    /// Takes the answer to a question about the map from `offset` on.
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
            let why = format!("the server's map of inode {} does not go on", self.ino);
            return Err(Error::Refused(Refusal::Invalid { why }));
        }
        let mut inner = self.lock();
        inner.adopt(attr, Some((Span { start: offset, end }, extents)));
        inner.checked = inner.checked.max(Some(asked));
        Ok(())
    }

    /// An access list or extended attribute is being changed at the server.
    pub(crate) fn outdate(&self) {
        self.lock().outdated = true;
    }

    /// What is known of the file is not so: an answer about it was lost, and the versions it gave are given to others.
    pub(crate) fn distrust(&self) {
        let mut inner = self.lock();
        inner.map.forget();
        inner.checked = None;
        inner.ours_since = u64::MAX;
        if let Some(attr) = &mut inner.attr {
            // Older than whatever the server says.
            attr.version = 0;
            attr.ctime = Timestamp::default();
        }
    }

    /// Whether it is seen as a snapshot saw it.
    pub(super) fn is_past(&self) -> bool {
        self.at != Epoch(0)
    }

    pub(super) fn key(&self) -> (VolumeId, Ino) {
        (self.volume.id, self.ino)
    }
}

impl Drop for FileState {
    fn drop(&mut self) {
        let inner = self.inner.get_mut();
        if !inner.dirty.is_empty() || !inner.committing.is_empty() {
            tracing::warn!(volume = %self.volume.id, ino = %self.ino, "written bytes were given up with the file");
            if inner.troubles.told < inner.last_write {
                let error = inner.troubles.last.clone().unwrap_or(Error::Closed);
                self.shared.note_lost(self.volume.id, self.ino, &error);
            }
        }
        self.shared.budget.changed(inner.accounted, 0);
        self.shared.files.gone((self.volume.id, self.at, self.ino));
    }
}
