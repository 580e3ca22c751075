//! The table of inodes that the kernel holds: their location, lookup count and cached versions.
//!
//! Each successful mutation through the mount advances a logical clock and stamps the inodes that it changed. A query
//! that began before the stamp may return the old state, so it is repeated rather than given to the kernel, which might
//! cache it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::{Ino, ViewId};
use weft_core::namespace::inode::{Attr, Kind};

use crate::request::NodeId;

const INO_BITS: u32 = 40;
/// A view id that no volume gets. Its nodes stand for junctions that currently cannot be followed.
const BROKEN_VIEW: u64 = (1 << 24) - 1;

/// A value of the mount's logical clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tick(u64);

/// An inode of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InodeRef<V> {
    pub(crate) volume: V,
    pub(crate) ino: Ino,
}

/// Which of the kernel's caches match a given content version of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CacheValidity {
    /// The cached attributes are of this version.
    pub(crate) attributes: bool,
    /// The cached pages, if any, are of this version.
    pub(crate) pages: bool,
}

/// The inodes that the kernel holds. `V` is a handle to a volume.
pub(crate) struct InodeTable<V> {
    /// The `st_ino` of the mount's root.
    root: AtomicU64,
    inner: Mutex<Inner<V>>,
}

struct Inner<V> {
    nodes: HashMap<u64, Node<V>>,
    now: u64,
    /// The newest stamp of any node that is not in the table.
    forgotten: u64,
    /// See [`InodeTable::invalidate_after_losses`].
    losses: u64,
}

struct Node<V> {
    place: InodeRef<V>,
    lookups: u64,
    /// For a volume's root: the directory whose junction led to it.
    above: Option<NodeId>,
    /// The tick of its last mutation through this mount.
    changed: u64,
    /// The tick of the last mutation of its entries through this mount.
    renamed: u64,
    /// The content version of the attributes last sent to the kernel.
    attr_version: Option<u64>,
    /// For a directory: its number of entries at that time.
    names: u64,
    /// The content version of the pages that the kernel may hold; `None` if it holds none.
    cached: Option<u64>,
    /// The size that the kernel has, if known.
    size: Option<u64>,
    /// The content version with which the kernel was last given a new size.
    resized: Option<u64>,
    /// When it was sent a new size that it may not have applied yet.
    size_sent: Option<Instant>,
    /// Requests in flight whose reply may change the size: the offset of a read, or `None` for a GETATTR.
    refreshes: Vec<Option<u64>>,
    /// When it was last invalidated during a GETATTR, whose size the kernel then discards.
    overtaken: Option<Instant>,
    /// The owner, group and mode last sent to the kernel.
    permissions: (u32, u32, u16),
    /// Whether it was looked up under a name that ends in `-shm`.
    shm: bool,
    /// The kernel has no cached page from this offset on.
    pages_end: u64,
    /// Whether the kernel has ever read pages of it, or written whole pages.
    paged: bool,
    /// The offset of a direct (uncached) append in flight.
    appending: Option<u64>,
    /// The offset of the page that an append in flight keeps locked.
    locked_page: Option<u64>,
}

impl<V> Node<V> {
    fn new(place: InodeRef<V>) -> Node<V> {
        Node {
            place,
            lookups: 0,
            above: None,
            changed: 0,
            renamed: 0,
            attr_version: None,
            names: 0,
            cached: None,
            size: None,
            resized: None,
            size_sent: None,
            refreshes: Vec::new(),
            overtaken: None,
            permissions: (0, 0, 0),
            shm: false,
            pages_end: 0,
            paged: false,
            appending: None,
            locked_page: None,
        }
    }

    fn was_resized(&self, within: Duration) -> bool {
        self.size_sent.is_some_and(|at| at.elapsed() < within)
    }
}

impl<V: Clone> InodeTable<V> {
    /// Creates a table with the mount's root, which is never removed.
    pub(crate) fn new(volume: V, view: ViewId, ino: Ino) -> InodeTable<V> {
        let nodes = HashMap::from([(NodeId::ROOT.0, Node::new(InodeRef { volume, ino }))]);
        let root = AtomicU64::new(st_ino(view, ino));
        InodeTable { root, inner: Mutex::new(Inner { nodes, now: 0, forgotten: 0, losses: 0 }) }
    }

