//! A node's Raft log across many restarts on one simulated disk. Several groups append, vote, truncate and purge.
//! Segments are tiny, so they are soon reused. Each run of the log ends with writes in flight, by power loss or process
//! kill, sometimes after a disk failure.
//!
//! Invariant: after a restart the log holds every acknowledged record, in order, and a prefix of the unacknowledged
//! ones. Records recovered by one restart count as acknowledged from then on.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_core::ids::GroupId;
use weft_node::env::{self, WriteDone};
use weft_node::meta::log::{LogError, LogSettings, SegmentLog};

use super::{Tally, broken};
use crate::disk::{Behaviour, SimDisk};
use crate::run::Violation;

const INVARIANT: &str = "the log retains acknowledged records";
const DIRECTORY: &str = "log";
const GROUPS: u32 = 3;
/// Starts of the log per seed.
const STARTS: usize = 40;

const SEGMENT: u32 = 8 << 10;
/// Maximum bytes in flight: more than several segments, so that a crash can lose the first record of one segment and
/// keep that of the next.
const MAX_IN_FLIGHT_BYTES: usize = 80 << 10;

/// A seeded RNG.
pub(super) struct SeededRng(pub(super) Mutex<SmallRng>);

impl env::Rng for SeededRng {
    fn roll(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).random()
    }
}

/// One group's state in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Part {
    vote: Option<Bytes>,
    purge: Option<(u64, Bytes)>,
    entries: BTreeMap<u64, Bytes>,
}

impl Part {
    fn next(&self) -> u64 {
        let last = self.entries.last_key_value().map(|(index, _)| *index);
        last.or(self.purge.as_ref().map(|(index, _)| *index)).map_or(0, |index| index + 1)
    }
}

/// The whole log, by group.
type Content = BTreeMap<u32, Part>;

/// One run of the log between restarts, and its expected contents after each record.
struct LogRun<'a> {
    rng: &'a mut SmallRng,
    tally: &'a mut Tally,
    disk: SimDisk,
    log: Arc<SegmentLog>,
    /// Expected contents after each record; the last is current.
    history: Vec<Content>,
    /// Index into `history` of the last acknowledged record.
    acked: Arc<AtomicUsize>,
    /// A counter that makes each payload unique.
    written: &'a mut u64,
    /// Payload bytes written since the log was last fully acknowledged.
    under_way: usize,
}

/// Runs one seed.
pub(super) fn run(seed: u64, tally: &mut Tally) -> Result<(), Violation> {
    let mut rng = SmallRng::seed_from_u64(seed ^ 0x106);
    let disk = SimDisk::new(rng.random(), Behaviour::default());
    let seeded_rng = Arc::new(SeededRng(Mutex::new(SmallRng::seed_from_u64(rng.random()))));
    let settings = LogSettings { segment_bytes: SEGMENT, cache_bytes: 2 << 10, quiet: Duration::from_millis(20) };
    let mut history = vec![Content::new()];
    let mut acked = 0;
    let mut written = 0;
    for life in 0..STARTS {
        // A runtime per start: dropping it cancels that run's tasks.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.map_err(|error| broken("the simulator works", error.to_string()))?;
        (history, acked) = runtime.block_on(async {
            let opened =
                SegmentLog::open_with(Arc::new(disk.clone()), Path::new(DIRECTORY), seeded_rng.clone(), settings);
            let (log, _) = opened.await.map_err(damaged)?;
            let found = content(&log).await.map_err(damaged)?;
            if !history[acked..].contains(&found) {
                let due = &history[acked];
                let what = format!("start {life}: found {}, acknowledged {}", sum_up(&found), sum_up(due));
                return Err(broken(INVARIANT, what));
            }
            tally.fold(format!("{found:?}").as_bytes());
            let history = vec![found];
            let acked = Arc::default();
            let written = &mut written;
            let rng = &mut rng;
            let tally = &mut *tally;
            let disk = disk.clone();
            let mut life = LogRun { rng, tally, disk, log, history, acked, written, under_way: 0 };
            let acts = life.rng.random_range(0..60);
            let failure = life.rng.random_ratio(1, 4).then(|| life.rng.random_range(0..60));
            for act in 0..acts {
                if failure == Some(act) {
                    life.tally.count("log_failures");
                    life.disk.behave(Behaviour { fails: true, ..Behaviour::default() });
                }
                life.act().await?;
                if life.log.status().broken {
                    life.log.close().await;
                    break;
                }
            }
            let acked = life.acked.load(Ordering::Relaxed);
            Ok((life.history, acked))
        })?;
        drop(runtime);
        disk.behave(Behaviour::default());
        if rng.random_bool(0.3) {
            tally.count("log_kills");
        } else {
            tally.count("log_crashes");
            disk.crash();
        }
    }
    Ok(())
}

