//! Finds out whether a standby has taken over while the cluster was down, on the leader of the system group.
//!
//! A check begins with the first heartbeat that a leader answers, and with the first after a pause, as when it had no
//! quorum or was suspended. It ends once each standby has answered with its claim, or after a few seconds. Until then
//! the leader's heartbeat replies keep the nodes' write gates closed.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use weft_core::ids::SiteId;
use weft_core::image::handover;
use weft_core::image::import;
use weft_core::view::{View, ViewError};
use weft_proto::pb;

/// A check lasts two terms of the nodes' lease, which is longer on slow machines, within these bounds.
const MIN_PATIENCE: Duration = Duration::from_secs(6);
const MAX_PATIENCE: Duration = Duration::from_secs(20);

/// The leader's soft state about its last check.
pub(crate) struct StandbyCheck {
    lease: Duration,
    last: Mutex<Option<Check>>,
    /// Signalled when a check begins.
    begun: watch::Sender<()>,
}

struct Check {
    began: Instant,
    last_heartbeat: Instant,
    /// A site that is permitted later cannot have taken over.
    awaited: BTreeSet<SiteId>,
}

impl StandbyCheck {
    pub(super) fn new(lease: Duration) -> StandbyCheck {
        StandbyCheck { lease, last: Mutex::default(), begun: watch::Sender::new(()) }
    }

    /// Changes when a check begins.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.begun.subscribe()
    }

    /// Notes that a site has answered. The cluster's reaction must have been applied.
    pub(crate) fn note_answer(&self, site: SiteId) {
        if let Some(check) = self.last.lock().as_mut() {
            check.awaited.remove(&site);
        }
    }

    /// Has the next heartbeat begin a check, if the machine was suspended. The monotonic clock shows no such pause.
    pub(super) fn end_if_suspended(&self, was_suspended_since: impl Fn(Instant) -> bool) {
        self.last.lock().take_if(|check| was_suspended_since(check.began));
    }

    /// Adds to the reply to a heartbeat, for which a quorum has confirmed this leader. No entry may be applied to
    /// `view` meanwhile.
    pub(super) fn on_heartbeat(&self, view: &dyn View, reply: &mut pb::HeartbeatReply) -> Result<(), ViewError> {
        let sites = handover::possible_successors(view)?;
        let is_pending = self.is_pending(&sites, Instant::now());

        reply.has_standby = !sites.is_empty();
        // The groups are fenced one by one.
        reply.holds_writes =
            reply.has_standby && (is_pending || import::state(view)?.is_some_and(|import| import.is_fenced()));
        Ok(())
    }

    /// Notes a heartbeat, and returns whether the check still waits for one of `sites`.
    fn is_pending(&self, sites: &[SiteId], now: Instant) -> bool {
        let mut last = self.last.lock();
        last.take_if(|check| now.saturating_duration_since(check.last_heartbeat) > self.lease);
        let check = last.get_or_insert_with(|| {
            self.begun.send_replace(());
            Check { began: now, last_heartbeat: now, awaited: sites.iter().copied().collect() }
        });
        check.last_heartbeat = now;

        let patience = (2 * self.lease).clamp(MIN_PATIENCE, MAX_PATIENCE);
        now < check.began + patience && sites.iter().any(|site| check.awaited.contains(site))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(3);
    const SITES: [SiteId; 2] = [SiteId(1), SiteId(2)];

    #[test]
    fn a_check_waits_for_every_standby_but_not_for_long() {
        let check = StandbyCheck::new(LEASE);
        let start = Instant::now();
        assert!(check.is_pending(&SITES, start));
        assert!(!check.is_pending(&[SiteId(3)], start), "it was permitted later");

        check.note_answer(SITES[0]);
        assert!(!check.is_pending(&SITES[..1], start));
        assert!(check.is_pending(&SITES, start + LEASE));
        assert!(!check.is_pending(&SITES, start + MIN_PATIENCE));
    }

    #[test]
    fn an_answer_from_before_an_outage_does_not_count() {
        let check = StandbyCheck::new(LEASE);
        let start = Instant::now();
        check.is_pending(&SITES, start);
        SITES.into_iter().for_each(|site| check.note_answer(site));

        let begun = check.subscribe();
        assert!(!check.is_pending(&SITES, start + LEASE));
        assert!(!begun.has_changed().unwrap());

        assert!(check.is_pending(&SITES, start + 10 * LEASE));
        assert!(begun.has_changed().unwrap());
    }

    #[test]
    fn an_answer_from_before_a_suspend_does_not_count() {
        let check = StandbyCheck::new(LEASE);
        let start = Instant::now();
        check.is_pending(&SITES, start);
        SITES.into_iter().for_each(|site| check.note_answer(site));

        check.end_if_suspended(|_| false);
        assert!(!check.is_pending(&SITES, start));
        check.end_if_suspended(|_| true);
        assert!(check.is_pending(&SITES, start));
    }
}
