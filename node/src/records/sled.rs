//! The record store on sled 0.34: one database per data directory, and one tree per group. Batches are atomic, but
//! iteration is not consistent, and corrupt files may yield wrong data or a panic. Snapshots therefore come from
//! `versions`, and checksums from `checksums`.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use weft_core::ids::GroupId;
use weft_core::view::{Changes, ViewError};

use super::cache::CachedStore;
use super::checksums::{seal, unseal};
use super::versions::{PlainStore, Versions};
use super::{OpenError, RecordStore, RecordStores, blocking, guarded, quarantine};

/// Interval of sled's background flush. Without it, space is never reused.
const FLUSH_EVERY_MS: u64 = 500;
/// A previous instance in this process may take a moment to close its files.
const LOCK_TRIES: usize = 40;
const LOCK_WAIT: Duration = Duration::from_millis(50);

/// Opens sled databases.
pub struct SledRecords {
    cache_bytes: u64,
    hot_bytes: usize,
    open: Arc<Mutex<BTreeMap<PathBuf, Weak<Db>>>>,
}

/// A database, open as long as any group's store is.
struct Db(::sled::Db);

impl SledRecords {
    /// Each database gets a page cache of `cache_bytes` (64 to 256 MiB), and each group a record cache of `hot_bytes`.
    pub fn new(cache_bytes: u64, hot_bytes: usize) -> SledRecords {
        SledRecords { cache_bytes, hot_bytes, open: Arc::default() }
    }
}

/// Runs a sled call, and turns a panic into an error.
fn call<T>(doing: &str, work: impl FnOnce() -> ::sled::Result<T>) -> Result<T, ViewError> {
    guarded(work)?.map_err(|error| ViewError(format!("{doing}: {error}")))
}

/// As [`call`], for the steps of opening a store.
fn open_step<T>(doing: &str, work: impl FnOnce() -> ::sled::Result<T>) -> Result<T, OpenError> {
    guarded(work).map_err(OpenError::corrupt)?.map_err(|error| match error {
        error if is_locked(&error) => OpenError::locked(),
        ::sled::Error::Io(error) => OpenError::of_io(doing, &error),
        error => OpenError::Corrupt(format!("{doing}: {error}")),
    })
}

/// sled has no error of its own for this.
fn is_locked(error: &::sled::Error) -> bool {
    matches!(error, ::sled::Error::Io(error) if error.to_string().contains("could not acquire lock"))
}

/// Opens a database, and waits briefly if one that was just dropped still holds the lock.
pub(crate) fn open_when_unlocked(config: &::sled::Config) -> ::sled::Result<::sled::Db> {
    for _ in 0..LOCK_TRIES {
        match config.open() {
            Err(error) if is_locked(&error) => std::thread::sleep(LOCK_WAIT),
            opened => return opened,
        }
    }
    config.open()
}

fn database(open: &Mutex<BTreeMap<PathBuf, Weak<Db>>>, path: &Path, cache_bytes: u64) -> Result<Arc<Db>, OpenError> {
    let mut open = open.lock();
    if let Some(db) = open.get(path).and_then(Weak::upgrade) {
        // After a failed write, every flush fails.
        call("flush", || db.0.flush()).map_err(|_| OpenError::Poisoned)?;
        return Ok(db);
    }
    let config = ::sled::Config::new().path(path).cache_capacity(cache_bytes).flush_every_ms(Some(FLUSH_EVERY_MS));
    let db = open_step("open the database", || open_when_unlocked(&config))?;
    let db = Arc::new(Db(db));
    open.insert(path.to_path_buf(), Arc::downgrade(&db));
    Ok(db)
}

fn name(group: GroupId) -> String {
    format!("group-{group}")
}

fn drop_tree(db: &Db, group: GroupId) -> Result<(), ViewError> {
    call("drop a tree", || db.0.drop_tree(name(group))).map(drop)
}

/// Reads every record once, so that corruption is found at startup and not in the middle of an operation.
fn verify(tree: &::sled::Tree) -> Result<(), OpenError> {
    let mut records = tree.iter();
    while let Some((key, stored)) = open_step("scan", || records.next().transpose())? {
        unseal(&key, &stored).map_err(OpenError::corrupt)?;
    }
    Ok(())
}

#[async_trait::async_trait]
impl RecordStores for SledRecords {
    async fn open(&self, dir: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, ViewError> {
        Ok(self.try_open(dir, group).await?)
    }

    async fn try_open(&self, dir: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, OpenError> {
        let path = dir.to_path_buf();
        let open = self.open.clone();
        let cache_bytes = self.cache_bytes;
        let open = move || {
            let db = database(&open, &path, cache_bytes)?;
            let tree = open_step("open a tree", || db.0.open_tree(name(group)))?;
            verify(&tree)?;
            Ok(Versions::new(SledStore { tree, _db: db }))
        };
        let store = blocking(move || Ok(open())).await.map_err(OpenError::corrupt)??;
        Ok(CachedStore::before(Arc::new(store), self.hot_bytes))
    }

    async fn wipe(&self, dir: &Path, group: GroupId) -> Result<(), ViewError> {
        let path = dir.to_path_buf();
        let open = self.open.clone();
        let cache_bytes = self.cache_bytes;
        blocking(move || drop_tree(&*database(&open, &path, cache_bytes)?, group)).await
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
                drop_tree(&db, group)
            }
        })
        .await
    }

    async fn persist(&self, store: Arc<dyn RecordStore>) -> Result<(), ViewError> {
        blocking(move || store.persist_blocking()).await
    }
}

struct SledStore {
    // Declared before the database, so that it is dropped first.
    tree: ::sled::Tree,
    _db: Arc<Db>,
}

impl PlainStore for SledStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let stored = call("get", || self.tree.get(key))?;
        stored.map(|stored| unseal(key, &stored)).transpose()
    }

    fn read_range(&self, from: Bound<&[u8]>, to: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, ViewError> {
        let records = call("scan", || {
            let range = self.tree.range::<&[u8], _>((from, Bound::Excluded(to)));
            range.take(limit).collect::<::sled::Result<Vec<_>>>()
        })?;
        records.into_iter().map(|(key, stored)| Ok((Bytes::copy_from_slice(&key), unseal(&key, &stored)?))).collect()
    }

    fn apply(&self, changes: &Changes) -> Result<(), ViewError> {
        // Single-entry batches hold sled's process-wide lock and outrun its log.
        if changes.len() == 1
            && let Some((key, change)) = changes.first_key_value()
        {
            return call("write", || {
                match change {
                    Some(value) => self.tree.insert(&key[..], seal(key, value))?,
                    None => self.tree.remove(&key[..])?,
                };
                Ok(())
            });
        }
        let mut batch = ::sled::Batch::default();
        for (key, change) in changes {
            match change {
                Some(value) => batch.insert(&key[..], seal(key, value)),
                None => batch.remove(&key[..]),
            }
        }
        call("write", || self.tree.apply_batch(batch))
    }

    fn persist(&self) -> Result<(), ViewError> {
        call("persist", || self.tree.flush().map(|_| ()))
    }
}

/// A store over a given tree, which a test can corrupt.
#[cfg(test)]
pub(super) fn over(db: ::sled::Db, tree: ::sled::Tree) -> impl RecordStore {
    Versions::new(SledStore { tree, _db: Arc::new(Db(db)) })
}
