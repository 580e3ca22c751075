//! The term of a lease: its start, renewal and expiry.

use tokio::time::Instant;
use weft_core::ids::Ino;

use crate::env::is_unexpired;
use crate::lease::Inner;

impl Inner {
    /// Starts caching a leased directory that no other client has changed since `since`. A write-leased directory is
    /// registered too, so that lookups of it in its parent are served from the cache.
    pub(in crate::lease) fn start_caching(&mut self, dir: Ino, since: Instant) {
        if self.reads.enabled {
            self.reads.seen.lease(dir);
        }
        self.unchanged_since.entry(dir).or_insert(since);
    }

    /// Applies a renewal: the number of times the group has revoked all of this session's read leases, and the new
    /// expiry. Returns `false` if a later revocation is already known.
    pub(in crate::lease) fn renew_reads(&mut self, lost: u64, until: Instant) -> bool {
        if lost > self.reads.lost {
            self.reads.lost = lost;
            self.abandon_reads();
        }
        if lost == self.reads.lost {
            self.reads.until = self.reads.until.max(Some(until));
        }
        lost == self.reads.lost
    }

    /// Whether a lease that was granted until `until` still holds.
    pub(in crate::lease) fn is_unexpired(&self, until: Instant, now: Instant) -> bool {
        is_unexpired(&*self.reads.clock, until, now)
    }

    /// The next time that a lease expires unless it is renewed.
    pub(in crate::lease) fn next_expiry(&self, now: Instant) -> Option<Instant> {
        self.writes.expiry.values().copied().chain(self.reads.until).filter(|until| *until > now).min()
    }

    /// Handles a failed renewal. Expired read leases are abandoned, and downstream caches are invalidated for expired
    /// write leases, because other clients' mutations may now go unnoticed.
    pub(in crate::lease) fn expire(&mut self, now: Instant) {
        if !self.reads.are_held(now) {
            self.abandon_reads();
        }
        for root in self.local.roots() {
            let is_over = self.writes.expiry.get(&root).is_none_or(|until| !self.is_unexpired(*until, now));
            if is_over && self.unchanged_since.remove(&root).is_some() {
                self.to_invalidate.push(root);
            }
        }
    }

    /// Drops everything cached under read leases. Leases that the group still records are released once it is
    /// reachable.
    pub(in crate::lease) fn abandon_reads(&mut self) {
        for dir in self.reads.seen.dirs() {
            if self.local.root_of(dir).is_none() {
                self.stats.expired += 1;
                self.abandon(dir);
            }
        }
    }
}
