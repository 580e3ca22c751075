//! Snapshots for a store that has none of its own. Before a write, the old values are saved in an undo map for every
//! live snapshot. A snapshot reads its undo map first, then the store. Creating one is free, and holding one costs
//! memory in proportion to the changes.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use weft_core::view::{Changes, View, ViewError};

use super::RecordStore;

/// Records read from the store per step of a scan.
const SCAN_STEP: usize = 256;

/// Key and value.
type Record = (Bytes, Bytes);

/// A store that has only its latest state. A write is never concurrent with a read or another write.
pub(super) trait PlainStore: Send + Sync + 'static {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError>;
    /// The first `limit` records of a key range.
    fn read_range(&self, from: Bound<&[u8]>, to: &[u8], limit: usize) -> Result<Vec<Record>, ViewError>;
    /// Applies the changes atomically, even across a crash.
    fn apply(&self, changes: &Changes) -> Result<(), ViewError>;
    fn persist(&self) -> Result<(), ViewError>;
}

/// Undo map: the old value of each key changed since a snapshot was taken.
type UndoMap = Mutex<BTreeMap<Bytes, Option<Bytes>>>;

/// A [`PlainStore`] store with snapshots.
pub(super) struct Versions<P> {
    shared: Arc<Shared<P>>,
}

struct Shared<P> {
    plain: P,
    /// Held shared by every read of the store, and exclusively by a write.
    live_snapshots: RwLock<LiveSnapshots>,
}

#[derive(Default)]
struct LiveSnapshots {
    views: Vec<Weak<UndoMap>>,
    /// The undo map shared by all snapshots taken since the last write.
    latest: Weak<UndoMap>,
}

impl<P: PlainStore> Versions<P> {
    pub(super) fn new(plain: P) -> Versions<P> {
        Versions { shared: Arc::new(Shared { plain, live_snapshots: RwLock::default() }) }
    }

    fn view(&self) -> Version<P> {
        {
            let held = self.shared.live_snapshots.read();
            if let Some(replaced) = held.latest.upgrade() {
                return Version { shared: self.shared.clone(), replaced };
            }
        }
        let mut held = self.shared.live_snapshots.write();
        let replaced = held.latest.upgrade().unwrap_or_else(|| {
            let replaced = Arc::new(UndoMap::default());
            held.latest = Arc::downgrade(&replaced);
            let latest = held.latest.clone();
            held.views.push(latest);
            replaced
        });
        Version { shared: self.shared.clone(), replaced }
    }
}

impl<P: PlainStore> View for Versions<P> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let _read = self.shared.live_snapshots.read();
        self.shared.plain.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.view().scan(from, to, each)
    }
}

impl<P: PlainStore> RecordStore for Versions<P> {
    fn write(&self, changes: &Changes) -> Result<(), ViewError> {
        let mut held = self.shared.live_snapshots.write();
        held.latest = Weak::new();
        held.views.retain(|view| view.strong_count() > 0);
        let views: Vec<_> = held.views.iter().filter_map(Weak::upgrade).collect();
        if !views.is_empty() {
            for key in changes.keys() {
                let before = self.shared.plain.get(key)?;
                for view in &views {
                    view.lock().entry(key.clone()).or_insert_with(|| before.clone());
                }
            }
        }
        self.shared.plain.apply(changes)
    }

    fn snapshot(&self) -> Result<Arc<dyn View + Send + Sync>, ViewError> {
        Ok(Arc::new(self.view()))
    }

    fn persist_blocking(&self) -> Result<(), ViewError> {
        self.shared.plain.persist()
    }
}

/// A snapshot of the store.
struct Version<P> {
    shared: Arc<Shared<P>>,
    replaced: Arc<UndoMap>,
}

impl<P: PlainStore> Version<P> {
    /// The first records of a key range in this snapshot, and the key after which there may be more.
    fn read_range(&self, from: Bound<&[u8]>, to: &[u8]) -> Result<(Vec<Record>, Option<Bytes>), ViewError> {
        let _read = self.shared.live_snapshots.read();
        let now = self.shared.plain.read_range(from, to, SCAN_STEP)?;
        let more = if now.len() == SCAN_STEP { now.last().map(|(key, _)| key.clone()) } else { None };
        // Apply the undo map only up to the last key read from the store.
        let end = match &more {
            Some(last) => Bound::Included(&last[..]),
            None => Bound::Excluded(to),
        };
        let replaced = self.replaced.lock();
        let mut before = replaced.range::<[u8], _>((from, end)).peekable();
        if before.peek().is_none() {
            return Ok((now, more));
        }
        let mut merged = BTreeMap::from_iter(now);
        for (key, value) in before {
            match value {
                Some(value) => merged.insert(key.clone(), value.clone()),
                None => merged.remove(key),
            };
        }
        Ok((merged.into_iter().collect(), more))
    }
}

impl<P: PlainStore> View for Version<P> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let _read = self.shared.live_snapshots.read();
        if let Some(before) = self.replaced.lock().get(key) {
            return Ok(before.clone());
        }
        self.shared.plain.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        let mut after = None;
        loop {
            let start = after.as_ref().map_or(Bound::Included(from), |after: &Bytes| Bound::Excluded(&after[..]));
            let empty = match start {
                Bound::Included(start) | Bound::Excluded(start) => start >= to,
                Bound::Unbounded => false,
            };
            if empty {
                return Ok(());
            }
            let (records, more) = self.read_range(start, to)?;
            for (key, value) in &records {
                if each(key, value).is_break() {
                    return Ok(());
                }
            }
            match more {
                Some(last) => after = Some(last),
                None => return Ok(()),
            }
        }
    }
}
