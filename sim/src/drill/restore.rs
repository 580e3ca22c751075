//! Drills in which disks return to older copies.

use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;

use super::ledger::{self, Contents};
use super::second_fault::SecondFault;
use super::{Operator, unavailable};
use crate::run::Violation;
use crate::state::DataCopy;

/// Long enough for two nodes to elect a leader, if they would.
const ELECTION_TIME: Duration = Duration::from_secs(6);
/// About how long a recovery goes on once its last node has started.
const CATCH_UP_MS: u64 = 4000;

/// The disks of all nodes of the operator's site, and what they held.
pub(super) struct ClusterCopy {
    disks: Vec<DataCopy>,
    contents: Contents,
}

impl ClusterCopy {
    /// Either a backup of the stopped cluster, or snapshots of its running machines, taken one after another.
    pub(super) async fn take(operator: &mut Operator) -> ClusterCopy {
        let machines = operator.machines.clone();
        let is_stopped = operator.rng.random_bool(0.5);
        if is_stopped {
            machines.stop(&machines.all(), &mut operator.rng).await;
        }

        let mut disks = Vec::new();
        for state in &machines.states {
            disks.push(state.copy());
            operator.pause(1000).await;
        }
        machines.start(&machines.all()).await;
        ClusterCopy { disks, contents: operator.ledger.contents.clone() }
    }

    /// Stops all nodes, and starts them from the copy one after another.
    pub(super) async fn put_back(&self, operator: &mut Operator) {
        let machines = operator.machines.clone();
        let nodes = machines.all();
        machines.stop(&nodes, &mut operator.rng).await;
        for (state, disk) in machines.states.iter().zip(&self.disks) {
            state.restore(disk);
        }
        operator.ledger.contents = self.contents.clone();
        operator.faults.restores += 1;

        let fault = SecondFault::maybe_crash(operator, &machines, &nodes, CATCH_UP_MS);
        let start = async {
            for node in &nodes {
                machines.start(&[*node]).await;
                operator.pause(1000).await;
            }
        };
        fault.during(start).await;
    }
}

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

    let fault = SecondFault::maybe_crash(operator, &machines, &nodes, ELECTION_TIME.as_millis() as u64 + CATCH_UP_MS);
    let start = async {
        machines.start(&[reverted, behind]).await;
        tokio::time::sleep(ELECTION_TIME).await;
        machines.start(&[witness]).await;
    };
    fault.during(start).await;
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
    machines.start(&machines.all()).await;
    operator.wait_healthy().await?;
    operator.write_files().await?;
    operator.wait_healthy().await?;
    let copy = ClusterCopy::take(operator).await;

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

        copy.put_back(operator).await;
    }
    Ok(())
}
