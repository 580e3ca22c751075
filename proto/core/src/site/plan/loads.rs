//! The load of each chunk server as it will be once the moves in progress have ended, and its part in those moves.

use std::collections::BTreeMap;

use super::sizes::Measure;
use super::{MIN_FREE_DIVISOR, Round};
use crate::ids::NodeId;
use crate::limits::MOVES_PER_NODE;
use crate::site::{MemberState, Node, Pg, PgMember};

/// Disks whose sizes differ by less than one part in this many get equal numbers of groups.
const SIZE_TOLERANCE: u64 = 10;
/// No move leaves less than one part in this many of its target's disk free.
const RESERVE_DIVISOR: u64 = 16;
/// The most backfills that may read from one server. Most of them have other sources too.
const MAX_SOURCE_OF: usize = 3 * MOVES_PER_NODE;

/// A server's load, relative to the size of its disk.
pub(super) type Share = u128;

pub(super) struct Loads<'a> {
    pub(super) measure: Measure<'a>,
    /// The number of open placement groups on each server, per replication factor.
    open: BTreeMap<(u8, NodeId), u64>,
    servers: BTreeMap<NodeId, Load>,
    are_disks_alike: bool,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) disk_bytes: u64,
    pub(super) bytes: u64,
    /// The number of groups that it backfills.
    pub(super) backfills: usize,
    /// How many of those are measured in bytes and have some.
    pub(super) long_backfills: usize,
    incoming_bytes: u64,
    /// The number of backfills that may read from it.
    source_of: usize,
}

impl<'a> Loads<'a> {
    /// Loads without any group. A server that has not reported the size of its disk gets the mean.
    pub(super) fn new(round: &Round<'_>, measure: Measure<'a>) -> Loads<'a> {
        let ids = || round.nodes.iter().filter(|node| node.chunk).map(|node| node.id);
        let size = |node: NodeId| round.report(node).map(|report| report.total_bytes).filter(|bytes| *bytes > 0);

        let sizes: Vec<u64> = ids().filter_map(size).collect();
        let min = sizes.iter().min().copied().unwrap_or(0);
        let max = sizes.iter().max().copied().unwrap_or(0);
        let mean = sizes.iter().map(|bytes| bytes / sizes.len() as u64).sum::<u64>().max(1);

