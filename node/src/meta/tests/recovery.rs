//! Recovery of lost state from the log or from a snapshot, and the errors when neither is possible.

use std::path::Path;

use bytes::Bytes;
use tonic::Code;
use weft_core::ids::{NodeId, ReplicaId};
use weft_core::site::{ClusterMap, Group};
use weft_proto::pb::raft_client::RaftClient;
use weft_proto::pb::{RaftMessage, Replica};
use weft_proto::{PROTOCOL, link};

use super::cluster::{Cluster, GROUP, TestNode, eventually, quick};
use crate::env::Disk;
use crate::meta::log_reset;
use crate::settings::RaftSettings;

/// Frequent Raft snapshots and almost no log retention.
fn short_log() -> RaftSettings {
    RaftSettings { snapshot_every: 50, keep_logs: 1, ..quick() }
}

#[tokio::test(start_paused = true)]
async fn state_survives_a_restart_of_all_nodes() {
    let mut cluster = Cluster::three(quick()).await;
    let first = cluster.take(10).await;
    for at in 0..3 {
        cluster.stop(at).await;
    }
    for at in 0..3 {
        cluster.start(at).await;
    }
    assert!(cluster.take(1).await >= first + 10);
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn lost_records_are_replayed_from_the_log() {
    let mut cluster = Cluster::three(quick()).await;
    cluster.take(10).await;
    let lost = (cluster.leader().await + 1) % 3;
    cluster.stop(lost).await;
    cluster.nodes[lost].stores.lose(GROUP);
    cluster.start(lost).await;
    cluster.take(1).await;
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_behind_the_purged_log_gets_a_snapshot() {
    let mut cluster = Cluster::three(short_log()).await;
    let behind = (cluster.leader().await + 1) % 3;
    cluster.stop(behind).await;
    for _ in 0..300 {
        cluster.take(1).await;
    }
    let leader = cluster.leader().await;
    let purged = eventually("the log to be purged", || async {
        Some(cluster.group(leader).status().purged).filter(|purged| *purged > 100)
    })
    .await;
    cluster.start(behind).await;
    cluster.settle().await;
    assert!(cluster.group(behind).status().purged >= purged, "it caught up from a snapshot");
    cluster.stop(behind).await;
    cluster.start(behind).await;
    cluster.take(1).await;
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_requests_a_snapshot_for_records_lost_beyond_the_log() {
    let mut cluster = Cluster::three(short_log()).await;
    for _ in 0..200 {
        cluster.take(1).await;
    }
    cluster.settle_and_purge().await;
    let lost = (cluster.leader().await + 1) % 3;
    cluster.stop(lost).await;
    cluster.nodes[lost].stores.lose(GROUP);
    cluster.start(lost).await;
    assert!(cluster.group(lost).status().rebuilding);
    cluster.take(1).await;
    cluster.settle().await;
    assert!(!cluster.group(lost).status().rebuilding);
    // It is a full member again: it forms a quorum with one other.
    let other = (0..3).find(|at| *at != lost).expect("there are three");
    cluster.stop(other).await;
    cluster.take(1).await;
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_lost_its_records_and_lags_behind_the_log_recovers() {
    let mut cluster = Cluster::three(short_log()).await;
    for _ in 0..200 {
        cluster.take(1).await;
    }
    cluster.settle_and_purge().await;
    let lost = (cluster.leader().await + 1) % 3;
    cluster.stop(lost).await;
    for _ in 0..300 {
        cluster.take(1).await;
    }
    cluster.nodes[lost].stores.lose(GROUP);
    // Two snapshots are now sent to it. The unrequested one must not block the requested one.
    cluster.start(lost).await;
    cluster.take(1).await;
    cluster.settle().await;
    assert!(!cluster.group(lost).status().rebuilding);
}

#[tokio::test(start_paused = true)]
async fn a_replica_without_records_does_not_lead() {
    let mut cluster = Cluster::three(short_log()).await;
    for _ in 0..200 {
        cluster.take(1).await;
    }
    cluster.settle_and_purge().await;
    for at in 0..3 {
        cluster.stop(at).await;
    }
    cluster.nodes[0].stores.lose(GROUP);
    cluster.start(0).await;
    cluster.start(1).await;
    let leader = cluster.leader().await;
    assert_eq!(leader, 1);
    cluster.take(1).await;
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn misaddressed_messages_are_rejected_with_the_reason() {
    let cluster = Cluster::three(quick()).await;
    let replica = cluster.replica(0);
    let wire = Replica { node: replica.node.0, incarnation: replica.incarnation.0 };
    let good = RaftMessage {
        protocol: PROTOCOL,
        site: 1,
        group: 0,
        from: Some(Replica { node: 2, incarnation: 2 }),
        to: Some(wire),
        kind: 1,
        body: Bytes::from_static(b"garbage"),
        ..RaftMessage::default()
    };
    let addr = cluster.addr(0);
    let channel = link::channel(std::sync::Arc::new(crate::test_net::TestNet), &addr).expect("an address");
    let mut client = RaftClient::new(channel);
    let cases = [
        (RaftMessage { protocol: 99, ..good.clone() }, "protocol version 99"),
        (RaftMessage { site: 7, ..good.clone() }, "this is cluster 1, not 7"),
        (RaftMessage { to: Some(Replica { incarnation: 3, ..wire }), ..good.clone() }, "this is replica"),
        (RaftMessage { to: None, ..good.clone() }, "has no recipient"),
        (RaftMessage { group: 9, ..good.clone() }, "does not serve group 9"),
        (RaftMessage { kind: 77, ..good.clone() }, "raft message kind 77"),
        (good, "malformed vote request"),
    ];
    for (message, expected) in cases {
        let status = client.call(message).await.expect_err("the message is rejected");
        assert!(status.message().contains(expected), "{status}");
        assert_ne!(status.code(), Code::Ok);
    }
    cluster.take(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_recovers_from_a_transient_disk_failure() {
    for leads in [false, true] {
        let cluster = Cluster::three(quick()).await;
        cluster.take(1).await;
        let leader = cluster.leader().await;
        let faulty = if leads { leader } else { (leader + 1) % 3 };
        cluster.nodes[faulty].disk.fail_writes(Some(std::io::ErrorKind::StorageFull));
        for _ in 0..10 {
            cluster.take(1).await;
        }
        cluster.nodes[faulty].disk.fail_writes(None);
        cluster.take(1).await;
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_replica_starts_on_a_failed_log() {
    let cluster = Cluster::three(quick()).await;
    cluster.take(1).await;
    let faulty = (cluster.leader().await + 1) % 3;
    cluster.nodes[faulty].disk.fail_writes(Some(std::io::ErrorKind::StorageFull));
    cluster.take(1).await;
    // The entries appended meanwhile exist only in memory.
    eventually("the replica to be closed", || async { cluster.groups(faulty).group(GROUP).is_none().then_some(()) })
        .await;
    let opened = cluster.groups(faulty).ensure(GROUP).await;
    assert!(opened.is_err(), "a message from the leader must not open it");
    cluster.nodes[faulty].disk.fail_writes(None);
    eventually("the log to be reopened from disk", || async { cluster.groups(faulty).ensure(GROUP).await.ok() }).await;
    cluster.take(1).await;
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn an_exceeded_disk_quota_is_not_a_failed_disk() {
    let cluster = Cluster::three(quick()).await;
    let full = (cluster.leader().await + 1) % 3;
    cluster.nodes[full].disk.fail_writes(Some(std::io::ErrorKind::QuotaExceeded));
    eventually("the replica to stop", || async {
        cluster.take(1).await;
        cluster.groups(full).group(GROUP).is_none().then_some(())
    })
    .await;
    assert_eq!(cluster.groups(full).log_failed(), None);
    cluster.nodes[full].disk.fail_writes(None);
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn the_duration_of_a_log_failure_is_reported_until_it_ends() {
    let cluster = Cluster::three(quick()).await;
    cluster.take(1).await;
    let faulty = (cluster.leader().await + 1) % 3;
    assert_eq!(cluster.groups(faulty).log_failed_ms(), 0);
    cluster.nodes[faulty].disk.fail_writes(Some(std::io::ErrorKind::Other));
    for least in [1, 500] {
        eventually("the log to be reported as failed", || async {
            cluster.take(1).await;
            (cluster.groups(faulty).log_failed_ms() >= least).then_some(())
        })
        .await;
    }
    cluster.nodes[faulty].disk.fail_writes(None);
    eventually("the log to recover", || async { (cluster.groups(faulty).log_failed_ms() == 0).then_some(()) }).await;
    cluster.take(1).await;
    cluster.settle().await;
}

/// Flips bits at the given distances before the end of the data in the log's last segment.
async fn flip_in_log(node: &TestNode, before_end: &[usize]) {
    let dir = Path::new(log_reset::LOG_DIR);
    let names = node.disk.list(dir).await.expect("the log directory");
    let ends = names.iter().filter_map(|name| {
        let path = dir.join(name);
        let end = node.disk.bytes(&path)[4096..].iter().rposition(|byte| *byte != 0)?;
        Some((path, 4096 + end))
    });
    let (path, end) = ends.max().expect("a segment with records");
    // Flip two bytes, because one may be in a record's padding, which is not checked.
    before_end
        .iter()
        .flat_map(|before| [end - before, end - before - 8])
        .for_each(|at| node.disk.corrupt(&path, at, 4));
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_corrupt_log_discards_it_and_rejoins_as_a_new_member() {
    let mut cluster = Cluster::three(quick()).await;
    for _ in 0..20 {
        cluster.take(1).await;
    }
    cluster.settle().await;
    let hurt = (cluster.leader().await + 1) % 3;
    let before = cluster.replica(hurt);
    cluster.stop(hurt).await;
    flip_in_log(&cluster.nodes[hurt], &[600]).await;
    cluster.start(hurt).await;
    assert_eq!(cluster.groups(hurt).lost_logs(), 1);
    let after = cluster.replica(hurt);
    assert_ne!(before, after, "the node has a new Raft identity");
    cluster.members(&[0, 1, 2]).await;
    cluster.take(1).await;
    cluster.settle().await;
    let status = cluster.group(cluster.leader().await).status();
    assert!(status.voters.contains(&after) && !status.voters.contains(&before), "{status:?}");
    // The old log is kept for inspection.
    let kept =
        cluster.nodes[hurt].disk.list(Path::new(log_reset::QUARANTINE_DIR)).await.expect("the quarantine directory");
    assert!(kept.iter().any(|name| name.starts_with("1-segment-")), "{kept:?}");
    // It keeps its new identity across a restart, and forms a quorum with one other node.
    cluster.stop(hurt).await;
    cluster.start(hurt).await;
    assert_eq!((cluster.replica(hurt), cluster.groups(hurt).lost_logs()), (after, 1));
    let other = (0..3).find(|at| *at != hurt).expect("there are three");
    cluster.stop(other).await;
    cluster.take(1).await;
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn a_running_leader_discards_a_log_that_becomes_corrupt() {
    for _ in 0..10 {
        if corrupt_a_leaders_log().await {
            return;
        }
    }
    panic!("none of ten leaders discarded its log");
}

/// Returns `false` if another node, with an intact log, took over before the corrupt one was read, as can happen on a
/// loaded machine.
async fn corrupt_a_leaders_log() -> bool {
    let patient = RaftSettings { cache_mib: 0, election_min_ms: 4000, election_max_ms: 8000, ..quick() };
    let mut cluster = Cluster::three(patient).await;
    cluster.take(1).await;
    cluster.settle().await;
    let leader = cluster.leader().await;
    let behind = (leader + 1) % 3;
    cluster.stop(behind).await;
    let first = cluster.take(1).await;
    for _ in 0..20 {
        cluster.take(1).await;
    }
    // Flip them all at once: a running node discards the log at the first corrupt record that it reads.
    flip_in_log(&cluster.nodes[leader], &[250, 400, 550, 700]).await;
    // The leader reads these entries on each attempt to reach the lagging node. That node stays down, because it might
    // be sent entries that were read before the corruption.
    let lost = || cluster.groups(leader).lost_logs() == 1;
    let is_lost = eventually("the log to be discarded", || async {
        let another = cluster.group((leader + 2) % 3).leading();
        // It may have lost leadership along with the log.
        if lost() { Some(true) } else { another.then_some(false) }
    })
    .await;
    if !is_lost {
        return false;
    }
    cluster.start(behind).await;
    cluster.members(&[0, 1, 2]).await;
    assert_eq!(cluster.take(1).await, first + 21, "no acknowledged entry is lost");
    cluster.settle().await;
    true
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_log_is_kept_if_it_is_the_only_copy_of_a_group() {
    let mut cluster = Cluster::new(1, quick()).await;
    cluster.begin().await;
    for _ in 0..10 {
        cluster.take(1).await;
    }
    let me = cluster.replica(0);
    cluster.stop(0).await;
    flip_in_log(&cluster.nodes[0], &[300]).await;
    let node = &cluster.nodes[0];
    let map = |replicas: Vec<_>| ClusterMap {
        version: 9,
        groups: vec![Group { id: GROUP, replicas }],
        ..ClusterMap::default()
    };
    let other = ReplicaId { node: NodeId(2), ..me };
    for (map, why) in [
        (ClusterMap::default(), "does not know which other nodes hold"),
        (map(vec![me]), "no other node holds metadata group 0"),
        // The map lists another replica, which is not a member yet.
        (map(vec![me, other]), "no other node holds metadata group 0"),
    ] {
        let opened = log_reset::open(&node.env(), &quick(), Path::new("records"), me, &map).await;
        let error = opened.err().expect("the log is corrupt").to_string();
        assert!(error.contains("log is corrupt") && error.contains(why), "{error}");
    }
    let damaged = node.disk.list(Path::new(log_reset::QUARANTINE_DIR)).await.expect("the quarantine directory");
    assert_eq!(damaged, Vec::<String>::new(), "the log is left in place");
}

#[tokio::test(start_paused = true)]
async fn records_that_become_corrupt_under_a_running_replica_are_rebuilt() {
    let cluster = Cluster::three(short_log()).await;
    for _ in 0..200 {
        cluster.take(1).await;
    }
    cluster.settle_and_purge().await;
    let leader = cluster.leader().await;
    assert_eq!(cluster.groups(leader).records_thrown_away(), 0);
    cluster.nodes[leader].stores.corrupt(GROUP);
    eventually("the records to be discarded", || async {
        // A read may fail, but never returns a wrong answer.
        if let Some(group) = cluster.groups(leader).group(GROUP)
            && let Ok(map) = group.read(weft_core::site::map).await
        {
            assert_eq!(map.name, "test");
        }
        (cluster.groups(leader).records_thrown_away() > 0).then_some(())
    })
    .await;
    cluster.take(1).await;
    cluster.settle().await;
}