    /// Makes a directory of another volume the mount's root. Queries about the old one that are in flight become stale.
    pub(crate) fn replace_root(&self, place: InodeRef<V>, view: ViewId) {
        self.stamp(NodeId::ROOT, |found, now| {
            self.root.store(st_ino(view, place.ino), Ordering::Release);
            *found = Node { changed: now, renamed: now, ..Node::new(place) };
        });
    }

    /// Runs `work` on a node, or returns the default if the node is unknown.
    fn with<T: Default>(&self, node: NodeId, work: impl FnOnce(&mut Node<V>) -> T) -> T {
        self.inner.lock().nodes.get_mut(&node.0).map(work).unwrap_or_default()
    }

    /// The kernel's number for an inode.
    pub(crate) fn node(&self, view: ViewId, ino: Ino) -> NodeId {
        let id = st_ino(view, ino);
        if id == self.root.load(Ordering::Acquire) { NodeId::ROOT } else { NodeId(id) }
    }

    /// The volume and inode of a node; `None` if the kernel holds no reference to it.
    pub(crate) fn inode_ref(&self, node: NodeId) -> Option<InodeRef<V>> {
        self.inner.lock().nodes.get(&node.0).map(|found| found.place.clone())
    }

    /// Counts a lookup of an inode that is about to be sent to the kernel.
    pub(crate) fn looked_up(&self, node: NodeId, place: &InodeRef<V>, above: Option<NodeId>) {
        if node == NodeId::ROOT {
            return;
        }
        let mut inner = self.inner.lock();
        let found = inner.nodes.entry(node.0).or_insert_with(|| Node::new(place.clone()));
        found.lookups += 1;
        if above.is_some() {
            found.above = above;
        }
    }

    /// Handles a FORGET. When the lookup count reaches zero, the kernel has dropped the inode and its pages.
    pub(crate) fn forget(&self, node: NodeId, lookups: u64) {
        if node == NodeId::ROOT {
            return;
        }
        let mut inner = self.inner.lock();
        let Some(found) = inner.nodes.get_mut(&node.0) else { return };
        found.lookups = found.lookups.saturating_sub(lookups);
        if found.lookups == 0 {
            let stamp = found.changed;
            inner.nodes.remove(&node.0);
            inner.forgotten = inner.forgotten.max(stamp);
        }
    }

    /// The directory whose junction led to a volume's root.
    pub(crate) fn above(&self, node: NodeId) -> Option<NodeId> {
        self.inner.lock().nodes.get(&node.0)?.above
    }

    /// The current tick. Read it before starting a query.
    pub(crate) fn now(&self) -> Tick {
        Tick(self.inner.lock().now)
    }

    /// Records a mutation of an inode through this mount.
    pub(crate) fn changed(&self, node: NodeId) {
        self.stamp(node, |found, now| found.changed = now);
    }

    /// Records a mutation of a directory's entries through this mount, which also changes the directory.
    pub(crate) fn renamed(&self, node: NodeId) {
        self.stamp(node, |found, now| {
            found.changed = now;
            found.renamed = now;
        });
    }

    fn stamp(&self, node: NodeId, set: impl FnOnce(&mut Node<V>, u64)) {
        let mut inner = self.inner.lock();
        inner.now += 1;
        let now = inner.now;
        match inner.nodes.get_mut(&node.0) {
            Some(found) => set(found, now),
            // The kernel does not hold it, so only a query in flight can have older state.
            None => inner.forgotten = now,
        }
    }

    /// Whether an inode is unchanged since `tick`, so that a query begun then is still valid.
    pub(crate) fn unchanged_since(&self, node: NodeId, tick: Tick) -> bool {
        let inner = self.inner.lock();
        inner.nodes.get(&node.0).map_or(inner.forgotten, |found| found.changed) <= tick.0
    }

