//! The drill in which the clock of one node or of all is wrong by hours or years, and is then corrected.

use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use weft_client::fs::Fs;
use weft_client::health::{self, ClusterState, Problem};
use weft_client::releases::HeldReleases;
use weft_client::{Client, Cred, Schedule, Snapshot, Timestamp};
use weft_core::site::ROOT_VOLUME;
use weft_node::env::Clock;

use super::second_fault::SecondFault;
use super::{Operator, repeat, unavailable};
use crate::det;
use crate::run::Violation;
use crate::state::SimClock;

const INVARIANT: &str = "a clock that was wrong does no lasting harm";
const HOUR_S: i64 = 3600;
const DAY_S: i64 = 24 * HOUR_S;
const YEAR_S: i64 = 365 * DAY_S;

/// Shorter than any step.
const RETENTION: Duration = Duration::from_secs(3600);
/// The snapshot of any later hour would displace the first one. A drill ends within its first hour.
const SCHEDULE: Schedule = Schedule { hourly: 1, daily: 0, weekly: 0, monthly: 0 };
const DELETED: &str = "deleted";
const DELETED_AT: &str = "/deleted";
const DELETED_FILE: &str = "/deleted/file";
/// About how long the cluster takes to recover from the correction.
const RECOVERY_MS: u64 = 2000;

pub(super) async fn step_and_correct(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    machines.start(&machines.all()).await;
    operator.wait_healthy().await?;

    let client = operator.connect().await?;
    schedule(&client, ROOT_VOLUME).await.map_err(unavailable)?;
    operator.write_files().await?;
    let data = operator.bulk();
    delete_a_volume(&client, machines.site.replication, &data).await?;
    let before = wait_for_snapshot(&client, ROOT_VOLUME).await?;

    // Its first snapshot is usually taken while the clock is wrong.
    let newest = operator.ledger.contents.newest_volume().to_string();
    schedule(&client, &newest).await.map_err(unavailable)?;
    client.close().await.map_err(unavailable)?;

    let one = operator.rng.random_range(0..machines.states.len());
    let nodes = if operator.rng.random_bool(0.5) { machines.all() } else { vec![one] };
    run_with_wrong_clocks(operator, &nodes).await?;

    let fault = SecondFault::maybe_crash(operator, &machines, &machines.all(), RECOVERY_MS);
    fault.during(set_clocks(operator, &nodes, 0)).await;
    // Nodes may refuse each other until they have renewed their certificates.
    repeat(async || operator.wait_healthy().await).await?;
    operator.wait_for(clock_problem).await?;

    let fs = Fs::new(operator.connect().await?, Cred::root());
    for dir in [String::new(), format!("/{newest}")] {
        repeat(async || check_time_of_new_file(&fs, &dir).await).await?;
    }
    wait_for_snapshot(fs.client(), &newest).await?;
    if wait_for_snapshot(fs.client(), ROOT_VOLUME).await?.id != before.id {
        return Err(harmed(format!("the scheduled snapshot {:?} is gone", before.name)));
    }
    check_undelete(&fs, &data).await?;
    fs.client().close().await.map_err(unavailable)
}

async fn run_with_wrong_clocks(operator: &mut Operator, nodes: &[usize]) -> Result<(), Violation> {
    let error_s = draw_error_s(&mut operator.rng);
    set_clocks(operator, nodes, error_s).await;
    operator.faults.clock_jumps += nodes.len() as u64;

    // To a node whose clock is ahead, certificates and capabilities have expired.
    if error_s < 0 || !operator.machines.site.secure {
        let lacks = |state: &ClusterState| clock_problem(state).is_none().then(|| "no clock is reported".to_string());
        operator.wait_for(lacks).await?;
        operator.write_files().await?;
    }

    let lasts_s = if operator.rng.random_bool(0.1) { 60..150 } else { 2..15 };
    tokio::time::sleep(Duration::from_secs(operator.rng.random_range(lasts_s))).await;
    Ok(())
}

