//! Fault injection, determined by the seed alone. Each seed selects a subset of the fault kinds (swarm testing), so
//! some runs concentrate on one kind and others have all of them.

pub mod cross_site;
mod destructive;
mod revert;

// Former module path.
#[doc(hidden)]
pub use cross_site as between;

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use turmoil::Sim;
use weft_core::ids::{GroupId, Incarnation, NodeId};
use weft_core::limits::LEASE_MS;
use weft_core::site::Node;

use self::destructive::{CorruptLog, CorruptNode, destructive, opening};
use self::revert::Revert;
use crate::disk::Behaviour;
use crate::index::Damage;
use crate::operator::Orders;
use crate::run::{Faults, Plan};
use crate::site::{FIRST, GROUPS, Site, host, node_at};
use crate::state::{NodeState, Order};
use crate::world;

/// Fraction of a run before the first fault, unless faults start immediately: time to create and fill the cluster.
const WARM_UP_FRACTION: f64 = 0.13;
/// Maximum duration of one fault as a fraction of the run, to leave time for others.
const MAX_FAULT_FRACTION: f64 = 0.45;
/// Maximum clock offset in nanoseconds when certificates are in use. Certificates and capabilities tolerate only a few
/// minutes of skew.
const MAX_SKEW_WITH_TLS_NS: i64 = 60_000_000_000;
/// Maximum offsets of a large jump without certificates, in nanoseconds: ten minutes, two days and twenty years.
const MAX_JUMPS_NS: [i64; 3] = [600_000_000_000, 2 * DAY_NS, 20 * 365 * DAY_NS];
const DAY_NS: i64 = 86_400_000_000_000;
/// A client that is silent for this long has lost its leases.
const SILENCE_MS: u64 = LEASE_MS as u64 / 10 * 11;

/// A kind of fault, enabled or disabled per seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Kind {
    /// Partition two nodes in both directions.
    Partition,
    /// Partition two nodes in one direction.
    OneWay,
    /// Isolate a node from all other nodes.
    Isolate,
    /// Partition a client from one node, or from all nodes until its leases expire.
    CutClient,
    /// Add latency to a link.
    SlowLink,
    /// Reset connections.
    Reset,
    /// Cut a node's power.
    Crash,
    /// Kill a node's process; the page cache and databases survive. A power loss often follows.
    Kill,
    /// Freeze a node's network and disk.
    Suspend,
    /// Add latency and stalls to a disk.
    SlowDisk,
    /// Fail all disk operations with EIO.
    FailingDisk,
    /// Fill a disk.
    FullDisk,
    /// Flip a bit in a chunk.
    #[value(alias = "rot")]
    CorruptChunk,
    /// Flip bits in a Raft log, then crash its node.
    #[value(alias = "rot-log")]
    CorruptLog,
    /// Erase a node's data directory.
    Wipe,
    /// Keep a node down until the faults end.
    Die,
    /// Start or cancel draining a node.
    Drain,
    /// Remove a drained or dead node permanently.
    Remove,
    /// Transfer Raft leadership.
    #[value(alias = "hand-over")]
    TransferLeader,
    /// Step a node's wall clock.
    Clock,
    /// Partition two sites.
    CutSite,
    /// Drop, duplicate and delay datagrams between sites.
    BadLink,
    /// Return a node to an earlier copy of its data directory.
    Revert,
}

/// The kinds that apply within one cluster.
const KINDS: [Kind; 21] = [
    Kind::Partition,
    Kind::OneWay,
    Kind::Isolate,
    Kind::CutClient,
    Kind::SlowLink,
    Kind::Reset,
    Kind::Crash,
    Kind::Kill,
    Kind::Suspend,
    Kind::SlowDisk,
    Kind::FailingDisk,
    Kind::FullDisk,
    Kind::CorruptChunk,
    Kind::CorruptLog,
    Kind::Wipe,
    Kind::Die,
    Kind::Drain,
    Kind::Remove,
    Kind::TransferLeader,
    Kind::Clock,
    Kind::Revert,
];

