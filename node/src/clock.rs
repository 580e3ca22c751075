//! Protects a node from its machine's clock.
//!
//! The *settled time* is a lower bound of the real time. It runs with the monotonic clock, survives restarts in the file
//! `clock`, and follows a jump of the machine's clock only once that has lasted. Whatever is purged for its age is
//! judged by it, so a clock that is ahead for a while purges nothing. The node never uses an earlier time, so it works
//! after a boot in 1970.
//!
//! A first start has to believe the machine, so the settled time can be the wrong one. While the machine's clock is
//! behind it, purging therefore goes by that clock.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use weft_core::time::{MAX_SKEW_S, Timestamp};

use crate::env::{Clock, Disk};
use crate::identity::{DataDir, DataDirError};
use crate::shutdown::stopped;

const FILE: &str = "clock";
const SAVE_INTERVAL: Duration = Duration::from_secs(300);
/// A step ahead of up to this many seconds is taken at once. It covers a restart, and the age of the file.
const MAX_STEP_S: i64 = 900;
/// How long the node must run before it takes a larger step, or a step back.
const PATIENCE: Duration = Duration::from_secs(24 * 3600);
/// A time that has not held for long may itself be the wrong one, so a step back from it is taken sooner.
const MIN_PATIENCE: Duration = Duration::from_secs(600);

/// A node's clock.
pub(crate) struct SettledClock {
    machine: Arc<dyn Clock>,
    /// With the moment at which it holds.
    settled: Mutex<(Settled, Instant)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Settled {
    time: Timestamp,
    /// How long the machine's clock has agreed since the last jump that was taken.
    held: Duration,
    doubt: Option<Doubt>,
}

/// A jump that has not been taken yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Doubt {
    /// How far the machine's clock was ahead when the doubt began; negative if it was behind.
    lead_s: i64,
    lasted: Duration,
}

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    /// When the cluster was created, until the node's first start.
    created_s: Option<i64>,
    settled_s: Option<i64>,
    held: Duration,
    doubt: Option<Doubt>,
}

impl Settled {
    /// The state once `elapsed` has passed, and the machine's clock shows `shown`.
    fn after(self, elapsed: Duration, shown: Timestamp) -> Settled {
        let time = self.time.after(elapsed);
        let lead_s = shown.secs.saturating_sub(time.secs);
        if shown < Timestamp::EARLIEST {
            return Settled { time, doubt: None, ..self };
        }
        if (-MAX_SKEW_S..=MAX_STEP_S).contains(&lead_s) {
            return Settled { time: shown, held: self.held.saturating_add(elapsed), doubt: None };
        }

        let doubt = match self.doubt.filter(|doubt| doubt.lead_s.signum() == lead_s.signum()) {
            Some(doubt) => Doubt { lasted: doubt.lasted.saturating_add(elapsed), ..doubt },
            None => Doubt { lead_s, lasted: Duration::ZERO },
        };
        let patience = if lead_s > 0 { PATIENCE } else { self.held.clamp(MIN_PATIENCE, PATIENCE) };
        if doubt.lasted < patience {
            return Settled { time, doubt: Some(doubt), ..self };
        }

        // A further jump ahead has its own doubt.
        let secs = time.secs + lead_s.min(doubt.lead_s.max(0));
        Settled { time: Timestamp { secs, ..time }, held: Duration::ZERO, doubt: None }
    }

    /// Takes the settled time of the cluster's leader, unless this node has long known that it is still to come.
    fn following(self, leaders: Timestamp, shown: Timestamp) -> Settled {
        if !leaders.is_ahead_of(self.time) && !self.time.is_ahead_of(leaders) {
            return self;
        }

        let knows_better = self.held >= MIN_PATIENCE && shown >= Timestamp::EARLIEST;
        match leaders.is_ahead_of(shown.max(self.time)) {
            true if knows_better => self,
            true => Settled { time: leaders, held: PATIENCE, ..self },
            false => Settled { time: leaders, ..self },
        }
    }
}

impl SettledClock {
    /// Goes on from the saved time. Without one, it has to believe the machine.
    pub(crate) async fn open(machine: Arc<dyn Clock>, disk: &dyn Disk) -> Arc<SettledClock> {
        let stored: Stored = DataDir(disk).read_json(FILE).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the saved time, so a wrong clock would go unnoticed");
            Stored::default()
        });

        let shown = machine.now();
        let saved_s = stored.settled_s.or(stored.created_s.filter(|_| shown < Timestamp::EARLIEST));
        let time = saved_s.map_or(shown, |secs| Timestamp { secs, nanos: 0 });
        let settled = Settled { time: time.max(Timestamp::EARLIEST), held: stored.held, doubt: stored.doubt };
        Arc::new(SettledClock { machine, settled: Mutex::new((settled, Instant::now())) })
    }

    /// What the machine's clock shows.
    pub(crate) fn shown(&self) -> Timestamp {
        self.machine.now()
    }

    /// Takes the settled time from a heartbeat's reply. A node that was down for days thus need not doubt its clock.
    pub(crate) fn follow(&self, leaders: Timestamp) {
        self.update(|settled, shown| settled.following(leaders, shown));
    }

    /// Saves the time now and then, and when the node stops.
    pub(crate) async fn keep_saved(self: Arc<Self>, disk: Arc<dyn Disk>, mut stop: watch::Receiver<bool>) {
        loop {
            self.save(&*disk).await;
            tokio::select! {
                biased;
                () = stopped(&mut stop) => return self.save(&*disk).await,
                () = tokio::time::sleep(SAVE_INTERVAL) => {}
            }
        }
    }

    async fn save(&self, disk: &dyn Disk) {
        let (Settled { time, held, doubt }, _) = self.update(|settled, _| settled);
        let stored = Stored { created_s: None, settled_s: Some(time.secs), held, doubt };
        if let Err(error) = DataDir(disk).write_json(FILE, &stored).await {
            // An older time is a lower bound too, and the status reports a full or failed disk.
            tracing::info!(%error, "cannot save the time");
        }
    }

    /// Brings the state up to date and changes it. Returns it, and what the machine's clock shows.
    fn update(&self, change: impl FnOnce(Settled, Timestamp) -> Settled) -> (Settled, Timestamp) {
        let (settled, at) = &mut *self.settled.lock();
        let now = Instant::now();
        let shown = self.machine.now();

        *settled = change(settled.after(now.saturating_duration_since(*at), shown), shown);
        *at = now;
        (*settled, shown)
    }
}

