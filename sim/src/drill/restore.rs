//! Drills in which disks return to older copies.

use std::time::Duration;

use rand::Rng;
use rand::seq::SliceRandom;

use super::{Operator, ledger, unavailable};
use crate::run::Violation;

/// Long enough for two nodes to elect a leader, if they would.
const ELECTION_TIME: Duration = Duration::from_secs(6);

/// Changes reach only two nodes. One of them forgets them, and the other is down while the rest could elect a leader.
pub(super) async fn revert_node(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    let mut nodes = machines.all();
    machines.start(&nodes).await;
    operator.wait_healthy().await?;
    operator.write_files().await?;

    nodes.shuffle(&mut operator.rng);
    let [reverted, behind, witness] = nodes[..3] else { unreachable!("there are three nodes") };
    machines.stop(&[reverted], &mut operator.rng).await;
    let copy = machines.states[reverted].copy();
    machines.start(&[reverted]).await;
    operator.wait_healthy().await?;
    operator.write_files().await?;
    operator.wait_healthy().await?;

    machines.stop(&[behind], &mut operator.rng).await;
    operator.write_files().await?;

    machines.stop(&[reverted, witness], &mut operator.rng).await;
    machines.states[reverted].restore(&copy);
    operator.faults.reverts += 1;
    machines.start(&[reverted, behind]).await;
    tokio::time::sleep(ELECTION_TIME).await;
    machines.start(&[witness]).await;
    operator.wait_healthy().await?;

    // The reverted node must be a full member again.
    machines.stop(&[witness], &mut operator.rng).await;
    operator.check_files().await?;
    operator.write_files().await?;
    machines.start(&[witness]).await;
    Ok(())
}

/// The whole cluster lives on from one copy several times.
pub(super) async fn revert_cluster(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    let nodes = machines.all();
    machines.start(&nodes).await;
    operator.wait_healthy().await?;
    operator.write_files().await?;
    operator.wait_healthy().await?;

    // Either a backup of the stopped cluster, or snapshots of its running machines, taken one after another.
    let is_stopped = operator.rng.random_bool(0.5);
    if is_stopped {
        machines.stop(&nodes, &mut operator.rng).await;
    }
    let mut copies = Vec::new();
    for state in &machines.states {
        copies.push(state.copy());
        operator.pause(1000).await;
    }
    let contents = operator.ledger.contents.clone();
    machines.start(&nodes).await;

    let mut forgotten = Vec::new();
    for _ in 0..2 {
        operator.wait_healthy().await?;
        operator.write_files().await?;
        let client = operator.connect().await?;
        let user = operator.ledger.add_user(&client).await?;
        client.close().await.map_err(unavailable)?;
        for credential in &forgotten {
            ledger::check_refused(credential, &machines).await?;
        }
        forgotten.extend(user);

        machines.stop(&nodes, &mut operator.rng).await;
        for (state, copy) in machines.states.iter().zip(&copies) {
            state.restore(copy);
        }
        operator.ledger.contents = contents.clone();
        operator.faults.restores += 1;
        for node in &nodes {
            machines.start(&[*node]).await;
            operator.pause(1000).await;
        }
    }
    Ok(())
}