    /// The same for a directory's entries.
    pub(crate) fn names_unchanged_since(&self, node: NodeId, tick: Tick) -> bool {
        let inner = self.inner.lock();
        inner.nodes.get(&node.0).map_or(inner.forgotten, |found| found.renamed) <= tick.0
    }

    /// Marks all of the kernel's caches as stale after a write-back failure, because the lost version numbers may now
    /// denote other contents. `losses` counts the failures; the call does nothing if it is unchanged.
    pub(crate) fn invalidate_after_losses(&self, losses: u64) {
        let mut inner = self.inner.lock();
        if inner.losses == losses {
            return;
        }
        inner.losses = losses;
        for node in inner.nodes.values_mut() {
            (node.attr_version, node.resized) = (None, None);
            // This matches no version, so the pages are dropped before the next attributes are sent.
            node.cached = node.cached.map(|_| u64::MAX);
        }
    }

    /// Compares a file's content version with what the kernel has.
    pub(crate) fn cache_validity(&self, node: NodeId, version: u64) -> CacheValidity {
        let inner = self.inner.lock();
        let Some(found) = inner.nodes.get(&node.0) else { return CacheValidity { attributes: false, pages: true } };
        CacheValidity {
            attributes: found.attr_version == Some(version),
            pages: found.cached.is_none_or(|cached| cached == version),
        }
    }

    /// Records the attributes that are being sent to the kernel.
    pub(crate) fn sent_attributes(&self, node: NodeId, attr: &Attr) {
        self.with(node, |found| {
            (found.attr_version, found.size) = (Some(attr.version), Some(attr.size));
            found.permissions = (attr.uid, attr.gid, attr.mode);
        });
    }

    /// Returns whether these attributes change the size that the kernel has, and records it if so.
    pub(crate) fn resize(&self, node: NodeId, attr: &Attr) -> bool {
        self.with(node, |found| {
            let differs = attr.kind == Kind::File && found.size.is_some_and(|size| size != attr.size);
            if differs {
                (found.resized, found.size_sent) = (Some(attr.version), Some(Instant::now()));
            }
            differs
        })
    }

    /// Records a read up to `end`. Returns the offset up to which the kernel expects data.
    pub(crate) fn begin_read(&self, node: NodeId, end: u64) -> u64 {
        self.caches_pages(node, end);
        self.with(node, |found| found.size.unwrap_or(0).min(end))
    }

    /// A short read is about to tell the kernel that the file ends at `end` at the latest.
    pub(crate) fn shrink(&self, node: NodeId, end: u64) {
        self.with(node, |found| {
            (found.size, found.size_sent) = (found.size.map(|size| size.min(end)), Some(Instant::now()))
        });
    }

    /// The kernel has extended the file to at least `end` by itself.
    pub(crate) fn extend(&self, node: NodeId, end: u64) {
        self.with(node, |found| found.size = found.size.map(|size| size.max(end)));
    }

    /// Whether the kernel may hold pages of another version, and was not left to drop them with a new size.
    pub(crate) fn needs_invalidation(&self, node: NodeId, version: u64) -> bool {
        self.with(node, |found| found.cached.is_some_and(|cached| cached != version) && found.resized != Some(version))
    }

    /// A request whose reply may change the size begins or ends.
    pub(crate) fn refreshing(&self, node: NodeId, read_at: Option<u64>, begins: bool) {
        self.with(node, |found| {
            if begins {
                found.refreshes.push(read_at);
            } else if let Some(index) = found.refreshes.iter().position(|other| *other == read_at) {
                found.refreshes.swap_remove(index);
            }
        });
    }

    /// The kernel's cache of an inode is being invalidated in the background.
    pub(crate) fn invalidating(&self, node: NodeId) {
        self.with(node, |found| {
            if found.refreshes.contains(&None) {
                found.overtaken = Some(Instant::now());
            }
        });
    }

    /// The size that the kernel keeps, if it will discard the reply to a GETATTR that has begun at this time.
    pub(crate) fn kept_size(&self, node: NodeId, began: Instant) -> Option<u64> {
        self.with(node, |found| found.overtaken.is_some_and(|at| at >= began).then(|| found.size.unwrap_or(0)))
    }