/// Hours, months or years, mostly ahead; or back to 1970.
fn draw_error_s(rng: &mut SmallRng) -> i64 {
    let size_s = match rng.random_range(0..7) {
        0 => return -(det::EPOCH_S as i64),
        1 | 2 => rng.random_range(2 * HOUR_S..2 * DAY_S),
        3 | 4 => rng.random_range(30 * DAY_S..YEAR_S),
        _ => rng.random_range(YEAR_S..20 * YEAR_S),
    };
    if rng.random_bool(0.7) { size_s } else { -size_s }
}

/// While the nodes run, or across a restart.
async fn set_clocks(operator: &mut Operator, nodes: &[usize], error_s: i64) {
    let machines = operator.machines.clone();
    if operator.rng.random_bool(0.5) {
        machines.stop(nodes, &mut operator.rng).await;
    }

    tracing::info!(?nodes, error_s, "drill: set the clocks");
    for node in nodes {
        machines.states[*node].clock.set_ahead(error_s * 1_000_000_000);
    }
    machines.start(nodes).await;
}

fn clock_problem(state: &ClusterState) -> Option<String> {
    let mut problems = health::judge(state).problems.into_iter();
    let found = problems.find(|problem| matches!(problem, Problem::ClockSkewed { .. } | Problem::ClockJumped { .. }));
    found.map(|problem| problem.to_string())
}

async fn schedule(client: &Client, volume: &str) -> weft_client::Result<()> {
    client.volume(volume).await?.schedule_snapshots(&Cred::root(), SCHEDULE).await
}

/// Waits until a volume has a scheduled snapshot that is not from the future, and returns the oldest.
async fn wait_for_snapshot(client: &Client, name: &str) -> Result<Snapshot, Violation> {
    let volume = client.volume(name).await.map_err(unavailable)?;
    let is_wanted = |snapshot: &&Snapshot| {
        snapshot.name.as_bytes().starts_with(b"auto-") && !snapshot.made.is_ahead_of(right_time())
    };
    repeat(async || {
        let all = volume.snapshots(&Cred::root()).await.map_err(unavailable)?;
        let found = all.iter().find(is_wanted).cloned();
        found.ok_or_else(|| harmed(format!("the schedule of {name} has stopped: {all:?}")))
    })
    .await
}

async fn delete_a_volume(client: &Client, replication: u8, data: &Bytes) -> Result<(), Violation> {
    client.set_retention(RETENTION).await.map_err(unavailable)?;
    client.create_volume(DELETED, replication, Some(DELETED_AT.as_bytes())).await.map_err(unavailable)?;
    Fs::new(client.clone(), Cred::root()).write(DELETED_FILE, data).await.map_err(unavailable)?;
    client.trash_volume(DELETED, HeldReleases::Keep).await.map_err(unavailable)
}

async fn check_undelete(fs: &Fs, data: &Bytes) -> Result<(), Violation> {
    let trash = fs.client().trash().await.map_err(unavailable)?;
    let deleted = trash.volumes.first().ok_or_else(|| harmed("the deleted volume was purged"))?;
    fs.client().undelete_volume(deleted, DELETED, Some(DELETED_AT.as_bytes())).await.map_err(harmed)?;

    let found = fs.read(DELETED_FILE).await.map_err(harmed)?;
    if found == *data { Ok(()) } else { Err(harmed(format!("{DELETED_FILE} has other bytes"))) }
}

async fn check_time_of_new_file(fs: &Fs, dir: &str) -> Result<(), Violation> {
    let path = format!("{dir}/new");
    fs.write(&path, "new").await.map_err(unavailable)?;
    let attr = fs.metadata(&path).await.map_err(unavailable)?;

    let now = right_time();
    let is_wrong = |time: &Timestamp| time.is_ahead_of(now) || now.is_ahead_of(*time);
    match [attr.btime, attr.ctime, attr.mtime].into_iter().find(is_wrong) {
        Some(time) => Err(harmed(format!("at {now:?}, {path} gets the time {time:?}"))),
        None => Ok(()),
    }
}

fn right_time() -> Timestamp {
    SimClock::default().now()
}

fn harmed(what: impl ToString) -> Violation {
    Violation { invariant: INVARIANT, what: what.to_string() }
}
