//! Checks of the placement groups, for each replication factor that a volume uses.

use std::collections::BTreeSet;

use weft_core::site::{MemberState, NodeStatus, Pg, min_write_copies};

use super::Problem;
use crate::ClusterMap;

pub(super) fn check(map: &ClusterMap, problems: &mut Vec<Problem>) {
    let chunk_nodes = map.nodes.iter().filter(|node| node.chunk && !node.draining).count();
    let factors: BTreeSet<u8> = map.volumes.iter().map(|volume| volume.replication).collect();
    for replication in factors {
        let pgs: Vec<&Pg> = map.pgs.iter().filter(|pg| pg.factor == replication).collect();
        let wanted = usize::from(replication).min(chunk_nodes);
        let degraded = pgs.iter().filter(|pg| serving(map, pg) < wanted).count();
        if pgs.is_empty() {
            problems.push(Problem::NoPlacement { replication });
        } else if degraded > 0 {
            problems.push(Problem::PlacementDegraded { replication, degraded, total: pgs.len() });
        }
        problems.extend(pgs.iter().filter(|pg| serving(map, pg) == 0).map(|pg| data_lost(map, pg)));

        if chunk_nodes < 2 && replication > 1 {
            problems.push(Problem::TooFewChunkNodes { replication, chunk_nodes });
        } else if !pgs.is_empty()
            && pgs.iter().all(|pg| running(map, pg, MemberState::is_live) < min_write_copies(replication))
        {
            problems.push(Problem::WritesUnavailable { replication });
        }

        let is_serving = |state| state == MemberState::Serving;
        let unreadable = pgs.iter().filter(|pg| serving(map, pg) > 0 && running(map, pg, is_serving) == 0).count();
        if unreadable > 0 {
            problems.push(Problem::ChunksUnavailable { replication, pgs: unreadable });
        }
    }
}

/// Reports lost placement groups of the factors that no volume has. Call it while data is moving out of them.
pub(super) fn check_former_factors(map: &ClusterMap, problems: &mut Vec<Problem>) {
    let former = map.pgs.iter().filter(|pg| map.volumes.iter().all(|volume| volume.replication != pg.factor));
    problems.extend(former.filter(|pg| serving(map, pg) == 0).map(|pg| data_lost(map, pg)));
}

/// Counts the serving members whose nodes still have the same incarnation, and hence the data.
fn serving(map: &ClusterMap, pg: &Pg) -> usize {
    let serving = pg.members.iter().filter(|member| member.state == MemberState::Serving);
    serving.filter(|member| map.nodes.iter().any(|node| node.replica() == member.replica)).count()
}

/// Counts the members in some state whose nodes are up.
fn running(map: &ClusterMap, pg: &Pg, is_counted: impl Fn(MemberState) -> bool) -> usize {
    let nodes =
        pg.members.iter().filter(|member| is_counted(member.state)).filter_map(|member| map.node_of(member.replica));
    nodes.filter(|node| node.status != NodeStatus::Away).count()
}

fn data_lost(map: &ClusterMap, pg: &Pg) -> Problem {
    let nodes = |serving: bool| {
        let members = pg.members.iter().filter(move |member| (member.state == MemberState::Serving) == serving);
        members.map(|member| member.replica.node)
    };
    let partial_on = nodes(false).filter(|id| map.nodes.iter().any(|node| node.id == *id)).collect();
    Problem::DataLost { pg: pg.id, lost_on: nodes(true).collect(), partial_on }
}
