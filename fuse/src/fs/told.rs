//! Kernel cache invalidation: tracks what the kernel may have cached, and invalidates it before another client changes
//! it.
//!
//! Replies get a TTL only under a lease; otherwise the kernel asks every time. Before the client releases a lease it
//! sends a [`Forget`], and the mount invalidates the attributes, the pages of open files and the dentries cached under
//! it. Invalidations run on their own threads, because the kernel may block them until a request that holds a lock is
//! answered.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use weft_client::{Attr, Forget, Ino, Kind, Volume, VolumeId};

use super::State;
use super::pages::Pages;
use crate::inodes::Place;
use crate::request::{Attributes, Created, Entry, Invalidate, NodeId, Opened, Ttl};

/// Limit on tracked cache entries. Further replies get a TTL of zero.
const MOST: usize = 256 << 10;
/// How long an entry is tracked. Its TTL is at most a second, counted from when the kernel receives the reply.
const REMEMBERED: Duration = Duration::from_millis(1500);
/// A reply that took longer gets no TTL: its entries may have been tracked for that long already.
const PROMPT: Duration = Duration::from_millis(400);
/// How long the kernel may take to apply a reply. A dentry sent within this time is invalidated a second time.
const TAKEN_IN: Duration = Duration::from_millis(10);
/// How long the kernel keeps the pages of a file that is not under a lease.
const UNLEASED: Duration = Duration::from_millis(10);

/// The entries that the kernel may have cached.
#[derive(Default)]
pub(super) struct Told {
    /// Held shared while a reply is sent, so that each reply either precedes an invalidation or observes it.
    sending: RwLock<()>,
    /// The invalidation generation: the number of invalidations begun so far.
    forgets: AtomicU64,
    recent: Mutex<VecDeque<Belief>>,
    named: Mutex<Named>,
    /// Unleased files whose pages are scheduled for invalidation.
    unleased: Mutex<BTreeSet<NodeId>>,
    pub(super) pages: Pages,
}

struct Belief {
    at: Instant,
    /// The invalidation generation when the entry was recorded.
    forgets: u64,
    of: Of,
    what: What,
}

/// The inode that a cache entry describes.
#[derive(Clone, Copy)]
struct Of {
    volume: VolumeId,
    /// The directory whose lease covers the entry.
    home: Ino,
    ino: Ino,
}

/// The scope of an invalidation in a volume: the lists of a [`Forget`].
#[derive(Default)]
struct Wanted {
    dirs: BTreeSet<Ino>,
    removed: Vec<Ino>,
    changed: Vec<Ino>,
    unnamed: Vec<Ino>,
}

/// The inodes for which the kernel may have a valid dentry, in two generations: since `since`, and the period before.
#[derive(Default)]
struct Named {
    since: Option<Instant>,
    lately: [HashSet<(VolumeId, Ino)>; 2],
}

impl Named {
    fn at(&mut self, now: Instant) -> &mut [HashSet<(VolumeId, Ino)>; 2] {
        let age = now.saturating_duration_since(*self.since.get_or_insert(now));
        if age > REMEMBERED {
            let last = std::mem::take(&mut self.lately[0]);
            self.lately[1] = if age > 2 * REMEMBERED { HashSet::new() } else { last };
            self.since = Some(now);
        }
        &mut self.lately
    }
}

/// An item in the kernel's cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum What {
    /// A dentry: a directory and a name.
    Name(NodeId, Bytes),
    /// The attributes of an inode.
    Attributes(NodeId),
}

/// A reply that the kernel may cache.
pub(super) trait Believed {
    /// Prevents the kernel from caching the reply.
    fn doubt(&mut self);
}

impl Believed for Entry {
    fn doubt(&mut self) {
        self.ttl = Ttl::default();
    }
}

impl Believed for Attributes {
    fn doubt(&mut self) {
        self.ttl = Duration::ZERO;
    }
}

impl Believed for Created {
    fn doubt(&mut self) {
        self.entry.doubt();
        self.opened.doubt();
    }
}

impl Believed for Opened {
    fn doubt(&mut self) {
        self.keep_cache = false;
    }
}

/// The invalidation generation and the time at which a request began.
#[derive(Clone, Copy)]
pub(super) struct Begun {
    forgets: u64,
    at: Instant,
}

impl Told {
    /// Must be called before a reply is computed.
    pub(super) fn begin(&self) -> Begun {
        Begun { forgets: self.forgets.load(Ordering::Acquire), at: Instant::now() }
    }

