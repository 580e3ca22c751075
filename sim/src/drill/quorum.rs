//! The drill in which a quorum is lost for good.

use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use weft_client::health::{self, ClusterState};
use weft_client::{ClusterMap, NodeId};
use weft_core::site::MemberState;
use weft_node::recovery::quorum_loss::{GRACE, QuorumLoss};

use super::second_fault::SecondFault;
use super::{Operator, unavailable};
use crate::run::Violation;
use crate::site::{FIRST, node_at};

/// Sets of nodes that are tried for each state of the cluster.
const ATTEMPTS: usize = 50;
/// About how long a recovery takes, apart from its grace period.
const RECOVERY_MS: u64 = 5000;

/// Loses as many nodes as leave one current replica of everything. All files must come back.
pub(super) async fn lose_quorum(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    // Replicas move to the nodes that join later.
    if machines.site.is_chunk(0) {
        operator.wait_healthy().await?;
        operator.write_files().await?;
    }
    machines.start(&machines.all()).await;
    operator.wait_healthy().await?;
    operator.write_files().await?;

    // A survivor that was down has replicas that are out of date, or have moved away.
    if machines.states.len() > FIRST {
        let stale = operator.rng.random_range(0..machines.states.len());
        machines.stop(&[stale], &mut operator.rng).await;
    }
    operator.write_files().await?;
    operator.pause(10_000).await;

    let (lost, ids) = choose_lost(operator).await?;
    machines.stop(&lost, &mut operator.rng).await;
    operator.faults.lost_quorums += 1;
    let survivors: Vec<usize> = machines.all().into_iter().filter(|node| !lost.contains(node)).collect();
    accept_loss(operator, &survivors, &ids).await?;
    operator.check_files().await?;

    let client = operator.connect().await?;
    client.accept_chunk_loss(&ids).await.map_err(unavailable)?;
    // Only the floor then keeps orphans, as in an upgraded cluster.
    client.set_retention(Duration::ZERO).await.map_err(unavailable)?;
    client.close().await.map_err(unavailable)?;

    // The machines are replaced, or turn up again with their old disks.
    for node in lost {
        if operator.rng.random_bool(0.6) {
            machines.states[node].wipe();
        }
        machines.start(&[node]).await;
        operator.pause(3000).await;
    }
    Ok(())
}

/// Follows the runbook. The other survivors run meanwhile, or start a little later.
async fn accept_loss(operator: &mut Operator, survivors: &[usize], lost: &[NodeId]) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    machines.start(survivors).await;
    operator.pause(4000).await;

    let first = *survivors.choose(&mut operator.rng).expect("one node survives");
    let stopped = if operator.rng.random_bool(0.3) { survivors } else { &[first] };
    machines.stop(stopped, &mut operator.rng).await;

    let lost = if operator.rng.random_bool(0.5) { lost } else { &[] };
    let parts = machines.parts(first);
    let loss = QuorumLoss::inspect(&machines.site.settings(first), &parts, lost).await.map_err(unavailable)?;
    tracing::info!(first, ?lost, outlook = ?loss.outlook(), "drill: accept the loss");

    // A recovery goes on without the survivors that it has not been told of, so their crash may lose changes.
    let mut awaited = survivors.to_vec();
    let mut within_ms = RECOVERY_MS;
    if lost.is_empty() {
        awaited.retain(|node| node_ids(loss.map(), &[*node]).iter().any(|id| loss.inspected().contains(id)));
        within_ms += GRACE.as_millis() as u64;
    }
    loss.accept().await.map_err(unavailable)?;

    let fault = SecondFault::maybe_crash(operator, &machines, &awaited, within_ms);
    let start = async {
        machines.start(&[first]).await;
        operator.pause(4000).await;
        machines.start(survivors).await;
    };
    fault.during(start).await;
    Ok(())
}

/// Waits for a state in which some running nodes are a quorum of a group, but hold nothing alone.
async fn choose_lost(operator: &mut Operator) -> Result<(Vec<usize>, Vec<NodeId>), Violation> {
    let client = operator.connect().await?;
    let mut running = operator.machines.running();
    loop {
        let state = health::gather(&client).await.map_err(unavailable)?;
        // A node that is down delays the reports, and replicas may have moved meanwhile.
        if operator.machines.states.iter().any(|node| node.map().version > state.map.version) {
            continue;
        }

        for _ in 0..ATTEMPTS {
            running.shuffle(&mut operator.rng);
            let lost = &running[..operator.rng.random_range(2..running.len())];
            let ids = node_ids(&state.map, lost);
            // Nodes join through the bootstrap nodes.
            if (0..FIRST).any(|node| !lost.contains(&node)) && ends_quorum_but_loses_nothing(&state, &ids) {
                return Ok((lost.to_vec(), ids));
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

fn node_ids(map: &ClusterMap, nodes: &[usize]) -> Vec<NodeId> {
    let chosen = map.nodes.iter().filter(|node| node_at(&node.addr).is_some_and(|node| nodes.contains(&node)));
    chosen.map(|node| node.id).collect()
}

fn ends_quorum_but_loses_nothing(state: &ClusterState, lost: &[NodeId]) -> bool {
    let is_left = |node: NodeId| !lost.contains(&node) && state.reports.contains_key(&node);
    let keeps_chunks =
        state.map.pgs.iter().filter(|pg| pg.factor == 3).all(|pg| {
            pg.members.iter().any(|member| member.state == MemberState::Serving && is_left(member.replica.node))
        });

    let mut ends_quorum = false;
    for group in &state.map.groups {
        let Some((_, leader)) = state.leader(group.id).filter(|(_, leader)| !leader.changing) else { return false };
        let mut current = state.replicas(group.id).filter(|(_, replica)| replica.applied >= leader.committed);
        if !current.any(|(node, _)| is_left(node) && leader.voters.contains(&node)) {
            return false;
        }
        ends_quorum |= 2 * leader.voters.iter().filter(|voter| lost.contains(voter)).count() > leader.voters.len();
    }
    keeps_chunks && ends_quorum
}
