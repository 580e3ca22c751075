//! Short ranges of records that are scanned again and again, kept whole: the map of a file that is written over, a directory in which
//! names come and go.
//!
//! A log-structured store keeps what was replaced or removed until its tables are merged, and a scan steps over all of that. Fifty
//! extents that were changed a hundred thousand times would cost as much as a hundred thousand, with each further change.
//!
//! A range is known by its end, which is that of its file or directory; where scans begin differs.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use weft_core::view::{Changes, View, ViewError};

use super::cache::COST;

/// Ranges that are kept: each write looks at all of them.
const MOST: usize = 32;
/// Records of one.
const LONGEST: usize = 1024;
/// Scans of a range after which it is read whole, and after which that is tried again where it was too long.
const OFTEN: u32 = 16;
const SELDOM: u32 = 1024;
/// Ranges of which scans are counted; with more, counting begins anew.
const COUNTED: usize = 4096;

/// All records of a range. Whoever scans them holds one state, whatever is written meanwhile.
pub(super) type Records = Arc<BTreeMap<Bytes, Bytes>>;

/// See the module.
pub(super) struct Ranges {
    /// Bytes of all of them.
    limit: usize,
    /// What was of use last comes first.
    kept: VecDeque<Range>,
    /// Of others, scans until they are read whole.
    until: HashMap<Vec<u8>, u32>,
}

/// One range.
pub(super) struct Range {
    from: Bytes,
    to: Bytes,
    records: Records,
    bytes: usize,
}

/// What is to be done for a scan.
pub(super) enum Found {
    /// All is here.
    Kept(Records),
    /// Read it whole, if that is no more than so many bytes.
    Wanted(usize),
    /// Ask the store.
    Nothing,
}

impl Range {
    /// Reads one; `None`: it is too long.
    pub(super) fn read(view: &dyn View, from: &[u8], to: &[u8], limit: usize) -> Result<Option<Range>, ViewError> {
        let mut range = Range { from: from.to_vec().into(), to: to.to_vec().into(), records: Arc::default(), bytes: 0 };
        view.scan(from, to, &mut |key, value| {
            range.put(Bytes::copy_from_slice(key), Some(value));
            if range.fits(limit) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(range.fits(limit).then_some(range))
    }

    fn fits(&self, limit: usize) -> bool {
        self.records.len() <= LONGEST && self.bytes <= limit
    }

    fn put(&mut self, key: Bytes, value: Option<&Bytes>) {
        let (records, beside) = (Arc::make_mut(&mut self.records), COST + key.len());
        self.bytes += value.map_or(0, |value| beside + value.len());
        let before = match value {
            Some(value) => records.insert(key, value.clone()),
            None => records.remove(&key),
        };
        self.bytes -= before.map_or(0, |value| beside + value.len());
    }
}

impl Ranges {
    /// Keeps `limit` bytes at the most.
    pub(super) fn new(limit: usize) -> Ranges {
        Ranges { limit, kept: VecDeque::new(), until: HashMap::new() }
    }

    /// Somebody scans.
    pub(super) fn find(&mut self, from: &[u8], to: &[u8]) -> Found {
        let at = self.kept.iter().position(|range| range.to == to && range.from <= from);
        if let Some(range) = at.and_then(|at| self.kept.remove(at)) {
            let records = range.records.clone();
            self.kept.push_front(range);
            return Found::Kept(records);
        }
        if self.until.len() >= COUNTED {
            self.until.clear();
        }
        let until = self.until.entry(to.to_vec()).or_insert(OFTEN);
        *until -= 1;
        if *until > 0 {
            return Found::Nothing;
        }
        *until = SELDOM;
        Found::Wanted(self.limit)
    }

    /// Keeps a range as the store has it now.
    pub(super) fn keep(&mut self, range: Range) {
        self.until.remove(&range.to[..]);
        self.kept.retain(|other| other.to != range.to);
        self.kept.push_front(range);
        self.shed();
    }

    /// The store was changed.
    pub(super) fn written(&mut self, changes: &Changes) {
        for range in &mut self.kept {
            for (key, value) in changes.range::<Bytes, _>(&range.from..&range.to) {
                range.put(key.clone(), value.as_ref());
            }
        }
        self.shed();
    }

    /// Nothing is known of the store.
    pub(super) fn clear(&mut self) {
        self.kept.clear();
    }

    fn shed(&mut self) {
        let mut left = self.limit;
        self.kept.retain(|range| {
            let stays = range.fits(left);
            left -= if stays { range.bytes } else { 0 };
            stays
        });
        self.kept.truncate(MOST);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_core::ids::GroupId;

    use super::super::cache::Hot;
    use super::super::memory::MemoryRecords;
    use super::super::{RecordStore, RecordStores};
    use super::*;

    /// A store, and the same behind a cache.
    fn stores(bytes: usize) -> (Arc<dyn RecordStore>, Arc<dyn RecordStore>) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let store = runtime.block_on(MemoryRecords::default().open("".as_ref(), GroupId(1))).unwrap();
        (store.clone(), Hot::before(store, bytes))
    }

    fn change(key: u8, len: Option<usize>) -> Changes {
        [(vec![key].into(), len.map(|len| vec![key; len].into()))].into()
    }

    fn first(view: &dyn View, from: u8, to: u8, most: usize) -> Vec<(Vec<u8>, Bytes)> {
        let mut found = Vec::new();
        let mut each = |key: &[u8], value: &Bytes| {
            found.push((key.to_vec(), value.clone()));
            if found.len() < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        view.scan(&[from], &[to], &mut each).unwrap();
        found
    }

    #[test]
    fn what_is_scanned_often_is_not_asked_of_the_store_until_it_is_too_much() {
        let (store, hot) = stores(1 << 20);
        (0..OFTEN).for_each(|_| assert_eq!(first(&*hot, 1, 9, 9), []));
        // Behind its back.
        store.write(&change(3, Some(1))).unwrap();
        hot.write(&change(4, Some(1))).unwrap();
        assert_eq!(first(&*hot, 2, 9, 9).len(), 1);
        hot.write(&change(5, Some(1 << 20))).unwrap();
        assert_eq!(first(&*hot, 2, 9, 9).len(), 3);
    }

    proptest! {
        #[test]
        fn kept_or_not_every_answer_is_the_stores(
            bytes in 0..100_000usize,
            steps in prop::collection::vec((0..32u8, prop::option::of(0..700usize), 0..24u8, 1..4u8, 1..30usize), 0..400),
        ) {
            let (store, hot) = stores(bytes);
            for (key, len, from, to, most) in steps {
                hot.write(&change(key, len)).unwrap();
                prop_assert_eq!(first(&*hot, from, 10 * to, most), first(&*store, from, 10 * to, most));
                prop_assert_eq!(hot.get(&[from]).unwrap(), store.get(&[from]).unwrap());
            }
        }
    }
}
