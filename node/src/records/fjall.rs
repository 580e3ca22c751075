//! The record store on fjall: one database per data directory, and one keyspace per group. Its journal is synced only
//! by `persist`, because the Raft log provides durability.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use fjall::{AbstractTree, Database, Guard, Keyspace, KeyspaceCreateOptions, PersistMode, Readable, Snapshot};
use parking_lot::Mutex;
use weft_core::ids::GroupId;
use weft_core::view::{Changes, View, ViewError};

use super::cache::CachedStore;
use super::checksums::{seal, unseal};
use super::write_buffer::{Gate, WriteBuffer};
use super::{OpenError, RecordStore, RecordStores, blocking, fjall_manifest, guarded, quarantine};

/// Default memtable size at which a group flushes. A busy group can briefly use up to five times this.
/// [`FjallStore::flush_if_full`] triggers the flush; fjall's own limit is never reached.
const MEMTABLE_BYTES: u64 = 8 << 20;
/// With several workers, fjall's first one busy-loops passing its jobs to the others while they are occupied, which
/// burns a CPU during every compaction.
const WORKERS: usize = 1;
/// Bytes of journal on disk before the oldest memtables are flushed.
const JOURNAL_BYTES: u64 = 128 << 20;
/// A major compaction is worthwhile after `MANY_REMOVED` deletions that also make up one in `PART_REMOVED` of all
/// entries. Deleted records and their tombstones otherwise stay in the tables until those happen to be compacted.
const MANY_REMOVED: u64 = if cfg!(test) { 1000 } else { 50_000 };
const PART_REMOVED: u64 = 4;
/// A previous instance in this process may take a moment to close its files.
const LOCK_TRIES: usize = 40;
const LOCK_WAIT: Duration = Duration::from_millis(50);
/// If a flush has not happened after this long, fjall's worker is busy compacting.
const BUSY_TRIES: usize = 50;
const BUSY_WAIT: Duration = Duration::from_millis(10);

/// Opens fjall databases.
pub struct FjallRecords {
    cache_bytes: u64,
    hot_bytes: usize,
    memtable_bytes: u64,
    open: Arc<Mutex<BTreeMap<PathBuf, Weak<Db>>>>,
}

/// A database, open as long as any group's store is.
struct Db {
    database: Database,
    path: PathBuf,
    /// fjall blocks the writes of all keyspaces while it syncs its journal, and for the 7 to 21 flushes with which it
    /// creates or deletes a keyspace.
    gate: Gate,
}

