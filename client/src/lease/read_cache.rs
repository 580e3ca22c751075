//! Read leases: the metadata cache, its TTLs, and prefetching.
//!
//! The client acquires a read lease on a directory that it reads repeatedly, and on its siblings when it is traversing
//! them. Query results obtained under the lease are cached in [`ReadCache`], and the results likely to be needed next are
//! prefetched. One log entry acquires or releases many leases.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::entry::Cred;
use weft_core::ids::{Ino, SpaceId, VolumeId};
use weft_core::limits::{LEASE_MS, MAX_LEASES_AT_ONCE, MAX_READ_LEASES, MAX_READDIR};
use weft_core::name::Name;
use weft_core::namespace::inode::{Attr, Dirent, Kind};
use weft_core::namespace::lease::{PendingMutation, PendingQuery, ReadCache};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};

use super::invalidate::MAX_TTL;
use super::request::Step;
use super::{CACHE_BUDGET_BYTES, Inner, VolumeLeases};
use crate::client::Shared;
use crate::error::Result;
use crate::meta::Failed;
use crate::session::Session;

/// Concurrent prefetch tasks. There are few because concurrent replies share the network and the servers: with many,
/// the first would arrive hardly before the last, and foreground queries would be delayed as much.
const PREFETCH_TASKS: usize = 4;
/// Capacity of the prefetch queue.
const MAX_PREFETCH_QUEUE: usize = 256;
/// The number of sibling directories listed ahead of a traversal.
const PREFETCH_WINDOW: usize = 32;
/// A directory with more entries is not prefetched, and its listing without attributes is not cached.
const MAX_PREFETCH_ENTRIES: u64 = 16 << 10;
/// The cost, in queries, of a lease that is soon recalled. It doubles with each denial, up to the limit below.
const LEASE_COST: u64 = 12;
const MAX_COST_DOUBLINGS: u32 = 8;
/// The cost of a listing, in queries: a fixed part, plus one for each so many entries.
const LISTING_COST: u64 = 4;
const ENTRIES_PER_QUERY: u64 = 32;
/// Capacity of the tables of cache misses and of denials.
const MAX_TRACKED_MISSES: usize = 4096;
/// How long a query waits for a lease.
const ACQUIRE_WAIT: Duration = Duration::from_secs(1);
/// How long a query waits for another caller's request that may answer it.
const COALESCE_WAIT: Duration = Duration::from_millis(20);
/// How long a read waits for a release to finish so that it can reacquire the lease.
const REACQUIRE_WAIT: Duration = Duration::from_millis(50);
/// How long reads stop requesting a lease after two denials in a row. A single denial may be due to a write lease,
/// which the read's next request recalls.
const DENIAL_BACKOFF: Duration = Duration::from_secs(1);
/// A file unchanged for this long is assumed not to be a temporary file, renamed or removed as soon as it is written.
const STABLE_AGE: Duration = Duration::from_millis(250);

/// A session's read leases in one volume, and their cache.
pub(super) struct Reads {
    /// Whether read leases are enabled.
    enabled: bool,
    pub(super) seen: ReadCache,
    /// When all of them expire unless they are renewed.
    until: Option<Instant>,
    /// How many times the group is known to have revoked all of them.
    lost: u64,
    /// Directories whose lease is being acquired.
    pub(super) acquiring: BTreeSet<Ino>,
    /// Recent denials by directory: the number in a row, and the time of the last.
    denied: BTreeMap<Ino, (u32, Instant)>,
    /// Recent cache misses, by directory and kind.
    misses: BTreeSet<(Ino, MissKind)>,
    /// The prefetch queue, with the credentials to use. Work for the current directory goes first, then the directories
    /// expected next.
    prefetch: VecDeque<(Cred, Prefetch)>,
    prefetch_tasks: usize,
    /// Directories that a traversal is expected to reach, queued for prefetch or already prefetched, and whether with
    /// attributes.
    next: BTreeMap<Ino, bool>,
    /// Directories with a query in flight for which other queries on the directory wait (request coalescing).
    in_flight: BTreeSet<Ino>,
    /// Directories whose listing is being prefetched, or cannot be.
    listing: BTreeSet<Ino>,
    /// The progress of prefetching file contents, by directory.
    files: BTreeMap<Ino, FileProgress>,
}

