//! Acquiring read leases, with backoff after denials and eviction near the limits.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::entry::Cred;
use weft_core::ids::{Ino, VolumeId};
use weft_core::limits::{LEASE_MS, MAX_LEASES_AT_ONCE};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;

use super::miss::MissKind;
use super::{MAX_TRACKED_MISSES, Reads};
use crate::client::Shared;
use crate::lease::{Inner, VolumeLeases};
use crate::meta::Failed;
use crate::session::Session;

/// How long a query waits for a lease.
const ACQUIRE_WAIT: Duration = Duration::from_secs(1);
/// How long a read waits for a release to finish so that it can reacquire the lease.
const REACQUIRE_WAIT: Duration = Duration::from_millis(50);
/// How long reads stop requesting a lease after two denials in a row. A single denial may be due to a write lease,
/// which the read's next request recalls.
const DENIAL_BACKOFF: Duration = Duration::from_secs(1);

impl Reads {
    /// Records that a lease was denied.
    fn record_denial(&mut self, dir: Ino, now: Instant) {
        if self.denied.len() >= MAX_TRACKED_MISSES {
            self.denied.clear();
        }
        let (times, last) = self.denied.entry(dir).or_insert((0, now));
        let in_a_row = now.saturating_duration_since(*last) < 2 * DENIAL_BACKOFF;
        (*times, *last) = (if in_a_row { *times + 1 } else { 1 }, now);
    }

    /// Whether a lease was denied so often and so recently that a request is pointless.
    fn is_denied(&self, dir: Ino, now: Instant) -> bool {
        self.denied
            .get(&dir)
            .is_some_and(|(times, last)| *times > 1 && now.saturating_duration_since(*last) < DENIAL_BACKOFF)
    }
}

impl Inner {
    /// The unleased subdirectories of `above`, starting at `first`.
    pub(super) fn unleased(&self, above: Ino, first: Ino, now: Instant) -> Vec<Ino> {
        let wanted = self.reads.seen.below(above, first).filter(|dir| self.is_unleased(*dir, now));
        wanted.take(MAX_LEASES_AT_ONCE).collect()
    }

    /// Whether a directory has no lease and is worth leasing in advance.
    pub(in crate::lease) fn is_unleased(&self, dir: Ino, now: Instant) -> bool {
        self.should_acquire_read(dir, now) && !self.is_new(dir, now)
    }

    pub(super) fn should_acquire_read(&self, dir: Ino, now: Instant) -> bool {
        self.can_acquire_read(dir) && !self.contention.is_backing_off(dir, now)
    }

    /// Whether a read lease can be requested: the directory has no lease, and none is being acquired or released.
    pub(super) fn can_acquire_read(&self, dir: Ino) -> bool {
        let has = self.reads.seen.has(dir) || self.local.root_of(dir).is_some();
        let comes = self.reads.acquiring.contains(&dir) || self.writes.acquiring.contains(&dir);
        self.reads.enabled && !has && !comes && !self.is_ending(dir)
    }

    /// Releases the least recently used read leases when near the limit on their number or memory.
    pub(in crate::lease) fn make_room(&mut self, more: usize) {
        let many = !self.reads.has_room(more + 2 * MAX_LEASES_AT_ONCE);
        if many || self.reads.seen.bytes() > self.reads.budget_bytes() {
            for dir in self.reads.seen.oldest(MAX_LEASES_AT_ONCE) {
                if self.local.root_of(dir).is_none() {
                    self.begin_release(dir);
                }
            }
        }
    }
}

impl VolumeLeases {
    /// Acquires those read leases that are available, and waits a bounded time for them.
    pub(in crate::lease) async fn acquire_reads(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, dirs: Vec<Ino>) {
        let leases = self.clone();
        let shared = shared.clone();
        let cred = cred.clone();

        // Spawned so that it cannot be cancelled: these directories are blocked until it finishes.
        let taken = tokio::spawn(async move {
            let taken = leases.request_reads(&shared, dirs).await;
            // Their attributes were fetched before the leases and were not cached, so list the parent again.
            if let [first, _, ..] = taken[..] {
                let reads = &mut leases.inner.lock().reads;
                if let Some(above) = reads.seen.above(first) {
                    reads.queue_listing(&cred, above);
                }
            }
            leases.start_prefetch(&shared);
        });
        let _ = tokio::time::timeout(ACQUIRE_WAIT, taken).await;
    }

