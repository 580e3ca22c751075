//! The renewal task. Its long poll (`Recalls`) renews the leases, and returns recalls and invalidations.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use tokio::time::Instant;
use weft_core::ids::Ino;
use weft_core::namespace::lease::{InvalidationId, LeaseInvalidation};
use weft_proto::convert::Watching;

use super::VolumeLeases;
use crate::client::Shared;
use crate::expiry::REJECTED_POLL_INTERVAL;
use crate::meta::Failed;
use crate::retry::Retry;

/// The minimum interval between polls that return immediately.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The same after a release: the client that caused the recall may need another lease next.
const POLL_INTERVAL_AFTER_RELEASE: Duration = Duration::from_millis(1);
/// How long to wait for a release before polling for further recalls.
const RELEASE_WAIT: Duration = Duration::from_millis(100);
/// How long to wait for an invalidation to be acknowledged before polling again.
const ACK_WAIT: Duration = Duration::from_millis(5);
/// The retry deadline of one poll, unless a lease expires sooner.
const POLL_DEADLINE: Duration = Duration::from_secs(2);

impl VolumeLeases {
    /// Begins to release a recalled lease, without waiting.
    fn handle_recall(self: &Arc<Self>, dir: Ino) {
        self.inner.lock().recall(dir, Instant::now());
        self.send_invalidations();
    }

    /// Applies the leader's list of open invalidations: suspends caching for the new ones and resumes it for the
    /// finished ones. Returns whether the list has changed.
    fn apply_notices(self: &Arc<Self>, notices: Vec<(InvalidationId, LeaseInvalidation)>) -> bool {
        let (new, differ) = {
            let inner = &mut *self.inner.lock();
            let now = Instant::now();
            let differ = !inner.watches.open().iter().map(|(id, _)| id).eq(notices.iter().map(|(id, _)| id));
            let (new, affected) = inner.watches.apply_notices(&mut inner.reads.seen, notices, now);
            affected.into_iter().for_each(|dir| inner.contention.remote_mutation(dir, now));
            inner.stats.noticed += new.len() as u64;
            (new, differ)
        };

        for (id, notice) in new {
            let leases = self.clone();
            let invalidated = self.listeners.invalidate_inodes(self.volume, &notice);
            tokio::spawn(async move {
                if let Some(invalidated) = invalidated {
                    invalidated.await;
                }
                leases.inner.lock().watches.acknowledge(id);
                leases.wake_renewal.notify_one();
            });
        }
        differ
    }

    /// Starts the renewal task, if it is needed and not running.
    pub(super) fn start_renewal(self: &Arc<Self>, shared: &Arc<Shared>) {
        let listens = {
            let mut inner = self.inner.lock();
            let needed = inner.reads.any() || !inner.local.roots().is_empty();
            !needed || std::mem::replace(&mut inner.renewing, true)
        };
        if !listens {
            tokio::spawn(run(Arc::downgrade(shared), self.clone()));
        }
    }
}

