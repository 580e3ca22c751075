//! Request routing: a request is served locally, or sent to the server after the work that must precede it.

use std::sync::Arc;

use tokio::time::Instant;
use weft_core::access::WRITE;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::limits::MAX_LEASES;
use weft_core::name::Name;
use weft_core::namespace::inode::{Dirent, Kind};
use weft_core::namespace::lease::{LocalResult, Route};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;

use super::queue::MAX_QUEUE_AGE;
use super::{Inner, VolumeLeases};
use crate::client::Shared;
use crate::error::{Error, Result};
use crate::fence::Target;
use crate::meta::Failed;
use crate::retry::Retry;

/// Removing this many files and then their directory costs no more without a write lease than with one.
const MAX_UNLINKS_WITHOUT_LEASE: u64 = 2;
/// How many times a query waits for other callers' requests: for a release, an acquisition and a listing. The limit is
/// needed because their results may be incomplete, or not usable with this caller's credentials.
const MAX_JOINS: usize = 3;
/// How many times a request waits for removal leases. A listing may have more subdirectories than can be leased.
const MAX_REMOVAL_ROUNDS: usize = 2;

/// The next step for a request.
pub(super) enum Step<T> {
    Answer(Result<T, Refusal>),
    /// Send it to the server; a mutation flushes the queue first.
    Server,
    /// Flush the queue and send it to the server, blocking other requests under these write leases meanwhile.
    PassThrough(Vec<Ino>),
    /// Downgrade or release these write leases first.
    Break(Vec<Ino>),
    /// Acquire a write lease on the directory, or reserve more inode numbers under one.
    AcquireWrite(Ino),
    /// Acquire read leases on these directories first.
    AcquireRead(Vec<Ino>),
    /// Acquire a removal lease on this directory first, and on those that are expected next.
    AcquireForRemoval(Ino),
    /// Wait for another caller's request on this directory.
    Join(Ino),
    /// Remove this write-leased directory, after the mutations queued under it.
    Remove(Ino),
    Wait,
}

