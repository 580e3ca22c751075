//! Cluster-wide file locks.
//!
//! A client tracks the locks of its own processes ([`LockSet`]). Each request ([`crate::namespace::op::Op::Lock`])
//! carries the client's complete lock set for the file. The group keeps one record per session and file, and checks
//! only for conflicts between sessions. Requests are therefore idempotent, and the next one resolves any doubt left by
//! a lost reply.
//!
//! If no other session has locks on a file, a session can get a *delegation* (`alone`) and then grants locks locally. A
//! request from another session fails with [`Refusal::Locked`] and `yields` set. The leader then recalls the
//! delegation, and its holder reports the locks that its processes really hold. The append lock is recalled in the same
//! way. The locks of an ended session are ignored, even if their record still exists.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::codec;
pub use crate::deprecated::namespace_lock::*;
use crate::ids::{ClientId, Ino, SpaceId, VolumeId};
use crate::keys;
use crate::namespace::{records, session};
use crate::record::{Head, Locks};
use crate::refusal::Refusal;
use crate::span::Span;
use crate::view::{Overlay, View, ViewError};

/// The maximum number of lock records removed when a session ends. The rest are ignored, and removed lazily.
const MAX_EAGER_REMOVALS: usize = 2048;

/// Locks of different kinds never conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockKind {
    /// A byte-range lock, as with `fcntl`.
    Range,
    /// A whole-file lock, as with `flock`.
    Whole,
    /// The append lock, held by a client on behalf of all its processes. It is recalled when another client needs it.
    End,
}

/// A lock of one owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    /// Only locks of the same kind conflict.
    pub kind: LockKind,
    /// The lock owner, unique within one client.
    pub owner: u64,
    /// The locked range.
    pub span: Span,
    /// Exclusive if true, shared if false.
    pub write: bool,
    /// The process that took it, reported to conflicting callers.
    pub pid: u32,
}

impl Lock {
    /// The append lock.
    pub const END: Lock =
        Lock { kind: LockKind::End, owner: 0, span: Span { start: 0, end: u64::MAX }, write: true, pid: 0 };

    /// Whether two locks conflict if they have different owners.
    pub fn collides(&self, other: &Lock) -> bool {
        self.kind == other.kind && (self.write || other.write) && self.span.overlap(other.span).is_some()
    }

    fn is_of(&self, kind: LockKind, owner: u64) -> bool {
        (self.kind, self.owner) == (kind, owner)
    }

    fn sort_key(&self) -> (LockKind, u64, u64) {
        (self.kind, self.owner, self.span.start)
    }
}

/// One client's locks on a file, sorted by kind, owner and offset. The locks of one kind and owner do not overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockSet(Vec<Lock>);

impl LockSet {
    /// Validates a list of locks. `None` if they are unsorted, overlap, or include an empty range.
    pub fn parse(locks: Vec<Lock>) -> Option<LockSet> {
        let apart = |pair: &[Lock]| {
            let [one, next] = pair else { return true };
            if one.is_of(next.kind, next.owner) {
                one.span.end <= next.span.start
            } else {
                (one.kind, one.owner) < (next.kind, next.owner)
            }
        };
        let good = locks.iter().all(|lock| lock.span.start < lock.span.end) && locks.windows(2).all(apart);
        good.then_some(LockSet(locks))
    }

