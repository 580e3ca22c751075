//! The machines of a drill, which the operator switches off and on.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use turmoil::Sim;
use weft_client::{Client, ConnectOptions};
use weft_node::env::NodeEnv;

use super::unavailable;
use crate::disk::{Behaviour, SimDisk};
use crate::invariants::liveness;
use crate::net::{DatagramFaults, SimDatagrams};
use crate::run::Violation;
use crate::site::{FIRST, Site};
use crate::state::NodeState;
use crate::{trust, world};

pub(super) struct Machines {
    pub(super) site: Rc<Site>,
    pub(super) states: Vec<NodeState>,
    /// Another site, of one node.
    pub(super) remote: Option<Rc<Machines>>,
    pub(super) datagrams: SimDatagrams,
    /// The nodes that should run, and those that do. Only the simulation's main loop can change the latter.
    wanted: RefCell<BTreeSet<usize>>,
    running: RefCell<BTreeSet<usize>>,
    /// The node that is in a power outage, and does not run even if it should.
    in_outage: Cell<Option<usize>>,
}

impl Machines {
    /// Adds the nodes to a simulation. Only the bootstrap nodes start.
    pub(super) fn new(sim: &mut Sim<'_>, site: Site, has_remote: bool, rng: &mut SmallRng) -> Machines {
        let datagrams = SimDatagrams::new(rng.random(), DatagramFaults::default());
        let remote = site.others(2).pop().filter(|_| has_remote);

        let main = Machines::of_site(sim, site, datagrams.clone(), rng);
        let remote = remote.map(|remote| Rc::new(Machines::of_site(sim, remote, datagrams, rng)));
        Machines { remote, ..main }
    }

    fn of_site(sim: &mut Sim<'_>, site: Site, datagrams: SimDatagrams, rng: &mut SmallRng) -> Machines {
        let site = Rc::new(site);
        let state = |_| NodeState::new(SimDisk::new(rng.random(), Behaviour::default()));
        let states: Vec<NodeState> = (0..site.nodes()).map(state).collect();
        for (node, state) in states.iter().cloned().enumerate() {
            let site = site.clone();
            let datagrams = datagrams.clone();
            sim.host(site.host(node), move || world::machine(site.clone(), node, state.clone(), datagrams.clone()));
        }

        let wanted = RefCell::new((0..FIRST.min(site.nodes())).collect());
        let running = RefCell::new((0..site.nodes()).collect());
        Machines { site, states, remote: None, datagrams, wanted, running, in_outage: Cell::new(None) }
    }

    /// Called before each step of the simulation.
    pub(super) fn switch_power(&self, sim: &mut Sim<'_>) {
        let powered = self.powered();
        let mut running = self.running.borrow_mut();
        running.difference(&powered).for_each(|node| sim.crash(self.site.host(*node)));
        powered.difference(&running).for_each(|node| sim.bounce(self.site.host(*node)));
        *running = powered;

        if let Some(remote) = &self.remote {
            remote.switch_power(sim);
        }
    }

    pub(super) fn all(&self) -> Vec<usize> {
        (0..self.states.len()).collect()
    }

    pub(super) fn running(&self) -> Vec<usize> {
        self.running.borrow().iter().copied().collect()
    }

    pub(super) fn addrs(&self) -> Vec<String> {
        self.all().into_iter().map(|node| self.site.settings(node).advertise).collect()
    }

    pub(super) fn options(&self) -> ConnectOptions {
        ConnectOptions { deadline: liveness::RECOVERY_TIMEOUT, ..ConnectOptions::new(self.addrs()) }
    }

    /// A new client, once the cluster answers.
    pub(super) async fn connect(&self) -> Result<Client, Violation> {
        trust::ready().await;
        Client::connect(self.options(), trust::admin()).await.map_err(unavailable)
    }

    /// What a command on a node's machine uses.
    pub(super) fn parts(&self, node: usize) -> NodeEnv {
        world::node_parts(&self.states[node], self.datagrams.clone())
    }

    /// Cuts the power of some nodes, all at once.
    pub(super) async fn stop(&self, nodes: &[usize], rng: &mut SmallRng) {
        tracing::info!(?nodes, "drill: stop");
        self.wanted.borrow_mut().retain(|node| !nodes.contains(node));
        self.settle().await;
        for node in nodes {
            self.states[*node].crash(rng);
        }
    }

    pub(super) async fn start(&self, nodes: &[usize]) {
        tracing::info!(?nodes, "drill: start");
        self.wanted.borrow_mut().extend(nodes);
        self.settle().await;
    }

    /// Cuts a node's power for a while. The operator may stop and start nodes meanwhile.
    pub(super) async fn outage(&self, node: usize, lasts: Duration, rng: &mut SmallRng) {
        tracing::info!(node, ?lasts, "drill: power outage");
        self.in_outage.set(Some(node));
        self.settle().await;
        self.states[node].crash(rng);

        tokio::time::sleep(lasts).await;
        self.in_outage.set(None);
        self.settle().await;
    }

    /// Drops all datagrams between the sites, or none.
    pub(super) fn cut_link(&self, is_cut: bool) {
        tracing::info!(is_cut, "drill: the link between the sites");
        self.datagrams.turn(DatagramFaults { lost: if is_cut { 1000 } else { 0 }, ..DatagramFaults::default() });
    }

    fn powered(&self) -> BTreeSet<usize> {
        self.wanted.borrow().iter().copied().filter(|node| Some(*node) != self.in_outage.get()).collect()
    }

    async fn settle(&self) {
        let is_settled = || self.powered() == *self.running.borrow();
        while !is_settled() {
            tokio::time::sleep(self.site.tick).await;
        }
    }
}
