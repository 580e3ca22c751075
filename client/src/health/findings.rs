//! Turns what the nodes have found into problems.

use std::collections::BTreeMap;

use super::{ClusterState, Problem};
use crate::findings::{Findings, MirrorTrouble, TierTrouble};
use crate::{NodeId, SpaceId, VolumeId};

/// A mirror's error that may pass by itself is reported once it is this old. Links come and go.
const MIRROR_PATIENCE_S: i64 = 3600;

pub(super) fn check(state: &ClusterState, problems: &mut Vec<Problem>) {
    // The first volume of a space stands for its clones.
    let volumes = state.map.volumes.iter().rev().filter(|volume| !volume.deleting);
    let spaces: BTreeMap<SpaceId, _> = volumes.map(|volume| (volume.space, volume)).collect();
    let name = |id: VolumeId| state.map.volume(id).filter(|volume| !volume.deleting).map(|volume| volume.name.clone());

    let mut outages: BTreeMap<(String, String), Vec<NodeId>> = BTreeMap::new();
    for (node, findings) in &state.findings {
        check_node(state, *node, findings, problems);

        let lost = findings.volumes_without_records.iter().filter_map(|id| state.map.volume(*id));
        let lost = lost.filter(|volume| !volume.deleting || volume.is_retained());
        problems.extend(lost.map(|volume| Problem::VolumeWithoutRecords { volume: volume.name.clone() }));

        let damaged = findings.spaces_with_lost_chunks.iter().filter_map(|space| spaces.get(space));
        problems.extend(damaged.map(|volume| Problem::ChunksLost { volume: volume.name.clone() }));

        problems.extend(findings.uncovered_policies.iter().cloned().map(|policy| Problem::DerivedDataOpen { policy }));
        problems.extend(findings.exposed_service_users.iter().cloned().map(|user| Problem::SecretWithLeaver { user }));

        let promoted = findings.unfenced_promotions.iter().filter_map(|id| name(*id));
        problems.extend(promoted.map(|volume| Problem::PromotionWaiting { volume }));

        for &(id, files) in &findings.large_volumes {
            problems.extend(name(id).map(|volume| Problem::VolumeLarge { volume, files }));
        }

        let mirrors = findings.mirrors.iter();
        problems.extend(mirrors.filter_map(|trouble| mirror_problem(name(trouble.volume)?, trouble, state.now_s)));

        for relocation in findings.relocations.iter().filter(|relocation| !relocation.is_unchecked) {
            problems.extend(spaces.get(&relocation.space).map(|volume| Problem::ReplicationChanging {
                volume: volume.name.clone(),
                replication: volume.replication,
                left_bytes: relocation.left_bytes,
                total_bytes: relocation.total_bytes,
                error: relocation.error.clone(),
            }));
        }

        for trouble in &findings.tiers {
            match trouble.clone() {
                TierTrouble::Unavailable { tier, why } => outages.entry((tier, why)).or_default().push(*node),
                TierTrouble::Lost { tier, space, objects } => {
                    let volume = spaces.get(&space).map(|volume| volume.name.clone());
                    problems.extend(volume.map(|volume| Problem::TierObjectsLost { tier, volume, objects }));
                }
            }
        }
    }
    problems.extend(outages.into_iter().map(|((tier, why), nodes)| Problem::TierUnavailable { tier, nodes, why }));
}

fn check_node(state: &ClusterState, node: NodeId, findings: &Findings, problems: &mut Vec<Problem>) {
    if findings.is_reverted {
        problems.push(Problem::NodeReverted { node });
    } else if findings.reverts > 0 {
        problems.push(Problem::NodeWasReverted { node });
    }
    if findings.replicas_set_aside > 0 {
        problems.push(Problem::ReplicasSetAside { node, replicas: findings.replicas_set_aside.into() });
    }
    problems.extend(findings.awaited_groups.iter().map(|&group| Problem::SurvivorAwaited { group }));

    // An unreachable node is reported once, not again for each group.
    let stalled = findings.stalled_replicas.iter().filter(|(_, node)| state.reports.contains_key(node));
    problems.extend(stalled.map(|&(group, node)| Problem::ReplicaStalled { group, node }));
}

fn mirror_problem(volume: String, trouble: &MirrorTrouble, now_s: i64) -> Option<Problem> {
    let why = trouble.why.clone();
    match trouble {
        MirrorTrouble { is_stalled: true, .. } => Some(Problem::MirrorStalled { volume, why }),
        MirrorTrouble { is_promoted: true, .. } => Some(Problem::MirrorDiverged { volume, why }),
        MirrorTrouble { since, .. } => {
            (now_s - since >= MIRROR_PATIENCE_S).then_some(Problem::MirrorWaiting { volume, why })
        }
    }
}
