//! Destructive faults: wiped data directories, long or permanent node loss, and bit flips. Each can destroy a copy of
//! any data on a node, so it is injected only while the cluster is fully replicated. That health check is here too.

use std::path::Path;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use turmoil::Sim;
use weft_core::ids::GroupId;
use weft_core::site::{ClusterMap, MemberState, NodeStatus};

use super::{Kind, Nemesis, is_at};
use crate::operator::Removal;
use crate::site::{FIRST, Site, host};
use crate::state::NodeState;

/// The chunk directory on a node's disk.
const CHUNKS: &str = "chunks";
/// The Raft log directory.
const LOG: &str = "raft";
/// Time after which all records that a log held when it was corrupted are marked durable.
const MARKED_DURABLE_AFTER: Duration = Duration::from_millis(300);

/// A node with flipped bits in its chunks, and the progress of their repair.
#[derive(Clone, Copy, Debug)]
pub(super) struct CorruptNode {
    node: usize,
    /// Set at the first check after the last flip.
    goal: Option<RepairGoal>,
}

/// A node with flipped bits in its Raft log.
#[derive(Clone, Copy, Debug)]
pub(super) struct CorruptLog {
    pub(super) node: usize,
    /// When it crashes.
    pub(super) crash: Duration,
    pub(super) crashed: bool,
}

/// Scrub and comparison counts that the node must reach without a restart.
#[derive(Clone, Copy, Debug)]
struct RepairGoal {
    /// Chunks scrubbed as of the last check.
    seen: u64,
    reread: u64,
    compared: u64,
}

/// The destructive kinds among `kinds`.
pub(super) fn destructive(kinds: &[Kind]) -> Vec<Kind> {
    let destructive = |kind: &&Kind| {
        matches!(kind, Kind::CorruptChunk | Kind::CorruptLog | Kind::Wipe | Kind::Die | Kind::Remove | Kind::Revert)
    };
    kinds.iter().filter(destructive).copied().collect()
}

/// Picks a destructive fault to inject first. Few clusters can spare a node, so those that can usually get a removal.
pub(super) fn opening(rng: &mut SmallRng, kinds: &[Kind], site: &Site) -> Option<Kind> {
    let mut destructive = destructive(kinds);
    match site.nodes() > FIRST && destructive.contains(&Kind::Remove) {
        true if rng.random_bool(0.6) => return Some(Kind::Remove),
        true => {}
        false => destructive.retain(|kind| *kind != Kind::Remove),
    }
    (!destructive.is_empty()).then(|| destructive[rng.random_range(0..destructive.len())])
}

impl Nemesis {
    /// Injects a destructive fault. Each one checks its own preconditions.
    pub(super) fn inject_destructive(&mut self, sim: &mut Sim<'_>, now: Duration, kind: Kind, node: usize) {
        match kind {
            Kind::CorruptChunk => self.flip_bit(node),
            Kind::CorruptLog => self.corrupt_raft_log(now, node),
            Kind::Wipe => self.wipe(sim, now, node),
            Kind::Die => self.die(sim, node),
            Kind::Remove => self.remove(sim, node),
            Kind::Revert => self.copy_node(sim, now, node),
            _ => {}
        }
    }

    /// Whether any one node can be lost: all data is fully replicated, and no node is about to leave.
    pub(super) fn can_spare_a_node(&mut self) -> bool {
        let all_well = self
            .node_faults
            .iter()
            .all(|node_faults| node_faults.down.is_none() && node_faults.suspended.is_none() && !node_faults.tainted);
        if !all_well || self.leaving.is_some() || self.cut_off || self.late.is_some() || !self.log_is_recovered() {
            return false;
        }
        let why = self.why_degraded();
        if let Some(why) = &why {
            tracing::debug!(why, "nemesis: no node can be spared now");
        }
        why.is_none()
    }

