//! The machines of a drill, which the operator switches off and on.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use rand::Rng;
use rand::rngs::SmallRng;
use turmoil::Sim;
use weft_node::env::NodeEnv;

use crate::disk::{Behaviour, SimDisk};
use crate::net::{DatagramFaults, SimDatagrams};
use crate::site::{FIRST, Site, host};
use crate::state::NodeState;
use crate::world;

pub(super) struct Machines {
    pub(super) site: Rc<Site>,
    pub(super) states: Vec<NodeState>,
    /// Another site, of one node.
    pub(super) remote: Option<Rc<Site>>,
    pub(super) datagrams: SimDatagrams,
    /// The nodes that should run, and those that do. Only the simulation's main loop can change the latter.
    wanted: RefCell<BTreeSet<usize>>,
    running: RefCell<BTreeSet<usize>>,
}

impl Machines {
    /// Adds the nodes to a simulation. Only the bootstrap nodes start.
    pub(super) fn new(sim: &mut Sim<'_>, site: Site, has_remote: bool, rng: &mut SmallRng) -> Machines {
        let site = Rc::new(site);
        let datagrams = SimDatagrams::new(rng.random(), DatagramFaults::default());
        let state = |_| NodeState::new(SimDisk::new(rng.random(), Behaviour::default()));
        let states: Vec<NodeState> = (0..site.nodes()).map(state).collect();
        for (node, state) in states.iter().cloned().enumerate() {
            let site = site.clone();
            let datagrams = datagrams.clone();
            sim.host(host(node), move || world::machine(site.clone(), node, state.clone(), datagrams.clone()));
        }

        let remote = site.others(2).pop().filter(|_| has_remote).map(Rc::new);
        if let Some(remote) = remote.clone() {
            let state = NodeState::new(SimDisk::new(rng.random(), Behaviour::default()));
            let datagrams = datagrams.clone();
            sim.host(remote.host(0), move || world::machine(remote.clone(), 0, state.clone(), datagrams.clone()));
        }

        let running = RefCell::new((0..site.nodes()).collect());
        Machines { site, states, remote, datagrams, wanted: RefCell::new((0..FIRST).collect()), running }
    }

    /// Called before each step of the simulation.
    pub(super) fn switch_power(&self, sim: &mut Sim<'_>) {
        let wanted = self.wanted.borrow();
        let mut running = self.running.borrow_mut();
        running.difference(&wanted).for_each(|node| sim.crash(host(*node)));
        wanted.difference(&running).for_each(|node| sim.bounce(host(*node)));
        running.clone_from(&wanted);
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

    async fn settle(&self) {
        let is_settled = || self.wanted == self.running;
        while !is_settled() {
            tokio::time::sleep(self.site.tick).await;
        }
    }
}
