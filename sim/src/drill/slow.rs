//! The drill in which every disk stays slow: a node joins, one catches up, all restart, and one is drained.

use rand::RngExt;

use super::{Operator, unavailable};
use crate::run::Violation;
use crate::site::{self, FIRST};

pub(super) async fn maintain(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    operator.faults.slow_disks += machines.states.len() as u64;
    operator.wait_healthy().await?;
    operator.write_files().await?;

    machines.start(&machines.all()).await;
    operator.wait_healthy().await?;
    operator.faults.late_joins += 1;

    let behind = [operator.rng.random_range(0..FIRST)];
    machines.stop(&behind, &mut operator.rng).await;
    operator.write_files().await?;
    operator.write_files().await?;
    machines.start(&behind).await;
    operator.wait_healthy().await?;

    machines.stop(&machines.all(), &mut operator.rng).await;
    machines.start(&machines.all()).await;
    let state = operator.wait_healthy().await?;
    operator.faults.crashes += 1 + machines.states.len() as u64;

    let drained = operator.rng.random_range(0..FIRST);
    let node = state.map.nodes.iter().find(|node| site::node_at(&node.addr) == Some(drained));
    let node = node.ok_or_else(|| unavailable(format!("{} has not joined", site::host(drained))))?.id;

    let client = operator.connect().await?;
    client.drain_node(node, true).await.map_err(unavailable)?;
    client.wait_for_drain(node, |_| ()).await.map_err(unavailable)?;
    client.close().await.map_err(unavailable)?;
    operator.faults.drains += 1;
    Ok(())
}
