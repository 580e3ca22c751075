//! Placement heals: after the faults stop, every placement group has as many serving members as its replication factor,
//! none on a draining node, provided there are enough nodes.

use std::time::Duration;

use weft_core::site::{ClusterMap, MemberState, Node, NodeStatus, Pg, PgMember};

use crate::run::Violation;
use crate::state::NodeState;

const INVARIANT: &str = "placement groups return to full replication";
/// Simulated time allowed for re-replication.
const TIMEOUT: Duration = Duration::from_secs(100);

/// Waits until every placement group that can heal has done so. Skips those whose serving members all lost their data
/// directories: they need an operator.
///
/// # Errors
/// A placement group is still degraded at the deadline.
pub async fn check(nodes: &[NodeState]) -> Result<(), Violation> {
    let since = tokio::time::Instant::now();
    loop {
        let map = super::map(nodes);
        match map.pgs.iter().find_map(|pg| lacks(&map, pg)) {
            None => return Ok(()),
            Some(what) if since.elapsed() > TIMEOUT => return Err(Violation { invariant: INVARIANT, what }),
            Some(_) => tokio::time::sleep(Duration::from_millis(250)).await,
        }
    }
}

fn lacks(map: &ClusterMap, pg: &Pg) -> Option<String> {
    let able: Vec<&Node> =
        map.nodes.iter().filter(|node| node.chunk && node.status == NodeStatus::Up && !node.draining).collect();
    let known = |member: &PgMember| map.nodes.iter().any(|node| node.replica() == member.replica);
    let serves = |member: &PgMember| member.state == MemberState::Serving && known(member);
    if !pg.members.iter().any(serves) || able.len() < usize::from(pg.factor) {
        return None;
    }
    let stays = |member: &PgMember| serves(member) && able.iter().any(|node| node.replica() == member.replica);
    let whole = pg.members.iter().all(stays) && pg.members.len() == usize::from(pg.factor);
    (!whole).then(|| format!("{pg:?} with {} eligible nodes", able.len()))
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{Incarnation, NodeId, PgEpoch, PgId};

    use super::*;

    fn node(id: u32) -> Node {
        Node { id: NodeId(id), incarnation: Incarnation(1), chunk: true, ..Node::default() }
    }

    /// Whether a placement group with two copies is degraded, in a cluster of three nodes.
    fn is_short(members: &[(u32, MemberState)], change: impl Fn(&mut [Node])) -> bool {
        let mut nodes = vec![node(1), node(2), node(3)];
        let member = |(id, state): &(u32, MemberState)| PgMember { replica: node(*id).replica(), state: *state };
        let pg = Pg { id: PgId(1), factor: 2, epoch: PgEpoch(1), members: members.iter().map(member).collect() };
        change(&mut nodes);
        lacks(&ClusterMap { nodes, ..ClusterMap::default() }, &pg).is_some()
    }

    #[test]
    fn missing_backfilling_or_draining_member_is_detected() {
        let here = MemberState::Serving;
        let behind = MemberState::Behind;
        assert!(!is_short(&[(1, here), (2, here)], |_| ()));
        assert!(is_short(&[(1, here)], |_| ()));
        assert!(is_short(&[(1, here), (2, behind)], |_| ()));
        assert!(is_short(&[(1, here), (2, here), (3, behind)], |_| ()));
        assert!(is_short(&[(1, here), (2, here)], |nodes| nodes[1].draining = true));
        assert!(is_short(&[(1, here), (2, here)], |nodes| nodes[1].incarnation = Incarnation(2)));
    }

    #[test]
    fn groups_that_cannot_heal_are_skipped() {
        let here = MemberState::Serving;
        let alone = |nodes: &mut [Node]| nodes[1..].iter_mut().for_each(|node| node.status = NodeStatus::Away);
        assert!(!is_short(&[(1, here)], alone), "no node is available for another copy");
        let lost = |nodes: &mut [Node]| nodes[0].incarnation = Incarnation(2);
        assert!(!is_short(&[(1, here)], lost), "no copy is left");
    }
}