    /// Calls `send` with whether the reply may be cached: it was prompt, and no invalidation has begun since `begun`.
    pub(super) fn send(&self, begun: Begun, send: impl FnOnce(bool)) {
        let _sending = self.sending.read();
        send(self.forgets.load(Ordering::Acquire) == begun.forgets && begun.at.elapsed() <= PROMPT);
    }

    /// Records an item that is about to be sent to the kernel, and returns the TTL to give it.
    fn believe(&self, of: Of, what: What, ttl: Duration) -> Duration {
        if ttl.is_zero() {
            return ttl;
        }
        let (mut recent, now) = (self.recent.lock(), Instant::now());
        while recent.front().is_some_and(|oldest| now.saturating_duration_since(oldest.at) > REMEMBERED) {
            recent.pop_front();
        }
        if recent.len() >= MOST {
            return Duration::ZERO;
        }
        if matches!(what, What::Name(..)) {
            self.named.lock().at(now)[0].insert((of.volume, of.ino));
        }
        recent.push_back(Belief { at: now, forgets: self.forgets.load(Ordering::Acquire), of, what });
        ttl
    }

    /// Whether the kernel may have a valid dentry for an inode.
    fn is_named(&self, volume: VolumeId, ino: Ino) -> bool {
        self.named.lock().at(Instant::now()).iter().any(|named| named.contains(&(volume, ino)))
    }

    /// Begins an invalidation. Returns the matching items with their times, and the generation to pass to
    /// [`Told::forgotten`].
    ///
    /// The items stay tracked until then, so that a concurrent invalidation of them waits too. Replies in flight lose
    /// their TTL. Dentries in removed directories are skipped, because the kernel has dropped them.
    fn forget(&self, volume: VolumeId, wanted: &Wanted) -> (Vec<(Instant, What)>, u64) {
        let sending = self.sending.write();
        let forgets = self.forgets.fetch_add(1, Ordering::AcqRel);
        drop(sending);
        let is_gone =
            |belief: &Belief| matches!(belief.what, What::Name(..)) && wanted.removed.contains(&belief.of.home);
        let recent = self.recent.lock();
        let found = recent.iter().filter(|belief| belief.is_wanted(volume, wanted) && !is_gone(belief));
        (found.map(|belief| (belief.at, belief.what.clone())).collect(), forgets)
    }

    /// Completes an invalidation, and stops tracking its items.
    fn forgotten(&self, volume: VolumeId, wanted: &Wanted, forgets: u64) {
        self.recent.lock().retain(|belief| belief.forgets > forgets || !belief.is_wanted(volume, wanted));
    }
}

impl Belief {
    fn is_wanted(&self, volume: VolumeId, wanted: &Wanted) -> bool {
        let inodes = if matches!(self.what, What::Name(..)) { &wanted.unnamed } else { &wanted.changed };
        self.of.volume == volume && (wanted.dirs.contains(&self.of.home) || inodes.contains(&self.of.ino))
    }
}

impl State {
    /// The TTL for a dentry that was fetched at `asked`. Tracks the dentry for invalidation.
    pub(super) fn name_ttl(
        &self,
        (dir, name): (NodeId, &Bytes),
        place: &Place<Volume>,
        attr: &Attr,
        asked: Instant,
    ) -> Duration {
        let ttl = place.volume.sure_of_name(place.ino, attr, asked).min(self.ttl);
        let of = Of { volume: place.volume.id(), home: place.ino, ino: attr.ino };
        self.told.believe(of, What::Name(dir, name.clone()), ttl)
    }

    /// The same for attributes.
    pub(super) fn attr_ttl(&self, node: NodeId, volume: &Volume, attr: &Attr, asked: Instant) -> Duration {
        let home = if attr.kind == Kind::Directory { attr.ino } else { attr.parent };
        let ttl = volume.sure_of(attr, asked).min(self.ttl);
        self.told.believe(Of { volume: volume.id(), home, ino: attr.ino }, What::Attributes(node), ttl)
    }

    /// Tracks or invalidates the new name from a rename that began at `asked`. The kernel carries the old dentry's TTL
    /// over to it.
    pub(super) fn moved_to(&self, (dir, name): (NodeId, Bytes), place: &Place<Volume>, attr: &Attr, asked: Instant) {
        let of = Of { volume: place.volume.id(), home: place.ino, ino: attr.ino };
        if !self.told.is_named(of.volume, of.ino) {
            return;
        }
        // Track first, then check: either a concurrent invalidation finds the dentry, or the check finds the lease
        // gone.
        let is_kept = !self.told.believe(of, What::Name(dir, name.clone()), self.ttl).is_zero();
        if is_kept && !place.volume.sure_of_name(place.ino, attr, asked).is_zero() {
            return;
        }
        if let Some(kernel) = self.kernel.get().and_then(Weak::upgrade) {
            // The kernel blocks this until the rename completes, so the reply must not wait for it.
            tokio::task::spawn_blocking(move || warn(kernel.name(dir, &name), &name));
        }
    }

