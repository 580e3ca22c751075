//! The index of a real node: on sled while the store is small, and in fjall's tables once it has a manifest.
//!
//! sled keeps an entry in memory for each page of 8 to 16 keys, whatever its cache, and reads all of them when it opens.
//! The move is one way. The index is on sled as long as sled's file exists, so an interrupted move has no effect.
#![allow(clippy::disallowed_methods, reason = "this is the real implementation of the injected index")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io, iter};

use fjall::Slice;
use parking_lot::{Mutex, RwLock};

use super::encoding::{Change, Encoded, Engine, Pairs, Visitor, failed, guarded, remove_dir, visit};
use super::sled::Sled;
use super::tables::Tables;
use super::{ChunkIndex, ChunkIndexes, IndexError};
use crate::identity::{DataDirError, DataDirLock};

/// Below both sizes, a start can afford to read every segment and the whole index.
const LARGE_SEGMENTS: usize = 512;
const LARGE_CHUNKS: u64 = 50_000;
const SLED_FILE: &str = "db";
const TABLES_DIR: &str = "tables";
/// Has a byte for each attempt in a row to open the tables that did not return.
const ATTEMPTS_FILE: &str = "opening";
const MAX_ATTEMPTS: usize = 3;

/// Opens indexes that move from sled to fjall as they grow.
pub struct GrowingIndexes {
    root: PathBuf,
    cache_bytes: u64,
    _lock: Option<DataDirLock>,
}

impl GrowingIndexes {
    /// `root` is the node's data directory.
    pub fn new(root: impl Into<PathBuf>, cache_bytes: u64) -> GrowingIndexes {
        GrowingIndexes { root: root.into(), cache_bytes, _lock: None }
    }

    /// Uses a directory of its own, and locks it: a second node would take the open index for corrupt, and delete it.
    ///
    /// # Errors
    /// The directory is in use, or cannot be created.
    pub fn apart(root: &Path, cache_bytes: u64) -> Result<GrowingIndexes, DataDirError> {
        Ok(GrowingIndexes { root: root.into(), cache_bytes, _lock: Some(DataDirLock::take(root)?) })
    }
}

#[async_trait::async_trait]
impl ChunkIndexes for GrowingIndexes {
    async fn open(&self, dir: &Path) -> Result<Arc<dyn ChunkIndex>, IndexError> {
        let path = self.root.join(dir);
        let cache_bytes = self.cache_bytes;
        Ok(Arc::new(Encoded(blocking(move || Growing::open(path, cache_bytes)).await?)))
    }

    async fn wipe(&self, dir: &Path) -> Result<(), IndexError> {
        let path = self.root.join(dir);
        blocking(move || remove_dir(&path)).await
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, IndexError> + Send + 'static,
) -> Result<T, IndexError> {
    tokio::task::spawn_blocking(|| guarded(work)).await.map_err(failed)?
}

type Changes = BTreeMap<Slice, Option<Slice>>;

struct Growing {
    path: PathBuf,
    cache_bytes: u64,
    layers: RwLock<Layers>,
    persisting: Mutex<()>,
}

/// Newest first.
struct Layers {
    recent: Changes,
    /// The changes that the next `persist` writes.
    staged: Option<Arc<Changes>>,
    base: Base,
}

#[derive(Clone)]
enum Base {
    Sled(Sled),
    Tables(Arc<Tables>),
}

impl Layers {
    /// sled, as long as writes go to it.
    fn small(&self) -> Option<&Sled> {
        match &self.base {
            Base::Sled(sled) if self.staged.is_none() => Some(sled),
            _ => None,
        }
    }
}

impl Growing {
    fn open(path: PathBuf, cache_bytes: u64) -> Result<Growing, IndexError> {
        let exists = |name| path.join(name).try_exists().map_err(failed);
        let base = if exists(TABLES_DIR)? && !exists(SLED_FILE)? {
            Base::Tables(Arc::new(reopen_tables(&path, cache_bytes)?))
        } else {
            Base::Sled(Sled::open(&path, cache_bytes)?)
        };
        let layers = RwLock::new(Layers { recent: Changes::new(), staged: None, base });
        Ok(Growing { path, cache_bytes, layers, persisting: Mutex::default() })
    }

    fn move_to_tables(&self, sled: &Sled, staged: &Changes) -> Result<Tables, IndexError> {
        let path = self.path.join(TABLES_DIR);
        remove_dir(&path)?;
        let tables = Tables::open(&path, self.cache_bytes)?;

        let all = overlay(staged.iter(), sled.range(&[], &[u8::MAX]));
        tables.ingest(all.map(|pair| pair.map(|(key, value)| (key, Some(value)))))?;
        Ok(tables)
    }

