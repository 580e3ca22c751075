//! Detects deadlocks of byte-range locks that span sessions of a client, from the wait-for edges of all leaders.
//!
//! Invariants:
//! - The leaders answer at different moments, so their edges can form a phantom cycle. A cycle counts only if the same
//!   polls wait in two successive rounds: all of them then waited at once.
//! - Of the owners in a cycle only the greatest fails, so the leaders need not agree on a victim.
//! - A replaced session has a new client id, so owners are identified by their client's first id. A new leader learns
//!   it from the next keep-alive. That, or a node that does not answer, only delays the detection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use weft_core::ids::{ClientId, NodeId, VolumeId};
use weft_core::namespace::lock::{self, LockKind, LockRequest};
use weft_proto::link::MESSAGE_LIMIT;
use weft_proto::pb::sessions_client::SessionsClient;
use weft_proto::{PROTOCOL, pb};

use super::group::Group;
use super::groups::Groups;

/// A shorter wait causes no request to other nodes.
const DELAY: Duration = Duration::from_millis(200);
/// The delay and the rounds must fit into one long poll.
const RPC_TIMEOUT: Duration = Duration::from_millis(300);
/// The waiters on a node share a round for this long.
const ROUND_TTL: Duration = Duration::from_millis(700);

/// A client's first id, and a lock owner in it.
type Owner = (u64, u64);

/// One owner waits for a lock of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Edge {
    waiter: Owner,
    holder: Owner,
    /// The node, group and ticket of the waiter's long poll.
    poll: (NodeId, u32, u64),
}

type Edges = BTreeSet<Edge>;

/// The deadlock detector of a node.
#[derive(Default)]
pub(super) struct DeadlockDetector {
    last_round: tokio::sync::Mutex<Option<(Instant, Arc<Edges>)>>,
}

impl DeadlockDetector {
    /// Completes only if `wait` must fail to break a cycle. It checks once, so each long poll calls it anew.
    pub(super) async fn chosen_as_victim(&self, groups: &Groups, group: &Group, wait: LockRequest) {
        if wait.lock.kind == LockKind::Range {
            tokio::time::sleep(DELAY).await;
            let client = first_client(group, wait.volume, wait.client);
            if self.confirm(groups, (client.0, wait.lock.owner)).await {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    async fn confirm(&self, groups: &Groups, owner: Owner) -> bool {
        let recent = self.recent_round(groups).await;
        if !is_victim(&recent, owner) {
            return false;
        }

        let nodes: BTreeSet<NodeId> = recent.iter().map(|edge| edge.poll.0).collect();
        let first = round(groups, &nodes).await;
        let second = round(groups, &nodes).await;
        is_victim(&(&first & &second), owner)
    }

    async fn recent_round(&self, groups: &Groups) -> Arc<Edges> {
        let mut last_round = self.last_round.lock().await;
        if let Some((at, edges)) = &*last_round
            && at.elapsed() < ROUND_TTL
        {
            return edges.clone();
        }

        // This node leads the waiter's group, so with one group it has all edges.
        let mut nodes = BTreeSet::from([groups.me().node]);
        if groups.map().get().groups.len() > 1 {
            for group in &groups.map().get().groups {
                nodes.extend(group.replicas.iter().map(|replica| replica.node));
            }
        }

        let edges = Arc::new(round(groups, &nodes).await);
        *last_round = Some((Instant::now(), edges.clone()));
        edges
    }
}

/// The edges in the groups that this node leads. A group that cannot be read has none.
pub(super) fn local_waits(groups: &Groups) -> Vec<pb::LockWait> {
    let mut waits = Vec::new();
    for group in groups.led() {
        let waiting = group.locks().lock().range_waiters();
        for (ticket, wait) in waiting {
            let Ok(Ok(conflicts)) = group.read_local(|view| lock::conflicting_locks(view, &wait)) else { continue };
            waits.extend(conflicts.iter().map(|conflict| pb::LockWait {
                group: group.id().0,
                ticket,
                waiter_client: first_client(&group, wait.volume, wait.client).0,
                waiter_owner: wait.lock.owner,
                holder_client: first_client(&group, wait.volume, conflict.client).0,
                holder_owner: conflict.lock.owner,
            }));
        }
    }
    waits
}

fn first_client(group: &Group, volume: VolumeId, client: ClientId) -> ClientId {
    let Ok(Some(space)) = group.read_local(|view| lock::space_of(view, volume)) else { return client };
    group.sessions().lock().first_client((client, space))
}

async fn round(groups: &Groups, nodes: &BTreeSet<NodeId>) -> Edges {
    let asked: Vec<_> = nodes.iter().map(|node| ask(groups, *node)).collect();
    let replies = join_all(asked).await;

    let mut edges = Edges::new();
    for (node, waits) in nodes.iter().zip(replies) {
        edges.extend(waits.unwrap_or_default().into_iter().map(|wait| Edge {
            waiter: (wait.waiter_client, wait.waiter_owner),
            holder: (wait.holder_client, wait.holder_owner),
            poll: (*node, wait.group, wait.ticket),
        }));
    }
    edges
}

async fn ask(groups: &Groups, node: NodeId) -> Option<Vec<pb::LockWait>> {
    if node == groups.me().node {
        return Some(local_waits(groups));
    }

    let deadline_ms = RPC_TIMEOUT.as_millis() as u32;
    let envelope = Some(pb::Envelope { protocol: PROTOCOL, deadline_ms, ..pb::Envelope::default() });
    let channel = groups.peers().node(node).ok()?;
    let mut client = SessionsClient::new(channel).max_decoding_message_size(MESSAGE_LIMIT);
    let reply = tokio::time::timeout(RPC_TIMEOUT, client.lock_waits(pb::LockWaitsRequest { envelope })).await;
    Some(reply.ok()?.ok()?.into_inner().waits)
}

/// Whether `owner` is the greatest owner in a cycle.
fn is_victim(edges: &Edges, owner: Owner) -> bool {
    let mut holders: BTreeMap<Owner, Vec<Owner>> = BTreeMap::new();
    // An owner can wait for itself only while its evicted session runs out.
    for edge in edges.iter().filter(|edge| edge.holder <= owner && edge.holder != edge.waiter) {
        holders.entry(edge.waiter).or_default().push(edge.holder);
    }

    let mut next = holders.remove(&owner).unwrap_or_default();
    while let Some(holder) = next.pop() {
        if holder == owner {
            return true;
        }
        next.extend(holders.remove(&holder).unwrap_or_default());
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn victims(waits: &[(u64, u64)]) -> Vec<u64> {
        let edge = |&(waiter, holder): &(u64, u64)| Edge {
            waiter: (waiter, 0),
            holder: (holder, 0),
            poll: (NodeId(1), 0, waiter),
        };
        let edges: Edges = waits.iter().map(edge).collect();
        (1..=4).filter(|client| is_victim(&edges, (*client, 0))).collect()
    }

    #[test]
    fn each_cycle_has_one_victim_and_a_chain_has_none() {
        assert!(victims(&[(4, 3), (3, 2), (2, 1), (4, 1)]).is_empty());
        assert!(victims(&[(1, 1)]).is_empty());
        assert_eq!(victims(&[(1, 3), (3, 2), (2, 1)]), [3]);
        assert_eq!(victims(&[(1, 2), (2, 1), (4, 2)]), [2], "a waiter behind the cycle goes on waiting");
        assert_eq!(victims(&[(1, 2), (2, 1), (3, 4), (4, 3)]), [2, 4]);
    }
}
