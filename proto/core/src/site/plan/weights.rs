//! Write weights: how often writers should choose each placement group.
//!
//! They are advice, and servers do not enforce them. A writer with stale weights or none is only less even.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::sizes::{Measure, PgSizes};
use super::{Liveness, Round};
use crate::ids::{NodeId, PgId};
use crate::limits::MAX_REPLICATION;
use crate::site::{ClusterMap, Pg};

/// The weight of the median open group, and of any group that is not listed.
const USUAL: u8 = 16;
/// Caps the writes that an empty disk attracts.
const MAX: u8 = 4 * USUAL;
/// The groups that one choice tries.
const TRIALS: u32 = 512;

/// The weight of each placement group. A closed group has 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteWeights {
    unusual: BTreeMap<PgId, u8>,
    digest: u64,
}

impl WriteWeights {
    /// Divides each server's free space among its open groups. A group's weight follows the smallest part that a member
    /// gives it, so that disks fill up at the same time.
    pub fn plan(map: &ClusterMap, liveness: &Liveness, sizes: &PgSizes) -> WriteWeights {
        let round = Round { map, nodes: map.nodes.clone(), liveness };
        let measure = Measure::new(&round, Some(sizes));

        let mut weights = Vec::new();
        for factor in 1..=MAX_REPLICATION {
            let all = map.pgs.iter().filter(|pg| pg.factor == factor);
            let (closed, open): (Vec<&Pg>, Vec<&Pg>) = all.partition(|pg| measure.is_closed(pg));

            // When groups cannot be added, the last open ones must not get all writes.
            if open.len() < round.servers().count() {
                weights.extend(by_free_space(&round, &[closed, open].concat()));
            } else {
                weights.extend(closed.iter().map(|pg| (pg.id, 0)));
                weights.extend(by_free_space(&round, &open));
            }
        }
        weights.into_iter().collect()
    }

    /// Tells these weights from others. It is 0 if all are the usual one.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// The weights other than the usual one.
    pub fn iter(&self) -> impl Iterator<Item = (PgId, u8)> {
        self.unusual.iter().map(|(pg, weight)| (*pg, *weight))
    }

    /// Draws groups in proportion to their weights, by rejection sampling. `uniform` maps a random number to a group.
    /// The draws are finite, and there are none if all groups are closed.
    pub fn draw<'a>(&self, seed: u64, uniform: impl Fn(u64) -> Option<&'a Pg>) -> impl Iterator<Item = &'a Pg> {
        (0..TRIALS).filter_map(move |trial| {
            let random = xxh3_64_with_seed(&trial.to_le_bytes(), seed);
            let pg = uniform(random / u64::from(MAX))?;
            let weight = self.unusual.get(&pg.id).copied().unwrap_or(USUAL);
            (random % u64::from(MAX) < u64::from(weight)).then_some(pg)
        })
    }
}

impl FromIterator<(PgId, u8)> for WriteWeights {
    fn from_iter<I: IntoIterator<Item = (PgId, u8)>>(weights: I) -> WriteWeights {
        let unusual: BTreeMap<PgId, u8> = weights.into_iter().filter(|(_, weight)| *weight != USUAL).collect();
        let entries = unusual.iter().map(|(pg, weight)| (u64::from(pg.0) << 8) | u64::from(*weight));
        let digest = entries.fold(0, |digest, entry| xxh3_64_with_seed(&entry.to_le_bytes(), digest));
        WriteWeights { unusual, digest }
    }
}

fn by_free_space(round: &Round<'_>, pgs: &[&Pg]) -> Vec<(PgId, u8)> {
    let mut counts: BTreeMap<NodeId, u64> = BTreeMap::new();
    pgs.iter().flat_map(|pg| written(pg)).for_each(|node| *counts.entry(node).or_default() += 1);

    // A disk that is down to its reserve uses up its last segments, so that it is reported as full and replaced.
    let part = |node: NodeId| {
        let report = round.report(node).filter(|report| report.total_bytes > 0 && report.free_bytes > 0)?;
        Some(report.free_bytes / counts.get(&node)?)
    };
    let mut parts: Vec<_> = pgs.iter().filter_map(|pg| Some((written(pg).filter_map(part).min()?, pg.id))).collect();
    parts.sort_unstable();

    let median = parts.get(parts.len() / 2).map_or(0, |(bytes, _)| *bytes).max(1) as f64;
    let weight = |bytes: u64| ((bytes as f64 / median * f64::from(USUAL)).round() as u8).clamp(1, MAX);
    parts.into_iter().map(|(bytes, pg)| (pg, weight(bytes))).collect()
}

/// The servers that store a group's new chunks.
fn written(pg: &Pg) -> impl Iterator<Item = NodeId> {
    pg.members.iter().filter(|member| member.state.is_live()).map(|member| member.replica.node)
}
