//! Times of access ([the rule](weft_core::namespace::atime)). No read waits for one: the mount shows it at once, and tells the
//! servers some seconds later, many in one request.
//!
//! Leases do not cover these times, so the client goes on answering with the former one. What was noted is therefore laid over
//! its answers also after it was sent, for as long as there is room.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;
use weft_client::{Access, Attr, Cred, Ino, Refusal, Timestamp, ViewId, Volume};
use weft_core::limits::MAX_ACCESSES;

/// For so long reads are gathered.
const GATHERED: Duration = Duration::from_secs(5);
/// So many of one reader are sent without waiting for more.
const ENOUGH: usize = 16 << 10;
/// For so long the end of a mount waits for them to be sent.
const AT_END: Duration = Duration::from_secs(3);
/// So many reads are shown at the least, and twice as many at the most. No more wait to be sent: further ones are not noted.
const MOST: usize = 64 << 10;

/// See the module.
#[derive(Default)]
pub(super) struct Atimes {
    inner: Mutex<Inner>,
    /// Rung when a request is over, enough have been gathered, or the mount ends.
    changed: Notify,
}

#[derive(Default)]
struct Inner {
    shown: Shown,
    /// Each has a task that sends them, so that a volume that does not answer holds up no other.
    unsent: BTreeMap<Reader, Unsent>,
    ending: bool,
}

/// In which volume, and with what rights: user, group, further groups.
type Reader = (ViewId, u32, u32, Vec<u32>);

/// The last reads that were noted.
#[derive(Default)]
struct Shown {
    newer: HashMap<(ViewId, Ino), Access>,
    older: HashMap<(ViewId, Ino), Access>,
}

#[derive(Default)]
struct Unsent {
    waiting: BTreeMap<Ino, Access>,
    /// In the request that is under way.
    on_way: Vec<Access>,
}

impl Atimes {
    /// Somebody reads what the client has these attributes of. Says whether that moves its time.
    pub(super) fn note(self: &Arc<Self>, volume: &Volume, cred: &Cred, attr: &Attr) -> bool {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let read = Access { ino: attr.ino, was: attr.atime, time: Timestamp::default().after(since_1970) };
        if !read.moves(attr) {
            return false;
        }
        let (view, mut inner) = (volume.view(), self.inner.lock());
        let atime = inner.shown.time(view, attr);
        if !(Access { was: atime, ..read }).moves(&Attr { atime, ..attr.clone() })
            || inner.unsent.values().map(|unsent| unsent.waiting.len()).sum::<usize>() >= MOST
        {
            return false;
        }
        inner.shown.insert(view, read);
        let unsent = inner.unsent.entry((view, cred.uid, cred.gid, cred.gids.clone())).or_insert_with_key(|reader| {
            tokio::spawn(self.clone().send(reader.clone(), volume.clone(), cred.clone()));
            Unsent::default()
        });
        unsent.waiting.insert(attr.ino, read);
        if unsent.waiting.len() == ENOUGH {
            self.changed.notify_waiters();
        }
        true
    }

    /// What the client answered, with the time of the last read on this mount.
    pub(super) fn show(&self, view: ViewId, attr: Attr) -> Attr {
        Attr { atime: self.inner.lock().shown.time(view, &attr), ..attr }
    }

    /// The time of an inode is about to be set: no read from before moves it, not even where it is set to what it was.
    pub(super) async fn forget(&self, view: ViewId, ino: Ino) {
        self.until(|inner| {
            inner.shown.remove(view, ino);
            let mut on_way = false;
            for (_, unsent) in inner.unsent.iter_mut().filter(|(reader, _)| reader.0 == view) {
                unsent.waiting.remove(&ino);
                on_way |= unsent.on_way.iter().any(|read| read.ino == ino);
            }
            !on_way
        })
        .await;
    }

    /// Has what waits sent, at the end of the mount. A site that does not answer is not waited for because of that.
    pub(super) async fn finish(&self) {
        self.inner.lock().ending = true;
        self.changed.notify_waiters();
        if timeout(AT_END, self.until(|inner| inner.unsent.is_empty())).await.is_err() {
            tracing::debug!("times of access were not sent");
        }
    }

    /// Sends what a reader has read, until there is no more.
    async fn send(self: Arc<Self>, reader: Reader, volume: Volume, cred: Cred) {
        loop {
            let is_urgent = |inner: &mut Inner| inner.ending || inner.of(&reader).waiting.len() >= ENOUGH;
            // Urgent or not, they go now.
            let _ = timeout(GATHERED, self.until(is_urgent)).await;
            // As many as wait now: whoever goes on reading does not keep this going with a request for each file.
            let waiting = self.inner.lock().of(&reader).waiting.len();
            for _ in 0..waiting.div_ceil(MAX_ACCESSES) {
                let reads = self.inner.lock().of(&reader).take();
                let sent = volume.accessed(&cred, reads).await;
                self.inner.lock().over(&reader, sent);
                self.changed.notify_waiters();
            }
            let mut inner = self.inner.lock();
            if inner.of(&reader).waiting.is_empty() {
                inner.unsent.remove(&reader);
                self.changed.notify_waiters();
                return;
            }
        }
    }

    async fn until(&self, mut is_so: impl FnMut(&mut Inner) -> bool) {
        loop {
            let changed = self.changed.notified();
            if is_so(&mut self.inner.lock()) {
                return;
            }
            changed.await;
        }
    }
}

impl Inner {
    fn of(&mut self, reader: &Reader) -> &mut Unsent {
        self.unsent.get_mut(reader).expect("only its task removes it")
    }

    /// A request is over. What did not arrive is not shown any more, so that the next read counts; but a mirror would refuse that too.
    fn over(&mut self, reader: &Reader, sent: weft_client::Result<()>) {
        let reads = std::mem::take(&mut self.of(reader).on_way);
        if let Some(error) = sent.err().filter(|error| error.refusal() != Some(&Refusal::Mirrored)) {
            tracing::debug!(%error, "send times of access");
            for read in reads {
                self.shown.remove(reader.0, read.ino);
            }
        }
    }
}

impl Unsent {
    /// As many as one request holds: they are on their way from now on.
    fn take(&mut self) -> Vec<Access> {
        let first = std::iter::from_fn(|| self.waiting.pop_first()).take(MAX_ACCESSES);
        self.on_way = first.map(|(_, read)| read).collect();
        self.on_way.clone()
    }
}

impl Shown {
    /// When an inode was last read, of which the client has these attributes.
    fn time(&self, view: ViewId, attr: &Attr) -> Timestamp {
        let noted = self.newer.get(&(view, attr.ino)).or_else(|| self.older.get(&(view, attr.ino)));
        noted.filter(|read| read.moves(attr)).map_or(attr.atime, |read| read.time)
    }

    fn insert(&mut self, view: ViewId, read: Access) {
        if self.newer.len() >= MOST {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert((view, read.ino), read);
    }

    fn remove(&mut self, view: ViewId, ino: Ino) {
        self.newer.remove(&(view, ino));
        self.older.remove(&(view, ino));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_reads_are_kept_and_no_more() {
        let (mut shown, view, all) = (Shown::default(), ViewId(1), 3 * MOST as u64 + 1);
        for ino in (0..all).map(Ino) {
            shown.insert(view, Access { ino, was: Timestamp::default(), time: Timestamp::default() });
        }
        let mut kept: Vec<u64> = shown.older.values().chain(shown.newer.values()).map(|read| read.ino.0).collect();
        kept.sort_unstable();
        assert_eq!(kept, (2 * MOST as u64..all).collect::<Vec<_>>());
    }
}
