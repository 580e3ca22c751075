//! The table of open files and directories, by FUSE handle.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use weft_client::{Cred, File};

use crate::fs::DirState;
use crate::request::{HandleId, NodeId};

/// An open file.
pub(crate) struct OpenFile {
    pub(crate) node: NodeId,
    pub(crate) file: File,
    /// The opener's credentials, if reads through this handle update atime.
    pub(crate) reader: Option<Cred>,
    pub(crate) writable: bool,
    /// Whether writes bypass the page cache.
    pub(crate) direct: bool,
    /// It was sealed or in a snapshot at the open. Its pages need no lease, and a task checks that it may still be read.
    pub(crate) is_immutable: bool,
    /// A shared mount has opened it for another user than the one who mounted.
    pub(crate) is_guests: bool,
    /// The owners that acquired `fcntl` locks through this handle, and for which the kernel has reported no close
    /// since.
    pub(crate) lockers: Mutex<BTreeSet<u64>>,
}

/// An open directory.
pub(crate) struct OpenDir {
    pub(crate) node: NodeId,
    /// The opener's credentials, which are used for all reads.
    pub(crate) cred: Cred,
    /// Whether listing it updates atime.
    pub(crate) noted: bool,
    /// Serialises readers, because all holders of the descriptor share one position.
    pub(crate) state: tokio::sync::Mutex<DirState>,
}

/// All open handles of a mount.
#[derive(Default)]
pub(crate) struct Handles {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    last: u64,
    files: BTreeMap<u64, Arc<OpenFile>>,
    /// An index of the file handles by node.
    by_node: BTreeSet<(NodeId, u64)>,
    dirs: BTreeMap<u64, Arc<OpenDir>>,
}

impl Handles {
    pub(crate) fn open_file(&self, file: OpenFile) -> HandleId {
        let mut inner = self.inner.lock();
        inner.last += 1;
        let number = inner.last;
        inner.by_node.insert((file.node, number));
        inner.files.insert(number, Arc::new(file));
        HandleId(number)
    }

    pub(crate) fn file(&self, handle: HandleId) -> Option<Arc<OpenFile>> {
        self.inner.lock().files.get(&handle.0).cloned()
    }

    pub(crate) fn close_file(&self, handle: HandleId) -> Option<Arc<OpenFile>> {
        let mut inner = self.inner.lock();
        let closed = inner.files.remove(&handle.0)?;
        inner.by_node.remove(&(closed.node, handle.0));
        Some(closed)
    }

    /// An open file of a node, if there is one.
    pub(crate) fn of_node(&self, node: NodeId) -> Option<Arc<OpenFile>> {
        let inner = self.inner.lock();
        let (_, number) = inner.by_node.range((node, 0)..=(node, u64::MAX)).next()?;
        inner.files.get(number).cloned()
    }

    pub(crate) fn all_of_node(&self, node: NodeId) -> Vec<Arc<OpenFile>> {
        let inner = self.inner.lock();
        let open = inner.by_node.range((node, 0)..=(node, u64::MAX));
        open.filter_map(|(_, number)| inner.files.get(number).cloned()).collect()
    }

    /// The mounter's writable handles of the files that a guest has open too.
    pub(crate) fn writers_beside_guests(&self) -> BTreeMap<u64, Arc<OpenFile>> {
        let inner = self.inner.lock();
        let of_guests: BTreeSet<NodeId> =
            inner.files.values().filter(|open| open.is_guests).map(|open| open.node).collect();
        let is_wanted = |open: &OpenFile| open.writable && !open.is_guests && of_guests.contains(&open.node);
        inner.files.iter().filter(|(_, open)| is_wanted(open)).map(|(number, open)| (*number, open.clone())).collect()
    }

    /// Records that a lock owner closed a descriptor of the file. That releases its locks, through whichever handle it
    /// acquired them.
    pub(crate) fn closed_by(&self, node: NodeId, owner: u64) {
        self.lockers(node, |lockers| {
            lockers.remove(&owner);
        });
    }

    /// The owners that acquired locks through a closed handle and through no other.
    pub(crate) fn gone_with(&self, closed: &OpenFile) -> BTreeSet<u64> {
        let mut gone = std::mem::take(&mut *closed.lockers.lock());
        if !gone.is_empty() {
            self.lockers(closed.node, |others| gone.retain(|owner| !others.contains(owner)));
        }
        gone
    }

    fn lockers(&self, node: NodeId, mut each: impl FnMut(&mut BTreeSet<u64>)) {
        let inner = self.inner.lock();
        let open = inner.by_node.range((node, 0)..=(node, u64::MAX));
        for file in open.filter_map(|(_, number)| inner.files.get(number)) {
            each(&mut file.lockers.lock());
        }
    }

    pub(crate) fn all_files(&self) -> Vec<Arc<OpenFile>> {
        self.inner.lock().files.values().cloned().collect()
    }

    pub(crate) fn open_dir(&self, dir: OpenDir) -> HandleId {
        let mut inner = self.inner.lock();
        inner.last += 1;
        let number = inner.last;
        inner.dirs.insert(number, Arc::new(dir));
        HandleId(number)
    }

    pub(crate) fn dir(&self, handle: HandleId) -> Option<Arc<OpenDir>> {
        self.inner.lock().dirs.get(&handle.0).cloned()
    }

    pub(crate) fn close_dir(&self, handle: HandleId) {
        self.inner.lock().dirs.remove(&handle.0);
    }

    /// Drops all handles, after the kernel has disconnected.
    pub(crate) fn clear(&self) {
        let mut inner = self.inner.lock();
        inner.files.clear();
        inner.by_node.clear();
        inner.dirs.clear();
    }
}
