//! Faults between sites and in the single-node remote sites: partitions; lost, duplicated and reordered datagrams;
//! crashes, kills, and slow or full disks. Uses its own RNG, so that the main cluster gets the same faults with or
//! without remote sites.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use turmoil::Sim;

use super::{Kind, MAX_FAULT_FRACTION};
use crate::disk::Behaviour;
use crate::index::Damage;
use crate::net::{DatagramFaults, SimDatagrams};
use crate::run::{Faults, Plan};
use crate::state::NodeState;

const KINDS: [Kind; 6] = [Kind::CutSite, Kind::BadLink, Kind::Crash, Kind::Kill, Kind::SlowDisk, Kind::FullDisk];
/// Possible one-way latencies between sites, in milliseconds.
const LATENCIES_MS: [u64; 4] = [2, 10, 40, 80];

/// A single-node remote site.
struct RemoteSite {
    host: String,
    state: NodeState,
    /// When it restarts.
    down: Option<Duration>,
    /// When its disk recovers.
    disk_fault_until: Option<Duration>,
    /// Its disk has been full since it started: it may reject chunks until it is restarted.
    tainted: bool,
}

/// Injects faults until its deadline, then heals all of them.
pub struct CrossSiteNemesis {
    rng: SmallRng,
    kinds: Vec<Kind>,
    /// Hosts of the main cluster.
    near: Vec<String>,
    remote: Vec<RemoteSite>,
    datagrams: SimDatagrams,
    /// When the current partition ends, and when the current datagram faults end.
    cut: Option<Duration>,
    bad: Option<Duration>,
    next: Duration,
    until: Duration,
    healed: bool,
    faults: Faults,
}

impl CrossSiteNemesis {
    /// Starts early in the run, and heals all faults at `until`. The plan's fault kinds, if any, replace the seed's
    /// choice; kinds that do not apply here are ignored.
    pub fn new(
        plan: &Plan,
        near: Vec<String>,
        others: Vec<(String, NodeState)>,
        datagrams: SimDatagrams,
        until: Duration,
    ) -> CrossSiteNemesis {
        let mut rng = SmallRng::seed_from_u64(plan.seed.wrapping_mul(86_028_121));
        let mut kinds: Vec<Kind> = KINDS.into_iter().filter(|_| rng.random_bool(0.6)).collect();
        if !plan.kinds.is_empty() {
            kinds = KINDS.into_iter().filter(|kind| plan.kinds.contains(kind)).collect();
        }
        if !plan.faults || others.is_empty() {
            kinds.clear();
        }
        let remote = |(host, state)| RemoteSite { host, state, down: None, disk_fault_until: None, tainted: false };
        CrossSiteNemesis {
            rng,
            kinds,
            near,
            remote: others.into_iter().map(remote).collect(),
            datagrams,
            cut: None,
            bad: None,
            next: until.mul_f64(0.1),
            until,
            healed: false,
            faults: Faults::default(),
        }
    }

    /// Called before the first step: draws the latency between each pair of sites.
    pub fn before(&mut self, sim: &mut Sim<'_>) {
        for (a, b) in self.pairs() {
            let far = Duration::from_millis(LATENCIES_MS[self.rng.random_range(0..LATENCIES_MS.len())]);
            for here in self.hosts(a) {
                self.hosts(b).iter().for_each(|there| sim.set_link_latency(here.as_str(), there.as_str(), far));
            }
        }
    }

    /// Adds the injected faults to `faults`.
    pub fn count(&self, faults: &mut Faults) {
        faults.add(&self.faults);
        let injected = self.datagrams.injected();
        faults.lost_datagrams += injected.lost;
        faults.late_datagrams += injected.late;
    }

    /// Called before each step of the simulation.
    pub fn turn(&mut self, sim: &mut Sim<'_>) {
        if self.healed || self.remote.is_empty() {
            return;
        }
        let now = sim.elapsed();
        let over = now >= self.until;
        let due = |at: Option<Duration>| at.is_some_and(|at| over || now >= at);
        if due(self.cut) {
            self.join(sim);
        }
        if due(self.bad) {
            tracing::info!("nemesis: datagram faults end");
            self.bad = None;
            self.datagrams.turn(DatagramFaults::default());
        }
        for site in &mut self.remote {
            if due(site.disk_fault_until) {
                tracing::info!(host = site.host, "nemesis: disk of a remote site recovered");
                site.disk_fault_until = None;
                site.state.disk.behave(Behaviour::default());
                if site.tainted && site.down.is_none() {
                    sim.crash(site.host.as_str());
                    site.down = Some(now);
                }
            }
            if due(site.down) {
                tracing::info!(host = site.host, "nemesis: boot a remote site");
                (site.down, site.tainted) = (None, site.disk_fault_until.is_some() && site.tainted);
                sim.bounce(site.host.as_str());
            }
        }
        if over {
            self.healed = true;
        } else if !self.kinds.is_empty() && now >= self.next {
            let pause = (self.until.as_millis() as u64 / 12).clamp(300, 3000);
            self.next = now + Duration::from_millis(self.rng.random_range(100..pause));
            self.act(sim, now);
        }
    }