/// The kind of a cache miss in a directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MissKind {
    Names,
    /// A listing without attributes.
    Listing,
    /// The attributes of a subdirectory.
    SubdirAttrs,
    /// The listing of a subdirectory.
    SubdirListings,
    Contents,
    /// The revalidation of an open file.
    Revalidation,
}

enum Prefetch {
    Leases(Vec<Ino>),
    Names(Ino),
    /// Like `Names`, but skipped if the traversal has already listed the directory.
    Next(Ino),
    /// The extent maps and inline data of the files after a name.
    Files(Ino, Option<Name>),
}

/// The files of a directory that remain to be prefetched.
enum FileProgress {
    /// Those after a name, or all.
    After(Option<Name>),
    /// None, or unknown until the request in flight returns.
    Idle,
}

impl Reads {
    pub(super) fn new(enabled: bool, volume: VolumeId, space: SpaceId) -> Reads {
        Reads {
            enabled,
            seen: ReadCache::new(volume, space),
            until: None,
            lost: 0,
            acquiring: BTreeSet::new(),
            denied: BTreeMap::new(),
            misses: BTreeSet::new(),
            prefetch: VecDeque::new(),
            prefetch_tasks: 0,
            next: BTreeMap::new(),
            in_flight: BTreeSet::new(),
            listing: BTreeSet::new(),
            files: BTreeMap::new(),
        }
    }

    /// Whether the leases are valid at `at`, by this client's clock.
    pub(super) fn are_held(&self, at: Instant) -> bool {
        self.until.is_some_and(|until| at < until)
    }

    /// Whether any lease is held or being acquired.
    pub(super) fn any(&self) -> bool {
        !self.seen.is_empty() || !self.acquiring.is_empty()
    }

    /// Whether `more` leases fit within the limit.
    pub(super) fn has_room(&self, more: usize) -> bool {
        self.enabled && self.seen.len() + more <= MAX_READ_LEASES as usize
    }

    pub(super) fn give_up(&mut self, dir: Ino) {
        self.seen.release(dir);
        self.next.remove(&dir);
        self.listing.remove(&dir);
        self.files.remove(&dir);
    }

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

    /// Records a cache miss and returns whether it is a repeat. A single miss does not justify a lease.
    fn is_repeat_miss(&mut self, dir: Ino, what: MissKind) -> bool {
        if self.misses.len() >= MAX_TRACKED_MISSES {
            self.misses.clear();
        }
        !self.misses.insert((dir, what))
    }

    fn queue_listing(&mut self, cred: &Cred, dir: Ino) {
        if self.prefetch.len() < MAX_PREFETCH_QUEUE && self.listing.insert(dir) {
            self.prefetch.push_front((cred.clone(), Prefetch::Names(dir)));
        }
    }

    fn queue_next_listing(&mut self, cred: &Cred, dir: Ino, with_attrs: bool) {
        let is_more = self.next.get(&dir).is_none_or(|with| with_attrs && !with);
        if self.prefetch.len() < MAX_PREFETCH_QUEUE && !self.in_flight.contains(&dir) && is_more {
            self.next.insert(dir, with_attrs);
            self.prefetch.push_back((cred.clone(), Prefetch::Next(dir)));
        }
    }

    /// Prefetches the siblings of a file that was opened in a leased directory without a cached extent map.
    fn queue_sibling_files(&mut self, cred: &Cred, ino: Ino) {
        let Some(dir) = self.seen.covering_dir(ino).filter(|dir| *dir != ino) else { return };
        if !self.is_repeat_miss(dir, MissKind::Contents) || self.prefetch.len() >= MAX_PREFETCH_QUEUE {
            return;
        }
        let rest = self.files.entry(dir).or_insert(FileProgress::After(None));
        if let FileProgress::After(after) = std::mem::replace(rest, FileProgress::Idle) {
            self.prefetch.push_front((cred.clone(), Prefetch::Files(dir, after)));
        }
    }
}

