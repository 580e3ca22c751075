//! A cluster of a given size serves two equally busy volumes for each node. The busiest node may answer at most 1.25
//! times its share of the requests, so its requests per unit of work fall in proportion to the number of nodes.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures::future::try_join_all;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::health::{self, ClusterState};
use weft_client::{Client, Cred, Error, Ino, Name, Volume};

use crate::run::{Faults, Plan, Violation};
use crate::site::Site;
use crate::{workload, world};

const DIRS_PER_VOLUME: u64 = 50;

/// Runs a plan on `nodes` nodes.
pub fn run(plan: &Plan, nodes: usize) -> (Faults, Result<(), Violation>) {
    let mut rng = SmallRng::seed_from_u64(plan.seed);
    let latency = (Duration::from_millis(1), Duration::from_millis(5));
    let tick = Duration::from_millis(5);
    let drawn = Site::draw(&mut rng, Duration::from_secs(plan.seconds));
    let site = Site { meta: nodes, chunk: nodes, late: None, secure: false, latency, tick, ..drawn };
    let counts = Rc::new(Cell::new(Faults::default()));
    let counted = counts.clone();
    let client = async move { Ok(measure(nodes).await.map(|faults| counted.set(faults))?) };
    let ended = world::run_without_faults(plan, site, rng.random(), client);
    let Faults { acknowledged, busiest_requests, .. } = counts.get();
    let verdict = ended.and_then(|()| match 4 * busiest_requests * nodes as u64 <= 5 * acknowledged {
        true => Ok(()),
        false => Err(format!("one of {nodes} nodes answered {busiest_requests} of {acknowledged} requests")),
    });
    (counts.get(), verdict.map_err(|what| Violation { invariant: "balance", what }))
}

async fn measure(nodes: usize) -> Result<Faults, Error> {
    let (client, _) = workload::connect().await?;
    settle(&client, nodes).await?;
    let mut volumes = Vec::new();
    for nth in 0..2 * nodes {
        volumes.push(client.create_volume(&format!("v{nth}"), 3, None).await?);
    }
    let before = settle(&client, nodes).await?;
    try_join_all(volumes.iter().map(work)).await?;
    let after = settle(&client, nodes).await?;
    let busiest = |count: fn(&weft_client::NodeReport) -> u64| {
        after.reports.iter().map(|(node, report)| count(report) - count(&before.reports[node])).max().unwrap_or(0)
    };
    Ok(Faults {
        acknowledged: volumes.len() as u64 * DIRS_PER_VOLUME,
        busiest_requests: busiest(|report| report.activity.requests),
        busiest_entries: busiest(|report| report.groups.iter().map(|group| group.applied).sum()),
        ..Faults::default()
    })
}

/// Waits until all nodes have joined, the groups have their replicas, and each has its preferred leader.
async fn settle(client: &Client, nodes: usize) -> Result<ClusterState, Error> {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let state = health::gather(client).await?;
        let settled = state.map.groups.iter().skip(1).all(|group| {
            state.leader(group.id).is_some_and(|(node, leader)| {
                node == group.replicas[0].node && leader.voters.len() == group.replicas.len() && !leader.changing
            })
        });
        if settled && state.reports.len() == nodes && state.map.groups.len() > nodes {
            return Ok(state);
        }
    }
}

async fn work(volume: &Volume) -> Result<(), Error> {
    for nth in 0..DIRS_PER_VOLUME {
        volume.mkdir(&Cred::root(), Ino::ROOT, Name::parse(nth.to_string().into_bytes())?, 0o755).await?;
    }
    Ok(())
}
