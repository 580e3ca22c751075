//! A group's state: applies committed entries to the group's records, one atomic write per batch.
//!
//! What entries do is decided by `weft_core::machine`; this drives it. How far the records have come is a record among
//! them, written in the same batch, so that a crash loses a tail of batches and never a part of one. It knows nothing
//! of openraft: positions are bytes here.

use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use weft_core::broken::{self, Variant};
use weft_core::codec;
use weft_core::entry::Command;
use weft_core::ids::GroupId;
use weft_core::keys;
use weft_core::level::FeatureLevel;
use weft_core::machine;
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;
use weft_core::view::{Changes, Overlay, View, ViewError};

use super::marks::Marks;
use super::spool::Spool;
use crate::level::LevelFence;
use crate::records::{OpenError, RecordStore, RecordStores};

/// The record that says how far the others have come; `weft_core::keys` leaves its first byte to us.
pub const POSITION: &[u8] = b"\x00position";

/// Looks at a machine that did nothing between them, after which it is taken to be at rest.
const LOOKS_AT_REST: u32 = 5;
/// Changed records after which a batch is written, so that it stays small in memory.
const BATCH_CHANGES: usize = 16 << 10;

/// What came of an entry; `None` for those that carry no command.
pub(crate) type Reply = Option<Result<Outcome, Refusal>>;

/// The records of one group and how entries change them.
pub(crate) struct Machine {
    group: GroupId,
    stores: Arc<dyn RecordStores>,
    folder: PathBuf,
    fence: Arc<LevelFence>,
    store: RwLock<Arc<dyn RecordStore>>,
    /// Whether something was written since the last persist began.
    dirty: AtomicBool,
    /// Index of the last entry applied.
    applied: watch::Sender<u64>,
    marks: Marks,
    /// Whether records were found damaged or lost and were thrown away.
    lost: AtomicBool,
    /// A group whose records exist only in this database, which must therefore not be emptied.
    sole_copy: Option<GroupId>,
    /// The first failure to write the store.
    failure: watch::Sender<Option<String>>,
    /// How far it was when it was last looked at, and how often in a row it was no further.
    rest: Mutex<(u64, u32)>,
}

impl Machine {
    /// Opens a group's records, and says how far they have come. Corrupt records are set aside, unless the database holds
    /// the `sole_copy` of a group.
    ///
    /// # Errors
    /// The records cannot be used, and were left as they are.
    pub(crate) async fn open(
        group: GroupId,
        stores: Arc<dyn RecordStores>,
        folder: PathBuf,
        fence: Arc<LevelFence>,
        sole_copy: Option<GroupId>,
    ) -> Result<(Arc<Machine>, Option<Bytes>), OpenError> {
        let unavailable = |error: &dyn std::fmt::Display| {
            OpenError::Unavailable(format!("{}: {error}; fix the cause and start the node again", folder.display()))
        };
        let (store, lost) = match stores.try_open(&folder, group).await {
            Ok(store) => (store, false),
            Err(OpenError::Poisoned) => return Err(OpenError::Poisoned),
            Err(OpenError::Unavailable(why)) => return Err(unavailable(&why)),
            Err(OpenError::Corrupt(why)) => {
                refuse_loss(&folder, &why, sole_copy).map_err(OpenError::Corrupt)?;
                tracing::error!(%group, why, "the record store is damaged: rebuilding it");
                stores.set_aside(&folder, group).await.map_err(|error| unavailable(&error))?;
                (stores.try_open(&folder, group).await?, true)
            }
        };
        let position = store.get(POSITION).map_err(|error| unavailable(&error))?;
        // Weft 0.1 applies a raise without recording it in the format file. Unreadable records are handled by the caller.
        if let Ok(level) = machine::feature_level(&*store) {
            fence.raise(FeatureLevel(level)).await.map_err(|error| OpenError::Unavailable(error.to_string()))?;
        }
        let machine = Machine {
            group,
            stores,
            folder,
            fence,
            store: RwLock::new(store),
            dirty: AtomicBool::new(false),
            applied: watch::Sender::new(0),
            marks: Marks::default(),
            lost: AtomicBool::new(lost),
            sole_copy,
            failure: watch::Sender::new(None),
            rest: Mutex::default(),
        };
        Ok((Arc::new(machine), position))
    }

    /// Throws all records away.
    ///
    /// # Errors
    /// The store failed.
    pub(crate) async fn wipe(&self) -> io::Result<()> {
        self.stores.wipe(&self.folder, self.group).await.map_err(failed)?;
        let fresh = self.stores.open(&self.folder, self.group).await.map_err(failed)?;
        *self.store.write() = fresh;
        Ok(())
    }

    /// Empties records that are unusable for the reason `why`, to be rebuilt. Their files are kept if `keep` is set.
    ///
    /// # Errors
    /// The database holds the only copy of a group; the store failed.
    pub(crate) async fn throw_away(&self, why: &str, keep: bool) -> io::Result<()> {
        refuse_loss(&self.folder, why, self.sole_copy).map_err(io::Error::other)?;
        self.lost.store(true, Ordering::Relaxed);
        if keep {
            self.stores.set_aside(&self.folder, self.group).await.map_err(failed)?;
        }
        self.wipe().await
    }

