//! The reverted chunk servers, as the system group's leader knows them from heartbeats.
//!
//! A placement group that only such servers serve is *waiting*: any other member may have the last copy of a chunk
//! (`recovery/doubts.rs`). So it loses no member, unless an operator accepts the loss.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use weft_core::ids::{NodeId, PgEpoch, ReplicaId};
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, MemberState, Pg, PgMember, SiteCommand};

/// The nodes that may lack chunks after a start from an older copy.
#[derive(Default)]
pub(super) struct RevertedNodes(Mutex<BTreeSet<ReplicaId>>);

impl RevertedNodes {
    pub(super) fn note(&self, node: ReplicaId, is_reverted: bool) {
        let mut nodes = self.0.lock();
        if is_reverted {
            nodes.insert(node);
        } else {
            nodes.remove(&node);
        }
    }

    /// Puts back the members that the planner's commands drop from waiting groups.
    pub(super) fn keep_members(&self, map: &ClusterMap, commands: &mut Vec<SiteCommand>) {
        commands.retain_mut(|command| {
            let SiteCommand::SetPgs { pgs } = command else { return true };
            pgs.retain_mut(|pg| !self.is_waiting(map, pg) || put_back(map, pg));
            !pgs.is_empty()
        });
    }

    /// Refuses to remove a node that a group waits for.
    pub(super) fn check_removal(&self, map: &ClusterMap, node: NodeId) -> Result<(), Refusal> {
        match self.continue_without(map, &[node]).len() {
            0 => Ok(()),
            pgs => Err(Refusal::Invalid {
                why: format!(
                    "node {node} may have the only copy of chunks in {pgs} placement groups, whose serving node \
                     started from an older copy: keep it running, or give that data up with `weft cluster \
                     accept-chunk-loss --lost {node}`"
                ),
            }),
        }
    }

    /// The next epoch of each group that waits for a node in `lost`, and has a serving member without those.
    pub(super) fn continue_without(&self, map: &ClusterMap, lost: &[NodeId]) -> Vec<Pg> {
        let is_lost = |member: &PgMember| lost.contains(&member.replica.node) && exists(map, member);

        let mut changed = Vec::new();
        for pg in map.pgs.iter().filter(|pg| pg.members.iter().any(is_lost) && self.is_waiting(map, pg)) {
            let members = pg.members.iter().copied().filter(|member| !is_lost(member)).collect();
            let next = Pg { epoch: PgEpoch(pg.epoch.0 + 1), members, ..*pg };
            if self.is_waiting(map, &next) {
                changed.push(next);
            }
        }
        changed
    }

    fn is_waiting(&self, map: &ClusterMap, pg: &Pg) -> bool {
        let nodes = self.0.lock();
        let serving = || pg.members.iter().filter(|member| member.state == MemberState::Serving && exists(map, member));
        serving().count() > 0 && serving().all(|member| nodes.contains(&member.replica))
    }
}

/// Adds the members that the next epoch `pg` drops. Returns whether it then still changes anything.
fn put_back(map: &ClusterMap, pg: &mut Pg) -> bool {
    let Some(was) = map.pg(pg.id) else { return true };
    for member in was.members.iter().filter(|member| exists(map, member)) {
        if pg.members.iter().all(|kept| kept.replica.node != member.replica.node) {
            // A live member is dropped only because it is down.
            let state = if member.state.is_live() { MemberState::Away } else { member.state };
            pg.members.push(PgMember { state, ..*member });
        }
    }
    pg.members.len() != was.members.len() || pg.members.iter().any(|member| !was.members.contains(member))
}

fn exists(map: &ClusterMap, member: &PgMember) -> bool {
    map.node_of(member.replica).is_some()
}

#[cfg(test)]
mod tests {
    use MemberState::{Away, Behind, Serving};
    use weft_core::ids::PgId;
    use weft_core::site::Node;

    use super::*;

    fn node(id: u32) -> Node {
        Node { id: NodeId(id), ..Node::default() }
    }

    fn pg(epoch: u64, members: &[(u32, MemberState)]) -> Pg {
        let members = members.iter().map(|&(id, state)| PgMember { replica: node(id).replica(), state }).collect();
        Pg { id: PgId(1), factor: 2, epoch: PgEpoch(epoch), members }
    }

    /// Three nodes, of which the first is reverted, and one placement group.
    fn cluster(members: &[(u32, MemberState)]) -> (ClusterMap, RevertedNodes) {
        let reverted = RevertedNodes::default();
        reverted.note(node(1).replica(), true);
        let nodes = (1..=3).map(node).collect();
        (ClusterMap { nodes, pgs: vec![pg(1, members)], ..ClusterMap::default() }, reverted)
    }

    #[test]
    fn the_planner_drops_no_member_of_a_waiting_group() {
        let set = |members: &[(u32, MemberState)]| vec![SiteCommand::SetPgs { pgs: vec![pg(2, members)] }];
        let proposed = |was: &[(u32, MemberState)], planned: &[(u32, MemberState)]| {
            let (map, reverted) = cluster(was);
            let mut commands = set(planned);
            reverted.keep_members(&map, &mut commands);
            commands
        };

        let alone = [(1, Serving)];
        assert_eq!(proposed(&[(1, Serving), (2, Behind)], &alone), set(&[(1, Serving), (2, Away)]));
        assert!(proposed(&[(2, Away), (1, Serving)], &alone).is_empty());
        assert_eq!(proposed(&[(1, Serving), (9, Away)], &alone), set(&alone), "node 9 was removed");

        let two = [(1, Serving), (3, Serving)];
        assert_eq!(proposed(&[(1, Serving), (2, Away), (3, Serving)], &two), set(&two));
    }

    #[test]
    fn an_awaited_member_is_removed_only_after_its_loss_is_accepted() {
        let (mut map, reverted) = cluster(&[(1, Serving), (2, Away)]);
        assert!(reverted.check_removal(&map, NodeId(2)).is_err());
        assert_eq!(reverted.check_removal(&map, NodeId(3)), Ok(()));
        assert!(reverted.continue_without(&map, &[NodeId(1), NodeId(2)]).is_empty(), "no serving member would be left");

        map.pgs = reverted.continue_without(&map, &[NodeId(2)]);
        assert_eq!(map.pgs, [pg(2, &[(1, Serving)])]);
        assert_eq!(reverted.check_removal(&map, NodeId(2)), Ok(()));
    }
}
