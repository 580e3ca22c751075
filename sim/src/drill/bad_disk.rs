//! The drill in which one disk turns slow, hangs or fails, with or without a spare node, and then works again.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use weft_client::Cred;
use weft_client::fs::Fs;
use weft_client::health::{self, ClusterState};
use weft_core::ids::NodeId;
use weft_core::site::{MemberState, NodeStatus, Pg};

use super::{Operator, unavailable};
use crate::disk::Behaviour;
use crate::run::Violation;
use crate::site::{self, Site};
use crate::world;

const SLOW_FLUSH: Duration = Duration::from_millis(1500);
const SLOW_READ: Duration = Duration::from_millis(400);
const FILES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Slow,
    SlowReads,
    Hung,
    Failing,
}

pub(super) fn site(site: Site) -> Site {
    Site { meta: 3, repair_after_s: 10, heals: false, ..site }
}

pub(super) async fn degrade_and_recover(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    machines.start(&machines.all()).await;
    operator.wait_healthy().await?;
    operator.write_files().await?;
    let state = operator.wait_healthy().await?;

    let at = operator.rng.random_range(0..machines.states.len());
    let node = state.map.nodes.iter().find(|node| site::node_at(&node.addr) == Some(at));
    let node = node.ok_or_else(|| unavailable(format!("{} has not joined", site::host(at))))?.id;
    let has_spare = machines.states.len() > 3;
    let fault = [Fault::Slow, Fault::SlowReads, Fault::Hung, Fault::Failing][operator.rng.random_range(0..4)];

    tracing::info!(%node, ?fault, has_spare, "drill: bad disk");
    let good = Behaviour::default();
    let disk = &machines.states[at].disk;
    match fault {
        Fault::Slow => disk.behave(Behaviour { flush_min: SLOW_FLUSH, flush_max: SLOW_FLUSH, ..good }),
        Fault::SlowReads => disk.delay_reads(SLOW_READ),
        Fault::Hung => disk.behave(Behaviour { frozen: true, ..good }),
        Fault::Failing => disk.behave(Behaviour { fails: true, ..good }),
    }
    operator.faults.slow_disks += 1;
    write(operator, "before").await?;
    operator.wait_for(|state| (!is_reported(state)).then(|| format!("the {fault:?} disk is not reported"))).await?;

    wait_for_eviction(operator, node, has_spare).await?;
    operator.check_files().await?;

    disk.behave(good);
    disk.delay_reads(Duration::ZERO);
    if fault == Fault::Failing {
        machines.stop(&[at], &mut operator.rng).await;
        machines.start(&[at]).await;
    }
    operator.wait_for(|state| is_reported(state).then(|| "the disk does not return".into())).await.map(drop)
}

/// Checks that writers no longer wait for the node, and that it alone is drained if there is a spare.
async fn wait_for_eviction(operator: &mut Operator, node: NodeId, has_spare: bool) -> Result<(), Violation> {
    let writes_to = |pg: &Pg| pg.members.iter().any(|member| member.replica.node == node && member.state.is_live());
    operator.wait_for(|state| state.map.pgs.iter().any(writes_to).then(|| "the disk is not evicted".into())).await?;

    let took = write(operator, "evicted").await?;
    if took >= SLOW_FLUSH {
        return Err(unavailable(format!("a write takes {took:?} after the eviction")));
    }
    if !has_spare {
        return Ok(());
    }

    let is_drained = |state: &ClusterState| {
        let has_moved = |pg: &Pg| is_whole(pg) && pg.members.iter().all(|member| member.replica.node != node);
        state.map.pgs.iter().all(has_moved)
            && state.map.nodes.iter().all(|other| other.id == node || other.status == NodeStatus::Up)
    };
    operator.wait_for(|state| (!is_drained(state)).then(|| "the disk is not drained".into())).await?;
    operator.faults.drains += 1;
    Ok(())
}

fn is_whole(pg: &Pg) -> bool {
    pg.members.iter().filter(|member| member.state == MemberState::Serving).count() >= usize::from(pg.factor)
}

fn is_reported(state: &ClusterState) -> bool {
    health::judge(state).problems.iter().any(|problem| matches!(problem.kind(), "disk_degraded" | "disk_failed"))
}

/// Writes files of one chunk, and returns the median time.
async fn write(operator: &mut Operator, name: &str) -> Result<Duration, Violation> {
    let client = operator.connect().await?;
    let fs = Fs::new(client.clone(), Cred::root());

    let mut times = Vec::new();
    for number in 0..FILES {
        let path = format!("/{}/{name}{number}", operator.ledger.contents.newest_volume());
        let data: Bytes = operator.bulk().slice(..20 << 10);
        let began = world::now();
        fs.write(&path, &data).await.map_err(unavailable)?;
        times.push(world::now() - began);
        operator.ledger.contents.add(BTreeMap::from([(path, data)]));
    }

    client.close().await.map_err(unavailable)?;
    times.sort_unstable();
    Ok(times[FILES / 2])
}