    /// Drops the store of a replica that has stopped, so that the database can close while tasks still hold this.
    pub(crate) fn release(&self) {
        self.marks.clear();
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

    fn write_failed(&self, error: ViewError) -> io::Error {
        self.failure.send_modify(|first| {
            first.get_or_insert_with(|| error.to_string());
        });
        failed(error)
    }

    /// Whether records were found damaged or lost, and were thrown away, when this was opened.
    pub(crate) fn were_lost(&self) -> bool {
        self.lost.load(Ordering::Relaxed)
    }

    /// Applies entries in order, each seeing what those before it changed, and answers each. `position_after(n)` is
    /// the log index of the n-th of these and the bytes that say "so many are applied"; it is asked with rising numbers,
    /// the last being all.
    ///
    /// # Errors
    /// The store failed, an entry can't be read, or it raises the feature level above this build's: the replica must stop.
    pub(crate) async fn apply(
        &self,
        entries: Vec<Option<Bytes>>,
        mut position_after: impl FnMut(usize) -> (u64, Bytes),
    ) -> io::Result<Vec<Reply>> {
        if let Some(level) = entries.iter().flatten().filter_map(|entry| codec::raised_level(entry)).max() {
            self.fence.raise(level).await.map_err(io::Error::other)?;
        }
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
                        io::Error::other(format!("group {}: an entry of the log: {error}", self.group))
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
                // Those who read are shut out for the moment of the write, so that they see whole batches.
                self.store.write().write(&changes).map_err(|error| self.write_failed(error))?;
                self.dirty.store(true, Ordering::Release);
                if let Some(mark) = marked {
                    // Before it is told that the entry was applied.
                    self.marks.keep(mark, self.snapshot()?);
                }
                self.applied.send_replace(index);
            }
        }
        Ok(replies)
    }

    /// Sees the index of the last entry applied, at every change of it. It may be 0 until the first after a start.
    pub(crate) fn watch_applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Reads the records; nothing is written meanwhile.
    pub(crate) fn read<T>(&self, ask: impl FnOnce(&dyn View) -> T) -> T {
        let store = self.store.read();
        ask(&**store)
    }

    /// The feature level of the node's data directory.
    pub(crate) fn fence(&self) -> &LevelFence {
        &self.fence
    }

    /// How the records stood at marks.
    pub(crate) fn marks(&self) -> &Marks {
        &self.marks
    }

    fn live(&self) -> Arc<dyn RecordStore> {
        self.store.read().clone()
    }

    /// The records as of now. Some stores copy them all.
    ///
    /// # Errors
    /// The store failed.
    pub(crate) fn snapshot(&self) -> io::Result<Arc<dyn View + Send + Sync>> {
        self.store.read().snapshot().map_err(failed)
    }

    /// What is written survives a crash once this returns.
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

    /// Called every now and then: gives back what removed records take on disk, once in each pause.
    ///
    /// # Errors
    /// The store failed.
    pub(crate) async fn tidy_at_rest(&self) -> io::Result<()> {
        let applied = *self.applied.borrow();
        let looks = {
            let (last, looks) = &mut *self.rest.lock();
            *looks = if *last == applied { looks.saturating_add(1) } else { 0 };
            *last = applied;
            *looks
        };
        if looks == LOOKS_AT_REST { self.stores.tidy(self.live()).await.map_err(failed) } else { Ok(()) }
    }

    /// Replaces all records by those of a received snapshot. A crash midway leaves records without a position, which
    /// are thrown away when they are opened.
    ///
    /// # Errors
    /// The store or the spool failed; the records are of no use any more.
    pub(crate) async fn install(&self, spool: Spool, index: u64, position: Bytes) -> io::Result<()> {
        self.wipe().await?;
        let store = self.live();
        for at in 0..spool.pieces() {
            let records = spool.read(at).await?;
            if let Some(level) = records.iter().find_map(|(key, value)| machine::feature_level_in(key, value)) {
                self.fence.raise(level).await.map_err(io::Error::other)?;
            }
            let changes: Changes = records
                .into_iter()
                .filter(|(key, _)| &key[..] != POSITION)
                .filter(|(key, _)| !(broken::is(Variant::RepliesForgotten) && keys::is_reply(key)))
                .map(|(key, value)| (key, Some(value)))
                .collect();
            store.write(&changes).map_err(failed)?;
        }
        store.write(&Changes::from([(Bytes::from_static(POSITION), Some(position))])).map_err(failed)?;
        self.persist().await?;
        self.applied.send_replace(index);
        spool.remove().await;
        Ok(())
    }
}

fn failed(error: ViewError) -> io::Error {
    io::Error::other(error)
}

fn refuse_loss(folder: &std::path::Path, why: &str, sole_copy: Option<GroupId>) -> Result<(), String> {
    let Some(group) = sole_copy else { return Ok(()) };
    Err(format!(
        "the records in {} are damaged or incomplete ({why}), and no other node holds metadata group {group}; they were \
         left as they are: restore the data folder from a copy",
        folder.display()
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