    /// The locks, in order.
    pub fn iter(&self) -> std::slice::Iter<'_, Lock> {
        self.0.iter()
    }

    /// The number of locks.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no locks.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether an owner holds any lock of a kind.
    pub fn has(&self, kind: LockKind, owner: u64) -> bool {
        self.0.iter().any(|lock| lock.is_of(kind, owner))
    }

    /// The first lock of another owner that conflicts with `wanted`.
    pub fn first_conflict(&self, wanted: &Lock) -> Option<&Lock> {
        self.0.iter().find(|held| held.owner != wanted.owner && held.collides(wanted))
    }

    /// Sets a lock, replacing its owner's locks in that range and merging with adjacent ones. The caller checks for
    /// conflicts first.
    pub fn set(&mut self, mut lock: Lock) {
        self.clear(lock.kind, lock.owner, lock.span);
        let mut at = self.0.partition_point(|held| held.sort_key() < lock.sort_key());
        let joins = |one: &Lock, next: &Lock| {
            one.is_of(next.kind, next.owner) && one.write == next.write && one.span.end == next.span.start
        };
        if self.0.get(at).is_some_and(|next| joins(&lock, next)) {
            lock.span.end = self.0.remove(at).span.end;
        }
        if at > 0 && joins(&self.0[at - 1], &lock) {
            at -= 1;
            lock.span.start = self.0.remove(at).span.start;
        }
        self.0.insert(at, lock);
    }

    /// Unlocks a range for an owner. The parts of its locks outside the range remain.
    pub fn clear(&mut self, kind: LockKind, owner: u64, span: Span) {
        let mut left = Vec::with_capacity(self.0.len() + 1);
        for held in self.0.drain(..) {
            if !held.is_of(kind, owner) || held.span.overlap(span).is_none() {
                left.push(held);
                continue;
            }
            for part in [
                Span { start: held.span.start, end: held.span.end.min(span.start) },
                Span { start: held.span.start.max(span.end), end: held.span.end },
            ] {
                if part.start < part.end {
                    left.push(Lock { span: part, ..held });
                }
            }
        }
        self.0 = left;
    }
}

/// A conflicting lock, as reported by `F_GETLK`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockConflict {
    /// The client that holds it.
    pub client: ClientId,
    /// The lock.
    pub lock: Lock,
}

/// The locks of all other sessions on a file.
pub(crate) struct Others {
    /// Open sessions, sorted by client.
    pub(crate) live: Vec<(ClientId, Locks)>,
    /// The keys of records that belong to ended sessions.
    pub(crate) dead: Vec<Bytes>,
}

impl Others {
    /// The conflict that prevents a session from holding `wanted`, if any. Ordinary locks are reported before
    /// recallable ones.
    pub(crate) fn refusal(&self, space: SpaceId, ino: Ino, wanted: &LockSet) -> Option<Refusal> {
        let refusal = |client: ClientId, yields| Refusal::Locked { ino, client, space, yields };
        let mut recallable_holder = None;
        for (client, Locks { alone, held }) in &self.live {
            let collides = |theirs: &&Lock| wanted.iter().any(|lock| lock.collides(theirs));
            if *alone && !wanted.is_empty() {
                // Only the holder of the delegation knows its locks.
                recallable_holder = Some(*client);
                continue;
            }
            for theirs in held.iter().filter(collides) {
                match theirs.kind {
                    LockKind::End => recallable_holder = Some(*client),
                    LockKind::Range | LockKind::Whole => return Some(refusal(*client, false)),
                }
            }
        }
        recallable_holder.map(|client| refusal(client, true))
    }
}

/// The locks on a file of all sessions except that of `client`.
pub(crate) fn others(
    view: &dyn View,
    volume: VolumeId,
    space: SpaceId,
    ino: Ino,
    client: ClientId,
) -> Result<Others, ViewError> {
    let mut others = Others { live: Vec::new(), dead: Vec::new() };
    for (key, holder, locks) in all_of(view, volume, ino)? {
        if holder == client {
            continue;
        }
        match session::is_open(view, holder, space)? {
            true => others.live.push((holder, locks)),
            false => others.dead.push(key),
        }
    }
    Ok(others)
}

fn all_of(view: &dyn View, volume: VolumeId, ino: Ino) -> Result<Vec<(Bytes, ClientId, Locks)>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::locks_of(volume, ino), |key, value| {
        let (_, _, client) = keys::lock_holder(key).map_err(|err| records::damaged(key, &err))?;
        let locks = codec::decode(value).map_err(|err| records::damaged(key, &err))?;
        found.push((Bytes::copy_from_slice(key), client, locks));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// The space of a volume, and so of the sessions that lock its files.
///
/// # Errors
/// The store failed.
pub fn space_of(view: &dyn View, volume: VolumeId) -> Result<Option<SpaceId>, ViewError> {
    Ok(records::get::<Head>(view, &keys::head(volume))?.map(|head| head.space))
}

/// The error that a lock request would get because of other sessions' locks, if any.
///
/// # Errors
/// The store failed.
pub fn refusal(
    view: &dyn View,
    volume: VolumeId,
    ino: Ino,
    client: ClientId,
    wanted: &LockSet,
) -> Result<Option<Refusal>, ViewError> {
    let Some(space) = space_of(view, volume)? else { return Ok(None) };
    Ok(others(view, volume, space, ino, client)?.refusal(space, ino, wanted))
}

/// Whether an open session holds something recallable on a file: a delegation or the append lock.
///
/// # Errors
/// The store failed.
pub fn yields(view: &dyn View, volume: VolumeId, ino: Ino, client: ClientId) -> Result<bool, ViewError> {
    let locks: Option<Locks> = records::get(view, &keys::locks(volume, ino, client))?;
    if !locks.is_some_and(|locks| locks.alone || locks.held.has(LockKind::End, Lock::END.owner)) {
        return Ok(false);
    }
    space_of(view, volume)?.map_or(Ok(false), |space| session::is_open(view, client, space))
}

/// A blocked lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockRequest {
    /// The file's volume.
    pub volume: VolumeId,
    /// The file.
    pub ino: Ino,
    /// The waiting client.
    pub client: ClientId,
    /// The requested lock.
    pub lock: Lock,
}