    /// Schedules the invalidation of an unleased file's pages after a read or write, because no recall will do it.
    pub(super) fn drop_pages_later(self: &Arc<Self>, node: NodeId) {
        if self.told.unleased.lock().insert(node) {
            let fs = self.clone();
            tokio::spawn(async move {
                // Give the reader time to consume the pages.
                tokio::time::sleep(UNLEASED).await;
                fs.drop_pages_between_refreshes(node, |fs, node| {
                    fs.told.unleased.lock().remove(&node);
                    fs.inodes.take_pages_after(node, 0);
                })
                .await;
            });
        }
    }

    /// Invalidates the kernel's cache of the inodes that another client is about to change.
    pub(super) async fn forget(self: Arc<Self>, forget: Forget, kernel: Arc<dyn Invalidate>) {
        let wanted = Wanted {
            dirs: forget.dirs.iter().copied().collect(),
            removed: forget.removed.clone(),
            changed: forget.changed.clone(),
            unnamed: forget.unnamed.clone(),
        };
        let (told, forgets) = self.told.forget(forget.volume, &wanted);
        let open = self.handles.all_files().into_iter().filter(|open| {
            let of_volume = open.file.volume().is_live() && open.file.volume().id() == forget.volume;
            let is_in_dirs = || open.file.home().is_some_and(|home| wanted.dirs.contains(&home));
            of_volume && (wanted.changed.contains(&open.file.ino()) || is_in_dirs())
        });
        let mut open: BTreeSet<NodeId> = open.map(|open| open.node).collect();
        if told.is_empty() && open.is_empty() {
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
        let done = tokio::task::spawn_blocking(move || {
            for (node, page) in locked {
                let drop_below = || if page == 0 { kernel.attributes(node) } else { kernel.range(node, 0, page) };
                warn(self.told.pages.drop_all(node, drop_below), &node);
            }
            take_back(&*kernel, &self.told.pages, &told, &open);
            self.told.forgotten(forget.volume, &wanted, forgets);
            drop(forget);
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
fn take_back(kernel: &dyn Invalidate, pages: &Pages, told: &[(Instant, What)], open: &BTreeSet<NodeId>) {
    let started = Instant::now();
    let mut done = BTreeSet::new();
    for (_, what) in told {
        // Deduplicate: where dentries get no TTL, every path lookup has recorded the attributes again.
        if let What::Attributes(node) = what
            && done.insert(*node)
        {
            warn(kernel.attributes(*node), what);
        }
    }
    for node in open {
        warn(pages.drop_all(*node, || kernel.inode(*node)), node);
    }
    let names = |since: Option<Instant>| {
        let some = told.iter().filter(move |(at, _)| since.is_none_or(|since| *at >= since));
        some.filter_map(|(_, what)| match what {
            What::Name(dir, name) => Some((*dir, name)),
            What::Attributes(_) => None,
        })
    };
    for (dir, name) in names(None) {
        match kernel.name(dir, name) {
            Err(error) if error.kind() == std::io::ErrorKind::Unsupported => {
                // An older kernel cannot expire dentries, so wait out their TTL.
                return std::thread::sleep(REMEMBERED);
            }
            result => warn(result, name),
        }
    }
    let Some(late) = started.checked_sub(TAKEN_IN) else { return };
    if names(Some(late)).next().is_some() {
        std::thread::sleep(TAKEN_IN);
        names(Some(late)).for_each(|(dir, name)| warn(kernel.name(dir, name), name));
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    const HOME: Of = Of { volume: VolumeId(1), home: Ino(5), ino: Ino(7) };
    const TTL: Duration = Duration::from_secs(1);

    fn name(text: &'static str) -> What {
        What::Name(NodeId(5), Bytes::from_static(text.as_bytes()))
    }

    /// Begins and completes an invalidation.
    fn forget(told: &Told, volume: VolumeId, wanted: &Wanted) -> Vec<(Instant, What)> {
        let (found, forgets) = told.forget(volume, wanted);
        told.forgotten(volume, wanted, forgets);
        found
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_being_taken_back_is_waited_for_by_whoever_wants_it_too() {
        let (told, now) = (Told::default(), Instant::now());
        let (name_of, all) = (Wanted { unnamed: vec![HOME.ino], ..Wanted::default() }, [HOME.home].into());
        let all = Wanted { dirs: all, ..Wanted::default() };
        told.believe(HOME, name("old"), TTL);
        let (_, forgets) = told.forget(HOME.volume, &name_of);
        assert_eq!(told.forget(HOME.volume, &all).0, [(now, name("old"))]);
        told.believe(HOME, name("new"), TTL);
        told.forgotten(HOME.volume, &name_of, forgets);
        assert_eq!(told.forget(HOME.volume, &all).0, [(now, name("new"))]);
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_told_of_a_directory_lately_is_known_and_what_is_on_its_way_is_not_believed() {
        let told = Told::default();
        assert_eq!(told.believe(HOME, name("old"), TTL), TTL);
        tokio::time::sleep(REMEMBERED * 2).await;
        assert_eq!(told.believe(HOME, name("new"), TTL), TTL);
        assert_eq!(told.believe(HOME, name("unsure"), Duration::ZERO), Duration::ZERO);
        assert_eq!(told.believe(Of { home: Ino(6), ..HOME }, What::Attributes(NodeId(6)), TTL), TTL);
        let (early, dirs) = (told.begin(), Wanted { dirs: [Ino(5)].into(), ..Wanted::default() });
        assert!(forget(&told, VolumeId(2), &dirs).is_empty());
        assert_eq!(forget(&told, VolumeId(1), &dirs), [(Instant::now(), name("new"))]);
        assert!(forget(&told, VolumeId(1), &dirs).is_empty(), "once");
        told.send(early, |sure| assert!(!sure));
        told.send(told.begin(), |sure| assert!(sure));
        let long = told.begin();
        tokio::time::sleep(REMEMBERED - TTL).await;
        told.send(long, |sure| assert!(!sure, "the TTL would outlast the tracking"));
        assert_eq!(told.recent.lock().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn of_a_removed_directory_no_names_are_taken_back() {
        let (told, dirs) =
            (Told::default(), Wanted { dirs: [Ino(5)].into(), removed: vec![Ino(5)], ..Wanted::default() });
        let attributes = What::Attributes(NodeId(6));
        for what in [name("a"), attributes.clone(), name("b")] {
            told.believe(HOME, what, TTL);
        }
        assert_eq!(forget(&told, VolumeId(1), &dirs), [(Instant::now(), attributes)]);
        assert!(told.recent.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn for_a_notice_nothing_is_taken_back_but_what_it_is_about() {
        let (told, attributes, now) = (Told::default(), What::Attributes(NodeId(7)), Instant::now());
        told.believe(HOME, name("file"), TTL);
        told.believe(HOME, attributes.clone(), TTL);
        told.believe(Of { ino: Ino(8), ..HOME }, name("other"), TTL);
        let changed = Wanted { changed: vec![HOME.home, HOME.ino], ..Wanted::default() };
        assert_eq!(forget(&told, HOME.volume, &changed), [(now, attributes)]);
        let unnamed = Wanted { unnamed: vec![HOME.ino], ..changed };
        assert_eq!(forget(&told, HOME.volume, &unnamed), [(now, name("file"))]);
        assert_eq!(told.recent.lock().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn it_is_known_of_which_inodes_a_name_may_be_believed() {
        let told = Told::default();
        told.believe(HOME, What::Attributes(NodeId(7)), TTL);
        assert!(!told.is_named(HOME.volume, HOME.ino));
        for before in [Duration::ZERO, TTL, REMEMBERED] {
            tokio::time::sleep(before).await;
            told.believe(HOME, name("file"), TTL);
            tokio::time::sleep(REMEMBERED).await;
            assert!(told.is_named(HOME.volume, HOME.ino));
        }
        tokio::time::sleep(2 * REMEMBERED).await;
        assert!(!told.is_named(HOME.volume, HOME.ino));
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

    #[test]
    fn names_are_taken_back_last_and_late_ones_twice() {
        let (kernel, now) = (Kernel::default(), Instant::now());
        let before = now.checked_sub(Duration::from_millis(500)).expect("the uptime exceeds 500 ms");
        let attributes = (now, What::Attributes(NodeId(7)));
        let told = [(before, name("old")), (now, name("new")), attributes.clone(), attributes];
        take_back(&kernel, &Pages::default(), &told, &BTreeSet::from([NodeId(8)]));
        assert_eq!(*kernel.0.lock(), ["attributes 7", "pages 8", "old in 5", "new in 5", "new in 5"]);
    }
}
