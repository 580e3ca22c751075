//! Assembles and runs one simulation: nodes, clients, fault injection and final checks. Some seeds add remote sites
//! with mirrors.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::ClientEnv;
use weft_core::entry::Command;
use weft_core::ids::GroupId;
use weft_core::site::SiteCommand;
use weft_node::env::{self, NodeEnv};
use weft_node::node::Node;
use weft_node::settings::Settings;
use weft_node::site::setup;

use crate::disk::{Behaviour, SimDisk};
use crate::final_checks::{CHECK_TIMEOUT, run_final_checks};
use crate::invariants::{liveness, mirrors};
use crate::nemesis::Nemesis;
use crate::nemesis::cross_site::CrossSiteNemesis;
use crate::net::{DatagramFaults, SimDatagrams, SimNet};
use crate::records::SimRecords;
use crate::run::{Faults, Plan, Violation};
use crate::site::{self, Site};
use crate::state::Order;
use crate::workload::mirrors::Endpoint;
use crate::workload::{self, Observations, Shared};
use crate::{det, operator, state::NodeState, trust};

pub use crate::site::{addrs, host};

/// Delay before a node that exited is restarted, as by a service manager.
const RESTART: Duration = Duration::from_millis(500);
/// The host of the mirror workload.
const KEEPER: &str = "keeper";

type Outcome = Result<(), Box<dyn std::error::Error>>;

thread_local! {
    /// The network of the simulation on this thread.
    static NET: SimNet = SimNet::default();
}

/// Simulated time since the start.
pub fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

/// CRC-32, for messages.
pub fn sum(bytes: &[u8]) -> u32 {
    crc32fast::hash(bytes)
}

/// An RNG backed by the thread's seeded generator, so that its sequence continues across node restarts.
pub struct SimRng;

impl env::Rng for SimRng {
    fn roll(&self) -> u64 {
        let mut bytes = [0; 8];
        // SAFETY: the buffer has eight bytes. The interposed call never fails.
        unsafe { det::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) };
        u64::from_le_bytes(bytes)
    }
}

impl weft_client::env::Rng for SimRng {
    fn roll(&self) -> u64 {
        env::Rng::roll(self)
    }
}

/// The network that everything simulated on this thread goes through.
pub fn net() -> SimNet {
    NET.with(SimNet::clone)
}

/// The environment of an administrator's client.
pub fn client_parts() -> ClientEnv {
    trust::admin()
}

/// The environment of a node.
pub(crate) fn node_parts(state: &NodeState, datagrams: SimDatagrams) -> NodeEnv {
    NodeEnv {
        clock: Arc::new(state.clock.clone()),
        dice: Arc::new(SimRng),
        disk: Arc::new(state.disk.clone()),
        dial: Arc::new(net()),
        listen: Arc::new(net()),
        datagrams: Arc::new(datagrams),
        records: Arc::new(SimRecords {
            memory: state.records.clone(),
            rot: state.rot.clone(),
            disk: state.disk.clone(),
        }),
        indexes: Arc::new(state.indexes.clone()),
    }
}

/// Runs a node from boot to crash, restarting it whenever it exits, as after a disk failure.
pub(crate) async fn machine(site: Rc<Site>, node: usize, state: NodeState, datagrams: SimDatagrams) -> Outcome {
    let parts = node_parts(&state, datagrams);
    loop {
        match life(&site, node, &state, &parts).await {
            Ok(()) => tracing::error!(node, "the node exited"),
            Err(error) => tracing::error!(node, %error, "the node failed to start"),
        }
        state.restarts.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(RESTART).await;
    }
}

/// Initialises the cluster.
async fn found(site: &Site, settings: &Settings, parts: &NodeEnv) -> Outcome {
    let Site { secure, replication, .. } = *site;
    if secure {
        let (_, admin) = setup::init_with_tls(settings, "sim", site::GROUPS, replication, parts).await?;
        trust::founded(admin);
    } else {
        setup::init(settings, "sim", site::GROUPS, replication, parts).await?;
    }
    Ok(())
}

/// Joins the cluster, through a different bootstrap node at each attempt.
async fn join(settings: &Settings, turn: usize, state: &NodeState, parts: &NodeEnv) -> Outcome {
    let peers: Vec<String> = addrs().into_iter().filter(|peer| *peer != settings.advertise).collect();
    let token = state.join_token().await?;
    setup::join_with(settings, &peers[turn % peers.len()], token.as_ref(), parts).await?;
    Ok(())
}

