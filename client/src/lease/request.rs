//! Request routing: a request is served locally, or sent to the server after the work that must precede it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::limits::MAX_LEASES;
use weft_core::name::Name;
use weft_core::namespace::inode::{Dirent, ExtentBody, Kind};
use weft_core::namespace::lease::{Held, Tried, Way};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use super::{Inner, Queued, VolumeLeases};
use crate::client::Shared;
use crate::error::{Error, Result};
use crate::meta::Failed;
use crate::trial::Trial;

/// Removing this many files and then their directory costs no more without a write lease than with one.
const MAX_UNLINKS_WITHOUT_LEASE: u64 = 2;
/// How many times a query waits for other callers' requests: for a release, an acquisition and a listing. The limit is
/// needed because their results may be incomplete, or not usable with this caller's credentials.
const MAX_JOINS: usize = 3;
/// Limit on queued mutations; beyond it new ones block (backpressure).
const MAX_QUEUED: usize = 4096;
/// The same limit in bytes.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// New mutations block while the oldest queued one is older than this.
const MAX_QUEUE_AGE: Duration = Duration::from_secs(1);

/// The next step for a request.
pub(super) enum Step<T> {
    Answer(Result<T, Refusal>),
    /// Send it to the server; a mutation flushes the queue first.
    Server,
    /// Flush the queue and send it to the server, blocking other requests under these write leases meanwhile.
    PassThrough(Vec<Ino>),
    Break(Vec<Ino>),
    /// Acquire a write lease on the directory, or reserve more inode numbers under one.
    AcquireWrite(Ino),
    /// Acquire read leases on these directories first.
    AcquireRead(Vec<Ino>),
    /// Wait for another caller's request on this directory.
    Join(Ino),
    /// Remove this write-leased directory, after the mutations queued under it.
    Remove(Ino),
    Wait,
}

impl VolumeLeases {
    pub(super) async fn apply(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, op: &Op) -> Result<Outcome, Failed> {
        let sure = |error| Failed { error, ambiguous: false };
        if matches!(op, Op::Accessed { .. }) {
            // Leases do not cover atime, but the inodes must exist at the server.
            self.flush(shared).await.map_err(sure)?;
            return shared.apply_at_server(&self.session, cred, self.volume, op).await;
        }
        let trial = Trial::new(&shared.options);
        let mut refused = false;
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            self.session.check().map_err(sure)?;
            let (step, sooner) = {
                let mut inner = self.inner.lock();
                (inner.route_mutation(cred, op, Instant::now()), inner.is_sooner_due())
            };
            match step {
                Step::Answer(answer) => {
                    if sooner {
                        self.wake_write_back.notify_one();
                    }
                    if parent_of_new(op).is_some() {
                        self.refill_inodes(shared, cred);
                    }
                    return answer.map_err(|refusal| sure(Error::Refused(refusal)));
                }
                Step::Server => {
                    let _direct = self.direct.read().await;
                    if self.inner.lock().local.way(op) != Way::Away {
                        continue;
                    }
                    self.flush(shared).await.map_err(sure)?;
                    let outcome = self.write_through(shared, cred, op).await?;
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
                    if matches!(self.inner.lock().local.way(op), Way::Break(_)) {
                        continue;
                    }
                    let Some(_busy) = self.mark_busy(&roots) else { continue };
                    self.flush(shared).await.map_err(sure)?;
                    let outcome = self.write_through(shared, cred, op).await?;
                    if let Outcome::Attr(attr) | Outcome::Copied { attr, .. } = &outcome {
                        self.inner.lock().local.learn(attr);
                    }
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
                Step::Join(dir) => self.join(shared, dir).await,
                Step::Wait => self.wait(&trial, changed).await.map_err(sure)?,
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
        let trial = Trial::new(&shared.options);
        let (mut shared_some, mut joined) = (false, 0);
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            *asked = Instant::now();
            let step = self.inner.lock().route_query(cred, query, *asked);
            match step {
                Step::Answer(answer) => {
                    if matches!(query, Query::Readdir { .. }) {
                        self.start_prefetch(shared);
                    }
                    return answer.map_err(Error::Refused);
                }
                Step::PassThrough(roots) => {
                    let Some(_busy) = self.mark_busy(&roots) else { continue };
                    self.flush(shared).await?;
                    return self.query_server(shared, cred, query).await;
                }
                Step::Wait => self.wait(&trial, changed).await?,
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
                    self.start_prefetch(shared);
                    return answer;
                }
            }
        }
    }

