//! The drill in which all chunk nodes fail, and the last one returns first, from an older copy.

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use weft_core::site::{Node, NodeStatus};

use super::machines::Machines;
use super::{Operator, POLL_INTERVAL};
use crate::run::Violation;
use crate::site::{Site, node_at};
use crate::state::NodeState;

/// Longer than the pause in a reverted node's heartbeats.
const MAX_ABSENCE_MS: u64 = 9000;

/// Every chunk node has a replica of every chunk. Replica comparison is off, because it would hide the loss.
pub(super) fn few_chunk_nodes(site: Site, rng: &mut SmallRng) -> Site {
    let replication: u8 = rng.random_range(2..=3);
    Site { chunk: replication.into(), replication, heals: false, repair_after_s: 600, ..site }
}

pub(super) async fn return_first(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    machines.start(&machines.all()).await;
    operator.wait_healthy().await?;

    let mut peers: Vec<usize> = machines.all().into_iter().filter(|node| machines.site.is_chunk(*node)).collect();
    peers.shuffle(&mut operator.rng);
    let reverted = peers.remove(0);
    machines.stop(&[reverted], &mut operator.rng).await;
    let copy = machines.states[reverted].copy();
    machines.start(&[reverted]).await;
    operator.wait_healthy().await?;
    operator.write_files().await?;

    // Some chunks then reach only one of the peers.
    if peers.len() > 1 && operator.rng.random_bool(0.5) {
        machines.stop(&peers[..1], &mut operator.rng).await;
        operator.write_files().await?;
    }

    // Either the node serves alone when it fails, or all its peers still count as serving too.
    let running: Vec<usize> = machines.running().into_iter().filter(|node| peers.contains(node)).collect();
    machines.stop(&running, &mut operator.rng).await;
    if operator.rng.random_bool(0.7) {
        for &peer in &peers {
            wait_for_record(&machines, peer, |node| node.status == NodeStatus::Away).await;
        }
    }
    machines.stop(&[reverted], &mut operator.rng).await;
    machines.states[reverted].restore(&copy);
    operator.faults.reverts += 1;

    machines.start(&[reverted]).await;
    peers.shuffle(&mut operator.rng);
    for &peer in &peers {
        operator.pause(MAX_ABSENCE_MS).await;
        machines.start(&[peer]).await;
    }

    for peer in peers {
        operator.wait_healthy().await?;
        replace(operator, peer).await;
    }
    operator.wait_healthy().await?;
    operator.check_files().await
}

/// Gives a node an empty disk, and waits until it has joined again.
async fn replace(operator: &mut Operator, node: usize) {
    let machines = operator.machines.clone();
    let old = wait_for_record(&machines, node, |_| true).await;

    machines.stop(&[node], &mut operator.rng).await;
    machines.states[node].wipe();
    operator.faults.wipes += 1;

    machines.start(&[node]).await;
    wait_for_record(&machines, node, |new| new.incarnation != old.incarnation).await;
}

/// Waits until a node's record in the newest cluster map is as wanted.
async fn wait_for_record(machines: &Machines, node: usize, is_wanted: impl Fn(&Node) -> bool) -> Node {
    loop {
        let map = machines.states.iter().map(NodeState::map).max_by_key(|map| map.version).unwrap_or_default();
        if let Some(record) = map.nodes.iter().find(|record| node_at(&record.addr) == Some(node))
            && is_wanted(record)
        {
            return record.clone();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