    /// Erases a node's data directory.
    fn wipe(&mut self, sim: &mut Sim<'_>, now: Duration, node: usize) {
        if !self.can_spare_a_node() || !self.is_healed() {
            return;
        }
        let map = self.map();
        let Some(known) = map.nodes.iter().find(|known| is_at(known, node)) else { return };
        self.wiped = Some((node, known.incarnation));
        let back = now + self.lasts(20, 5000);
        tracing::info!(node, ?back, "nemesis: wipe a data directory");
        self.faults.wipes += 1;
        sim.crash(host(node));
        self.nodes[node].wipe();
        self.node_faults[node].down = Some(back);
    }

    /// Removes a node permanently if enough others remain to hold its data, either crashing it or draining it first.
    /// The operator retries until the removal succeeds; if the faults end first, the node comes back.
    fn remove(&mut self, sim: &mut Sim<'_>, node: usize) {
        let spared = !self.site.is_chunk(node) || self.chunk_servers() > usize::from(self.site.replication);
        if node < FIRST || !spared || !self.can_spare_a_node() || !self.is_healed() {
            return;
        }
        let map = self.map();
        let Some(known) = map.nodes.iter().find(|known| is_at(known, node)) else { return };
        if map.nodes.iter().any(|other| other.draining && other.id != known.id) {
            return;
        }
        let dead = self.rng.random_bool(0.6);
        tracing::info!(node, dead, "nemesis: remove a node");
        if dead {
            self.crash_now(sim, node);
            self.node_faults[node].down = Some(self.until);
        }
        self.leaving = Some(node);
        self.operator.remove(Removal { node: known.id, dead, done: false });
    }

    fn chunk_servers(&self) -> usize {
        (0..self.nodes.len()).filter(|node| self.site.is_chunk(*node) && !self.node_faults[*node].removed).count()
    }

    /// Keeps a node down for so long that it must be replaced. Only while the cluster is fully replicated.
    fn die(&mut self, sim: &mut Sim<'_>, node: usize) {
        if !self.can_spare_a_node() {
            return;
        }
        tracing::info!(node, "nemesis: node down until the end");
        self.faults.deaths += 1;
        self.crash_now(sim, node);
        self.node_faults[node].down = Some(self.until);
    }

    /// Flips a bit on the node that already has corruption, or on `node` once that is repaired and the cluster is
    /// healthy.
    fn flip_bit(&mut self, node: usize) {
        self.is_healed();
        let node = match self.corrupt {
            Some(corrupt) => corrupt.node,
            None if !self.site.is_chunk(node) || self.leaving.is_some() || self.why_degraded().is_some() => return,
            None => node,
        };
        if self.node_faults[node].down.is_none() && self.nodes[node].disk.flip_bit(Path::new(CHUNKS)) {
            tracing::info!(node, "nemesis: corrupt a chunk");
            self.corrupt = Some(CorruptNode { node, goal: None });
        }
    }

    /// Flips bits in a node's Raft log, and crashes the node once the affected records are marked durable. On restart
    /// it must detect the loss. One node at a time, and only while all groups have all their members.
    fn corrupt_raft_log(&mut self, now: Duration, node: usize) {
        let node_faults = self.node_faults[node];
        let well = node_faults.down.is_none()
            && node_faults.suspended.is_none()
            && node_faults.disk.is_none()
            && !node_faults.tainted;
        if !well
            || node_faults.again.is_some()
            || self.late.is_some()
            || !self.log_is_recovered()
            || self.why_degraded().is_some()
        {
            return;
        }
        let flips = self.rng.random_range(1..8);
        let flipped = (0..flips).filter(|_| self.nodes[node].disk.flip_bit(Path::new(LOG))).count();
        if flipped == 0 {
            return;
        }
        let crash = now + MARKED_DURABLE_AFTER + Duration::from_millis(self.rng.random_range(0..3000));
        tracing::info!(node, flipped, ?crash, "nemesis: corrupt a Raft log");
        self.faults.rotten_logs += 1;
        self.corrupt_log = Some(CorruptLog { node, crash, crashed: false });
    }