/// Runs as long as there are leases.
async fn run(shared: Weak<Shared>, leases: Arc<VolumeLeases>) {
    // Whether the last poll listed any watches. If so, one more poll must tell the leader that they have ended.
    let mut watched = false;
    loop {
        let Some(shared) = shared.upgrade() else { return };
        if shared.open().is_err() || leases.session.ended() {
            leases.inner.lock().renewing = false;
            return;
        }

        // Consume a pending wake-up: this poll carries its update.
        let _ = leases.wake_renewal.notified().now_or_never();
        let (roots, watching, end) = {
            let mut inner = leases.inner.lock();
            let now = Instant::now();
            let roots = inner.local.roots();
            let watching =
                Watching { volume: leases.volume, dirs: inner.watches.dirs(now), open: inner.watches.open() };
            let has_any = !watching.dirs.is_empty();
            let watches = std::mem::replace(&mut watched, has_any) || has_any || !watching.open.is_empty();

            if roots.is_empty()
                && inner.writes.acquiring.is_empty()
                && !inner.reads.any()
                && inner.writes.removed.is_empty()
                && !watches
            {
                inner.renewing = false;
                return;
            }
            (roots, watching, inner.next_expiry(now).unwrap_or(now + 2 * POLL_DEADLINE))
        };

        let held: Vec<_> = roots.iter().map(|root| (leases.volume, *root)).collect();
        let mut retry = Retry::within(&shared.options, POLL_DEADLINE);
        let sent = parking_lot::Mutex::new(Instant::now());
        let answered = shared.in_session(&leases.session, &mut retry, |addr, wait| {
            let call = shared.session_call(&leases.session, wait);
            let held = held.clone();
            let servers = shared.servers.clone();
            let group = leases.session.group;
            let watching = &watching;
            // The lease term counts from the last attempt, which is the one that gets the reply.
            *sent.lock() = Instant::now();
            async move { servers.recalls(&addr, call, group, held, watching).await }
        });

        let answered = tokio::select! {
            biased;
            answered = tokio::time::timeout_at(end, answered) => answered,
            () = leases.wake_renewal.notified() => continue,
        };
        let answered = answered.unwrap_or_else(|_| {
            Err(Failed { error: retry.over("a lease expired before it could be renewed"), ambiguous: true })
        });
        let sent = sent.into_inner();
        let was_suspended = shared.parts.clock.was_suspended_since(sent);

        match answered {
            // The process was stopped. The next reply repeats the recalls, and renews the leases for their uploads.
            Ok(recalls) if was_suspended || !recalls.lease.is_zero() && sent.elapsed() >= recalls.lease => {
                leases.inner.lock().expire(Instant::now());
                leases.send_invalidations();
            }
            Ok(recalls) => {
                let mut giving_up = Vec::new();
                for (volume, dir) in &recalls.recalled {
                    if *volume == leases.volume {
                        giving_up.push(*dir);
                    } else {
                        // That volume may have no renewal task of its own.
                        match shared.leases.of(&shared, &leases.session, *volume) {
                            Ok(other) => other.handle_recall(*dir),
                            Err(error) => tracing::debug!(%volume, %error, "could not handle a lease recall"),
                        }
                    }
                }

                {
                    let mut inner = leases.inner.lock();
                    let now = Instant::now();
                    giving_up.iter().for_each(|dir| inner.recall(*dir, now));
                    for (_, dir) in &recalls.lost {
                        let was_held = inner.writes.expiry.remove(dir).is_some();
                        inner.stats.lost += u64::from(was_held);
                        inner.abandon(*dir);
                        giving_up.push(*dir);
                    }

                    for root in roots.iter().filter(|root| !recalls.lost.contains(&(leases.volume, **root))) {
                        // Unless it was released during the poll.
                        if inner.local.root_of(*root) == Some(*root) {
                            inner.writes.expiry.insert(*root, sent + recalls.lease);
                            inner.unchanged_since.entry(*root).or_insert(now);
                        }
                    }
                    inner.renew_reads(recalls.lost_shared, sent + recalls.lease);
                    // The other clients of the pool may need the memory.
                    if inner.reads.seen.bytes() > inner.reads.budget_bytes() {
                        inner.make_room(0);
                    }
                }

                let has_notices = leases.apply_notices(recalls.notices);
                leases.changed.notify_waiters();
                // Invalidate from here too: the write-back task may be busy with a batch.
                leases.send_invalidations();
                leases.wake_write_back.notify_one();

                if has_notices && giving_up.is_empty() {
                    // Another client is waiting for the acknowledgement in the next poll.
                    if leases.inner.lock().watches.open().iter().any(|(_, acknowledged)| !acknowledged) {
                        let _ = tokio::time::timeout(ACK_WAIT, leases.wake_renewal.notified()).await;
                    }
                    continue;
                }

                if !giving_up.is_empty() {
                    let given_up = leases.until(&shared, |inner| !giving_up.iter().any(|dir| inner.is_ending(*dir)));
                    tokio::select! {
                        biased;
                        _ = tokio::time::timeout(RELEASE_WAIT, given_up) => {}
                        () = leases.wake_renewal.notified() => continue,
                    }
                }

                let pause = if giving_up.is_empty() { MIN_POLL_INTERVAL } else { POLL_INTERVAL_AFTER_RELEASE };
                let _ = tokio::time::timeout_at(sent + pause, leases.wake_renewal.notified()).await;
            }
            Err(Failed { error, .. }) => {
                tracing::debug!(volume = %leases.volume, %error, "could not renew leases");
                let is_rejected = error.reason().rejects_credential();
                if is_rejected {
                    // A revoked user must not read on from the cache until the leases expire.
                    leases.inner.lock().abandon_reads();
                }
                leases.inner.lock().expire(Instant::now());
                leases.send_invalidations();
                leases.wake_write_back.notify_one();

                tokio::time::sleep(if is_rejected { REJECTED_POLL_INTERVAL } else { MIN_POLL_INTERVAL }).await;
            }
        }
    }
}