/// Saves the time at which a cluster is created, in case its node first starts before its clock is set.
pub(crate) async fn note_creation(clock: &dyn Clock, disk: &dyn Disk) -> Result<(), DataDirError> {
    DataDir(disk).write_json(FILE, &Stored { created_s: Some(clock.now().secs), ..Stored::default() }).await
}

impl Clock for SettledClock {
    fn now(&self) -> Timestamp {
        let (settled, shown) = self.update(|settled, _| settled);
        settled.time.max(shown)
    }

    fn settled(&self) -> Timestamp {
        let (settled, shown) = self.update(|settled, _| settled);
        settled.time.capped_by_clock(shown)
    }

    fn counted(&self) -> Timestamp {
        self.update(|settled, _| settled).0.time
    }

    fn was_suspended_since(&self, at: Instant) -> bool {
        self.machine.was_suspended_since(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3600;
    const DAY: i64 = 24 * HOUR;
    const START: Settled = Settled { time: at(0), held: PATIENCE, doubt: None };

    const fn at(secs: i64) -> Timestamp {
        Timestamp { secs: 1_800_000_000 + secs, nanos: 0 }
    }

    /// Runs from `start` for some hours, with a clock that is wrong by `error`.
    fn run(mut settled: Settled, start: i64, hours: i64, error: i64) -> Settled {
        settled = settled.after(Duration::ZERO, at(start + error));
        for minute in 1..=hours * 60 {
            settled = settled.after(Duration::from_secs(60), at(start + minute * 60 + error));
        }
        settled
    }

    #[test]
    fn a_jump_that_is_corrected_within_a_day_leaves_no_trace() {
        for error in [HOUR, 30 * DAY, 5000 * DAY, -HOUR, -400 * DAY, -1_800_000_000] {
            let wrong = run(START, 0, 23, error);
            assert_eq!(wrong.time, at(23 * HOUR));
            assert_eq!(run(wrong, 23 * HOUR, 1, 0).time, at(DAY));
        }
    }

    #[test]
    fn a_jump_that_lasts_is_taken_but_a_second_one_waits_its_own_day() {
        assert_eq!(run(START, 0, 25, 30 * DAY).time, at(30 * DAY + 25 * HOUR));
        assert_eq!(run(START, 0, 25, -2 * HOUR).time, at(23 * HOUR));
        let first_start = Settled { held: Duration::ZERO, ..START };
        assert_eq!(run(first_start, 0, 1, -2 * HOUR).time, at(-HOUR));
        assert_eq!(run(START, 0, 48, -1_800_000_000).time, at(2 * DAY), "a clock that is not set is never believed");

        let after_weekend = run(START, 0, 23, 2 * DAY);
        assert_eq!(run(after_weekend, 23 * HOUR, 2, 400 * DAY).time, at(2 * DAY + 25 * HOUR));
    }

    struct Fixed(Timestamp);

    impl Clock for Fixed {
        fn now(&self) -> Timestamp {
            self.0
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_first_start_in_1970_goes_on_from_the_creation_of_the_cluster() {
        let disk = crate::disk::MemDisk::new();
        note_creation(&Fixed(at(0)), &disk).await.unwrap();

        for (shown, expected) in [(Timestamp::default(), at(0)), (at(9 * DAY), at(9 * DAY))] {
            assert_eq!(SettledClock::open(Arc::new(Fixed(shown)), &disk).await.settled(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_first_start_ahead_purges_nothing_once_the_clock_is_corrected() {
        let disk = crate::disk::MemDisk::new();
        SettledClock::open(Arc::new(Fixed(at(30 * DAY))), &disk).await.save(&disk).await;

        let corrected = SettledClock::open(Arc::new(Fixed(at(0))), &disk).await;
        assert_eq!(corrected.settled(), at(0));
        assert_eq!(corrected.counted(), at(30 * DAY), "the status still shows the jump");
    }

    #[test]
    fn the_leaders_time_is_taken_unless_it_is_still_to_come() {
        let taken = |leaders, shown| START.following(at(leaders), shown).time;
        assert_eq!(taken(3 * DAY, at(3 * DAY)), at(3 * DAY), "this node was down");
        assert_eq!(taken(3 * DAY, Timestamp::default()), at(3 * DAY), "and has booted in 1970");
        assert_eq!(taken(-30 * DAY, at(0)), at(-30 * DAY), "it first started with its clock ahead");
        assert_eq!(taken(30 * DAY, at(0)), at(0));

        let first_start = Settled { held: Duration::ZERO, ..START };
        assert_eq!(first_start.following(at(30 * DAY), at(0)).time, at(30 * DAY), "its clock is behind");
    }
}
