//! Finds the leader of a metadata group by asking its replicas. [`crate::site::Route`] also knows nodes outside the map, which
//! only the system group needs.

use std::collections::{BTreeSet, VecDeque};

use weft_core::ids::{GroupId, NodeId};
use weft_core::refusal::Refusal;
use weft_core::site::ClusterMap;

/// Asks each replica at most once, until one answers as the leader. `likely` is asked first, and a leader that a replica
/// names is asked next.
///
/// # Errors
/// The leader's. Without one, the last failure of a node, or `NotLeader` if all have answered.
pub(crate) async fn ask_leader<T, F: Future<Output = Result<T, Refusal>>>(
    map: &ClusterMap,
    group: GroupId,
    likely: Option<NodeId>,
    ask: impl Fn(NodeId) -> F,
) -> Result<T, Refusal> {
    let mut left = VecDeque::from_iter(likely);
    if let Some(known) = map.group(group) {
        left.extend(known.replicas.iter().map(|replica| replica.node));
    }

    let mut asked = BTreeSet::new();
    let mut failure = Refusal::NotLeader { group, leader: None };
    while let Some(node) = left.pop_front() {
        if !asked.insert(node) {
            continue;
        }

        match ask(node).await {
            Err(Refusal::NotLeader { leader: Some(leader), .. }) => left.push_front(leader),
            Err(Refusal::NotLeader { .. }) => {}
            // A replica that has stopped says nothing about the group, unlike a leader's disk error.
            Err(refusal @ (Refusal::NotServed { .. } | Refusal::Unknown { .. })) => {
                if !matches!(failure, Refusal::DiskFailed { .. }) {
                    failure = refusal;
                }
            }
            Err(refusal @ Refusal::DiskFailed { .. }) => failure = refusal,
            answer => return answer,
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use weft_core::ids::ReplicaId;
    use weft_core::site::Group;

    use super::*;

    const GROUP: GroupId = GroupId(1);

    async fn search(likely: Option<NodeId>, answer: impl Fn(NodeId) -> Result<(), Refusal>) -> (Vec<NodeId>, bool) {
        let replicas = (1..=3).map(|node| ReplicaId { node: NodeId(node), ..ReplicaId::default() }).collect();
        let map = ClusterMap { groups: vec![Group { id: GROUP, replicas }], ..ClusterMap::default() };

        let asked = RefCell::new(Vec::new());
        let ask = |node| {
            asked.borrow_mut().push(node);
            std::future::ready(answer(node))
        };
        let is_found = ask_leader(&map, GROUP, likely, ask).await.is_ok();
        (asked.into_inner(), is_found)
    }

    fn names(leader: NodeId) -> Result<(), Refusal> {
        Err(Refusal::NotLeader { group: GROUP, leader: Some(leader) })
    }

    #[tokio::test]
    async fn a_named_leader_is_asked_next_even_if_the_map_lacks_it() {
        let found = search(None, |node| if node == NodeId(7) { Ok(()) } else { names(NodeId(7)) }).await;
        assert_eq!(found, (vec![NodeId(1), NodeId(7)], true));
    }

    #[tokio::test]
    async fn a_failed_leader_that_others_still_name_is_asked_once() {
        let answer = |node| match node {
            NodeId(2) => Err(Refusal::DiskFailed { why: String::new() }),
            NodeId(3) => Ok(()),
            _ => names(NodeId(2)),
        };
        assert_eq!(search(Some(NodeId(2)), answer).await, (vec![NodeId(2), NodeId(1), NodeId(3)], true));
    }
}