impl LogRun<'_> {
    async fn act(&mut self) -> Result<(), Violation> {
        self.tally.steps += 1;
        let group = self.rng.random_range(0..GROUPS);
        match self.rng.random_range(0..100u32) {
            0..=49 => self.append(group),
            50..=56 => self.truncate(group),
            57..=66 => self.purge(group),
            67..=73 => {
                let vote = self.payload(9);
                self.change(group, |part| part.vote = Some(vote.clone()));
                self.log.group(GroupId(group)).save_vote(vote, self.done());
            }
            74 => {
                self.change(group, |part| *part = Part::default());
                self.log.group(GroupId(group)).erase(self.done());
            }
            // Time for a flush or two, or for the log to go idle.
            75..=98 => tokio::time::sleep(Duration::from_micros(self.rng.random_range(10..6000))).await,
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
        tokio::task::yield_now().await;
        while self.under_way > MAX_IN_FLIGHT_BYTES {
            tokio::time::sleep(Duration::from_millis(1)).await;
            if self.acked.load(Ordering::Relaxed) + 1 == self.history.len() || self.log.status().broken {
                self.under_way = 0;
            }
        }
        if self.log.status().broken && !self.disk.behaviour().fails {
            return Err(broken(INVARIANT, "the log failed on a healthy disk"));
        }
        Ok(())
    }

    fn now(&self, group: u32) -> Part {
        self.history.last().and_then(|now| now.get(&group)).cloned().unwrap_or_default()
    }

    fn change(&mut self, group: u32, change: impl FnOnce(&mut Part)) {
        let mut now = self.history.last().cloned().unwrap_or_default();
        let part = now.entry(group).or_default();
        change(part);
        if *part == Part::default() {
            now.remove(&group);
        }
        self.history.push(now);
    }

    /// The callback that acknowledges the newest record and all before it.
    fn done(&self) -> WriteDone {
        let acked = self.acked.clone();
        let at = self.history.len() - 1;
        // A failed write marks the log as broken, which is checked elsewhere.
        Box::new(move |result| drop(result.map(|()| acked.fetch_max(at, Ordering::Relaxed))))
    }

    fn payload(&mut self, len: usize) -> Bytes {
        *self.written += 1;
        let mut bytes = vec![*self.written as u8; len];
        bytes.extend(self.written.to_be_bytes());
        self.under_way += bytes.len();
        bytes.into()
    }

    fn append(&mut self, group: u32) {
        let next = self.now(group).next();
        let longest = if self.rng.random_bool(0.2) { 3000 } else { 300 };
        let mut entries = Vec::new();
        for index in next..next + self.rng.random_range(1..4) {
            let len = self.rng.random_range(0..longest);
            let payload = self.payload(len);
            entries.push((index, payload.clone()));
            self.change(group, |part| drop(part.entries.insert(index, payload)));
        }
        self.log.group(GroupId(group)).append(entries, self.done());
    }

    fn truncate(&mut self, group: u32) {
        let part = self.now(group);
        // Raft never truncates below the purge point.
        let floor = part.purge.as_ref().map(|(index, _)| *index);
        let keep = part.next().checked_sub(1 + self.rng.random_range(0..4)).max(floor);
        self.change(group, |part| drop(part.entries.split_off(&keep.map_or(0, |keep| keep + 1))));
        self.log.group(GroupId(group)).truncate_after(keep, self.done());
    }

    fn purge(&mut self, group: u32) {
        let part = self.now(group);
        let first = part.entries.first_key_value().map_or(part.next(), |(index, _)| *index);
        let index = first + self.rng.random_range(0..6);
        let marker = self.payload(20);
        self.change(group, |part| {
            part.entries = part.entries.split_off(&(index + 1));
            part.purge = Some((index, marker.clone()));
        });
        self.log.group(GroupId(group)).purge_upto(index, marker, self.done());
    }
}

async fn content(log: &SegmentLog) -> Result<Content, LogError> {
    let mut content = Content::new();
    for id in 0..GROUPS {
        let group = log.group(GroupId(id));
        let state = group.state();
        let entries = group.read(0..u64::MAX, usize::MAX).await?.into_iter().collect();
        let part = Part { vote: state.vote, purge: state.purge, entries };
        if part != Part::default() {
            content.insert(id, part);
        }
    }
    Ok(content)
}

fn damaged(error: LogError) -> Violation {
    broken(INVARIANT, error.to_string())
}

/// A short description of a log's contents.
fn sum_up(content: &Content) -> String {
    let part = |(group, part): (&u32, &Part)| {
        let first = part.entries.first_key_value();
        let last = part.entries.last_key_value();
        let first = first.map(|(index, _)| index);
        let last = last.map(|(index, _)| index);
        format!("group {group}: entries {first:?} to {last:?}, purged {:?}", part.purge.as_ref().map(|(at, _)| at))
    };
    content.iter().map(part).collect::<Vec<_>>().join(", ")
}
