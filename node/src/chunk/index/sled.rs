//! The index of a small store, on sled. Point lookups run at memory speed, and no data is lost if the index breaks.
//!
//! Given corrupt files, sled sometimes returns wrong data silently and sometimes panics. Every value therefore carries
//! a checksum, and at each startup the store compares a digest of the whole index with the segments (`recover.rs`).
#![allow(clippy::disallowed_methods, reason = "this is the real implementation of the injected index")]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use fjall::Slice;

use super::encoding::{Change, Encoded, Engine, Pairs, Visitor, failed, guarded, remove_dir, visit};
use super::{ChunkIndex, ChunkIndexes, IndexError};
use crate::records::sled::open_when_unlocked;

/// Opens indexes that stay on sled at any size, under a node's data directory.
#[derive(Clone, Debug)]
pub struct SledIndexes {
    root: PathBuf,
    cache_bytes: u64,
}

impl SledIndexes {
    /// `root` is the node's data directory. `cache_bytes` bounds sled's page cache (64 to 256 MiB measured well).
    pub fn new(root: impl Into<PathBuf>, cache_bytes: u64) -> SledIndexes {
        SledIndexes { root: root.into(), cache_bytes }
    }
}

#[async_trait::async_trait]
impl ChunkIndexes for SledIndexes {
    async fn open(&self, dir: &Path) -> Result<Arc<dyn ChunkIndex>, IndexError> {
        Ok(Arc::new(Encoded(guarded(|| Sled::open(&self.root.join(dir), self.cache_bytes))?)))
    }

    async fn wipe(&self, dir: &Path) -> Result<(), IndexError> {
        remove_dir(&self.root.join(dir))
    }
}

#[derive(Clone)]
pub(super) struct Sled(Arc<::sled::Db>);

impl Sled {
    pub(super) fn open(path: &Path, cache_bytes: u64) -> Result<Sled, IndexError> {
        let config = ::sled::Config::new().path(path).cache_capacity(cache_bytes).flush_every_ms(Some(500));
        Ok(Sled(Arc::new(open_when_unlocked(&config).map_err(failed)?)))
    }

    pub(super) fn range(&self, from: &[u8], to: &[u8]) -> Pairs<'static> {
        let pairs = self.0.range(from..to);
        Box::new(pairs.map(|pair| pair.map(|(key, value)| (Slice::new(&key), Slice::new(&value))).map_err(failed)))
    }
}

impl Engine for Sled {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, IndexError> {
        Ok(self.0.get(key).map_err(failed)?.map(|value| Slice::new(&value)))
    }

    fn write(&self, changes: Vec<Change>) -> Result<(), IndexError> {
        // Single-entry batches outrun sled's log cleaner; plain inserts do not.
        match &changes[..] {
            [(key, Some(value))] => return self.0.insert(&key[..], &value[..]).map(drop).map_err(failed),
            [(key, None)] => return self.0.remove(&key[..]).map(drop).map_err(failed),
            _ => {}
        }

        let mut batch = ::sled::Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(&key[..], &value[..]),
                None => batch.remove(&key[..]),
            }
        }
        self.0.apply_batch(batch).map_err(failed)
    }

    fn scan(&self, from: &[u8], to: &[u8], each: Visitor<'_>) -> Result<(), IndexError> {
        visit(self.range(from, to), each)
    }

    fn persist(&self) -> Result<(), IndexError> {
        self.0.flush().map(drop).map_err(failed)
    }
}
