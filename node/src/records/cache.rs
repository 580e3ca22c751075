//! A write-through cache for hot records such as sessions, parent directories and volume heads. A read of the store
//! costs several microseconds.
//!
//! A value read from the store is cached only if no write happened in between. A snapshot uses the cache until the
//! first write after it was taken.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use weft_core::view::{Changes, View, ViewError};

use super::RecordStore;
use super::ranges::{Range, Ranges, ScanPlan};

/// Overhead of a cached record in bytes, beyond its key and value.
pub(super) const ENTRY_OVERHEAD: usize = 128;
/// Longer values are not cached on write. They are inline file data, which is read by scans, and each would evict a
/// dozen inodes.
const MAX_CACHED_WRITE: usize = 512;

/// A store behind a bounded cache.
pub(super) struct CachedStore {
    store: Arc<dyn RecordStore>,
    cache: Arc<Mutex<Cache>>,
    /// Serialises writes.
    writing: Mutex<()>,
}

impl CachedStore {
    /// Wraps a store in a cache of about `bytes`, plus a quarter of that for whole ranges.
    pub(super) fn before(store: Arc<dyn RecordStore>, bytes: usize) -> Arc<dyn RecordStore> {
        Arc::new(CachedStore { store, cache: Arc::new(Mutex::new(Cache::new(bytes))), writing: Mutex::new(()) })
    }
}

fn read_through(cache: &Mutex<Cache>, below: &dyn View, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
    let version = {
        let mut cache = cache.lock();
        if let Some(found) = cache.get(key) {
            return Ok(found);
        }
        cache.version
    };
    let found = below.get(key)?;
    let mut cache = cache.lock();
    if cache.version == version {
        cache.put(Bytes::copy_from_slice(key), found.clone());
    }
    Ok(found)
}

impl View for CachedStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        read_through(&self.cache, &*self.store, key)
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
        let (found, version) = {
            let mut cache = self.cache.lock();
            (cache.ranges.find(from, to), cache.version)
        };
        match found {
            ScanPlan::Cached(records) => return records.scan(from, to, each),
            ScanPlan::Load(limit) => {
                let range = Range::read(&*self.store, from, to, limit)?;
                let mut cache = self.cache.lock();
                if let Some(range) = range.filter(|_| cache.version == version) {
                    cache.ranges.keep(range);
                }
            }
            ScanPlan::Uncached => {}
        }
        self.store.scan(from, to, each)
    }
}

impl RecordStore for CachedStore {
    fn load_blocking(&self, changes: &Changes) -> Result<(), ViewError> {
        let _one = self.writing.lock();
        self.cache.lock().version += 1;
        let result = self.store.load_blocking(changes);

        let mut cache = self.cache.lock();
        cache.version += 1;
        cache.clear();
        result
    }

    fn stored_bytes(&self) -> u64 {
        self.store.stored_bytes()
    }

    fn write(&self, changes: &Changes) -> Result<(), ViewError> {
        let _one = self.writing.lock();
        // The version is odd during a write, when readers may see either the old or the new state.
        self.cache.lock().version += 1;
        let result = self.store.write(changes);
        let mut cache = self.cache.lock();
        cache.version += 1;
        match &result {
            Ok(()) => {
                changes.iter().for_each(|(key, change)| cache.written(key, change.as_ref()));
                cache.ranges.written(changes);
            }
            Err(_) => cache.clear(),
        }
        result
    }

    fn snapshot(&self) -> Result<Arc<dyn View + Send + Sync>, ViewError> {
        let version = self.cache.lock().version;
        let view = self.store.snapshot()?;
        let same = self.cache.lock().version == version && version.is_multiple_of(2);
        if same { Ok(Arc::new(CachedSnapshot { view, cache: self.cache.clone(), version })) } else { Ok(view) }
    }

    fn persist_blocking(&self) -> Result<(), ViewError> {
        self.store.persist_blocking()
    }

    fn tidy_blocking(&self) -> Result<(), ViewError> {
        self.store.tidy_blocking()
    }
}

/// A snapshot of the store. It matches the cache while the cache is at `version`.
struct CachedSnapshot {
    view: Arc<dyn View + Send + Sync>,
    cache: Arc<Mutex<Cache>>,
    version: u64,
}

