//! The control-plane state of a node's process: its chunks, its cluster map and its lease.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{PgEpoch, PgId, ReplicaId};
use weft_core::refusal::Refusal;
use weft_core::site::fencing::{ChunkOp, LeaseState, may_acknowledge};
use weft_core::site::{ClusterMap, MemberState, Pg, SiteCommand};
use weft_node::site::failure_detector::{FailureDetector, Heartbeat};

pub(super) const LEASE: Duration = Duration::from_millis(3000);

/// A process's backfill progress in one placement group.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    pub(super) epoch: PgEpoch,
    pub(super) after: u64,
    pub(super) complete: bool,
    /// When the pending request times out.
    pub(super) busy_until: u64,
}

/// The commands that the system group's leader is about to propose.
pub(super) struct Duty {
    pub(super) map: Rc<ClusterMap>,
    pub(super) commands: VecDeque<SiteCommand>,
    /// The pending proposal's id and deadline.
    pub(super) waits: Option<(u64, u64)>,
}

pub(super) struct Process {
    /// Node 0 before it has joined.
    pub(super) replica: ReplicaId,
    pub(super) addr: String,
    /// Its data directory is lost, and it will not return.
    pub(super) wiped: bool,
    /// It has no replacement either.
    pub(super) dead: bool,
    pub(super) alive: bool,
    /// Incremented at every start, which invalidates earlier events.
    pub(super) boot: u64,
    /// It is partitioned from all others.
    pub(super) cut: bool,
    pub(super) paused_until: u64,
    /// Its disk is full.
    pub(super) full: bool,
    /// Since when it has been full or low on space.
    pub(super) low_space_since: Option<u64>,
    /// Its clock's rate relative to true time, in thousandths.
    rate: u64,
    base: Instant,
    pub(super) map: Rc<ClusterMap>,
    lease: (Option<Instant>, u64),
    pub(super) store: BTreeMap<PgId, BTreeSet<u64>>,
    pub(super) catch_up: BTreeMap<PgId, Progress>,
    pub(super) detector: FailureDetector,
    /// The term in which it considers itself the leader.
    pub(super) leads: Option<u64>,
    pub(super) duty: Option<Duty>,
}

impl Process {
    pub(super) fn new(replica: ReplicaId, addr: String, rate: u64, base: Instant) -> Process {
        Process {
            replica,
            addr,
            wiped: false,
            dead: false,
            alive: true,
            boot: 0,
            cut: false,
            paused_until: 0,
            full: false,
            low_space_since: None,
            rate,
            base,
            map: Rc::default(),
            lease: (None, 0),
            store: BTreeMap::new(),
            catch_up: BTreeMap::new(),
            detector: FailureDetector::new(LEASE, base),
            leads: None,
            duty: None,
        }
    }

    /// Its clock's reading at true time `now`.
    pub(super) fn clock(&self, now: u64) -> Instant {
        self.base + Duration::from_millis(now * self.rate / 1000)
    }

    /// Restarts it, keeping the disk and losing memory. `map` may be older than the one it had.
    pub(super) fn restart(&mut self, now: u64, map: Rc<ClusterMap>) {
        self.boot += 1;
        self.alive = true;
        self.map = map;
        self.lease = (None, 0);
        self.catch_up.clear();
        self.detector = FailureDetector::new(LEASE, self.clock(now));
        self.leads = None;
        self.duty = None;
    }

    pub(super) fn offer(&mut self, map: &Rc<ClusterMap>) {
        if map.version > self.map.version {
            self.map = map.clone();
        }
    }

    pub(super) fn grant(&mut self, until: Instant) {
        self.lease.0 = self.lease.0.max(Some(until));
        self.lease.1 = self.lease.1.max(self.map.version);
    }

    pub(super) fn lease_left(&self, now: u64) -> Duration {
        self.lease.0.map_or(Duration::ZERO, |until| until.saturating_duration_since(self.clock(now)))
    }

    pub(super) fn may_acknowledge(&self, now: u64, pg: PgId, epoch: PgEpoch) -> Result<&Pg, Refusal> {
        let runs = self.lease.0.is_some_and(|until| until > self.clock(now));
        let held = LeaseState { runs, map_version: self.lease.1 };
        may_acknowledge(&self.map, self.replica, held, pg, epoch, ChunkOp::Store)
    }

    /// Its state in `pg`.
    pub(super) fn state(&self, pg: &Pg) -> Option<MemberState> {
        pg.members.iter().find(|member| member.replica == self.replica).map(|member| member.state)
    }

    /// Sets its disk to full, low on space (`little`), or neither.
    pub(super) fn fill(&mut self, now: u64, full: bool, little: bool) {
        self.full = full;
        self.low_space_since = if full || little { self.low_space_since.or(Some(now)) } else { None };
    }

    pub(super) fn beat(&self, now: u64) -> Heartbeat {
        let caught_up = |pg: &Pg| self.catch_up.get(&pg.id).is_some_and(|p| p.complete && p.epoch == pg.epoch);
        let done = |pg: &&Pg| match self.state(pg) {
            Some(MemberState::Behind) => caught_up(pg),
            state => state == Some(MemberState::Leaving),
        };
        Heartbeat {
            addr: self.addr.clone(),
            full: self.full,
            cramped_ms: self.low_space_since.map_or(0, |since| (now - since).max(1)),
            complete: self.map.pgs.iter().filter(done).map(|pg| (pg.id, pg.epoch)).collect(),
            adopted: self.map.version,
            ..Heartbeat::default()
        }
    }

    pub(super) fn holds(&self, pg: PgId, chunk: u64) -> bool {
        self.store.get(&pg).is_some_and(|chunks| chunks.contains(&chunk))
    }
}
