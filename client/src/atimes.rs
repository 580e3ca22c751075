//! Reports the reads of open files as [atime updates](weft_core::namespace::atime), which keep their data out of tiers.
//!
//! No read waits for it, and an update that fails is dropped. A mount reports most of its reads itself, because it
//! must show the new atimes at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use weft_core::entry::Cred;
use weft_core::ids::{Ino, VolumeId};
use weft_core::limits::MAX_ACCESSES;
use weft_core::namespace::atime::Access;
use weft_core::namespace::inode::Attr;
use weft_core::storage::cold::MIN_BYTES;

use crate::snapshot::HandleState;
use crate::volume::Volume;

/// The pause between two rounds of requests, in which updates are coalesced.
const COALESCE_DELAY: Duration = Duration::from_millis(250);
/// How long a client that closes waits for its updates.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The most updates that are remembered, and that wait.
const MAX_TRACKED: usize = 64 << 10;

/// A client's pending updates.
#[derive(Default)]
pub(crate) struct Atimes {
    inner: Mutex<Inner>,
    closing: Notify,
    done: Notify,
}

#[derive(Default)]
struct Inner {
    /// The files that were reported on `day`. Leases and snapshots keep showing their old atimes.
    reported: BTreeSet<(VolumeId, Ino)>,
    day: i64,
    unsent: BTreeMap<Reader, Unsent>,
    unsent_count: usize,
    is_sending: bool,
}

/// A volume and credentials: uid, gid and supplementary groups.
type Reader = (VolumeId, u32, u32, Vec<u32>);

struct Unsent {
    volume: Volume,
    cred: Cred,
    reads: Vec<Access>,
}

impl Atimes {
    /// Sends the pending updates, unless the cluster takes too long.
    pub(crate) async fn finish(&self) {
        let done = self.done.notified();
        if self.inner.lock().is_sending {
            self.closing.notify_one();
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, done).await;
        }
    }
}

/// Records a read of a file that is large enough for a tier. One in a snapshot counts for the live file, which usually
/// has the same data.
pub(crate) fn note(volume: &Volume, cred: &Cred, attr: &Attr) {
    let shared = &volume.client.shared;
    let read = Access { ino: attr.ino, was: attr.atime, time: shared.parts.clock.now() };
    if attr.size < MIN_BYTES.into() || !read.moves(attr) {
        return;
    }

    let mut inner = shared.atimes.inner.lock();
    if inner.day != read.time.days() || inner.reported.len() >= MAX_TRACKED {
        inner.day = read.time.days();
        inner.reported.clear();
    }
    if inner.unsent_count >= MAX_TRACKED || !inner.reported.insert((volume.id(), attr.ino)) {
        return;
    }

    let live = || Volume { state: HandleState::Live, ..volume.unfenced() };
    let unsent = inner.unsent.entry((volume.id(), cred.uid, cred.gid, cred.gids.clone()));
    unsent.or_insert_with(|| Unsent { volume: live(), cred: cred.clone(), reads: Vec::new() }).reads.push(read);
    inner.unsent_count += 1;

    if !std::mem::replace(&mut inner.is_sending, true) {
        tokio::spawn(send(volume.client.clone()));
    }
}

async fn send(client: crate::Client) {
    let atimes = &client.shared.atimes;
    loop {
        let unsent = {
            let mut inner = atimes.inner.lock();
            inner.unsent_count = 0;
            inner.is_sending = !inner.unsent.is_empty();
            std::mem::take(&mut inner.unsent)
        };
        if unsent.is_empty() {
            return atimes.done.notify_waiters();
        }

        futures::future::join_all(unsent.into_values().map(Unsent::send)).await;
        // Either outcome ends the pause.
        let _ = tokio::time::timeout(COALESCE_DELAY, atimes.closing.notified()).await;
    }
}

impl Unsent {
    async fn send(self) {
        for reads in self.reads.chunks(MAX_ACCESSES) {
            if let Err(error) = self.volume.update_atimes(&self.cred, reads.to_vec()).await {
                return tracing::debug!(%error, "could not send atime updates");
            }
        }
    }
}
