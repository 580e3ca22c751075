//! Lets placement groups go on after every complete replica is lost. Only an operator may decide that.

use super::plan::is_complete;
use super::{ClusterMap, MemberState, Node, NodeStatus, Pg, PgMember};
use crate::ids::{NodeId, PgEpoch};

/// The next epoch of each placement group that has no complete member, apart from the nodes in `lost`.
///
/// Its running members serve with the chunks that they have. A group without one starts empty on another node.
pub fn continue_without(map: &ClusterMap, lost: &[NodeId]) -> Vec<Pg> {
    let node_of = |member: &PgMember| map.node_of(member.replica).filter(|node| !lost.contains(&node.id));
    let is_up = |node: &Node| node.status != NodeStatus::Away;
    let spare: Vec<&Node> = map.nodes.iter().filter(|node| node.chunk && is_up(node) && !node.draining).collect();

    let next = |pg: &Pg| {
        let mut members: Vec<PgMember> =
            pg.members.iter().filter(|member| node_of(member).is_some()).copied().collect();
        let has_all = |member: &PgMember| {
            member.state == MemberState::Serving || map.past(pg.id).is_some_and(|past| is_complete(past, member))
        };
        if members.iter().any(has_all) {
            return None;
        }

        for member in members.iter_mut().filter(|member| node_of(member).is_some_and(is_up)) {
            member.state = MemberState::Serving;
        }
        if members.iter().all(|member| member.state != MemberState::Serving) {
            let node = spare.get(pg.id.0 as usize % spare.len().max(1))?;
            members.push(PgMember { replica: node.replica(), state: MemberState::Serving });
        }
        Some(Pg { epoch: PgEpoch(pg.epoch.0 + 1), members, ..*pg })
    };
    map.pgs.iter().filter_map(next).collect()
}

#[cfg(test)]
mod tests {
    use MemberState::{Behind, Serving};

    use super::*;
    use crate::ids::PgId;

    /// The members that go on, in a cluster whose nodes 3 and 4 are down.
    fn after(members: &[(u32, MemberState)], lost: &[u32]) -> Option<Vec<(u32, MemberState)>> {
        let status = |id| if id > 2 { NodeStatus::Away } else { NodeStatus::Up };
        let node = |id| Node { id: NodeId(id), chunk: true, status: status(id), ..Node::default() };
        let members = members.iter().map(|&(id, state)| PgMember { replica: node(id).replica(), state }).collect();
        let pgs = vec![Pg { id: PgId(2), factor: 2, epoch: PgEpoch(1), members }];
        let map = ClusterMap { nodes: (1..=4).map(node).collect(), pgs, ..ClusterMap::default() };

        let lost: Vec<NodeId> = lost.iter().copied().map(NodeId).collect();
        let next = continue_without(&map, &lost).pop()?;
        Some(next.members.iter().map(|member| (member.replica.node.0, member.state)).collect())
    }

    #[test]
    fn only_a_group_without_a_complete_member_goes_on_with_less() {
        assert_eq!(after(&[(1, Serving), (3, Serving)], &[3]), None);
        assert_eq!(after(&[(2, Behind), (3, Serving), (4, Serving)], &[3]), None, "node 4 may come back");
        assert_eq!(after(&[(2, Behind), (3, Serving)], &[3]), Some(vec![(2, Serving)]));
        assert_eq!(after(&[(3, Serving), (4, Serving)], &[3, 4]), Some(vec![(1, Serving)]));
        assert_eq!(after(&[(9, Serving)], &[]), Some(vec![(1, Serving)]), "node 9 was removed");
    }
}
