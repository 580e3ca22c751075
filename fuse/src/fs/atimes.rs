//! Times of access ([the rule](weft_core::namespace::atime)). No read waits for one: the mount shows it at once, and tells the
//! servers some seconds later, many in one request.
//!
//! Leases do not cover these times, so the client goes on answering with the former one. What was noted is therefore laid over
//! its answers also after it was sent, for as long as there is room.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use weft_client::{Access, Attr, Cred, Ino, Timestamp, ViewId, Volume};
use weft_core::limits::MAX_ACCESSES;

/// For so long reads are gathered.
const GATHERED: Duration = Duration::from_secs(5);
/// For so long the end of a mount waits for them to be sent.
const AT_END: Duration = Duration::from_secs(3);
/// So many reads are shown at the least, and twice as many at the most. No more wait to be sent: further ones are not noted.
const MOST: usize = 64 << 10;

/// See the module.
#[derive(Default)]
pub(super) struct Atimes {
    inner: Mutex<Inner>,
    /// Held while a request is under way.
    sending: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Inner {
    shown: Shown,
    /// By volume and user.
    waiting: BTreeMap<(ViewId, u32), Waiting>,
    /// A task will send what waits.
    due: bool,
}

/// The last reads that were noted.
#[derive(Default)]
struct Shown {
    newer: HashMap<(ViewId, Ino), Access>,
    older: HashMap<(ViewId, Ino), Access>,
}

struct Waiting {
    volume: Volume,
    cred: Cred,
    reads: BTreeMap<Ino, Access>,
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
        let room = inner.waiting.values().map(|waiting| waiting.reads.len()).sum::<usize>() < MOST;
        if !room || !(Access { was: atime, ..read }).moves(&Attr { atime, ..attr.clone() }) {
            return false;
        }
        inner.shown.insert(view, read);
        let first = || Waiting { volume: volume.clone(), cred: cred.clone(), reads: BTreeMap::new() };
        inner.waiting.entry((view, cred.uid)).or_insert_with(first).reads.insert(attr.ino, read);
        if !std::mem::replace(&mut inner.due, true) {
            let atimes = self.clone();
            tokio::spawn(async move {
                tokio::time::sleep(GATHERED).await;
                atimes.inner.lock().due = false;
                atimes.send().await;
            });
        }
        true
    }

    /// What the client answered, with the time of the last read on this mount.
    pub(super) fn show(&self, view: ViewId, attr: Attr) -> Attr {
        Attr { atime: self.inner.lock().shown.time(view, &attr), ..attr }
    }

    /// The time of an inode is about to be set: no read from before moves it, not even where it is set to what it was.
    pub(super) async fn forget(&self, view: ViewId, ino: Ino) {
        {
            let mut inner = self.inner.lock();
            for (_, waiting) in inner.waiting.range_mut((view, 0)..=(view, u32::MAX)) {
                waiting.reads.remove(&ino);
            }
            if !inner.shown.remove(view, ino) {
                return;
            }
        }
        drop(self.sending.lock().await);
    }

    /// Sends what waits, at the end of the mount. A site that does not answer is not waited for because of that.
    pub(super) async fn finish(self: &Arc<Self>) {
        let atimes = self.clone();
        if tokio::time::timeout(AT_END, tokio::spawn(async move { atimes.send().await })).await.is_err() {
            tracing::debug!("times of access were not sent");
        }
    }

    /// Sends as much as waits now: whoever goes on reading does not keep this going with a request for each file.
    async fn send(&self) {
        let requests = |(key, waiting): (&_, &Waiting)| (*key, waiting.reads.len().div_ceil(MAX_ACCESSES).max(1));
        let all: Vec<_> = self.inner.lock().waiting.iter().map(requests).collect();
        for key in all.into_iter().flat_map(|(key, requests)| std::iter::repeat_n(key, requests)) {
            let _alone = self.sending.lock().await;
            let Some((volume, cred, reads)) = self.inner.lock().take(key) else { continue };
            if let Err(error) = volume.accessed(&cred, reads).await {
                tracing::debug!(volume = %volume.id(), %error, "send times of access");
            }
        }
        // Somebody else may have taken the last ones.
        drop(self.sending.lock().await);
    }
}

impl Inner {
    /// As many reads of a user in a volume as one request holds, if any wait.
    fn take(&mut self, key: (ViewId, u32)) -> Option<(Volume, Cred, Vec<Access>)> {
        let waiting = self.waiting.get_mut(&key)?;
        let some = std::iter::from_fn(|| waiting.reads.pop_first()).take(MAX_ACCESSES);
        let reads: Vec<Access> = some.map(|(_, read)| read).collect();
        let taken = (!reads.is_empty()).then(|| (waiting.volume.clone(), waiting.cred.clone(), reads));
        if waiting.reads.is_empty() {
            self.waiting.remove(&key);
        }
        taken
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

    /// Says whether it was there.
    fn remove(&mut self, view: ViewId, ino: Ino) -> bool {
        self.newer.remove(&(view, ino)).is_some() | self.older.remove(&(view, ino)).is_some()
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
        let kept: Vec<u64> = (0..all).filter(|ino| shown.remove(view, Ino(*ino))).collect();
        assert_eq!(kept, (2 * MOST as u64..all).collect::<Vec<_>>());
    }
}
