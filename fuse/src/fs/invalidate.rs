//! Kernel cache invalidation: tracks what the kernel may have cached, and invalidates it before another client changes
//! it.
//!
//! Replies get a TTL only under a lease; otherwise the kernel asks every time. Before the client releases a lease it
//! sends an [`Invalidation`], and the mount invalidates the attributes, the pages of open files and the dentries cached
//! under it. Invalidations run on their own threads, because the kernel may block them until a request that holds a
//! lock is answered.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use weft_client::{Attr, Ino, Invalidation, Kind, Volume, VolumeId};

use super::State;
use super::coherence::Marking;
use super::pages::Pages;
use crate::inodes::InodeRef;
use crate::request::{Attributes, Created, Entry, Invalidate, NodeId, Opened, Ttl};

/// Limit on tracked cache entries. Further replies get a TTL of zero.
const MAX_TRACKED: usize = 256 << 10;
/// How long an entry is tracked. Its TTL is at most a second, counted from when the kernel receives the reply.
const TRACKING_PERIOD: Duration = Duration::from_millis(1500);
/// A reply that took longer gets no TTL: its entries may have been tracked for that long already.
const MAX_REPLY_LATENCY: Duration = Duration::from_millis(400);
/// How long the kernel may take to apply a reply. A dentry sent within this time is invalidated a second time.
const APPLY_DELAY: Duration = Duration::from_millis(10);
/// How long the kernel keeps the pages of a file that is not under a lease.
const UNLEASED_PAGE_TTL: Duration = Duration::from_millis(10);

/// The entries that the kernel may have cached.
#[derive(Default)]
pub(super) struct KernelCache {
    /// Held shared while a reply is sent, so that each reply either precedes an invalidation or observes it.
    sending: RwLock<()>,
    /// The invalidation generation: the number of invalidations begun so far.
    generation: AtomicU64,
    recent: Mutex<VecDeque<CacheRecord>>,
    named: Mutex<DentryOwners>,
    /// Unleased files whose pages are scheduled for invalidation.
    unleased: Mutex<BTreeSet<NodeId>>,
    pub(super) pages: Pages,
}

struct CacheRecord {
    at: Instant,
    /// The invalidation generation when the entry was recorded.
    generation: u64,
    subject: Subject,
    what: CacheItem,
}

/// The inode that a cache entry describes.
#[derive(Clone, Copy)]
struct Subject {
    volume: VolumeId,
    /// The directory whose lease covers the entry.
    home: Ino,
    ino: Ino,
}

/// The scope of an invalidation in a volume: the lists of an [`Invalidation`].
#[derive(Default)]
struct Scope {
    dirs: BTreeSet<Ino>,
    removed: Vec<Ino>,
    changed: Vec<Ino>,
    unnamed: Vec<Ino>,
}

/// The inodes for which the kernel may have a valid dentry, in two generations: since `since`, and the period before.
#[derive(Default)]
struct DentryOwners {
    since: Option<Instant>,
    periods: [HashSet<(VolumeId, Ino)>; 2],
}

impl DentryOwners {
    fn at(&mut self, now: Instant) -> &mut [HashSet<(VolumeId, Ino)>; 2] {
        let age = now.saturating_duration_since(*self.since.get_or_insert(now));
        if age > TRACKING_PERIOD {
            let last = std::mem::take(&mut self.periods[0]);
            self.periods[1] = if age > 2 * TRACKING_PERIOD { HashSet::new() } else { last };
            self.since = Some(now);
        }
        &mut self.periods
    }
}

/// An item in the kernel's cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CacheItem {
    /// A dentry: a directory and a name.
    Name(NodeId, Bytes),
    /// The attributes of an inode.
    Attributes(NodeId),
}

/// A reply that the kernel may cache.
pub(super) trait Cacheable {
    /// Prevents the kernel from caching the reply.
    fn clear_ttl(&mut self);
}

impl Cacheable for Entry {
    fn clear_ttl(&mut self) {
        self.ttl = Ttl::default();
    }
}

impl Cacheable for Attributes {
    fn clear_ttl(&mut self) {
        self.ttl = Duration::ZERO;
    }
}

impl Cacheable for Created {
    fn clear_ttl(&mut self) {
        self.entry.clear_ttl();
        self.opened.clear_ttl();
    }
}

