//! Drills: a simulated operator causes a disaster, follows the runbook, and checks all files.
//!
//! The nemesis never exceeds what a cluster survives by itself. A drill does, so it keeps its own account of what must
//! be left afterwards.

mod bad_disk;
mod clocks;
mod hosts;
mod lazy;
mod ledger;
mod lost_rights;
mod machines;
mod older_source;
mod pair;
mod quorum;
mod restore;
mod reverted_first;
mod rot;
mod second_fault;
mod slow;
mod switchover;
mod tier;
mod tier_faults;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::Client;
use weft_client::health::{self, ClusterState};

use self::ledger::Ledger;
use self::machines::Machines;
use crate::invariants::garbage::Orphans;
use crate::invariants::liveness;
use crate::run::{Faults, Plan, Violation};
use crate::site::Site;
use crate::{det, final_checks, invariants, store, trust, world};

/// Simulated time allowed for a whole drill, and for the cluster to reach a state that the operator waits for.
const DRILL_TIMEOUT: Duration = Duration::from_secs(400);
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// A disaster and its procedure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[non_exhaustive]
pub enum Drill {
    /// One node returns to an older copy of its disk, while the only other holder of recent changes is down.
    RevertNode,
    /// All nodes return to older copies of their disks.
    RevertCluster,
    /// Enough of 3 to 7 nodes are lost for good to end a quorum, after replicas have moved.
    LoseQuorum,
    /// A host with several nodes fails as soon as the cluster says that it may.
    LoseHost,
    /// Data moves to a tier and back, while nodes crash and the store fails.
    Tier,
    /// A lazy mirror follows promotions, while nodes crash and the link to its source fails.
    LazyMirror,
    /// A node joins, one catches up, all restart and one is drained, while every flush takes 60 ms.
    SlowDisks,
    /// Each request to a tier's store fails in turn, while data moves there and back. No seed runs it by default.
    TierFaults,
    /// All chunk nodes fail. The last returns first, from an older copy, and the others are then replaced.
    RevertedFirst,
    /// A source starts from an older copy. Its standby then fails over, or accepts the loss.
    OlderSource,
    /// A source and its standby swap roles and swap back, while clients write and a node or the link fails.
    Switchover,
    /// The clock of one node or of all is wrong by hours or years for a while.
    WrongClocks,
    /// Records rot while their node is down, and it crashes while it finds and replaces them.
    CorruptRecords,
    /// One disk turns slow, hangs or fails, and later works again. No seed runs it by default.
    BadDisk,
    /// The rules change while readers cache a governed file. No seed runs it by default.
    LostRights,
}

impl Drill {
    /// The drill that a seed runs by default, if any. One seed in four has one.
    pub fn of_seed(seed: u64) -> Option<Drill> {
        let all = [
            Drill::RevertNode,
            Drill::RevertCluster,
            Drill::LoseQuorum,
            Drill::LoseHost,
            Drill::Tier,
            Drill::LazyMirror,
            Drill::SlowDisks,
            Drill::RevertedFirst,
            Drill::OlderSource,
            Drill::Switchover,
            Drill::WrongClocks,
            Drill::CorruptRecords,
        ];
        (seed % 4 == 3).then(|| all[(seed / 4) as usize % all.len()])
    }

