//! The drill in which data moves to a tier and back under faults.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::seq::IteratorRandom;
use weft_client::fs::Fs;
use weft_client::storage::{StorageCommand, Tier, TierId};
use weft_client::{Client, Cred, Name, Refusal, Volume};

use super::{Operator, POLL_INTERVAL, WAIT_TIMEOUT, unavailable};
use crate::invariants::locators;
use crate::run::Violation;
use crate::state::NodeState;
use crate::store::{self, StoreFaults};
use crate::world;

pub(super) const TIER: TierId = TierId(1 << 63);
const ROUNDS: u32 = 5;
const FILES_PER_ROUND: u32 = 5;

/// What each path must read as.
pub(super) type Files = BTreeMap<String, Bytes>;

pub(super) async fn move_data(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    machines.start(&machines.all()).await;
    operator.wait_healthy().await?;
    let client = operator.connect().await?;
    let fs = Fs::new(client.clone(), Cred::root());
    let volume = client.create_volume("data", 3, Some(b"/data")).await.map_err(unavailable)?;
    create_tier(&client).await?;
    client.set_retention(Duration::ZERO).await.map_err(unavailable)?;

    let mut files = Files::new();
    for round in 0..ROUNDS {
        change_files(operator, &fs, &volume, round, &mut files).await?;
        store::get().turn(faults(operator));
        set_rule(&volume, round == 0 || operator.rng.random_bool(0.7)).await?;

        operator.pause(3000).await;
        if operator.rng.random_bool(0.6) {
            operator.crash_a_node().await;
        }
        operator.pause(3000).await;
        operator.faults.reads += read(&fs, &files, true).await?;

        store::get().turn(StoreFaults::default());
        operator.wait_healthy().await?;
        locators::check(&machines.states)?;
    }

    set_rule(&volume, true).await?;
    settle(&volume, true).await?;
    if locators::check(&machines.states)? == 0 {
        return Err(unavailable("no chunk is in the tier"));
    }
    operator.faults.reads += read(&fs, &files, false).await?;
    crate::invariants::fsck::check().await?;

    set_rule(&volume, false).await?;
    settle(&volume, false).await?;
    wait_for_empty_store(&machines.states, &volume).await?;
    operator.faults.reads += read(&fs, &files, false).await?;
    client.close().await.map_err(unavailable)
}

pub(super) async fn create_tier(client: &Client) -> Result<(), Violation> {
    add_tier(client, TIER, "cold", 200 << 10).await
}

pub(super) async fn add_tier(client: &Client, id: TierId, name: &str, cache_bytes: u64) -> Result<(), Violation> {
    let mut tier = Tier::default();
    tier.id = id;
    tier.name = name.into();
    tier.cache_bytes = cache_bytes;

    if let Some((node, why)) = client.probe_tier(&tier, true).await.map_err(unavailable)?.first() {
        return Err(unavailable(format!("node {node} cannot use the tier: {why}")));
    }
    client.change_storage(StorageCommand::PutTier(tier)).await.map(drop).map_err(unavailable)
}

pub(super) async fn set_rule(volume: &Volume, is_cold: bool) -> Result<(), Violation> {
    let command = match is_cold {
        true => StorageCommand::SetRule { volume: volume.id(), tier: TIER, after_s: 0 },
        false => StorageCommand::ClearRule { volume: volume.id() },
    };
    volume.client().change_storage(command).await.map(drop).map_err(unavailable)
}

pub(super) fn faults(operator: &mut Operator) -> StoreFaults {
    let delay = Duration::from_secs(3);
    match operator.rng.random_range(0..5) {
        0 => StoreFaults { refused: 1000, ..StoreFaults::default() },
        1 => StoreFaults { slow: 500, delay, ..StoreFaults::default() },
        _ => StoreFaults { refused: 150, reply_lost: 100, postponed: 100, slow: 250, delay },
    }
}

/// Adds, replaces and removes files, and sometimes takes a snapshot.
async fn change_files(
    operator: &mut Operator,
    fs: &Fs,
    volume: &Volume,
    round: u32,
    files: &mut Files,
) -> Result<(), Violation> {
    let is_live = |path: &&String| !path.contains(".snapshot");
    if let Some(path) = files.keys().filter(is_live).choose(&mut operator.rng).cloned() {
        fs.remove_file(&path).await.map_err(unavailable)?;
        files.remove(&path);
    }

    for _ in 0..FILES_PER_ROUND {
        let path = format!("/data/f{}", operator.rng.random_range(0..3 * FILES_PER_ROUND));
        let data = operator.bulk();
        fs.write(&path, &data).await.map_err(unavailable)?;
        files.insert(path, data);
        operator.faults.acknowledged += 1;
    }

    if round == 1 {
        let name = Name::parse("kept").map_err(unavailable)?;
        volume.take_snapshot(&Cred::root(), name, &[]).await.map_err(unavailable)?;
        files.extend(
            files.clone().into_iter().map(|(path, data)| (path.replace("/data/", "/data/.snapshot/kept/"), data)),
        );
    }
    Ok(())
}

/// Reads all files at once. While data `may_be_offline`, a read may fail for that reason, but never return other bytes.
pub(super) async fn read(fs: &Fs, files: &Files, may_be_offline: bool) -> Result<u64, Violation> {
    let read_one = async |(path, expected): (&String, &Bytes)| match fs.read(path).await {
        Ok(data) if data == expected => Ok(1),
        Err(error) if may_be_offline && error.cause.refusal().is_some_and(Refusal::is_offline) => Ok(0),
        Ok(_) => Err(Violation { invariant: locators::INVARIANT, what: format!("{path} has other bytes") }),
        Err(error) => Err(Violation { invariant: locators::INVARIANT, what: format!("{path}: {error}") }),
    };
    futures::future::join_all(files.iter().map(read_one)).await.into_iter().sum()
}

pub(super) async fn settle(volume: &Volume, is_cold: bool) -> Result<(), Violation> {
    let serial = volume.client().storage_directory().await.map_err(unavailable)?.rule(volume.info().space);
    let started = world::now();
    loop {
        let usage = volume.storage_usage().await.map_err(unavailable)?;
        if usage.as_ref().map_or(!is_cold, |usage| usage.rule == serial && usage.left_bytes == 0) {
            return Ok(());
        }
        if world::now() - started > WAIT_TIMEOUT {
            return Err(unavailable(format!("the data does not move: {usage:?}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn wait_for_empty_store(nodes: &[NodeState], volume: &Volume) -> Result<(), Violation> {
    let left = || locators::settled_objects(nodes, volume.info().group, volume.info().space);
    let started = world::now();
    while !left().is_empty() {
        if world::now() - started > WAIT_TIMEOUT {
            let what = format!("objects outlive their chunks: {:?}", left());
            return Err(Violation { invariant: locators::INVARIANT, what });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
