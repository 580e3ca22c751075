//! Cache lookups, and the policy for misses: when a lease or a prefetch is worth its cost.

use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::namespace::inode::{Dirent, Kind};
use weft_core::namespace::query::{Answer, Query};

use super::prefetch::PREFETCH_WINDOW;
use super::{MAX_TRACKED_MISSES, Reads};
use crate::lease::Inner;
use crate::lease::request::Step;

/// The cost, in queries, of a lease that is soon recalled. It doubles with each denial, up to the limit below.
const LEASE_COST: u64 = 12;
const MAX_COST_DOUBLINGS: u32 = 8;
/// The cost of a listing, in queries: a fixed part, plus one for each so many entries.
const LISTING_COST: u64 = 4;
const ENTRIES_PER_QUERY: u64 = 32;

/// The kind of a cache miss in a directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MissKind {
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

impl Reads {
    /// Records a cache miss and returns whether it is a repeat. A single miss does not justify a lease.
    pub(super) fn is_repeat_miss(&mut self, dir: Ino, what: MissKind) -> bool {
        if self.misses.len() >= MAX_TRACKED_MISSES {
            self.misses.clear();
        }
        !self.misses.insert((dir, what))
    }
}

impl Inner {
    /// Serves a query that is outside all write leases from the cache, or returns the step to take first.
    pub(in crate::lease) fn query_cache(&mut self, cred: &Cred, query: &Query, now: Instant) -> Step<Answer> {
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
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weft_core::name::Name;

    use super::*;
    use crate::lease::tests::{DIR, inner};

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
