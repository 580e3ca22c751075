//! Drives weft-core's planner with the sizes and loads that heartbeats report, and publishes the write weights.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::{GroupId, PgId, ReplicaId};
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_GROUPS;
use weft_core::refusal::Refusal;
use weft_core::site::plan::{self, Liveness, Observed, PgSize, Presence, WriteWeights};
use weft_core::site::{ClusterMap, SiteCommand};
use weft_proto::pb;

use super::lead::ClusterLeader;
use crate::meta::Group;

/// One round in this many compares the disks' bytes, and renews the write weights.
const ROUNDS_PER_SEARCH: u64 = 5;

/// The soft state of the system group's leader.
#[derive(Default)]
pub(super) struct Planner {
    /// The groups of which each server has chunks. It has its own lock, so that no heartbeat waits for a round.
    reports: Mutex<BTreeMap<ReplicaId, BTreeMap<PgId, PgSize>>>,
    rounds: Mutex<Rounds>,
}

#[derive(Default)]
struct Rounds {
    count: u64,
    observed: Observed,
}

impl Planner {
    /// Notes the sizes in a heartbeat. A node of an earlier release sends none.
    pub(super) fn report(&self, from: ReplicaId, sizes: Option<pb::PgSizes>) {
        let entry = |size: pb::PgSize| (PgId(size.pg), PgSize { bytes: size.bytes, chunks: size.chunks });
        let mut reports = self.reports.lock();
        match sizes {
            Some(sizes) => reports.insert(from, sizes.pgs.into_iter().map(entry).collect()),
            None => reports.remove(&from),
        };
    }
}

impl ClusterLeader {
    /// Runs one round of the planner.
    pub(super) fn plan(
        &self,
        level: FeatureLevel,
        map: &ClusterMap,
        liveness: &Liveness,
        own_groups: usize,
    ) -> Vec<SiteCommand> {
        let Rounds { count, observed } = &mut *self.planner.rounds.lock();
        *count += 1;
        observed.skips_byte_search = !count.is_multiple_of(ROUNDS_PER_SEARCH);
        observed.loads = self.group_loads.of(map, Instant::now());
        observed.own_groups = own_groups;

        let sizes = observed.sizes.get_or_insert_default();
        let mut reports = self.planner.reports.lock();
        reports.retain(|replica, _| map.node_of(*replica).is_some());
        sizes.observe(map, |replica, pg| {
            let Presence::Alive(_) = liveness.nodes.get(&replica.node)? else { return None };
            Some(reports.get(&replica)?.get(&pg).copied().unwrap_or_default())
        });
        drop(reports);

        // A new leader passes on its predecessor's weights until it knows about every node.
        if !observed.skips_byte_search && liveness.nodes.values().all(|presence| *presence != Presence::Unsure) {
            self.map.set_write_weights(WriteWeights::plan(map, &self.degraded_disks.for_writers(liveness), sizes));
        }
        plan::plan_observed(level, map, liveness, observed)
    }

    /// Adds a metadata group for the volume `name`, unless one is empty or the volume exists.
    pub(super) async fn provide_empty_group(&self, system: &Group, name: &str) -> Result<(), Refusal> {
        super::refresh(system, &self.map)?;
        let map = self.map.index();
        let used = map.volumes_per_group();
        let has_empty = map.groups.iter().any(|group| group.id != GroupId::SYSTEM && !used.contains_key(&group.id));
        // A frozen cluster refuses the volume, and says why.
        if has_empty || map.volume_named(name).is_some() || system.is_frozen() {
            return Ok(());
        }
        self.add_group(system).await
    }

    /// Adds a metadata group, unless another request has just done so.
    pub(crate) async fn add_group(&self, system: &Group) -> Result<(), Refusal> {
        let map = self.map.get();
        if map.groups.len() > MAX_GROUPS {
            return Err(Refusal::NoSpace { why: format!("all {MAX_GROUPS} metadata groups are in use") });
        }

        let nodes = map.nodes.iter().map(|node| (node.id, self.liveness(node.replica()).presence())).collect();
        let liveness = Liveness { nodes, repair_after_ms: self.repair_after.as_millis() as u64 };
        match plan::add_group(&map, &liveness) {
            Some(command) => self.propose(system, command).await.map(drop),
            None if liveness.nodes.values().any(|presence| *presence == Presence::Unsure) => {
                Err(Refusal::Busy { retry_after_ms: 500 })
            }
            None => Err(Refusal::Invalid {
                why: "too few metadata nodes are available for a new group: see `weft cluster status`".into(),
            }),
        }
    }
}