/// All locks that conflict with a request, from any owner and client.
///
/// # Errors
/// The store failed. The inner error is [`Refusal::Locked`] if another client has a delegation, which must be recalled
/// first.
pub fn conflicting_locks(view: &dyn View, wait: &LockRequest) -> Result<Result<Vec<LockConflict>, Refusal>, ViewError> {
    let LockRequest { volume, ino, client, lock } = *wait;
    let mut found = Vec::new();
    let Some(space) = space_of(view, volume)? else { return Ok(Ok(found)) };
    for (_, holder, Locks { alone, held }) in all_of(view, volume, ino)? {
        let own = holder == client;
        if !own && !session::is_open(view, holder, space)? {
            continue;
        }
        if alone && !own {
            return Ok(Err(Refusal::Locked { ino, client: holder, space, yields: true }));
        }
        let conflicts = |held: &&Lock| held.collides(&lock) && !(own && held.owner == lock.owner);
        found.extend(held.iter().filter(conflicts).map(|lock| LockConflict { client: holder, lock: *lock }));
    }
    Ok(Ok(found))
}

/// Deadlock detection: whether `new` would close a cycle in the wait-for graph. As on a local file system, only
/// byte-range locks are checked.
///
/// # Errors
/// The store failed.
pub fn would_deadlock(view: &dyn View, new: &LockRequest, waiting: &[LockRequest]) -> Result<bool, ViewError> {
    if new.lock.kind != LockKind::Range {
        return Ok(false);
    }
    let mut seen = BTreeSet::new();
    let mut next = vec![*new];
    while let Some(wait) = next.pop() {
        for LockConflict { client, lock } in conflicting_locks(view, &wait)?.unwrap_or_default() {
            let owner = (client, lock.owner);
            if owner == (new.client, new.lock.owner) {
                return Ok(true);
            }
            if seen.insert(owner) {
                let waits =
                    |wait: &&LockRequest| (wait.client, wait.lock.owner) == owner && wait.lock.kind == LockKind::Range;
                next.extend(waiting.iter().filter(waits));
            }
        }
    }
    Ok(false)
}

/// The open sessions that hold a lock or a delegation.
///
/// # Errors
/// The store failed.
pub fn holders(view: &dyn View) -> Result<BTreeSet<(ClientId, SpaceId)>, ViewError> {
    let mut found = BTreeSet::new();
    records::scan(view, keys::all_locks(), |key, _| {
        let (volume, _, client) = keys::lock_holder(key).map_err(|err| records::damaged(key, &err))?;
        if let Some(space) = space_of(view, volume)?
            && session::is_open(view, client, space)?
        {
            found.insert((client, space));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Releases the locks of a session that is ending.
pub(crate) fn end_of(out: &mut Overlay<'_>, client: ClientId, space: SpaceId) -> Result<(), ViewError> {
    let mut gone = Vec::new();
    let view: &dyn View = &*out;
    records::scan(view, keys::all_locks(), |key, _| {
        let (volume, _, holder) = keys::lock_holder(key).map_err(|err| records::damaged(key, &err))?;
        if holder == client && space_of(view, volume)?.is_none_or(|of| of == space) {
            gone.push(Bytes::copy_from_slice(key));
        }
        Ok(if gone.len() < MAX_EAGER_REMOVALS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    gone.into_iter().for_each(|key| out.remove(key));
    Ok(())
}
