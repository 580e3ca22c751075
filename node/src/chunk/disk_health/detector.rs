//! Outlier detection with flap damping. It takes the time as an argument and does no I/O.
//!
//! Load never counts against a disk: its own latency is discounted by its utilisation, and that of its peers is not.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use weft_proto::pb;

/// The latency is the median of this many probes.
const SAMPLES: usize = 5;
/// An outlier takes this many times as long as the median of its peers.
const OUTLIER_FACTOR: u32 = 5;
const SLOW_PATIENCE: Duration = Duration::from_secs(30);
/// A disk hangs if a probe takes this long.
const HUNG_FROM: Duration = Duration::from_secs(4);
/// Longer than the pause between probes, since a process that was suspended has one long probe too.
const HUNG_PATIENCE: Duration = Duration::from_secs(2);
/// Read errors in this many segments within the window are more than a few bad patches.
const MAX_UNREADABLE: usize = 16;
const UNREADABLE_WINDOW: Duration = Duration::from_secs(24 * 3600);
/// How long a degraded disk must work before it returns. Each relapse within the window quadruples that.
const MIN_PROBATION: Duration = Duration::from_secs(15);
const MAX_PROBATION: Duration = Duration::from_secs(960);
const RELAPSE_WINDOW: Duration = Duration::from_secs(24 * 3600);

/// The result of a probe.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    latency: Duration,
    /// The latency without the wait for other I/O.
    service: Duration,
}

impl Sample {
    /// As in an M/M/1 queue, the service time is the latency times the share of idle time.
    pub(super) fn new(latency: Duration, utilisation: f64) -> Sample {
        Sample { latency, service: latency.mul_f64(1.0 - utilisation.min(1.0)) }
    }
}

#[derive(Clone, Copy, Debug)]
enum Symptom {
    Slow { own: Duration, peers: Duration },
    Hung,
    Unreadable,
}

impl Symptom {
    fn describe(self) -> String {
        match self {
            Symptom::Slow { own, peers } => {
                format!("a flush or read takes {} ms, and {} ms on other nodes", own.as_millis(), peers.as_millis())
            }
            Symptom::Hung => format!("a flush or read takes more than {} s", HUNG_FROM.as_secs()),
            Symptom::Unreadable => format!("at least {MAX_UNREADABLE} segments had read errors within a day"),
        }
    }
}

#[derive(Clone, Copy)]
enum State {
    Healthy,
    Suspected { since: Instant, is_hung: bool },
    Degraded { since: Instant, symptom: Symptom, last_seen: Instant },
}

pub(super) struct Detector {
    slow_from: Duration,
    state: State,
    /// Consecutive probes, newest first.
    samples: VecDeque<Sample>,
    probing_since: Option<Instant>,
    /// Segments with their last read error, newest first.
    unreadable: VecDeque<(u64, Instant)>,
    probation: Duration,
    recovered: Option<Instant>,
}

impl Detector {
    pub(super) fn new(slow_from: Duration) -> Detector {
        Detector {
            slow_from,
            state: State::Healthy,
            samples: VecDeque::new(),
            probing_since: None,
            unreadable: VecDeque::new(),
            probation: MIN_PROBATION,
            recovered: None,
        }
    }

    /// Returns whether to probe now.
    pub(super) fn begin_probe(&mut self, is_wanted: bool, now: Instant) -> bool {
        let probes = !self.slow_from.is_zero() && (is_wanted || self.needs_peers(now));
        match probes {
            true => self.probing_since = Some(now),
            false => drop(self.samples.pop_back()),
        }
        probes
    }

    pub(super) fn end_probe(&mut self, sample: Option<Sample>) {
        self.probing_since = None;
        match sample {
            Some(sample) => self.samples.push_front(sample),
            None => self.samples.clear(),
        }
        self.samples.truncate(SAMPLES);
    }

    /// A disk that completes other writes does not hang, however long the probe queues.
    pub(super) fn note_progress(&mut self, now: Instant) {
        self.probing_since = self.probing_since.and(Some(now));
    }

