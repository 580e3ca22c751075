//! The drill in which a lazy mirror follows promotions. Its source moves the same data to a tier and back meanwhile.

use std::time::Duration;

use rand::RngExt;
use weft_client::fs::Fs;
use weft_client::storage::{LazyMirror, StorageCommand};
use weft_client::{Client, ConnectOptions, Cred, Volume};

use super::tier::{self, Files};
use super::{Operator, WAIT_TIMEOUT, unavailable};
use crate::invariants::liveness;
use crate::net::DatagramFaults;
use crate::run::Violation;
use crate::store::{self, StoreFaults};
use crate::{trust, world};

const VERSIONS: u32 = 4;
const FILES_PER_VERSION: u32 = 3;
const ALIAS: &str = "/models/@champion";
/// Short, so that the link is cut right after the alias has moved.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

const LOSSY: DatagramFaults = DatagramFaults { lost: 50, doubled: 20, late: 50, late_by: Duration::from_millis(50) };
const CUT: DatagramFaults = DatagramFaults { lost: 1000, ..LOSSY };

pub(super) async fn follow_promotions(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    machines.start(&machines.all()).await;
    operator.wait_healthy().await?;
    let mut options = ConnectOptions::new(machines.remote.iter().flat_map(|remote| remote.addrs()));
    options.deadline = liveness::RECOVERY_TIMEOUT;
    let hub = Fs::new(Client::connect(options, trust::elsewhere()).await.map_err(unavailable)?, Cred::root());
    let edge = Fs::new(operator.connect().await?, Cred::root());

    let source = hub.client().create_volume("models", 1, Some(b"/models")).await.map_err(unavailable)?;
    tier::create_tier(hub.client()).await?;
    let mirror = mirror(hub.client(), edge.client()).await.map_err(unavailable)?;

    let mut all = Files::new();
    for version in 1..=VERSIONS {
        let files = promote(operator, &hub, version).await.map_err(unavailable)?;
        tier::set_rule(&source, operator.rng.random_bool(0.6)).await?;
        store::get().turn(tier::faults(operator));
        machines.datagrams.turn(if operator.rng.random_bool(0.5) { CUT } else { LOSSY });
        if operator.rng.random_bool(0.4) {
            operator.crash_a_node().await;
        }

        store::get().turn(StoreFaults::default());
        machines.datagrams.turn(LOSSY);
        wait_for_version(&edge, version).await?;
        machines.datagrams.turn(CUT);
        operator.faults.reads += tier::read(&edge, &files, false).await?;

        all.extend(files);
        operator.faults.reads += tier::read(&edge, &all, true).await?;
    }

    machines.datagrams.turn(DatagramFaults::default());
    wait_until_only_kept(&mirror, &all).await?;
    operator.faults.reads += tier::read(&edge, &all, false).await?;
    edge.client().close().await.and(hub.client().close().await).map_err(unavailable)
}

async fn mirror(hub: &Client, edge: &Client) -> weft_client::Result<Volume> {
    let mut source = hub.trust_bundle().await?;
    source.name = "hub".into();
    edge.trust_site(&source).await?;
    hub.trust_site(&edge.trust_bundle().await?).await?;

    let mut settings = LazyMirror::default();
    settings.site = source.site;
    settings.source = "models".into();
    settings.cache_bytes = 200 << 10;
    let volume = edge.create_lazy_mirror("models", 3, settings, b"/models").await?;

    let keep = StorageCommand::Keep { volume: volume.id(), add: vec!["@champion".into()], remove: Vec::new() };
    edge.change_storage(keep).await.map(|_| volume)
}

/// Writes a version, and moves the alias to it.
async fn promote(operator: &mut Operator, hub: &Fs, version: u32) -> weft_client::fs::Result<Files> {
    hub.create_dir(format!("/models/{version}")).await?;
    let mut files = Files::new();
    for number in 0..FILES_PER_VERSION {
        let path = format!("/models/{version}/{number}");
        let data = operator.bulk();
        hub.write(&path, &data).await?;
        files.insert(path, data);
        operator.faults.acknowledged += 1;
    }

    hub.symlink(version.to_string(), "/models/next").await?;
    hub.rename("/models/next", ALIAS).await.map(|()| files)
}

async fn wait_for_version(edge: &Fs, version: u32) -> Result<(), Violation> {
    let started = world::now();
    while !edge.read_link(ALIAS).await.is_ok_and(|target| target.as_os_str() == version.to_string().as_str()) {
        if world::now() - started > WAIT_TIMEOUT {
            return Err(unavailable(format!("version {version} does not reach the mirror")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The earlier versions give up their replicas, and the link is up again.
async fn wait_until_only_kept(mirror: &Volume, all: &Files) -> Result<(), Violation> {
    let newest = all.iter().filter(|(path, _)| path.starts_with(&format!("/models/{VERSIONS}/")));
    let kept_bytes: u64 = newest.map(|(_, data)| data.len() as u64).sum();

    let started = world::now();
    loop {
        let usage = mirror.storage_usage().await.map_err(unavailable)?;
        let target = mirror.mirror_state(&Cred::root()).await.map_err(unavailable)?.target;
        let is_linked = target.is_some_and(|target| target.trouble.is_none());
        if is_linked && usage.as_ref().is_some_and(|usage| usage.local_bytes == kept_bytes && usage.left_bytes == 0) {
            return Ok(());
        }
        if world::now() - started > WAIT_TIMEOUT {
            return Err(unavailable(format!("{kept_bytes} bytes are kept, but the mirror has {usage:?}")));
        }
        tokio::time::sleep(super::POLL_INTERVAL).await;
    }
}
