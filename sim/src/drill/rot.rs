//! The drill in which a record rots while its node is down. A start does not read it, and crashes interrupt both the
//! search for it and the repair.

use rand::RngExt;
use rand::seq::IndexedRandom;
use weft_node::records;

use super::{Operator, repeat, unavailable};
use crate::run::Violation;

pub(super) async fn corrupt_records(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    let map = operator.wait_healthy().await?.map;
    operator.write_files().await?;
    operator.write_files().await?;

    let node = operator.rng.random_range(0..machines.states.len());
    let state = &machines.states[node];
    // After a crash of all nodes, the corrupt replica may be elected.
    let stopped = if operator.rng.random() { machines.all() } else { vec![node] };
    machines.stop(&stopped, &mut operator.rng).await;
    for group in &map.groups {
        let Some(store) = state.records.group(group.id) else { continue };
        let all = records::collect(&*store, &[], usize::MAX).map_err(unavailable)?;
        if let Some((key, _)) = all.choose(&mut operator.rng) {
            state.rot.corrupt(group.id, key.clone());
        }
    }
    machines.start(&stopped).await;
    operator.faults.crashes += stopped.len() as u64;

    for _ in 0..operator.rng.random_range(0..3) {
        operator.pause(6000).await;
        machines.stop(&[node], &mut operator.rng).await;
        machines.start(&[node]).await;
        operator.faults.crashes += 1;
    }

    repeat(async || match state.rot.first_group() {
        Some(group) => Err(unavailable(format!("a corrupt record of group {group} has not been found"))),
        None => Ok(()),
    })
    .await
}
