//! The end of the client's credential. The cluster stores nothing for a client whose credential it rejects, so the
//! client must hold no acknowledged change by then.
//!
//! Invariants:
//! - From [`MARGIN_S`] before the expiry, and while the cluster rejects the credential, no change is acknowledged
//!   before it is durable.
//! - A change that was acknowledged earlier, as before a suspend, is kept for a new credential of the same user. If it
//!   cannot be stored then, it is logged as lost and the next sync fails.
//! - No call fails for its credential before the client has looked for a new one.
//! - Clocks only decide when to stop caching. Only the cluster decides that a credential has ended.

use std::sync::Weak;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::refusal::Refusal;
use weft_core::time::{MAX_SKEW_S, Timestamp};

use crate::client::{Client, Shared};
use crate::error::{Error, Result};
use crate::retry::Retry;
use crate::session::Session;

/// Write-back ends this many seconds before the expiry: the nodes' clocks may differ, and a request may take a minute.
pub(crate) const MARGIN_S: i64 = MAX_SKEW_S + 60;
/// The seconds left in which no append lock is taken. It takes up to one to return the last.
const AROUND_EXPIRY_S: std::ops::RangeInclusive<i64> = -1..=3;
/// How often a task that waits for a new credential tries again.
pub(crate) const REJECTED_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The same for [`Client::wait_for_credential`], which may wait for days. The nodes audit each attempt.
const WAIT_INTERVAL: Duration = Duration::from_secs(2);
/// The first reading of the cluster's clock waits this long, so that a short command needs none.
const FIRST_READING_DELAY: Duration = Duration::from_millis(250);
const READING_INTERVAL: Duration = Duration::from_secs(600);
/// The interval after a failed reading, and within the margin, which a wrong clock may have brought about.
const SHORT_READING_INTERVAL: Duration = Duration::from_secs(10);

/// The client's estimate of the cluster's clock, by which certificates expire.
#[derive(Default)]
pub(crate) struct ClusterClock(Mutex<Option<Reading>>);

/// The cluster's time, with this machine's two clocks when it was asked for.
#[derive(Clone, Copy)]
struct Reading {
    cluster: Timestamp,
    wall: Timestamp,
    asked: Instant,
}

/// A leader's refusal of the client's credential.
pub(crate) struct Rejection {
    /// The credential's expiry, which tells it from its successor.
    until: Option<i64>,
    error: Error,
}

impl Reading {
    /// The cluster's time in Unix seconds. The monotonic clock stops during a suspend and the wall clock can be set
    /// back, so the one that has advanced further counts.
    fn extrapolate(self, wall: Timestamp, now: Instant) -> i64 {
        let by_wall = self.cluster.secs.saturating_add(wall.secs.saturating_sub(self.wall.secs));
        let by_monotonic = self.cluster.after(now.saturating_duration_since(self.asked)).secs;
        by_wall.max(by_monotonic)
    }
}

impl Client {
    /// Whether the credential expires within two minutes by the cluster's clock, or has expired. Write leases are then
    /// off. A front end that acknowledges buffered writes must sync them first.
    pub fn is_credential_ending(&self) -> bool {
        self.shared.is_credential_ending()
    }

    /// Waits while calls fail with a reason that [needs a new credential](crate::Reason::needs_new_credential). There
    /// is no deadline, and only a client that [reloads its credential](crate::CredentialFile::reloading) gets one.
    pub async fn wait_for_credential(&self) {
        tracing::warn!("waiting for a new credential: run `weft login`, or replace the credential's file");
        loop {
            tokio::time::sleep(WAIT_INTERVAL).await;

            // After any other error, the caller's next call reports what is wrong.
            let refreshed = self.refresh_map().await;
            if !refreshed.is_err_and(|error| error.reason().needs_new_credential()) {
                return;
            }
        }
    }
}

impl Shared {
    pub(crate) fn is_credential_ending(&self) -> bool {
        self.credential_left_s().is_some_and(|left_s| left_s <= MARGIN_S)
    }

    /// Waits while the credential may end at any moment. A lock taken then could not be returned, and the next client
    /// to want it would end the session.
    pub(crate) async fn pause_around_expiry(&self) {
        while self.credential_left_s().is_some_and(|left_s| AROUND_EXPIRY_S.contains(&left_s)) {
            tokio::time::sleep(REJECTED_POLL_INTERVAL).await;
        }
    }

    /// By the cluster's clock; `None` without a credential.
    fn credential_left_s(&self) -> Option<i64> {
        let until = self.parts.dial.shown_until()?;

        let wall = self.parts.clock.now();
        let reading = *self.cluster_clock.0.lock();
        let now_s = reading.map_or(wall.secs, |reading| reading.extrapolate(wall, Instant::now()));
        Some(until.saturating_sub(now_s))
    }