impl VolumeLeases {
    pub(super) async fn apply(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        cred: &Cred,
        target: Target,
        op: &Op,
    ) -> Result<Outcome, Failed> {
        let sure = |error| Failed { error, ambiguous: false };
        if matches!(op, Op::Accessed { .. }) {
            // Leases do not cover atime, but the inodes must exist at the server.
            self.flush(shared).await.map_err(sure)?;
            return shared.apply_at_server(&self.session, cred, self.volume, op).await;
        }

        let retry = Retry::new(&shared.options);
        let mut refused = false;
        // In a guarded volume, only the server decides a link into another directory.
        let is_guarded_link = matches!(op, Op::Link { .. }) && shared.servers.is_guarded(self.session.space);

        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();

            self.session.check().map_err(sure)?;
            // Decided for each mutation: after a suspend, the credential may have expired since the last one.
            let may_defer = shared.options.write_leases && shared.may_defer(&self.session);
            let (step, sooner) = {
                let mut inner = self.inner.lock();
                // Under the lock: a lease that is held now may have been acquired with a newer map than the target.
                target.check(&shared.topology.index()).map_err(|refusal| sure(Error::Refused(refusal)))?;

                inner.writes.enabled = may_defer;
                let step = match is_guarded_link.then(|| inner.local.route(op)) {
                    Some(Route::Here(root)) if !inner.links_in_place(cred, op) => Step::Break(vec![root]),
                    _ => inner.route_mutation(cred, op, Instant::now()),
                };
                (step, inner.queue.is_sooner_due())
            };

            match step {
                Step::Answer(answer) => {
                    if sooner {
                        self.wake_write_back.notify_one();
                    }
                    if parent_of_new(op).is_some() || matches!(op, Op::Commit(_)) {
                        self.refill(shared, cred);
                    } else if matches!(op, Op::Rmdir { .. }) {
                        self.lease_ahead(shared, cred);
                    }
                    return answer.map_err(|refusal| sure(Error::Refused(refusal)));
                }
                Step::Server => {
                    let _direct = self.direct.read().await;
                    if self.inner.lock().local.route(op) != Route::Away {
                        continue;
                    }

                    self.flush(shared).await.map_err(sure)?;
                    let outcome = self.write_through(shared, cred, target, op).await?;
                    self.inner.lock().observe_mutation(op, &outcome, Instant::now());
                    return Ok(outcome);
                }
                Step::PassThrough(roots) => {
                    // Only a copy reaches outside these leases, possibly into a directory that is being leased, and
                    // must then break that lease. Other operations must not wait for the lock, because a recall waits
                    // for them.
                    let _direct = match op {
                        Op::CopyRange { .. } => Some(self.direct.read().await),
                        _ => None,
                    };

                    if matches!(self.inner.lock().local.route(op), Route::Break(_)) {
                        continue;
                    }
                    if self.inner.lock().awaits_pledges(&roots, op) {
                        drop(_direct);
                        self.wait(shared, &retry, changed).await.map_err(sure)?;
                        continue;
                    }

                    let Some(busy) = self.mark_busy(&roots) else { continue };
                    // A busy lease takes no pledges, but one may have come just before.
                    if self.inner.lock().awaits_pledges(&roots, op) {
                        continue;
                    }

                    self.flush(shared).await.map_err(sure)?;
                    self.give_back_room(shared, &roots).await.map_err(sure)?;
                    let outcome = self.write_through(shared, cred, target, op).await?;
                    if let Outcome::Attr(attr) | Outcome::Copied { attr, .. } = &outcome {
                        self.inner.lock().local.learn(attr);
                    }

                    drop(busy);
                    return Ok(outcome);
                }
                Step::Remove(dir) if !refused => match self.remove(shared, cred, op, dir).await? {
                    Some(outcome) => return Ok(outcome),
                    None => refused = true,
                },
                Step::Remove(dir) => self.downgrade_or_release(shared, vec![dir]).await.map_err(sure)?,
                Step::Break(roots) => self.downgrade_or_release(shared, roots).await.map_err(sure)?,
                Step::AcquireWrite(dir) => self.acquire_write(shared, cred, dir).await,
                Step::AcquireRead(dirs) => self.acquire_reads(shared, cred, dirs).await,
                Step::AcquireForRemoval(dir) => self.acquire_for_removal(shared, cred, dir).await,
                Step::Join(dir) => self.join(shared, dir).await,
                Step::Wait => self.wait(shared, &retry, changed).await.map_err(sure)?,
            }
        }
    }

    pub(super) async fn query(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        cred: &Cred,
        query: &Query,
        asked: &mut Instant,
    ) -> Result<Answer> {
        let retry = Retry::new(&shared.options);
        let mut shared_some = false;
        let mut joined = 0;
        let mut removal_rounds = 0;

        // In a guarded volume, a read lease vouches only for the right to read.
        let writes = matches!(query, Query::Open { write: true, .. })
            || matches!(query, Query::Access { mask, .. } if mask & WRITE != 0);
        let asks_to_write = writes && shared.servers.is_guarded(self.session.space);

        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();

            *asked = Instant::now();
            let step = {
                let mut inner = self.inner.lock();
                match asks_to_write && inner.local.route_query(query) == Route::Away {
                    true => Step::Server,
                    false => inner.route_query(cred, query, *asked),
                }
            };

            match step {
                Step::Answer(answer) => {
                    if matches!(query, Query::Readdir { .. }) {
                        self.prefetch_after(shared, cred, query);
                    }
                    return answer.map_err(Error::Refused);
                }
                Step::PassThrough(roots) => {
                    let Some(_busy) = self.mark_busy(&roots) else { continue };
                    self.flush(shared).await?;
                    return self.query_server(shared, cred, query).await;
                }
                Step::AcquireForRemoval(dir) if removal_rounds < MAX_REMOVAL_ROUNDS => {
                    removal_rounds += 1;
                    self.acquire_for_removal(shared, cred, dir).await;
                }
                Step::AcquireForRemoval(_) => {
                    self.flush(shared).await?;
                    return self.query_server(shared, cred, query).await;
                }
                Step::Wait => self.wait(shared, &retry, changed).await?,
                // Only once per query: the next query acquires further leases.
                Step::AcquireRead(dirs) if !std::mem::replace(&mut shared_some, true) => {
                    self.acquire_reads(shared, cred, dirs).await
                }
                Step::Join(dir) if joined < MAX_JOINS => {
                    joined += 1;
                    self.join(shared, dir).await;
                }
                Step::Server
                | Step::Break(_)
                | Step::AcquireWrite(_)
                | Step::AcquireRead(_)
                | Step::Join(_)
                | Step::Remove(_) => {
                    let answer = self.query_server(shared, cred, query).await;
                    // Prefetch only after the foreground query.
                    self.prefetch_after(shared, cred, query);
                    return answer;
                }
            }
        }
    }

    fn prefetch_after(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, query: &Query) {
        self.start_prefetch(shared);
        if let Query::Readdir { dir, after: None, with_attrs, .. } = query {
            self.walk_on(shared, cred, *dir, *with_attrs);
        }
    }

    pub(super) async fn wait(&self, shared: &Shared, retry: &Retry, changed: impl Future<Output = ()>) -> Result<()> {
        // No lease is renewed or released, and no batch applied, while the credential is rejected.
        shared.require_credential(&self.session).await?;

        // The timeout also lets the caller notice that a lease has expired.
        let left = retry.left();
        if left.is_zero() {
            return Err(retry.over("could not send the mutations queued under a write lease"));
        }
        let _ = tokio::time::timeout(left.min(MAX_QUEUE_AGE), changed).await;
        Ok(())
    }

    /// Marks write leases as busy with a request at the server. Returns `None` if one is already busy or is being
    /// released.
    pub(super) fn mark_busy(self: &Arc<Self>, roots: &[Ino]) -> Option<BusyGuard> {
        let mut inner = self.inner.lock();
        let shut = |root: &Ino| {
            let state = inner.states.get(*root);
            state.is_closed() && !inner.uploads.any_under(*root) || state.is_sent() || inner.writes.busy.contains(root)
        };
        if roots.iter().any(shut) {
            return None;
        }

        inner.writes.busy.extend(roots);
        Some(BusyGuard { leases: self.clone(), roots: roots.to_vec() })
    }
}