    pub(super) fn note_unreadable(&mut self, segment: u64, now: Instant) {
        self.unreadable.retain(|(other, _)| *other != segment);
        self.unreadable.push_front((segment, now));
        self.unreadable.truncate(MAX_UNREADABLE);
    }

    pub(super) fn report(&self, now: Instant) -> pb::DiskReport {
        let newest = self.samples.front().map(|sample| sample.latency.max(self.waited(now)));
        let latency = newest.max(self.median(|sample| sample.latency));
        let mut report = pb::DiskReport {
            flush_us: latency.map_or(0, |latency| (latency.as_micros() as u64).max(1)),
            suspected: self.needs_peers(now),
            ..pb::DiskReport::default()
        };

        if let State::Degraded { since, symptom, last_seen } = self.state {
            // A probation without symptoms does not bring the drain closer.
            report.degraded_ms = ((last_seen - since).as_millis() as u64).max(1);
            report.hung = self.stall(now) >= self.hung_from();
            report.cause = symptom.describe();
        }
        report
    }

    /// Advances the state, given the median latency of the other disks if that is known.
    pub(super) fn judge(&mut self, peers: Option<Duration>, now: Instant) {
        if self.slow_from.is_zero() {
            return;
        }

        self.state = match (self.state, self.symptom(peers, now)) {
            (State::Degraded { since, .. }, Some(symptom)) => State::Degraded { since, symptom, last_seen: now },
            (State::Degraded { since, symptom, .. }, None) if peers.is_none() && self.is_slow(now) => {
                State::Degraded { since, symptom, last_seen: now }
            }
            (State::Degraded { last_seen, .. }, None) if now - last_seen < self.probation => self.state,
            (State::Degraded { .. }, None) => {
                tracing::info!("the disk has recovered");
                self.recovered = Some(now);
                State::Healthy
            }
            (_, None) => State::Healthy,
            (_, Some(symptom)) => self.suspect(symptom, now),
        };
    }

    fn suspect(&mut self, symptom: Symptom, now: Instant) -> State {
        let is_hung = matches!(symptom, Symptom::Hung);
        let State::Suspected { since, is_hung: was_hung } = self.state else {
            return State::Suspected { since: now, is_hung };
        };
        let patience = if is_hung && was_hung { HUNG_PATIENCE } else { SLOW_PATIENCE };
        if now - since < patience {
            return State::Suspected { since, is_hung };
        }

        tracing::warn!(cause = symptom.describe(), "the disk is degraded");
        let is_relapse = self.recovered.is_some_and(|recovered| now - recovered < RELAPSE_WINDOW);
        self.probation = if is_relapse { (self.probation * 4).min(MAX_PROBATION) } else { MIN_PROBATION };
        State::Degraded { since: now, symptom, last_seen: now }
    }

    fn symptom(&self, peers: Option<Duration>, now: Instant) -> Option<Symptom> {
        let is_outlier = |own: Duration, least| peers.is_some_and(|peers| own >= (peers * OUTLIER_FACTOR).max(least));
        if is_outlier(self.stall(now), self.hung_from()) {
            return Some(Symptom::Hung);
        }
        if self.unreadable.get(MAX_UNREADABLE - 1).is_some_and(|(_, oldest)| now - *oldest < UNREADABLE_WINDOW) {
            return Some(Symptom::Unreadable);
        }

        let own = self.median(|sample| sample.service)?;
        is_outlier(own, self.slow_from).then_some(Symptom::Slow { own, peers: peers? })
    }

    fn needs_peers(&self, now: Instant) -> bool {
        !matches!(self.state, State::Healthy) || self.is_slow(now)
    }

    /// Whether the disk is slow in absolute terms.
    fn is_slow(&self, now: Instant) -> bool {
        let worst = self.samples.iter().map(|sample| sample.service).fold(self.waited(now), Duration::max);
        !self.slow_from.is_zero() && worst >= self.slow_from
    }

    fn hung_from(&self) -> Duration {
        HUNG_FROM.max(self.slow_from)
    }

