//! Parsed files in memory, valid while their inode is unchanged.

use std::any::Any;
use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weft_client::{Attr, Ino, Timestamp, VolumeId};

/// What runs and manifests were parsed to, for all users of a process.
///
/// A hit says nothing about access: the code that shows a value first opens its file as the caller.
pub struct RevisionCache {
    limit_bytes: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    entries: HashMap<Key, Entry>,
    bytes: usize,
}

#[derive(PartialEq, Eq, Hash)]
struct Key {
    volume: VolumeId,
    ino: Ino,
    /// Tells several values of one inode apart.
    part: String,
}

struct Entry {
    /// A version can recur after a restore, and `touch` changes only the time.
    stamp: (u64, Timestamp),
    value: Arc<dyn Any + Send + Sync>,
    bytes: usize,
}

impl RevisionCache {
    /// A cache of about this size.
    pub fn new(limit_bytes: usize) -> RevisionCache {
        RevisionCache { limit_bytes, state: Mutex::default() }
    }

    pub(crate) fn get<T: Any + Send + Sync>(&self, attr: &Attr, part: &str) -> Option<Arc<T>> {
        let state = self.state.lock();
        let entry = state.entries.get(&Key::of(attr, part)).filter(|entry| entry.stamp == stamp(attr))?;
        entry.value.clone().downcast().ok()
    }

    /// `attr` must have been read before the value was.
    pub(crate) fn put<T: Any + Send + Sync>(&self, attr: &Attr, part: &str, value: Arc<T>, bytes: usize) {
        if bytes > self.limit_bytes / 2 {
            return;
        }
        let State { entries, bytes: total } = &mut *self.state.lock();
        let replaced = entries.insert(Key::of(attr, part), Entry { stamp: stamp(attr), value, bytes });
        *total = *total + bytes - replaced.map_or(0, |entry| entry.bytes);

        // Random eviction: a search scans in order, so with LRU one that does not fit would never hit.
        if *total > self.limit_bytes {
            let target = self.limit_bytes / 8 * 7;
            entries.retain(|_, entry| {
                let stays = *total <= target;
                *total -= if stays { 0 } else { entry.bytes };
                stays
            });
        }
    }
}

impl Key {
    fn of(attr: &Attr, part: &str) -> Key {
        Key { volume: attr.volume, ino: attr.ino, part: part.into() }
    }
}

fn stamp(attr: &Attr) -> (u64, Timestamp) {
    (attr.version, attr.ctime)
}
