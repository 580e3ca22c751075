//! A leader's soft state about leases: the liveness of holders and the pending recalls.
//!
//! The leases themselves are records ([`weft_core::namespace::lease`]), so a new leader knows them all. It does not
//! know when they were last renewed, so it counts from the start of its leadership. The table takes the time as an
//! argument, and its only side effect is to wake a session's long poll.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::ids::{Ino, VolumeId};
use weft_core::limits::LEASE_MS;
use weft_core::namespace::lease::LeaseInfo;

use super::sessions::{InodeKey, SessionKey};
use crate::governance::Basis;
use crate::metrics::LeaseMetrics;

/// A recalled lease can be revoked after its holder has been silent for this long: the lease term plus 10% for clock
/// drift.
const EXPIRY: Duration = Duration::from_millis(LEASE_MS as u64 / 10 * 11);
/// A holder has ignored a recall if it still has the lease after this long.
const RECALL_PATIENCE: Duration = Duration::from_secs(15);
/// How long a long poll waits for a recall before it returns empty.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// A leader's state about lease holders.
#[derive(Default)]
pub struct LeaseTable {
    /// The start of this replica's current leadership.
    pub(super) since: Option<Instant>,
    holders: BTreeMap<SessionKey, Holder>,
    /// The directories for which each session wants invalidations instead of recalls.
    watched: BTreeMap<VolumeId, BTreeMap<SessionKey, Vec<Ino>>>,
}

/// Lease metrics of a group, counted while this node leads it.
#[derive(Default)]
pub(crate) struct LeaseCounts {
    given: AtomicU64,
    recalled: AtomicU64,
    noticed: AtomicU64,
    expired: AtomicU64,
    waits: AtomicU64,
    waited_us: AtomicU64,
}

/// Times a request's wait for leases to be released, until dropped.
pub(crate) struct WaitTimer<'a> {
    counts: &'a LeaseCounts,
    began: Instant,
}

impl Drop for WaitTimer<'_> {
    fn drop(&mut self) {
        let waited_us = u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.counts.waited_us.fetch_add(waited_us, Ordering::Relaxed);
    }
}

