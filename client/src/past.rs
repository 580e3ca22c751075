//! The client's cache of snapshot metadata.
//!
//! Snapshots are immutable, so replies are cached as if under read leases that are never recalled ([`Seen`]), and
//! neighbouring entries are prefetched. Only the snapshot's existence can change. Every successful reply confirms it
//! for [`THERE`].

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::{Epoch, Ino, SpaceId, VolumeId};
use weft_core::limits::MAX_READDIR;
use weft_core::name::Name;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::lease::Seen;
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::refusal::Refusal;

use crate::client::Shared;
use crate::error::{Error, Result};
use crate::session::Session;

/// How long a snapshot deleted by another client may stay visible.
const THERE: Duration = Duration::from_secs(10);
/// Maximum number of cached snapshots.
const MOST: usize = 8;
/// Approximate memory limit for each snapshot, in bytes.
const MOST_KNOWN: usize = 16 << 20;
/// Approximate overhead of a directory on top of its records, in bytes.
const DIR_COST: usize = 256;
/// Prefetching of entries stops after the first page in directories with more entries than this.
const MOST_LISTED: u64 = 16 << 10;

/// Identifies a snapshot by volume and epoch.
type Key = (VolumeId, Epoch);

/// The caches of all snapshots.
#[derive(Default)]
pub(crate) struct Pasts(Mutex<BTreeMap<Key, Past>>);

/// The cache of one snapshot.
struct Past {
    seen: Seen,
    /// When the last request that confirmed the snapshot's existence was sent.
    there: Instant,
    /// Entry prefetch state of directories that had a lookup miss.
    names: BTreeMap<Ino, Rest>,
    /// Extent map prefetch state of directories that had a miss on open.
    files: BTreeMap<Ino, Rest>,
}

/// The prefetch cursor of a directory.
enum Rest {
    /// Continue after this name, or from the start.
    Behind(Option<Name>),
    /// Finished, or a request is in flight.
    Nothing,
}

impl Rest {
    /// The position to prefetch from now, if any. The first miss in a directory does not trigger a prefetch.
    fn take(rests: &mut BTreeMap<Ino, Rest>, dir: Ino) -> Option<Option<Name>> {
        match rests.entry(dir) {
            Entry::Vacant(first) => {
                first.insert(Rest::Behind(None));
                None
            }
            Entry::Occupied(mut again) => match std::mem::replace(again.get_mut(), Rest::Nothing) {
                Rest::Behind(after) => Some(after),
                Rest::Nothing => None,
            },
        }
    }

    /// Advances the cursor after a reply.
    fn set(rests: &mut BTreeMap<Ino, Rest>, dir: Ino, next: Option<Name>) {
        let rest = next.map_or(Rest::Nothing, |next| Rest::Behind(Some(next)));
        rests.insert(dir, rest);
    }
}

impl Past {
    fn is_there(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.there) < THERE
    }

    fn bytes(&self) -> usize {
        self.seen.bytes() + DIR_COST * (self.seen.len() + self.names.len() + self.files.len())
    }

    /// A prefetch query that covers `query` and its likely successors.
    fn wider(&mut self, query: &Query) -> Option<Query> {
        match query {
            Query::Lookup { parent, .. } if !self.seen.is_listed(*parent) => {
                let after = Rest::take(&mut self.names, *parent)?;
                Some(Query::Readdir { dir: *parent, after, limit: MAX_READDIR, with_attrs: true })
            }
            Query::Open { ino, .. } => {
                let dir = self.seen.home(*ino).filter(|dir| dir != ino)?;
                let after = Rest::take(&mut self.files, dir)?;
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
        let asked = self.seen.ask();
        self.seen.learn(asked, query, answer);
        match (query, answer) {
            (Query::Readdir { dir, .. }, Answer::Entries { entries, end, dir: attr }) => {
                let goes_on = !end && attr.size <= MOST_LISTED;
                let next = entries.last().filter(|_| goes_on).map(|last| last.name.clone());
                Rest::set(&mut self.names, *dir, next);
            }
            (Query::Contents { dir, .. }, Answer::Contents { next, .. }) => {
                Rest::set(&mut self.files, *dir, next.clone());
            }
            _ => {}
        }
        while self.bytes() > MOST_KNOWN && !self.seen.is_empty() {
            for dir in self.seen.oldest(self.seen.len().div_ceil(4)) {
                self.seen.give_up(dir);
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

impl Pasts {
    fn answer(&self, key: Key, cred: &Cred, query: &Query) -> Option<Result<Answer, Refusal>> {
        match query {
            // Write access fails with EROFS regardless of permissions, which the cached records do not show.
            Query::Open { write: true, .. } => return None,
            Query::Access { mask, .. } if mask & 2 != 0 => return None,
            _ => {}
        }
        let mut pasts = self.0.lock();
        let past = pasts.get_mut(&key).filter(|past| past.is_there(Instant::now()))?;
        past.seen.answer(cred, query)
    }

    fn wider(&self, key: Key, query: &Query) -> Option<Query> {
        let mut pasts = self.0.lock();
        pasts.get_mut(&key).filter(|past| past.is_there(Instant::now()))?.wider(query)
    }

    /// Caches the reply to a query sent at `asked`.
    fn learn(&self, key: Key, space: SpaceId, asked: Instant, query: &Query, answer: &Answer) {
        let mut pasts = self.0.lock();
        if !pasts.contains_key(&key) && pasts.len() >= MOST {
            let oldest = pasts.iter().min_by_key(|(_, past)| past.there).map(|(key, _)| *key);
            if let Some(oldest) = oldest {
                pasts.remove(&oldest);
            }
        }
        let past = pasts.entry(key).or_insert_with(|| Past {
            seen: Seen::new(key.0, space),
            there: asked,
            names: BTreeMap::new(),
            files: BTreeMap::new(),
        });
        past.there = past.there.max(asked);
        past.learn(query, answer);
    }

    /// Drops the caches of all snapshots of a volume, after one was deleted or not found.
    pub(crate) fn forget(&self, volume: VolumeId) {
        self.0.lock().retain(|(of, _), _| *of != volume);
    }
}

impl Shared {
    /// Queries the snapshot of an epoch, from the cache if possible.
    pub(crate) async fn query_past(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        (volume, epoch): (VolumeId, Epoch),
        query: &Query,
    ) -> Result<Answer> {
        let key = (volume, epoch);
        if let Some(answer) = self.pasts.answer(key, cred, query) {
            return answer.map_err(Error::Refused);
        }
        if let Some(wider) = self.pasts.wider(key, query) {
            match self.learn_past(session, cred, key, &wider).await {
                // The original query may be permitted even if the prefetch is not.
                Ok(_) | Err(Error::Refused(_)) => {}
                Err(error) => return Err(error),
            }
            if let Some(answer) = self.pasts.answer(key, cred, query) {
                return answer.map_err(Error::Refused);
            }
        }
        self.learn_past(session, cred, key, query).await
    }

    async fn learn_past(&self, session: &Session, cred: &Cred, key: Key, query: &Query) -> Result<Answer> {
        let (asked, (volume, epoch)) = (Instant::now(), key);
        let at = Query::At { epoch, query: Box::new(query.clone()) };
        let answer = self.query_at_server(session, cred, volume, &at).await;
        match &answer {
            Ok(answer) => self.pasts.learn(key, session.space, asked, query, answer),
            Err(Error::Refused(Refusal::NoSnapshot { .. } | Refusal::NoVolume { .. })) => self.pasts.forget(volume),
            Err(_) => {}
        }
        answer
    }
}
