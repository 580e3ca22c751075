//! Brings the chunks of a reverted node back. All its placement groups are in doubt at first, and no member backfills
//! from it in those.
//!
//! Where another member serves, the node has itself marked down, and is backfilled as usual. Where it serves alone, it
//! gathers the chunks of every other member, whatever its state: an acknowledged chunk is on at least two members, but
//! no single one need have all. The system group's leader keeps those members meanwhile (`site/reverted.rs`).

use std::collections::BTreeSet;
use std::time::Duration;

use weft_core::broken::Bug;
use weft_core::ids::{PgId, ReplicaId};
use weft_core::site::{ClusterMap, MemberState, NodeStatus, Pg, PgMember};

use super::Generations;
use crate::site::service::SiteService;

/// Interval between attempts while a placement group is in doubt.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// What a reverted node must do about a placement group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    /// The cluster does not count on its chunks, or no other member could have them.
    Nothing,
    /// It does not serve, but passes for complete, so it would serve again if the serving members were lost.
    Wait,
    /// Another member serves too.
    StepDown,
    /// It is the only serving member.
    Gather,
}

/// Clears the doubts that a current map settles. Returns whether the node must have itself marked down.
pub(crate) fn review(generations: &Generations, map: &ClusterMap, me: ReplicaId) -> bool {
    let own = generations.own();
    let mut left = BTreeSet::new();
    let mut must_step_down = false;
    for pg in map.pgs.iter().filter(|pg| generations.doubts(pg.id)) {
        let remedy = remedy(map, pg, me);
        must_step_down |= remedy == Remedy::StepDown;
        if remedy != Remedy::Nothing {
            left.insert(pg.id);
        }
    }

    generations.narrow_doubts(own, left);
    must_step_down
}

/// Gathers chunks after every revert that is detected. Never returns.
pub(super) async fn run(site: &SiteService) {
    let generations = &site.generations;
    let mut changes = generations.watch();
    loop {
        while !generations.needs_backfill() {
            // The sender lives as long as the node.
            let _ = changes.changed().await;
        }

        let own = generations.own();
        let mut gathered = BTreeSet::new();
        while generations.needs_backfill() && generations.own() == own {
            gather_all(site, own, &mut gathered).await;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Gathers from the members that are up and not yet in `gathered`, and clears the groups in which none is left.
async fn gather_all(site: &SiteService, own: u64, gathered: &mut BTreeSet<(PgId, ReplicaId)>) {
    let node_state = &site.node_state;
    let me = node_state.identity.replica();

    // Each is tried once in a pass, since it may take a timeout to fail.
    let mut failed = BTreeSet::new();
    for id in site.generations.doubted() {
        let map = node_state.map.get();
        let Some(pg) = map.pg(id).filter(|pg| remedy(&map, pg, me) == Remedy::Gather) else { continue };
        // A node that has given up its chunk role is no source either.
        let Some(chunk) = &node_state.chunk else {
            site.generations.clear_doubt(own, id);
            continue;
        };

        let members: Vec<ReplicaId> = others(&map, pg, me).iter().map(|member| member.replica).collect();
        for &member in &members {
            let is_down = map.node_of(member).is_some_and(|node| node.status == NodeStatus::Away);
            if is_down || failed.contains(&member) || gathered.contains(&(id, member)) {
                continue;
            }
            match chunk.gather_from(pg, member).await {
                Ok(()) => {
                    gathered.insert((id, member));
                }
                Err(refusal) => {
                    tracing::info!(pg = %id, %member, %refusal, "cannot gather the lost chunks yet");
                    failed.insert(member);
                }
            }
        }

        if members.iter().all(|member| gathered.contains(&(id, *member))) {
            site.generations.clear_doubt(own, id);
        }
    }
}

fn remedy(map: &ClusterMap, pg: &Pg, me: ReplicaId) -> Remedy {
    let serves = |member: &PgMember| member.state == MemberState::Serving;
    let others = others(map, pg, me);
    let Some(mine) = pg.members.iter().find(|member| member.replica == me) else { return Remedy::Nothing };

    if serves(mine) && others.iter().any(serves) {
        return Remedy::StepDown;
    }
    if others.is_empty() || Bug::SoleRevertTrusted.is_on() {
        return Remedy::Nothing;
    }
    if serves(mine) {
        return Remedy::Gather;
    }

    let passes_for_complete = map.past(pg.id).is_some_and(|past| past.served(me) >= Some(past.took));
    if passes_for_complete { Remedy::Wait } else { Remedy::Nothing }
}

/// The other members whose data directories still exist.
fn others(map: &ClusterMap, pg: &Pg, me: ReplicaId) -> Vec<PgMember> {
    let exists = |member: &PgMember| member.replica != me && map.node_of(member.replica).is_some();
    pg.members.iter().copied().filter(exists).collect()
}

#[cfg(test)]
mod tests {
    use MemberState::{Away, Behind, Leaving, Serving};
    use weft_core::ids::{NodeId, PgEpoch};
    use weft_core::site::{Node, PgHistory};

    use super::*;

    /// The remedy for node 1 of three, after a placement group has had each of these lists of members.
    fn after(epochs: &[&[(u32, MemberState)]]) -> Remedy {
        let node = |id: u32| Node { id: NodeId(id), ..Node::default() };
        let mut pg = Pg { id: PgId(1), factor: 3, epoch: PgEpoch(0), members: Vec::new() };
        let mut past = PgHistory { pg: pg.id, ..PgHistory::default() };
        for members in epochs {
            pg.epoch = PgEpoch(pg.epoch.0 + 1);
            pg.members = members.iter().map(|&(id, state)| PgMember { replica: node(id).replica(), state }).collect();
            past = past.then(&pg);
        }

        let map = ClusterMap { nodes: (1..=3).map(node).collect(), pasts: vec![past], ..ClusterMap::default() };
        remedy(&map, &pg, node(1).replica())
    }

    #[test]
    fn a_group_stays_in_doubt_while_the_cluster_counts_on_the_node() {
        assert_eq!(after(&[&[(1, Serving), (2, Serving), (3, Away)]]), Remedy::StepDown);
        for state in [Away, Behind, Leaving] {
            assert_eq!(after(&[&[(1, Serving), (2, state)]]), Remedy::Gather);
        }
        assert_eq!(after(&[&[(1, Serving), (9, Serving)]]), Remedy::Nothing, "node 9 was removed");
        assert_eq!(after(&[&[(2, Serving), (3, Serving)]]), Remedy::Nothing);

        let both = [(1, Serving), (2, Serving)];
        assert_eq!(after(&[&both, &[(1, Away), (2, Serving)]]), Remedy::Wait, "nothing was written without it");
        assert_eq!(after(&[&both, &[(1, Behind), (2, Serving)]]), Remedy::Nothing);
    }
}