/// Guard returned by [`VolumeLeases::mark_busy`].
pub(super) struct BusyGuard {
    leases: Arc<VolumeLeases>,
    roots: Vec<Ino>,
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.leases.inner.lock().writes.busy.retain(|root| !self.roots.contains(root));
        self.leases.changed.notify_waiters();
        // A lease that was recalled meanwhile can be released now.
        self.leases.wake_write_back.notify_one();
    }
}

impl Inner {
    /// Whether `op` links a file into the directory that it is in.
    fn links_in_place(&self, cred: &Cred, op: &Op) -> bool {
        let Op::Link { ino, parent, .. } = op else { return false };
        matches!(self.local.query(cred, &Query::Getattr { ino: *ino }), Ok(Ok(Answer::Attr(attr))) if attr.parent == *parent)
    }

    /// Whether a request must wait before it gives back the leases' reservations, because closed files count on them.
    fn awaits_pledges(&mut self, roots: &[Ino], op: &Op) -> bool {
        roots.iter().any(|root| {
            self.local.budget(*root).is_some_and(|budget| {
                // That file's commit may be waiting for this request, or be it.
                op.footprint().inode().into_iter().for_each(|file| budget.end_pledge(file));
                budget.has_pledges()
            })
        })
    }

    fn route_mutation(&mut self, cred: &Cred, op: &Op, now: Instant) -> Step<Outcome> {
        match self.local.route(op) {
            Route::Away => self.route_unleased(op, now),
            Route::Through(roots)
                if roots.iter().any(|root| !self.is_open(*root, now) && !self.may_join(*root, op, now)) =>
            {
                Step::Wait
            }
            Route::Through(roots) => Step::PassThrough(roots),
            Route::Break(roots) => Step::Break(roots),
            Route::Here(root) if !self.is_open(root, now) && !self.may_join(root, op, now) => Step::Wait,
            // A commit may still be queued: a close or sync then waits for the queue.
            Route::Here(root) if !self.writes.enabled && !matches!(op, Op::Commit(_)) => Step::Break(vec![root]),
            Route::Here(_) if self.queue.is_full(now) => Step::Wait,
            Route::Here(root) if parent_of_new(op).is_some() && self.local.numbers_left() == 0 => {
                Step::AcquireWrite(root)
            }
            Route::Here(root) if let Some(step) = self.before_rmdir(root, op, now) => step,
            Route::Here(root) => {
                let time = self.clock.time(now);
                match self.local.apply(root, time, cred, op) {
                    LocalResult::Done(outcome, item, weight) => {
                        self.stats.held += 1;
                        self.queue.push(*item, weight, None, now);
                        self.note_queued(root, &outcome, now);
                        Step::Answer(Ok(outcome))
                    }
                    LocalResult::Refused(refusal) => Step::Answer(Err(refusal)),
                    LocalResult::Elsewhere if self.is_open(root, now) && self.has_given_back(root) => {
                        Step::AcquireWrite(root)
                    }
                    // Only for files: the server accepts mutations of a leased directory only in a write-back batch.
                    LocalResult::Elsewhere if matches!(op, Op::Commit(_) | Op::Truncate { .. }) => {
                        Step::PassThrough(vec![root])
                    }
                    LocalResult::Elsewhere => Step::Break(vec![root]),
                }
            }
        }
    }

