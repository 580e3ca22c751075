//! Forced recovery after the permanent loss of a quorum.

use weft_core::entry::Command;
use weft_core::site::{self, NodeJoin, SiteCommand};

use super::cluster::{Cluster, GROUP, eventually, quick};
use crate::identity::DataDir;
use crate::meta::force_recovery::{ForcedRecovery, RecoveryError};
use crate::settings::{RaftSettings, Settings};

async fn inspect(cluster: &Cluster, at: usize) -> Result<ForcedRecovery, RecoveryError> {
    let node = &cluster.nodes[at];
    // The test cluster passes identities in memory and does not store them.
    DataDir(&node.disk).set_identity(&node.identity).await.expect("written");
    ForcedRecovery::inspect(&Settings { listen: cluster.addr(at), ..Settings::default() }, &node.env()).await
}

#[tokio::test(start_paused = true)]
async fn the_survivor_continues_alone_and_returning_nodes_rejoin_as_new_members() {
    let mut cluster = Cluster::three(RaftSettings { snapshot_every: 50, keep_logs: 5, ..quick() }).await;
    for at in [1, 2] {
        let incarnation = cluster.nodes[at].identity.incarnation;
        let join = NodeJoin { incarnation, addr: cluster.addr(at), meta: true, chunk: true };
        eventually("a node to join", || async {
            let group = cluster.group(cluster.leader().await);
            group.propose(None, Command::Site(SiteCommand::Join(join.clone()))).await.ok()
        })
        .await;
    }
    let mut last = 0;
    for _ in 0..100 {
        last = cluster.take(1).await;
    }
    cluster.settle_and_purge().await;
    let before = cluster.replica(0);
    let version = cluster.group(0).read_local(site::map).expect("a map").version;
    cluster.stop(0).await;
    let answered = inspect(&cluster, 0).await.expect("a node").check_others_unreachable(&cluster.nodes[0].env()).await;
    assert!(matches!(answered, Err(RecoveryError::Answered { .. })), "{answered:?}");
    cluster.stop(1).await;
    cluster.stop(2).await;

    let alone = inspect(&cluster, 0).await.expect("a node");
    alone.check_others_unreachable(&cluster.nodes[0].env()).await.expect("they are gone");
    let left = alone.left();
    assert!(left.len() == 1 && left[0].group == GROUP && left[0].last > 100 && left[0].until.is_some(), "{left:?}");
    alone.execute().await.expect("written");
    assert!(matches!(inspect(&cluster, 0).await, Err(RecoveryError::Needless)));
    cluster.start(0).await;
    assert!(cluster.take(1).await > last, "no entry is lost");
    let me = cluster.replica(0);
    assert_ne!(me, before, "the survivor has a new Raft identity");
    assert_eq!(cluster.group(0).status().voters, [me]);
    let map = cluster.group(0).read_local(site::map).expect("a map");
    assert!(map.version > version && map.nodes.iter().all(|node| node.lost_logs >= 1), "{map:?}");

    // A lost node returns with its data directory, and learns from the map that its log is void.
    cluster.start(1).await;
    cluster.publish(map);
    eventually("the returning node to discard its log", || async { (cluster.groups(1).lost_logs() > 1).then_some(()) })
        .await;
    cluster.publish_map();
    cluster.members(&[0, 1]).await;
    cluster.take(1).await;
    cluster.settle().await;
}
