//! Proposals apply exactly once, and reads are linearizable.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_core::entry::Command;
use weft_core::ids::{Ino, VolumeId};
use weft_core::name::XattrName;
use weft_core::namespace::op::{Op, XattrMode};
use weft_core::refusal::Refusal;

use super::cluster::{Cluster, GROUP, eventually, quick, take};
use crate::meta::raft::kind;
use crate::settings::RaftSettings;

#[tokio::test(start_paused = true)]
async fn a_single_node_leads_and_continues_after_a_restart() {
    let mut cluster = Cluster::new(1, quick()).await;
    cluster.begin().await;
    cluster.groups(0).bootstrap(GROUP).await.expect("bootstrap is idempotent");
    let first = cluster.take(10).await;
    cluster.stop(0).await;
    cluster.start(0).await;
    assert_eq!(cluster.take(1).await, first + 10);
}

#[tokio::test(start_paused = true)]
async fn concurrent_proposals_each_apply_once() {
    let cluster = Cluster::three(quick()).await;
    let group = cluster.group(cluster.leader().await);
    let taken = futures::future::join_all((0..3000).map(|_| take(&group, 1))).await;
    let taken: BTreeSet<u64> = taken.into_iter().map(|taken| taken.expect("the proposal succeeds")).collect();
    assert_eq!(taken.len(), 3000);
    assert_eq!(taken.last().expect("there are some") - taken.first().expect("there are some"), 2999);
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_redirects_to_the_leader() {
    let cluster = Cluster::three(quick()).await;
    cluster.take(1).await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % 3;
    let expected = Some(cluster.replica(leader).node);
    eventually("the follower to know the leader", || async {
        (cluster.group(other).leader() == expected).then_some(())
    })
    .await;
    let refused = take(&cluster.group(other), 1).await;
    assert_eq!(refused, Err(Refusal::NotLeader { group: GROUP, leader: expected }));
    let refused = cluster.group(other).linear_view().await.map(|_| ());
    assert_eq!(refused, Err(Refusal::NotLeader { group: GROUP, leader: expected }));
}

#[tokio::test(start_paused = true)]
async fn writes_continue_with_one_node_down_and_it_catches_up() {
    let mut cluster = Cluster::three(quick()).await;
    let mut next = cluster.take(1).await + 1;
    for down in 0..3 {
        cluster.stop(down).await;
        for _ in 0..20 {
            // A lost reply may skip ids, but no id is allocated twice.
            let first = cluster.take(5).await;
            assert!(first >= next, "{first} was already allocated");
            next = first + 5;
        }
        cluster.start(down).await;
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_sees_all_acknowledged_writes() {
    let mut cluster = Cluster::three(quick()).await;
    for token in 0..3 {
        let name = format!("volume-{token}");
        cluster.create_volume(&name, token).await;
        let leader = cluster.leader().await;
        cluster.stop(leader).await;
        let map = eventually("a linearizable read", || async {
            let view = cluster.group(cluster.leader().await).linear_view().await.ok()?;
            Some(weft_core::site::map(&*view).expect("the records are readable"))
        })
        .await;
        assert!(map.volumes.iter().any(|volume| volume.name == name), "{name} is missing after it was acknowledged");
        cluster.start(leader).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_quorum_serves_no_reads() {
    let mut cluster = Cluster::three(quick()).await;
    cluster.take(1).await;
    let leader = cluster.leader().await;
    for at in (0..3).filter(|at| *at != leader) {
        cluster.stop(at).await;
    }
    let group = cluster.group(leader);
    assert!(group.linear_view().await.is_err());
    let late = tokio::time::timeout(Duration::from_secs(1), take(&group, 1)).await;
    assert!(!matches!(late, Ok(Ok(_))), "no write commits without a quorum");
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_voted_for_a_new_leader_does_not_confirm_the_old_one() {
    let mut cluster = Cluster::three(quick()).await;
    cluster.take(1).await;
    let leader = cluster.leader().await;
    let others: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    let term = cluster.group(leader).status().term;
    let replica = cluster.replica(leader);
    let question =
        [&[1][..], &term.to_be_bytes(), &replica.node.0.to_be_bytes(), &replica.incarnation.0.to_be_bytes()].concat();
    let confirm = async |cluster: &Cluster, at: usize| {
        let answer = cluster.group(at).consensus().answer(kind::CONFIRM, question.clone().into()).await;
        answer.expect("the request is well formed")[..] == [1, 1]
    };
    for other in &others {
        assert!(confirm(&cluster, *other).await, "its leader is this one");
    }
    cluster.stop(leader).await;
    cluster.take(1).await;
    // A majority of three elected the new leader, so both of these voted.
    for other in others {
        assert!(!confirm(&cluster, other).await, "it voted for another");
    }
}

#[tokio::test(start_paused = true)]
async fn a_log_with_few_large_entries_is_purged() {
    let cluster = Cluster::new(1, RaftSettings { segment_mib: 8, ..RaftSettings::default() }).await;
    cluster.begin().await;
    let group = cluster.group(cluster.leader().await);
    let name = XattrName::parse("user.large").expect("a name");
    let value = vec![7; 64 << 10].into();
    let op = Op::SetXattr { ino: Ino::ROOT, name, value, mode: XattrMode::Set };
    for _ in 0..1100 {
        // The entry is logged although it fails.
        group.propose(None, Command::Op { volume: VolumeId(9), op: op.clone() }).await.expect_err("no such volume");
    }
    eventually("the log to be purged", || async { (group.status().purged > 700).then_some(()) }).await;
    cluster.take(1).await;
}