impl Inner {
    /// Serves a query that is outside all write leases from the cache, or returns the step to take first.
    pub(super) fn query_cache(&mut self, cred: &Cred, query: &Query, now: Instant) -> Step<Answer> {
        if !self.reads.enabled {
            return Step::Server;
        }

        let within = match query {
            Query::Lookup { parent: dir, .. }
            | Query::Getattr { ino: dir }
            | Query::Readdir { dir, after: None, .. } => Some(*dir),
            Query::Open { ino, .. } => self.reads.seen.covering_dir(*ino),
            _ => None,
        };
        within.into_iter().for_each(|dir| self.watches.used(dir));

        if self.reads.are_held(now)
            && let Some(answer) = self.reads.seen.answer(cred, query)
        {
            self.stats.answered += 1;
            if let Query::Readdir { dir, after: None, with_attrs, .. } = query
                && self.reads.next.remove(dir).is_some()
            {
                self.advance_prefetch(cred, *dir, *with_attrs, now);
            }
            return Step::Answer(answer.map(|answer| self.local.correct(answer)));
        }

        match within {
            Some(dir) if self.is_pending(dir, now) => return Step::Join(dir),
            Some(dir) if self.is_lease_due(dir, now) => return Step::AcquireRead(vec![dir]),
            _ => {}
        }

        let wanted = match query {
            Query::Lookup { parent, name } => match self.reads.seen.named(*parent, name) {
                Some(Dirent::Inode { ino, kind: Kind::Directory }) => self.on_subdir_miss(ino, now),
                _ => {
                    self.on_lookup_miss(cred, *parent, now);
                    Vec::new()
                }
            },
            Query::Readdir { dir, after: None, with_attrs, .. } => self.on_listing_miss(cred, *dir, *with_attrs, now),
            Query::Getattr { ino }
            | Query::Access { ino, .. }
            | Query::GetXattr { ino, .. }
            | Query::ListXattr { ino } => self.on_subdir_miss(*ino, now),
            Query::Open { ino, .. } => {
                self.reads.queue_sibling_files(cred, *ino);
                Vec::new()
            }
            _ => Vec::new(),
        };

        if wanted.is_empty() { Step::Server } else { Step::AcquireRead(wanted) }
    }

    /// Handles a lookup miss: the second one prefetches the whole listing. In a changing directory the next mutation
    /// may make a listing useless, so it is fetched only once the misses since the last one have cost as much.
    fn on_lookup_miss(&mut self, cred: &Cred, dir: Ino, now: Instant) {
        let seen = &self.reads.seen;
        let unknown = if seen.has(dir) { !seen.is_listed_with(dir, true) } else { self.should_acquire_read(dir, now) };
        let lists = match self.contention.changed_recently(dir, now) {
            _ if !unknown => false,
            false => self.reads.is_repeat_miss(dir, MissKind::Names),
            true if seen.has(dir) => {
                self.contention.count_miss(dir, LISTING_COST + seen.last_size(dir).unwrap_or(0) / ENTRIES_PER_QUERY)
            }
            true => false,
        };

        if lists {
            self.contention.reset_misses(dir);
            self.reads.queue_listing(cred, dir);
        }
    }

    /// Counts a miss in a directory that is unleased because it keeps changing. Returns whether the misses since the
    /// last mutation have cost as much as a lease.
    fn is_lease_due(&mut self, dir: Ino, now: Instant) -> bool {
        let changes = self.contention.changed_recently(dir, now) || self.contention.is_backing_off(dir, now);
        let refusals = self.reads.denied.get(&dir).map_or(0, |(times, _)| *times);
        changes
            && self.can_acquire_read(dir)
            && self.contention.count_miss(dir, LEASE_COST << refusals.min(MAX_COST_DOUBLINGS))
    }

