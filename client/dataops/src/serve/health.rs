//! What a server's probes mean, and when it is started again. Pure.
//!
//! A server with one thread answers no probe while it works on a request. So silence takes a server out of rotation, but
//! it is replaced only once no request can explain the silence.

use std::time::Duration;

use tokio::time::Instant;

/// How long a server may fail its probes.
const PATIENCE: Duration = Duration::from_secs(10);
/// The requests that may time out in a row, although the probes pass.
const MAX_TIMEOUTS: u32 = 3;
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LONGEST_RETRY: Duration = Duration::from_secs(300);
/// A server that fails sooner after its start is in a crash loop.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// From best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Condition {
    #[default]
    Healthy,
    /// Busy or hung. It gets requests only if its version has no healthy server.
    Silent,
    /// It gets no requests.
    Failing,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    Passed,
    /// With the status or the error.
    Failed(String),
    Unanswered,
}

/// One probe, and the server's requests at its end.
pub(super) struct Observation {
    pub(super) probe: Probe,
    pub(super) began: Instant,
    pub(super) ended: Instant,
    pub(super) oldest_request: Option<Instant>,
    pub(super) answers: u64,
    pub(super) timeouts: u32,
}

#[derive(Default)]
pub(super) struct Health {
    failing_since: Option<Instant>,
    answers: u64,
}

impl Health {
    /// The error says why the server must be replaced.
    pub(super) fn observe(&mut self, seen: Observation) -> Result<Condition, String> {
        if seen.timeouts >= MAX_TIMEOUTS {
            return Err(format!("{} requests in a row timed out", seen.timeouts));
        }

        let has_answered = std::mem::replace(&mut self.answers, seen.answers) != seen.answers;
        if seen.probe == Probe::Passed || seen.probe == Probe::Unanswered && has_answered {
            self.failing_since = None;
            return Ok(Condition::Healthy);
        }

        let Some(since) = self.failing_since else {
            self.failing_since = Some(seen.began);
            return Ok(Condition::Healthy);
        };

        let is_overdue = seen.ended >= since + PATIENCE;
        let may_be_busy = seen.oldest_request.is_some_and(|began| began <= since);
        match seen.probe {
            Probe::Failed(why) if is_overdue => Err(format!("its server fails its probes ({why})")),
            Probe::Failed(_) => Ok(Condition::Failing),
            _ if is_overdue && !may_be_busy => Err("its server does not answer its probes".into()),
            _ => Ok(Condition::Silent),
        }
    }

    pub(super) fn is_in_doubt(&self) -> bool {
        self.failing_since.is_some()
    }
}

/// Exponential backoff, which only a server that has run for a while resets.
#[derive(Default)]
pub(super) struct Backoff(Option<Duration>);

impl Backoff {
    /// The pause after a failure.
    pub(super) fn next(&mut self, ran_for: Duration) -> Duration {
        let last = self.0.filter(|_| ran_for < STABLE_AFTER);
        *self.0.insert(last.map_or(FIRST_RETRY, |last| (last * 4).min(LONGEST_RETRY)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdicts on probes that take two seconds each. `change` may alter the nth.
    fn verdicts(probe: Probe, change: impl Fn(u32, Instant, &mut Observation)) -> Vec<Option<Condition>> {
        let start = Instant::now();
        let mut health = Health::default();
        let verdict = |nth: u32| {
            let began = start + Duration::from_secs(2) * nth;
            let ended = began + Duration::from_secs(2);
            let mut seen =
                Observation { probe: probe.clone(), began, ended, oldest_request: None, answers: 0, timeouts: 0 };
            change(nth, start, &mut seen);
            health.observe(seen).ok()
        };
        (0..7).map(verdict).collect()
    }

    #[test]
    fn a_server_leaves_the_rotation_and_is_replaced_later() {
        for (probe, condition) in
            [(Probe::Unanswered, Condition::Silent), (Probe::Failed("500".into()), Condition::Failing)]
        {
            let found = verdicts(probe, |_, _, seen| seen.oldest_request = Some(seen.ended));
            assert_eq!(found[..5], [Some(Condition::Healthy), Some(condition), Some(condition), Some(condition), None]);
        }
        assert_eq!(verdicts(Probe::Passed, |nth, _, seen| seen.timeouts = nth)[2..4], [Some(Condition::Healthy), None]);
    }

    #[test]
    fn a_busy_server_stays() {
        let with_long_request =
            verdicts(Probe::Unanswered, |nth, start, seen| seen.oldest_request = (nth < 6).then_some(start));
        assert_eq!(with_long_request[5..], [Some(Condition::Silent), None]);

        let with_long_queue = verdicts(Probe::Unanswered, |nth, _, seen| seen.answers = (nth + 1).into());
        assert_eq!(with_long_queue, [Some(Condition::Healthy); 7]);
    }

    #[test]
    fn the_backoff_holds_although_each_start_succeeds() {
        let mut backoff = Backoff::default();
        let pauses = [5, 5, 5, 0, 59, 5, 5, 60].map(|ran_s| backoff.next(Duration::from_secs(ran_s)).as_secs());
        assert_eq!(pauses, [1, 4, 16, 64, 256, 300, 300, 1]);
    }
}
