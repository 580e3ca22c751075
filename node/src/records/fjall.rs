//! The record store on fjall: one database per data directory, and one keyspace per group. Its journal is synced only
//! by `persist`, because the Raft log provides durability.

mod snapshot;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use fjall::{AbstractTree, Database, Guard, Keyspace, KeyspaceCreateOptions, KvPair, PersistMode, Readable};
use parking_lot::Mutex;
use weft_core::ids::GroupId;
use weft_core::view::{Changes, View, ViewError};

use self::snapshot::PinnedSnapshot;
use super::cache::CachedStore;
use super::checksums::{seal, unseal};
use super::fjall_compaction::Compactors;
use super::fjall_journal::{self, CHECKPOINT_KEY, Checkpoint, LINK_KEY, Link};
use super::write_buffer::{Gate, WriteBuffer};
use super::{OpenError, RecordStore, RecordStores, blocking, fjall_manifest, guarded, quarantine};

/// Default memtable size at which a group flushes. A busy group can briefly use up to five times this.
/// [`FjallStore::flush_if_full`] triggers the flush; fjall's own limit is never reached.
const MEMTABLE_BYTES: u64 = 8 << 20;
/// Up to this many groups always get a whole memtable and record cache each.
const FULL_SHARES: u64 = 4;
/// Bytes of full journals at which the memtables that keep them are flushed: fjall's minimum, which is one journal.
const JOURNAL_BYTES: u64 = 64 << 20;
/// Records that even an unverified open reads. That takes milliseconds, and covers a small group.
const ALWAYS_VERIFIED: usize = if cfg!(test) { 10 } else { 10_000 };
/// A smaller bulk load goes through the journal, because a table takes several flushes.
const MIN_INGESTED_BYTES: usize = 256 << 10;
/// A major compaction is worthwhile after `MANY_REMOVED` deletions that also make up one in `PART_REMOVED` of all
/// entries. Deleted records and their tombstones otherwise stay in the tables until those happen to be compacted.
const MANY_REMOVED: u64 = if cfg!(test) { 1000 } else { 50_000 };
const PART_REMOVED: u64 = 4;
/// A previous instance in this process may take a moment to close its files.
const LOCK_TRIES: usize = 200;
const LOCK_WAIT: Duration = Duration::from_millis(50);
/// If a flush has not happened after this long, fjall's worker is busy compacting.
const BUSY_TRIES: usize = 50;
const BUSY_WAIT: Duration = Duration::from_millis(10);

/// Opens fjall databases.
#[derive(Clone)]
pub struct FjallRecords {
    cores: usize,
    cache_bytes: u64,
    hot_bytes: usize,
    memtable_bytes: u64,
    open: Arc<Mutex<BTreeMap<PathBuf, Weak<Db>>>>,
}

/// A database, open as long as any group's store is.
struct Db {
    // Declared before the database, so that they end first.
    compactors: Compactors,
    database: Database,
    path: PathBuf,
    /// fjall blocks the writes of all keyspaces while it syncs its journal, and for the 7 to 21 flushes with which it
    /// creates or deletes a keyspace.
    gate: Gate,
}

impl Db {
    /// A group's share of some memory: `each`, unless all groups would then exceed both `total` and a few such shares.
    fn share(&self, each: u64, total: u64) -> u64 {
        let groups = self.database.keyspace_count().max(1) as u64;
        each.min(total.max(each.saturating_mul(FULL_SHARES)) / groups)
    }

    /// Makes all earlier writes durable. fjall blocks writers while it syncs, so most of the journal data is synced
    /// beforehand, outside its lock.
    fn persist(&self) -> Result<(), ViewError> {
        self.sync_journals().map_err(|error| ViewError(format!("sync the record store's journals: {error}")))?;
        let _closed = self.gate.write();
        self.database.persist(PersistMode::SyncData).map_err(self.write_error("persist"))
    }