    /// The time of the probe in flight or of the one before it, whichever is longer.
    fn stall(&self, now: Instant) -> Duration {
        self.samples.front().map_or(Duration::ZERO, |sample| sample.service).max(self.waited(now))
    }

    fn waited(&self, now: Instant) -> Duration {
        self.probing_since.map_or(Duration::ZERO, |since| now - since)
    }

    fn median(&self, of: impl Fn(&Sample) -> Duration) -> Option<Duration> {
        let mut times: Vec<Duration> = self.samples.iter().map(of).collect();
        times.sort_unstable();
        times.get(times.len().checked_sub(1)? / 2).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Disk {
        detector: Detector,
        now: Instant,
        utilisation: f64,
    }

    impl Disk {
        fn new() -> Disk {
            Disk { detector: Detector::new(Duration::from_millis(200)), now: Instant::now(), utilisation: 0.0 }
        }

        /// Lets time pass with heartbeats. Returns whether the disk is degraded then.
        fn wait(&mut self, seconds: u64, peers_ms: Option<u64>) -> bool {
            for _ in 0..seconds {
                self.now += Duration::from_secs(1);
                self.detector.judge(peers_ms.map(Duration::from_millis), self.now);
            }
            self.detector.report(self.now).degraded_ms > 0
        }

        /// As `wait`, with a probe in every second.
        fn probe(&mut self, seconds: u64, own_ms: u64, peers_ms: Option<u64>) -> bool {
            for _ in 0..seconds {
                self.detector.end_probe(Some(Sample::new(Duration::from_millis(own_ms), self.utilisation)));
                self.wait(1, peers_ms);
            }
            self.wait(0, peers_ms)
        }
    }

    #[test]
    fn only_a_lasting_outlier_is_degraded() {
        assert!(Disk::new().probe(35, 300, Some(15)));
        assert!(!Disk::new().probe(25, 300, Some(15)), "it has not lasted");
        assert!(!Disk::new().probe(99, 60, Some(1)), "a hard disk among SSDs");
        assert!(!Disk::new().probe(99, 9000, Some(5000)), "all are slow");
        assert!(!Disk::new().probe(99, 300, None), "the others are unknown");
        assert!(!Disk { utilisation: 0.9, ..Disk::new() }.probe(99, 900, Some(15)), "it is busy");
        assert!(!Disk { detector: Detector::new(Duration::ZERO), ..Disk::new() }.probe(99, 9000, Some(1)));
    }

    #[test]
    fn a_hang_counts_within_seconds_but_a_suspended_process_does_not() {
        let mut disk = Disk::new();
        assert!(!disk.probe(1, 60_000, Some(5)) && !disk.probe(9, 5, Some(5)));

        assert!(!disk.detector.begin_probe(false, disk.now), "an idle disk is left alone");
        assert!(disk.detector.begin_probe(true, disk.now));
        for _ in 0..5 {
            assert!(!disk.wait(3, Some(5)), "other writes complete");
            disk.detector.note_progress(disk.now);
        }
        assert!(disk.wait(6, Some(5)) && disk.detector.report(disk.now).hung);
    }

    #[test]
    fn a_disk_returns_after_a_probation_that_grows_with_each_relapse() {
        let mut disk = Disk::new();
        for probation in [15, 60, 240] {
            assert!(disk.probe(40, 300, Some(5)));
            assert!(disk.probe(300, 300, None), "a new leader knows no peers");
            assert!(disk.probe(probation, 5, Some(5)));
            assert!(disk.detector.report(disk.now).degraded_ms < 320_000);
            assert!(!disk.probe(5, 5, Some(5)));
        }
    }

    #[test]
    fn many_read_errors_degrade_a_disk() {
        let mut disk = Disk::new();
        (1..MAX_UNREADABLE as u64).chain([1; 99]).for_each(|segment| disk.detector.note_unreadable(segment, disk.now));
        assert!(!disk.wait(40, None));

        disk.detector.note_unreadable(0, disk.now);
        assert!(disk.wait(40, None));
    }
}