impl Db {
    /// Makes all earlier writes durable. fjall blocks writers while it syncs, so most of the journal data is synced
    /// beforehand, outside its lock.
    fn persist(&self) -> Result<(), ViewError> {
        self.sync_journals().map_err(|error| ViewError(format!("sync the record store's journals: {error}")))?;
        let _closed = self.gate.write();
        self.database.persist(PersistMode::SyncData).map_err(error("persist"))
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
    /// Each database gets a block cache of `cache_bytes`, and each group a record cache of `hot_bytes`.
    pub fn new(cache_bytes: u64, hot_bytes: usize) -> FjallRecords {
        FjallRecords { cache_bytes, hot_bytes, memtable_bytes: MEMTABLE_BYTES, open: Arc::default() }
    }

    /// Sets the memtable size at which each group flushes to disk.
    #[must_use]
    pub fn with_memtable_bytes(self, memtable_bytes: u64) -> FjallRecords {
        FjallRecords { memtable_bytes, ..self }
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

fn database(open: &Mutex<BTreeMap<PathBuf, Weak<Db>>>, path: &Path, cache_bytes: u64) -> Result<Arc<Db>, OpenError> {
    let mut open = open.lock();
    if let Some(db) = open.get(path).and_then(Weak::upgrade) {
        // fjall has no other way to ask whether an earlier failure has poisoned it.
        db.database.persist(PersistMode::Buffer).map_err(|_| OpenError::Poisoned)?;
        return Ok(db);
    }
    fjall_manifest::verify(path)?;
    let mut tries = 0;
    let db = loop {
        let opened = guarded(|| {
            Database::builder(path)
                .cache_size(cache_bytes)
                .max_journaling_size(JOURNAL_BYTES)
                .manual_journal_persist(true)
                .worker_threads(WORKERS)
                .open()
        })
        .map_err(OpenError::corrupt)?;
        match opened {
            Err(fjall::Error::Locked) if tries < LOCK_TRIES => {
                tries += 1;
                std::thread::sleep(LOCK_WAIT);
            }
            opened => break opened.map_err(open_error("open the database"))?,
        }
    };
    let db = Arc::new(Db { database: db, path: path.to_path_buf(), gate: Gate::default() });
    open.insert(path.to_path_buf(), Arc::downgrade(&db));
    Ok(db)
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

/// Reads every record once, so that corruption is found at startup and not in the middle of an operation.
fn verify(db: &Db, keyspace: &Keyspace) -> Result<(), OpenError> {
    for record in db.database.snapshot().range(keyspace, ..&SENTINEL_KEY[..]) {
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
        let path = dir.to_path_buf();
        let open = self.open.clone();
        let cache_bytes = self.cache_bytes;
        let memtable_bytes = self.memtable_bytes;
        let open = move || {
            let db = database(&open, &path, cache_bytes)?;
            let keyspace = keyspace(&db, group)?;
            verify(&db, &keyspace)?;
            // The number of earlier deletions is unknown; the next major compaction reclaims them too.
            Ok(FjallStore { keyspace, db, memtable_bytes, flush_thread: Mutex::default(), removed: AtomicU64::new(0) })
        };
        let store = blocking(move || Ok(open())).await.map_err(OpenError::corrupt)??;
        let gate = store.db.gate.clone();
        Ok(CachedStore::before(Arc::new(WriteBuffer::before(store, gate)), self.hot_bytes))
    }

    async fn wipe(&self, dir: &Path, group: GroupId) -> Result<(), ViewError> {
        let path = dir.to_path_buf();
        let open = self.open.clone();
        let cache_bytes = self.cache_bytes;
        blocking(move || delete_keyspace(&*database(&open, &path, cache_bytes)?, group)).await
    }

    async fn set_aside(&self, dir: &Path, group: GroupId) -> Result<(), ViewError> {
        let path = dir.to_path_buf();
        let open = self.open.clone();
        let cache_bytes = self.cache_bytes;
        blocking(move || match database(&open, &path, cache_bytes) {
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
}

/// A key that sorts after all records, so no scan reaches it.
const SENTINEL_KEY: [u8; 65] = [0xff; 65];

impl FjallStore {
    /// Flushes the memtable to a table. Writes a sentinel first, because the memtable must not be empty.
    fn flush(&self) -> Result<(), ViewError> {
        self.keyspace.insert(SENTINEL_KEY, []).map_err(error("write"))?;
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
            if let Err(error) = write_table(&keyspace, &db) {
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
    Ok(())
}

/// Verifies each record of an iteration and passes it to `each`.
fn walk(
    records: impl Iterator<Item = Guard>,
    each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
) -> Result<(), ViewError> {
    for record in records {
        let (key, stored) = record.into_inner().map_err(error("scan"))?;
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
        // An iteration over the keyspace itself may see part of a batch.
        if from >= to { Ok(()) } else { walk(self.db.database.snapshot().range(&self.keyspace, from..to), each) }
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
        batch.commit().map_err(error("write"))?;
        self.flush_if_full();
        Ok(())
    }

    fn snapshot(&self) -> Result<Arc<dyn View + Send + Sync>, ViewError> {
        let snapshot = self.db.database.snapshot();
        let keyspace = self.keyspace.clone();
        Ok(Arc::new(FjallSnapshot { snapshot, keyspace, _db: self.db.clone() }))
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

struct FjallSnapshot {
    snapshot: Snapshot,
    keyspace: Keyspace,
    _db: Arc<Db>,
}

impl View for FjallSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let stored = self.snapshot.get(&self.keyspace, key).map_err(error("get"))?;
        stored.map(|stored| unseal(key, &stored)).transpose()
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if from >= to { Ok(()) } else { walk(self.snapshot.range(&self.keyspace, from..to), each) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(n: u32) -> Changes {
        Changes::from([(Bytes::from(format!("key {n:08}")), Some(Bytes::from(vec![n as u8; 1000])))])
    }

    #[tokio::test]
    async fn a_full_memtable_is_flushed_to_tables() {
        const BOUND: u64 = 64 << 10;
        let dir = tempfile::tempdir().unwrap();
        let db = database(&Mutex::default(), dir.path(), 1 << 20).unwrap();
        let keyspace = keyspace(&db, GroupId(1)).unwrap();
        let store = FjallStore {
            keyspace,
            db,
            memtable_bytes: BOUND,
            flush_thread: Mutex::default(),
            removed: AtomicU64::new(0),
        };
        for n in 0..1000 {
            store.write(&change(n)).unwrap();
            if let Some(thread) = store.flush_thread.lock().take() {
                thread.join().unwrap();
            }
            assert!(store.keyspace.tree.active_memtable().size() < BOUND);
        }
        assert!(store.keyspace.tree.table_count() > 0);
        assert_eq!(store.get(b"key 00000007").unwrap(), Some(vec![7; 1000].into()));
    }

    #[tokio::test]
    async fn a_dropped_store_releases_the_database() {
        let dir = tempfile::tempdir().unwrap();
        for life in 0..20 {
            let stores = FjallRecords::new(1 << 20, 1 << 20).with_memtable_bytes(64 << 10);
            let store = stores.open(dir.path(), GroupId(1)).await.unwrap();
            (0..80).for_each(|n| store.write(&change(life * 80 + n)).unwrap());
            drop(store);
            // This fails if the database is still open.
            drop(Database::builder(dir.path()).open().unwrap());
        }
    }
}
