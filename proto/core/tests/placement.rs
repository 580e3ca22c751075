//! Property test of self-healing placement. In random clusters, nodes join, fail, return, lose their data directories,
//! fill up, are drained and change racks while chunks are written. The planner's commands are applied by the real state
//! machine.
//!
//! After every round, each serving member has all acknowledged chunks, and the planner has removed no copy that is
//! needed. Finally the plan must converge: no full disk blocks a placement group that can do without it, and all groups
//! are fully replicated, spread across failure domains and balanced, as far as the nodes allow.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use weft_core::entry::{Command, Entry};
use weft_core::ids::{GroupId, Incarnation, NodeId, PgId, ReplicaId, SiteId};
use weft_core::limits::MAX_REPLICATION;
use weft_core::machine;
use weft_core::site::plan::{Liveness, Presence, Report, plan};
use weft_core::site::{
    self, ClusterMap, Labels, MemberState, Node, NodeJoin, Pg, PgMember, SiteCommand, min_write_copies,
};
use weft_core::time::Timestamp;

const REPAIR_AFTER_MS: u64 = 1000;
/// The number of planner rounds within which every plan must converge.
const MAX_ROUNDS: usize = 600;

#[derive(Clone, Debug)]
enum Event {
    Join,
    /// A node goes down. The flag says whether for long enough to be replaced.
    Die(usize, bool),
    Return(usize),
    /// A down node loses its data directory and rejoins as a new incarnation.
    Wipe(usize),
    Drain(usize, bool),
    Move(usize, u8),
    /// A disk changes state.
    Fill(usize, Disk),
    /// A new leader is elected, and has received no heartbeats yet.
    Elect,
    Plan(u8),
}

/// The disk state that a server reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disk {
    Enough,
    /// It was full and is still low on space.
    Little,
    Full,
    Failed,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        2 => Just(Event::Join),
        3 => (0..9usize, any::<bool>()).prop_map(|(node, long)| Event::Die(node, long)),
        2 => (0..9usize).prop_map(Event::Return),
        1 => (0..9usize).prop_map(Event::Wipe),
        2 => (0..9usize, any::<bool>()).prop_map(|(node, on)| Event::Drain(node, on)),
        1 => (0..9usize, 0..4u8).prop_map(|(node, rack)| Event::Move(node, rack)),
        3 => (0..9usize, disk()).prop_map(|(node, disk)| Event::Fill(node, disk)),
        1 => Just(Event::Elect),
        6 => (1..12u8).prop_map(Event::Plan),
    ]
}

fn disk() -> impl Strategy<Value = Disk> {
    prop_oneof![Just(Disk::Enough), Just(Disk::Little), Just(Disk::Full), Just(Disk::Failed)]
}

/// The true state of a node, which may differ from the cluster map.
#[derive(Clone, Debug)]
struct Server {
    replica: ReplicaId,
    silent_ms: Option<u64>,
    disk: Disk,
    /// How long it has been low on space.
    cramped_ms: u64,
    held: BTreeMap<PgId, BTreeSet<u64>>,
}

impl Server {
    fn new(replica: ReplicaId) -> Server {
        Server { replica, silent_ms: None, disk: Disk::Enough, cramped_ms: 0, held: BTreeMap::new() }
    }

    fn fill(&mut self, disk: Disk, cramped_ms: u64) {
        self.disk = disk;
        self.cramped_ms = if disk == Disk::Enough { 0 } else { cramped_ms };
    }

    fn takes(&self) -> bool {
        matches!(self.disk, Disk::Enough | Disk::Little)
    }
}

struct World {
    records: BTreeMap<Bytes, Bytes>,
    servers: Vec<Server>,
    acked: BTreeMap<PgId, BTreeSet<u64>>,
    unsure: bool,
    racks: u8,
    next: u64,
}

impl World {
    fn new(nodes: usize, racks: u8) -> World {
        let mut world = World {
            records: BTreeMap::new(),
            servers: Vec::new(),
            acked: BTreeMap::new(),
            unsure: false,
            racks,
            next: 0,
        };
        for _ in 0..nodes {
            world.join();
        }
        world
    }