    /// Whether a change may be acknowledged before it is durable.
    pub(crate) fn may_defer(&self, session: &Session) -> bool {
        !self.is_credential_ending() && self.check_credential(session).is_ok()
    }

    /// Fails with the cause if the session's leader has rejected the present credential, and not accepted it since.
    pub(crate) fn check_credential(&self, session: &Session) -> Result<()> {
        match &*session.rejection.lock() {
            Some(rejection) if rejection.until == self.parts.dial.shown_until() => Err(rejection.error.clone()),
            _ => Ok(()),
        }
    }

    /// [`Shared::check_credential`] for a call that would fail with the result: it looks for a new credential first.
    pub(crate) async fn require_credential(&self, session: &Session) -> Result<()> {
        self.reload_if_rejected(session).await;
        self.check_credential(session)
    }

    pub(crate) async fn reload_if_rejected(&self, session: &Session) {
        if self.awaits_credential(session) {
            self.parts.dial.reload().await;
        }
    }

    /// Sends an idempotent request, and repeats it if it was refused for a credential that has been replaced.
    pub(crate) async fn with_reload<T, F>(&self, send: impl Fn() -> F) -> Result<T, Refusal>
    where
        F: Future<Output = Result<T, Refusal>>,
    {
        loop {
            let until = self.parts.dial.shown_until();
            let refusal = match send().await {
                Ok(answer) => return Ok(answer),
                Err(refusal) => refusal,
            };
            if !self.reload_after(&refusal, until).await {
                return Err(refusal);
            }
        }
    }

    /// Looks for a new credential if `refusal` asks for one. Returns whether the refused one, which expires at `until`,
    /// has been replaced.
    pub(crate) async fn reload_after(&self, refusal: &Refusal, until: Option<i64>) -> bool {
        if !refusal.reason().needs_new_credential() {
            return false;
        }

        self.parts.dial.reload().await;
        self.parts.dial.shown_until() != until
    }

    /// Whether the session's requests are known to fail until the credential is replaced.
    pub(crate) fn awaits_credential(&self, session: &Session) -> bool {
        self.check_credential(session).is_err_and(|error| error.reason().needs_new_credential())
    }

    /// Backs off until the credential is replaced, or one of the session's keep-alives is accepted.
    pub(crate) async fn pause_for_credential(&self, session: &Session, retry: &mut Retry) -> Result<()> {
        loop {
            retry.pause(&*self.parts.dice, Duration::ZERO, "the credential has ended, and was not replaced").await?;
            self.open()?;
            session.check()?;

            if !self.awaits_credential(session) {
                return Ok(());
            }
        }
    }
}

impl Session {
    /// Records the result of a request that was sent with the credential that expires at `until`.
    pub(crate) fn note_reply(&self, until: Option<i64>, error: Option<&Error>) {
        match error {
            Some(error) if error.reason().rejects_credential() => {
                let before = self.rejection.lock().replace(Rejection { until, error: error.clone() });
                if before.is_none() {
                    tracing::warn!(space = %self.space, %error, "the cluster rejects the credential");
                }
            }
            // Without a reply, nothing is known.
            Some(error) if error.refusal().is_none() => {}
            _ => *self.rejection.lock() = None,
        }
    }
}

/// Reads the cluster's clock periodically, until the client ends.
pub(crate) async fn follow_cluster_clock(shared: Weak<Shared>) {
    let mut pause = FIRST_READING_DELAY;
    loop {
        tokio::time::sleep(pause).await;
        let Some(shared) = shared.upgrade() else { return };
        if shared.open().is_err() {
            return;
        }

        let wall = shared.parts.clock.now();
        let asked = Instant::now();
        let client = Client { shared: shared.clone(), origin_tag: 0 };
        pause = match client.cluster_time().await {
            Ok(cluster) => {
                *shared.cluster_clock.0.lock() = Some(Reading { cluster, wall, asked });
                if shared.is_credential_ending() { SHORT_READING_INTERVAL } else { READING_INTERVAL }
            }
            Err(error) => {
                tracing::debug!(%error, "could not read the cluster's clock");
                SHORT_READING_INTERVAL
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_suspend_nor_a_clock_that_is_set_back_delays_the_estimate() {
        let time = |secs| Timestamp { secs, nanos: 0 };
        let asked = Instant::now();
        let reading = Reading { cluster: time(5000), wall: time(1000), asked };
        let later = asked + Duration::from_secs(10);

        for (wall_s, expected_s) in [(1010, 5010), (9000, 13_000), (0, 5010)] {
            assert_eq!(reading.extrapolate(time(wall_s), later), expected_s, "{wall_s}");
        }
    }
}