impl Cacheable for Opened {
    fn clear_ttl(&mut self) {
        self.keep_cache = false;
    }
}

/// The invalidation generation and the time at which a request began.
#[derive(Clone, Copy)]
pub(super) struct RequestStart {
    generation: u64,
    at: Instant,
}

impl KernelCache {
    /// Must be called before a reply is computed.
    pub(super) fn begin(&self) -> RequestStart {
        RequestStart { generation: self.generation.load(Ordering::Acquire), at: Instant::now() }
    }

    /// Calls `send` with whether the reply may be cached: it was prompt, and no invalidation has begun since `begun`.
    pub(super) fn send(&self, begun: RequestStart, send: impl FnOnce(bool)) {
        let _sending = self.sending.read();
        send(self.generation.load(Ordering::Acquire) == begun.generation && begun.at.elapsed() <= MAX_REPLY_LATENCY);
    }

    /// Records an item that is about to be sent to the kernel, and returns the TTL to give it.
    fn track(&self, subject: Subject, what: CacheItem, ttl: Duration) -> Duration {
        if ttl.is_zero() {
            return ttl;
        }
        let mut recent = self.recent.lock();
        let now = Instant::now();
        while recent.front().is_some_and(|oldest| now.saturating_duration_since(oldest.at) > TRACKING_PERIOD) {
            recent.pop_front();
        }
        if recent.len() >= MAX_TRACKED {
            return Duration::ZERO;
        }
        if matches!(what, CacheItem::Name(..)) {
            self.named.lock().at(now)[0].insert((subject.volume, subject.ino));
        }
        recent.push_back(CacheRecord { at: now, generation: self.generation.load(Ordering::Acquire), subject, what });
        ttl
    }

    /// Whether the kernel may have a valid dentry for an inode.
    fn is_named(&self, volume: VolumeId, ino: Ino) -> bool {
        self.named.lock().at(Instant::now()).iter().any(|named| named.contains(&(volume, ino)))
    }

    /// Begins an invalidation. Returns the matching items with their times, and the generation to pass to
    /// [`KernelCache::finish_invalidation`].
    ///
    /// The items stay tracked until then, so that a concurrent invalidation of them waits too. Replies in flight lose
    /// their TTL. Dentries in removed directories are skipped, because the kernel has dropped them.
    fn begin_invalidation(&self, volume: VolumeId, wanted: &Scope) -> (Vec<(Instant, CacheItem)>, u64) {
        let sending = self.sending.write();
        let generation = self.generation.fetch_add(1, Ordering::AcqRel);
        drop(sending);
        let is_gone = |record: &CacheRecord| {
            matches!(record.what, CacheItem::Name(..)) && wanted.removed.contains(&record.subject.home)
        };
        let recent = self.recent.lock();
        let found = recent.iter().filter(|record| record.is_in_scope(volume, wanted) && !is_gone(record));
        (found.map(|record| (record.at, record.what.clone())).collect(), generation)
    }

    /// Completes an invalidation, and stops tracking its items.
    fn finish_invalidation(&self, volume: VolumeId, wanted: &Scope, generation: u64) {
        self.recent.lock().retain(|record| record.generation > generation || !record.is_in_scope(volume, wanted));
    }
}

impl CacheRecord {
    fn is_in_scope(&self, volume: VolumeId, wanted: &Scope) -> bool {
        let inodes = if matches!(self.what, CacheItem::Name(..)) { &wanted.unnamed } else { &wanted.changed };
        self.subject.volume == volume
            && (wanted.dirs.contains(&self.subject.home) || inodes.contains(&self.subject.ino))
    }
}

impl State {
    /// The TTL for a dentry that was fetched at `asked`. Tracks the dentry for invalidation.
    pub(super) fn name_ttl(
        &self,
        dir: NodeId,
        name: &Bytes,
        place: &InodeRef<Volume>,
        attr: &Attr,
        asked: Instant,
    ) -> Duration {
        let ttl = place.volume.entry_cache_ttl(place.ino, attr, asked).min(self.ttl);
        let subject = Subject { volume: place.volume.id(), home: place.ino, ino: attr.ino };
        self.kernel_cache.track(subject, CacheItem::Name(dir, name.clone()), ttl)
    }