    /// Routes a mutation that is not under a write lease, and decides whether to acquire one.
    fn route_unleased(&self, op: &Op, now: Instant) -> Step<Outcome> {
        if let Some(dir) = op.removes_from().filter(|dir| self.is_removal_due(*dir, now)) {
            return Step::AcquireForRemoval(dir);
        }

        if let Op::Rmdir { parent, name } = op {
            let meant = self.directory(*parent, name, now);
            let empty = self.local.empty_in(*parent);
            return match meant {
                Some(dir) if !empty.contains(&dir) => Step::Server,
                Some(dir) if self.writes.enabled && self.is_open(dir, now) && !self.queue.is_full(now) => {
                    Step::Remove(dir)
                }
                _ if empty.is_empty() => Step::Server,
                // The target may be one of them, and the server would have to recall it.
                _ => Step::Break(empty),
            };
        }

        if !self.writes.enabled {
            return Step::Server;
        }
        if let Op::Unlink { parent, .. } = op
            && self.reads.are_held(now)
            && self.reads.seen.names(*parent).is_some_and(|names| names <= MAX_UNLINKS_WITHOUT_LEASE)
        {
            return Step::Server;
        }

        let is_ordinary = |dir: &Ino| !self.writes.for_removal.contains(dir);
        let roots: Vec<Ino> = self.local.roots().into_iter().filter(is_ordinary).collect();
        let full = roots.len() + self.writes.removed.keys().copied().filter(is_ordinary).count() >= MAX_LEASES;
        let is_fresh = |dir: &Ino| self.is_fresh(*dir) && parent_of_new(op).is_some();
        let is_free = |dir: &Ino| !self.reads.acquiring.contains(dir) && !self.is_ending(*dir);
        match changed_in(op).filter(|dir| is_free(dir) && (is_fresh(dir) || self.is_worth_leasing(*dir, full, now))) {
            // Inode numbers increase, so the first lease is the oldest. If there is none, removed directories hold all
            // the leases.
            Some(_) if full => roots.first().map_or(Step::Server, |oldest| Step::Break(vec![*oldest])),
            Some(dir) => Step::AcquireWrite(dir),
            None => Step::Server,
        }
    }