impl View for CachedSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        {
            let mut cache = self.cache.lock();
            if cache.version == self.version
                && let Some(found) = cache.get(key)
            {
                return Ok(found);
            }
        }
        let found = self.view.get(key)?;
        let mut cache = self.cache.lock();
        if cache.version == self.version {
            cache.put(Bytes::copy_from_slice(key), found.clone());
        }
        Ok(found)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.view.scan(from, to, each)
    }
}

/// A cache of present and absent records, bounded in bytes, with CLOCK eviction.
struct Cache {
    version: u64,
    limit: usize,
    used: usize,
    slots: Vec<Slot>,
    by_key: HashMap<Bytes, usize>,
    hand: usize,
    ranges: Ranges,
}

struct Slot {
    key: Bytes,
    value: Option<Bytes>,
    touched: bool,
}

impl Slot {
    fn cost(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + ENTRY_OVERHEAD
    }
}

impl Cache {
    fn new(limit: usize) -> Cache {
        Cache {
            version: 0,
            limit,
            used: 0,
            slots: Vec::new(),
            by_key: HashMap::new(),
            hand: 0,
            ranges: Ranges::new(limit / 4),
        }
    }

    fn get(&mut self, key: &[u8]) -> Option<Option<Bytes>> {
        let slot = &mut self.slots[*self.by_key.get(key)?];
        slot.touched = true;
        Some(slot.value.clone())
    }

    fn written(&mut self, key: &Bytes, value: Option<&Bytes>) {
        if value.is_none_or(|value| value.len() <= MAX_CACHED_WRITE) || self.by_key.contains_key(key) {
            self.put(key.clone(), value.cloned());
        }
    }

    fn put(&mut self, key: Bytes, value: Option<Bytes>) {
        match self.by_key.get(&key) {
            Some(at) => {
                let slot = &mut self.slots[*at];
                self.used -= slot.cost();
                slot.value = value;
                self.used += slot.cost();
            }
            None => {
                let slot = Slot { key: key.clone(), value, touched: false };
                self.used += slot.cost();
                self.by_key.insert(key, self.slots.len());
                self.slots.push(slot);
            }
        }
        while self.used > self.limit && !self.slots.is_empty() {
            if self.hand >= self.slots.len() {
                self.hand = 0;
            }
            let slot = &mut self.slots[self.hand];
            if std::mem::take(&mut slot.touched) {
                self.hand += 1;
                continue;
            }
            self.remove(self.hand);
            // `swap_remove` moved the last slot here. Skip it until the hand comes round again.
            self.hand += 1;
        }
    }

    fn remove(&mut self, at: usize) {
        let slot = self.slots.swap_remove(at);
        self.used -= slot.cost();
        self.by_key.remove(&slot.key);
        if let Some(moved) = self.slots.get(at) {
            self.by_key.insert(moved.key.clone(), at);
        }
    }

    fn clear(&mut self) {
        self.slots.clear();
        self.by_key.clear();
        self.ranges.clear();
        self.used = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_stays_within_its_bound_and_keeps_hot_records() {
        let mut cache = Cache::new(100 * (ENTRY_OVERHEAD + 8 + 8));
        let key = |n: u64| Bytes::copy_from_slice(&n.to_be_bytes());
        for n in 0..10_000 {
            cache.put(key(n), Some(key(n)));
            assert_eq!(cache.get(&key(0)), Some(Some(key(0))), "the hot record is still cached after {n}");
            assert!(cache.used <= cache.limit && cache.slots.len() <= 100);
            assert_eq!(cache.slots.len(), cache.by_key.len());
        }
        for slot in 0..cache.slots.len() {
            assert_eq!(cache.by_key[&cache.slots[slot].key], slot);
        }
        cache.put(key(0), None);
        assert_eq!(cache.get(&key(0)), Some(None));
        let used: usize = cache.slots.iter().map(Slot::cost).sum();
        assert_eq!(used, cache.used);
        cache.put(key(1), Some(Bytes::from(vec![0; 1 << 20])));
        assert!(cache.used <= cache.limit, "an oversized record is evicted at once");
    }
}
