//! The state machine driver: applies committed entries to a group's records, with one atomic write per batch.
//!
//! `weft_core::machine` defines what entries do. The applied position is itself a record, written in the same batch, so
//! a crash loses a suffix of the batches and never part of one. This module does not depend on openraft: positions are
//! opaque bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use weft_core::broken::{self, Variant};
use weft_core::codec;
use weft_core::entry::Command;
use weft_core::ids::{GroupId, PgId, SpaceId};
use weft_core::image::intake::{self, Mode};
use weft_core::keys;
use weft_core::level::FeatureLevel;
use weft_core::machine;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::relocate;
use weft_core::refusal::Refusal;
use weft_core::view::{Changes, Overlay, View, ViewError};

use super::marks::Marks;
use super::sessions::SessionKey;
use super::spool::Spool;
use super::watches::Watches;
use crate::level::LevelFence;
use crate::records::{self, Latency, OpenError, Page, RecordStore, RecordStores};

/// Key of the record that holds the applied position. `weft_core::keys` reserves its first byte for the node.
pub const POSITION: &[u8] = b"\x00position";

/// Consecutive checks without an applied entry after which the machine counts as idle.
const IDLE_CHECKS: u32 = 5;
/// Changed records after which a batch is written, to bound its memory.
const BATCH_CHANGES: usize = 16 << 10;
/// Pieces of a snapshot that are loaded at once: 8 MiB.
const PIECES_PER_LOAD: u64 = 16;

/// When all records of a store are read, to find corruption.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verify {
    AtOpen,
    /// By [`super::verify`].
    Later,
}

/// The result of an entry; `None` for an entry without a command.
pub(crate) type Reply = Option<Result<Outcome, Refusal>>;

/// The state machine of one group, with its record store.
pub(crate) struct Machine {
    group: GroupId,
    stores: Arc<dyn RecordStores>,
    dir: PathBuf,
    fence: Arc<LevelFence>,
    store: RwLock<Arc<dyn RecordStore>>,
    /// Whether something was written since the last persist began.
    dirty: AtomicBool,
    /// Index of the last entry applied.
    applied: watch::Sender<u64>,
    marks: Marks,
    watches: Watches,
    /// Whether the records were found corrupt or missing and were discarded.
    lost: AtomicBool,
    /// A group whose records exist only in this database, which must therefore not be emptied.
    sole_copy: Option<GroupId>,
    /// The first failure to write the store.
    failure: watch::Sender<Option<String>>,
    /// The applied index at the last idle check, and the number of consecutive checks without progress.
    idle: Mutex<(u64, u32)>,
    /// The sessions in the records, each with whether it has ended. Read at first use, then updated by each batch.
    sessions: Mutex<Option<BTreeMap<SessionKey, bool>>>,
    /// The placement groups in which each space has referenced chunks since this was last taken.
    referenced_pgs: Mutex<BTreeSet<(SpaceId, PgId)>>,
    /// What the records allow the group to serve. It changes only while the store is locked for writing, or replaced.
    mode: Mutex<Mode>,
    /// No later entry has changed a record that images carry; 0 until an entry is applied.
    changed_at: AtomicU64,
    /// Whether the store is still the one that was opened without reading all records.
    unverified: AtomicBool,
    /// Signalled when a record cannot be read.
    unreadable: Notify,
    /// Pieces of snapshots that have been installed, as a sign of progress for their sender.
    installed_pieces: AtomicU64,
    queries: Latency,
    batches: Latency,
}

