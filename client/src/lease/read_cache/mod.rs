//! Read leases: the metadata cache, its TTLs, and prefetching.
//!
//! The client acquires a read lease on a directory that it reads repeatedly, and on its siblings when it is traversing
//! them ([`miss`], [`acquire`]). Query results obtained under the lease are cached in [`ReadCache`] ([`fill`]), and the
//! results likely to be needed next are prefetched ([`prefetch`]). One log entry acquires or releases many leases.
//!
//! The cache is valid until the leases expire ([`expiry`]), which also bounds the TTLs of downstream caches ([`ttl`]).

mod acquire;
mod expiry;
mod fill;
mod miss;
mod prefetch;
mod ttl;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use tokio::time::Instant;
use weft_core::ids::{Ino, SpaceId, VolumeId};
use weft_core::limits::MAX_READ_LEASES;
use weft_core::namespace::lease::ReadCache;

use self::miss::MissKind;
use self::prefetch::{FileProgress, PrefetchRequest};
use super::CACHE_BUDGET_BYTES;
use crate::env::{Clock, is_unexpired};
use crate::pool::MetadataShare;

/// Capacity of the tables of cache misses and of denials.
const MAX_TRACKED_MISSES: usize = 4096;

/// A session's read leases in one volume, and their cache.
pub(super) struct Reads {
    /// Whether read leases are enabled.
    enabled: bool,
    pub(super) seen: ReadCache,
    memory: MetadataShare,
    /// It judges the expiry of write leases too.
    clock: Arc<dyn Clock>,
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
    /// The prefetch queue. Work for the current directory goes first, then the directories expected next.
    prefetch: VecDeque<PrefetchRequest>,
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

impl Reads {
    pub(super) fn new(
        enabled: bool,
        volume: VolumeId,
        space: SpaceId,
        memory: MetadataShare,
        clock: Arc<dyn Clock>,
    ) -> Reads {
        Reads {
            enabled,
            seen: ReadCache::new(volume, space),
            memory,
            clock,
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

    /// The size above which the least recently used leases are released.
    pub(super) fn budget_bytes(&mut self) -> usize {
        self.memory.limit(self.seen.bytes()).min(CACHE_BUDGET_BYTES)
    }

    /// Whether the leases are valid at `at`, by this client's clock.
    pub(super) fn are_held(&self, at: Instant) -> bool {
        self.until.is_some_and(|until| is_unexpired(&*self.clock, until, at))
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
}