    fn ask(&mut self, command: SiteCommand) {
        let entry = Entry { time: Timestamp::from_nanos(5), caller: None, command: Command::Site(command.clone()) };
        let applied = machine::apply(&self.records, GroupId::SYSTEM, &entry).expect("in-memory store");
        assert!(applied.reply.is_ok(), "{command:?}: {:?}", applied.reply);
        for (key, change) in applied.changes {
            match change {
                Some(value) => drop(self.records.insert(key, value)),
                None => drop(self.records.remove(&key)),
            }
        }
    }

    fn map(&self) -> ClusterMap {
        site::map(&self.records).expect("in-memory store")
    }

    fn join(&mut self) {
        let number = self.servers.len() as u32 + 1;
        self.next += 1;
        let replica = ReplicaId { node: NodeId(number), incarnation: Incarnation(1000 + self.next) };
        let addr = format!("n{number}:7400");
        let first = NodeJoin { incarnation: replica.incarnation, addr, meta: true, chunk: true };
        self.ask(match number {
            1 => SiteCommand::Init { site: SiteId(7), name: "here".into(), groups: 2, replication: 3, first },
            _ => SiteCommand::Join(first),
        });
        self.servers.push(Server::new(replica));
        let rack = number as u8 % self.racks.max(1);
        self.rack(number as usize - 1, rack);
    }

    fn rack(&mut self, at: usize, rack: u8) {
        if self.racks == 0 {
            return;
        }
        let replica = self.servers[at].replica;
        let labels = Labels { host: format!("h{at}"), rack: format!("r{rack}"), zone: format!("z{}", rack / 2) };
        self.ask(SiteCommand::UpdateNode { replica, addr: format!("n{}:7400", at + 1), labels, lost_logs: 0 });
    }

    fn apply_event(&mut self, event: &Event) {
        let at = |node: &usize| node % self.servers.len();
        match event {
            Event::Join if self.servers.len() < 9 => self.join(),
            Event::Join => {}
            Event::Die(node, long) => {
                let at = at(node);
                self.servers[at].silent_ms = Some(if *long { REPAIR_AFTER_MS } else { 1 });
            }
            Event::Return(node) => {
                let at = at(node);
                self.servers[at].silent_ms = None;
            }
            Event::Wipe(node) => {
                let at = at(node);
                // In a degraded group this may destroy the last copy, which is not the planner's fault.
                if self.servers[at].silent_ms.is_some() {
                    self.next += 1;
                    let incarnation = Incarnation(1000 + self.next);
                    let addr = format!("n{}:7400", at + 1);
                    self.ask(SiteCommand::Join(NodeJoin { incarnation, addr, meta: true, chunk: true }));
                    let replica = ReplicaId { incarnation, ..self.servers[at].replica };
                    self.servers[at] = Server::new(replica);
                }
            }
            Event::Drain(node, on) => {
                let node = self.servers[at(node)].replica.node;
                self.ask(SiteCommand::DrainNode { node, on: *on });
            }
            Event::Move(node, rack) => self.rack(at(node), *rack),
            Event::Fill(node, disk) => {
                let at = at(node);
                self.servers[at].fill(*disk, 1);
            }
            Event::Elect => self.unsure = true,
            Event::Plan(times) => {
                for _ in 0..*times {
                    self.write();
                    self.copy();
                    self.plan_round();
                }
            }
        }
    }

    fn server(&mut self, replica: ReplicaId) -> Option<&mut Server> {
        self.servers.iter_mut().find(|server| server.replica == replica && server.silent_ms.is_none())
    }

    /// Writes a chunk to every writable placement group.
    fn write(&mut self) {
        for pg in self.map().pgs {
            let live: Vec<ReplicaId> =
                pg.members.iter().filter(|member| member.state.is_live()).map(|member| member.replica).collect();
            let mut takes = |replica: &ReplicaId| self.server(*replica).is_some_and(|server| server.takes());
            if live.len() >= min_write_copies(pg.factor) && live.iter().all(&mut takes) {
                self.next += 1;
                let chunk = self.next;
                for replica in live {
                    if let Some(server) = self.server(replica) {
                        server.held.entry(pg.id).or_default().insert(chunk);
                    }
                }
                self.acked.entry(pg.id).or_default().insert(chunk);
            }
        }
    }

