//! An in-memory record store for the simulator and tests. Like a store on disk, a crash may lose a suffix of the
//! batches written since the last persist.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use weft_core::ids::GroupId;
use weft_core::view::{Changes, ViewError};

use super::cache::CachedStore;
use super::versions::{PlainStore, Versions};
use super::{RecordStore, RecordStores};

/// Maximum length of the undo log. Older batches can no longer be lost.
const MAX_BATCHES: usize = 10_000;
/// Small, so that cache misses and eviction are exercised too.
const HOT_BYTES: usize = 64 << 10;

/// Stores of one node in memory. Clones share them: keep one to open the same stores again after a crash.
#[derive(Clone, Default)]
pub struct MemoryRecords {
    stores: Arc<Mutex<BTreeMap<GroupId, Arc<Mutex<Content>>>>>,
}

#[derive(Default)]
struct Content {
    records: BTreeMap<Bytes, Bytes>,
    /// Undo log: the values that each batch since the last persist replaced, oldest first.
    batches: Vec<BTreeMap<Bytes, Option<Bytes>>>,
}

impl MemoryRecords {
    /// Empty stores.
    pub fn new() -> MemoryRecords {
        MemoryRecords::default()
    }

    /// A group's store, if it was opened.
    pub fn group(&self, group: GroupId) -> Option<Arc<dyn RecordStore>> {
        let content = self.stores.lock().get(&group)?.clone();
        Some(Arc::new(Versions::new(Memory(content))))
    }

    /// Drops all stores, as if their directory were lost. Stores opened earlier must not be used any more.
    pub fn clear(&self) {
        self.stores.lock().clear();
    }

    /// Replaces all stores with copies of another node's. Stores opened earlier must not be used any more.
    pub fn copy_from(&self, other: &MemoryRecords) {
        let copy = |(group, content): (&GroupId, &Arc<Mutex<Content>>)| {
            (*group, Arc::new(Mutex::new(Content { records: content.lock().records.clone(), batches: Vec::new() })))
        };
        let stores = other.stores.lock().iter().map(copy).collect();
        *self.stores.lock() = stores;
    }

    /// Simulates a crash: each store loses a random suffix, determined by `roll`, of the batches since its last
    /// persist. Stores opened earlier must not be used any more. Returns how many stores lost a batch.
    pub fn crash(&self, mut roll: u64) -> u64 {
        let mut fell_back = 0;
        for (group, content) in self.stores.lock().iter_mut() {
            let mut old = content.lock();
            let keep = (roll % (old.batches.len() as u64 + 1)) as usize;
            roll = roll.rotate_left(17).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let Content { mut records, mut batches } = std::mem::take(&mut *old);
            drop(old);
            tracing::debug!(%group, keep, of = batches.len(), "simulated crash of a record store");
            fell_back += u64::from(keep < batches.len());
            for replaced in batches.drain(keep..).rev() {
                for (key, before) in replaced {
                    match before {
                        Some(value) => records.insert(key, value),
                        None => records.remove(&key),
                    };
                }
            }
            // Everything that survives a crash is durable.
            *content = Arc::new(Mutex::new(Content { records, batches: Vec::new() }));
        }
        fell_back
    }
}

#[async_trait::async_trait]
impl RecordStores for MemoryRecords {
    async fn open(&self, _: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, ViewError> {
        let content = self.stores.lock().entry(group).or_default().clone();
        Ok(CachedStore::before(Arc::new(Versions::new(Memory(content))), HOT_BYTES))
    }

    async fn wipe(&self, _: &Path, group: GroupId) -> Result<(), ViewError> {
        self.stores.lock().remove(&group);
        Ok(())
    }

    async fn persist(&self, store: Arc<dyn RecordStore>) -> Result<(), ViewError> {
        store.persist_blocking()
    }
}

struct Memory(Arc<Mutex<Content>>);

impl PlainStore for Memory {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        Ok(self.0.lock().records.get(key).cloned())
    }

    fn read_range(&self, from: Bound<&[u8]>, to: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, ViewError> {
        let content = self.0.lock();
        let range = content.records.range::<[u8], _>((from, Bound::Excluded(to)));
        Ok(range.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn apply(&self, changes: &Changes) -> Result<(), ViewError> {
        let mut content = self.0.lock();
        let mut replaced = BTreeMap::new();
        for (key, change) in changes {
            let before = match change {
                Some(value) => content.records.insert(key.clone(), value.clone()),
                None => content.records.remove(key),
            };
            replaced.insert(key.clone(), before);
        }
        content.batches.push(replaced);
        if content.batches.len() > MAX_BATCHES {
            content.batches.drain(..MAX_BATCHES / 2);
        }
        Ok(())
    }

    fn persist(&self) -> Result<(), ViewError> {
        self.0.lock().batches.clear();
        Ok(())
    }
}
