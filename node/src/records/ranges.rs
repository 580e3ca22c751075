//! A cache of short, frequently scanned key ranges, such as the extent map of a file that is overwritten or a directory
//! with heavy churn.
//!
//! An LSM tree keeps overwritten and deleted versions until compaction, and a scan must skip them all. Without this
//! cache, fifty extents that were changed a hundred thousand times would cost as much to scan as a hundred thousand, on
//! every further change.
//!
//! A range is identified by its end key, which is fixed for a file or directory, whereas the start keys of scans vary.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use weft_core::view::{Changes, View, ViewError};

use super::cache::ENTRY_OVERHEAD;

/// Maximum cached ranges. Every write checks all of them.
const MAX_RANGES: usize = 32;
/// Maximum records per range.
const MAX_RECORDS: usize = 1024;
/// Scans before a range is cached, and before the next attempt if it was too long.
const SCANS_BEFORE_CACHING: u32 = 16;
const SCANS_BEFORE_RETRY: u32 = 1024;
/// Maximum ranges whose scans are counted. Beyond it, all counters are reset.
const MAX_TRACKED: usize = 4096;

/// The records of a range. Copy-on-write, so a scan is unaffected by concurrent writes.
pub(super) type Records = Arc<BTreeMap<Bytes, Bytes>>;

/// The range cache.
pub(super) struct Ranges {
    /// Maximum total bytes.
    limit: usize,
    /// Most recently used first.
    kept: VecDeque<Range>,
    /// For uncached ranges, the number of scans left until they are cached.
    until: HashMap<Vec<u8>, u32>,
}

/// A cached range.
pub(super) struct Range {
    from: Bytes,
    to: Bytes,
    records: Records,
    bytes: usize,
}

/// How to serve a scan.
pub(super) enum ScanPlan {
    /// From these cached records.
    Cached(Records),
    /// Load the range into the cache, if it fits in this many bytes.
    Load(usize),
    /// From the store.
    Uncached,
}

impl Range {
    /// Reads a whole range. Returns `None` if it is too long.
    pub(super) fn read(view: &dyn View, from: &[u8], to: &[u8], limit: usize) -> Result<Option<Range>, ViewError> {
        let mut range = Range { from: from.to_vec().into(), to: to.to_vec().into(), records: Arc::default(), bytes: 0 };
        view.scan(from, to, &mut |key, value| {
            range.put(Bytes::copy_from_slice(key), Some(value));
            if range.fits(limit) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(range.fits(limit).then_some(range))
    }

    fn fits(&self, limit: usize) -> bool {
        self.records.len() <= MAX_RECORDS && self.bytes <= limit
    }

    fn put(&mut self, key: Bytes, value: Option<&Bytes>) {
        let records = Arc::make_mut(&mut self.records);
        let beside = ENTRY_OVERHEAD + key.len();
        self.bytes += value.map_or(0, |value| beside + value.len());
        let before = match value {
            Some(value) => records.insert(key, value.clone()),
            None => records.remove(&key),
        };
        self.bytes -= before.map_or(0, |value| beside + value.len());
    }
}

impl Ranges {
    /// An empty cache of at most `limit` bytes.
    pub(super) fn new(limit: usize) -> Ranges {
        Ranges { limit, kept: VecDeque::new(), until: HashMap::new() }
    }

    /// Looks up the range of a scan, and counts the scan on a miss.
    pub(super) fn find(&mut self, from: &[u8], to: &[u8]) -> ScanPlan {
        let at = self.kept.iter().position(|range| range.to == to && range.from <= from);
        if let Some(range) = at.and_then(|at| self.kept.remove(at)) {
            let records = range.records.clone();
            self.kept.push_front(range);
            return ScanPlan::Cached(records);
        }
        if self.until.len() >= MAX_TRACKED {
            self.until.clear();
        }
        let until = self.until.entry(to.to_vec()).or_insert(SCANS_BEFORE_CACHING);
        *until -= 1;
        if *until > 0 {
            return ScanPlan::Uncached;
        }
        *until = SCANS_BEFORE_RETRY;
        ScanPlan::Load(self.limit)
    }

    /// Caches a range, which must match the store's current state.
    pub(super) fn keep(&mut self, range: Range) {
        self.until.remove(&range.to[..]);
        self.kept.retain(|other| other.to != range.to);
        self.kept.push_front(range);
        self.evict();
    }

    /// Applies a write to the cached ranges.
    pub(super) fn written(&mut self, changes: &Changes) {
        for range in &mut self.kept {
            for (key, value) in changes.range::<Bytes, _>(&range.from..&range.to) {
                range.put(key.clone(), value.as_ref());
            }
        }
        self.evict();
    }

    /// Invalidates all ranges.
    pub(super) fn clear(&mut self) {
        self.kept.clear();
    }

    fn evict(&mut self) {
        let mut left = self.limit;
        self.kept.retain(|range| {
            let stays = range.fits(left);
            left -= if stays { range.bytes } else { 0 };
            stays
        });
        self.kept.truncate(MAX_RANGES);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_core::ids::GroupId;

    use super::super::cache::CachedStore;
    use super::super::memory::MemoryRecords;
    use super::super::{RecordStore, RecordStores};
    use super::*;

    /// A store, and the same store behind a cache.
    fn stores(bytes: usize) -> (Arc<dyn RecordStore>, Arc<dyn RecordStore>) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let store = runtime.block_on(MemoryRecords::default().open("".as_ref(), GroupId(1))).unwrap();
        (store.clone(), CachedStore::before(store, bytes))
    }

    fn change(key: u8, len: Option<usize>) -> Changes {
        [(vec![key].into(), len.map(|len| vec![key; len].into()))].into()
    }

    fn first(view: &dyn View, from: u8, to: u8, limit: usize) -> Vec<(Vec<u8>, Bytes)> {
        let mut found = Vec::new();
        let mut each = |key: &[u8], value: &Bytes| {
            found.push((key.to_vec(), value.clone()));
            if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        view.scan(&[from], &[to], &mut each).unwrap();
        found
    }

    #[test]
    fn a_frequently_scanned_range_is_cached_until_it_grows_too_large() {
        let (store, hot) = stores(1 << 20);
        (0..SCANS_BEFORE_CACHING).for_each(|_| assert_eq!(first(&*hot, 1, 9, 9), []));
        // Bypass the cache.
        store.write(&change(3, Some(1))).unwrap();
        hot.write(&change(4, Some(1))).unwrap();
        assert_eq!(first(&*hot, 2, 9, 9).len(), 1);
        hot.write(&change(5, Some(1 << 20))).unwrap();
        assert_eq!(first(&*hot, 2, 9, 9).len(), 3);
    }

    proptest! {
        #[test]
        fn cached_results_always_match_the_store(
            bytes in 0..100_000usize,
            steps in prop::collection::vec((0..32u8, prop::option::of(0..700usize), 0..24u8, 1..4u8, 1..30usize), 0..400),
        ) {
            let (store, hot) = stores(bytes);
            for (key, len, from, to, limit) in steps {
                hot.write(&change(key, len)).unwrap();
                prop_assert_eq!(first(&*hot, from, 10 * to, limit), first(&*store, from, 10 * to, limit));
                prop_assert_eq!(hot.get(&[from]).unwrap(), store.get(&[from]).unwrap());
            }
        }
    }
}