    /// The same for attributes.
    pub(super) fn attr_ttl(&self, node: NodeId, volume: &Volume, attr: &Attr, asked: Instant) -> Duration {
        let home = if attr.kind == Kind::Directory { attr.ino } else { attr.parent };
        let ttl = volume.attr_cache_ttl(attr, asked).min(self.ttl);
        self.kernel_cache.track(Subject { volume: volume.id(), home, ino: attr.ino }, CacheItem::Attributes(node), ttl)
    }

    /// Tracks or invalidates the new name from a rename that began at `asked`. The kernel carries the old dentry's TTL
    /// over to it.
    pub(super) fn track_renamed(
        &self,
        dir: NodeId,
        name: Bytes,
        place: &InodeRef<Volume>,
        attr: &Attr,
        asked: Instant,
    ) {
        let subject = Subject { volume: place.volume.id(), home: place.ino, ino: attr.ino };
        if !self.kernel_cache.is_named(subject.volume, subject.ino) {
            return;
        }
        // Track first, then check: either a concurrent invalidation finds the dentry, or the check finds the lease
        // gone.
        let is_kept = !self.kernel_cache.track(subject, CacheItem::Name(dir, name.clone()), self.ttl).is_zero();
        if is_kept && !place.volume.entry_cache_ttl(place.ino, attr, asked).is_zero() {
            return;
        }
        if let Some(kernel) = self.kernel.get().and_then(Weak::upgrade) {
            // The kernel blocks this until the rename completes, so the reply must not wait for it.
            tokio::task::spawn_blocking(move || warn(kernel.name(dir, &name), &name));
        }
    }

    /// Schedules the invalidation of an unleased file's pages after a read or write, because no recall will do it.
    pub(super) fn drop_pages_later(self: &Arc<Self>, node: NodeId) {
        if self.kernel_cache.unleased.lock().insert(node) {
            let fs = self.clone();
            tokio::spawn(async move {
                // Give the reader time to consume the pages.
                tokio::time::sleep(UNLEASED_PAGE_TTL).await;
                fs.drop_pages_between_refreshes(node, |fs, node| {
                    fs.kernel_cache.unleased.lock().remove(&node);
                    fs.inodes.take_pages_after(node, 0);
                })
                .await;
            });
        }
    }

    /// Invalidates the kernel's cache of the inodes that another client is about to change.
    pub(super) async fn invalidate(self: Arc<Self>, invalidation: Invalidation, kernel: Arc<dyn Invalidate>) {
        let wanted = Scope {
            dirs: invalidation.dirs.iter().copied().collect(),
            removed: invalidation.removed.clone(),
            changed: invalidation.changed.clone(),
            unnamed: invalidation.unnamed.clone(),
        };
        let (items, generation) = self.kernel_cache.begin_invalidation(invalidation.volume, &wanted);
        let open = self.handles.all_files().into_iter().filter(|open| {
            let of_volume = open.file.volume().is_live() && open.file.volume().id() == invalidation.volume;
            let is_in_dirs = || open.file.parent().is_some_and(|home| wanted.dirs.contains(&home));
            // Without a leader, its own check would end the reads later than the lease does.
            let outlasts_recall = || open.is_immutable && open.file.are_leases_renewed();
            of_volume && (wanted.changed.contains(&open.file.ino()) || is_in_dirs() && !outlasts_recall())
        });
        let mut open: BTreeSet<NodeId> = open.map(|open| open.node).collect();
        if items.is_empty() && open.is_empty() {
            return;
        }
        self.after_refreshes(open.iter().copied()).await;
        // An append may be waiting for the very mount that waits for this invalidation, so its locked page is left for
        // later.
        let locked: Vec<_> = open.iter().filter_map(|node| Some((*node, self.inodes.locked_page(*node)?))).collect();
        for (node, _) in &locked {
            open.remove(node);
            self.drop_pages_later(*node);
        }
        for node in &open {
            self.inodes.take_pages_after(*node, 0);
        }
        let kernel = Marking { fs: self.clone(), kernel };
        let done = tokio::task::spawn_blocking(move || {
            for (node, page) in locked {
                let drop_below = || if page == 0 { kernel.attributes(node) } else { kernel.range(node, 0, page) };
                warn(self.kernel_cache.pages.drop_all(node, drop_below), &node);
            }
            send_invalidations(&kernel, &self.kernel_cache.pages, &items, &open);
            self.kernel_cache.finish_invalidation(invalidation.volume, &wanted, generation);
            drop(invalidation);
        });
        let _ = done.await;
    }
}

