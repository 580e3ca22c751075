//! The clients' activity in a group. Background steps yield to it, and leaders are balanced by it.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::limits::STEP_ORPHANS;
use weft_core::namespace::op::Op;

/// Clients count as waiting for this long after a mutation.
const RECENT: Duration = Duration::from_millis(20);
/// While clients wait, background steps start this far apart, apart from those that their removals cause.
const STEP_INTERVAL: Duration = Duration::from_millis(25);
/// Limits the burst of steps that earlier removals can release.
const MAX_UNREAPED: usize = 16 * STEP_ORPHANS;
/// A longer write-back batch is throughput, for which no caller waits.
const MAX_AWAITED_BATCH: usize = 16;
/// The request rate is the median of this many windows, so that a burst is not taken for load.
const WINDOWS: usize = 5;
const WINDOW: Duration = Duration::from_secs(4);

/// The requests that this replica has served as the leader.
#[derive(Default)]
pub(crate) struct Activity {
    last_awaited: Mutex<Option<Instant>>,
    /// Orphans that awaited mutations may have left, and that no step has been started for.
    unreaped: Mutex<usize>,
    background_turn: tokio::sync::Mutex<()>,
    requests: Mutex<RequestRate>,
}

impl Activity {
    pub(super) fn note_query(&self) {
        self.requests.lock().add(1, Instant::now());
    }

    pub(super) fn note_mutation(&self, op: &Op) {
        let now = Instant::now();
        let count = if let Op::Held { items, .. } = op { items.len() } else { 1 };

        self.requests.lock().add(count as u64, now);
        if count <= MAX_AWAITED_BATCH {
            *self.last_awaited.lock() = Some(now);

            let mut unreaped = self.unreaped.lock();
            *unreaped = MAX_UNREAPED.min(*unreaped + possible_orphans(op));
        }
    }

    /// The sustained rate of queries and mutations.
    pub(crate) fn requests_per_s(&self) -> u64 {
        self.requests.lock().per_second(Instant::now())
    }

    /// Waits until a background step may start. The steps slow down while clients wait for the log, but keep up with the
    /// removals of those clients.
    pub(super) async fn yield_to_clients(&self) {
        let are_waiting = || self.last_awaited.lock().is_some_and(|last| last.elapsed() < RECENT);
        if !are_waiting() {
            return;
        }

        let _turn = self.background_turn.lock().await;
        if are_waiting() && !self.take_step_of_orphans() {
            tokio::time::sleep(STEP_INTERVAL).await;
        }
    }

    fn take_step_of_orphans(&self) -> bool {
        let mut unreaped = self.unreaped.lock();
        let left = unreaped.checked_sub(STEP_ORPHANS);

        *unreaped = left.unwrap_or(*unreaped);
        left.is_some()
    }
}

fn possible_orphans(op: &Op) -> usize {
    match op {
        Op::Held { items, .. } => items.iter().map(|item| possible_orphans(&item.op)).sum(),
        Op::Unlink { .. } | Op::Rename { .. } | Op::Switch(_) | Op::Tmpfile { .. } => 1,
        Op::Switches { switches, .. } => switches.len(),
        _ => 0,
    }
}

/// Request counts in consecutive windows.
#[derive(Default)]
struct RequestRate {
    /// The start of the current window.
    since: Option<Instant>,
    current: u64,
    /// The newest is last.
    complete: VecDeque<u64>,
}

impl RequestRate {
    fn add(&mut self, count: u64, now: Instant) {
        self.advance(now);
        self.current += count;
    }

    fn per_second(&mut self, now: Instant) -> u64 {
        self.advance(now);

        let mut counts = [0; WINDOWS];
        counts.iter_mut().zip(&self.complete).for_each(|(count, complete)| *count = *complete);
        counts.sort_unstable();
        counts[WINDOWS / 2] / WINDOW.as_secs()
    }

    fn advance(&mut self, now: Instant) {
        let since = self.since.get_or_insert(now);
        if now > *since + WINDOW * WINDOWS as u32 {
            *self = RequestRate { since: Some(now), ..RequestRate::default() };
            return;
        }

        while now >= *since + WINDOW {
            *since += WINDOW;
            self.complete.push_back(std::mem::take(&mut self.current));
            if self.complete.len() > WINDOWS {
                self.complete.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::Ino;

    use super::*;

    #[test]
    fn sustained_requests_are_load_and_a_burst_is_not() {
        let start = Instant::now();
        let rate_after = |busy_s: u64, at_s: u64| {
            let mut rate = RequestRate::default();
            (0..busy_s).for_each(|second| rate.add(100, start + Duration::from_secs(second)));
            rate.per_second(start + Duration::from_secs(at_s))
        };

        assert_eq!([rate_after(8, 12), rate_after(12, 12), rate_after(60, 60)], [0, 100, 100]);
        assert_eq!([rate_after(60, 68), rate_after(60, 72), rate_after(60, 6000)], [100, 0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn background_steps_are_spaced_only_while_clients_wait() {
        let activity = Activity::default();
        let three_steps = async || {
            let start = Instant::now();
            futures::future::join_all([(); 3].map(|()| activity.yield_to_clients())).await;
            start.elapsed()
        };
        assert_eq!(three_steps().await, Duration::ZERO);

        activity.note_mutation(&Op::Discard { dir: Ino(7) });
        assert_eq!(three_steps().await, STEP_INTERVAL, "the client was done before the second step");

        (0..3 * STEP_ORPHANS).for_each(|_| activity.note_mutation(&Op::Tmpfile { parent: Ino(7), mode: 0 }));
        assert_eq!(three_steps().await, Duration::ZERO, "the steps keep up with the client's orphans");
        assert_eq!(three_steps().await, STEP_INTERVAL);
    }
}