    fn site(self, rng: &mut SmallRng) -> Site {
        let nodes = match self {
            Drill::RevertNode => [3, 3, 3, 4, 5][rng.random_range(0..5)],
            Drill::RevertCluster | Drill::Tier | Drill::LazyMirror => rng.random_range(3..=4),
            Drill::LoseQuorum => rng.random_range(3..=7),
            Drill::LoseHost => rng.random_range(4..=6),
            Drill::SlowDisks => 4,
            Drill::BadDisk => [3, 4, 4][rng.random_range(0..3)],
            Drill::TierFaults | Drill::CorruptRecords | Drill::LostRights => 3,
            // A quorum remains while two chunk nodes are down.
            Drill::RevertedFirst => 5,
            Drill::OlderSource | Drill::Switchover => 3,
            Drill::WrongClocks => [1, 3, 3, 4][rng.random_range(0..4)],
        };
        let site = Site {
            meta: nodes,
            // Five nodes are all voters, and any three of them would have all replicas of some chunks.
            chunk: if self == Drill::LoseQuorum && nodes == 5 { 3 } else { nodes },
            replication: 3,
            late: None,
            latency: (Duration::from_micros(100), Duration::from_millis(10)),
            tick: Duration::from_millis(5),
            ..Site::draw(rng, Duration::from_secs(30))
        };
        match self {
            Drill::BadDisk => bad_disk::site(site),
            Drill::LoseHost => hosts::share_hosts(site, rng),
            Drill::RevertedFirst => reverted_first::few_chunk_nodes(site, rng),
            // The scrub of the tier is part of what is tested.
            Drill::Tier | Drill::TierFaults => Site { heals: true, ..site },
            // The node that was down then catches up, and is not replaced.
            Drill::SlowDisks => Site { repair_after_s: 600, ..site },
            // The remote site has no TLS, and so may not copy a cluster that has users.
            Drill::OlderSource | Drill::Switchover => Site { secure: false, ..site },
            Drill::LostRights => Site { secure: true, ..site },
            Drill::WrongClocks if nodes == 1 => Site { replication: 1, ..site },
            _ => site,
        }
    }

    fn has_remote(self) -> bool {
        matches!(self, Drill::LazyMirror | Drill::OlderSource | Drill::Switchover)
    }
}

/// The operator's means and memory.
struct Operator {
    rng: SmallRng,
    /// The site at which the operator works. A drill with a standby ends at the one that is writable.
    machines: Rc<Machines>,
    ledger: Ledger,
    faults: Faults,
}

/// Runs a drill, and returns its counters and the first violation.
pub fn run(plan: &Plan, drill: Drill) -> (Faults, Result<(), Violation>) {
    let mut rng = SmallRng::seed_from_u64(plan.seed);
    let site = drill.site(&mut rng);
    tracing::info!(?drill, ?site, "site");
    if site.secure {
        trust::begin();
    }

    let mut sim = turmoil::Builder::new()
        .rng_seed(plan.seed)
        .tick_duration(site.tick)
        .simulation_duration(DRILL_TIMEOUT)
        .min_message_latency(site.latency.0)
        .max_message_latency(site.latency.1)
        .tcp_capacity(1 << 16)
        .enable_random_order()
        .build();
    store::begin(plan.seed);
    let machines = Rc::new(Machines::new(&mut sim, site, drill.has_remote(), &mut rng));
    if drill == Drill::SlowDisks {
        machines.states.iter().for_each(|state| state.disk.stay_slow());
    }

    let outcome = Rc::new(RefCell::new((Faults::default(), Ok(()))));
    let reported = outcome.clone();
    let mut operator =
        Operator { rng, machines: machines.clone(), ledger: Ledger::default(), faults: Faults::default() };
    sim.client("operator", async move {
        let verdict = Box::pin(operator.carry_out(drill)).await;
        *reported.borrow_mut() = (operator.faults, verdict);
        Ok(())
    });

    loop {
        det::set_now(sim.elapsed().as_nanos() as u64);
        machines.switch_power(&mut sim);
        match sim.step() {
            Ok(true) => return outcome.replace((Faults::default(), Ok(()))),
            Ok(false) => {}
            Err(error) => return (Faults::default(), Err(unavailable(error))),
        }
    }
}