    /// Backfills every member that is behind, if a serving member is up.
    fn copy(&mut self) {
        for pg in self.map().pgs {
            let serving = pg.members.iter().filter(|member| member.state == MemberState::Serving);
            let source = serving.map(|member| member.replica).find(|replica| self.server(*replica).is_some());
            let Some(source) = source else { continue };
            let all = self.server(source).and_then(|server| server.held.get(&pg.id).cloned()).unwrap_or_default();
            for member in pg.members.iter().filter(|member| member.state == MemberState::Behind) {
                if let Some(server) = self.server(member.replica).filter(|server| server.takes()) {
                    server.held.entry(pg.id).or_default().extend(&all);
                }
            }
        }
    }

    fn seen(&mut self) -> Liveness {
        let map = self.map();
        let unsure = std::mem::take(&mut self.unsure);
        let presence = |server: &Server| match server.silent_ms {
            _ if unsure => Presence::Unsure,
            Some(for_ms) => Presence::Silent { for_ms },
            None => {
                let served = |pg: &&Pg| {
                    let there = |member: &PgMember| {
                        let source = self.servers.iter().find(|server| server.replica == member.replica);
                        source.is_some_and(|source| source.silent_ms.is_none())
                    };
                    let mut state = pg.members.iter().filter(|member| member.replica == server.replica);
                    state.any(|member| member.state == MemberState::Leaving)
                        || (server.takes() && pg.members.iter().any(|m| m.state == MemberState::Serving && there(m)))
                };
                let complete = map.pgs.iter().filter(served).map(|pg| (pg.id, pg.epoch)).collect();
                let full = !server.takes();
                let failed = server.disk == Disk::Failed;
                Presence::Alive(Report { complete, full, failed, cramped_ms: server.cramped_ms, ..Report::default() })
            }
        };
        let nodes = self.servers.iter().map(|server| (server.replica.node, presence(server))).collect();
        Liveness { nodes, repair_after_ms: REPAIR_AFTER_MS }
    }

    /// Runs one planner round. Returns whether it issued any commands.
    fn plan_round(&mut self) -> bool {
        let before = self.map();
        let seen = self.seen();
        let commands = plan(&before, &seen);
        let idle = commands.is_empty();
        for command in commands {
            self.ask(command);
        }
        let map = self.map();
        for pg in &map.pgs {
            self.assert_serving_complete(pg);
            let Some(was) = before.pgs.iter().find(|was| was.id == pg.id) else { continue };
            // Nodes that are full now count on neither side of the comparison.
            let open = |servers: Vec<&Server>| -> Vec<ReplicaId> {
                let closed = |id| map.nodes.iter().any(|node| node.id == id && node.status.is_closed());
                servers.iter().map(|server| server.replica).filter(|replica| !closed(replica.node)).collect()
            };
            let was_serving = open(self.serving(was));
            let serving = open(self.serving(pg));
            assert!(
                serving.len() >= was_serving.len().min(usize::from(pg.factor)),
                "only {} of {} members still serve: {was:?} became {pg:?}",
                serving.len(),
                was_serving.len()
            );
        }
        !idle
    }

    fn serving(&self, pg: &Pg) -> Vec<&Server> {
        let serving = pg.members.iter().filter(|member| member.state == MemberState::Serving);
        let server = |member: &PgMember| {
            self.servers.iter().find(|server| server.replica == member.replica && server.silent_ms.is_none())
        };
        serving.filter_map(server).collect()
    }

    /// Asserts that every serving member has all acknowledged chunks.
    fn assert_serving_complete(&self, pg: &Pg) {
        let Some(acked) = self.acked.get(&pg.id) else { return };
        for member in pg.members.iter().filter(|member| member.state == MemberState::Serving) {
            let Some(server) = self.servers.iter().find(|server| server.replica == member.replica) else { continue };
            let held = server.held.get(&pg.id);
            let lacks = acked.iter().find(|chunk| !held.is_some_and(|held| held.contains(chunk)));
            assert_eq!(lacks, None, "{} serves {pg:?} but lacks an acknowledged chunk", member.replica);
        }
    }

