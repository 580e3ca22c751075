//! Deleted data is reclaimed while a node is down. The chunk's metadata record waits for that node, but the other nodes
//! free their disk space.

use bytes::Bytes;
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Ino, Name};
use weft_core::site::MemberState;

use crate::sites::common::{Machine, machine_with, until};

async fn node(peer: Option<&str>) -> Machine {
    machine_with(peer, |settings| settings.chunks.keep_freed_s = 1).await
}

fn held(machine: &Machine) -> u64 {
    machine.node.chunk().map_or(0, |chunk| chunk.heartbeat_facts().chunks)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_reclaims_space_while_a_node_is_down() {
    let first = node(None).await;
    let second = node(Some(first.node.addr())).await;
    let third = node(Some(first.node.addr())).await;
    let client = Client::connect(ConnectOptions::new([first.node.addr()]), ClientEnv::real()).await.expect("connect");
    until("a volume on three nodes", async || {
        let map = client.cluster_map();
        let whole = map.groups.iter().all(|group| group.replicas.len() == 3);
        let factors = map.pgs.iter().any(|pg| pg.factor == 3);
        client.refresh_map().await.is_ok() && whole && factors && map.volumes.iter().any(|volume| volume.ready)
    })
    .await;
    let volume = client.volume("root").await.expect("the root volume");
    let cred = Cred::root();
    let name = Name::parse(b"large".to_vec()).expect("a name");
    let (file, ..) = volume.create_file(&cred, Ino::ROOT, name.clone(), 0o644, true).await.expect("create");
    file.write_at(0, Bytes::from(vec![7; 3 << 20])).await.expect("write");
    file.flush().await.expect("flush");
    file.close().await.expect("close");
    drop(file);
    assert!(held(&first) > 0 && held(&second) > 0);

    let gone = third.node.identity().node;
    third.node.shutdown().await;
    until("the third node to be marked down", async || {
        let map = first.node.map().get();
        let pgs = map.pgs.iter().filter(|pg| pg.factor == 3);
        pgs.flat_map(|pg| &pg.members)
            .all(|member| (member.replica.node == gone) == (member.state == MemberState::Away))
    })
    .await;
    volume.unlink(&cred, Ino::ROOT, name).await.expect("unlink");
    until("the other nodes to delete the chunks", async || held(&first) + held(&second) == 0).await;
    client.close().await.expect("close");
    for machine in [first, second] {
        machine.node.shutdown().await;
    }
}
