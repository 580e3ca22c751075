//! Prefetching of leases, listings and file contents ahead of a traversal.

use std::sync::Arc;

use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::limits::MAX_READDIR;
use weft_core::name::Name;
use weft_core::namespace::query::{Answer, Query};

use super::Reads;
use super::miss::MissKind;
use crate::client::Shared;
use crate::lease::{Inner, VolumeLeases};

/// Concurrent prefetch tasks. There are few because concurrent replies share the network and the servers: with many,
/// the first would arrive hardly before the last, and foreground queries would be delayed as much.
const PREFETCH_TASKS: usize = 4;
/// Capacity of the prefetch queue.
const MAX_PREFETCH_QUEUE: usize = 256;
/// The number of sibling directories listed ahead of a traversal.
pub(super) const PREFETCH_WINDOW: usize = 32;
/// A directory with more entries is not prefetched, and its listing without attributes is not cached.
pub(super) const MAX_PREFETCH_ENTRIES: u64 = 16 << 10;

/// Queued work, with the credentials to use.
pub(super) struct PrefetchRequest {
    cred: Cred,
    what: Prefetch,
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
pub(super) enum FileProgress {
    /// Those after a name, or all.
    After(Option<Name>),
    /// None, or unknown until the request in flight returns.
    Idle,
}

impl Reads {
    pub(super) fn queue_listing(&mut self, cred: &Cred, dir: Ino) {
        if self.prefetch.len() < MAX_PREFETCH_QUEUE && self.listing.insert(dir) {
            self.prefetch.push_front(PrefetchRequest { cred: cred.clone(), what: Prefetch::Names(dir) });
        }
    }

    pub(super) fn queue_next_listing(&mut self, cred: &Cred, dir: Ino, with_attrs: bool) {
        let is_more = self.next.get(&dir).is_none_or(|with| with_attrs && !with);
        if self.prefetch.len() < MAX_PREFETCH_QUEUE && !self.in_flight.contains(&dir) && is_more {
            self.next.insert(dir, with_attrs);
            self.prefetch.push_back(PrefetchRequest { cred: cred.clone(), what: Prefetch::Next(dir) });
        }
    }

    /// Prefetches the siblings of a file that was opened in a leased directory without a cached extent map.
    pub(super) fn queue_sibling_files(&mut self, cred: &Cred, ino: Ino) {
        let Some(dir) = self.seen.covering_dir(ino).filter(|dir| *dir != ino) else { return };
        if !self.is_repeat_miss(dir, MissKind::Contents) || self.prefetch.len() >= MAX_PREFETCH_QUEUE {
            return;
        }
        let rest = self.files.entry(dir).or_insert(FileProgress::After(None));
        if let FileProgress::After(after) = std::mem::replace(rest, FileProgress::Idle) {
            self.prefetch.push_front(PrefetchRequest { cred: cred.clone(), what: Prefetch::Files(dir, after) });
        }
    }
}

impl Inner {
    /// Advances the prefetch window when a traversal reaches a prefetched directory: lists the next siblings, and
    /// leases those further ahead.
    pub(super) fn advance_prefetch(&mut self, cred: &Cred, dir: Ino, with_attrs: bool, now: Instant) {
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
        let is_queued = self.reads.prefetch.iter().any(|queued| matches!(queued.what, Prefetch::Leases(_)));
        if !is_queued && far.is_some_and(|far| far > dir && self.is_unleased(far, now)) {
            let dirs = self.unleased(above, dir, now);
            self.reads.prefetch.push_front(PrefetchRequest { cred: cred.clone(), what: Prefetch::Leases(dirs) });
        }
    }

    /// Whether to prefetch a directory with attributes or without; `None` if it is no longer needed.
    fn still_next(&self, dir: Ino) -> Option<bool> {
        let with_attrs = *self.reads.next.get(&dir)?;
        self.needs_listing(dir, with_attrs).then_some(with_attrs)
    }

    /// Whether a directory is unlisted, and no listing of it is in flight.
    pub(in crate::lease) fn needs_listing(&self, dir: Ino, with_attrs: bool) -> bool {
        self.is_unlisted(dir, with_attrs) && !self.reads.in_flight.contains(&dir)
    }

    /// Whether a directory has a read lease but no such listing in the cache.
    pub(super) fn is_unlisted(&self, dir: Ino, with_attrs: bool) -> bool {
        let seen = &self.reads.seen;
        seen.has(dir) && !seen.is_listed_with(dir, with_attrs) && self.local.root_of(dir).is_none()
    }
}

impl VolumeLeases {
    /// Starts prefetch tasks for queued work, up to the limit.
    pub(in crate::lease) fn start_prefetch(self: &Arc<Self>, shared: &Arc<Shared>) {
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

    async fn run_prefetch(self: &Arc<Self>, shared: &Arc<Shared>, mut next: PrefetchRequest) {
        loop {
            let PrefetchRequest { cred, what } = next;
            match what {
                Prefetch::Leases(dirs) => drop(self.request_reads(shared, dirs).await),
                Prefetch::Names(dir) => self.prefetch_listing(shared, &cred, dir, true).await,
                Prefetch::Next(dir) => {
                    let wanted = self.inner.lock().still_next(dir);
                    if let Some(with_attrs) = wanted {
                        self.prefetch_listing(shared, &cred, dir, with_attrs).await;
                    }
                }
                Prefetch::Files(dir, after) => self.prefetch_files(shared, &cred, dir, after).await,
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
    pub(in crate::lease) async fn prefetch_listing(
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