    /// Whether no node is about to discard its log, or is still rejoining after that.
    fn log_is_recovered(&mut self) -> bool {
        let Some(corrupt) = self.corrupt_log else { return true };
        let up = corrupt.crashed
            && self.node_faults[corrupt.node].down.is_none()
            && self.node_faults[corrupt.node].again.is_none();
        if up && self.why_degraded().is_none() {
            self.corrupt_log = None;
        }
        self.corrupt_log.is_none()
    }

    /// Whether all flipped bits must have been repaired: since the last flip, and without a restart, the node has
    /// scrubbed everything and compared itself with its peers more than once.
    pub(super) fn is_healed(&mut self) -> bool {
        let Some(corrupt) = &mut self.corrupt else { return true };
        let Some(server) = self.nodes[corrupt.node].chunks() else {
            corrupt.goal = None;
            return false;
        };
        let health = server.health();
        let goal = match corrupt.goal {
            // Lower counts mean that the node has restarted.
            Some(goal) if health.reread >= goal.seen => goal,
            _ => RepairGoal {
                seen: health.reread,
                reread: health.reread + 2 * server.store().facts().chunks + 1,
                compared: health.compared + 3,
            },
        };
        corrupt.goal = Some(RepairGoal { seen: health.reread, ..goal });
        let healed = health.reread >= goal.reread && health.compared >= goal.compared && health.waiting == 0;
        if healed {
            self.corrupt = None;
        }
        healed
    }

    /// The newest cluster map on any node.
    pub(super) fn map(&self) -> ClusterMap {
        self.nodes.iter().map(NodeState::map).max_by_key(|map| map.version).unwrap_or_default()
    }

    /// Why a data directory must not be lost now; `None` if all data is fully replicated.
    fn why_degraded(&self) -> Option<String> {
        if self.revert.is_some() {
            return Some("a node is reverted, or is about to be".into());
        }
        let map = self.map();
        if let Some((node, incarnation)) = self.wiped
            && map.nodes.iter().any(|known| is_at(known, node) && known.incarnation == incarnation)
        {
            return Some(format!("node {node} has not rejoined since its wipe"));
        }
        if map.nodes.len() != self.node_faults.iter().filter(|node_faults| !node_faults.removed).count() {
            return Some(format!("{} nodes have joined", map.nodes.len()));
        }
        if let Some(node) = map.nodes.iter().find(|node| node.status != NodeStatus::Up) {
            return Some(format!("node {} is {:?}", node.id, node.status));
        }
        let here = |replica| map.nodes.iter().any(|node| node.replica() == replica);
        for pg in &map.pgs {
            let bad = pg.members.iter().find(|m| m.state != MemberState::Serving || !here(m.replica));
            if let Some(member) = bad {
                return Some(format!("placement group {}: {member:?}", pg.id));
            }
        }
        map.groups.iter().find_map(|group| self.why_group_is_degraded(&map, group.id))
    }

    fn why_group_is_degraded(&self, map: &ClusterMap, group: GroupId) -> Option<String> {
        let statuses: Vec<_> = self.nodes.iter().filter_map(|node| node.group(group)).collect();
        let Some(leader) = statuses.iter().filter(|status| status.leading).max_by_key(|status| status.term) else {
            return Some(format!("group {group} has no leader"));
        };
        let wanted = map.groups.iter().find(|record| record.id == group).map(|record| record.replicas.clone());
        let mut wanted = wanted.unwrap_or_default();
        wanted.sort_unstable();
        let mut voters = leader.voters.clone();
        let learners = &leader.learners;
        voters.sort_unstable();
        if wanted.len() < FIRST || voters != wanted || !learners.is_empty() || leader.changing {
            let changing = if leader.changing { "membership changing" } else { "settled" };
            return Some(format!(
                "group {group} should have {wanted:?}, has {voters:?}, {changing}, learners {learners:?}"
            ));
        }
        let there = statuses.iter().filter(|status| status.applied >= leader.committed && !status.rebuilding).count();
        (there < wanted.len()).then(|| format!("group {group}: {there} replicas have all entries"))
    }
}
