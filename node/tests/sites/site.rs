//! Tests of a three-node in-process cluster, with real gRPC over loopback and in-memory disks and record stores.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use weft_core::ids::{GroupId, NodeId, SiteId};
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, MemberState, NodeStatus, Pg};
use weft_node::chunk::index::MemoryIndexes;
use weft_node::disk::MemDisk;
use weft_node::env::NodeEnv;
use weft_node::map::SharedMap;
use weft_node::node::{Node, StartError};
use weft_node::peers::Peers;
use weft_node::real::{RealClock, SystemRng, Udp};
use weft_node::records::memory::MemoryRecords;
use weft_node::settings::Settings;
use weft_node::site::route::Route;
use weft_node::site::setup;
use weft_proto::convert::Envelope;
use weft_proto::link::{self, Tcp};
use weft_proto::pb;
use weft_proto::pb::site_client::SiteClient;
use weft_proto::status;

use crate::patient_settings;
use crate::support::{PATIENCE, capture_logs, free_port, until};

/// A node's machine: the state that survives a restart of its process.
struct Machine {
    settings: Settings,
    env: NodeEnv,
}

impl Machine {
    fn new() -> Machine {
        capture_logs();
        let settings = Settings {
            listen: format!("127.0.0.1:{}", free_port()),
            http: "127.0.0.1:0".into(),
            heartbeat_ms: 150,
            ..patient_settings()
        };
        let env = NodeEnv {
            clock: Arc::new(RealClock),
            dice: Arc::new(SystemRng),
            disk: Arc::new(MemDisk::new()),
            dial: Arc::new(Tcp),
            listen: Arc::new(Tcp),
            datagrams: Arc::new(Udp),
            records: Arc::new(MemoryRecords::default()),
            indexes: Arc::new(MemoryIndexes),
        };
        Machine { settings, env }
    }

    /// Starts the node.
    async fn start(&self) -> Node {
        Node::start(self.settings.clone(), self.env.clone()).await.expect("start the node")
    }
}

/// A short summary of the cluster map.
fn summary(map: &ClusterMap) -> String {
    let nodes: Vec<_> = map.nodes.iter().map(|node| (node.id.0, &node.addr, node.status)).collect();
    let groups: Vec<_> = map.groups.iter().map(|group| (group.id.0, group.replicas.len())).collect();
    let volumes: Vec<_> = map.volumes.iter().map(|volume| (&volume.name, volume.ready, volume.replication)).collect();
    let members = |pg: &Pg| pg.members.iter().map(|member| (member.replica.node.0, member.state)).collect::<Vec<_>>();
    let pgs: Vec<_> = map.pgs.iter().map(|pg| (pg.factor, pg.epoch.0, members(pg))).collect();
    format!("version {} nodes {nodes:?} groups {groups:?} volumes {volumes:?} placement groups {pgs:?}", map.version)
}

async fn wait_for(what: &str, node: &Node, mut done: impl FnMut(&ClusterMap) -> bool) {
    let mut maps = node.map().watch();
    let seen = tokio::time::timeout(PATIENCE, maps.wait_for(|map| done(map))).await;
    assert!(seen.is_ok(), "waited {PATIENCE:?} for {what}; the map is {}", summary(&node.map().get()));
}

fn client(addr: &str) -> SiteClient<tonic::transport::Channel> {
    SiteClient::new(link::channel(Arc::new(Tcp), addr).expect("an address"))
}

pub(super) async fn status_of(node: &Node) -> pb::NodeStatusReply {
    let mut client = client(node.addr());
    let request = pb::NodeStatusRequest { envelope: Some(Envelope::default().to_wire()) };
    client.node_status(request).await.expect("node status").into_inner()
}