    fn lasts(&mut self, min: u64, max: u64) -> Duration {
        let max = max.min(self.until.mul_f64(MAX_FAULT_FRACTION).as_millis() as u64).max(min + 1);
        Duration::from_millis(self.rng.random_range(min..max))
    }

    fn act(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let kind = self.kinds[self.rng.random_range(0..self.kinds.len())];
        let at = self.rng.random_range(0..self.remote.len());
        match kind {
            Kind::CutSite if self.cut.is_none() => self.cut(sim, now),
            Kind::BadLink if self.bad.is_none() => {
                let fault_rates = DatagramFaults {
                    lost: [10, 50, 200, 500][self.rng.random_range(0..4)],
                    doubled: self.rng.random_range(0..50),
                    late: self.rng.random_range(0..300),
                    late_by: Duration::from_millis(self.rng.random_range(1..200)),
                };
                tracing::info!(?fault_rates, "nemesis: datagram faults between sites");
                self.faults.bad_links += 1;
                self.datagrams.turn(fault_rates);
                self.bad = Some(now + self.lasts(200, 8000));
            }
            Kind::Crash | Kind::Kill if self.remote[at].down.is_none() => {
                let back = now + self.lasts(20, 4000);
                let site = &mut self.remote[at];
                tracing::info!(host = site.host, ?kind, ?back, "nemesis: crash or kill a remote site");
                sim.crash(site.host.as_str());
                site.down = Some(back);
                if kind == Kind::Kill {
                    self.faults.kills += 1;
                    return;
                }
                self.faults.crashes += 1;
                match site.state.crash(&mut self.rng) {
                    Damage::None => {}
                    Damage::Stale => self.faults.stale_indexes += 1,
                    Damage::Holed | Damage::Empty => self.faults.lost_indexes += 1,
                }
            }
            Kind::SlowDisk | Kind::FullDisk if self.remote[at].disk_fault_until.is_none() => {
                let recovers_at = now + self.lasts(50, 5000);
                let behaviour = match kind {
                    Kind::FullDisk => Behaviour { full: true, ..Behaviour::default() },
                    _ => {
                        let flush_max = Duration::from_millis(self.rng.random_range(3..60));
                        let stall_max = Duration::from_millis(self.rng.random_range(50..1000));
                        Behaviour {
                            flush_max,
                            stalls: self.rng.random_range(1..100),
                            stall_max,
                            ..Behaviour::default()
                        }
                    }
                };
                let site = &mut self.remote[at];
                tracing::info!(host = site.host, ?kind, "nemesis: disk fault at a remote site");
                self.faults.sick_disks += 1;
                site.tainted |= kind == Kind::FullDisk;
                site.disk_fault_until = Some(recovers_at);
                site.state.disk.behave(behaviour);
            }
            _ => {}
        }
    }

    /// All pairs of site indexes; 0 is the main cluster.
    fn pairs(&self) -> Vec<(usize, usize)> {
        let sites = self.remote.len() + 1;
        (0..sites).flat_map(|b| (0..b).map(move |a| (a, b))).collect()
    }

    fn hosts(&self, site: usize) -> Vec<String> {
        match site.checked_sub(1) {
            None => self.near.clone(),
            Some(at) => vec![self.remote[at].host.clone()],
        }
    }

    /// Partitions two sites, in one or both directions.
    fn cut(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let pairs = self.pairs();
        let (a, b) = pairs[self.rng.random_range(0..pairs.len())];
        let (a, b) = if self.rng.random_bool(0.5) { (a, b) } else { (b, a) };
        let one_way = self.rng.random_bool(0.3);
        let until = now + self.lasts(200, 10_000);
        tracing::info!(a, b, one_way, ?until, "nemesis: partition two sites");
        self.faults.site_cuts += 1;
        self.cut = Some(until);
        for here in self.hosts(a) {
            for there in self.hosts(b) {
                match one_way {
                    true => sim.partition_oneway(here.as_str(), there),
                    false => sim.partition(here.as_str(), there),
                }
            }
        }
    }

    fn join(&mut self, sim: &mut Sim<'_>) {
        tracing::info!("nemesis: heal partitions between sites");
        self.cut = None;
        for (a, b) in self.pairs() {
            for here in self.hosts(a) {
                self.hosts(b).into_iter().for_each(|there| sim.repair(here.as_str(), there));
            }
        }
    }
}
