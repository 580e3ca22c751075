//! The leaders of busy metadata groups move apart.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_client::health::{self, ClusterState};
use weft_client::{Client, Connector, Cred, Ino, Name, Volume};
use weft_core::ids::NodeId;
use weft_tests::{Cluster, say};

const NODES: usize = 6;
const VOLUMES: usize = 18;
const APART_WITHIN: Duration = Duration::from_secs(120);
const STAY_APART: Duration = Duration::from_secs(60);

fn leader_of(state: &ClusterState, volume: &Volume) -> Option<NodeId> {
    state.leader(volume.info().group).map(|(node, _)| node)
}

async fn state_after_a_second(client: &Client) -> ClusterState {
    tokio::time::sleep(Duration::from_secs(1)).await;
    health::gather(client).await.unwrap()
}

/// A node gets a second group only for many volumes, so most of those that are created here are deleted again.
async fn volumes_in_two_groups_per_node(client: &Client) -> Vec<Volume> {
    let mut volumes: Vec<Volume> = Vec::new();
    let mut groups = BTreeSet::new();
    while groups.len() < 2 * NODES {
        let volume = client.create_volume(&format!("v{}", volumes.len()), 3, None).await.unwrap();
        groups.insert(volume.info().group);
        volumes.push(volume);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }

    let kept = volumes.split_off(volumes.len() - VOLUMES);
    for nth in 0..volumes.len() {
        client.delete_volume(&format!("v{nth}")).await.unwrap();
    }
    kept
}

/// Two volumes of different groups with one leader, once every group has had its preferred leader for a while.
async fn two_with_one_leader(client: &Client, volumes: &[Volume]) -> [Volume; 2] {
    let mut settled_s = 0;
    loop {
        let state = state_after_a_second(client).await;
        let is_preferred = |group: &weft_core::site::Group| {
            state.leader(group.id).is_some_and(|(node, _)| node == group.replicas[0].node)
        };
        settled_s = if state.map.groups[1..].iter().all(is_preferred) { settled_s + 1 } else { 0 };
        if settled_s < 5 {
            continue;
        }

        let mut first_of = BTreeMap::new();
        for volume in volumes {
            let first: &Volume = first_of.entry(leader_of(&state, volume)).or_insert(volume);
            if first.info().group != volume.info().group {
                return [first.clone(), volume.clone()];
            }
        }
        panic!("no node leads two groups");
    }
}

async fn keep_busy(volume: Volume) {
    let name = Name::parse("dir").unwrap();
    loop {
        volume.mkdir(&Cred::root(), Ino::ROOT, name.clone(), 0o755).await.unwrap();
        volume.rmdir(&Cred::root(), Ino::ROOT, name.clone()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: watches six nodes under load for minutes"]
async fn two_busy_groups_with_one_leader_move_apart_and_stay_so() {
    let cluster = Cluster::start(NODES);
    let client = Connector::from_env_or(Some(&cluster.connect()), None).unwrap().connect().await.unwrap();
    let volumes = volumes_in_two_groups_per_node(&client).await;

    let busy = two_with_one_leader(&client, &volumes).await;
    let work = busy.clone().map(|volume| tokio::spawn(keep_busy(volume)));
    let leaders = async || {
        let state = state_after_a_second(&client).await;
        busy.each_ref().map(|volume| leader_of(&state, volume))
    };

    let started = Instant::now();
    while !matches!(leaders().await, [Some(one), Some(other)] if one != other) {
        assert!(started.elapsed() < APART_WITHIN, "they still share a leader");
    }
    say(&format!("apart after {:.0?}", started.elapsed()));

    let parted = Instant::now();
    while parted.elapsed() < STAY_APART {
        let [one, other] = leaders().await;
        assert!(one.is_none() || one != other, "they share a leader again");
    }
    assert!(work.iter().all(|work| !work.is_finished()), "no request failed");
}