fn warn(result: std::io::Result<()>, what: &dyn std::fmt::Debug) {
    if let Err(error) = result {
        tracing::debug!(?what, %error, "could not invalidate the kernel's cache");
    }
}

/// Sends the invalidations. Dentries come last: the kernel may block them on a request that is itself waiting for
/// another client.
fn send_invalidations(kernel: &dyn Invalidate, pages: &Pages, items: &[(Instant, CacheItem)], open: &BTreeSet<NodeId>) {
    let started = Instant::now();
    let mut done = BTreeSet::new();
    for (_, what) in items {
        // Deduplicate: where dentries get no TTL, every path lookup has recorded the attributes again.
        if let CacheItem::Attributes(node) = what
            && done.insert(*node)
        {
            warn(kernel.attributes(*node), what);
        }
    }
    for node in open {
        warn(pages.drop_all(*node, || kernel.inode(*node)), node);
    }
    let names = |since: Option<Instant>| {
        let some = items.iter().filter(move |(at, _)| since.is_none_or(|since| *at >= since));
        some.filter_map(|(_, what)| match what {
            CacheItem::Name(dir, name) => Some((*dir, name)),
            CacheItem::Attributes(_) => None,
        })
    };
    for (dir, name) in names(None) {
        match kernel.name(dir, name) {
            Err(error) if error.kind() == std::io::ErrorKind::Unsupported => {
                // An older kernel cannot expire dentries, so wait out their TTL.
                return std::thread::sleep(TRACKING_PERIOD);
            }
            result => warn(result, name),
        }
    }
    let Some(late) = started.checked_sub(APPLY_DELAY) else { return };
    if names(Some(late)).next().is_some() {
        std::thread::sleep(APPLY_DELAY);
        names(Some(late)).for_each(|(dir, name)| warn(kernel.name(dir, name), name));
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    const HOME: Subject = Subject { volume: VolumeId(1), home: Ino(5), ino: Ino(7) };
    const TTL: Duration = Duration::from_secs(1);

    fn name(text: &'static str) -> CacheItem {
        CacheItem::Name(NodeId(5), Bytes::from_static(text.as_bytes()))
    }

    /// Begins and completes an invalidation.
    fn invalidate_now(cache: &KernelCache, volume: VolumeId, wanted: &Scope) -> Vec<(Instant, CacheItem)> {
        let (found, generation) = cache.begin_invalidation(volume, wanted);
        cache.finish_invalidation(volume, wanted, generation);
        found
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_invalidations_of_an_entry_both_wait_for_it() {
        let cache = KernelCache::default();
        let now = Instant::now();
        let name_of = Scope { unnamed: vec![HOME.ino], ..Scope::default() };
        let all = [HOME.home].into();
        let all = Scope { dirs: all, ..Scope::default() };
        cache.track(HOME, name("old"), TTL);
        let (_, generation) = cache.begin_invalidation(HOME.volume, &name_of);
        assert_eq!(cache.begin_invalidation(HOME.volume, &all).0, [(now, name("old"))]);
        cache.track(HOME, name("new"), TTL);
        cache.finish_invalidation(HOME.volume, &name_of, generation);
        assert_eq!(cache.begin_invalidation(HOME.volume, &all).0, [(now, name("new"))]);
    }

    #[tokio::test(start_paused = true)]
    async fn invalidation_finds_recent_entries_and_clears_the_ttl_of_replies_in_flight() {
        let cache = KernelCache::default();
        assert_eq!(cache.track(HOME, name("old"), TTL), TTL);
        tokio::time::sleep(TRACKING_PERIOD * 2).await;
        assert_eq!(cache.track(HOME, name("new"), TTL), TTL);
        assert_eq!(cache.track(HOME, name("unsure"), Duration::ZERO), Duration::ZERO);
        assert_eq!(cache.track(Subject { home: Ino(6), ..HOME }, CacheItem::Attributes(NodeId(6)), TTL), TTL);
        let early = cache.begin();
        let dirs = Scope { dirs: [Ino(5)].into(), ..Scope::default() };
        assert!(invalidate_now(&cache, VolumeId(2), &dirs).is_empty());
        assert_eq!(invalidate_now(&cache, VolumeId(1), &dirs), [(Instant::now(), name("new"))]);
        assert!(invalidate_now(&cache, VolumeId(1), &dirs).is_empty(), "once");
        cache.send(early, |sure| assert!(!sure));
        cache.send(cache.begin(), |sure| assert!(sure));
        let long = cache.begin();
        tokio::time::sleep(TRACKING_PERIOD - TTL).await;
        cache.send(long, |sure| assert!(!sure, "the TTL would outlast the tracking"));
        assert_eq!(cache.recent.lock().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn dentries_of_a_removed_directory_are_not_invalidated() {
        let cache = KernelCache::default();
        let dirs = Scope { dirs: [Ino(5)].into(), removed: vec![Ino(5)], ..Scope::default() };
        let attributes = CacheItem::Attributes(NodeId(6));
        for what in [name("a"), attributes.clone(), name("b")] {
            cache.track(HOME, what, TTL);
        }
        assert_eq!(invalidate_now(&cache, VolumeId(1), &dirs), [(Instant::now(), attributes)]);
        assert!(cache.recent.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn inode_invalidation_affects_only_the_listed_inodes() {
        let cache = KernelCache::default();
        let attributes = CacheItem::Attributes(NodeId(7));
        let now = Instant::now();
        cache.track(HOME, name("file"), TTL);
        cache.track(HOME, attributes.clone(), TTL);
        cache.track(Subject { ino: Ino(8), ..HOME }, name("other"), TTL);
        let changed = Scope { changed: vec![HOME.home, HOME.ino], ..Scope::default() };
        assert_eq!(invalidate_now(&cache, HOME.volume, &changed), [(now, attributes)]);
        let unnamed = Scope { unnamed: vec![HOME.ino], ..changed };
        assert_eq!(invalidate_now(&cache, HOME.volume, &unnamed), [(now, name("file"))]);
        assert_eq!(cache.recent.lock().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn inodes_with_cached_dentries_are_tracked() {
        let cache = KernelCache::default();
        cache.track(HOME, CacheItem::Attributes(NodeId(7)), TTL);
        assert!(!cache.is_named(HOME.volume, HOME.ino));
        for before in [Duration::ZERO, TTL, TRACKING_PERIOD] {
            tokio::time::sleep(before).await;
            cache.track(HOME, name("file"), TTL);
            tokio::time::sleep(TRACKING_PERIOD).await;
            assert!(cache.is_named(HOME.volume, HOME.ino));
        }
        tokio::time::sleep(2 * TRACKING_PERIOD).await;
        assert!(!cache.is_named(HOME.volume, HOME.ino));
    }

    #[derive(Default)]
    struct Kernel(Mutex<Vec<String>>);

    impl Invalidate for Kernel {
        fn inode(&self, node: NodeId) -> io::Result<()> {
            self.0.lock().push(format!("pages {}", node.0));
            Ok(())
        }
        fn tail(&self, _: NodeId, _: u64) -> io::Result<()> {
            unreachable!("nothing is appended here")
        }
        fn attributes(&self, node: NodeId) -> io::Result<()> {
            self.0.lock().push(format!("attributes {}", node.0));
            Ok(())
        }
        fn name(&self, dir: NodeId, name: &[u8]) -> io::Result<()> {
            self.0.lock().push(format!("{} in {}", String::from_utf8_lossy(name), dir.0));
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn dentries_are_invalidated_last_and_recent_ones_twice() {
        let kernel = Kernel::default();
        let now = Instant::now();
        let before = now.checked_sub(Duration::from_millis(500)).expect("the uptime exceeds 500 ms");
        let attributes = (now, CacheItem::Attributes(NodeId(7)));
        let items = [(before, name("old")), (now, name("new")), attributes.clone(), attributes];
        send_invalidations(&kernel, &Pages::default(), &items, &BTreeSet::from([NodeId(8)]));
        assert_eq!(*kernel.0.lock(), ["attributes 7", "pages 8", "old in 5", "new in 5", "new in 5"]);
    }
}
