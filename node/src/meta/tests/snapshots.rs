//! Background snapshot work across leader changes: schedules, and freeing the data of deleted snapshots.

use weft_core::ids::Ino;
use weft_core::limits::ORPHAN_COUNT_BATCH;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::snapshot::{self, Schedule};

use super::clients::{TestClient, attach, name_of};
use super::cluster::{Cluster, eventually, quick};

const HOUR: u64 = 3600;

async fn snapshots(client: &TestClient) -> Vec<String> {
    match client.query(Query::Snapshots { after: None, limit: 100 }).await {
        Ok(Answer::Snapshots { snapshots, end: true }) => {
            snapshots.iter().map(|snapshot| snapshot.name.to_string()).collect()
        }
        other => panic!("no list: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn scheduled_snapshots_are_taken_and_expired() {
    let mut cluster = Cluster::three(quick()).await;
    attach(&cluster).await;
    let client = TestClient::open(&cluster, 1).await;
    let schedule = Schedule { hourly: 2, ..Schedule::default() };
    assert_eq!(client.apply(Op::ScheduleSnapshots { schedule }).await, Ok(Outcome::Done));
    let hours = ["14T2213", "14T2313", "15T0013", "15T0113"].map(|when| format!("auto-2023-11-{when}Z"));
    for nth in 0..hours.len() {
        let last_two = &hours[nth.saturating_sub(1)..=nth];
        eventually("the snapshots of the last two hours", || async {
            (snapshots(&client).await == last_two).then_some(())
        })
        .await;
        // Give each snapshot a different state, so that deleting it has something to free.
        client.create(&format!("file {nth}")).await.expect("a new file");
        if nth == 1 {
            let leader = cluster.leader().await;
            cluster.stop(leader).await;
        }
        cluster.pass(HOUR);
    }
    eventually("the data of deleted snapshots to be freed", || async {
        let group = cluster.group(cluster.leader().await);
        let unfinished = group.read_local(|view| snapshot::unfinished(view, 10)).expect("the records are readable");
        unfinished.is_empty().then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_succeeds_with_more_orphans_than_one_entry_can_count() {
    let cluster = Cluster::three(quick()).await;
    attach(&cluster).await;
    let client = TestClient::open(&cluster, 1).await;
    // Unlinked files that the client is presumed to have open.
    for _ in 0..=ORPHAN_COUNT_BATCH {
        client.apply(Op::Tmpfile { parent: Ino::ROOT, mode: 0o600 }).await.expect("a new file");
    }
    let taken = client.apply(Op::TakeSnapshot { name: name_of("now"), id: 1, also: Vec::new() }).await;
    assert!(matches!(&taken, Ok(Outcome::Snapshot(taken)) if taken.inodes == 1), "{taken:?}");
    cluster.settle().await;
}
