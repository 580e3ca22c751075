//! The TTLs for which downstream caches, such as the kernel's, may keep a result.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{Ino, VolumeId};
use weft_core::namespace::inode::{Attr, Kind};

use crate::client::Shared;
use crate::lease::Inner;
use crate::lease::invalidate::MAX_TTL;

/// A file unchanged for this long is assumed not to be a temporary file, renamed or removed as soon as it is written.
const STABLE_AGE: Duration = Duration::from_millis(250);

impl Inner {
    /// The TTL of a result obtained at `asked` for a directory or one of its files. Within it, other clients change the
    /// inode only after an invalidation.
    pub(super) fn attr_ttl(&self, dir: Ino, ino: Ino, asked: Instant, now: Instant) -> Duration {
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
        match until.filter(|until| self.is_unexpired(*until, now)) {
            Some(until) if unchanged && !self.is_ending(lease) => until.saturating_duration_since(now).min(MAX_TTL),
            _ => Duration::ZERO,
        }
    }

    /// The TTL of an inode's directory entry; `settled` says that the inode has not changed recently. Zero where a
    /// recall is likely during directory mutations: the kernel may hold the directory's lock for a mutation, cannot
    /// invalidate the entry until that finishes, and other clients may be waiting for the invalidation in turn.
    fn name_ttl(&self, dir: Ino, attr: &Attr, settled: bool, asked: Instant, now: Instant) -> Duration {
        let is_dir = attr.kind == Kind::Directory;
        let stays = match self.watches.has(dir) {
            true => is_dir || settled,
            false => !self.contention.is_changing(dir, now),
        };
        match stays {
            false => Duration::ZERO,
            // A directory's own name is changed only by a recall, never by an invalidation.
            true if is_dir => self.leased_for(dir, asked, now),
            true => self.attr_ttl(dir, attr.ino, asked, now),
        }
    }
}

impl Shared {
    /// The TTL of a result obtained at `asked` for an inode covered by the lease on `dir`. Within it, other clients
    /// change the inode only after subscribers have received an invalidation.
    pub(crate) fn sure(&self, volume: VolumeId, dir: Ino, ino: Ino, asked: Instant) -> Duration {
        let leases = self.leases.find(volume).filter(|leases| !leases.session.ended());
        leases.map_or(Duration::ZERO, |leases| leases.inner.lock().attr_ttl(dir, ino, asked, Instant::now()))
    }

    /// Whether the term that all read leases in a volume share has not ended.
    pub(crate) fn are_reads_held(&self, volume: VolumeId) -> bool {
        let leases = self.leases.find(volume).filter(|leases| !leases.session.ended());
        leases.is_some_and(|leases| leases.inner.lock().reads.are_held(Instant::now()))
    }

    /// The TTL of an inode's entry in `dir`.
    pub(crate) fn sure_of_name(&self, volume: VolumeId, dir: Ino, attr: &Attr, asked: Instant) -> Duration {
        let settled = attr.ctime.after(STABLE_AGE) <= self.parts.clock.now();
        let leases = self.leases.find(volume).filter(|leases| !leases.session.ended());
        leases.map_or(Duration::ZERO, |leases| leases.inner.lock().name_ttl(dir, attr, settled, asked, Instant::now()))
    }
}
