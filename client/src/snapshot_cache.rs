//! The client's cache of snapshot metadata.
//!
//! Snapshots are immutable, so replies are cached as if under read leases that are never recalled ([`ReadCache`]), and
//! neighbouring entries are prefetched. Only the snapshot's existence can change. Every successful reply confirms it
//! for [`SNAPSHOT_CACHE_TTL`].

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::{Epoch, Ino, SpaceId, VolumeId};
use weft_core::limits::MAX_READDIR;
use weft_core::name::Name;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::lease::ReadCache;
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::namespace::restrictions::SNAPSHOT_CACHE_TTL;
use weft_core::refusal::Refusal;

use crate::client::Shared;
use crate::env::Clock;
use crate::error::{Error, Result};
use crate::session::Session;

/// Maximum number of cached snapshots.
const MAX_SNAPSHOTS: usize = 8;
/// Approximate memory limit for each snapshot, in bytes.
const MAX_CACHE_BYTES: usize = 16 << 20;
/// Approximate overhead of a directory on top of its records, in bytes.
const DIR_COST: usize = 256;
/// Prefetching of entries stops after the first page in directories with more entries than this.
const MAX_PREFETCH_ENTRIES: u64 = 16 << 10;

/// Identifies a snapshot by volume and epoch.
type Key = (VolumeId, Epoch);

/// The caches of all snapshots.
#[derive(Default)]
pub(crate) struct SnapshotCache(Mutex<BTreeMap<Key, CachedSnapshot>>);

/// The cache of one snapshot.
struct CachedSnapshot {
    seen: ReadCache,
    /// When the last request that confirmed the snapshot's existence was sent.
    confirmed: Instant,
    /// Entry prefetch state of directories that had a lookup miss.
    names: BTreeMap<Ino, Prefetch>,
    /// Extent map prefetch state of directories that had a miss on open.
    files: BTreeMap<Ino, Prefetch>,
}

/// The prefetch cursor of a directory.
enum Prefetch {
    /// Continue after this name, or from the start.
    After(Option<Name>),
    /// Finished, or a request is in flight.
    Nothing,
}

impl Prefetch {
    /// The position to prefetch from now, if any. The first miss in a directory does not trigger a prefetch.
    fn take(rests: &mut BTreeMap<Ino, Prefetch>, dir: Ino) -> Option<Option<Name>> {
        match rests.entry(dir) {
            Entry::Vacant(first) => {
                first.insert(Prefetch::After(None));
                None
            }
            Entry::Occupied(mut again) => match std::mem::replace(again.get_mut(), Prefetch::Nothing) {
                Prefetch::After(after) => Some(after),
                Prefetch::Nothing => None,
            },
        }
    }

    /// Advances the cursor after a reply.
    fn set(rests: &mut BTreeMap<Ino, Prefetch>, dir: Ino, next: Option<Name>) {
        let rest = next.map_or(Prefetch::Nothing, |next| Prefetch::After(Some(next)));
        rests.insert(dir, rest);
    }
}

impl CachedSnapshot {
    fn is_confirmed(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.confirmed) < SNAPSHOT_CACHE_TTL
    }

    fn bytes(&self) -> usize {
        self.seen.bytes() + DIR_COST * (self.seen.len() + self.names.len() + self.files.len())
    }

    /// A prefetch query that covers `query` and its likely successors.
    fn prefetch_query(&mut self, query: &Query) -> Option<Query> {
        match query {
            Query::Lookup { parent, .. } if !self.seen.is_listed(*parent) => {
                let after = Prefetch::take(&mut self.names, *parent)?;
                Some(Query::Readdir { dir: *parent, after, limit: MAX_READDIR, with_attrs: true })
            }
            Query::Open { ino, .. } => {
                let dir = self.seen.covering_dir(*ino).filter(|dir| dir != ino)?;
                let after = Prefetch::take(&mut self.files, dir)?;
                Some(Query::Contents { dir, after })
            }
            _ => None,
        }
    }

    fn learn(&mut self, query: &Query, answer: &Answer) {
        // Add the pseudo-leases before `ask`, so that the reply counts as obtained under them.
        for dir in dirs(query, answer) {
            self.seen.lease(dir);
        }

        let asked = self.seen.begin_query();
        self.seen.learn(asked, query, answer);

        match (query, answer) {
            (Query::Readdir { dir, .. }, Answer::Entries { entries, end, dir: attr }) => {
                let goes_on = !end && attr.size <= MAX_PREFETCH_ENTRIES;
                let next = entries.last().filter(|_| goes_on).map(|last| last.name.clone());
                Prefetch::set(&mut self.names, *dir, next);
            }
            (Query::Contents { dir, .. }, Answer::Contents { next, .. }) => {
                Prefetch::set(&mut self.files, *dir, next.clone());
            }
            _ => {}
        }

        while self.bytes() > MAX_CACHE_BYTES && !self.seen.is_empty() {
            for dir in self.seen.oldest(self.seen.len().div_ceil(4)) {
                self.seen.release(dir);
            }
            // Reset the cursors, so that evicted directories can be prefetched again.
            self.names.clear();
            self.files.clear();
        }
    }
}