    pub(super) async fn wait(&self, trial: &Trial, changed: impl Future<Output = ()>) -> Result<()> {
        // The timeout also lets the caller notice that a lease has expired.
        let left = trial.left();
        if left.is_zero() {
            return Err(trial.over("could not send the mutations queued under a write lease"));
        }
        let _ = tokio::time::timeout(left.min(MAX_QUEUE_AGE), changed).await;
        Ok(())
    }

    /// Marks write leases as busy with a request at the server. Returns `None` if one is already busy or is being
    /// released.
    pub(super) fn mark_busy(self: &Arc<Self>, roots: &[Ino]) -> Option<BusyGuard> {
        let mut inner = self.inner.lock();
        let shut = |root: &Ino| {
            let closing = inner.closing.contains(root) && !inner.uploading.contains_key(root);
            closing || inner.busy.contains(root) || inner.leaving.contains(root)
        };
        if roots.iter().any(shut) {
            return None;
        }
        inner.busy.extend(roots);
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
        self.leases.inner.lock().busy.retain(|root| !self.roots.contains(root));
        self.leases.changed.notify_waiters();
        // A lease that was recalled meanwhile can be released now.
        self.leases.wake_write_back.notify_one();
    }
}

impl Inner {
    fn route_mutation(&mut self, cred: &Cred, op: &Op, now: Instant) -> Step<Outcome> {
        match self.local.way(op) {
            Way::Away => self.route_unleased(op, now),
            Way::Through(roots)
                if roots.iter().any(|root| !self.is_open(*root, now) && !self.may_join(*root, op, now)) =>
            {
                Step::Wait
            }
            Way::Through(roots) => Step::PassThrough(roots),
            Way::Break(roots) => Step::Break(roots),
            Way::Here(root) if !self.is_open(root, now) && !self.may_join(root, op, now) => Step::Wait,
            Way::Here(_) if self.is_full(now) => Step::Wait,
            Way::Here(root) if parent_of_new(op).is_some() && self.local.numbers_left() == 0 => {
                Step::AcquireWrite(root)
            }
            Way::Here(root) => {
                let time = self.time(now);
                match self.local.apply(root, time, cred, op) {
                    Tried::Done(outcome, item, weight) => {
                        self.stats.held += 1;
                        self.hold(*item, weight, now);
                        Step::Answer(Ok(outcome))
                    }
                    Tried::Refused(refusal) => Step::Answer(Err(refusal)),
                    // Only for files: the server accepts mutations of a leased directory only in a write-back batch.
                    Tried::Elsewhere if matches!(op, Op::Commit(_) | Op::Truncate { .. }) => {
                        Step::PassThrough(vec![root])
                    }
                    Tried::Elsewhere => Step::Break(vec![root]),
                }
            }
        }
    }

    /// Routes a mutation that is not under a write lease, and decides whether to acquire one.
    fn route_unleased(&self, op: &Op, now: Instant) -> Step<Outcome> {
        if let Op::Rmdir { parent, name } = op {
            let (meant, empty) = (self.directory(*parent, name, now), self.local.empty_in(*parent));
            return match meant {
                Some(dir) if !empty.contains(&dir) => Step::Server,
                Some(dir) if self.is_open(dir, now) && !self.is_full(now) => Step::Remove(dir),
                _ if empty.is_empty() => Step::Server,
                // The target may be one of them, and the server would have to recall it.
                _ => Step::Break(empty),
            };
        }
        if !self.writes {
            return Step::Server;
        }
        if let Op::Unlink { parent, .. } = op
            && self.reads.are_held(now)
            && self.reads.seen.names(*parent).is_some_and(|names| names <= MAX_UNLINKS_WITHOUT_LEASE)
        {
            return Step::Server;
        }
        let roots = self.local.roots();
        let full = roots.len() + self.gone.len() >= MAX_LEASES;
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
        match self.local.way_to_ask(query) {
            Way::Away => self.query_cache(cred, query, now),
            Way::Here(root) if !self.is_open(root, now) => Step::Wait,
            Way::Through(roots) if roots.iter().any(|root| !self.is_open(*root, now)) => Step::Wait,
            Way::Here(root) => match self.local.ask(cred, query) {
                Ok(answer) => {
                    self.stats.answered += 1;
                    Step::Answer(answer)
                }
                Err(error) => {
                    tracing::warn!(%error, "the local state under a write lease is incomplete; querying the server");
                    Step::PassThrough(vec![root])
                }
            },
            Way::Through(roots) | Way::Break(roots) => Step::PassThrough(roots),
        }
    }

