//! The sizes of the placement groups, from heartbeats. They are never stored.
//!
//! A group has one size, whichever member it is counted for: the largest that a serving member reports. A backfill's
//! progress and the chunks that a former member has yet to delete therefore change no decision.

use std::collections::BTreeMap;

use super::Round;
use crate::ids::{PgId, ReplicaId};
use crate::limits::MAX_REPLICATION;
use crate::site::{ClusterMap, MemberState, Pg};

/// Each observation forgets one part in this many of the earlier changes.
const CHURN_DECAY: u64 = 25;
/// With fewer chunks than this on each server, the sizes of a replication factor's groups are mostly chance.
const MIN_CHUNKS_PER_SERVER: u64 = 16;
/// A group is closed to new chunks when it fills one part in this many of a disk.
const GROUPS_PER_DISK: u64 = 50;
/// No smaller group is closed.
const MIN_CLOSED_BYTES: u64 = 64 << 20;
/// Reported figures are capped, so that their sums cannot overflow.
const MAX_REPORTED: u64 = 1 << 46;

/// What a server stores of a placement group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PgSize {
    /// The bytes of its chunks.
    pub bytes: u64,
    /// The number of its chunks.
    pub chunks: u64,
}

/// The known sizes of placement groups.
#[derive(Clone, Debug, Default)]
pub struct PgSizes(BTreeMap<PgId, Known>);

#[derive(Clone, Copy, Debug, Default)]
struct Known {
    size: PgSize,
    /// A sum of the changes of its bytes, with exponential decay.
    churn_bytes: u64,
}

impl PgSizes {
    /// Replaces the sizes, once for each planning round. `reported` is `None` for a server that is down, or of an
    /// earlier release.
    pub fn observe(&mut self, map: &ClusterMap, reported: impl Fn(ReplicaId, PgId) -> Option<PgSize>) {
        let observe = |pg: &Pg| {
            let serving = pg.members.iter().filter(|member| member.state == MemberState::Serving);
            let size = serving.filter_map(|member| reported(member.replica, pg.id)).max()?;
            let size = PgSize { bytes: size.bytes.min(MAX_REPORTED), chunks: size.chunks.min(MAX_REPORTED) };

            let was = self.0.get(&pg.id).copied().unwrap_or_default();
            let churn_bytes = was.churn_bytes * (CHURN_DECAY - 1) / CHURN_DECAY + size.bytes.abs_diff(was.size.bytes);
            Some((pg.id, Known { size, churn_bytes }))
        };
        self.0 = map.pgs.iter().filter_map(observe).collect();
    }
}

/// The measure of load in one round. A replication factor that stores data is measured in bytes, and any other by its
/// number of groups. No move changes both, so the two never undo each other's moves.
pub(super) struct Measure<'a> {
    sizes: Option<&'a PgSizes>,
    factors: BTreeMap<u8, Totals>,
    servers: u64,
    closed_bytes: u64,
}

#[derive(Clone, Copy, Default)]
struct Totals {
    size: PgSize,
    known: u64,
    has_unknown: bool,
}

impl<'a> Measure<'a> {
    /// Without `sizes`, all groups count as empty.
    pub(super) fn new(round: &Round<'_>, sizes: Option<&'a PgSizes>) -> Measure<'a> {
        let mut factors: BTreeMap<u8, Totals> = BTreeMap::new();
        if let Some(sizes) = sizes {
            // An unavailable group must not stop the balancing of the others.
            for pg in round.map.pgs.iter().filter(|pg| round.is_served(pg)) {
                let totals = factors.entry(pg.factor).or_default();
                let Some(known) = sizes.0.get(&pg.id) else {
                    totals.has_unknown = true;
                    continue;
                };
                totals.size.bytes += known.size.bytes;
                totals.size.chunks += known.size.chunks;
                totals.known += 1;
            }
        }

        let servers = round.nodes.iter().filter(|node| node.chunk).count().max(1) as u64;
        Measure { sizes, factors, servers, closed_bytes: closed_bytes(round) }
    }

    fn totals(&self, factor: u8) -> Totals {
        self.factors.get(&factor).copied().unwrap_or_default()
    }

    fn known(&self, pg: &Pg) -> Option<&Known> {
        self.sizes?.0.get(&pg.id)
    }

    pub(super) fn is_in_bytes(&self, factor: u8) -> bool {
        self.totals(factor).size.chunks * u64::from(factor) >= MIN_CHUNKS_PER_SERVER * self.servers
    }

    /// Whether every available group of a factor has a known size.
    pub(super) fn is_known(&self, factor: u8) -> bool {
        !self.totals(factor).has_unknown
    }

    /// The bytes that a group counts for. Repair cannot wait for an unknown size, which is taken to be the mean.
    pub(super) fn bytes(&self, pg: &Pg) -> u64 {
        if !self.is_in_bytes(pg.factor) {
            return 0;
        }
        let totals = self.totals(pg.factor);
        self.known(pg).map_or(totals.size.bytes / totals.known, |known| known.size.bytes)
    }

    /// About the bytes by which a group has changed in the last [`CHURN_DECAY`] rounds.
    pub(super) fn churn_bytes(&self, pg: &Pg) -> u64 {
        self.known(pg).map_or(0, |known| known.churn_bytes)
    }

    pub(super) fn mean_chunk_bytes(&self) -> u64 {
        let sizes = || (1..=MAX_REPLICATION).map(|factor| self.totals(factor).size);
        sizes().map(|size| size.bytes).sum::<u64>() / sizes().map(|size| size.chunks).sum::<u64>().max(1)
    }

    /// Whether writers should leave a group alone. It opens again when it shrinks.
    pub(super) fn is_closed(&self, pg: &Pg) -> bool {
        self.known(pg).is_some_and(|known| known.size.bytes >= self.closed_bytes)
    }
}

/// The size at which groups close. It follows the smallest disk, but one tiny disk must not multiply the groups.
fn closed_bytes(round: &Round<'_>) -> u64 {
    let reports = round.nodes.iter().filter(|node| node.chunk).filter_map(|node| round.report(node.id));
    let disks: Vec<u64> = reports.map(|report| report.total_bytes).filter(|bytes| *bytes > 0).collect();
    let Some(smallest) = disks.iter().copied().min() else { return u64::MAX };

    let mean: u64 = disks.iter().map(|bytes| bytes / disks.len() as u64).sum();
    (smallest.max(mean / 4) / GROUPS_PER_DISK).max(MIN_CLOSED_BYTES)
}
