//! Acquiring removal leases: one log entry for a batch of directories, then their listings.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::{Instant, timeout, timeout_at};
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::limits::{LEASE_MS, MAX_LEASES, MAX_WRITE_LEASES};
use weft_core::namespace::inode::{Attr, Dirent, Kind};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::ListedEntry;

use crate::client::Shared;
use crate::lease::acquire::QUIESCE_WAIT;
use crate::lease::{CACHE_BUDGET_BYTES, Inner, VolumeLeases};
use crate::meta::Failed;

/// Limit on removal leases. It leaves room for the ordinary write leases.
const MAX_HELD: usize = MAX_WRITE_LEASES - MAX_LEASES;
/// Beyond this many, only the directory that a request waits for is leased.
const MAX_AHEAD: usize = MAX_HELD * 3 / 4;
/// Listings in flight.
const CONCURRENCY: usize = 16;
/// How long the listings of a batch may take. They can wait for other clients' leases, and block direct mutations.
const LISTING_WAIT: Duration = Duration::from_secs(1);

/// A leased directory.
struct Listed {
    dir: Ino,
    /// Its attributes and entries, if it could be listed.
    listing: Option<(Attr, Vec<ListedEntry>)>,
}

impl VolumeLeases {
    /// Leases a directory for a request that waits. Afterwards it is leased, or cannot be for a while.
    pub(in crate::lease) async fn acquire_for_removal(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, dir: Ino) {
        let leases = self.clone();
        let shared = shared.clone();
        let cred = cred.clone();
        // Spawned so that it cannot be cancelled: the directories are blocked until it finishes.
        let _ = tokio::spawn(async move {
            leases.lease_batch(&shared, &cred, Some(dir)).await;
            leases.lease_ahead(&shared, &cred);
        })
        .await;
    }

    /// Leases the directories that are expected next, in the background.
    pub(in crate::lease) fn lease_ahead(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred) {
        {
            let mut inner = self.inner.lock();
            if inner.removal.running || !inner.goes_on_leasing() {
                return;
            }
        }

        let leases = self.clone();
        let shared = shared.clone();
        let cred = cred.clone();
        tokio::spawn(async move {
            loop {
                leases.lease_batch(&shared, &cred, None).await;
                if !leases.inner.lock().goes_on_leasing() {
                    return;
                }
            }
        });
    }

    async fn lease_batch(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, needed: Option<Ino>) {
        let _alone = self.acquiring.lock().await;
        if needed.is_some_and(|dir| self.inner.lock().local.root_of(dir).is_some()) {
            return;
        }

        let quiesced = timeout(QUIESCE_WAIT, self.direct.write()).await;
        let dirs = self.inner.lock().begin_removal_leases(needed, Instant::now());
        let listed = if quiesced.is_ok() && !dirs.is_empty() { self.request(shared, cred, &dirs).await } else { None };

        {
            let mut inner = self.inner.lock();
            let now = Instant::now();
            if needed.is_some() {
                inner.removal.resume(now);
            }
            if let Some((listed, sent)) = listed {
                // In reverse, so that the first directory's subdirectories are expected first.
                listed.into_iter().rev().for_each(|listed| inner.adopt_for_removal(listed, sent, now));
            }

            for dir in dirs.iter().copied().chain(needed) {
                inner.writes.acquiring.remove(&dir);
                if inner.local.root_of(dir).is_none() {
                    inner.contention.back_off(dir, now);
                }
            }
        }

        self.start_renewal(shared);
        self.changed.notify_waiters();
        // Some of them may already be recalled.
        self.wake_write_back.notify_one();
    }

    /// Returns the directories that are or may be leased, and the time from which their term counts.
    async fn request(&self, shared: &Shared, cred: &Cred, dirs: &[Ino]) -> Option<(Vec<Listed>, Instant)> {
        let sent = Instant::now();
        let op = Op::LeaseForRemoval { dirs: dirs.to_vec() };
        let granted = match shared.apply_at_server(&self.session, &Cred::root(), self.volume, &op).await {
            Ok(Outcome::LeasedForRemoval { dirs, now }) => {
                self.inner.lock().clock.set(now, sent, Instant::now());
                dirs
            }
            Ok(_) => return None,
            Err(Failed { error, ambiguous }) => {
                tracing::debug!(volume = %self.volume, %error, "could not acquire removal leases");
                self.inner.lock().removal.pause(Instant::now());
                return ambiguous.then(|| (dirs.iter().map(|dir| Listed { dir: *dir, listing: None }).collect(), sent));
            }
        };

        let deadline = Instant::now() + LISTING_WAIT;
        let list = |dir| async move {
            let listing = timeout_at(deadline, self.list_leased(shared, cred, dir)).await.ok().flatten();
            Listed { dir, listing }
        };
        Some((stream::iter(granted).map(list).buffered(CONCURRENCY).collect().await, sent))
    }
}

impl Inner {
    pub(super) fn can_lease_for_removal(&self, dir: Ino, now: Instant) -> bool {
        self.writes.enabled
            && self.removal.is_active(now)
            && dir != Ino::ROOT
            && self.local.root_of(dir).is_none()
            && self.writes.for_removal.len() < MAX_HELD
            && self.local.bytes() < CACHE_BUDGET_BYTES
            && !self.is_ending(dir)
            // A read lease in flight would replace this one.
            && !self.reads.acquiring.contains(&dir)
            && !self.contention.is_backing_off(dir, now)
    }

    /// The number of directories that may be leased before a request needs them.
    fn room_ahead(&self) -> usize {
        let has_memory = self.local.bytes() < CACHE_BUDGET_BYTES / 2;
        if has_memory { MAX_AHEAD.saturating_sub(self.writes.for_removal.len()) } else { 0 }
    }

    /// Decides whether the background task runs, and returns that.
    fn goes_on_leasing(&mut self) -> bool {
        self.removal.running = self.removal.is_active(Instant::now()) && self.removal.has_batch(self.room_ahead());
        self.removal.running
    }

    /// Chooses the next batch, and marks it as being acquired.
    fn begin_removal_leases(&mut self, needed: Option<Ino>, now: Instant) -> Vec<Ino> {
        let mut dirs = self.removal.next_batch(needed, self.room_ahead());
        dirs.retain(|dir| self.can_lease_for_removal(*dir, now));
        self.writes.acquiring.extend(&dirs);
        dirs
    }

    /// Starts to serve under a removal lease, or to release it if that is not possible.
    fn adopt_for_removal(&mut self, listed: Listed, sent: Instant, now: Instant) {
        let Listed { dir, listing } = listed;
        self.writes.for_removal.insert(dir);

        // A user who may not search the directory gets no attributes, and a tenant does not see all junctions.
        let is_complete = |(attr, entries): &(Attr, Vec<ListedEntry>)| {
            let is_known = |entry: &ListedEntry| entry.attr.is_some() || matches!(entry.dirent, Dirent::Junction(_));
            entries.len() as u64 == attr.size && entries.iter().all(is_known)
        };
        let Some((attr, entries)) = listing.filter(|listing| is_complete(listing) && !self.is_ending(dir)) else {
            return self.begin_release(dir);
        };

        self.writes.expiry.insert(dir, sent + Duration::from_millis(LEASE_MS.into()));
        self.cache_under_write_lease(dir, now);
        self.local.lease_for_removal(&attr, &entries);
        self.stats.taken += 1;

        let attrs = entries.iter().filter_map(|entry| entry.attr.as_ref());
        self.removal.push(attrs.filter(|attr| attr.kind == Kind::Directory).map(|attr| attr.ino));
    }
}