    /// fjall tells the cause only to the write that failed first, which may be another group's, or its own worker's.
    fn write_error(&self, doing: &str) -> impl FnOnce(fjall::Error) -> ViewError {
        move |failure| match failure {
            fjall::Error::Poisoned => {
                let is_full = rustix::fs::statvfs(&self.path).is_ok_and(|disk| disk.f_bavail == 0);
                let cause = if is_full { "No space left on device" } else { "see the node's log for the cause" };
                ViewError(format!("{doing}: an earlier write has failed: {cause}"))
            }
            failure => error(doing)(failure),
        }
    }

    fn sync_journals(&self) -> std::io::Result<()> {
        for entry in std::fs::read_dir(&self.path)? {
            let path = entry?.path();
            if path.extension().is_some_and(|ending| ending == "jnl") {
                match std::fs::File::open(path).and_then(|journal| journal.sync_data()) {
                    // fjall deletes a journal once all its data is in tables.
                    Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

impl FjallRecords {
    /// Each database gets a block cache of `cache_bytes`, and each group a record cache of up to `hot_bytes`.
    pub fn new(cache_bytes: u64, hot_bytes: usize) -> FjallRecords {
        FjallRecords { cores: 1, cache_bytes, hot_bytes, memtable_bytes: MEMTABLE_BYTES, open: Arc::default() }
    }

    /// Sets the memtable size at which each group flushes to disk.
    #[must_use]
    pub fn with_memtable_bytes(self, memtable_bytes: u64) -> FjallRecords {
        FjallRecords { memtable_bytes, ..self }
    }

    /// Sets the number of cores that the node may use, which the number of compaction threads follows.
    #[must_use]
    pub fn with_cores(self, cores: usize) -> FjallRecords {
        FjallRecords { cores, ..self }
    }

    /// Opens a store, and verifies its first `verified` records.
    async fn open_store(&self, dir: &Path, group: GroupId, verified: usize) -> Result<Arc<dyn RecordStore>, OpenError> {
        let path = dir.to_path_buf();
        let stores = self.clone();
        let open = move || {
            let store = FjallStore::open(&stores, &path, group)?;
            verify(&store.db, &store.keyspace, verified)?;
            Ok::<_, OpenError>(store)
        };

        let store = blocking(move || Ok(open())).await.map_err(OpenError::corrupt)??;
        let gate = store.db.gate.clone();
        let hot_bytes = store.db.share(self.hot_bytes as u64, 0) as usize;
        Ok(CachedStore::before(Arc::new(WriteBuffer::before(store, gate)), hot_bytes))
    }
}

fn error(doing: &str) -> impl FnOnce(fjall::Error) -> ViewError {
    move |error| ViewError(format!("{doing}: {error}"))
}

fn open_error(doing: &str) -> impl FnOnce(fjall::Error) -> OpenError {
    move |error| match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => OpenError::of_io(doing, &error),
        fjall::Error::Locked => OpenError::locked(),
        fjall::Error::Poisoned => OpenError::Poisoned,
        error => OpenError::Corrupt(format!("{doing}: {error}")),
    }
}

fn database(stores: &FjallRecords, path: &Path) -> Result<Arc<Db>, OpenError> {
    let mut open = stores.open.lock();
    if let Some(db) = open.get(path).and_then(Weak::upgrade) {
        // fjall has no other way to ask whether an earlier failure has poisoned it.
        db.database.persist(PersistMode::Buffer).map_err(|_| OpenError::Poisoned)?;
        return Ok(db);
    }

    let mut tries = 0;
    let db = loop {
        match open_database(path, stores.cache_bytes) {
            Err(error) if error == OpenError::locked() && tries < LOCK_TRIES => {
                tries += 1;
                std::thread::sleep(LOCK_WAIT);
            }
            opened => break opened?,
        }
    };
    let compactors = Compactors::for_cores(stores.cores);
    let db = Arc::new(Db { compactors, database: db, path: path.to_path_buf(), gate: Gate::default() });
    open.insert(path.to_path_buf(), Arc::downgrade(&db));
    Ok(db)
}

fn open_database(path: &Path, cache_bytes: u64) -> Result<Database, OpenError> {
    fjall_manifest::verify(path)?;
    let next_seqno = fjall_journal::prepare(path)?;

    let builder = Database::builder(path).cache_size(cache_bytes).max_journaling_size(JOURNAL_BYTES);
    let opened = guarded(|| builder.manual_journal_persist(true).worker_threads(1).open());
    let database = opened.map_err(OpenError::corrupt)?.map_err(open_error("open the database"))?;

    // fjall counts on from the records alone. It also reuses the id of a deleted keyspace, whose deletion would then
    // seem the later event, and take the new keyspace with it.
    database.supervisor.seqno.fetch_max(next_seqno);
    Ok(database)
}

fn keyspace(db: &Db, group: GroupId) -> Result<Keyspace, OpenError> {
    let options = || KeyspaceCreateOptions::default().max_memtable_size(u64::MAX).manual_journal_persist(true);
    let _closed = db.gate.write();
    let opened = guarded(|| db.database.keyspace(&format!("group-{group}"), options)).map_err(OpenError::corrupt)?;
    opened.map_err(open_error("open a keyspace"))
}

fn delete_keyspace(db: &Db, group: GroupId) -> Result<(), ViewError> {
    let keyspace = keyspace(db, group)?;
    let _closed = db.gate.write();
    guarded(|| db.database.delete_keyspace(keyspace))?.map_err(error("delete a keyspace"))
}

/// Checks that the tables are as new as their checkpoint, and reads the first `limit` records.
fn verify(db: &Db, keyspace: &Keyspace, limit: usize) -> Result<(), OpenError> {
    if let Some(checkpoint) = keyspace.get(CHECKPOINT_KEY).map_err(open_error("read the checkpoint"))? {
        let below = Checkpoint::decode(&checkpoint).map_or(u64::MAX, |checkpoint| checkpoint.below);
        if keyspace.tree.get_highest_persisted_seqno() < Some(below) {
            return Err(OpenError::Corrupt("the tables are older than the journal's checkpoint".into()));
        }
    }

    for record in db.database.snapshot().range(keyspace, ..&SENTINEL_KEY[..]).take(limit) {
        let (key, stored) = record.into_inner().map_err(open_error("scan"))?;
        unseal(&key, &stored).map_err(OpenError::corrupt)?;
    }
    Ok(())
}

#[async_trait::async_trait]
impl RecordStores for FjallRecords {
    async fn open(&self, dir: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, ViewError> {
        Ok(self.try_open(dir, group).await?)
    }

    async fn try_open(&self, dir: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, OpenError> {
        self.open_store(dir, group, usize::MAX).await
    }

    async fn open_unverified(&self, dir: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, OpenError> {
        self.open_store(dir, group, ALWAYS_VERIFIED).await
    }

    async fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        // The caller notices work that has not finished.
        let _ = tokio::task::spawn_blocking(work).await;
    }

    async fn wipe(&self, dir: &Path, group: GroupId) -> Result<(), ViewError> {
        let path = dir.to_path_buf();
        let stores = self.clone();
        blocking(move || delete_keyspace(&*database(&stores, &path)?, group)).await
    }

    async fn set_aside(&self, dir: &Path, group: GroupId) -> Result<(), ViewError> {
        let path = dir.to_path_buf();
        let stores = self.clone();
        blocking(move || match database(&stores, &path) {
            Err(OpenError::Corrupt(_)) => quarantine::move_database(&path),
            db => {
                let db = db?;
                quarantine::copy_database(&path)?;
                delete_keyspace(&db, group)
            }
        })
        .await
    }

    async fn persist(&self, store: Arc<dyn RecordStore>) -> Result<(), ViewError> {
        blocking(move || store.persist_blocking()).await
    }

    async fn tidy(&self, store: Arc<dyn RecordStore>) -> Result<(), ViewError> {
        blocking(move || store.tidy_blocking()).await
    }
}

struct FjallStore {
    // Declared before the database, so that it is dropped first.
    keyspace: Keyspace,
    db: Arc<Db>,
    /// The memtable size that triggers a flush, and the thread of the last flush.
    memtable_bytes: u64,
    flush_thread: Mutex<Option<JoinHandle<()>>>,
    /// Records deleted since the last major compaction.
    removed: AtomicU64,
    /// [`Link::own`] of the last batch. Held during a write.
    last_link: Mutex<u64>,
}

/// A key that sorts after all records, so no scan reaches it.
const SENTINEL_KEY: [u8; 65] = [0xff; 65];

impl FjallStore {
    fn open(stores: &FjallRecords, path: &Path, group: GroupId) -> Result<FjallStore, OpenError> {
        let db = database(stores, path)?;
        let keyspace = keyspace(&db, group)?;
        let memtable_bytes = db.share(stores.memtable_bytes, stores.cache_bytes);
        let link = keyspace.get(LINK_KEY).map_err(open_error("read the last link"))?;
        let last_link = Mutex::new(link.and_then(|link| Link::decode(&link)).map_or(0, |link| link.own));

        // The number of earlier deletions is unknown; the next major compaction reclaims them too.
        Ok(FjallStore {
            keyspace,
            db,
            memtable_bytes,
            flush_thread: Mutex::default(),
            removed: AtomicU64::new(0),
            last_link,
        })
    }

    /// Flushes the memtable to a table. Writes a sentinel first, because the memtable must not be empty.
    fn flush(&self) -> Result<(), ViewError> {
        self.keyspace.insert(SENTINEL_KEY, []).map_err(self.db.write_error("write"))?;
        self.keyspace.rotate_memtable_and_wait().map_err(error("flush"))
    }

    /// Starts a flush if the memtable is full and none is running. Uses a separate thread, because fjall's worker may
    /// be in a long compaction, and writers stall when too many memtables pile up.
    fn flush_if_full(&self) {
        if self.keyspace.tree.active_memtable().size() < self.memtable_bytes {
            return;
        }
        let mut flush_thread = self.flush_thread.lock();
        if flush_thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let keyspace = self.keyspace.clone();
        let db = self.db.clone();
        let send = move || {
            if let Err(error) = checkpoint(&keyspace, &db) {
                // The data on disk is unaffected, and the Raft log has the rest. fjall retries the flush.
                tracing::error!(%error, folder = %db.path.display(), "cannot flush records to disk");
            }
        };
        match std::thread::Builder::new().name("weft-records".into()).spawn(send) {
            Ok(thread) => *flush_thread = Some(thread),
            Err(error) => tracing::warn!(%error, "cannot start the thread that flushes records"),
        }
    }
}

impl Drop for FjallStore {
    /// Waits for the flush thread, so that a database's files are closed once its last store is dropped.
    fn drop(&mut self) {
        if let Some(thread) = self.flush_thread.get_mut().take() {
            // The thread has already logged any error.
            let _ = thread.join();
        }
    }
}

/// Flushes a group's memtable, and tells [`fjall_journal`] that the batches so far are in tables.
fn checkpoint(keyspace: &Keyspace, db: &Db) -> Result<(), ViewError> {
    let below = db.database.seqno();
    // It is never deleted, so no compaction takes the tables' highest sequence number below the checkpoint.
    keyspace.insert(SENTINEL_KEY, []).map_err(error("write"))?;
    write_table(keyspace, db)?;

    if keyspace.tree.get_highest_persisted_seqno() >= Some(below)
        && let Some(manifest) = fjall_journal::current_manifest(keyspace.path())
    {
        keyspace.insert(CHECKPOINT_KEY, Checkpoint { below, manifest }.encode()).map_err(error("write"))?;
    }
    db.database.persist(PersistMode::Buffer).map_err(error("write"))
}

/// Flushes a group's memtable to a table: on fjall's worker if that is free, otherwise on this thread.
fn write_table(keyspace: &Keyspace, db: &Db) -> Result<(), ViewError> {
    db.persist()?;
    keyspace.rotate_memtable().map_err(error("rotate the memtable"))?;
    for _ in 0..BUSY_TRIES {
        if keyspace.tree.sealed_memtable_count() == 0 {
            return Ok(());
        }
        std::thread::sleep(BUSY_WAIT);
    }
    // A table must never hold data that the journal could lose.
    db.persist()?;
    let lock = keyspace.tree.get_flush_lock();
    // Keep old versions until compaction: only fjall knows whether a snapshot needs them.
    keyspace.tree.flush(&lock, 0).map_err(|error| ViewError(format!("write a table: {error}")))?;
    drop(lock);

    db.compactors.start(&db.database, keyspace);
    Ok(())
}

/// Verifies each record of an iteration and passes it to `each`.
fn walk(
    records: impl Iterator<Item = fjall::Result<KvPair>>,
    each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
) -> Result<(), ViewError> {
    for record in records {
        let (key, stored) = record.map_err(error("scan"))?;
        if each(&key, &unseal(&key, &stored)?).is_break() {
            break;
        }
    }
    Ok(())
}

impl View for FjallStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let stored = self.keyspace.get(key).map_err(error("get"))?;
        stored.map(|stored| unseal(key, &stored)).transpose()
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if from >= to {
            return Ok(());
        }
        // An iteration over the keyspace itself may see part of a batch.
        walk(self.db.database.snapshot().range(&self.keyspace, from..to).map(Guard::into_inner), each)
    }
}

impl RecordStore for FjallStore {
    fn write(&self, changes: &Changes) -> Result<(), ViewError> {
        let mut batch = self.db.database.batch();
        for (key, change) in changes {
            match change {
                Some(value) => batch.insert(&self.keyspace, &key[..], seal(key, value)),
                None => batch.remove(&self.keyspace, &key[..]),
            }
        }
        let removed = changes.values().filter(|change| change.is_none()).count() as u64;
        self.removed.fetch_add(removed, Ordering::Relaxed);

        let mut last_link = self.last_link.lock();
        let link = Link { own: self.db.database.seqno(), previous: *last_link };
        batch.insert(&self.keyspace, LINK_KEY, link.encode());
        batch.commit().map_err(self.db.write_error("write"))?;
        *last_link = link.own;
        drop(last_link);

        self.flush_if_full();
        Ok(())
    }

    /// Writes a sorted table, which bypasses the journal and the memtable, and needs no compaction.
    fn load_blocking(&self, changes: &Changes) -> Result<(), ViewError> {
        let bytes: usize = changes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len)).sum();
        if bytes < MIN_INGESTED_BYTES {
            return self.write(changes);
        }

        let mut table = self.keyspace.start_ingestion().map_err(error("ingest"))?;
        for (key, change) in changes {
            let written = match change {
                Some(value) => table.write(&key[..], seal(key, value)),
                None => table.write_tombstone(&key[..]),
            };
            written.map_err(error("ingest"))?;
        }

        let _closed = self.db.gate.write();
        table.finish().map_err(error("ingest"))
    }

    fn stored_bytes(&self) -> u64 {
        self.keyspace.disk_space()
    }

    fn snapshot(&self) -> Result<Arc<dyn View + Send + Sync>, ViewError> {
        Ok(Arc::new(PinnedSnapshot::take(&self.db, &self.keyspace)))
    }

    fn persist_blocking(&self) -> Result<(), ViewError> {
        self.db.persist()
    }

    fn tidy_blocking(&self) -> Result<(), ViewError> {
        let removed = self.removed.load(Ordering::Relaxed);
        // The approximate length includes deleted records and their tombstones.
        if removed < MANY_REMOVED || removed < self.keyspace.approximate_len() as u64 / PART_REMOVED {
            return Ok(());
        }
        self.flush()?;
        self.keyspace.major_compact().map_err(error("compact"))?;
        self.removed.fetch_sub(removed, Ordering::Relaxed);
        // The tables that were replaced are removed with the next flush.
        self.flush()
    }
}

#[cfg(test)]
mod tests;