    /// Returns the directories whose lease was granted.
    pub(in crate::lease) async fn request_reads(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        mut dirs: Vec<Ino>,
    ) -> Vec<Ino> {
        {
            let mut inner = self.inner.lock();
            dirs.retain(|dir| inner.can_acquire_read(*dir));
            if dirs.is_empty() {
                return dirs;
            }

            inner.make_room(dirs.len());
            inner.reads.acquiring.extend(&dirs);

            let now = Instant::now();
            for dir in &dirs {
                inner.contention.reset_misses(*dir);
                if inner.contention.changed_recently(*dir, now)
                    && inner.contention.is_backing_off(*dir, now)
                    && inner.watches.begin(*dir, now)
                {
                    self.wake_renewal.notify_one();
                }
            }
        }

        self.wake_write_back.notify_one();
        let sent = Instant::now();
        let op = Op::Share { dirs: dirs.clone() };
        let outcome = shared.apply_at_server(&self.session, &Cred::root(), self.volume, &op).await;

        let is_rash = broken::is(Variant::GrantAfterRecall);
        if is_rash {
            // A recall sometimes overtakes the grant. In this injected bug it always does.
            tokio::time::sleep(ACQUIRE_WAIT / 3).await;
        }

        let taken = {
            let mut inner = self.inner.lock();
            let now = Instant::now();
            let until = sent + Duration::from_millis(LEASE_MS.into());
            let taken = match outcome {
                Ok(Outcome::Shared { dirs, lost }) if inner.renew_reads(lost, until) => dirs,
                Ok(_) => Vec::new(),
                Err(Failed { error, .. }) => {
                    tracing::debug!(volume = %self.volume, ?dirs, %error, "could not acquire read leases");
                    Vec::new()
                }
            };

            for dir in &dirs {
                inner.reads.acquiring.remove(dir);
                if !taken.contains(dir) {
                    inner.reads.record_denial(*dir, now);
                    inner.contention.back_off(*dir, now);
                    continue;
                }
                inner.reads.denied.remove(dir);
                // Unless the lease is already recalled.
                if is_rash || !inner.is_ending(*dir) {
                    inner.start_caching(*dir, now);
                }
            }

            inner.stats.shared += taken.len() as u64;
            taken
        };

        self.start_renewal(shared);
        self.changed.notify_waiters();
        // Some of them may already be recalled.
        self.wake_write_back.notify_one();
        taken
    }

    /// See [`Shared::hold`].
    async fn hold(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, dir: Ino, ino: Ino) -> bool {
        let is_held = || {
            let now = Instant::now();
            !self.inner.lock().attr_ttl(dir, ino, now, now).is_zero()
        };
        if !shared.options.read_leases {
            return is_held();
        }

        let deadline = Instant::now() + REACQUIRE_WAIT;
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();

            if is_held() {
                return true;
            }
            {
                let inner = self.inner.lock();
                if inner.reads.is_denied(dir, Instant::now()) {
                    return false;
                }
                if inner.can_acquire_read(dir) || inner.reads.acquiring.contains(&dir) {
                    break;
                }
            }
            if tokio::time::timeout_at(deadline, changed).await.is_err() {
                return false;
            }
        }

        // Of concurrent callers only one sends the request, and all wait for it.
        let acquired = async {
            self.acquire_reads(shared, cred, vec![dir]).await;
            self.until(shared, |inner| !inner.reads.acquiring.contains(&dir)).await
        };
        let _ = tokio::time::timeout(ACQUIRE_WAIT, acquired).await;
        is_held()
    }
}

impl Shared {
    /// Acquires the read lease on a file's directory so that a downstream cache can keep its data, even if the lease
    /// was recently recalled. Returns whether it is held.
    pub(crate) async fn hold(
        self: &Arc<Self>,
        session: &Arc<Session>,
        cred: &Cred,
        volume: VolumeId,
        dir: Ino,
        ino: Ino,
    ) -> bool {
        match self.leases.of(self, session, volume) {
            Ok(leases) => leases.hold(self, cred, dir, ino).await,
            Err(_) => false,
        }
    }

    /// Called when an open file is revalidated. The second time it acquires the lease on the directory, which makes
    /// further revalidation free. Unlike [`Shared::hold`] it respects the backoff after a recall.
    pub(crate) async fn lease_on_revalidation(
        self: &Arc<Self>,
        session: &Arc<Session>,
        cred: &Cred,
        volume: VolumeId,
        dir: Ino,
    ) {
        if !self.options.read_leases {
            return;
        }

        let Ok(leases) = self.leases.of(self, session, volume) else { return };
        let pays = {
            let mut inner = leases.inner.lock();
            inner.should_acquire_read(dir, Instant::now()) && inner.reads.is_repeat_miss(dir, MissKind::Revalidation)
        };
        if pays {
            leases.acquire_reads(self, cred, vec![dir]).await;
        }
    }
}