/// A node's active faults, and when each ends.
#[derive(Clone, Copy, Debug, Default)]
struct NodeFaults {
    down: Option<Duration>,
    suspended: Option<Duration>,
    disk: Option<Duration>,
    /// Its disk has failed since it started: it may reject chunks until it is restarted.
    tainted: bool,
    /// When to crash it again, possibly during startup.
    again: Option<Duration>,
    /// It was killed, and is to lose power soon after its next start.
    cut_soon: bool,
    /// It was removed permanently.
    removed: bool,
}

/// Injects faults until its deadline, then heals all of them.
pub struct Nemesis {
    rng: SmallRng,
    faults_wanted: bool,
    site: Rc<Site>,
    nodes: Vec<NodeState>,
    clients: Vec<String>,
    /// Hosts of other sites, and the host of the mirror workload.
    outside: Vec<String>,
    kinds: Vec<Kind>,
    /// The only node that may have unrepaired bit flips, so that no chunk is corrupt on all its servers.
    corrupt: Option<CorruptNode>,
    /// The only node that may have discarded its log and has not yet fully rejoined.
    corrupt_log: Option<CorruptLog>,
    node_faults: Vec<NodeFaults>,
    /// The fault to inject first, as soon as the cluster is healthy: in a short run that may happen only once.
    opening: Option<Kind>,
    /// Removal requests for the operator.
    operator: Orders,
    /// The node being removed.
    leaving: Option<usize>,
    /// The node wiped last, and the incarnation it lost.
    wiped: Option<(usize, Incarnation)>,
    revert: Option<Revert>,
    /// Whether a node may be isolated; no node is wiped meanwhile.
    cut_off: bool,
    late: Option<Duration>,
    next: Duration,
    until: Duration,
    healed: bool,
    faults: Faults,
}

impl Nemesis {
    /// Starts immediately or after a quiet period, and heals all faults at `until`. The plan's fault kinds, if any,
    /// replace the seed's choice. With faults disabled, it only starts the late-joining node.
    pub fn new(
        mut rng: SmallRng,
        plan: &Plan,
        site: Rc<Site>,
        nodes: Vec<NodeState>,
        clients: Vec<String>,
        operator: Orders,
        until: Duration,
    ) -> Nemesis {
        let most_kinds = rng.random_bool(0.3);
        let mut kinds: Vec<Kind> =
            KINDS.into_iter().filter(|_| rng.random_bool(if most_kinds { 0.9 } else { 0.4 })).collect();
        if !plan.kinds.is_empty() {
            kinds.clone_from(&plan.kinds);
        }
        if !site.heals {
            kinds.retain(|kind| *kind != Kind::CorruptChunk);
        }
        if kinds.is_empty() {
            kinds.push(Kind::Crash);
        }
        let opening = (site.late.is_none() && rng.random_bool(0.6)).then(|| opening(&mut rng, &kinds, &site)).flatten();
        let next = if rng.random_bool(0.3) { Duration::from_millis(50) } else { until.mul_f64(WARM_UP_FRACTION) };
        tracing::info!(?kinds, "nemesis: fault kinds of this seed");
        Nemesis {
            rng,
            faults_wanted: plan.faults,
            late: site.late,
            node_faults: vec![NodeFaults::default(); nodes.len()],
            opening,
            operator,
            leaving: None,
            site,
            nodes,
            clients,
            outside: Vec::new(),
            kinds,
            corrupt: None,
            corrupt_log: None,
            wiped: None,
            revert: None,
            cut_off: false,
            next,
            until,
            healed: false,
            faults: Faults::default(),
        }
    }

    /// Registers the external hosts that the cluster talks to.
    pub fn knows(&mut self, outside: Vec<String>) {
        self.outside = outside;
    }