    /// Whether something is in flight that may let queries on the directory be served from the cache.
    fn is_pending(&self, dir: Ino, now: Instant) -> bool {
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

    /// Handles a miss on an unleased subdirectory of a leased directory. From the second miss on, returns it and its
    /// siblings to be leased.
    fn on_subdir_miss(&mut self, ino: Ino, now: Instant) -> Vec<Ino> {
        match self.reads.seen.above(ino) {
            Some(above) if !self.reads.seen.has(ino) && self.reads.is_repeat_miss(above, MissKind::SubdirAttrs) => {
                self.unleased(above, ino, now)
            }
            _ => Vec::new(),
        }
    }

    /// Handles a listing miss, and returns the directories to lease. Listing a second subdirectory of the same parent
    /// is taken as a traversal of all of them.
    fn on_listing_miss(&mut self, cred: &Cred, dir: Ino, with_attrs: bool, now: Instant) -> Vec<Ino> {
        self.reads.next.remove(&dir);
        let above =
            self.reads.seen.above(dir).filter(|above| self.reads.is_repeat_miss(*above, MissKind::SubdirListings));

        if !self.reads.seen.has(dir) {
            return match above {
                Some(above) => self.unleased(above, dir, now),
                // A caller that lists with attributes is likely to use them again, so waiting for a lease pays off.
                None if self.should_acquire_read(dir, now)
                    && (with_attrs || self.reads.is_repeat_miss(dir, MissKind::Listing)) =>
                {
                    vec![dir]
                }
                None => Vec::new(),
            };
        }

        if let Some(above) = above {
            let others =
                self.reads.seen.below(above, dir).filter(|next| *next != dir && self.is_unlisted(*next, with_attrs));
            let next: Vec<Ino> = others.take(PREFETCH_WINDOW).collect();
            next.into_iter().for_each(|next| self.reads.queue_next_listing(cred, next, with_attrs));
        }

        // The names are cached, but not the attributes of all subdirectories.
        match with_attrs
            && self.reads.seen.is_listed_with(dir, true)
            && self.reads.is_repeat_miss(dir, MissKind::SubdirAttrs)
        {
            true => self.unleased(dir, Ino(0), now),
            false => Vec::new(),
        }
    }

    /// Advances the prefetch window when a traversal reaches a prefetched directory: lists the next siblings, and
    /// leases those further ahead.
    fn advance_prefetch(&mut self, cred: &Cred, dir: Ino, with_attrs: bool, now: Instant) {
        let Some(above) = self.reads.seen.above(dir) else { return };
        let near = self
            .reads
            .seen
            .below(above, dir)
            .take(1 + PREFETCH_WINDOW)
            .filter(|next| self.is_unlisted(*next, with_attrs));
        let near: Vec<Ino> = near.collect();
        near.into_iter().for_each(|next| self.reads.queue_next_listing(cred, next, with_attrs));

        let far = self.reads.seen.below(above, dir).nth(2 * PREFETCH_WINDOW);
        let is_queued = self.reads.prefetch.iter().any(|(_, prefetch)| matches!(prefetch, Prefetch::Leases(_)));
        if !is_queued && far.is_some_and(|far| far > dir && self.is_unleased(far, now)) {
            let dirs = self.unleased(above, dir, now);
            self.reads.prefetch.push_front((cred.clone(), Prefetch::Leases(dirs)));
        }
    }

    /// Whether to prefetch a directory with attributes or without; `None` if it is no longer needed.
    fn still_next(&self, dir: Ino) -> Option<bool> {
        let with_attrs = *self.reads.next.get(&dir)?;
        self.needs_listing(dir, with_attrs).then_some(with_attrs)
    }

    /// Whether a directory is unlisted, and no listing of it is in flight.
    pub(super) fn needs_listing(&self, dir: Ino, with_attrs: bool) -> bool {
        self.is_unlisted(dir, with_attrs) && !self.reads.in_flight.contains(&dir)
    }

    /// Whether a directory has a read lease but no such listing in the cache.
    fn is_unlisted(&self, dir: Ino, with_attrs: bool) -> bool {
        let seen = &self.reads.seen;
        seen.has(dir) && !seen.is_listed_with(dir, with_attrs) && self.local.root_of(dir).is_none()
    }

    /// The unleased subdirectories of `above`, starting at `first`.
    fn unleased(&self, above: Ino, first: Ino, now: Instant) -> Vec<Ino> {
        let wanted = self.reads.seen.below(above, first).filter(|dir| self.is_unleased(*dir, now));
        wanted.take(MAX_LEASES_AT_ONCE).collect()
    }

    /// Whether a directory has no lease and is worth leasing in advance.
    pub(super) fn is_unleased(&self, dir: Ino, now: Instant) -> bool {
        self.should_acquire_read(dir, now) && !self.is_new(dir, now)
    }

    fn should_acquire_read(&self, dir: Ino, now: Instant) -> bool {
        self.can_acquire_read(dir) && !self.contention.is_backing_off(dir, now)
    }

    /// Whether a read lease can be requested: the directory has no lease, and none is being acquired or released.
    fn can_acquire_read(&self, dir: Ino) -> bool {
        let has = self.reads.seen.has(dir) || self.local.root_of(dir).is_some();
        let comes = self.reads.acquiring.contains(&dir) || self.writes.acquiring.contains(&dir);
        self.reads.enabled && !has && !comes && !self.is_ending(dir)
    }

    /// Releases the least recently used read leases when near the limit on their number or memory.
    fn make_room(&mut self, more: usize) {
        let many = !self.reads.has_room(more + 2 * MAX_LEASES_AT_ONCE);
        if many || self.reads.seen.bytes() > CACHE_BUDGET_BYTES {
            for dir in self.reads.seen.oldest(MAX_LEASES_AT_ONCE) {
                if self.local.root_of(dir).is_none() {
                    self.begin_release(dir);
                }
            }
        }
    }

    /// Starts caching a leased directory that no other client has changed since `since`. A write-leased directory is
    /// registered too, so that lookups of it in its parent are served from the cache.
    pub(super) fn start_caching(&mut self, dir: Ino, since: Instant) {
        if self.reads.enabled {
            self.reads.seen.lease(dir);
        }
        self.unchanged_since.entry(dir).or_insert(since);
    }

    /// Applies a renewal: the number of times the group has revoked all of this session's read leases, and the new
    /// expiry. Returns `false` if a later revocation is already known.
    pub(super) fn renew_reads(&mut self, lost: u64, until: Instant) -> bool {
        if lost > self.reads.lost {
            self.reads.lost = lost;
            self.abandon_reads();
        }
        if lost == self.reads.lost {
            self.reads.until = self.reads.until.max(Some(until));
        }
        lost == self.reads.lost
    }

    /// The next time that a lease expires unless it is renewed.
    pub(super) fn next_expiry(&self, now: Instant) -> Option<Instant> {
        self.writes.expiry.values().copied().chain(self.reads.until).filter(|until| *until > now).min()
    }

    /// Handles a failed renewal. Expired read leases are abandoned, and downstream caches are invalidated for expired
    /// write leases, because other clients' mutations may now go unnoticed.
    pub(super) fn expire(&mut self, now: Instant) {
        if !self.reads.are_held(now) {
            self.abandon_reads();
        }
        for root in self.local.roots() {
            let is_over = self.writes.expiry.get(&root).is_none_or(|until| *until <= now);
            if is_over && self.unchanged_since.remove(&root).is_some() {
                self.to_invalidate.push(root);
            }
        }
    }

    /// Drops everything cached under read leases. Leases that the group still records are released once it is
    /// reachable.
    pub(super) fn abandon_reads(&mut self) {
        for dir in self.reads.seen.dirs() {
            if self.local.root_of(dir).is_none() {
                self.stats.expired += 1;
                self.abandon(dir);
            }
        }
    }

    /// The TTL of a result obtained at `asked` for a directory or one of its files. Within it, other clients change the
    /// inode only after an invalidation.
    fn attr_ttl(&self, (dir, ino): (Ino, Ino), asked: Instant, now: Instant) -> Duration {
        if self.watches.may_change(ino, asked) { Duration::ZERO } else { self.leased_for(dir, asked, now) }
    }

    /// The remaining term of a directory's lease, capped at the maximum TTL. Zero unless it has been held since
    /// `asked`.
    fn leased_for(&self, dir: Ino, asked: Instant, now: Instant) -> Duration {
        let (lease, until) = match self.local.root_of(dir) {
            Some(root) => (root, self.writes.expiry.get(&root).copied()),
            None => (dir, self.reads.until.filter(|_| self.reads.seen.has(dir))),
        };
        let unchanged = self.unchanged_since.get(&lease).is_some_and(|since| *since <= asked);
        match until {
            Some(until) if unchanged && !self.is_ending(lease) => until.saturating_duration_since(now).min(MAX_TTL),
            _ => Duration::ZERO,
        }
    }

    /// The TTL of an inode's directory entry; `settled` says that the inode has not changed recently. Zero where a
    /// recall is likely during directory mutations: the kernel may hold the directory's lock for a mutation, cannot
    /// invalidate the entry until that finishes, and other clients may be waiting for the invalidation in turn.
    fn name_ttl(&self, dir: Ino, (attr, settled): (&Attr, bool), asked: Instant, now: Instant) -> Duration {
        let is_dir = attr.kind == Kind::Directory;
        let stays = match self.watches.has(dir) {
            true => is_dir || settled,
            false => !self.contention.is_changing(dir, now),
        };
        match stays {
            false => Duration::ZERO,
            // A directory's own name is changed only by a recall, never by an invalidation.
            true if is_dir => self.leased_for(dir, asked, now),
            true => self.attr_ttl((dir, attr.ino), asked, now),
        }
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
    pub(super) async fn query_server(&self, shared: &Shared, cred: &Cred, query: &Query) -> Result<Answer> {
        let mut asking = {
            let mut inner = self.inner.lock();
            let coalesces_on = inner.coalesces_on(query, Instant::now());
            let reads = &mut inner.reads;
            // Far above the memory budget, the result would only be evicted again.
            let keeps = !reads.seen.is_empty() && reads.seen.bytes() <= 2 * CACHE_BUDGET_BYTES;
            let coalesces_on = coalesces_on.filter(|dir| keeps && reads.in_flight.insert(*dir));
            QueryGuard { leases: self, asked: keeps.then(|| reads.seen.begin_query()), coalesces_on }
        };

        let answer = shared.query_at_server(&self.session, cred, self.volume, query).await?;
        let mut inner = self.inner.lock();

        let is_bare = matches!(query, Query::Readdir { with_attrs: false, .. });
        let is_too_much = is_bare && matches!(&answer, Answer::Entries { dir, .. } if dir.size > MAX_PREFETCH_ENTRIES);
        if let Some(asked) = asking.asked.take_if(|_| !is_too_much) {
            inner.reads.seen.learn(asked, query, &answer);
            if inner.reads.seen.bytes() > CACHE_BUDGET_BYTES {
                inner.make_room(0);
                self.wake_write_back.notify_one();
            }
        }
        Ok(inner.local.correct(answer))
    }

    /// Sends a mutation to the group, and updates the cache from its outcome (write-through).
    pub(super) async fn write_through(&self, shared: &Shared, cred: &Cred, op: &Op) -> Result<Outcome, Failed> {
        let change = {
            let mut inner = self.inner.lock();
            inner.reads.enabled.then(|| inner.reads.seen.begin(op))
        };
        let mut changing = MutationGuard { leases: self, change };

        let made = shared.apply_at_server(&self.session, cred, self.volume, op).await;
        // After an ambiguous failure, the mutation may have been applied or may still be.
        if !matches!(made, Err(Failed { ambiguous: true, .. }))
            && let Some(change) = changing.change.take()
        {
            self.inner.lock().reads.seen.end(change, op, made.as_ref().ok());
        }
        made
    }

    /// Acquires those read leases that are available, and waits a bounded time for them.
    pub(super) async fn acquire_reads(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, dirs: Vec<Ino>) {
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
    pub(super) async fn request_reads(self: &Arc<Self>, shared: &Arc<Shared>, mut dirs: Vec<Ino>) -> Vec<Ino> {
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

    /// Waits a bounded time for the requests in flight on a directory.
    pub(super) async fn join(&self, shared: &Shared, dir: Ino) {
        let here = self.until(shared, |inner| !inner.is_pending(dir, Instant::now()));
        let _ = tokio::time::timeout(COALESCE_WAIT, here).await;
    }

    /// See [`Shared::hold`].
    async fn hold(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, (dir, ino): (Ino, Ino)) -> bool {
        let is_held = || {
            let now = Instant::now();
            !self.inner.lock().attr_ttl((dir, ino), now, now).is_zero()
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

    /// Starts prefetch tasks for queued work, up to the limit.
    pub(super) fn start_prefetch(self: &Arc<Self>, shared: &Arc<Shared>) {
        loop {
            let next = {
                let reads = &mut self.inner.lock().reads;
                if reads.prefetch_tasks == PREFETCH_TASKS {
                    return;
                }
                let Some(next) = reads.prefetch.pop_front() else { return };
                reads.prefetch_tasks += 1;
                next
            };

            let leases = self.clone();
            let shared = shared.clone();
            tokio::spawn(async move { leases.run_prefetch(&shared, next).await });
        }
    }

    async fn run_prefetch(self: &Arc<Self>, shared: &Arc<Shared>, mut next: (Cred, Prefetch)) {
        loop {
            match next {
                (_, Prefetch::Leases(dirs)) => drop(self.request_reads(shared, dirs).await),
                (cred, Prefetch::Names(dir)) => self.prefetch_listing(shared, &cred, dir, true).await,
                (cred, Prefetch::Next(dir)) => {
                    let wanted = self.inner.lock().still_next(dir);
                    if let Some(with_attrs) = wanted {
                        self.prefetch_listing(shared, &cred, dir, with_attrs).await;
                    }
                }
                (cred, Prefetch::Files(dir, after)) => self.prefetch_files(shared, &cred, dir, after).await,
            }

            let reads = &mut self.inner.lock().reads;
            match reads.prefetch.pop_front() {
                Some(more) => next = more,
                None => {
                    reads.prefetch_tasks -= 1;
                    return;
                }
            }
        }
    }

    /// Prefetches a directory's listing unless it is too large, acquiring the lease first if needed.
    pub(super) async fn prefetch_listing(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        cred: &Cred,
        dir: Ino,
        with_attrs: bool,
    ) {
        if !self.inner.lock().reads.seen.has(dir) {
            self.acquire_reads(shared, cred, vec![dir]).await;
        }

        let mut after = None;
        while self.inner.lock().reads.seen.has(dir) {
            let page = Query::Readdir { dir, after, limit: MAX_READDIR, with_attrs };
            match self.query_server(shared, cred, &page).await {
                Ok(Answer::Entries { end: true, .. }) => break,
                Ok(Answer::Entries { entries, dir, .. }) if dir.size <= MAX_PREFETCH_ENTRIES && !entries.is_empty() => {
                    after = entries.last().map(|last| last.name.clone());
                }
                // The directory stays in `listing`: a retry would fail the same way.
                _ => return,
            }
        }

        self.inner.lock().reads.listing.remove(&dir);
    }

    /// Prefetches the extent maps and inline data of the next files in a directory.
    async fn prefetch_files(&self, shared: &Shared, cred: &Cred, dir: Ino, after: Option<Name>) {
        let rest = match self.query_server(shared, cred, &Query::Contents { dir, after }).await {
            Ok(Answer::Contents { next: Some(next), .. }) => FileProgress::After(Some(next)),
            _ => FileProgress::Idle,
        };
        if let Some(before) = self.inner.lock().reads.files.get_mut(&dir) {
            *before = rest;
        }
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
        file: (Ino, Ino),
    ) -> bool {
        match self.leases.of(self, session, volume) {
            Ok(leases) => leases.hold(self, cred, file).await,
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

    /// The TTL of a result obtained at `asked` for an inode covered by the lease on `dir`. Within it, other clients
    /// change the inode only after subscribers have received an invalidation.
    pub(crate) fn sure(&self, volume: VolumeId, (dir, ino): (Ino, Ino), asked: Instant) -> Duration {
        let leases = self.leases.find(volume).filter(|leases| !leases.session.ended());
        leases.map_or(Duration::ZERO, |leases| leases.inner.lock().attr_ttl((dir, ino), asked, Instant::now()))
    }

    /// The TTL of an inode's entry in `dir`.
    pub(crate) fn sure_of_name(&self, volume: VolumeId, dir: Ino, attr: &Attr, asked: Instant) -> Duration {
        let settled = attr.ctime.after(STABLE_AGE) <= self.parts.clock.now();
        let leases = self.leases.find(volume).filter(|leases| !leases.session.ended());
        leases
            .map_or(Duration::ZERO, |leases| leases.inner.lock().name_ttl(dir, (attr, settled), asked, Instant::now()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{DIR, inner};
    use super::*;

    #[test]
    fn listing_is_not_prefetched_while_entries_are_being_created() {
        let mut inner = inner();
        let cred = Cred::root();
        let mut now = Instant::now();
        let query = Query::Lookup { parent: DIR, name: Name::parse("new").expect("a name") };
        for _ in 0..10 {
            assert!(matches!(inner.query_cache(&cred, &query, now), Step::Server));
            inner.contention.local_mutation(DIR, now);
            now += Duration::from_millis(10);
        }
        assert_eq!(inner.reads.prefetch.len(), 0);
        now += Duration::from_secs(1);
        assert!(matches!(inner.query_cache(&cred, &query, now), Step::Server));
        assert_eq!(inner.reads.prefetch.len(), 1, "further lookups prefetch the listing");
    }
}
