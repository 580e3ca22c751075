//! The cluster's control plane: the placement planner, the failure detector, node leases and fencing. Nodes are
//! partitioned, paused, wiped, filled, restarted, killed, drained and removed, while leaders change. Disks and networks
//! are modelled as sets and delays; the decisions are made by production code.
//!
//! Invariants: every serving member of a placement group has all its acknowledged chunks; only live members
//! acknowledge; epochs increase by one; and after the faults stop, all members serve again. A disk may stay full
//! forever: it is replaced, and blocks no group that has enough other members.

mod chunks;
mod event;
mod faults;
mod invariants;
mod leader;
mod process;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use weft_core::codec;
use weft_core::entry::{Command, Entry};
use weft_core::ids::{GroupId, Incarnation, NodeId, PgEpoch, PgId, ReplicaId, SiteId};
use weft_core::machine;
use weft_core::namespace::outcome::Outcome;
use weft_core::site::plan::{self, plan};
use weft_core::site::{self, ClusterMap, MemberState, NodeJoin, NodeStatus, Pg, SiteCommand, SiteOutcome};
use weft_core::time::Timestamp;
use weft_node::site::failure_detector::Liveness;

use self::event::{Event, ProcessRef};
use self::process::{Duty, LEASE, Process, Progress};
use super::group::{Records, write};
use super::{Tally, broken};
use crate::run::Violation;

/// Simulated milliseconds with faults, and then without.
const BUSY: u64 = 60_000;
const CALM: u64 = 600_000;
/// Downtime after which a node is replaced.
const REPAIR_AFTER: u64 = 6_000;
/// Intervals of the periodic events, in milliseconds.
const BEAT: u64 = 700;
const PLANNER_INTERVAL: u64 = 200;
const CATCH_UP: u64 = 400;
/// Timeouts of a heartbeat, a proposal and an upload.
const BEAT_LIMIT: u64 = 2_500;
const PROPOSE_LIMIT: u64 = 3_000;
const PUT_LIMIT: u64 = 8_000;
/// Chunk ids per backfill page.
const PAGE: usize = 3;

struct Put {
    pg: PgId,
    epoch: PgEpoch,
    first: usize,
    /// Members that have yet to acknowledge; empty until the first member has begun.
    others: BTreeSet<usize>,
    begun: bool,
    stored: bool,
    until: u64,
}

/// The waiter on a proposal.
enum Waiter {
    Duty(ProcessRef),
    Join(ProcessRef),
    /// An operator's command, which needs no notification.
    Nobody,
}

struct Proposal {
    id: u64,
    term: u64,
    command: SiteCommand,
    waiter: Waiter,
}

struct World<'a> {
    rng: SmallRng,
    tally: &'a mut Tally,
    now: u64,
    base: Instant,
    events: BTreeMap<(u64, u64), Event>,
    next: u64,
    /// The committed records of the system group.
    records: Records,
    map: Rc<ClusterMap>,
    /// Recent maps, which processes and clients may still hold.
    maps: VecDeque<Rc<ClusterMap>>,
    leader: Option<usize>,
    term: u64,
    /// Maximum length of a term: some bugs need frequent elections, others a long term.
    terms: u64,
    proposals: VecDeque<Proposal>,
    /// Until this time disks are so slow that nothing is committed, although all nodes are up.
    slow_until: u64,
    processes: Vec<Process>,
    puts: BTreeMap<u64, Put>,
    acked: BTreeMap<PgId, BTreeSet<u64>>,
    /// Placement groups in which a live member lost its data directory, and with it any sole copies.
    hurt: BTreeSet<PgId>,
    calm: bool,
}

/// Runs one seed.
pub(super) fn run(seed: u64, tally: &mut Tally) -> Result<(), Violation> {
    let mut world = World::new(seed, tally);
    world.begin()?;
    world.until(BUSY)?;
    world.stop_faults()?;
    world.until(BUSY + CALM)?;
    world
        .finish()
        .map_err(|Violation { invariant, what }| Violation { invariant, what: format!("{what}; {}", world.describe()) })
}