    /// Whether such a read is in flight below `offset`.
    pub(crate) fn reads_below(&self, node: NodeId, offset: u64) -> bool {
        self.with(node, |found| found.refreshes.iter().flatten().any(|other| *other < offset))
    }

    /// Whether such a request is in flight, or a new size was sent `within` that time.
    pub(crate) fn is_refreshing(&self, node: NodeId, within: Duration) -> bool {
        self.with(node, |found| !found.refreshes.is_empty() || found.was_resized(within))
    }

    /// The same, but reads in flight do not count.
    pub(crate) fn is_revalidating(&self, node: NodeId, within: Duration) -> bool {
        self.with(node, |found| found.refreshes.contains(&None) || found.was_resized(within))
    }

    /// The inode's group, if its members have more rights than others.
    pub(crate) fn privileged_group(&self, node: NodeId) -> Option<u32> {
        let (_, gid, mode) = self.with(node, |found| found.permissions);
        let group = mode >> 3 & 0o7;
        let others = mode & 0o7;
        (group != others && group & others == others).then_some(gid)
    }

    /// The mode that was last sent to the kernel.
    pub(crate) fn sent_mode(&self, node: NodeId) -> u16 {
        self.with(node, |found| found.permissions.2)
    }

    /// Whether `mode` differs from the inode's only by cleared set-id bits, and `uid` has no right to a chmod.
    pub(crate) fn only_clears_set_id(&self, node: NodeId, uid: u32, mode: u16) -> bool {
        let (owner, _, old) = self.with(node, |found| found.permissions);
        uid != 0 && uid != owner && mode != old && mode & !old == 0 && (old ^ mode) & !0o6000 == 0
    }

    pub(crate) fn mark_shm(&self, node: NodeId) {
        self.with(node, |found| found.shm = true);
    }

    pub(crate) fn is_shm(&self, node: NodeId) -> bool {
        self.with(node, |found| found.shm)
    }

    /// Records the entry count of a directory whose attributes are being sent to the kernel.
    pub(crate) fn has_names(&self, node: NodeId, names: u64) {
        if let Some(found) = self.inner.lock().nodes.get_mut(&node.0) {
            found.names = names;
        }
    }

    /// The entry count last sent to the kernel.
    pub(crate) fn names(&self, node: NodeId) -> u64 {
        self.inner.lock().nodes.get(&node.0).map_or(0, |found| found.names)
    }

    /// Whether the kernel has ever had pages of a file, from which it serves reads without a request.
    pub(crate) fn had_pages(&self, node: NodeId) -> bool {
        self.inner.lock().nodes.get(&node.0).is_some_and(|found| found.paged)
    }

    /// From now on the kernel may hold pages of this version, and of no other.
    pub(crate) fn cached(&self, node: NodeId, version: u64) {
        if let Some(found) = self.inner.lock().nodes.get_mut(&node.0) {
            found.cached = Some(version);
        }
    }

    /// The kernel is about to cache pages of a file up to `end`.
    pub(crate) fn caches_pages(&self, node: NodeId, end: u64) {
        // It has applied the last size too.
        self.with(node, |found| {
            (found.pages_end, found.paged, found.size_sent) = (found.pages_end.max(end), true, None)
        });
    }

    /// Whether the kernel may have cached pages after `offset`. If so, the caller must invalidate all pages.
    pub(crate) fn take_pages_after(&self, node: NodeId, offset: u64) -> bool {
        self.with(node, |found| found.pages_end > offset && std::mem::take(&mut found.pages_end) > 0)
    }

    /// Records the offset of a direct append. `None` means that it has finished and no older page remains.
    pub(crate) fn appends(&self, node: NodeId, from: Option<u64>) {
        if let Some(found) = self.inner.lock().nodes.get_mut(&node.0) {
            found.appending = from;
        }
    }

    pub(crate) fn set_locked_page(&self, node: NodeId, offset: Option<u64>) {
        self.with(node, |found| found.locked_page = offset);
    }

    pub(crate) fn locked_page(&self, node: NodeId) -> Option<u64> {
        self.with(node, |found| found.locked_page)
    }