impl LeaseCounts {
    /// Counts granted leases.
    pub(crate) fn given(&self, count: usize) {
        self.given.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Counts recalled leases.
    pub(crate) fn recalled(&self, count: usize) {
        self.recalled.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Counts a mutation that sent invalidations instead of recalling leases.
    pub(crate) fn noticed(&self) {
        self.noticed.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a lease revoked from an unresponsive holder.
    pub(crate) fn expired(&self) {
        self.expired.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a waiting request and starts timing it.
    pub(crate) fn wait(&self) -> WaitTimer<'_> {
        self.waits.fetch_add(1, Ordering::Relaxed);
        WaitTimer { counts: self, began: Instant::now() }
    }

    /// Adds the counts to the node's totals.
    pub(crate) fn add_to(&self, levels: &mut LeaseMetrics) {
        let of = |count: &AtomicU64| count.load(Ordering::Relaxed);
        levels.given += of(&self.given);
        levels.recalled += of(&self.recalled);
        levels.noticed += of(&self.noticed);
        levels.expired += of(&self.expired);
        levels.waits += of(&self.waits);
        levels.waited_ms += of(&self.waited_us) / 1000;
    }
}

#[derive(Default)]
struct Holder {
    last_seen: Option<Instant>,
    /// With the time of the first recall.
    recalled: BTreeMap<InodeKey, Instant>,
    /// The leases that are being revoked.
    revoking: BTreeSet<InodeKey>,
    /// An administrator is ending the session, so it is not renewed.
    is_fenced: bool,
    basis: Option<Basis>,
    notify: Arc<Notify>,
    revoke_lock: Arc<Mutex<()>>,
}

/// The pending recalls of a session.
pub(crate) struct PendingRecalls {
    /// All recalled leases.
    pub(crate) recalled: Vec<InodeKey>,
    /// The leases that are being revoked.
    pub(crate) revoking: Vec<InodeKey>,
    /// Notified on a new recall, and when leadership ends.
    pub(crate) notify: Arc<Notify>,
}

impl LeaseTable {
    /// Resets the table: this replica is the leader from `now`, or no longer if `None`.
    pub fn lead(&mut self, now: Option<Instant>) {
        for holder in self.holders.values() {
            holder.notify.notify_waiters();
        }
        *self = LeaseTable { since: now, ..LeaseTable::default() };
    }

    /// Renews a session's leases: a request arrived at `at` and was answered while this replica was the leader.
    pub fn heard(&mut self, key: SessionKey, at: Instant) {
        if self.since.is_some() {
            let holder = self.holders.entry(key).or_default();
            holder.last_seen = holder.last_seen.max(Some(at));
        }
    }

    /// Recalls a lease. `Err` holds the time at which it expires. `Ok` means that it has expired: from now on the
    /// holder is told that it lost the lease, and the caller must revoke it.
    pub fn recall(&mut self, key: SessionKey, dir: InodeKey, now: Instant) -> Result<(), Instant> {
        self.ask_back(key, dir, now);
        self.silent(key, dir, now)
    }

    /// Recalls a lease, which stays its holder's even if it has expired. Returns the time at which it does.
    pub(crate) fn ask_back(&mut self, key: SessionKey, dir: InodeKey, now: Instant) -> Instant {
        let since = self.since.unwrap_or(now);
        let holder = self.holders.entry(key).or_default();
        if let Entry::Vacant(first) = holder.recalled.entry(dir) {
            first.insert(now);
            holder.notify.notify_waiters();
        }
        holder.last_seen.unwrap_or(since).max(since) + EXPIRY
    }

    /// Like `recall`, but only checks for expiry: a live holder keeps what it holds.
    pub(crate) fn silent(&mut self, key: SessionKey, dir: InodeKey, now: Instant) -> Result<(), Instant> {
        let since = self.since.unwrap_or(now);
        let holder = self.holders.entry(key).or_default();
        let mut silent_at = holder.last_seen.unwrap_or(since).max(since) + EXPIRY;
        let is_new = now < since + EXPIRY;
        if broken::is(Variant::TermCutShort) || is_new && broken::is(Variant::GraceSkipped) {
            silent_at = now;
        }
        if now < silent_at && !holder.revoking.contains(&dir) {
            return Err(silent_at);
        }
        holder.revoking.insert(dir);
        Ok(())
    }

    /// Stops the renewals of a session. Returns the time at which the last one expires.
    pub(crate) fn fence(&mut self, key: SessionKey, now: Instant) -> Instant {
        let since = self.since.unwrap_or(now);
        let holder = self.holders.entry(key).or_default();
        holder.is_fenced = true;
        holder.last_seen.unwrap_or(since).max(since) + EXPIRY
    }

    /// Whether [`LeaseTable::fence`] was called in this term.
    pub(crate) fn is_fenced(&self, key: SessionKey) -> bool {
        self.holders.get(&key).is_some_and(|holder| holder.is_fenced)
    }

    /// What the leases of a session were decided on, if that is known.
    pub(crate) fn basis(&mut self, key: SessionKey) -> &mut Option<Basis> {
        &mut self.holders.entry(key).or_default().basis
    }

    /// The recalled leases of a session.
    pub(crate) fn recalled(&self, key: SessionKey) -> Vec<InodeKey> {
        self.holders.get(&key).map(|holder| holder.recalled.keys().copied().collect()).unwrap_or_default()
    }

    /// The leases that a session should have released long ago.
    pub(crate) fn overdue(&self, key: SessionKey, now: Instant) -> Vec<InodeKey> {
        let recalled = self.holders.get(&key).into_iter().flat_map(|holder| &holder.recalled);
        recalled.filter(|(_, since)| now >= **since + RECALL_PATIENCE).map(|(dir, _)| *dir).collect()
    }

    /// The recalls in a volume that are older than a long poll, each with its time. A silent holder blocks nobody.
    pub(super) fn unanswered(&self, volume: VolumeId, now: Instant) -> Vec<(Instant, SessionKey, Ino)> {
        let mut found = Vec::new();
        for (key, holder) in &self.holders {
            if holder.last_seen.is_none_or(|seen| now >= seen + EXPIRY) {
                continue;
            }
            for (at, since) in &holder.recalled {
                if at.0 == volume && now >= *since + POLL_TIMEOUT {
                    found.push((*since, *key, at.1));
                }
            }
        }
        found
    }

    /// Whether a session's lease is recalled.
    pub(crate) fn is_recalled(&self, key: SessionKey, dir: InodeKey) -> bool {
        self.holders.get(&key).is_some_and(|holder| holder.recalled.contains_key(&dir))
    }

    /// The leases of a session that are being revoked.
    pub(crate) fn revoking(&self, key: SessionKey) -> Vec<InodeKey> {
        self.holders.get(&key).map(|holder| holder.revoking.iter().copied().collect()).unwrap_or_default()
    }

    /// The mutex that serialises revocations of a session's leases.
    pub(crate) fn revoke_lock(&mut self, key: SessionKey) -> Arc<Mutex<()>> {
        self.holders.entry(key).or_default().revoke_lock.clone()
    }

    /// Records that a lease has ended.
    pub fn gone(&mut self, key: SessionKey, dir: InodeKey) {
        if let Some(holder) = self.holders.get_mut(&key) {
            holder.recalled.remove(&dir);
            holder.revoking.remove(&dir);
        }
    }

    /// The pending recalls of a session.
    pub(crate) fn wanted(&mut self, key: SessionKey) -> PendingRecalls {
        let holder = self.holders.entry(key).or_default();
        PendingRecalls {
            recalled: holder.recalled.keys().copied().collect(),
            revoking: holder.revoking.iter().copied().collect(),
            notify: holder.notify.clone(),
        }
    }

    /// Sets the directories that a session watches in a volume.
    pub(crate) fn watch(&mut self, key: SessionKey, volume: VolumeId, dirs: Vec<Ino>) {
        if !dirs.is_empty() {
            self.watched.entry(volume).or_default().insert(key, dirs);
        } else if let Some(sessions) = self.watched.get_mut(&volume) {
            sessions.remove(&key);
        }
    }

    /// Whether any session watches a directory in a volume.
    pub(crate) fn is_watched(&self, volume: VolumeId) -> bool {
        self.watched.get(&volume).is_some_and(|sessions| !sessions.is_empty())
    }

    /// Whether the holder of a lease watches its directory.
    pub(crate) fn watches(&self, lease: &LeaseInfo) -> bool {
        let dirs = self.watched.get(&lease.volume).and_then(|sessions| sessions.get(&(lease.client, lease.space)));
        dirs.is_some_and(|dirs| dirs.contains(&lease.dir))
    }

    /// Drops the state of sessions that are no longer open.
    pub(crate) fn retain(&mut self, open: &[SessionKey]) {
        let open: BTreeSet<SessionKey> = open.iter().copied().collect();
        self.holders.retain(|key, _| open.contains(key));
        self.watched.values_mut().for_each(|sessions| sessions.retain(|key, _| open.contains(key)));
        self.watched.retain(|_, sessions| !sessions.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{ClientId, SpaceId};

    use super::*;

    const A: SessionKey = (ClientId(1), SpaceId(1));
    const DIR: InodeKey = (VolumeId(1), Ino(7));

    #[test]
    fn a_lease_expires_after_its_term_plus_the_drift_margin() {
        let start = Instant::now();
        let mut table = LeaseTable::default();
        table.lead(Some(start));
        table.heard(A, start + Duration::from_secs(2));
        let seen_late = start + Duration::from_secs(1);
        table.heard(A, seen_late);
        let silent_at = start + Duration::from_secs(2) + EXPIRY;
        assert_eq!(table.recall(A, DIR, start + Duration::from_secs(3)), Err(silent_at));
        assert_eq!((table.wanted(A).recalled, table.wanted(A).revoking), (vec![DIR], vec![]));
        assert_eq!(table.recall(A, DIR, silent_at), Ok(()));
        assert_eq!(table.wanted(A).revoking, [DIR], "the holder's next poll reports the revocation");
        table.heard(A, silent_at);
        assert_eq!(table.recall(A, DIR, silent_at), Ok(()), "a renewal does not cancel a revocation");
        table.gone(A, DIR);
        assert!(table.wanted(A).recalled.is_empty() && table.wanted(A).revoking.is_empty());
    }

    #[test]
    fn a_recall_becomes_overdue_however_often_it_is_repeated_and_the_lease_renewed() {
        let start = Instant::now();
        let mut table = LeaseTable::default();
        table.lead(Some(start));
        let late = start + RECALL_PATIENCE;
        for now in [start, late - Duration::from_secs(1)] {
            table.heard(A, now);
            assert!(table.recall(A, DIR, now).is_err());
            assert!(table.overdue(A, now).is_empty());
        }

        assert_eq!(table.overdue(A, late), [DIR]);
        table.gone(A, DIR);
        assert!(table.overdue(A, late).is_empty());
    }

    #[test]
    fn a_fence_outlasts_the_last_renewal_but_not_the_leadership() {
        let start = Instant::now();
        let renewed = start + Duration::from_secs(60);
        let mut table = LeaseTable::default();
        table.lead(Some(start));
        table.heard(A, renewed);
        assert_eq!(table.fence(A, renewed), renewed + EXPIRY);
        assert!(table.is_fenced(A));

        table.lead(Some(renewed));
        assert!(!table.is_fenced(A), "another leader may have renewed it in between");
    }

    #[test]
    fn a_new_leader_waits_a_full_lease_term() {
        let start = Instant::now();
        let mut table = LeaseTable::default();
        table.lead(Some(start));
        table.heard(A, start);
        let later = start + Duration::from_secs(60);
        table.lead(Some(later));
        assert_eq!(
            table.recall(A, DIR, later),
            Err(later + EXPIRY),
            "it does not know when the previous leader renewed the lease"
        );
    }

    #[tokio::test]
    async fn a_poll_is_woken_once_per_recall_and_on_leadership_loss() {
        let start = Instant::now();
        let mut table = LeaseTable::default();
        table.lead(Some(start));
        let PendingRecalls { recalled, notify, .. } = table.wanted(A);
        assert!(recalled.is_empty());
        let rings = notify.notified();
        tokio::pin!(rings);
        rings.as_mut().enable();
        assert!(table.recall(A, DIR, start).is_err());
        rings.await;
        let again = notify.notified();
        tokio::pin!(again);
        again.as_mut().enable();
        assert!(table.recall(A, DIR, start).is_err());
        assert!(futures::FutureExt::now_or_never(again.as_mut()).is_none(), "a repeated recall does not wake the poll");
        table.lead(None);
        again.await;
    }
}
