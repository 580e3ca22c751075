//! Filling the cache from the group's replies: read-through with request coalescing, and write-through.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::namespace::lease::{PendingMutation, PendingQuery};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};

use super::prefetch::MAX_PREFETCH_ENTRIES;
use crate::client::Shared;
use crate::error::Result;
use crate::fence::Target;
use crate::lease::{Inner, VolumeLeases};
use crate::meta::Failed;

/// How long a query waits for another caller's request that may answer it.
const COALESCE_WAIT: Duration = Duration::from_millis(20);

impl Inner {
    /// Whether something is in flight that may let queries on the directory be served from the cache.
    pub(super) fn is_pending(&self, dir: Ino, now: Instant) -> bool {
        // A lease that is being released can be reacquired afterwards.
        let lease = self.reads.acquiring.contains(&dir) || self.states.get(dir).is_closed();
        self.reads.in_flight.contains(&dir)
            || lease && self.contention.changed_recently(dir, now)
            || self.watches.is_changing(dir)
    }

    /// The leased directory on which concurrent queries should wait for this query's result. After a mutation, all path
    /// lookups through a directory miss on the same data.
    fn coalesces_on(&self, query: &Query, now: Instant) -> Option<Ino> {
        let dir = match query {
            Query::Readdir { dir, after: None, .. } | Query::Contents { dir, .. } => *dir,
            Query::Lookup { parent: dir, .. } | Query::Getattr { ino: dir }
                if self.contention.is_backing_off(*dir, now) =>
            {
                *dir
            }
            _ => return None,
        };
        self.reads.seen.has(dir).then_some(dir)
    }
}

/// Guard for a query in flight. If it is dropped without a reply, nothing is cached.
struct QueryGuard<'a> {
    leases: &'a VolumeLeases,
    asked: Option<PendingQuery>,
    /// The directory on which other queries wait for this one.
    coalesces_on: Option<Ino>,
}

impl Drop for QueryGuard<'_> {
    fn drop(&mut self) {
        if let Some(asked) = self.asked.take() {
            self.leases.inner.lock().reads.seen.cancel_query(asked);
        }
        if let Some(dir) = self.coalesces_on {
            self.leases.inner.lock().reads.in_flight.remove(&dir);
            self.leases.changed.notify_waiters();
        }
    }
}

/// Guard for a mutation in flight. If it is dropped, the outcome is treated as unknown.
struct MutationGuard<'a> {
    leases: &'a VolumeLeases,
    change: Option<PendingMutation>,
}

impl Drop for MutationGuard<'_> {
    fn drop(&mut self) {
        if let Some(change) = self.change.take() {
            self.leases.inner.lock().reads.seen.abandon(change);
        }
    }
}

impl VolumeLeases {
    /// Sends a query to the group, and caches the parts of the result that are under a lease.
    pub(in crate::lease) async fn query_server(&self, shared: &Shared, cred: &Cred, query: &Query) -> Result<Answer> {
        let mut asking = {
            let mut inner = self.inner.lock();
            let coalesces_on = inner.coalesces_on(query, Instant::now());
            let reads = &mut inner.reads;
            // Far above the memory budget, the result would only be evicted again.
            let keeps = !reads.seen.is_empty() && reads.seen.bytes() <= 2 * reads.budget_bytes();
            let coalesces_on = coalesces_on.filter(|dir| keeps && reads.in_flight.insert(*dir));
            QueryGuard { leases: self, asked: keeps.then(|| reads.seen.begin_query()), coalesces_on }
        };

        let answer = shared.query_at_server(&self.session, cred, self.volume, query).await?;
        let mut inner = self.inner.lock();

        let is_bare = matches!(query, Query::Readdir { with_attrs: false, .. });
        let is_too_much = is_bare && matches!(&answer, Answer::Entries { dir, .. } if dir.size > MAX_PREFETCH_ENTRIES);
        if let Some(asked) = asking.asked.take_if(|_| !is_too_much) {
            inner.reads.seen.learn(asked, query, &answer);
            if inner.reads.seen.bytes() > inner.reads.budget_bytes() {
                inner.make_room(0);
                self.wake_write_back.notify_one();
            }
        }
        Ok(inner.local.correct(answer))
    }

    /// Sends a mutation to the group, and updates the cache from its outcome (write-through).
    pub(in crate::lease) async fn write_through(
        &self,
        shared: &Shared,
        cred: &Cred,
        target: Target,
        op: &Op,
    ) -> Result<Outcome, Failed> {
        let change = {
            let mut inner = self.inner.lock();
            inner.reads.enabled.then(|| inner.reads.seen.begin(op))
        };
        let mut changing = MutationGuard { leases: self, change };

        let made = shared.apply_at_server(&self.session, cred, target, op).await;
        // After an ambiguous failure, the mutation may have been applied or may still be.
        if !matches!(made, Err(Failed { ambiguous: true, .. }))
            && let Some(change) = changing.change.take()
        {
            self.inner.lock().reads.seen.end(change, op, made.as_ref().ok());
        }
        made
    }

    /// Waits a bounded time for the requests in flight on a directory.
    pub(in crate::lease) async fn join(&self, shared: &Shared, dir: Ino) {
        let here = self.until(shared, |inner| !inner.is_pending(dir, Instant::now()));
        let _ = tokio::time::timeout(COALESCE_WAIT, here).await;
    }
}
