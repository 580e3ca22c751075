//! Holds back writes while a standby may have taken over from this cluster without its knowledge.
//!
//! In a cluster with a standby, a node accepts writes only under a lease from the leader of the system group, which
//! grants it after its [check](crate::site::standby_check). A node that starts, or has been cut off or suspended,
//! therefore waits for that check. Other clusters need no such lease.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use weft_core::image::handover;
use weft_core::refusal::Refusal;
use weft_proto::pb;

use super::group::{Group, RETRY_AFTER_MS};

/// How long a write waits before its client is told to retry. It is less than the timeout of a client's attempt.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Whether the groups of a node accept writes.
#[derive(Default)]
pub(crate) struct WriteGate(watch::Sender<State>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// No heartbeat has been answered yet.
    #[default]
    Starting,
    /// The cluster has no standby.
    Open,
    /// It has one, or may have. The lease began when its heartbeat was `sent`.
    Leased { sent: Instant, end: Instant },
}

impl WriteGate {
    /// Holds back writes until a heartbeat allows them.
    pub(super) fn close(&self) {
        let now = Instant::now();
        self.0.send_replace(State::Leased { sent: now, end: now });
    }

    /// Takes the reply to the heartbeat that was `sent` then. A lease is never cut short, so that a quick change of the
    /// system group's leader delays no write.
    pub(crate) fn on_heartbeat(&self, reply: &pb::HeartbeatReply, sent: Instant) {
        let lease = if reply.holds_writes { Duration::ZERO } else { Duration::from_millis(reply.lease_ms.into()) };
        self.0.send_modify(|state| {
            *state = match *state {
                _ if !reply.has_standby => State::Open,
                State::Leased { end, .. } if end > sent + lease => *state,
                _ => State::Leased { sent, end: sent + lease },
            };
        });
    }

    /// `None` if it is not known yet.
    fn is_open(&self, was_suspended_since: impl Fn(Instant) -> bool) -> Option<bool> {
        match *self.0.borrow() {
            State::Starting => None,
            State::Open => Some(true),
            State::Leased { sent, end } => Some(Instant::now() < end && !was_suspended_since(sent)),
        }
    }
}

impl Group {
    /// Whether writes must wait. A frozen group refuses them by itself.
    pub(crate) fn holds_writes(&self) -> Result<bool, Refusal> {
        match self.write_gate().is_open(|at| self.was_suspended_since(at)) {
            Some(true) => Ok(false),
            _ if self.is_frozen() => Ok(false),
            Some(false) => Ok(true),
            // This node's copy of the cluster state may be older than the standby. A leader's own records are not.
            None => self.read_local(handover::has_marks),
        }
    }

    /// Waits a moment if writes are held back.
    ///
    /// # Errors
    /// `Busy` if they still are; `NotLeader`.
    pub(super) async fn pass_write_gate(&self) -> Result<(), Refusal> {
        if !self.holds_writes()? {
            return Ok(());
        }

        let deadline = Instant::now() + MAX_WAIT;
        let mut heartbeats = self.write_gate().0.subscribe();
        while self.holds_writes()? {
            if !self.leading() {
                return Err(Refusal::NotLeader { group: self.id(), leader: self.leader() });
            }
            if tokio::time::timeout_at(deadline, heartbeats.changed()).await.is_err() {
                return Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(3);

    fn answer(gate: &WriteGate, has_standby: bool, holds_writes: bool) -> Option<bool> {
        let lease_ms = LEASE.as_millis() as u32;
        let reply = pb::HeartbeatReply { lease_ms, has_standby, holds_writes, ..Default::default() };
        gate.on_heartbeat(&reply, Instant::now());
        gate.is_open(|_| false)
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_cluster_with_a_standby_needs_a_lease_to_write() {
        let gate = WriteGate::default();
        assert_eq!(gate.is_open(|_| false), None);
        assert_eq!(answer(&gate, true, true), Some(false));
        assert_eq!(answer(&gate, true, false), Some(true));
        assert_eq!(answer(&gate, true, true), Some(true), "the lease goes on");

        tokio::time::advance(LEASE).await;
        assert_eq!(gate.is_open(|_| false), Some(false));

        assert_eq!(answer(&gate, false, false), Some(true));
        tokio::time::advance(100 * LEASE).await;
        assert_eq!(gate.is_open(|_| false), Some(true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_suspend_ends_the_lease() {
        let gate = WriteGate::default();
        answer(&gate, true, false);
        let resumed = Instant::now();
        let is_open = || gate.is_open(|at| at <= resumed);
        assert_eq!(is_open(), Some(false));

        tokio::time::advance(LEASE / 10).await;
        answer(&gate, true, true);
        assert_eq!(is_open(), Some(false), "the leader still checks");
        answer(&gate, true, false);
        assert_eq!(is_open(), Some(true));
    }
}