    /// The directory that a name resolves to, if that is cached.
    fn directory(&self, parent: Ino, name: &Name, now: Instant) -> Option<Ino> {
        match self.reads.are_held(now).then(|| self.reads.seen.named(parent, name)).flatten() {
            Some(Dirent::Inode { ino, kind: Kind::Directory }) => Some(ino),
            _ => None,
        }
    }

    fn route_query(&mut self, cred: &Cred, query: &Query, now: Instant) -> Step<Answer> {
        match self.local.route_query(query) {
            Route::Away if let Some(dir) = self.listed_for_removal(query, now) => Step::AcquireForRemoval(dir),
            Route::Away => self.query_cache(cred, query, now),
            Route::Here(root) if !self.is_open(root, now) => Step::Wait,
            Route::Through(roots) if roots.iter().any(|root| !self.is_open(*root, now)) => Step::Wait,
            Route::Here(root) if let Some(step) = self.before_query(root, query, now) => step,
            Route::Here(root) => match self.local.query(cred, query) {
                Ok(answer) => {
                    self.stats.answered += 1;
                    Step::Answer(answer)
                }
                // A file with several links is not cached.
                Err(_) if self.local.is_for_removal(root) => Step::PassThrough(Vec::new()),
                Err(error) => {
                    tracing::warn!(%error, "the local state under a write lease is incomplete; querying the server");
                    Step::PassThrough(vec![root])
                }
            },
            Route::Through(roots) | Route::Break(roots) => Step::PassThrough(roots),
        }
    }

    /// Whether requests under a write lease may be served locally now.
    pub(super) fn is_open(&self, root: Ino, now: Instant) -> bool {
        self.is_held(root, now) && !self.states.get(root).is_closed()
    }

    /// Whether a write lease has not expired and is not busy with a request at the server.
    pub(super) fn is_held(&self, root: Ino, now: Instant) -> bool {
        self.writes.expiry.get(&root).is_some_and(|until| self.is_unexpired(*until, now))
            && !self.writes.busy.contains(&root)
    }

    /// Whether a mutation may still be queued under a closed lease. That is so for the commit of an already closed
    /// file, for which the release waits.
    fn may_join(&self, root: Ino, op: &Op, now: Instant) -> bool {
        matches!(op, Op::Commit(_))
            && self.is_held(root, now)
            && self.uploads.any_under(root)
            && !self.states.get(root).is_sent()
    }
}

/// The directory in which an operation creates an inode.
pub(super) fn parent_of_new(op: &Op) -> Option<Ino> {
    op.footprint().creates_in()
}

/// The single directory in which an operation creates, renames or removes an entry, if the operation suggests that more
/// will follow.
pub(super) fn changed_in(op: &Op) -> Option<Ino> {
    match op {
        Op::Unlink { parent, .. } => Some(*parent),
        Op::Rename { parent, new_parent, .. } => (parent == new_parent).then_some(*parent),
        _ => parent_of_new(op),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{DIR, inner};
    use super::*;

    #[test]
    fn mutation_goes_to_the_server_when_removed_directories_hold_all_leases() {
        let mut inner = inner();
        let cred = Cred::root();
        let now = Instant::now();
        inner.writes.fresh.push_back((DIR, now));
        let op = Op::Mkdir { parent: DIR, name: Name::parse("new").expect("a name"), mode: 0o755 };
        assert!(matches!(inner.route_mutation(&cred, &op, now), Step::AcquireWrite(dir) if dir == DIR));
        (0..MAX_LEASES as u64).for_each(|nth| inner.removed(Ino(100 + nth), now));
        // There is no live lease to break, and trying to would loop forever.
        assert!(matches!(inner.route_mutation(&cred, &op, now), Step::Server));
    }
}