impl Machine {
    /// Opens a group's records and returns their applied position. Corrupt records are quarantined, unless the database
    /// holds the `sole_copy` of a group.
    ///
    /// # Errors
    /// The records cannot be used, and were left as they are.
    pub(crate) async fn open(
        group: GroupId,
        stores: Arc<dyn RecordStores>,
        dir: PathBuf,
        fence: Arc<LevelFence>,
        sole_copy: Option<GroupId>,
        verify: Verify,
    ) -> Result<(Arc<Machine>, Option<Bytes>), OpenError> {
        let unavailable = |error: &dyn std::fmt::Display| {
            OpenError::Unavailable(format!("{}: {error}; fix the cause and start the node again", dir.display()))
        };

        let mut unverified = verify == Verify::Later;
        let mut opened =
            if unverified { stores.open_unverified(&dir, group).await } else { stores.try_open(&dir, group).await };
        if unverified && opened.as_ref().is_ok_and(|store| !can_start_from(&**store)) {
            unverified = false;
            opened = stores.try_open(&dir, group).await;
        }

        let (store, lost) = match opened {
            Ok(store) => (store, false),
            Err(OpenError::Poisoned) => return Err(OpenError::Poisoned),
            Err(OpenError::Unavailable(why)) => return Err(unavailable(&why)),
            Err(OpenError::Corrupt(why)) => {
                refuse_loss(&dir, &why, sole_copy).map_err(OpenError::Corrupt)?;
                tracing::error!(%group, why, "the record store is corrupt; rebuilding it");
                stores.set_aside(&dir, group).await.map_err(|error| unavailable(&error))?;
                (stores.try_open(&dir, group).await?, true)
            }
        };
        let position = store.get(POSITION).map_err(|error| unavailable(&error))?;
        // Weft 0.1 applies a raise without recording it in the format file. Unreadable records are handled by the caller.
        if let Ok(level) = machine::feature_level(&*store) {
            fence.raise(FeatureLevel(level)).await.map_err(|error| OpenError::Unavailable(error.to_string()))?;
        }
        let mode = Mutex::new(intake::mode(&*store).unwrap_or_default());
        let machine = Machine {
            mode,
            changed_at: AtomicU64::new(0),
            unverified: AtomicBool::new(unverified && !lost),
            unreadable: Notify::new(),
            installed_pieces: AtomicU64::new(0),
            queries: Latency::new(),
            batches: Latency::new(),
            group,
            stores,
            dir,
            fence,
            store: RwLock::new(store),
            dirty: AtomicBool::new(false),
            applied: watch::Sender::new(0),
            marks: Marks::default(),
            watches: Watches::default(),
            lost: AtomicBool::new(lost),
            sole_copy,
            failure: watch::Sender::new(None),
            idle: Mutex::default(),
            sessions: Mutex::default(),
            referenced_pgs: Mutex::default(),
        };
        Ok((Arc::new(machine), position))
    }

    /// Deletes all records.
    ///
    /// # Errors
    /// The store failed.
    pub(crate) async fn wipe(&self) -> io::Result<()> {
        self.unverified.store(false, Ordering::Release);
        self.stores.wipe(&self.dir, self.group).await.map_err(failed)?;
        let fresh = self.stores.open(&self.dir, self.group).await.map_err(failed)?;
        *self.store.write() = fresh;
        self.watches.reset();
        *self.sessions.lock() = None;
        Ok(())
    }

    /// [`Machine::wipe`] if there may be any record. Replacing a store takes dozens of flushes.
    ///
    /// # Errors
    /// The store failed.
    pub(crate) async fn wipe_unless_empty(&self) -> io::Result<()> {
        let is_empty = self.read(|view| records::collect(view, &[], 1)).is_ok_and(|found| found.is_empty());
        if is_empty { Ok(()) } else { self.wipe().await }
    }

    /// Discards records that are unusable for the reason `why`, so that they are rebuilt. Quarantines their files if
    /// `keep` is set.
    ///
    /// # Errors
    /// The database holds the only copy of a group; the store failed.
    pub(crate) async fn discard(&self, why: &str, keep: bool) -> io::Result<()> {
        refuse_loss(&self.dir, why, self.sole_copy).map_err(io::Error::other)?;
        self.lost.store(true, Ordering::Relaxed);
        if keep {
            self.stores.set_aside(&self.dir, self.group).await.map_err(failed)?;
        }
        self.wipe().await
    }

    /// Drops the store of a replica that has stopped, so that the database can close while tasks still hold this.
    pub(crate) fn release(&self) {
        self.unverified.store(false, Ordering::Release);
        self.marks.clear();
        self.watches.reset();
        let store = std::mem::replace(&mut *self.store.write(), Arc::new(Released));
        drop(store);
        self.applied.send_modify(|_| {});
    }