/// The directories that a reply has information about.
fn dirs(query: &Query, answer: &Answer) -> Vec<Ino> {
    let is_dir = |attr: &&Attr| attr.kind == Kind::Directory;
    match (query, answer) {
        (Query::Lookup { parent, .. }, Answer::Found(Found::Inode(attr))) => {
            [*parent].into_iter().chain(Some(attr).filter(is_dir).map(|attr| attr.ino)).collect()
        }
        (Query::Lookup { parent: dir, .. }, Answer::Found(Found::Junction(_)))
        | (Query::Contents { dir, .. }, Answer::Contents { .. }) => vec![*dir],
        (Query::Getattr { .. }, Answer::Attr(attr)) if is_dir(&attr) => vec![attr.ino],
        (Query::Readdir { dir, .. }, Answer::Entries { entries, .. }) => {
            let below = entries.iter().filter_map(|entry| entry.attr.as_ref()).filter(is_dir).map(|attr| attr.ino);
            [*dir].into_iter().chain(below).collect()
        }
        _ => Vec::new(),
    }
}

impl SnapshotCache {
    fn answer(&self, key: Key, cred: &Cred, query: &Query) -> Option<Result<Answer, Refusal>> {
        match query {
            // Write access fails with EROFS regardless of permissions, which the cached records do not show.
            Query::Open { write: true, .. } => return None,
            Query::Access { mask, .. } if mask & 2 != 0 => return None,
            _ => {}
        }
        let mut snapshot_cache = self.0.lock();
        let past = snapshot_cache.get_mut(&key).filter(|past| past.is_confirmed(Instant::now()))?;
        past.seen.answer(cred, query)
    }

    fn prefetch_query(&self, key: Key, query: &Query) -> Option<Query> {
        let mut snapshot_cache = self.0.lock();
        snapshot_cache.get_mut(&key).filter(|past| past.is_confirmed(Instant::now()))?.prefetch_query(query)
    }

    /// Caches the reply to a query sent at `asked`.
    fn learn(&self, key: Key, space: SpaceId, asked: Instant, query: &Query, answer: &Answer) {
        let mut snapshot_cache = self.0.lock();
        if !snapshot_cache.contains_key(&key) && snapshot_cache.len() >= MAX_SNAPSHOTS {
            let oldest = snapshot_cache.iter().min_by_key(|(_, past)| past.confirmed).map(|(key, _)| *key);
            if let Some(oldest) = oldest {
                snapshot_cache.remove(&oldest);
            }
        }

        let past = snapshot_cache.entry(key).or_insert_with(|| CachedSnapshot {
            seen: ReadCache::new(key.0, space),
            confirmed: asked,
            names: BTreeMap::new(),
            files: BTreeMap::new(),
        });
        past.confirmed = past.confirmed.max(asked);
        past.learn(query, answer);
    }

    /// Drops a cache whose confirmation is older than a suspend, and so of unknown age.
    fn drop_if_suspended(&self, key: Key, clock: &dyn Clock) {
        let mut snapshot_cache = self.0.lock();
        if snapshot_cache.get(&key).is_some_and(|past| clock.was_suspended_since(past.confirmed)) {
            snapshot_cache.remove(&key);
        }
    }

    /// Drops the caches of all snapshots of a volume, after one was deleted or not found.
    pub(crate) fn invalidate(&self, volume: VolumeId) {
        self.0.lock().retain(|(of, _), _| *of != volume);
    }
}

impl Shared {
    /// Queries the snapshot of an epoch, from the cache if possible.
    pub(crate) async fn query_snapshot(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        volume: VolumeId,
        epoch: Epoch,
        query: &Query,
    ) -> Result<Answer> {
        let key = (volume, epoch);
        self.snapshot_cache.drop_if_suspended(key, &*self.parts.clock);
        if let Some(answer) = self.snapshot_cache.answer(key, cred, query) {
            return answer.map_err(Error::Refused);
        }
        if let Some(prefetch_query) = self.snapshot_cache.prefetch_query(key, query) {
            match self.fetch_and_cache(session, cred, key, &prefetch_query).await {
                // The original query may be permitted even if the prefetch is not.
                Ok(_) | Err(Error::Refused(_)) => {}
                Err(error) => return Err(error),
            }
            if let Some(answer) = self.snapshot_cache.answer(key, cred, query) {
                return answer.map_err(Error::Refused);
            }
        }
        self.fetch_and_cache(session, cred, key, query).await
    }

    async fn fetch_and_cache(&self, session: &Session, cred: &Cred, key: Key, query: &Query) -> Result<Answer> {
        let asked = Instant::now();
        let (volume, epoch) = key;
        let at = Query::At { epoch, query: Box::new(query.clone()) };
        let answer = self.query_at_server(session, cred, volume, &at).await;
        match &answer {
            Ok(answer) => self.snapshot_cache.learn(key, session.space, asked, query, answer),
            Err(Error::Refused(Refusal::NoSnapshot { .. } | Refusal::NoVolume { .. })) => {
                self.snapshot_cache.invalidate(volume)
            }
            Err(_) => {}
        }
        answer
    }
}