async fn page(addr: &str, path: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(addr).await.expect("connect");
    let request = format!("GET {path} HTTP/1.1\r\nHost: weft\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("send");
    let mut text = String::new();
    stream.read_to_string(&mut text).await.expect("receive");
    text
}

fn factor(map: &ClusterMap, factor: u8) -> Vec<&Pg> {
    map.pgs.iter().filter(|pg| pg.factor == factor).collect()
}

fn states(map: &ClusterMap, pgs: u8, node: NodeId) -> Vec<MemberState> {
    let members = factor(map, pgs).into_iter().flat_map(|pg| &pg.members);
    members.filter(|member| member.replica.node == node).map(|member| member.state).collect()
}

/// Creates a three-node cluster and waits until it is healthy.
async fn three(machines: &[Machine; 3]) -> [Node; 3] {
    setup::init(&machines[0].settings, "test", 2, 3, &machines[0].env).await.expect("init");
    let first = machines[0].start().await;
    setup::join(&machines[1].settings, first.addr(), &machines[1].env).await.expect("join");
    let second = machines[1].start().await;
    // Join through a node that is not the leader, which forwards the request.
    setup::join(&machines[2].settings, second.addr(), &machines[2].env).await.expect("join");
    let third = machines[2].start().await;
    let nodes = [first, second, third];
    for node in &nodes {
        wait_for("three replicas, all placement groups and the root volume", node, |map| {
            map.groups.len() == 4
                && map.groups.iter().all(|group| group.replicas.len() == 3)
                && (1..=3).all(|copies| !factor(map, copies).is_empty())
                && map.volumes.iter().any(|volume| volume.name == "root" && volume.ready && volume.replication == 3)
        })
        .await;
        until("three voters in every group", async || {
            let status = status_of(node).await;
            status.groups.len() == 4 && status.groups.iter().all(|group| group.voters.len() == 3)
        })
        .await;
    }
    nodes
}

async fn stop(nodes: impl IntoIterator<Item = Node>) {
    futures::future::join_all(nodes.into_iter().map(Node::shutdown)).await;
}

#[tokio::test]
async fn a_node_with_a_stale_map_or_none_finds_the_leader() {
    let machines = [Machine::new(), Machine::new(), Machine::new()];
    let nodes = three(&machines).await;
    let mut leader = None;
    until("a leader", async || {
        leader = nodes[0].groups().and_then(|groups| groups.group(GroupId::SYSTEM)?.leader());
        leader.is_some()
    })
    .await;
    let mut old = ClusterMap { version: 1, ..ClusterMap::clone(&nodes[0].map().get()) };
    let map = SharedMap::default();
    old.nodes.retain(|node| Some(node.id) != leader);
    map.offer(old);
    let route = |map: SharedMap, seeds| Route::new(NodeId(9), None, map.clone(), Peers::new(Arc::new(Tcp), map), seeds);
    let site = map.get().site;
    let follower = map.get().nodes[0].addr.clone();
    let ids = pb::ClientIdsRequest { envelope: Some(Envelope::default().to_wire()), count: 1 };
    for route in [route(map, Vec::new()), route(SharedMap::default(), vec![follower]).in_cluster(site)] {
        let asked = route.ask(PATIENCE, &ids, |mut to, request| Box::pin(async move { to.client_ids(request).await }));
        assert_eq!(asked.await.map(|reply| reply.count), Ok(1));
    }

    // A node of another cluster has these addresses among its seeds.
    let seeds = nodes.iter().map(|node| node.addr().to_string()).collect();
    let stranger = route(SharedMap::default(), seeds).in_cluster(SiteId(site.0 ^ 1));
    until("a refusal", async || {
        let time = Duration::from_millis(500);
        let asked = stranger.ask(time, &ids, |mut to, request| Box::pin(async move { to.client_ids(request).await }));
        matches!(asked.await.expect_err("served a node of another cluster"), Refusal::NotServed { .. })
    })
    .await;
    stop(nodes).await;
}

#[tokio::test]
async fn a_cluster_grows_to_three_nodes_and_survives_losing_one() {
    let machines = [Machine::new(), Machine::new(), Machine::new()];
    let [first, second, third] = three(&machines).await;

    // Create a volume through the last node.
    let mut client = client(third.addr());
    let request = pb::CreateVolumeRequest {
        envelope: Some(Envelope { deadline_ms: 20_000, ..Envelope::default() }.to_wire()),
        name: "projects".into(),
        replication: 2,
        token: 99,
        ..pb::CreateVolumeRequest::default()
    };
    let made = client.create_volume(request.clone()).await.expect("create a volume").into_inner();
    let again = client.create_volume(request.clone()).await.expect("repeat the request").into_inner();
    assert_eq!(made, again);
    let other = pb::CreateVolumeRequest { token: 100, ..request };
    let refused = client.create_volume(other).await.map_err(|error| status::from_status(&error));
    assert!(matches!(refused, Err(Refusal::VolumeExists { .. })), "{refused:?}");
    wait_for("the volume", &first, |map| map.volumes.iter().any(|volume| volume.id.0 == made.volume && volume.ready))
        .await;
    let ids = pb::ClientIdsRequest { envelope: Some(Envelope::default().to_wire()), count: 5 };
    let one = client.client_ids(ids.clone()).await.expect("client ids").into_inner();
    let two = client.client_ids(ids).await.expect("client ids").into_inner();
    assert!(two.first >= one.first + u64::from(one.count), "{one:?} {two:?}");
    drop(client);

    // Health and metrics endpoints.
    let http = second.http_addr().expect("an HTTP port");
    until("health", async || page(http, "/healthz").await.starts_with("HTTP/1.1 200")).await;
    let metrics = page(http, "/metrics").await;
    assert!(metrics.contains("weft_raft_applied{group=\"0\"}") && metrics.contains("weft_lease_left_ms"), "{metrics}");

    // A new node cannot take the address of a live one.
    let mut twin = Machine::new();
    twin.settings.listen = machines[1].settings.listen.clone();
    let refused = setup::join(&twin.settings, first.addr(), &twin.env).await.map(|_| ()).unwrap_err();
    assert!(refused.to_string().contains("node 2 of cluster test is running at"), "{refused}");

    // One node stops.
    let gone = third.identity().node;
    stop([third]).await;
    wait_for("the third node to be marked down", &first, |map| {
        map.nodes.iter().any(|node| node.id == gone && node.status == NodeStatus::Away)
            && states(map, 3, gone).iter().all(|state| *state == MemberState::Away)
            && factor(map, 3).iter().all(|pg| pg.epoch.0 > 1)
    })
    .await;

    // It restarts, backfills and serves again.
    let third = machines[2].start().await;
    wait_for("the third node to serve again", &first, |map| {
        map.nodes.iter().any(|node| node.id == gone && node.status == NodeStatus::Up)
            && states(map, 3, gone).iter().all(|state| *state == MemberState::Serving)
    })
    .await;
    stop([first, second, third]).await;
}

#[tokio::test]
async fn a_cluster_recovers_from_a_full_restart() {
    let machines = [Machine::new(), Machine::new(), Machine::new()];
    let nodes = three(&machines).await;
    let before = nodes[0].map().get();
    stop(nodes).await;
    let mut nodes = Vec::new();
    for machine in &machines {
        nodes.push(machine.start().await);
    }
    for node in &nodes {
        wait_for("all nodes to be up", node, |map| {
            map.version >= before.version
                && map.nodes.iter().all(|node| node.status == NodeStatus::Up)
                && map.pgs.iter().all(|pg| pg.members.iter().all(|member| member.state == MemberState::Serving))
        })
        .await;
        let now = node.map().get();
        assert_eq!((now.site, &now.volumes, &now.groups), (before.site, &before.volumes, &before.groups));
    }
    // Stop the leader of the system group; the others carry on.
    let mut leader = None;
    until("a leader of the system group", async || {
        let status = status_of(&nodes[0]).await;
        let system = status.groups.iter().find(|group| group.group == 0).map_or(0, |group| group.leader_node);
        leader = nodes.iter().position(|node| node.identity().node.0 == system);
        leader.is_some()
    })
    .await;
    let leader = leader.expect("found above");
    stop([nodes.remove(leader)]).await;
    let mut client = client(nodes[0].addr());
    until("another leader", async || {
        let ids = pb::ClientIdsRequest { envelope: Some(Envelope::default().to_wire()), count: 1 };
        client.client_ids(ids).await.is_ok()
    })
    .await;
    stop(nodes).await;
}

#[tokio::test]
async fn startup_rejects_an_invalid_data_directory_or_settings() {
    let machine = Machine::new();
    let start = async || Node::start(machine.settings.clone(), machine.env.clone()).await.map(|_| ());
    let fresh = start().await.unwrap_err();
    assert!(fresh.to_string().contains("weft cluster join"), "{fresh}");
    setup::init(&machine.settings, "test", 1, 1, &machine.env).await.expect("init");
    let again = setup::init(&machine.settings, "test", 1, 1, &machine.env).await.unwrap_err();
    assert!(again.to_string().contains("already belongs to node 1 of cluster test"), "{again}");
    let mut wrong = machine.settings.clone();
    wrong.lease_ms = 1;
    let refused = Node::start(wrong, machine.env.clone()).await.map(|_| ());
    assert!(matches!(refused, Err(StartError::Settings(_))), "{refused:?}");
}
