//! What the kernel was told and may still believe, so that it can be made to forget it before others change it.
//!
//! Where the client has a lease, the kernel may answer by itself for a while; where it has none, it asks each time. Before the
//! client gives a lease up it says so, and what was told under it is taken back: attributes, pages of open files, and names. All
//! that is done in threads of its own, since the kernel may keep them waiting until a request is answered that holds a lock.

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

/// Things remembered. What comes on top is not to be believed for any time.
const MOST: usize = 256 << 10;
/// How long they are remembered: they are believed for a second from when the kernel has them.
const REMEMBERED: Duration = Duration::from_millis(1500);
/// An answer that took longer is not to be believed: some of what it tells may be that old already.
const PROMPT: Duration = Duration::from_millis(400);
/// How long the kernel may take to do with an answer what it says. A name that was told since is taken back once more.
const TAKEN_IN: Duration = Duration::from_millis(10);
/// For so long the kernel keeps pages of a file without a lease.
const UNLEASED: Duration = Duration::from_millis(10);

/// See the module.
#[derive(Default)]
pub(super) struct Told {
    /// Shared by those who send an answer: it is sent before something is to be forgotten, or knows of that.
    sending: RwLock<()>,
    /// How often something was to be forgotten.
    forgets: AtomicU64,
    recent: Mutex<VecDeque<Belief>>,
    named: Mutex<Named>,
    /// Files without a lease of which the kernel has pages that are to go.
    unleased: Mutex<BTreeSet<NodeId>>,
    pub(super) pages: Pages,
}

struct Belief {
    at: Instant,
    /// How often something was to be forgotten before.
    forgets: u64,
    of: Of,
    what: What,
}

/// Which inode something is believed of.
#[derive(Clone, Copy)]
struct Of {
    volume: VolumeId,
    /// The directory with which that is leased.
    home: Ino,
    ino: Ino,
}

/// What is to be forgotten in a volume: the lists of a [`Forget`].
#[derive(Default)]
struct Wanted {
    dirs: BTreeSet<Ino>,
    removed: Vec<Ino>,
    changed: Vec<Ino>,
    unnamed: Vec<Ino>,
}

/// Inodes of which the kernel may believe a name: those since a moment, and those of the time before that.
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

/// Something that the kernel believes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum What {
    /// What a name in a directory stands for.
    Name(NodeId, Bytes),
    /// What `stat` shows of an inode.
    Attributes(NodeId),
}

/// An answer that may be believed for a while.
pub(super) trait Believed {
    /// It is not to be believed for any time.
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

/// When an answer was begun.
#[derive(Clone, Copy)]
pub(super) struct Begun {
    forgets: u64,
    at: Instant,
}

impl Told {
    /// To be taken before an answer is made.
    pub(super) fn begin(&self) -> Begun {
        Begun { forgets: self.forgets.load(Ordering::Acquire), at: Instant::now() }
    }

    /// Sends an answer that was begun then, after saying whether it may be believed.
    pub(super) fn send(&self, begun: Begun, send: impl FnOnce(bool)) {
        let _sending = self.sending.read();
        send(self.forgets.load(Ordering::Acquire) == begun.forgets && begun.at.elapsed() <= PROMPT);
    }

    /// The kernel is to be told something. Returns for how long it may believe it.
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

    /// Whether the kernel may believe any name of an inode.
    fn is_named(&self, volume: VolumeId, ino: Ino) -> bool {
        self.named.lock().at(Instant::now()).iter().any(|named| named.contains(&(volume, ino)))
    }

    /// What of it was told lately, with the moments, and the number by which to say that it is [`Told::forgotten`]. Until then
    /// it is found again: whoever wants the same back meanwhile must not find nothing to wait for. What is on its way will not be
    /// believed. Of directories that were removed the kernel has no names any more.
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

    /// The kernel has forgotten that.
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
    /// For how long the kernel may believe what was asked for at `asked`: what a name in a directory stands for.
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

    /// The same of attributes.
    pub(super) fn attr_ttl(&self, node: NodeId, volume: &Volume, attr: &Attr, asked: Instant) -> Duration {
        let home = if attr.kind == Kind::Directory { attr.ino } else { attr.parent };
        let ttl = volume.sure_of(attr, asked).min(self.ttl);
        self.told.believe(Of { volume: volume.id(), home, ino: attr.ino }, What::Attributes(node), ttl)
    }

    /// A rename that began at `asked` gave an inode this name. The kernel will believe it for as long as it would have the former.
    pub(super) fn moved_to(&self, (dir, name): (NodeId, Bytes), place: &Place<Volume>, attr: &Attr, asked: Instant) {
        let of = Of { volume: place.volume.id(), home: place.ino, ino: attr.ino };
        if !self.told.is_named(of.volume, of.ino) {
            return;
        }
        // In this order: either it is taken back with the rest, or it is found not to be sure any more.
        let is_kept = !self.told.believe(of, What::Name(dir, name.clone()), self.ttl).is_zero();
        if is_kept && !place.volume.sure_of_name(place.ino, attr, asked).is_zero() {
            return;
        }
        if let Some(kernel) = self.kernel.get().and_then(Weak::upgrade) {
            // The kernel lets it wait until the rename is through, so the answer can't wait for it.
            tokio::task::spawn_blocking(move || warn(kernel.name(dir, &name), &name));
        }
    }

    /// Bytes of a file that is not leased are going to the kernel, or came from there: nobody will say when others change them.
    pub(super) fn drop_pages_later(self: &Arc<Self>, node: NodeId) {
        if self.told.unleased.lock().insert(node) {
            let fs = self.clone();
            tokio::spawn(async move {
                // Not at once: whoever reads has to get them first.
                tokio::time::sleep(UNLEASED).await;
                fs.drop_pages_between_refreshes(node, |fs, node| {
                    fs.told.unleased.lock().remove(&node);
                    fs.inodes.take_pages_after(node, 0);
                })
                .await;
            });
        }
    }

    /// Has the kernel forget what others want to change.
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
        // An append may be waiting for the very mount that waits for this, so the page that it has locked is left for later.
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
        tracing::debug!(?what, %error, "have the kernel forget what it was told");
    }
}

/// Names come last: for them the kernel may wait for a request that waits for others in turn.
fn take_back(kernel: &dyn Invalidate, pages: &Pages, told: &[(Instant, What)], open: &BTreeSet<NodeId>) {
    let started = Instant::now();
    let mut done = BTreeSet::new();
    for (_, what) in told {
        // Where names are not believed, attributes were told with each step of each path.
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
                // An older kernel: it believes them for no longer than this.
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

    /// All at once.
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
        told.send(long, |sure| assert!(!sure, "it would be believed for longer than it is remembered"));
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
        let before = now.checked_sub(Duration::from_millis(500)).expect("the machine runs for longer");
        let attributes = (now, What::Attributes(NodeId(7)));
        let told = [(before, name("old")), (now, name("new")), attributes.clone(), attributes];
        take_back(&kernel, &Pages::default(), &told, &BTreeSet::from([NodeId(8)]));
        assert_eq!(*kernel.0.lock(), ["attributes 7", "pages 8", "old in 5", "new in 5", "new in 5"]);
    }
}
