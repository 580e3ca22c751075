//! The placement planner: a pure function from the cluster map and the nodes' liveness to commands. The system group's
//! leader runs it several times a second and proposes the result, which is empty in a steady state.
//!
//! Invariants: a placement group keeps at least one serving member. If all serving members are unresponsive, none is
//! marked down: their copies remain authoritative, since no write can have been acknowledged without them. A serving
//! member is marked as leaving only once the other serving members provide the full replication factor. The exception
//! is a member whose disk accepts no chunks, which is marked as soon as the rest can acknowledge writes without it.
//!
//! `groups` adds metadata groups and places their replicas, and `leaders` chooses their leaders. For chunks, `members`
//! advances the states of existing members, `repair` adds missing ones, `rebalance` and `utilisation` even out load, and
//! `growth` adds groups. `choice` has their selection rules, and `sizes` and `loads` their measures. `weights` steers
//! writers, and `drain` reports the progress of a node's drain.

mod choice;
pub mod drain;
mod groups;
mod growth;
mod leaders;
mod loads;
mod members;
mod rebalance;
mod repair;
mod sizes;
mod utilisation;
mod weights;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use self::loads::Loads;
pub(super) use self::members::is_complete;
use self::sizes::Measure;
pub use self::sizes::{PgSize, PgSizes};
pub use self::weights::WriteWeights;
use super::{ClusterMap, MemberState, Node, NodeStatus, Pg, PgMember, SiteCommand, min_write_copies};
pub use crate::deprecated::site_plan::*;
use crate::ids::{GroupId, NodeId, PgEpoch, PgId, ReplicaId};
use crate::level::FeatureLevel;
use crate::limits::MAX_REPLICATION;

/// The maximum number of placement groups in one command, well below the record limit of an entry.
const MAX_PGS_PER_COMMAND: usize = 256;
/// A server has space for more placement groups while at least `1 / MIN_FREE_DIVISOR` of its disk is free.
const MIN_FREE_DIVISOR: u64 = 8;

/// The nodes' liveness as the system group's leader observes it. It comes from heartbeats and is never stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Liveness {
    /// The liveness of each node. A missing node counts as [`Presence::Unsure`].
    pub nodes: BTreeMap<NodeId, Presence>,
    /// The milliseconds without a heartbeat after which a node's replicas are replaced.
    pub repair_after_ms: u64,
}

/// The liveness of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The node sent a heartbeat within its lease term.
    Alive(Report),
    /// Its lease has expired.
    Silent {
        /// The milliseconds since its last heartbeat, as far as this leader knows.
        for_ms: u64,
    },
    /// Unknown: it may still hold a lease from an earlier leader.
    Unsure,
}

/// The status that a live node reports in its heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Whether it accepts no new chunks, because its disk is full or has failed.
    pub full: bool,
    /// Whether the cause is a disk failure.
    pub failed: bool,
    /// Whether its disk is critically full, so that even metadata may not grow.
    pub packed: bool,
    /// The milliseconds for which it has been rejecting chunks or, after that, low on space; 0 if it has space.
    pub cramped_ms: u64,
    /// The milliseconds for which its Raft log has been unwritable after a disk failure; 0 if it is writable.
    pub log_failed_ms: u64,
    /// The placement groups, with their epochs, for which it has finished backfilling or, if leaving, has adopted the
    /// epoch.
    pub complete: Vec<(PgId, PgEpoch)>,
    /// The size in bytes of the disk that stores its chunks; 0 if not reported.
    pub total_bytes: u64,
    /// The free bytes on that disk.
    pub free_bytes: u64,
}

/// What the leader knows beside the map and the nodes' liveness.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Observed {
    /// The requests per second of the metadata groups.
    pub loads: BTreeMap<GroupId, u64>,
    /// The sizes of the placement groups. With `None`, all count as empty.
    pub sizes: Option<PgSizes>,
    /// Whether this round leaves out the search for moves that even out bytes, which is not urgent.
    pub skips_byte_search: bool,
    /// The number of metadata groups that a volume [has to itself](super::own_groups()).
    pub own_groups: usize,
}

/// The commands to propose, in order.
pub fn plan(map: &ClusterMap, liveness: &Liveness) -> Vec<SiteCommand> {
    plan_at(FeatureLevel::BASE, map, liveness)
}

/// [`plan`] for a cluster at a feature level. From [`FeatureLevel::SCALE`] on it adds groups and spreads their leaders.
pub fn plan_at(level: FeatureLevel, map: &ClusterMap, liveness: &Liveness) -> Vec<SiteCommand> {
    plan_with_loads(level, map, liveness, &BTreeMap::new())
}

