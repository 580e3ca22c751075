//! Membership changes and leadership transfer.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use weft_core::ids::{Incarnation, NodeId, ReplicaId};
use weft_core::refusal::Refusal;

use super::cluster::{Cluster, GROUP, eventually, quick};
use crate::env::Disk;
use crate::settings::RaftSettings;

#[tokio::test(start_paused = true)]
async fn a_member_of_a_replaced_node_does_not_hold_up_the_others() {
    let cluster = Cluster::new(3, quick()).await;
    cluster.begin().await;
    let replaced = ReplicaId { incarnation: Incarnation(u64::MAX), ..cluster.replica(1) };
    let wanted = [cluster.replica(0), replaced, cluster.replica(2)];

    eventually("the other member to vote", || async {
        let group = cluster.group(cluster.leader().await);
        assert_ne!(group.reconcile_members(&wanted).await, Ok(true));
        group.status().voters.contains(&wanted[2]).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_is_created_once_although_that_outlasts_every_request() {
    let mut cluster = Cluster::new(2, quick()).await;
    cluster.stop(1).await;
    cluster.nodes[1].stores.latency = Duration::from_secs(10);
    cluster.start(1).await;

    cluster.begin().await;
    cluster.members(&[0, 1]).await;
    cluster.take(1).await;
    cluster.settle().await;
    assert_eq!(cluster.nodes[1].stores.wipes.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_requested_snapshot_is_installed_although_its_sender_stops() {
    let mut cluster = Cluster::three(RaftSettings { snapshot_every: 20, keep_logs: 2, ..quick() }).await;
    for _ in 0..60 {
        cluster.take(1).await;
    }
    cluster.settle_and_purge().await;
    let leader = cluster.leader().await;
    let slow = (leader + 1) % 3;

    cluster.stop(slow).await;
    cluster.nodes[slow].stores.lose(GROUP);
    cluster.nodes[slow].stores.latency = Duration::from_secs(3);
    cluster.start(slow).await;

    let wipes = cluster.nodes[slow].stores.wipes.clone();
    let at_start = wipes.load(Ordering::Relaxed);
    eventually("the installation to begin", || async { (wipes.load(Ordering::Relaxed) > at_start).then_some(()) })
        .await;
    let replica = cluster.group(slow);
    cluster.stop(leader).await;

    cluster.take(1).await;
    cluster.settle().await;
    assert!(std::sync::Arc::ptr_eq(&replica, &cluster.group(slow)), "the replica was reopened");
    assert_eq!(wipes.load(Ordering::Relaxed), at_start + 1);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_installation_is_not_reported_as_corruption() {
    let mut cluster = Cluster::three(RaftSettings { snapshot_every: 20, keep_logs: 2, ..quick() }).await;
    for _ in 0..60 {
        cluster.take(1).await;
    }
    cluster.settle_and_purge().await;
    let crashed = (cluster.leader().await + 1) % 3;

    for (has_spool, reported) in [(true, 0), (false, 1)] {
        cluster.stop(crashed).await;
        cluster.nodes[crashed].stores.lose(GROUP);
        if has_spool {
            let piece = Path::new("incoming/group-0/00000000");
            cluster.nodes[crashed].disk.write_small(piece, b"records").await.unwrap();
        }

        cluster.start(crashed).await;
        assert_eq!(cluster.groups(crashed).records_thrown_away(), reported);
        cluster.take(1).await;
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn members_are_added_and_removed() {
    let cluster = Cluster::new(4, quick()).await;
    cluster.begin().await;
    cluster.take(1).await;
    cluster.members(&[0, 1, 2]).await;
    cluster.take(1).await;
    cluster.members(&[1, 2, 3]).await;
    let leader = eventually("the removed node to step down", || async {
        let leader = cluster.leader().await;
        (leader != 0).then_some(leader)
    })
    .await;
    cluster.take(1).await;
    let status = cluster.group(leader).status();
    assert_eq!(status.voters, [1, 2, 3].map(|at| cluster.replica(at)));
    assert_eq!(status.learners, []);
}

#[tokio::test(start_paused = true)]
async fn a_wiped_node_rejoins_as_a_new_member() {
    for raft in [quick(), RaftSettings { snapshot_every: 20, keep_logs: 2, ..quick() }] {
        let is_purged = raft != quick();
        let mut cluster = Cluster::three(raft).await;
        for _ in 0..60 {
            cluster.take(1).await;
        }
        if is_purged {
            cluster.settle_and_purge().await;
        }
        let wiped = (cluster.leader().await + 1) % 3;
        let former = cluster.replica(wiped);
        cluster.wipe(wiped).await;
        cluster.start(wiped).await;
        cluster.take(1).await;
        assert!(cluster.groups(wiped).group(GROUP).is_none(), "messages for the previous incarnation are rejected");
        cluster.members(&[0, 1, 2]).await;
        cluster.take(1).await;
        cluster.settle().await;
        let status = cluster.group(cluster.leader().await).status();
        assert!(!status.voters.contains(&former) && status.voters.len() == 3);
        assert_eq!(status.learners, []);
        let other = (wiped + 1) % 3;
        cluster.stop(other).await;
        cluster.take(1).await;
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_changes_are_observed() {
    let mut cluster = Cluster::three(quick()).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut seen = cluster.group(leader).watch_leading();
    assert!(*seen.borrow_and_update());
    cluster.stop(leader).await;
    eventually("the end of leadership to be seen", || {
        let seen = !*seen.borrow();
        async move { seen.then_some(()) }
    })
    .await;
    cluster.start(leader).await;
    cluster.take(1).await;
    let mut applied = cluster.group(follower).watch_applied();
    let before = *applied.borrow_and_update();
    cluster.take(1).await;
    applied.wait_for(|now| *now > before).await.expect("the group is open");
}

#[tokio::test(start_paused = true)]
async fn leadership_transfers_only_to_a_voter() {
    let cluster = Cluster::three(quick()).await;
    cluster.take(1).await;
    let leader = cluster.leader().await;
    let next = (cluster.leader().await + 1) % 3;
    let to = cluster.replica(next).node;
    let elsewhere = cluster.group(next).transfer_lead(to).await;
    assert!(matches!(elsewhere, Err(Refusal::NotLeader { .. })), "{elsewhere:?}");
    let unknown_node = cluster.group(leader).transfer_lead(NodeId(77)).await;
    assert!(matches!(unknown_node, Err(Refusal::Invalid { .. })), "{unknown_node:?}");
    // A transfer to itself is a no-op.
    let itself = cluster.replica(leader).node;
    let asked = cluster.group(leader).transfer_lead(itself).await;
    assert!(matches!(asked, Ok(()) | Err(Refusal::NotLeader { .. })), "{asked:?}");
    cluster.take(1).await;
    eventually("the other node to lead", || async {
        // A concurrent election may re-elect the first node.
        if let Some(leading) = (0..3).find(|at| *at != next && cluster.group(*at).leading()) {
            let asked = cluster.group(leading).transfer_lead(to).await;
            assert!(matches!(asked, Ok(()) | Err(Refusal::NotLeader { .. })), "{asked:?}");
        }
        cluster.group(next).leading().then_some(())
    })
    .await;
    cluster.take(1).await;
}