    /// Asserts the final state, after the plan has converged.
    fn assert_converged(&self) {
        let map = self.map();
        let there = |node: &Node| {
            let server = self.servers.iter().find(|server| server.replica == node.replica());
            server.is_some_and(|server| server.silent_ms.is_none() && server.takes()) && !node.draining
        };
        let able: Vec<&Node> = map.nodes.iter().filter(|node| there(node)).collect();
        let mut held: BTreeMap<(u8, NodeId), usize> = BTreeMap::new();
        for pg in &map.pgs {
            pg.members.iter().for_each(|m| *held.entry((pg.factor, m.replica.node)).or_default() += 1);
            let full = |member: &&PgMember| {
                self.servers.iter().any(|server| server.replica == member.replica && !server.takes())
            };
            if self.serving(pg).iter().filter(|server| server.takes()).count() >= min_write_copies(pg.factor) {
                let stops = pg.members.iter().filter(|member| member.state.is_live()).find(full);
                assert_eq!(stops, None, "a full disk blocks writes to {pg:?}");
            }
            if self.serving(pg).is_empty() || able.len() < usize::from(pg.factor) {
                continue;
            }
            assert_eq!(pg.members.len(), usize::from(pg.factor), "{pg:?}");
            for member in &pg.members {
                assert_eq!(member.state, MemberState::Serving, "{pg:?}");
                assert!(
                    able.iter().any(|node| node.replica() == member.replica),
                    "{pg:?} is on a node that is down, full or draining"
                );
            }
            let nodes: Vec<NodeId> = pg.members.iter().map(|member| member.replica.node).collect();
            for from in &nodes {
                for to in able.iter().filter(|node| !nodes.contains(&node.id)) {
                    let swapped: Vec<NodeId> =
                        nodes.iter().copied().filter(|node| node != from).chain([to.id]).collect();
                    assert!(
                        shared_domains(&map, &swapped) >= shared_domains(&map, &nodes),
                        "node {} would be a better failure domain than {from} in {pg:?}",
                        to.id
                    );
                }
            }
        }
        // The planner does not rebalance while a group is unavailable.
        let nobodys = map.pgs.iter().any(|pg| self.serving(pg).is_empty());
        for factor in 1..=MAX_REPLICATION {
            let of = |node: &&Node| held.get(&(factor, node.id)).copied().unwrap_or(0);
            let min = able.iter().map(of).min().unwrap_or(0);
            let max = able.iter().map(of).max().unwrap_or(0);
            if self.racks == 0 && able.len() >= usize::from(MAX_REPLICATION) && !nobodys {
                assert!(max <= min + 1, "factor {factor} is unbalanced: {min} to {max} groups per node");
            }
        }
    }
}

fn shared_domains(map: &ClusterMap, nodes: &[NodeId]) -> [usize; 3] {
    let labels: Vec<&Labels> =
        map.nodes.iter().filter(|node| nodes.contains(&node.id)).map(|node| &node.labels).collect();
    let same = |label: fn(&Labels) -> &String| {
        let pairs =
            labels.iter().enumerate().flat_map(|(at, one)| labels[at + 1..].iter().map(move |other| (one, other)));
        pairs.filter(|(one, other)| !label(one).is_empty() && label(one) == label(other)).count()
    };
    [same(|labels| &labels.host), same(|labels| &labels.rack), same(|labels| &labels.zone)]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, max_shrink_iters: 200, ..ProptestConfig::default() })]

    #[test]
    fn placement_heals_and_converges(
        nodes in 3..7usize,
        racks in 0..4u8,
        events in prop::collection::vec(event(), 1..25),
    ) {
        let mut world = World::new(nodes, racks);
        for event in &events {
            world.apply_event(event);
        }
        world.unsure = false;
        // Nodes that are down now stay down.
        for server in &mut world.servers {
            server.silent_ms = server.silent_ms.map(|_| REPAIR_AFTER_MS);
            // Full disks stay full, and those that are low on space recover.
            let disk = if server.disk == Disk::Little { Disk::Enough } else { server.disk };
            server.fill(disk, REPAIR_AFTER_MS);
        }
        let mut rounds = 0;
        loop {
            world.copy();
            if !world.plan_round() {
                break;
            }
            rounds += 1;
            prop_assert!(rounds < MAX_ROUNDS, "the plan does not converge");
        }
        world.assert_converged();
    }
}
