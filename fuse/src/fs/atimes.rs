//! Asynchronous atime updates ([the rule](weft_core::namespace::atime)). A read never waits for one: the mount shows
//! the new atime at once, and sends updates in batches a few seconds later.
//!
//! Leases do not cover atime, so the client's cache keeps returning the old value. Recorded reads are therefore
//! overlaid on its results even after they were sent, until they are evicted.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;
use weft_client::{Access, Attr, Cred, Ino, Refusal, Timestamp, ViewId, Volume};
use weft_core::limits::MAX_ACCESSES;

/// How long updates are coalesced.
const COALESCE_DELAY: Duration = Duration::from_secs(5);
/// This many updates from one reader are sent without further delay.
const FLUSH_THRESHOLD: usize = 16 << 10;
/// How long an unmount waits for pending updates.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(3);
/// The overlay holds between this many reads and twice as many. It is also the limit on unsent updates; further reads
/// are not recorded.
const MAX_TRACKED: usize = 64 << 10;

/// A mount's pending atime updates, and their overlay.
#[derive(Default)]
pub(super) struct Atimes {
    inner: Mutex<Inner>,
    /// Notified when a request completes, a batch is full, or the mount ends.
    changed: Notify,
}

#[derive(Default)]
struct Inner {
    overlay: Overlay,
    /// Each reader has its own sending task, so that an unresponsive volume does not delay the others.
    unsent: BTreeMap<Reader, Unsent>,
    ending: bool,
}

/// A volume and credentials: uid, gid and supplementary groups.
type Reader = (ViewId, u32, u32, Vec<u32>);

/// The most recently recorded reads, in two generations.
#[derive(Default)]
struct Overlay {
    newer: HashMap<(ViewId, Ino), Access>,
    older: HashMap<(ViewId, Ino), Access>,
}

#[derive(Default)]
struct Unsent {
    waiting: BTreeMap<Ino, Access>,
    /// The updates in the request in flight.
    in_flight: Vec<Access>,
}

impl Atimes {
    /// Records a read of the inode with these attributes. Returns whether its atime changes.
    pub(super) fn note(self: &Arc<Self>, volume: &Volume, cred: &Cred, attr: &Attr) -> bool {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let read = Access { ino: attr.ino, was: attr.atime, time: Timestamp::default().after(since_1970) };
        if !read.moves(attr) {
            return false;
        }
        let view = volume.view();
        let mut inner = self.inner.lock();
        let atime = inner.overlay.time(view, attr);
        if !(Access { was: atime, ..read }).moves(&Attr { atime, ..attr.clone() })
            || inner.unsent.values().map(|unsent| unsent.waiting.len()).sum::<usize>() >= MAX_TRACKED
        {
            return false;
        }
        inner.overlay.insert(view, read);
        let unsent = inner.unsent.entry((view, cred.uid, cred.gid, cred.gids.clone())).or_insert_with_key(|reader| {
            tokio::spawn(self.clone().send(reader.clone(), volume.clone(), cred.clone()));
            Unsent::default()
        });
        unsent.waiting.insert(attr.ino, read);
        if unsent.waiting.len() == FLUSH_THRESHOLD {
            self.changed.notify_waiters();
        }
        true
    }

    /// Overlays the time of the last read on this mount on the client's attributes.
    pub(super) fn show(&self, view: ViewId, attr: Attr) -> Attr {
        Attr { atime: self.inner.lock().overlay.time(view, &attr), ..attr }
    }

    /// Cancels an inode's updates before its atime is set explicitly. No earlier read may override that, even if the
    /// atime is set to its old value.
    pub(super) async fn forget(&self, view: ViewId, ino: Ino) {
        self.until(|inner| {
            inner.overlay.remove(view, ino);
            let mut in_flight = false;
            for (_, unsent) in inner.unsent.iter_mut().filter(|(reader, _)| reader.0 == view) {
                unsent.waiting.remove(&ino);
                in_flight |= unsent.in_flight.iter().any(|read| read.ino == ino);
            }
            !in_flight
        })
        .await;
    }

    /// Flushes pending updates at unmount. The wait is bounded, in case the cluster is unreachable.
    pub(super) async fn finish(&self) {
        self.inner.lock().ending = true;
        self.changed.notify_waiters();
        if timeout(UNMOUNT_TIMEOUT, self.until(|inner| inner.unsent.is_empty())).await.is_err() {
            tracing::debug!("timed out sending atime updates");
        }
    }

    /// Sends a reader's updates until none is left.
    async fn send(self: Arc<Self>, reader: Reader, volume: Volume, cred: Cred) {
        loop {
            let is_urgent = |inner: &mut Inner| inner.ending || inner.of(&reader).waiting.len() >= FLUSH_THRESHOLD;
            // Send on timeout as well.
            let _ = timeout(COALESCE_DELAY, self.until(is_urgent)).await;
            // Send only the current backlog, so that a continuous reader does not cause one request per file.
            let waiting = self.inner.lock().of(&reader).waiting.len();
            for _ in 0..waiting.div_ceil(MAX_ACCESSES) {
                let reads = self.inner.lock().of(&reader).take();
                let sent = volume.update_atimes(&cred, reads).await;
                self.inner.lock().complete(&reader, sent);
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

    /// Completes a request. Failed updates leave the overlay so that the next read retries, except on a mirror, which
    /// would reject that too.
    fn complete(&mut self, reader: &Reader, sent: weft_client::Result<()>) {
        let reads = std::mem::take(&mut self.of(reader).in_flight);
        if let Some(error) = sent.err().filter(|error| error.refusal() != Some(&Refusal::Mirrored)) {
            tracing::debug!(%error, "could not send atime updates");
            for read in reads {
                self.overlay.remove(reader.0, read.ino);
            }
        }
    }
}

impl Unsent {
    /// Moves as many updates as fit in one request to the in-flight list.
    fn take(&mut self) -> Vec<Access> {
        let first = std::iter::from_fn(|| self.waiting.pop_first()).take(MAX_ACCESSES);
        self.in_flight = first.map(|(_, read)| read).collect();
        self.in_flight.clone()
    }
}

impl Overlay {
    /// The atime to show for an inode with these attributes.
    fn time(&self, view: ViewId, attr: &Attr) -> Timestamp {
        let noted = self.newer.get(&(view, attr.ino)).or_else(|| self.older.get(&(view, attr.ino)));
        noted.filter(|read| read.moves(attr)).map_or(attr.atime, |read| read.time)
    }

    fn insert(&mut self, view: ViewId, read: Access) {
        if self.newer.len() >= MAX_TRACKED {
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
    fn overlay_keeps_only_the_most_recent_reads() {
        let mut overlay = Overlay::default();
        let view = ViewId(1);
        let all = 3 * MAX_TRACKED as u64 + 1;
        for ino in (0..all).map(Ino) {
            overlay.insert(view, Access { ino, was: Timestamp::default(), time: Timestamp::default() });
        }
        let mut kept: Vec<u64> = overlay.older.values().chain(overlay.newer.values()).map(|read| read.ino.0).collect();
        kept.sort_unstable();
        assert_eq!(kept, (2 * MAX_TRACKED as u64..all).collect::<Vec<_>>());
    }
}