/// [`plan_at`], which spreads the leaders by the groups' `loads`, in requests per second.
pub fn plan_with_loads(
    level: FeatureLevel,
    map: &ClusterMap,
    liveness: &Liveness,
    loads: &BTreeMap<GroupId, u64>,
) -> Vec<SiteCommand> {
    plan_observed(level, map, liveness, &Observed { loads: loads.clone(), ..Observed::default() })
}

/// The command that adds one metadata group, if enough nodes can host it.
pub fn add_group(map: &ClusterMap, liveness: &Liveness) -> Option<SiteCommand> {
    groups::add(&Round { map, nodes: map.nodes.clone(), liveness }, map.groups.len()).into_iter().next()
}

/// [`plan_with_loads`], which also balances bytes and replaces the placement groups that have grown large.
pub fn plan_observed(
    level: FeatureLevel,
    map: &ClusterMap,
    liveness: &Liveness,
    observed: &Observed,
) -> Vec<SiteCommand> {
    let with_space = map.nodes.iter().filter(|node| node.chunk && !node.draining && has_space(node, liveness)).count();
    let spare = with_space >= min_write_copies(MAX_REPLICATION);
    let nodes = map.nodes.iter().map(|node| Node { status: status(node, liveness, spare), ..node.clone() });
    let nodes: Vec<Node> = nodes.collect();
    let changes: Vec<_> = nodes
        .iter()
        .zip(&map.nodes)
        .filter(|(now, was)| now.status != was.status)
        .map(|(now, _)| (now.id, now.status))
        .collect();
    let mut commands = Vec::new();
    if !changes.is_empty() {
        commands.push(SiteCommand::NodeStatus { changes });
    }
    let round = Round { map, nodes, liveness };
    let mut of_groups = groups::plan(&round);
    if level >= FeatureLevel::SCALE {
        if of_groups.is_empty() {
            of_groups = leaders::plan(&round, &observed.loads);
        }
        of_groups.extend(groups::add(&round, observed.own_groups));
    }
    commands.extend(of_groups);

    let changed = placement(&round, observed);
    commands.extend(changed.chunks(MAX_PGS_PER_COMMAND).map(|pgs| SiteCommand::SetPgs { pgs: pgs.to_vec() }));
    commands
}

/// The placement groups that change, each with its next epoch.
fn placement(round: &Round<'_>, observed: &Observed) -> Vec<Pg> {
    let mut pgs = round.map.pgs.clone();
    let mut loads = Loads::new(round, Measure::new(round, observed.sizes.as_ref()));
    for pg in &mut pgs {
        let kept = choice::choose(round, pg);
        members::step(round, pg, &kept);
        loads.count(round, pg, &kept);
    }

    repair::add_members(round, &mut pgs, &mut loads);
    rebalance::start_moves(round, &mut pgs, &mut loads, observed);
    let made = growth::new_pgs(round, &pgs, &mut loads);

    let changed = pgs.into_iter().zip(&round.map.pgs).filter(|(now, was)| now.members != was.members);
    changed.map(|(now, was)| Pg { epoch: PgEpoch(was.epoch.0 + 1), ..now }).chain(made).collect()
}

/// Whether a server is alive and has not been full recently.
fn has_space(node: &Node, liveness: &Liveness) -> bool {
    matches!(liveness.nodes.get(&node.id), Some(Presence::Alive(report)) if !report.full && report.cramped_ms == 0)
}

/// A node's new status, with hysteresis: a full node stays full while it is low on space, because backfilling would
/// fill it again. That applies only while enough other nodes have space (`spare`).
fn status(node: &Node, liveness: &Liveness, spare: bool) -> NodeStatus {
    let was_full = matches!(node.status, NodeStatus::Full | NodeStatus::Packed);
    match liveness.nodes.get(&node.id) {
        Some(Presence::Alive(report)) if report.failed && node.chunk => NodeStatus::Failed,
        Some(Presence::Alive(report)) if report.packed => NodeStatus::Packed,
        Some(Presence::Alive(report)) if report.full && node.chunk => NodeStatus::Full,
        Some(Presence::Alive(report)) if report.cramped_ms > 0 && was_full && spare => NodeStatus::Full,
        Some(Presence::Alive(_)) => NodeStatus::Up,
        Some(Presence::Silent { .. }) => NodeStatus::Away,
        Some(Presence::Unsure) | None => node.status,
    }
}

/// The input of one planning round, with each node's status already updated.
struct Round<'a> {
    map: &'a ClusterMap,
    nodes: Vec<Node>,
    liveness: &'a Liveness,
}

