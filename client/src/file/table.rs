//! The open file table: one shared state for each open inode.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use weft_core::ids::{Epoch, Ino, VolumeId};

use super::state::FileState;

/// Open files by volume and inode.
#[derive(Default)]
pub(crate) struct FileTable {
    states: Mutex<BTreeMap<Key, Weak<FileState>>>,
}

/// An inode in the live volume or in the snapshot of an epoch.
type Key = (VolumeId, Epoch, Ino);

/// The epoch that denotes the live volume.
const LIVE: Epoch = Epoch(0);

impl FileTable {
    /// Whether the inode is open in this client.
    pub(crate) fn is_open(&self, volume: VolumeId, ino: Ino) -> bool {
        self.states.lock().get(&(volume, LIVE, ino)).is_some_and(|state| state.strong_count() > 0)
    }

    /// The inodes for which [`FileTable::is_open`] holds.
    pub(crate) fn open_inodes(&self) -> Vec<(VolumeId, Ino)> {
        let states = self.states.lock();
        let open = states.iter().filter(|((_, epoch, _), state)| *epoch == LIVE && state.strong_count() > 0);
        open.map(|((volume, _, ino), _)| (*volume, *ino)).collect()
    }

    /// At least the number of open inodes.
    pub(crate) fn len(&self) -> usize {
        self.states.lock().len()
    }

    /// The inode's state, if it is open in a live session.
    pub(crate) fn find(&self, volume: VolumeId, ino: Ino) -> Option<Arc<FileState>> {
        let state = self.states.lock().get(&(volume, LIVE, ino)).and_then(Weak::upgrade);
        state.filter(|state| !state.ended())
    }

    /// Like `find`, but calls `make` on a miss. `make` must not access the table.
    pub(super) fn find_or_make(&self, key: Key, make: impl FnOnce() -> Arc<FileState>) -> Arc<FileState> {
        let mut states = self.states.lock();
        let found = states.get(&key).and_then(Weak::upgrade);
        let (state, replaced) = match found {
            Some(found) if !found.ended() => (found, None),
            replaced => {
                let made = make();
                states.insert(key, Arc::downgrade(&made));
                (made, replaced)
            }
        };

        drop(states);
        // This may be the last reference, and its destructor locks the table.
        drop(replaced);
        state
    }

    /// Removes an entry whose state has been dropped.
    pub(super) fn gone(&self, key: Key) {
        let mut states = self.states.lock();
        if states.get(&key).is_some_and(|state| state.strong_count() == 0) {
            states.remove(&key);
        }
    }

    /// All open files.
    pub(crate) fn all(&self) -> Vec<Arc<FileState>> {
        self.states.lock().values().filter_map(Weak::upgrade).collect()
    }

    /// A volume's open files that have uncommitted changes.
    pub(crate) fn dirty(&self, volume: VolumeId) -> Vec<Arc<FileState>> {
        let range = (volume, LIVE, Ino(0))..=(volume, LIVE, Ino(u64::MAX));
        let open: Vec<_> = self.states.lock().range(range).filter_map(|(_, state)| state.upgrade()).collect();
        open.into_iter().filter(|state| state.is_dirty()).collect()
    }
}