    /// Whether requests under a write lease may be served locally now.
    fn is_open(&self, root: Ino, now: Instant) -> bool {
        self.is_held(root, now) && !self.closing.contains(&root)
    }

    pub(super) fn is_held(&self, root: Ino, now: Instant) -> bool {
        self.held_until.get(&root).is_some_and(|until| now < *until) && !self.busy.contains(&root)
    }

    /// Whether a mutation may still be queued under a closing lease. That is so for the commit of an already closed
    /// file, for which the release waits.
    fn may_join(&self, root: Ino, op: &Op, now: Instant) -> bool {
        matches!(op, Op::Commit(_))
            && self.is_held(root, now)
            && self.uploading.contains_key(&root)
            && !self.leaving.contains(&root)
    }

    fn is_full(&self, now: Instant) -> bool {
        self.queue.len() >= MAX_QUEUED
            || self.queued_bytes >= MAX_QUEUED_BYTES
            || self.queue.front().is_some_and(|oldest| now.saturating_duration_since(oldest.since) >= MAX_QUEUE_AGE)
    }

    /// The estimate of the group's time. It is monotonic.
    pub(super) fn time(&mut self, now: Instant) -> Timestamp {
        if let Some((time, at)) = self.clock {
            self.last = self.last.max(time.after(now.saturating_duration_since(at)));
        }
        self.last
    }

    /// The time closest to `local` that the group's clock may show `now`. The clock runs on from there: later changes must
    /// not get this same time until it has caught up.
    pub(super) fn reconcile_time(&mut self, local: Timestamp, now: Instant) -> Timestamp {
        let Some((time, at)) = self.clock else { return local };
        let running = time.after(now.saturating_duration_since(at));
        let latest = running.after(self.clock_error);
        if local > running {
            let lead = Duration::from_nanos(u64::try_from(nanos(local.min(latest)) - nanos(running)).unwrap_or(0));
            self.clock = Some((running.after(lead), now));
            self.clock_error -= lead;
        }
        self.time(now)
    }

    /// Takes the group's `time` from a reply to a request that was `sent` and came back `now`. A late reply must not set
    /// the clock back: changes would all get the same timestamp until it had caught up.
    pub(super) fn set_clock(&mut self, time: Timestamp, sent: Instant, now: Instant) {
        let running = self.clock.map_or(time, |(earlier, at)| earlier.after(now.saturating_duration_since(at)));
        self.clock = Some((running.min(time.after(now.saturating_duration_since(sent))).max(time), now));
        self.clock_error = now.saturating_duration_since(sent);
    }

    pub(super) fn hold(&mut self, item: Held, weight: usize, now: Instant) {
        let bytes = 256 + bytes_of(&item.op);
        self.queued_bytes += bytes;
        self.queue.push_back(Queued { item, weight, bytes, since: now, waiter: None });
        self.next += 1;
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

/// The approximate size of an operation's payload.
fn bytes_of(op: &Op) -> usize {
    match op {
        Op::Commit(commit) => commit
            .extents
            .iter()
            .map(|extent| match &extent.body {
                ExtentBody::Inline(bytes) => 32 + bytes.len(),
                _ => 64,
            })
            .sum(),
        Op::SetXattr { value, .. } => value.len(),
        Op::Symlink { target, .. } => target.len(),
        _ => 0,
    }
}

fn nanos(time: Timestamp) -> i128 {
    i128::from(time.secs) * 1_000_000_000 + i128::from(time.nanos)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{DIR, inner};
    use super::*;

    #[test]
    fn mutation_goes_to_the_server_when_removed_directories_hold_all_leases() {
        let (mut inner, cred, now) = (inner(), Cred::root(), Instant::now());
        inner.fresh.push_back((DIR, now));
        let op = Op::Mkdir { parent: DIR, name: Name::parse("new").expect("a name"), mode: 0o755 };
        assert!(matches!(inner.route_mutation(&cred, &op, now), Step::AcquireWrite(dir) if dir == DIR));
        (0..MAX_LEASES as u64).for_each(|nth| inner.removed(Ino(100 + nth), now));
        // There is no live lease to break, and trying to would loop forever.
        assert!(matches!(inner.route_mutation(&cred, &op, now), Step::Server));
    }
}