    /// The offset of the direct append in flight.
    pub(crate) fn appending(&self, node: NodeId) -> Option<u64> {
        self.inner.lock().nodes.get(&node.0)?.appending
    }

    /// Advances the kernel's cached versions to `version`, given that every mutation since `ours_since` went through
    /// this mount. The kernel saw those mutations, so caches of any version in that range are current.
    pub(crate) fn own_changes(&self, node: NodeId, ours_since: u64, version: u64) {
        if let Some(found) = self.inner.lock().nodes.get_mut(&node.0) {
            for known in [&mut found.attr_version, &mut found.cached].into_iter().flatten() {
                if (ours_since..version).contains(known) {
                    *known = version;
                }
            }
        }
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.inner.lock().nodes.len()
    }
}

/// The `st_ino` of an inode, unique across all volumes of a cluster.
pub(crate) fn st_ino(view: ViewId, ino: Ino) -> u64 {
    (u64::from(view.0) << INO_BITS) | (ino.0 & Ino::MAX.0)
}

/// A node id for a junction that currently cannot be followed. It is not in the table, so every request for it gets
/// `ESTALE`, and the kernel repeats the lookup.
pub(crate) fn broken_junction(slot: u64) -> u64 {
    (BROKEN_VIEW << INO_BITS) | (slot & Ino::MAX.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> InodeTable<&'static str> {
        InodeTable::new("root", ViewId(1), Ino::ROOT)
    }

    /// A table that knows one file.
    fn with_file() -> (InodeTable<&'static str>, NodeId) {
        let table = table();
        let node = table.node(ViewId(1), Ino(7));
        table.looked_up(node, &place(7), None);
        (table, node)
    }

    fn place(ino: u64) -> InodeRef<&'static str> {
        InodeRef { volume: "root", ino: Ino(ino) }
    }

    #[test]
    fn node_id_combines_view_and_inode() {
        let table = table();
        assert_eq!(table.node(ViewId(1), Ino::ROOT), NodeId::ROOT);
        assert_eq!(table.node(ViewId(1), Ino(2)), NodeId((1 << 40) | 2));
        assert_eq!(table.node(ViewId(2), Ino::ROOT), NodeId((2 << 40) | 1));
        assert_eq!(st_ino(ViewId(0xFF_FFFF), Ino::MAX), u64::MAX);
    }

    #[test]
    fn a_new_root_takes_the_node_of_the_old_one() {
        let table = table();
        let before = table.now();
        let new = InodeRef { volume: "clone", ino: Ino::ROOT };
        table.replace_root(new.clone(), ViewId(2));

        assert_eq!(table.inode_ref(NodeId::ROOT), Some(new));
        assert_eq!(table.node(ViewId(2), Ino::ROOT), NodeId::ROOT);
        assert_ne!(table.node(ViewId(1), Ino::ROOT), NodeId::ROOT);
        assert!(!table.names_unchanged_since(NodeId::ROOT, before));
    }

    #[test]
    fn a_node_stays_until_its_last_lookup_is_forgotten() {
        let table = table();
        let node = table.node(ViewId(1), Ino(7));
        table.looked_up(node, &place(7), None);
        table.looked_up(node, &place(7), None);
        table.forget(node, 1);
        assert_eq!(table.inode_ref(node), Some(place(7)));
        table.forget(node, 1);
        assert_eq!(table.inode_ref(node), None);
        assert_eq!(table.len(), 1);
    }

    #[test]
    fn root_stays_and_excess_forgets_are_ignored() {
        let table = table();
        table.forget(NodeId::ROOT, 5);
        table.forget(NodeId(99), 5);
        let node = table.node(ViewId(1), Ino(7));
        table.looked_up(node, &place(7), None);
        table.forget(node, 9);
        assert_eq!(table.inode_ref(NodeId::ROOT), Some(place(1)));
        assert_eq!(table.len(), 1);
    }

    #[test]
    fn query_begun_before_a_mutation_is_stale() {
        let table = table();
        let node = table.node(ViewId(1), Ino(7));
        table.looked_up(node, &place(7), None);
        let before = table.now();
        assert!(table.unchanged_since(node, before));
        table.changed(node);
        assert!(!table.unchanged_since(node, before));
        assert!(table.unchanged_since(NodeId::ROOT, before));
        assert!(table.unchanged_since(node, table.now()));
    }

    #[test]
    fn mutation_stamp_outlives_its_node() {
        let table = table();
        let node = table.node(ViewId(1), Ino(7));
        table.looked_up(node, &place(7), None);
        let before = table.now();
        table.changed(node);
        table.forget(node, 1);
        assert!(!table.unchanged_since(node, before));
        let again = table.now();
        table.changed(node);
        assert!(!table.unchanged_since(node, again));
    }

    #[test]
    fn entry_and_attribute_mutations_are_tracked_separately() {
        let table = table();
        let before = table.now();
        table.changed(NodeId::ROOT);
        assert!(table.names_unchanged_since(NodeId::ROOT, before));
        table.renamed(NodeId::ROOT);
        assert!(!table.names_unchanged_since(NodeId::ROOT, before));
    }

    #[test]
    fn kernel_caches_are_valid_only_for_their_version() {
        let table = table();
        let node = table.node(ViewId(1), Ino(7));
        table.looked_up(node, &place(7), None);
        assert_eq!(table.cache_validity(node, 3), CacheValidity { attributes: false, pages: true });
        table.with(node, |found| found.attr_version = Some(3));
        table.cached(node, 3);
        assert_eq!(table.cache_validity(node, 3), CacheValidity { attributes: true, pages: true });
        assert_eq!(table.cache_validity(node, 4), CacheValidity { attributes: false, pages: false });
    }

    #[test]
    fn only_local_mutations_keep_the_kernel_caches_valid() {
        let table = table();
        let node = table.node(ViewId(1), Ino(7));
        table.looked_up(node, &place(7), None);
        table.with(node, |found| found.attr_version = Some(3));
        table.cached(node, 2);
        table.own_changes(node, 3, 5);
        assert_eq!(table.cache_validity(node, 5), CacheValidity { attributes: true, pages: false });
        table.cached(node, 5);
        // Another client wrote version 6.
        table.own_changes(node, 6, 7);
        assert_eq!(table.cache_validity(node, 7), CacheValidity { attributes: false, pages: false });
    }

    #[test]
    fn cached_pages_are_reported_once() {
        let (table, node) = with_file();
        assert!(!table.take_pages_after(node, 0));
        table.caches_pages(node, 8192);
        assert!(!table.take_pages_after(node, 8192));
        assert!(table.take_pages_after(node, 4096) && !table.take_pages_after(node, 0));
    }

    #[test]
    fn group_is_inferred_only_if_it_adds_permissions() {
        let (table, node) = with_file();
        for (mode, inferred) in [(0o770, true), (0o775, true), (0o755, false), (0o707, false), (0o734, false)] {
            table.with(node, |found| found.permissions = (0, 500, mode));
            assert_eq!(table.privileged_group(node), inferred.then_some(500), "{mode:o}");
        }
    }

    #[test]
    fn set_id_clearing_by_an_old_kernel_is_distinguished_from_chmod() {
        let (table, node) = with_file();
        table.with(node, |found| found.permissions = (10, 10, 0o6777));
        assert!(table.only_clears_set_id(node, 11, 0o777) && table.only_clears_set_id(node, 11, 0o2777));
        for (uid, mode) in [(10, 0o777), (0, 0o777), (11, 0o6777), (11, 0o755), (11, 0o1777)] {
            assert!(!table.only_clears_set_id(node, uid, mode), "uid {uid}, mode {mode:o}");
        }
    }

    #[test]
    fn a_volume_root_remembers_the_junction_above_it() {
        let table = table();
        let dir = table.node(ViewId(1), Ino(7));
        let other = table.node(ViewId(2), Ino::ROOT);
        table.looked_up(other, &InodeRef { volume: "other", ino: Ino::ROOT }, Some(dir));
        table.looked_up(other, &InodeRef { volume: "other", ino: Ino::ROOT }, None);
        assert_eq!(table.above(other), Some(dir));
        assert_eq!(table.above(NodeId::ROOT), None);
    }
}