    /// Called before the first step: skews the clocks and stops the late-joining node.
    pub fn before(&mut self, sim: &mut Sim<'_>) {
        if self.late.is_some() {
            sim.crash(host(self.nodes.len() - 1));
        }
        if self.faults_wanted && self.kinds.contains(&Kind::Clock) {
            for node in &self.nodes {
                node.clock.set_ahead(self.rng.random_range(-3_000_000_000..3_000_000_000));
            }
        }
    }

    /// Adds the injected faults, and their effects on the nodes, to `faults`.
    pub fn count(&self, faults: &mut Faults) {
        faults.add(&self.faults);
        faults.lost_logs += self.map().nodes.iter().map(|node| u64::from(node.lost_logs)).sum::<u64>();
        for node in &self.nodes {
            let hurt = node.disk.hurt();
            faults.hurt_writes += hurt.writes;
            faults.given_up_pages += hurt.given_up;
            faults.disk_errors += hurt.failed;
            faults.no_room += hurt.full;
            faults.stalls += hurt.stalled;
            faults.flipped_bits += hurt.flipped;
            faults.stale_records += node.stale_records.load(Ordering::Relaxed);
            faults.handed_over += node.handed_over.load(Ordering::Relaxed);
            faults.drains += node.drains.load(Ordering::Relaxed);
            faults.restarts += node.restarts.load(Ordering::Relaxed);
        }
    }

    /// Called before each step of the simulation.
    pub fn turn(&mut self, sim: &mut Sim<'_>) {
        if self.healed {
            return;
        }
        let now = sim.elapsed();
        let over = now >= self.until;
        let due = |at: Option<Duration>| at.is_some_and(|at| over || now >= at);
        if let Some(node) = self.leaving
            && self.operator.removal().is_some_and(|removal| removal.done)
        {
            tracing::info!(node, "nemesis: node removed");
            self.faults.removals += 1;
            sim.crash(host(node));
            self.node_faults[node] = NodeFaults { removed: true, ..NodeFaults::default() };
            self.leaving = None;
        }
        if due(self.late) {
            let node = self.nodes.len() - 1;
            tracing::info!(node, "nemesis: late join");
            self.faults.late_joins += 1;
            self.late = None;
            sim.bounce(host(node));
        }
        if let Some(corrupt) = self.corrupt_log.filter(|corrupt| !corrupt.crashed && now >= corrupt.crash) {
            self.corrupt_log = Some(CorruptLog { crashed: true, ..corrupt });
            self.crash_now(sim, corrupt.node);
            self.node_faults[corrupt.node].down = Some(now + self.lasts(20, 3000));
        }
        if !over && now.subsec_millis() % 100 < self.site.tick.subsec_millis() {
            self.revert_node(sim, now);
        }
        for node in 0..self.nodes.len() {
            if due(self.node_faults[node].suspended) {
                self.resume(sim, node);
            }
            if due(self.node_faults[node].disk) {
                self.heal_disk(now, node);
            }
            if due(self.node_faults[node].down) {
                self.boot(sim, node, now);
            }
            if due(self.node_faults[node].again) {
                self.node_faults[node].again = None;
                if !over && self.node_faults[node].down.is_none() {
                    self.faults.start_crashes += 1;
                    match self.node_faults[node].tainted && self.rng.random_bool(0.5) {
                        true => self.kill_now(sim, node),
                        false => self.crash_now(sim, node),
                    }
                    self.node_faults[node].down = Some(now + self.lasts(20, 2000));
                }
            }
        }
        if over {
            self.heal_links(sim);
            for node in 0..self.nodes.len() {
                if self.node_faults[node].tainted {
                    self.crash_now(sim, node);
                    self.boot(sim, node, now);
                }
            }
            self.healed = true;
        } else if self.faults_wanted && now >= self.next && !self.opens(sim, now) {
            // Scaled so that a short run has as many faults as one of 30 s.
            let pause = (self.until.as_millis() as u64 / 20).clamp(200, 1500);
            self.next = now + Duration::from_millis(self.rng.random_range(50..pause));
            self.act(sim, now);
        }
    }

