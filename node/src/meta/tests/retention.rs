//! The log is kept for members that are absent or receive a snapshot.

use std::sync::atomic::Ordering;
use std::time::Duration;

use weft_core::entry::Command;
use weft_core::ids::{Ino, VolumeId};
use weft_core::name::Name;
use weft_core::namespace::op::Op;

use super::cluster::{Cluster, eventually, quick};
use crate::meta::disk_space::shortage;
use crate::meta::raft::{Pressure, Room};
use crate::settings::RaftSettings;

/// Appends entries, and leaves time to purge them.
async fn write(cluster: &Cluster, entries: u32) {
    for _ in 0..entries {
        cluster.take(1).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
}

fn installed_snapshots(cluster: &Cluster, at: usize) -> u64 {
    cluster.nodes[at].stores.wipes.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn a_stopped_member_needs_no_snapshot_even_from_another_leader() {
    let mut cluster = Cluster::three(RaftSettings { snapshot_every: 10, keep_logs: 2, ..quick() }).await;
    let stopped = cluster.leader().await;
    cluster.stop(stopped).await;
    write(&cluster, 40).await;

    let second = cluster.leader().await;
    cluster.stop(second).await;
    cluster.start(stopped).await;
    write(&cluster, 1).await;
    cluster.start(second).await;

    cluster.settle_and_purge().await;
    assert_eq!(installed_snapshots(&cluster, stopped), 0);
}

#[tokio::test(start_paused = true)]
async fn only_a_full_disk_purges_what_a_member_lacks() {
    let mut cluster = Cluster::three(quick()).await;
    let leader = cluster.leader().await;
    cluster.stop((leader + 1) % 3).await;
    let group = cluster.group(leader);
    let missed = group.status().last_log;
    write(&cluster, 20).await;

    for room in [Room::Ample, Room::Scarce] {
        for _ in 0..2 {
            group.consensus().purge_log(Pressure { spared: Some(2), room }).await.unwrap();
            write(&cluster, 0).await;
        }
        assert_eq!(group.status().purged <= missed, room == Room::Ample);
    }
}

/// A cluster, its leader, and a member that has begun a slow installation of a snapshot.
async fn during_transfer() -> (Cluster, usize, usize) {
    let slow = RaftSettings { heartbeat_ms: 2000, election_min_ms: 6000, election_max_ms: 9000, ..quick() };
    let mut cluster = Cluster::three(RaftSettings { snapshot_every: 10, keep_logs: 0, ..slow }).await;
    let leader = cluster.leader().await;
    let behind = (leader + 1) % 3;
    cluster.stop(behind).await;
    write(&cluster, 30).await;
    cluster.settle_and_purge().await;

    cluster.nodes[behind].stores.bulk_latency = Duration::from_secs(90);
    cluster.start(behind).await;
    eventually("the installation", || async { (installed_snapshots(&cluster, behind) > 0).then_some(()) }).await;
    (cluster, leader, behind)
}

#[tokio::test(start_paused = true)]
async fn one_transfer_is_enough_however_long_it_takes_and_on_a_nearly_full_disk() {
    let (cluster, leader, behind) = during_transfer().await;
    for room in [Room::Scarce, Room::Tight, Room::Exhausted].repeat(13) {
        let pressure = Pressure { spared: Some(2), room };
        cluster.group(leader).consensus().purge_log(pressure).await.unwrap();
        write(&cluster, 1).await;
    }
    assert!(cluster.group(leader).consensus().is_sending_snapshot());

    cluster.settle().await;
    assert_eq!(installed_snapshots(&cluster, behind), 1);
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_space_for_a_receivers_log_accepts_only_deletions() {
    let (cluster, leader, behind) = during_transfer().await;
    let group = cluster.group(leader);
    let is_refused = |op| shortage(cluster.groups(leader), &group, op).is_some();
    let change = Op::Revise { dir: Ino(1) };
    let deletion = Op::Discard { dir: Ino(1) };

    cluster.nodes[leader].disk.set_free_bytes(270 << 20);
    write(&cluster, 0).await;
    assert!(!is_refused(&change));

    // The log keeps an entry whatever its outcome.
    for _ in 0..2100 {
        let op = Op::Unlink { parent: Ino(1), name: Name::parse("x".repeat(255)).unwrap() };
        group.propose(None, Command::Op { volume: VolumeId(9), op }).await.unwrap_err();
    }
    assert!(is_refused(&change) && !is_refused(&deletion));

    for _ in 0..40 {
        write(&cluster, 1).await;
    }
    cluster.settle().await;
    write(&cluster, 0).await;
    assert!(!is_refused(&change));
    assert_eq!(installed_snapshots(&cluster, behind), 1);
}