    fn remove_sled(&self) -> io::Result<()> {
        let dir = fs::File::open(&self.path)?;
        dir.sync_all()?;
        fs::remove_file(self.path.join(SLED_FILE))?;
        dir.sync_all()?;

        for entry in fs::read_dir(&self.path)? {
            let path = entry?.path();
            if !path.ends_with(TABLES_DIR) {
                // A leftover is never read.
                let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
            }
        }
        Ok(())
    }
}

impl Engine for Growing {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, IndexError> {
        let layers = self.layers.read();
        if let Some(value) = layers.recent.get(key).or_else(|| layers.staged.as_ref()?.get(key)) {
            return Ok(value.clone());
        }

        // Writers must not wait for the disk.
        let base = layers.base.clone();
        drop(layers);
        match base {
            Base::Sled(sled) => sled.get(key),
            Base::Tables(tables) => tables.get(key),
        }
    }

    fn write(&self, changes: Vec<Change>) -> Result<(), IndexError> {
        if let Some(sled) = self.layers.read().small() {
            return sled.write(changes);
        }
        self.layers.write().recent.extend(changes);
        Ok(())
    }

    fn scan(&self, from: &[u8], to: &[u8], each: Visitor<'_>) -> Result<(), IndexError> {
        let layers = self.layers.read();
        let mut pairs = match &layers.base {
            Base::Sled(sled) => sled.range(from, to),
            Base::Tables(tables) => tables.range(from, to),
        };
        for changes in layers.staged.as_deref().into_iter().chain([&layers.recent]) {
            pairs = overlay(changes.range(Slice::from(from)..Slice::from(to)), pairs);
        }
        visit(pairs, each)
    }

    fn takes_manifest(&self, segments: usize, chunks: u64) -> bool {
        segments >= LARGE_SEGMENTS || chunks >= LARGE_CHUNKS || self.layers.read().small().is_none()
    }

    fn stage(&self, changes: Vec<Change>) {
        let layers = &mut *self.layers.write();
        layers.recent.extend(changes);
        Arc::make_mut(layers.staged.get_or_insert_default()).append(&mut layers.recent);
    }

    fn persist(&self) -> Result<(), IndexError> {
        let _alone = self.persisting.lock();
        let layers = self.layers.read();
        let base = layers.base.clone();
        let staged = layers.staged.clone();
        drop(layers);

        match (base, &staged) {
            (Base::Sled(sled), None) => sled.persist()?,
            (Base::Sled(sled), Some(staged)) => {
                let tables = self.move_to_tables(&sled, staged)?;
                self.layers.write().base = Base::Tables(Arc::new(tables));
                drop(sled);
                self.remove_sled().map_err(failed)?;
            }
            (Base::Tables(_), None) => {}
            (Base::Tables(tables), Some(staged)) => {
                tables.ingest(staged.iter().map(|(key, value)| Ok((key.clone(), value.clone()))))?;
            }
        }

        // If more was staged meanwhile, the next call writes it all.
        self.layers.write().staged.take_if(|now| staged.as_ref().is_some_and(|written| Arc::ptr_eq(now, written)));
        Ok(())
    }
}

/// fjall allocates by a length in a table before it checks it, so a corrupt one can abort the process at every start.
fn reopen_tables(dir: &Path, cache_bytes: u64) -> Result<Tables, IndexError> {
    let counter = dir.join(ATTEMPTS_FILE);
    let attempts = fs::read(&counter).map_or(0, |bytes| bytes.len());
    if attempts >= MAX_ATTEMPTS {
        return Err(IndexError(format!("{attempts} starts have ended while they opened it")));
    }

    // A full disk is no reason to discard the index.
    let _ = fs::write(&counter, vec![b'.'; attempts + 1]);
    let tables = guarded(|| Tables::open(&dir.join(TABLES_DIR), cache_bytes));
    let _ = fs::remove_file(&counter);
    tables
}

/// Merges sorted changes into sorted pairs.
fn overlay<'a>(changes: impl Iterator<Item = (&'a Slice, &'a Option<Slice>)> + 'a, below: Pairs<'a>) -> Pairs<'a> {
    let mut changes = changes.peekable();
    let mut below = below.peekable();
    Box::new(iter::from_fn(move || {
        loop {
            let Some(&(key, value)) = changes.peek() else { return below.next() };
            if let Some(earlier) = below.next_if(|pair| !matches!(pair, Ok((other, _)) if other >= key)) {
                return Some(earlier);
            }

            below.next_if(|pair| matches!(pair, Ok((other, _)) if other == key));
            changes.next();
            if let Some(value) = value {
                return Some(Ok((key.clone(), value.clone())));
            }
        }
    }))
}