    /// The first failure to write the store.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    /// Returns when a write to the store has failed.
    pub(crate) async fn until_failed(&self) -> String {
        let mut failure = self.failure.subscribe();
        failure.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    pub(crate) fn is_unverified(&self) -> bool {
        self.unverified.load(Ordering::Acquire)
    }

    /// Has the replica reopened, which verifies all its records.
    pub(crate) fn note_unreadable(&self) {
        self.unreadable.notify_one();
    }

    pub(crate) async fn until_unreadable(&self) {
        self.unreadable.notified().await;
    }

    fn write_failed(&self, error: ViewError) -> io::Error {
        self.failure.send_modify(|first| {
            first.get_or_insert_with(|| error.to_string());
        });
        failed(error)
    }

    /// Whether the records were found corrupt or missing at open, and were discarded.
    pub(crate) fn were_lost(&self) -> bool {
        self.lost.load(Ordering::Relaxed)
    }

    /// Applies entries in order, each seeing the changes of the earlier ones, and returns their replies.
    /// `position_after(n)` returns the log index of the n-th entry and the encoded position after it. It is called with
    /// increasing `n`, and last with the number of entries.
    ///
    /// # Errors
    /// The store failed, an entry does not decode, or it raises the feature level above this build's. The replica must
    /// stop.
    pub(crate) async fn apply(
        &self,
        entries: Vec<Option<Bytes>>,
        position_after: impl FnMut(usize) -> (u64, Bytes),
    ) -> io::Result<Vec<Reply>> {
        if let Some(level) = entries.iter().flatten().filter_map(|entry| codec::raised_level(entry)).max() {
            self.fence.raise(level).await.map_err(io::Error::other)?;
        }
        self.batches.run(|| self.apply_blocking(entries, position_after))
    }

    fn apply_blocking(
        &self,
        entries: Vec<Option<Bytes>>,
        mut position_after: impl FnMut(usize) -> (u64, Bytes),
    ) -> io::Result<Vec<Reply>> {
        let store = self.live();
        let base: &dyn View = &*store;
        let mut overlay = Overlay::new(base);
        let mut replies = Vec::with_capacity(entries.len());
        let count = entries.len();
        for (at, entry) in entries.into_iter().enumerate() {
            let mut marked = None;
            replies.push(match entry {
                None => None,
                Some(bytes) => {
                    let entry = codec::decode_entry(&bytes).map_err(|error| {
                        io::Error::other(format!("group {}: cannot decode a log entry: {error}", self.group))
                    })?;
                    let applied = machine::apply(&overlay, self.group, &entry).map_err(failed)?;
                    overlay.absorb(applied.changes);
                    if let Command::Mark(mark) = entry.command {
                        marked = Some(mark);
                    }
                    Some(applied.reply)
                }
            });
            if at + 1 == count || overlay.changed() >= BATCH_CHANGES || marked.is_some() {
                let (index, position) = position_after(at + 1);
                overlay.put(Bytes::from_static(POSITION), position);
                if broken::is(Variant::PositionFirst)
                    && let Some(position) = overlay.get(POSITION).map_err(failed)?
                {
                    let first = Changes::from([(Bytes::from_static(POSITION), Some(position))]);
                    self.store.write().write(&first).map_err(failed)?;
                }
                let changes = std::mem::replace(&mut overlay, Overlay::new(base)).into_changes();
                // The write lock excludes readers, so they see only whole batches.
                {
                    let store = self.store.write();
                    store.write(&changes).map_err(|error| self.write_failed(error))?;
                    self.note_sessions(&changes);
                    self.watches.note(&changes);
                    if intake::changes_mode(&changes) {
                        *self.mode.lock() = intake::mode(&**store).map_err(failed)?;
                    }
                    if self.changed_at() == 0 || changes.keys().any(|key| keys::is_carried(key)) {
                        self.changed_at.store(index, Ordering::Release);
                    }
                }
                self.referenced_pgs.lock().extend(relocate::referenced_pgs(&changes));
                self.dirty.store(true, Ordering::Release);
                if let Some(mark) = marked {
                    // Keep the snapshot before the new applied index is published.
                    self.marks.keep(mark, self.snapshot()?);
                }
                self.applied.send_replace(index);
            }
        }
        Ok(replies)
    }

    /// The placement groups in which each space has referenced chunks since the last call.
    pub(crate) fn take_referenced_pgs(&self) -> BTreeSet<(SpaceId, PgId)> {
        std::mem::take(&mut *self.referenced_pgs.lock())
    }

    /// What the group serves.
    pub(crate) fn mode(&self) -> Mode {
        *self.mode.lock()
    }

    /// A log index after which no carried record has changed; 0 if none is known.
    pub(crate) fn changed_at(&self) -> u64 {
        self.changed_at.load(Ordering::Acquire)
    }

    fn note_sessions(&self, changes: &Changes) {
        let Some(sessions) = &mut *self.sessions.lock() else { return };
        for (key, ended) in machine::changed_sessions(changes) {
            match ended {
                Some(ended) => sessions.insert(key, ended),
                None => sessions.remove(&key),
            };
        }
    }

    /// The open sessions and the ended ones, without a scan. `view` must come from [`Machine::read`].
    ///
    /// # Errors
    /// The store failed.
    pub(crate) fn sessions(&self, view: &dyn View) -> Result<(Vec<SessionKey>, Vec<SessionKey>), ViewError> {
        let mut cached = self.sessions.lock();
        if cached.is_none() {
            let all = machine::session_list(view)?;
            *cached = Some(all.iter().map(|session| ((session.client, session.space), session.ended)).collect());
        }
        let with =
            |wanted: bool| cached.iter().flatten().filter(move |(_, ended)| **ended == wanted).map(|(key, _)| *key);
        Ok((with(false).collect(), with(true).collect()))
    }

    /// Subscribes to the index of the last applied entry. After a restart it may be 0 until an entry is applied.
    pub(crate) fn watch_applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Reads the records under a lock that excludes writes.
    pub(crate) fn read<T>(&self, ask: impl FnOnce(&dyn View) -> T) -> T {
        let store = self.store.read();
        ask(&**store)
    }

    /// Runs a client's query on one state of the records, whose mode it gets too. While queries wait for the disk they
    /// read snapshots, so that they do not delay writes.
    ///
    /// # Errors
    /// The store failed.
    pub(crate) fn query<T>(&self, ask: impl FnOnce(&dyn View, Mode) -> Result<T, ViewError>) -> Result<T, ViewError> {
        self.queries.run(|| {
            let store = self.store.read();
            let mode = self.mode();
            if !self.queries.yields_thread() {
                return ask(&**store, mode);
            }

            let view = store.snapshot()?;
            drop(store);
            ask(&*view, mode)
        })
    }

    /// Reads a page of a snapshot, off the caller's thread.
    ///
    /// # Errors
    /// The store failed.
    pub(crate) async fn read_page(&self, view: Arc<dyn View + Send + Sync>, from: Vec<u8>) -> io::Result<Page> {
        records::offload(&*self.stores, move || Page::read(&*view, &from)).await.map_err(failed)
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.store.read().stored_bytes()
    }

    pub(crate) fn installed_pieces(&self) -> u64 {
        self.installed_pieces.load(Ordering::Relaxed)
    }

    /// The feature level of the node's data directory.
    pub(crate) fn fence(&self) -> &LevelFence {
        &self.fence
    }

    /// The collectors of changed keys.
    pub(crate) fn watches(&self) -> &Watches {
        &self.watches
    }

    /// The snapshots taken at marker entries.
    pub(crate) fn marks(&self) -> &Marks {
        &self.marks
    }

    fn live(&self) -> Arc<dyn RecordStore> {
        self.store.read().clone()
    }

    /// A snapshot of the records. Some stores copy them all.
    ///
    /// # Errors
    /// The store failed.
    pub(crate) fn snapshot(&self) -> io::Result<Arc<dyn View + Send + Sync>> {
        self.store.read().snapshot().map_err(failed)
    }

    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// The store failed.
    pub(crate) async fn persist(&self) -> io::Result<()> {
        self.dirty.store(false, Ordering::Release);
        let store = self.live();
        self.stores.persist(store).await.map_err(|error| self.write_failed(error))
    }

    /// [`Machine::persist`] if anything was written since the last time.
    ///
    /// # Errors
    /// The store failed.
    pub(crate) async fn persist_if_dirty(&self) -> io::Result<()> {
        if self.dirty.load(Ordering::Acquire) { self.persist().await } else { Ok(()) }
    }

    /// Reclaims the disk space of deleted records, once per idle period. Called periodically.
    ///
    /// # Errors
    /// The store failed.
    pub(crate) async fn compact_if_idle(&self) -> io::Result<()> {
        let applied = *self.applied.borrow();
        let checks = {
            let (last, checks) = &mut *self.idle.lock();
            *checks = if *last == applied { checks.saturating_add(1) } else { 0 };
            *last = applied;
            *checks
        };
        if checks == IDLE_CHECKS { self.stores.tidy(self.live()).await.map_err(failed) } else { Ok(()) }
    }

    /// Replaces all records with those of a received snapshot. A crash midway leaves records without a position, which
    /// are discarded at the next open.
    ///
    /// # Errors
    /// The store or the spool failed; the records are then unusable.
    pub(crate) async fn install(self: &Arc<Self>, spool: Spool, index: u64, position: Bytes) -> io::Result<()> {
        self.wipe().await?;

        let mut batch = Vec::new();
        for at in 0..spool.pieces() {
            let records = spool.read(at).await?;
            if let Some(level) = records.iter().find_map(|(key, value)| machine::feature_level_in(key, value)) {
                self.fence.raise(level).await.map_err(io::Error::other)?;
            }

            batch.extend(records);
            if (at + 1).is_multiple_of(PIECES_PER_LOAD) || at + 1 == spool.pieces() {
                let machine = self.clone();
                let batch = std::mem::take(&mut batch);
                records::offload(&*self.stores, move || machine.load_blocking(batch)).await.map_err(failed)?;
            }
            self.installed_pieces.fetch_add(1, Ordering::Relaxed);
        }

        let store = self.live();
        store.write(&Changes::from([(Bytes::from_static(POSITION), Some(position))])).map_err(failed)?;
        *self.sessions.lock() = None;
        *self.mode.lock() = intake::mode(&*store).map_err(failed)?;
        self.changed_at.store(index, Ordering::Release);
        self.watches.reset();
        self.persist().await?;
        self.applied.send_replace(index);
        spool.remove().await;
        Ok(())
    }

    fn load_blocking(&self, records: Vec<(Bytes, Bytes)>) -> Result<(), ViewError> {
        let changes: Changes = records
            .into_iter()
            .filter(|(key, _)| &key[..] != POSITION)
            .filter(|(key, _)| !(broken::is(Variant::RepliesForgotten) && keys::is_reply(key)))
            .map(|(key, value)| (key, Some(value)))
            .collect();
        // Under the lock, so that nothing is written after `release`, when the next replica may have the store.
        self.store.read().load_blocking(&changes)
    }
}

/// Whether the records that opening a replica needs are readable.
fn can_start_from(view: &dyn View) -> bool {
    view.get(POSITION).is_ok() && machine::feature_level(view).is_ok() && intake::mode(view).is_ok()
}

fn failed(error: ViewError) -> io::Error {
    io::Error::other(error)
}

fn refuse_loss(dir: &std::path::Path, why: &str, sole_copy: Option<GroupId>) -> Result<(), String> {
    let Some(group) = sole_copy else { return Ok(()) };
    Err(format!(
        "the records in {} are corrupt or incomplete ({why}), and no other node holds metadata group {group}; they were \
         left as they are: restore the data directory from a backup",
        dir.display()
    ))
}

/// Stands in for the store after [`Machine::release`].
struct Released;

fn released<T>() -> Result<T, ViewError> {
    Err(ViewError("the replica has stopped".into()))
}

impl View for Released {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, ViewError> {
        released()
    }

    fn scan(&self, _: &[u8], _: &[u8], _: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>) -> Result<(), ViewError> {
        released()
    }
}

impl RecordStore for Released {
    fn write(&self, _: &Changes) -> Result<(), ViewError> {
        released()
    }

    fn snapshot(&self) -> Result<Arc<dyn View + Send + Sync>, ViewError> {
        released()
    }

    fn persist_blocking(&self) -> Result<(), ViewError> {
        released()
    }
}