    fn is_here(&self, node: usize) -> bool {
        (self.late.is_none() || node + 1 < self.nodes.len()) && !self.node_faults[node].removed
    }

    /// A random duration between `min` and `max` milliseconds, capped at a fraction of the run.
    fn lasts(&mut self, min: u64, max: u64) -> Duration {
        let max = max.min(self.until.mul_f64(MAX_FAULT_FRACTION).as_millis() as u64).max(min + 1);
        Duration::from_millis(self.rng.random_range(min..max))
    }

    /// Injects the opening fault once the cluster is healthy. Returns true if it is still pending or was just injected.
    fn opens(&mut self, sim: &mut Sim<'_>, now: Duration) -> bool {
        let Some(kind) = self.opening else { return false };
        self.next = now + Duration::from_millis(100);
        if self.can_spare_a_node() || now > self.until / 2 {
            self.opening = None;
            let first = if kind == Kind::Remove { FIRST } else { 0 };
            let node = self.rng.random_range(first..self.nodes.len());
            self.inject_destructive(sim, now, kind, node);
        }
        true
    }

    fn act(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let count = self.nodes.len();
        let a = self.rng.random_range(0..count);
        let b = (a + self.rng.random_range(1..count)) % count;
        if self.rng.random_bool(0.3) {
            return self.heal_links(sim);
        }
        if !self.is_here(a) || !self.is_here(b) {
            return;
        }
        let kind = self.kind();
        let a = if kind == Kind::Isolate { self.isolated(now, a) } else { a };
        // Until corrupted log records are marked durable, they are indistinguishable from a torn write.
        let fresh = |corrupt: &CorruptLog| corrupt.node == a && !corrupt.crashed;
        if self.corrupt_log.as_ref().is_some_and(fresh)
            && !matches!(kind, Kind::TransferLeader | Kind::Drain | Kind::Clock)
        {
            return;
        }
        match kind {
            Kind::CutClient if self.rng.random_bool(0.3) => self.silence(sim, now),
            Kind::Partition | Kind::OneWay | Kind::Isolate | Kind::CutClient | Kind::SlowLink | Kind::Reset => {
                self.act_on_links(sim, kind, a, b);
            }
            Kind::Crash => self.crash(sim, now, a),
            Kind::Kill => self.kill(sim, now, a),
            Kind::Suspend => self.suspend(sim, now, a),
            Kind::SlowDisk | Kind::FailingDisk | Kind::FullDisk => self.act_on_disk(now, kind, a),
            Kind::CorruptChunk | Kind::CorruptLog | Kind::Wipe | Kind::Die | Kind::Remove | Kind::Revert => {
                self.inject_destructive(sim, now, kind, a)
            }
            Kind::Drain => self.drain(a),
            Kind::TransferLeader => {
                let group = self.any_group();
                let order = Order::TransferLeader { group, to: NodeId(self.rng.random_range(1..=FIRST as u32)) };
                tracing::info!(?order, "nemesis: transfer leadership");
                self.nodes.iter().filter(|node| node.group(group).is_some_and(|group| group.leading)).for_each(
                    |node| {
                        node.order(order);
                    },
                );
            }
            Kind::Clock => {
                let nodes = &self.nodes;
                let far = self.rng.random_bool(0.2);
                let max = if far { MAX_JUMPS_NS[self.rng.random_range(0..MAX_JUMPS_NS.len())] } else { 3_000_000_000 };
                // Sites authenticate to each other with certificates, even if they use plain text internally.
                let trusts = self.site.secure || !self.outside.is_empty();
                let max = if trusts { MAX_SKEW_WITH_TLS_NS.min(max) } else { max };
                let ahead = self.rng.random_range(-max..max);
                tracing::info!(node = a, ahead, "nemesis: clock jump");
                self.faults.clock_jumps += 1;
                nodes[a].clock.set_ahead(ahead);
            }
            // Injected by the `cross_site` module.
            Kind::CutSite | Kind::BadLink => {}
        }
    }

