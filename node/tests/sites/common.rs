//! Runs the nodes of a cluster in one process, with real gRPC over loopback and in-memory disks and records.

use std::sync::Arc;

use weft_core::ids::GroupId;
use weft_core::level::FeatureLevel;
use weft_node::chunk::index::MemoryIndexes;
use weft_node::disk::MemDisk;
use weft_node::env::{Clock, NodeEnv};
use weft_node::identity::DataDir;
use weft_node::node::Node;
use weft_node::real::{RealClock, SystemRng, Udp};
use weft_node::records::RecordStore;
use weft_node::records::memory::MemoryRecords;
use weft_node::settings::Settings;
use weft_node::site::setup;
use weft_proto::link::Tcp;

use crate::patient_settings;
pub(crate) use crate::support::{PATIENCE, until};
use crate::support::{capture_logs, free_port};

pub(crate) struct Machine {
    pub(crate) node: Node,
    pub(crate) disk: MemDisk,
    pub(crate) records: MemoryRecords,
}

/// Starts a node that creates a cluster, or joins that of `peer`.
pub(crate) async fn machine(peer: Option<&str>) -> Machine {
    machine_with(peer, |_| ()).await
}

/// Like `machine`, with modified settings.
pub(crate) async fn machine_with(peer: Option<&str>, change: fn(&mut Settings)) -> Machine {
    machine_at(peer, Arc::new(RealClock), change).await
}

/// Like `machine_with`, with a custom clock.
pub(crate) async fn machine_at(peer: Option<&str>, clock: Arc<dyn Clock>, change: fn(&mut Settings)) -> Machine {
    machine_of_level(peer, clock, change, FeatureLevel::MAX).await
}

/// Like `machine_at`, but a new cluster starts at the given feature level.
pub(crate) async fn machine_of_level(
    peer: Option<&str>,
    clock: Arc<dyn Clock>,
    change: fn(&mut Settings),
    level: FeatureLevel,
) -> Machine {
    capture_logs();
    let port = free_port();
    let disk = MemDisk::new();
    let records = MemoryRecords::default();
    let mut settings = Settings { listen: format!("127.0.0.1:{port}"), http: String::new(), ..patient_settings() };
    change(&mut settings);
    let env = NodeEnv {
        clock,
        dice: Arc::new(SystemRng),
        disk: Arc::new(disk.clone()),
        dial: Arc::new(Tcp),
        listen: Arc::new(Tcp),
        datagrams: Arc::new(Udp),
        records: Arc::new(records.clone()),
        indexes: Arc::new(MemoryIndexes),
    };
    match peer {
        None => {
            let identity = setup::init(&settings, "test", 1, 3, &env).await.expect("init");
            DataDir(&disk).set_identity_at(&identity, level).await.expect("set the level");
        }
        Some(peer) => drop(setup::join(&settings, peer, &env).await.expect("join")),
    }
    Machine { node: Node::start(settings, env).await.expect("start the node"), disk, records }
}

/// The record store of a node's replica of a group.
pub(crate) fn store_of(machine: &Machine, group: GroupId) -> Arc<dyn RecordStore> {
    machine.records.group(group).expect("a replica")
}