impl Operator {
    async fn carry_out(&mut self, drill: Drill) -> Result<(), Violation> {
        match drill {
            Drill::RevertNode => restore::revert_node(self).await?,
            Drill::RevertCluster => restore::revert_cluster(self).await?,
            Drill::LoseQuorum => quorum::lose_quorum(self).await?,
            Drill::LoseHost => hosts::lose_host(self).await?,
            Drill::Tier => Box::pin(tier::move_data(self)).await?,
            Drill::TierFaults => Box::pin(tier_faults::fail_each_request(self)).await?,
            Drill::LazyMirror => Box::pin(lazy::follow_promotions(self)).await?,
            Drill::BadDisk => Box::pin(bad_disk::degrade_and_recover(self)).await?,
            Drill::LostRights => Box::pin(lost_rights::change_the_rules(self)).await?,
            Drill::SlowDisks => Box::pin(slow::maintain(self)).await?,
            Drill::RevertedFirst => Box::pin(reverted_first::return_first(self)).await?,
            Drill::OlderSource => Box::pin(older_source::outlive_source(self)).await?,
            Drill::Switchover => Box::pin(switchover::there_and_back(self)).await?,
            Drill::CorruptRecords => Box::pin(rot::corrupt_records(self)).await?,
            Drill::WrongClocks => Box::pin(clocks::step_and_correct(self)).await?,
        }

        self.wait_healthy().await?;
        self.write_files().await?;
        self.check_files().await?;

        let orphans = if drill == Drill::LoseQuorum { Orphans::Kept } else { Orphans::Deleted };
        final_checks::agree(&self.machines.states, orphans).await?;
        invariants::fsck::check_at(&self.machines.site.addrs()).await
    }

    /// A new client, once the cluster answers.
    async fn connect(&self) -> Result<Client, Violation> {
        self.machines.connect().await
    }

    /// Polls the cluster until `lacks` finds nothing, and returns that state.
    async fn wait_for(&self, lacks: impl Fn(&ClusterState) -> Option<String>) -> Result<ClusterState, Violation> {
        let client = self.connect().await?;
        let started = world::now();
        loop {
            let state = health::gather(&client).await.map_err(unavailable)?;
            let Some(why) = lacks(&state) else {
                client.close().await.map_err(unavailable)?;
                return Ok(state);
            };
            if world::now() - started > WAIT_TIMEOUT {
                return Err(unavailable(why));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every running node has joined, and the cluster is healthy.
    async fn wait_healthy(&self) -> Result<ClusterState, Violation> {
        self.wait_for(|state| {
            let is_complete = state.reports.len() == self.machines.running().len();
            let problem = health::judge(state).blocking().next().map(ToString::to_string);
            problem.or_else(|| (!is_complete).then(|| format!("{} nodes answer", state.reports.len())))
        })
        .await
    }

    /// Adds a volume and files, with a new client.
    async fn write_files(&mut self) -> Result<(), Violation> {
        let client = self.connect().await?;
        self.faults.acknowledged += self.ledger.write(&client, &self.machines, &mut self.rng).await?;
        client.close().await.map_err(unavailable)
    }

    /// Reads all files back, with a new client.
    async fn check_files(&mut self) -> Result<(), Violation> {
        let client = self.connect().await?;
        self.faults.reads += self.ledger.check(&client).await?;
        client.close().await.map_err(unavailable)
    }

    /// Cuts the power of a random node for a moment.
    async fn crash_a_node(&mut self) {
        let machines = self.machines.clone();
        let node = [self.rng.random_range(0..machines.states.len())];
        machines.stop(&node, &mut self.rng).await;
        self.pause(1500).await;
        machines.start(&node).await;
    }

    /// Random bytes that are large enough for a tier.
    fn bulk(&mut self) -> bytes::Bytes {
        let mut data = vec![0; self.rng.random_range(64 << 10..80 << 10)];
        self.rng.fill(&mut data[..]);
        data.into()
    }

    async fn pause(&mut self, max_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..max_ms))).await;
    }
}

/// Repeats an attempt until it succeeds, or the operator's patience ends.
async fn repeat<T>(attempt: impl AsyncFn() -> Result<T, Violation>) -> Result<T, Violation> {
    let started = world::now();
    loop {
        match Box::pin(attempt()).await {
            Err(violation) if world::now() - started <= WAIT_TIMEOUT => tracing::info!(%violation, "drill: not yet"),
            result => return result,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn unavailable(why: impl ToString) -> Violation {
    Violation { invariant: liveness::INVARIANT, what: why.to_string() }
}