    /// A random metadata group, with more weight on the first ones, which carry most of the workload.
    fn any_group(&mut self) -> GroupId {
        let added = self.map().groups.last().map_or(0, |last| last.id.0);
        let last = if self.rng.random_bool(0.5) { GROUPS } else { GROUPS.max(added) };
        GroupId(self.rng.random_range(0..=last))
    }

    /// Picks the next fault. Prefers destructive faults while the cluster is healthy, or they would rarely happen.
    fn kind(&mut self) -> Kind {
        let destructive = destructive(&self.kinds);
        let among = match !destructive.is_empty() && self.rng.random_bool(0.5) && self.can_spare_a_node() {
            true => &destructive,
            false => &self.kinds,
        };
        among[self.rng.random_range(0..among.len())]
    }

    /// Picks the node to isolate instead of `a`: often a leader, and usually for long enough that a new leader is
    /// elected and clients find it.
    fn isolated(&mut self, now: Duration, a: usize) -> usize {
        let group = self.any_group();
        let leads = |node: &NodeState| node.group(group).is_some_and(|group| group.leading);
        if self.rng.random_bool(0.7) {
            self.next = now + self.lasts(1000, 8000);
        }
        if self.rng.random_bool(0.3) { a } else { self.nodes.iter().position(leads).unwrap_or(a) }
    }

    /// Partitions a client from all nodes, and injects nothing else until its leases can have expired.
    fn silence(&mut self, sim: &mut Sim<'_>, now: Duration) {
        if self.clients.is_empty() || self.node_faults.iter().any(|node_faults| node_faults.suspended.is_some()) {
            return;
        }
        let client = self.clients[self.rng.random_range(0..self.clients.len())].clone();
        self.next = now + self.lasts(SILENCE_MS, 12_000);
        tracing::info!(client, until = ?self.next, "nemesis: partition a client from all nodes");
        self.faults.silenced_clients += 1;
        (0..self.nodes.len()).for_each(|node| sim.partition(host(node), client.as_str()));
    }

    fn act_on_links(&mut self, sim: &mut Sim<'_>, kind: Kind, a: usize, b: usize) {
        let others: Vec<String> = (0..self.nodes.len()).filter(|other| *other != a).map(host).collect();
        let client = self.clients.get(self.rng.random_range(0..self.clients.len().max(1))).cloned();
        match kind {
            Kind::Reset => {
                let peers: Vec<String> = others.into_iter().chain(self.clients.iter().cloned()).collect();
                let peer = &peers[self.rng.random_range(0..peers.len())];
                let ends = world::net().reset(sim.lookup(host(a)), sim.lookup(peer.as_str()));
                tracing::info!(a, peer, ends, "nemesis: reset connections");
                self.faults.resets += ends;
            }
            // A suspended node's links hold all messages; no other link state would survive that.
            _ if self.node_faults[a].suspended.is_some() || self.node_faults[b].suspended.is_some() => {}
            Kind::Partition => {
                tracing::info!(a, b, "nemesis: partition");
                self.faults.partitions += 1;
                sim.partition(host(a), host(b));
            }
            Kind::OneWay => {
                tracing::info!(a, b, "nemesis: one-way partition");
                self.faults.one_way += 1;
                sim.partition_oneway(host(a), host(b));
            }
            Kind::Isolate if self.node_faults.iter().all(|node_faults| node_faults.suspended.is_none()) => {
                tracing::info!(a, "nemesis: isolate");
                self.faults.isolations += 1;
                self.cut_off = true;
                for other in others {
                    sim.partition(host(a), other);
                }
            }
            Kind::CutClient => {
                let Some(client) = client else { return };
                tracing::info!(a, client, "nemesis: partition a client from a node");
                self.faults.partitions += 1;
                sim.partition(host(a), client.as_str());
            }
            Kind::SlowLink => {
                let slow = Duration::from_millis(self.rng.random_range(10..200)).max(self.site.latency.1);
                tracing::info!(a, b, ?slow, "nemesis: slow link");
                self.faults.slow_links += 1;
                sim.set_link_max_message_latency(host(a), host(b), slow);
            }
            _ => {}
        }
    }