impl Round<'_> {
    fn node(&self, id: NodeId) -> Option<&Node> {
        super::index::by_id(&self.nodes, id, |node| node.id)
    }

    fn report(&self, id: NodeId) -> Option<&Report> {
        match self.liveness.nodes.get(&id) {
            Some(Presence::Alive(report)) => Some(report),
            _ => None,
        }
    }

    /// Only nodes that have sent a heartbeat get new replicas: a node that has joined may not be running yet.
    fn is_alive(&self, id: NodeId) -> bool {
        self.report(id).is_some()
    }

    /// Whether a replica's data is gone, because its node has a new incarnation or was removed.
    fn is_lost(&self, replica: ReplicaId) -> bool {
        self.node(replica.node).is_none_or(|node| node.replica() != replica)
    }

    /// [`Round::is_lost`] for a metadata replica, which is also lost if its node discarded its Raft log.
    fn is_lost_meta(&self, replica: ReplicaId) -> bool {
        self.node(replica.node).is_none_or(|node| node.meta_replica() != replica)
    }

    fn is_silent(&self, replica: ReplicaId) -> bool {
        self.is_lost(replica) || matches!(self.liveness.nodes.get(&replica.node), Some(Presence::Silent { .. }))
    }

    /// Whether a chunk replica is due for replacement: it is lost, or its node is draining or has been down, failed or
    /// full for too long.
    fn needs_replacement(&self, replica: ReplicaId) -> bool {
        self.is_lost(replica) || self.needs_replacement_meta(replica) || self.is_full_for_long(replica.node)
    }

    /// [`Round::needs_replacement`] for a metadata replica that is not lost.
    fn needs_replacement_meta(&self, replica: ReplicaId) -> bool {
        let is_overdue = match self.liveness.nodes.get(&replica.node) {
            Some(Presence::Silent { for_ms }) => *for_ms >= self.liveness.repair_after_ms,
            Some(Presence::Alive(report)) => report.failed && report.cramped_ms >= self.liveness.repair_after_ms,
            _ => false,
        };
        is_overdue || self.node(replica.node).is_some_and(|node| node.draining)
    }

    /// Whether a live node's Raft log is unwritable, so that it cannot host metadata now.
    fn is_log_failed(&self, id: NodeId) -> bool {
        self.report(id).is_some_and(|report| report.log_failed_ms > 0)
    }

    /// Whether [`Round::is_log_failed`] has held long enough to replace the node's metadata replicas, regardless of its
    /// chunks.
    fn is_log_failed_for_long(&self, id: NodeId) -> bool {
        self.is_log_failed(id)
            && self.report(id).is_some_and(|report| report.log_failed_ms >= self.liveness.repair_after_ms)
    }

    /// Whether a server is alive but accepts no chunks.
    fn refuses(&self, id: NodeId) -> bool {
        self.is_alive(id) && self.node(id).is_some_and(|node| node.status.is_closed())
    }

    /// Whether a server has been full long enough to be replaced by servers that have space.
    fn is_full_for_long(&self, id: NodeId) -> bool {
        let long =
            |report: &Report| report.full && !report.failed && report.cramped_ms >= self.liveness.repair_after_ms;
        self.report(id).is_some_and(long)
    }

    /// Whether a server has only recently stopped accepting chunks, and so keeps its membership while marked as
    /// leaving.
    fn is_briefly_closed(&self, replica: ReplicaId) -> bool {
        let is_recent = |report: &Report| report.cramped_ms < self.liveness.repair_after_ms;
        !self.needs_replacement(replica)
            && self.refuses(replica.node)
            && self.report(replica.node).is_some_and(is_recent)
    }

    /// Whether a server has space for more placement groups. True unless it reports otherwise.
    fn has_ample_space(&self, id: NodeId) -> bool {
        let is_ample =
            |report: &Report| report.cramped_ms == 0 && report.free_bytes >= report.total_bytes / MIN_FREE_DIVISOR;
        self.report(id).is_none_or(is_ample)
    }

    /// Whether a node is eligible for new placement groups.
    fn is_eligible(&self, node: &Node) -> bool {
        node.chunk && node.status == NodeStatus::Up && !node.draining && self.is_alive(node.id)
    }

    fn servers(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| self.is_eligible(node))
    }

    /// The members that a backfill can copy from.
    fn sources(&self, pg: &Pg) -> impl Iterator<Item = NodeId> {
        let serving = pg.members.iter().filter(|member| member.state == MemberState::Serving);
        serving.filter(|member| !self.is_silent(member.replica)).map(|member| member.replica.node)
    }

    fn is_served(&self, pg: &Pg) -> bool {
        self.sources(pg).next().is_some()
    }

    /// Whether a member has ever served its placement group.
    fn ever_served(&self, pg: PgId, member: &PgMember) -> bool {
        self.map.past(pg).is_some_and(|past| past.served(member.replica).is_some())
    }
}