/// Runs a node's process once. Returns only after a failure.
async fn life(site: &Site, node: usize, state: &NodeState, parts: &NodeEnv) -> Outcome {
    let settings = site.settings(node);
    let mut turn = node;
    while !setup::is_member(&settings, parts).await? {
        let joined = if node == 0 && !state.joins.load(Ordering::Relaxed) {
            found(site, &settings, parts).await
        } else {
            turn += 1;
            join(&settings, turn, state, parts).await
        };
        if let Err(error) = joined {
            tracing::info!(node, %error, "join");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    let running = Node::start_with_tiers(settings, parts.clone(), Arc::new(crate::store::get())).await?;
    let mut orders = state.listen(&running);
    loop {
        tokio::select! {
            biased;
            () = running.wait() => break,
            Some(order) = orders.recv() => match order {
                Order::TransferLeader { group, to } => {
                    let led = running.groups().and_then(|groups| groups.group(group)).filter(|group| group.leading());
                    if let Some(group) = led && group.transfer_lead(to).await.is_ok() {
                        state.handed_over.fetch_add(1, Ordering::Relaxed);
                    }
                }
                Order::Drain { node, on } => {
                    let system = running.groups().and_then(|groups| groups.group(GroupId::SYSTEM));
                    let command = Command::Site(SiteCommand::DrainNode { node, on });
                    if let Some(group) = system.filter(|group| group.leading())
                        && group.propose(None, command).await.is_ok()
                    {
                        state.drains.fetch_add(1, Ordering::Relaxed);
                    }
                }
            },
        }
    }
    running.shutdown().await;
    Ok(())
}

/// A single-node remote site.
struct RemoteSite {
    site: Rc<Site>,
    state: NodeState,
}

impl RemoteSite {
    fn new(seed: u64, site: Site) -> RemoteSite {
        RemoteSite { site: Rc::new(site), state: NodeState::new(SimDisk::new(seed, Behaviour::default())) }
    }

    fn host(&self) -> String {
        self.site.host(0)
    }
}

/// Starts the remote sites and the mirror workload.
fn begin_mirrors(
    sim: &mut turmoil::Sim<'_>,
    seed: u64,
    until: Duration,
    home: Endpoint,
    others: &[RemoteSite],
    datagrams: &SimDatagrams,
    shared: &Shared,
) {
    for RemoteSite { site, state } in others {
        let site = site.clone();
        let state = state.clone();
        let datagrams = datagrams.clone();
        sim.host(site.host(0), move || machine(site.clone(), 0, state.clone(), datagrams.clone()));
    }
    let abroad = ["abroad", "beyond"].into_iter().zip(others).map(|(name, other)| Endpoint {
        name,
        site: other.site.clone(),
        nodes: vec![other.state.clone()],
        parts: trust::elsewhere,
    });
    let endpoints = std::iter::once(home).chain(abroad).collect();
    sim.client(KEEPER, workload::mirrors::client(seed, until, endpoints, shared.clone()));
}

/// Runs a cluster on sound disks and links until `client` returns.
pub(crate) fn run_without_faults(
    plan: &Plan,
    site: Site,
    seed: u64,
    client: impl Future<Output = Outcome> + 'static,
) -> Result<(), String> {
    let site = Rc::new(site);
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut sim = turmoil::Builder::new()
        .rng_seed(plan.seed)
        .tick_duration(site.tick)
        .simulation_duration(Duration::from_secs(plan.seconds + 120))
        .min_message_latency(site.latency.0)
        .max_message_latency(site.latency.1)
        .tcp_capacity(1 << 16)
        .build();
    let datagrams = SimDatagrams::new(rng.random(), DatagramFaults::default());
    for node in 0..site.nodes() {
        let state = NodeState::new(SimDisk::new(rng.random(), Behaviour::default()));
        let site = site.clone();
        let datagrams = datagrams.clone();
        sim.host(host(node), move || machine(site.clone(), node, state.clone(), datagrams.clone()));
    }
    sim.client("client", client);
    loop {
        det::set_now(sim.elapsed().as_nanos() as u64);
        if sim.step().map_err(|error| error.to_string())? {
            return Ok(());
        }
    }
}

/// Runs a plan, and returns its counters and the first violation.
pub fn run(plan: &Plan) -> (Faults, Result<(), Violation>) {
    let mut rng = SmallRng::seed_from_u64(plan.seed);
    let until = Duration::from_secs(plan.seconds);
    let site = Rc::new(Site::draw(&mut rng, until));
    tracing::info!(?site, "site");
    if site.secure {
        trust::begin();
    }
    let others = site.others(plan.sites.map_or_else(|| site::sites(plan.seed), usize::from));
    let others: Vec<RemoteSite> = (1..).zip(others).map(|(nth, site)| RemoteSite::new(plan.seed + nth, site)).collect();
    let longer = if others.is_empty() { Duration::ZERO } else { mirrors::FINISH_TIMEOUT + CHECK_TIMEOUT };
    let mut sim = turmoil::Builder::new()
        .rng_seed(plan.seed)
        .tick_duration(site.tick)
        .simulation_duration(until + liveness::RECOVERY_TIMEOUT + CHECK_TIMEOUT + longer)
        .min_message_latency(site.latency.0)
        .max_message_latency(site.latency.1)
        .tcp_capacity(1 << 16)
        .udp_capacity(1 << 12)
        .enable_random_order()
        .build();
    let datagrams = SimDatagrams::new(rng.random(), DatagramFaults::default());
    let nodes: Vec<NodeState> = (0..site.nodes())
        .map(|_| {
            let behaviour = Behaviour { lies: plan.lying_disks, ..Behaviour::default() };
            NodeState::new(SimDisk::new(rng.random(), behaviour))
        })
        .collect();
    let slow = plan.slow_disks(nodes.len());
    nodes[slow.clone()].iter().for_each(|node| node.disk.stay_slow());
    for (node, state) in nodes.iter().enumerate() {
        let site = site.clone();
        let state = state.clone();
        let datagrams = datagrams.clone();
        sim.host(host(node), move || machine(site.clone(), node, state.clone(), datagrams.clone()));
    }
    let shared: Shared = Rc::new(RefCell::new(Observations::default()));
    let clients: Vec<String> = (0..plan.clients).map(|id| format!("c{id}")).collect();
    workload::start(&mut sim, &clients, plan.seed, until, &shared);
    let remote = others.iter().map(|other| other.state.clone()).collect();
    sim.client("judge", run_final_checks(until, plan.clients, shared.clone(), nodes.clone(), remote));
    sim.client("volumes", workload::volumes::client(until, site.replication, shared.clone()));
    let rng = SmallRng::seed_from_u64(rng.random());
    let orders = operator::Orders::default();
    sim.client("operator", operator::run(until, orders.clone()));
    let mut nemesis = Nemesis::new(rng, plan, site.clone(), nodes.clone(), clients, orders, until);
    if !others.is_empty() {
        let home = Endpoint { name: "home", site: site.clone(), nodes: nodes.clone(), parts: trust::admin };
        begin_mirrors(&mut sim, plan.seed, until, home, &others, &datagrams, &shared);
        nemesis.knows(others.iter().map(RemoteSite::host).chain([KEEPER.to_string()]).collect());
    }
    let near = (0..nodes.len()).map(host).collect();
    let remote = others.iter().map(|other| (other.host(), other.state.clone())).collect();
    let mut between = CrossSiteNemesis::new(plan, near, remote, datagrams, until);
    nemesis.before(&mut sim);
    between.before(&mut sim);
    loop {
        det::set_now(sim.elapsed().as_nanos() as u64);
        nemesis.turn(&mut sim);
        between.turn(&mut sim);
        match sim.step() {
            Ok(true) => break,
            Ok(false) => {}
            Err(error) => {
                let violation = Violation { invariant: liveness::INVARIANT, what: error.to_string() };
                shared.borrow_mut().broken.get_or_insert(violation);
                break;
            }
        }
    }
    drop(sim);
    let memory = shared.borrow();
    let mut faults = memory.faults;
    faults.secured += u64::from(site.secure);
    faults.slow_disks += slow.len() as u64;
    nemesis.count(&mut faults);
    between.count(&mut faults);
    (faults, memory.broken.clone().map_or(Ok(()), Err))
}
