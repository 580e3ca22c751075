//! Removal of a write-leased directory whose parent has no write lease.
//!
//! The removal modifies the parent, which other clients may read, so it cannot be acknowledged locally. But the lease
//! need not be released or downgraded first: the removal is queued under the lease, goes in the same log entry as the
//! preceding mutations, and the caller waits for its result.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::namespace::inode::Attr;
use weft_core::namespace::lease::{Route, WriteBackItem};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;

use super::VolumeLeases;
use crate::client::Shared;
use crate::error::Error;
use crate::meta::Failed;
use crate::retry::Retry;

/// The records that a removal changes: the entry, both directories, and the cleanup records.
const WEIGHT: usize = 8;

impl VolumeLeases {
    /// Removes an empty directory. Returns `None` if that cannot be done under the lease, for example because another
    /// client has a lease on the parent, or the directory is no longer empty.
    pub(super) async fn remove(
        self: &Arc<Self>,
        shared: &Shared,
        cred: &Cred,
        op: &Op,
        dir: Ino,
    ) -> Result<Option<Outcome>, Failed> {
        let unknown = |error| Failed { error, ambiguous: true };
        let retry = Retry::new(&shared.options);

        let leases = self.clone();
        let cred = cred.clone();
        let op = op.clone();

        // Spawned so that it cannot be cancelled: requests under the lease must wait until it finishes.
        let removed = tokio::spawn(async move { leases.remove_under_lease(cred, op, dir).await });
        match tokio::time::timeout(retry.left(), removed).await {
            Ok(Ok(removed)) => removed,
            // The runtime is shutting down.
            Ok(Err(_)) => Err(unknown(Error::Closed)),
            Err(_) => Err(unknown(retry.over("could not send the mutations queued under a write lease"))),
        }
    }

    async fn remove_under_lease(self: Arc<Self>, cred: Cred, op: Op, dir: Ino) -> Result<Option<Outcome>, Failed> {
        let _direct = self.direct.read().await;
        let Some(_busy) = self.mark_busy(&[dir]) else { return Ok(None) };

        let (attr, change, receiver) = {
            let mut inner = self.inner.lock();
            let now = Instant::now();
            // The parent may have been leased while this waited for the lock.
            let is_away = inner.local.route(&op) == Route::Away;
            let Some(attr) = inner.local.empty(dir).filter(|_| is_away) else { return Ok(None) };

            let change = inner.reads.seen.begin(&op);
            let time = inner.clock.time(now);
            let (waiter, receiver) = oneshot::channel();
            inner.queue.push(
                WriteBackItem { root: dir, new_ino: None, time, cred, op: op.clone() },
                WEIGHT,
                Some(waiter),
                now,
            );
            inner.queue.request_flush();
            (Attr { nlink: 0, ctime: time, ..attr }, change, receiver)
        };

        self.wake_write_back.notify_one();
        let verdict = receiver.await.unwrap_or_else(|_| Err(self.session.end_error()));

        let mut inner = self.inner.lock();
        match verdict {
            Ok(None) => {
                inner.reads.seen.removed(change, dir);
                inner.removed(dir, Instant::now());
                inner.removal.note_direct(&op, Instant::now());
                Ok(Some(Outcome::Removed { attr }))
            }
            Ok(Some(refusal)) => {
                tracing::debug!(volume = %self.volume, %dir, %refusal, "could not remove a directory under its write lease");
                inner.reads.seen.end(change, &op, None);
                Ok(None)
            }
            Err(error) => {
                inner.reads.seen.abandon(change);
                Err(Failed { error, ambiguous: true })
            }
        }
    }
}