        let servers = ids().map(|id| (id, Load { disk_bytes: size(id).unwrap_or(mean), ..Load::default() })).collect();
        Loads { measure, open: BTreeMap::new(), servers, are_disks_alike: max - min <= min / SIZE_TOLERANCE }
    }

    pub(super) fn of(&self, node: NodeId) -> Load {
        self.servers.get(&node).copied().unwrap_or_default()
    }

    /// Counts a group for the members that it keeps, and its backfills that can make progress.
    pub(super) fn count(&mut self, round: &Round<'_>, pg: &Pg, kept: &[NodeId]) {
        if !round.is_served(pg) {
            return kept.iter().for_each(|node| self.add_empty(pg.factor, *node));
        }

        kept.iter().for_each(|node| self.add(pg, *node));
        for member in &pg.members {
            if member.state == MemberState::Behind && !round.refuses(member.replica.node) {
                self.add_backfill(round, pg, member.replica.node);
            }
        }
    }

    pub(super) fn add_empty(&mut self, factor: u8, node: NodeId) {
        *self.open.entry((factor, node)).or_default() += 1;
    }

    fn add(&mut self, pg: &Pg, node: NodeId) {
        self.servers.entry(node).or_default().bytes += self.measure.bytes(pg);
        if !self.measure.is_closed(pg) {
            self.add_empty(pg.factor, node);
        }
    }

    fn add_backfill(&mut self, round: &Round<'_>, pg: &Pg, to: NodeId) {
        let bytes = self.measure.bytes(pg);
        let load = self.servers.entry(to).or_default();
        load.backfills += 1;
        load.long_backfills += usize::from(bytes > 0);
        load.incoming_bytes += bytes;

        // A server that has returned is behind in all its groups, but reads no faster for that.
        if load.backfills <= MOVES_PER_NODE {
            round.sources(pg).for_each(|source| self.servers.entry(source).or_default().source_of += 1);
        }
    }

    /// Adds a backfilling member to a group.
    pub(super) fn start_backfill(&mut self, round: &Round<'_>, pg: &mut Pg, to: &Node) {
        pg.members.push(PgMember { replica: to.replica(), state: MemberState::Behind });
        self.add(pg, to.id);
        self.add_backfill(round, pg, to.id);
    }

    /// Adds a member in the position of `from`, which becomes the last, and so the one that
    /// [`choose`](super::choice::choose) drops.
    pub(super) fn start_move(&mut self, round: &Round<'_>, pg: &mut Pg, from: NodeId, to: &Node) {
        let Some(at) = pg.members.iter().position(|member| member.replica.node == from) else { return };
        let last = pg.members.len();
        self.start_backfill(round, pg, to);
        pg.members.swap(at, last);

        let load = self.servers.entry(from).or_default();
        load.bytes = load.bytes.saturating_sub(self.measure.bytes(pg));
        if !self.measure.is_closed(pg) {
            self.open.entry((pg.factor, from)).and_modify(|open| *open = open.saturating_sub(1));
        }
    }

    /// Whether some serving member can be the source of another backfill.
    pub(super) fn has_source(&self, round: &Round<'_>, pg: &Pg) -> bool {
        round.sources(pg).any(|source| self.of(source).source_of < MAX_SOURCE_OF)
    }

    /// A number of groups, relative to a server's disk.
    pub(super) fn weigh(&self, node: NodeId, groups: u64) -> Share {
        relative(groups, if self.are_disks_alike { 1 } else { self.of(node).disk_bytes })
    }

    /// A server's share of the open groups, if it had `more` of them.
    pub(super) fn share(&self, factor: u8, node: NodeId, more: u64) -> Share {
        self.weigh(node, self.open.get(&(factor, node)).copied().unwrap_or_default() + more)
    }

    /// A server's load with this group added, by the group's measure.
    pub(super) fn share_with(&self, pg: &Pg, node: NodeId) -> Share {
        match self.measure.bytes(pg) {
            0 => self.share(pg.factor, node, 1),
            bytes => relative(self.of(node).bytes + bytes, self.of(node).disk_bytes),
        }
    }

    /// The bytes that a server can take beside its backfills, with one part in `divisor` of its disk left free.
    fn room_bytes(&self, round: &Round<'_>, node: NodeId, divisor: u64) -> u64 {
        let Some(report) = round.report(node).filter(|report| report.total_bytes > 0) else { return u64::MAX };
        report.free_bytes.saturating_sub(report.total_bytes / divisor).saturating_sub(self.of(node).incoming_bytes)
    }

    /// Whether a group can be copied to a server without filling it.
    pub(super) fn fits(&self, round: &Round<'_>, pg: &Pg, node: NodeId) -> bool {
        self.measure.bytes(pg) <= self.room_bytes(round, node, RESERVE_DIVISOR)
    }

    /// Whether a server still has ample space with this group added.
    pub(super) fn has_room(&self, round: &Round<'_>, pg: &Pg, node: NodeId) -> bool {
        round.has_ample_space(node) && self.measure.bytes(pg) <= self.room_bytes(round, node, MIN_FREE_DIVISOR)
    }

    /// The most bytes that may move between two servers; `None` if not even an empty group may. Only a nearly full
    /// server gives to one that is or would be nearly full.
    pub(super) fn movable_bytes(&self, round: &Round<'_>, from: NodeId, to: NodeId) -> Option<u64> {
        if !round.has_ample_space(from) {
            return Some(self.room_bytes(round, to, RESERVE_DIVISOR));
        }
        round.has_ample_space(to).then(|| self.room_bytes(round, to, MIN_FREE_DIVISOR))
    }
}

fn relative(amount: u64, disk_bytes: u64) -> Share {
    (Share::from(amount) << 64) / Share::from(disk_bytes.max(1))
}
