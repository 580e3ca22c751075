//! Moves a group's counters on before its leader gives out an id.
//!
//! The replica may have been restored from an older copy, and nothing in it shows that. So a replica that starts with
//! any state moves the counters when it first leads. One that starts empty gets them from a leader that has done so.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::entry::{Command, Entry};
use weft_core::ids::GroupId;
use weft_core::level::FeatureLevel;
use weft_core::limits::STEP_RECORDS;
use weft_core::machine;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::site::SiteCommand;
use weft_core::time::Timestamp;

use super::group::{Group, RETRY_AFTER_MS};
use crate::env::Rng;
use crate::recovery::ReplicaGuard;

/// A step of the wall clock by more than this suggests a machine that was resumed from a snapshot of its memory.
const MAX_CLOCK_STEP_MS: i64 = 60_000;
/// How long a command waits for the counters to move.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Whether a replica still has to move its group's counters.
pub(crate) struct Advance {
    rng: Arc<dyn Rng>,
    guard: Arc<ReplicaGuard>,
    /// The number of reasons to move them so far, and how many of those have been dealt with.
    wanted: AtomicU64,
    done: AtomicU64,
    /// As in [`SiteCommand::AdvanceIds`].
    seen_version: AtomicU64,
    running: tokio::sync::Mutex<()>,
    /// The last reading of both clocks.
    clocks: Mutex<Option<(Instant, Timestamp)>>,
}

impl Advance {
    pub(crate) fn new(rng: Arc<dyn Rng>, guard: Arc<ReplicaGuard>, started_with_state: bool) -> Advance {
        Advance {
            rng,
            guard,
            wanted: AtomicU64::new(started_with_state.into()),
            done: AtomicU64::new(0),
            seen_version: AtomicU64::new(0),
            running: tokio::sync::Mutex::default(),
            clocks: Mutex::default(),
        }
    }

    /// Notes that a node has a version that this group has not reached, which comes from a lost future.
    pub(crate) fn note_version(&self, version: u64) {
        self.seen_version.fetch_max(version, Ordering::Relaxed);
        self.wanted.fetch_add(1, Ordering::Release);
    }

    /// Compares the wall clock with the monotonic one. Called periodically.
    pub(crate) fn check_clock(&self, now: Timestamp) {
        let Some((at, before)) = self.clocks.lock().replace((Instant::now(), now)) else { return };
        if now.millis() - before.millis() - at.elapsed().as_millis() as i64 > MAX_CLOCK_STEP_MS {
            self.wanted.fetch_add(1, Ordering::Release);
        }
    }

    /// A command that skips the numbers that people type.
    pub(crate) fn number_skip(&self) -> SiteCommand {
        SiteCommand::SkipNumbers { random: self.rng.roll() }
    }

    fn is_due(&self) -> bool {
        self.done.load(Ordering::Acquire) < self.wanted.load(Ordering::Acquire)
    }
}

impl Group {
    /// Moves the counters on, if that is due and the feature level allows it. A group that applies an image cannot be
    /// read and gives out no ids, so it stays due: the steps that finish the image must get through.
    ///
    /// # Errors
    /// `NotLeader`; `Busy` if the outcome is not known yet.
    pub(crate) async fn advance_ids(&self) -> Result<(), Refusal> {
        if !self.advance().is_due() || self.cluster_level() < FeatureLevel::RECOVERY || self.applies_image() {
            return Ok(());
        }

        match tokio::time::timeout(TIMEOUT, Box::pin(self.propose_advance())).await {
            // The caller's own command has not been proposed, so its outcome is not in doubt.
            Err(_) | Ok(Err(Refusal::Unknown { .. })) => Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS }),
            Ok(result) => result,
        }
    }

    /// Sets the group's clock back, if it has followed a machine's clock that was ahead.
    ///
    /// # Errors
    /// As [`Group::propose`].
    pub(crate) async fn rewind_clock(&self) -> Result<(), Refusal> {
        let is_ahead = self.read_local(|view| machine::is_clock_ahead(view, self.now()))?;
        if is_ahead {
            self.rewind_times().await?;
        }
        Ok(())
    }

    /// Moves back the stored times that are still to come, if the feature level allows it.
    ///
    /// # Errors
    /// As [`Group::propose`].
    pub(crate) async fn rewind_times(&self) -> Result<(), Refusal> {
        let mut more = self.level()? >= FeatureLevel::HANDOVER;
        while more {
            more = self.propose(None, Command::Step(Step::RewindClock)).await? == Outcome::Stepped { more: true };
        }
        Ok(())
    }

    async fn propose_advance(&self) -> Result<(), Refusal> {
        let advance = self.advance();
        let _running = advance.running.lock().await;
        let wanted = advance.wanted.load(Ordering::Acquire);
        if !advance.is_due() || self.read(machine::feature_level).await? < FeatureLevel::RECOVERY.0 {
            return Ok(());
        }

        let random = advance.rng.roll();
        let commands: Vec<Command> = if self.id() == GroupId::SYSTEM {
            let seen_version = advance.seen_version.load(Ordering::Relaxed);
            let numbers = advance.guard.copied.get().then(|| {
                tracing::warn!("the cluster has started from a copy, so the numbers of versions and requests skip");
                advance.number_skip()
            });
            numbers.into_iter().chain([SiteCommand::AdvanceIds { random, seen_version }]).map(Command::Site).collect()
        } else {
            let volumes: Vec<_> = self.read_local(machine::volume_list)?.into_iter().map(|(id, _)| id).collect();
            let skip = |volumes: &[_]| Command::Step(Step::SkipInodes { volumes: volumes.to_vec(), random });
            volumes.chunks(STEP_RECORDS).map(skip).collect()
        };
        for command in commands {
            let mut entry = Entry { time: Timestamp::default(), caller: None, command };
            self.propose_once(&mut entry, Instant::now() + TIMEOUT).await?;
        }

        advance.done.store(wanted, Ordering::Release);
        Ok(())
    }
}