impl World<'_> {
    fn new(seed: u64, tally: &mut Tally) -> World<'_> {
        World {
            rng: SmallRng::seed_from_u64(seed ^ 0x5173),
            tally,
            now: 0,
            base: Instant::now(),
            events: BTreeMap::new(),
            next: 0,
            records: Records::new(),
            map: Rc::default(),
            maps: VecDeque::new(),
            leader: None,
            term: 0,
            terms: if seed.is_multiple_of(2) { 8_000 } else { 40_000 },
            proposals: VecDeque::new(),
            slow_until: 0,
            processes: Vec::new(),
            puts: BTreeMap::new(),
            acked: BTreeMap::new(),
            hurt: BTreeSet::new(),
            calm: false,
        }
    }

    fn begin(&mut self) -> Result<(), Violation> {
        let count = self.rng.random_range(2..6);
        for _ in 0..count {
            self.new_process(None);
        }
        let Process { replica, addr, .. } = &self.processes[0];
        let first = NodeJoin { incarnation: replica.incarnation, addr: addr.clone(), meta: true, chunk: true };
        let init = SiteCommand::Init { site: SiteId(7), name: "here".into(), groups: 2, replication: 2, first };
        self.apply(&init)?;
        self.processes[0].replica.node = NodeId(1);
        self.processes[0].map = self.map.clone();
        self.elect(0);
        for _ in 0..3 {
            self.at(500, Event::Put);
        }
        self.at(1_000, Event::Commit);
        self.at(4_000, Event::Fault);
        self.at(6_000, Event::Elect);
        Ok(())
    }

    fn until(&mut self, end: u64) -> Result<(), Violation> {
        while let Some(((at, _), event)) = self.events.pop_first() {
            if at > end {
                // Requeue it, so that periodic events continue in the next phase.
                self.events.insert((at, self.next), event);
                self.next += 1;
                break;
            }
            self.now = at;
            self.tally.steps += 1;
            self.happen(event)?;
        }
        self.now = end;
        Ok(())
    }

    fn at(&mut self, delay: u64, event: Event) {
        self.events.insert((self.now + delay, self.next), event);
        self.next += 1;
    }

    fn delay(&mut self) -> u64 {
        match self.rng.random_range(0..40u32) {
            0 if !self.calm => self.rng.random_range(100..2_500),
            _ => self.rng.random_range(1..40),
        }
    }

    fn who(&self, process: usize) -> ProcessRef {
        ProcessRef { process, boot: self.processes[process].boot }
    }

    /// Whether the process is alive and has not restarted since.
    fn is(&self, who: ProcessRef) -> bool {
        let process = &self.processes[who.process];
        process.alive && process.boot == who.boot
    }

    fn reachable(&self, process: usize) -> bool {
        let process = &self.processes[process];
        process.alive && !process.cut
    }

    /// Starts a process with an empty data directory, at `addr` or at a new address.
    fn new_process(&mut self, addr: Option<String>) -> usize {
        let at = self.processes.len();
        let addr = addr.unwrap_or_else(|| format!("n{at}:7400"));
        let replica = ReplicaId { node: NodeId(0), incarnation: Incarnation(self.rng.random()) };
        // Clock rates differ by less than the 10% margin of leases.
        let rate = self.rng.random_range(960..=1040);
        self.processes.push(Process::new(replica, addr, rate, self.base));
        let start = self.rng.random_range(0..BEAT);
        self.at(start, Event::Beat(at));
        self.at(start, Event::RunPlanner(at));
        self.at(start, Event::CatchUp(at));
        if at > 0 {
            self.at(start, Event::Join(at));
        }
        at
    }

    /// How long an event must wait because its process is paused.
    fn stopped(&self, event: &Event) -> Option<u64> {
        let process = match event {
            Event::Beat(process) | Event::RunPlanner(process) | Event::CatchUp(process) | Event::Join(process) => {
                *process
            }
            Event::BeatAt { to, .. } | Event::PutAt { to, .. } | Event::List { to, .. } => *to,
            Event::Confirmed { by: who, .. }
            | Event::Granted { to: who, .. }
            | Event::Stored { at: who, .. }
            | Event::Forwarded { to: who, .. }
            | Event::Listed { to: who, .. }
            | Event::Fetched { at: who, .. } => who.process,
            Event::Deposed { process, .. } => *process,
            Event::Commit
            | Event::Elect
            | Event::Missed
            | Event::ElectAgain(_)
            | Event::Put
            | Event::Fault
            | Event::Repair(_) => {
                return None;
            }
        };
        let until = self.processes[process].paused_until;
        (until > self.now).then(|| until - self.now)
    }

    fn happen(&mut self, event: Event) -> Result<(), Violation> {
        if let Some(wait) = self.stopped(&event) {
            self.at(wait, event);
            return Ok(());
        }
        match event {
            Event::Beat(process) => self.beat(process),
            Event::BeatAt { from, to, sent, beat } => {
                let replica = self.replica(from);
                let reachable = self.reachable(to);
                let by = &mut self.processes[to];
                if !reachable || by.leads.is_none() || !knows(&by.map, replica) {
                    return Ok(());
                }
                by.detector.note(by.clock(self.now), replica, beat);
                let by = self.who(to);
                let delay = self.delay();
                self.at(delay, Event::Confirmed { from, by, sent });
            }
            Event::Confirmed { from, by, sent } => {
                if !self.is(by) || !self.reachable(by.process) || self.leader != Some(by.process) {
                    return Ok(());
                }
                let lease = self.processes[by.process].detector.may_grant(self.replica(from));
                let map = self.map.clone();
                self.processes[by.process].offer(&map);
                let delay = self.delay();
                self.at(delay, Event::Granted { to: from, sent, lease, map });
            }
            Event::Granted { to, sent, lease, map } => {
                if !self.is(to) || !self.reachable(to.process) {
                    return Ok(());
                }
                let process = &mut self.processes[to.process];
                let late = process.clock(self.now).duration_since(sent) > Duration::from_millis(BEAT_LIMIT);
                if !late {
                    process.offer(&map);
                    if lease {
                        process.grant(sent + LEASE);
                    }
                }
            }
            Event::RunPlanner(process) => self.run_planner(process),
            Event::Join(process) => self.join(process),
            Event::Commit => {
                let delay = self.rng.random_range(5..60);
                self.at(delay, Event::Commit);
                let Some(leader) = self.leader.filter(|leader| self.reachable(*leader)) else { return Ok(()) };
                let waits = self.processes[leader].paused_until.max(self.slow_until) > self.now;
                if !waits && !self.proposals.is_empty() && !self.calm && self.rng.random_range(0..20u32) == 0 {
                    self.tally.count("slow_disks");
                    self.slow_until = self.now + self.rng.random_range(1_000..8_000);
                } else if !waits && let Some(proposal) = self.proposals.pop_front() {
                    self.settle(proposal)?;
                }
            }
            Event::Deposed { process, term } => {
                if !self.reachable(process) {
                    self.at(500, Event::Deposed { process, term });
                } else if self.processes[process].leads == Some(term) {
                    self.processes[process].leads = None;
                }
            }
            Event::Elect => {
                if !self.calm || self.leader.is_none_or(|leader| !self.reachable(leader)) {
                    self.new_leader()?;
                }
                let delay = if self.calm { 2_000 } else { self.rng.random_range(500..self.terms) };
                self.at(delay, Event::Elect);
            }
            Event::Missed => {
                if self.leader.is_none_or(|leader| !self.reachable(leader)) {
                    self.new_leader()?;
                    if self.leader.is_none_or(|leader| !self.reachable(leader)) {
                        self.at(1_000, Event::Missed);
                    }
                }
            }
            Event::ElectAgain(process) => {
                if self.reachable(process) && self.leader != Some(process) {
                    self.depose()?;
                    self.elect(process);
                }
            }
            Event::Put => self.put(),
            Event::PutAt { to, put, tries } => self.put_at(to, put, tries),
            Event::Stored { at, put } => return self.stored(at, put),
            Event::Forwarded { to, put, by } => {
                if self.is(to)
                    && self.reachable(to.process)
                    && let Some(known) = self.puts.get_mut(&put)
                {
                    known.others.remove(&by);
                    return self.acknowledge(put);
                }
            }
            Event::CatchUp(process) => self.catch_up(process),
            Event::List { from, to, pg, epoch, version, after } => {
                let source = &self.processes[to];
                if !self.reachable(to) || source.map.version < version {
                    return Ok(());
                }
                let chunks = source.store.get(&pg);
                let page: Vec<u64> =
                    chunks.into_iter().flat_map(|chunks| chunks.range(after + 1..)).take(PAGE).copied().collect();
                let end = page.len() < PAGE;
                let delay = self.delay();
                self.at(delay, Event::Listed { to: from, source: to, pg, epoch, page, end });
            }
            Event::Listed { to, source, pg, epoch, page, end } => {
                if self.is(to) && self.reachable(to.process) {
                    let source = self.who(source);
                    let delay = self.delay();
                    self.at(delay, Event::Fetched { at: to, source, pg, epoch, page, end });
                }
            }
            Event::Fetched { at, source, pg, epoch, page, end } => {
                if !self.is(at) || !self.is(source) || !self.reachable(source.process) {
                    return Ok(());
                }
                let process = &mut self.processes[at.process];
                if process.full {
                    return Ok(());
                }
                self.tally.count("pages_fetched");
                process.store.entry(pg).or_default().extend(&page);
                if let Some(progress) = process.catch_up.get_mut(&pg).filter(|progress| progress.epoch == epoch) {
                    progress.after = page.last().copied().unwrap_or(progress.after);
                    progress.complete = end;
                    progress.busy_until = 0;
                }
            }
            Event::Fault => return self.fault(),
            Event::Repair(process) => self.repair(process),
        }
        Ok(())
    }

    fn replica(&self, who: ProcessRef) -> ReplicaId {
        self.processes[who.process].replica
    }

    fn beat(&mut self, process: usize) {
        if self.processes[process].wiped {
            return;
        }
        let every = BEAT * 1000 / self.rng.random_range(960..1040);
        self.at(every, Event::Beat(process));
        let sender = &self.processes[process];
        if !self.reachable(process) || sender.replica.node.0 == 0 {
            return;
        }
        let sent = sender.clock(self.now);
        let beat = sender.beat(self.now);
        let from = self.who(process);
        // Usually the leader; occasionally the sender guesses wrong.
        let to = match self.leader {
            Some(leader) if self.calm || self.rng.random_range(0..8u32) > 0 => leader,
            _ => self.rng.random_range(0..self.processes.len()),
        };
        let delay = self.delay();
        self.at(delay, Event::BeatAt { from, to, sent, beat });
    }
}

/// Whether the map lists this incarnation of the node.
fn knows(map: &ClusterMap, replica: ReplicaId) -> bool {
    map.nodes.iter().any(|node| node.replica() == replica)
}

/// The planner's input from the leader's failure detector.
fn seen(leader: &Process, map: &ClusterMap, now: Instant) -> plan::Liveness {
    let presence = |replica: ReplicaId| leader.detector.heard(now, replica).presence();
    let nodes = map.nodes.iter().map(|node| (node.id, presence(node.replica()))).collect();
    plan::Liveness { nodes, repair_after_ms: REPAIR_AFTER }
}