    /// Usually one node is down at a time; occasionally several, independently.
    fn crash(&mut self, sim: &mut Sim<'_>, now: Duration, node: usize) {
        let others_down = self.node_faults.iter().filter(|node_faults| node_faults.down.is_some()).count();
        if self.node_faults[node].down.is_some() || (others_down > 0 && !self.rng.random_bool(0.3)) {
            return;
        }
        let back = now + self.lasts(20, 5000);
        self.crash_now(sim, node);
        self.node_faults[node].down = Some(back);
    }

    /// Kills a process, unless a node is already down.
    fn kill(&mut self, sim: &mut Sim<'_>, now: Duration, node: usize) {
        if self.node_faults.iter().any(|node_faults| node_faults.down.is_some()) {
            return;
        }
        self.kill_now(sim, node);
        self.node_faults[node].down = Some(now + self.lasts(20, 2000));
    }

    fn kill_now(&mut self, sim: &mut Sim<'_>, node: usize) {
        if self.node_faults[node].suspended.is_some() {
            self.resume(sim, node);
        }
        tracing::info!(node, "nemesis: kill");
        self.faults.kills += 1;
        sim.crash(host(node));
        self.node_faults[node].cut_soon = self.rng.random_bool(0.7);
    }

    fn crash_now(&mut self, sim: &mut Sim<'_>, node: usize) {
        if self.node_faults[node].suspended.is_some() {
            self.resume(sim, node);
        }
        tracing::info!(node, "nemesis: crash");
        self.faults.crashes += 1;
        sim.crash(host(node));
        match self.nodes[node].crash(&mut self.rng) {
            Damage::None => {}
            Damage::Stale => self.faults.stale_indexes += 1,
            Damage::Holed | Damage::Empty => self.faults.lost_indexes += 1,
        }
    }

    /// Starts a node, and sometimes schedules another crash during its startup.
    fn boot(&mut self, sim: &mut Sim<'_>, node: usize, now: Duration) {
        tracing::info!(node, "nemesis: boot");
        sim.bounce(host(node));
        self.node_faults[node].down = None;
        let behaviour = self.nodes[node].disk.behaviour();
        self.node_faults[node].tainted = behaviour.fails || behaviour.full;
        if std::mem::take(&mut self.node_faults[node].cut_soon) {
            self.node_faults[node].again = Some(now + Duration::from_millis(self.rng.random_range(100..2500)));
        } else if self.rng.random_bool(0.2) {
            self.node_faults[node].again = Some(now + Duration::from_millis(self.rng.random_range(5..400)));
        }
    }

    /// The node's process keeps running, but its messages are held in both directions and its disk is frozen. To its
    /// peers it looks like a paused machine.
    fn suspend(&mut self, sim: &mut Sim<'_>, now: Duration, node: usize) {
        if self.node_faults.iter().any(|node_faults| node_faults.suspended.is_some())
            || self.node_faults[node].down.is_some()
        {
            return;
        }
        let back = now + self.lasts(100, 8000);
        tracing::info!(node, ?back, "nemesis: suspend");
        self.faults.suspensions += 1;
        self.node_faults[node].suspended = Some(back);
        self.peers(node).iter().for_each(|peer| sim.hold(host(node), peer.as_str()));
        let disk = &self.nodes[node].disk;
        disk.behave(Behaviour { frozen: true, ..disk.behaviour() });
    }

    fn resume(&mut self, sim: &mut Sim<'_>, node: usize) {
        tracing::info!(node, "nemesis: resume");
        self.node_faults[node].suspended = None;
        self.peers(node).iter().for_each(|peer| sim.release(host(node), peer.as_str()));
        let disk = &self.nodes[node].disk;
        disk.behave(Behaviour { frozen: false, ..disk.behaviour() });
    }

    fn peers(&self, node: usize) -> Vec<String> {
        let nodes = (0..self.nodes.len()).filter(|other| *other != node).map(host);
        nodes.chain(self.clients.iter().chain(&self.outside).cloned()).collect()
    }

    /// At most one disk is faulty at a time; the guarantees do not hold otherwise.
    fn act_on_disk(&mut self, now: Duration, kind: Kind, node: usize) {
        if self.node_faults.iter().any(|node_faults| node_faults.disk.is_some())
            || self.node_faults[node].suspended.is_some()
        {
            return;
        }
        let behaviour = self.nodes[node].disk.behaviour();
        let (behaviour, longest) = match kind {
            Kind::FailingDisk => (Behaviour { fails: true, ..behaviour }, 3000),
            Kind::FullDisk => (Behaviour { full: true, ..behaviour }, 8000),
            _ => {
                let slow = Duration::from_millis(self.rng.random_range(3..60));
                let stall_max = Duration::from_millis(self.rng.random_range(50..1500));
                (Behaviour { flush_max: slow, stalls: self.rng.random_range(1..100), stall_max, ..behaviour }, 10_000)
            }
        };
        tracing::info!(node, ?kind, "nemesis: disk fault");
        self.faults.sick_disks += 1;
        self.node_faults[node].tainted |= kind != Kind::SlowDisk;
        self.node_faults[node].disk = Some(now + self.lasts(50, longest));
        self.nodes[node].disk.behave(behaviour);
    }

    fn heal_disk(&mut self, now: Duration, node: usize) {
        tracing::info!(node, "nemesis: disk recovered");
        self.node_faults[node].disk = None;
        let disk = &self.nodes[node].disk;
        let Behaviour { frozen, lies, .. } = disk.behaviour();
        disk.behave(Behaviour { frozen, lies, ..Behaviour::default() });
        // An operator may restart the node now; all such nodes are restarted at the end.
        if self.node_faults[node].tainted && self.rng.random_bool(0.5) {
            self.node_faults[node].again = Some(now + Duration::from_millis(self.rng.random_range(100..3000)));
        }
    }

    /// Toggles draining, for one node at a time; the last order stays in effect. Waits for placement groups to exist,
    /// since without the node there may be too few servers to create them.
    fn drain(&mut self, node: usize) {
        let map = self.map();
        if self.leaving.is_some() || !map.pgs.iter().any(|pg| pg.factor == self.site.replication) {
            return;
        }
        let order = match map.nodes.iter().find(|known| known.draining) {
            Some(known) => Order::Drain { node: known.id, on: false },
            None => match map.nodes.iter().find(|known| is_at(known, node)) {
                Some(known) => Order::Drain { node: known.id, on: true },
                None => return,
            },
        };
        tracing::info!(?order, "nemesis: start or cancel a drain");
        self.nodes.iter().for_each(|node| {
            // Nodes that are down miss the order.
            node.order(order);
        });
    }

    fn heal_links(&mut self, sim: &mut Sim<'_>) {
        tracing::info!("nemesis: heal all links");
        self.cut_off = false;
        for a in (0..self.nodes.len()).filter(|node| self.node_faults[*node].suspended.is_none()) {
            for b in (0..a).filter(|node| self.node_faults[*node].suspended.is_none()) {
                sim.repair(host(a), host(b));
                sim.set_link_max_message_latency(host(a), host(b), self.site.latency.1);
            }
            for client in &self.clients {
                sim.repair(host(a), client.as_str());
            }
        }
    }
}

/// Whether a node of the cluster map is the harness's node `node`.
fn is_at(known: &Node, node: usize) -> bool {
    node_at(&known.addr) == Some(node)
}
