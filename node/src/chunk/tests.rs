//! Three chunk servers on a network in memory and a paused clock.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use weft_core::checksum::{block_sums, first_bad_block};
use weft_core::ids::{ChunkId, ClientId, GroupId, Incarnation, NodeId, PgEpoch, PgId, ReplicaId, SiteId, SpaceId};
use weft_core::refusal::Refusal;
use weft_core::site::MemberState::{Away, Behind, Leaving, Serving};
use weft_core::site::{ClusterMap, MemberState, Node, NodeStatus, Pg, PgMember};
use weft_core::time::Timestamp;
use weft_core::view::ViewError;
use weft_proto::link::{self, Listen, MESSAGE_LIMIT};
use weft_proto::pb::chunk_client::ChunkClient;
use weft_proto::pb::meta_server::MetaServer;
use weft_proto::status::from_status;
use weft_proto::{PROTOCOL, pb};

use super::index::{ChunkKey, MemoryIndexes};
use super::server::ChunkServer;
use crate::disk::MemDisk;
use crate::env::{Clock, NodeEnv, Rng};
use crate::identity::Identity;
use crate::map::SharedMap;
use crate::peers::Peers;
use crate::real::Udp;
use crate::records::{RecordStore, RecordStores};
use crate::settings::ChunkSettings;
use crate::test_net::TestNet;

mod catchup;
mod census;
mod fake_meta;
mod heal;
mod periodic;

const PG: PgId = PgId(4);
const SPACE: SpaceId = SpaceId(9);

struct FixedClock;
impl Clock for FixedClock {
    fn now(&self) -> Timestamp {
        Timestamp::default()
    }
}
struct TestRng(AtomicU64);
impl Rng for TestRng {
    fn roll(&self) -> u64 {
        self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed)
    }
}

/// A stub: a chunk server does not use the record store.
struct NoRecords;
#[async_trait::async_trait]
impl RecordStores for NoRecords {
    async fn open(&self, _: &Path, _: GroupId) -> Result<Arc<dyn RecordStore>, ViewError> {
        Err(ViewError("none".into()))
    }
    async fn wipe(&self, _: &Path, _: GroupId) -> Result<(), ViewError> {
        Err(ViewError("none".into()))
    }
    async fn persist(&self, _: Arc<dyn RecordStore>) -> Result<(), ViewError> {
        Err(ViewError("none".into()))
    }
}

fn replica(node: u32) -> ReplicaId {
    ReplicaId { node: NodeId(node), incarnation: Incarnation(u64::from(node) * 1000) }
}

fn identity(node: u32) -> Identity {
    let incarnation = replica(node).incarnation;
    Identity { site: SiteId(1), site_name: "here".into(), node: NodeId(node), incarnation }
}

/// The injected environment of a server. `seed` must differ for each start.
fn env(disk: &MemDisk, seed: u64) -> NodeEnv {
    NodeEnv {
        clock: Arc::new(FixedClock),
        dice: Arc::new(TestRng(AtomicU64::new(seed))),
        disk: Arc::new(disk.clone()),
        dial: Arc::new(TestNet),
        listen: Arc::new(TestNet),
        datagrams: Arc::new(Udp),
        records: Arc::new(NoRecords),
        indexes: Arc::new(MemoryIndexes),
    }
}

struct TestNode {
    server: Arc<ChunkServer>,
    map: SharedMap,
    disk: MemDisk,
    channel: tonic::transport::Channel,
    client: ChunkClient<tonic::transport::Channel>,
    serving: JoinHandle<()>,
}

struct TestCluster {
    nodes: Vec<TestNode>,
    addrs: Vec<String>,
    names: fake_meta::FakeMeta,
    version: u64,
    epoch: u64,
}

impl TestCluster {
    async fn start() -> TestCluster {
        TestCluster::start_with(ChunkSettings { segment_mib: 8, reserve_mib: 0, ..ChunkSettings::default() }).await
    }

    async fn start_with(settings: ChunkSettings) -> TestCluster {
        let three = TestCluster::without_leases(settings).await;
        three.grant(Duration::from_secs(600));
        three
    }

    async fn without_leases(settings: ChunkSettings) -> TestCluster {
        let names = fake_meta::FakeMeta::default();
        let mut nodes = Vec::new();
        let mut addrs = Vec::new();
        for node in 1..=3u32 {
            let net = Arc::new(TestNet);
            let map = SharedMap::default();
            let disk = MemDisk::new();
            let env = env(&disk, node.into());
            let peers = Peers::new(net.clone(), map.clone());
            let server = ChunkServer::open(&env, &settings, &identity(node), map.clone(), peers).await.unwrap();
            let accept = net.listen(&TestNet::new_address()).await.unwrap();
            let addr = accept.local_addr().unwrap();
            let service = weft_proto::get::ZeroCopy::new(server.service());
            let meta = MetaServer::new(names.clone());
            let fsck = crate::fsck::FsckService::new(server.shared.replica, None, Some(server.clone())).server();
            let serving = tokio::spawn(async move {
                let all = link::server().add_service(service).add_service(meta).add_service(fsck);
                all.serve_with_incoming(link::incoming(accept)).await.unwrap();
            });
            let channel = link::channel(net, &addr).unwrap();
            let client = ChunkClient::new(channel.clone())
                .max_decoding_message_size(MESSAGE_LIMIT)
                .max_encoding_message_size(MESSAGE_LIMIT);
            addrs.push(addr);
            nodes.push(TestNode { server, map, disk, channel, client, serving });
        }
        let mut three = TestCluster { nodes, addrs, names, version: 0, epoch: 0 };
        three.members([Serving; 3]);
        three
    }

    fn map(&self, states: [MemberState; 3]) -> ClusterMap {
        let node = |(n, addr): (u32, &String)| Node {
            id: NodeId(n),
            incarnation: replica(n).incarnation,
            addr: addr.clone(),
            meta: true,
            chunk: true,
            ..Node::default()
        };
        let members = states.iter().zip(1..).map(|(state, n)| PgMember { replica: replica(n), state: *state });
        let pg = Pg { id: PG, factor: 3, epoch: PgEpoch(self.epoch), members: members.collect() };
        let nodes = (1..).zip(&self.addrs).map(node).collect();
        ClusterMap { version: self.version, site: SiteId(1), nodes, pgs: vec![pg], ..ClusterMap::default() }
    }

    /// Starts a new epoch with these member states and sends the map to all three servers.
    fn members(&mut self, states: [MemberState; 3]) {
        self.next();
        (0..3).for_each(|n| self.nodes[n].map.offer(self.map(states)));
    }

    fn next(&mut self) {
        self.version += 1;
        self.epoch += 1;
    }

    fn grant(&self, lease: Duration) {
        self.nodes.iter().for_each(|node| node.server.grant(Instant::now() + lease, self.version));
    }

    fn put(&self, counter: u64, len: usize) -> pb::PutRequest {
        let chunk = ChunkId { client: ClientId(7), counter };
        let data = bytes(counter, len);
        pb::PutRequest {
            envelope: Some(envelope()),
            space: SPACE.0,
            chunk: Some(pb::ChunkRef { client: 7, counter }),
            pg: PG.0,
            pg_epoch: self.epoch,
            sums: block_sums(chunk, 0, &data),
            data,
            forward: true,
            to_node: 0,
            to_incarnation: 0,
        }
    }

    async fn send(&self, to: usize, request: pb::PutRequest) -> Result<u32, Refusal> {
        let reply = self.nodes[to].client.clone().put(request).await;
        reply.map(|reply| reply.into_inner().copies).map_err(|status| from_status(&status))
    }

    async fn get(&self, from: usize, counter: u64, offset: u32, len: u32) -> Result<(u32, Bytes), Refusal> {
        let request = pb::GetRequest {
            envelope: Some(envelope()),
            space: SPACE.0,
            chunk: Some(pb::ChunkRef { client: 7, counter }),
            pg: PG.0,
            offset,
            len,
            reach: pb::Reach::Any.into(),
        };
        let pieces = self.nodes[from].client.clone().get(request).await;
        let mut pieces = pieces.map_err(|status| from_status(&status))?.into_inner();
        let mut start = None;
        let mut data = BytesMut::new();
        let mut sums = Vec::new();
        while let Some(piece) = pieces.message().await.map_err(|status| from_status(&status))? {
            assert!(piece.data.len() <= 1 << 20);
            start.get_or_insert(piece.offset);
            data.extend_from_slice(&piece.data);
            sums.extend(piece.sums);
        }
        let start = start.unwrap();
        let chunk = ChunkId { client: ClientId(7), counter };
        assert_eq!(first_bad_block(chunk, start / 4096, &data, &sums), None);
        Ok((start, data.freeze()))
    }

    fn has(&self, at: usize, counter: u64) -> bool {
        let chunk = ChunkId { client: ClientId(7), counter };
        self.nodes[at].server.store().has(ChunkKey { pg: PG, space: SPACE, chunk }).unwrap()
    }
}

fn bytes(counter: u64, len: usize) -> Bytes {
    (0..len).map(|at| (at as u64).wrapping_mul(counter | 1) as u8).collect::<Vec<_>>().into()
}

fn envelope() -> pb::Envelope {
    pb::Envelope { protocol: PROTOCOL, client: 7, deadline_ms: 5000, ..pb::Envelope::default() }
}

#[tokio::test(start_paused = true)]
async fn a_put_is_stored_on_all_members_and_readable_from_any() {
    let three = TestCluster::start().await;
    let len = (4 << 20) - 1000;
    assert_eq!(three.send(1, three.put(1, len)).await, Ok(3));
    assert_eq!(three.send(2, three.put(1, len)).await, Ok(3), "repeated at another member");
    for node in 0..3 {
        assert_eq!(three.get(node, 1, 0, len as u32).await, Ok((0, bytes(1, len))));
    }
    let (start, part) = three.get(0, 1, 5_000, 2_000_000).await.unwrap();
    assert_eq!((start, &part[..]), (4096, &bytes(1, len)[4096..2_007_040]));
    assert!(matches!(three.get(0, 1, 10, len as u32).await, Err(Refusal::Invalid { .. })));
    assert!(matches!(three.get(0, 1, u32::MAX, 5).await, Err(Refusal::Invalid { .. })));
    assert_eq!(three.get(0, 2, 0, 5).await, Err(Refusal::NoChunk));
    let facts = three.nodes[0].server.heartbeat_facts();
    assert_eq!((facts.chunks, facts.chunk_bytes, facts.adopted_map), (1, len as u64, three.version));
}

#[tokio::test(start_paused = true)]
async fn invalid_puts_are_rejected() {
    let three = TestCluster::start().await;
    let mut wrong = three.put(1, 5000);
    wrong.sums[1] ^= 1;
    assert!(matches!(three.send(0, wrong).await, Err(Refusal::BadSum { .. })));
    let mut wrong = three.put(1, 5000);
    wrong.sums.pop();
    assert!(matches!(three.send(0, wrong).await, Err(Refusal::BadSum { .. })));
    let mut wrong = three.put(1, 5000);
    wrong.envelope = None;
    assert!(matches!(three.send(0, wrong).await, Err(Refusal::Invalid { .. })));
    let mut wrong = three.put(1, 5000);
    wrong.envelope.as_mut().unwrap().protocol = 99;
    assert!(matches!(three.send(0, wrong).await, Err(Refusal::WrongVersion { theirs: 99, .. })));
    assert!(matches!(three.send(0, three.put(1, 0)).await, Err(Refusal::Invalid { .. })));
    assert!(matches!(three.send(0, three.put(1, (4 << 20) + 1)).await, Err(Refusal::TooLarge { .. })));
    let mut wrong = three.put(1, 10);
    wrong.chunk = None;
    assert!(matches!(three.send(0, wrong).await, Err(Refusal::Invalid { .. })));
    let mut wrong = three.put(1, 10);
    wrong.to_node = 1;
    wrong.to_incarnation = 77;
    assert!(matches!(three.send(0, wrong).await, Err(Refusal::WrongRecipient { .. })));
    assert_eq!(three.send(0, three.put(1, 10)).await, Ok(3));
    let other = pb::PutRequest { data: bytes(2, 10), ..three.put(1, 10) };
    let chunk = ChunkId { client: ClientId(7), counter: 1 };
    let other = pb::PutRequest { sums: block_sums(chunk, 0, &other.data), ..other };
    assert!(matches!(three.send(0, other).await, Err(Refusal::Invalid { .. })), "different data under the same id");
}

#[tokio::test(start_paused = true)]
async fn puts_are_fenced_by_epoch() {
    let mut three = TestCluster::start().await;
    let old = three.put(1, 100);
    three.members([Serving, Serving, Away]);
    let refused = three.send(0, old).await;
    assert_eq!(refused, Err(Refusal::StalePlacement { pg: PG, epoch: PgEpoch(2) }));
    assert!(!three.has(0, 1));
    assert_eq!(three.send(0, three.put(1, 100)).await, Ok(2), "without the member that is down");
    assert!(!three.has(2, 1));
    let refused = three.send(2, three.put(2, 100)).await;
    assert!(matches!(refused, Err(Refusal::MayNotAcknowledge { .. })), "{refused:?}");

    // Only one server has the new map. The others wait briefly for it, and never act on the old one.
    three.next();
    three.nodes[0].map.offer(three.map([Serving; 3]));
    let refused = three.send(0, three.put(3, 100)).await;
    assert!(matches!(refused, Err(Refusal::StalePlacement { .. })), "{refused:?}");
    three.nodes[1].map.offer(three.map([Serving; 3]));
    let (sent, ()) = tokio::join!(three.send(0, three.put(4, 100)), async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        three.nodes[2].map.offer(three.map([Serving; 3]));
    });
    assert_eq!(sent, Ok(3));
    let mut other = three.put(5, 100);
    other.pg = 99;
    assert!(matches!(three.send(0, other).await, Err(Refusal::StalePlacement { .. })));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_acknowledged_without_a_lease() {
    let three = TestCluster::without_leases(ChunkSettings { segment_mib: 8, ..ChunkSettings::default() }).await;
    let refused = async |what: &str| {
        let refused = three.send(0, three.put(1, 100)).await;
        assert!(matches!(refused, Err(Refusal::MayNotAcknowledge { .. })), "{what}: {refused:?}");
    };
    refused("no lease yet").await;
    three.nodes[0].server.grant(Instant::now() + Duration::from_secs(60), three.version);
    three.nodes[1].server.grant(Instant::now() + Duration::from_secs(60), three.version);
    refused("another member has no lease").await;
    three.nodes[2].server.grant(Instant::now() + Duration::from_millis(30), three.version);
    tokio::time::sleep(Duration::from_millis(40)).await;
    refused("another member's lease expired").await;
    three.nodes[2].server.grant(Instant::now() + Duration::from_secs(60), three.version + 1);
    refused("another member's lease needs a newer map").await;
    assert_eq!(three.nodes[2].map.get().version, three.version);
    let mut newer = three.map([Serving; 3]);
    newer.version += 1;
    three.nodes[2].map.offer(newer);
    assert_eq!(three.send(0, three.put(1, 100)).await, Ok(3));
}

#[tokio::test(start_paused = true)]
async fn a_put_needs_at_least_two_live_members() {
    let mut three = TestCluster::start().await;
    three.members([Serving, Away, Away]);
    let refused = three.send(0, three.put(1, 100)).await;
    assert!(matches!(refused, Err(Refusal::MayNotAcknowledge { .. })), "{refused:?}");
    assert!(!three.has(0, 1));
}

#[tokio::test(start_paused = true)]
async fn a_group_with_a_full_disk_rejects_puts_without_leaving_orphans() {
    let mut three = TestCluster::start().await;
    for (status, full) in [(NodeStatus::Full, true), (NodeStatus::Failed, false)] {
        three.next();
        let mut map = three.map([Serving; 3]);
        map.nodes[2].status = status;
        three.nodes.iter().for_each(|node| node.map.offer(map.clone()));
        match three.send(0, three.put(1, 100)).await {
            Err(Refusal::NoSpace { why }) if full => assert!(why.contains("node 3"), "{why}"),
            Err(Refusal::DiskFailed { why }) if !full => assert!(why.contains("node 3"), "{why}"),
            other => panic!("{other:?}"),
        }
        assert!((0..3).all(|node| !three.has(node, 1)));
    }
    // A `Leaving` member does not block puts. It keeps its chunks and still handles deletes.
    three.members([Serving; 3]);
    assert_eq!(three.send(0, three.put(1, 100)).await, Ok(3));
    three.members([Serving, Serving, Leaving]);
    assert_eq!(three.send(0, three.put(2, 100)).await, Ok(2));
    assert_eq!(three.get(2, 1, 0, 100).await.unwrap().1, bytes(1, 100));
    let refused = three.send(2, three.put(3, 100)).await;
    assert!(matches!(refused, Err(Refusal::MayNotAcknowledge { .. })), "{refused:?}");
    assert_eq!(three.delete(2, three.deletion(2, 0..5)).await, Ok(1));
}

/// Admits one maximum-size put at a time.
fn narrow() -> ChunkSettings {
    ChunkSettings { segment_mib: 8, reserve_mib: 0, max_puts: 1, ..ChunkSettings::default() }
}

#[tokio::test(start_paused = true)]
async fn a_put_over_the_admission_limit_gets_busy_before_its_body_is_read() {
    let three = TestCluster::start_with(narrow()).await;
    // This put holds the budget while it waits for a map that never arrives.
    let mut waits = three.put(1, 100);
    waits.pg_epoch += 1;

    // It gives up after a second, of which building the other requests must take nothing.
    let over_budget = [three.put(2, 100), three.put(2, 4 << 20)];
    let forwarded = three.put(3, 4 << 20);

    let others = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        for refused in futures::future::join_all(over_budget.map(|put| three.send(0, put))).await {
            assert!(matches!(refused, Err(Refusal::Busy { .. })), "{refused:?}");
        }
        assert_eq!(three.send(1, forwarded).await, Ok(3), "forwarded puts have their own budget");
    };
    let (waited, ()) = tokio::join!(three.send(0, waits), others);
    assert!(matches!(waited, Err(Refusal::StalePlacement { .. })), "{waited:?}");
    assert_eq!(three.send(0, three.put(2, 100)).await, Ok(3), "the budget is free again");

    // Under overload, every put either succeeds or gets `Busy`.
    let storm = (10..50).map(|counter| three.send(counter as usize % 3, three.put(counter, 4 << 20)));
    let answers = futures::future::join_all(storm).await;
    let stored = answers.iter().filter(|answer| **answer == Ok(3)).count();
    assert!(answers.iter().all(|answer| matches!(answer, Ok(3) | Err(Refusal::Busy { .. }))), "{answers:?}");
    assert!(stored >= 3, "{stored} were stored");
}

#[tokio::test(start_paused = true)]
async fn small_puts_share_the_budget_of_a_large_one() {
    let three = TestCluster::start_with(narrow()).await;
    let sized = |counter| {
        let put = weft_proto::put(three.nodes[0].channel.clone(), tonic::Request::new(three.put(counter, 5000)));
        async move { put.await.map_err(|status| from_status(&status)).map(|_| ()) }
    };
    let answers = futures::future::join_all((0..30).map(sized)).await;
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
}

#[tokio::test(start_paused = true)]
async fn a_put_fails_if_a_member_does_not_answer() {
    let three = TestCluster::start().await;
    three.nodes[2].serving.abort();
    tokio::time::sleep(Duration::from_millis(20)).await;
    let mut request = three.put(1, 100);
    request.envelope.as_mut().unwrap().deadline_ms = 1000;
    let refused = three.send(0, request).await;
    assert!(matches!(refused, Err(Refusal::MayNotAcknowledge { .. })), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_down_backfills() {
    let mut three = TestCluster::start().await;
    assert_eq!(three.send(0, three.put(1, 5000)).await, Ok(3));
    three.members([Serving, Serving, Away]);
    for counter in 2..700 {
        assert_eq!(three.send(0, three.put(counter, 100 + counter as usize)).await, Ok(2));
    }
    assert_eq!(three.send(0, three.put(700, 3 << 20)).await, Ok(2));
    three.members([Serving, Serving, Behind]);
    let deadline = Instant::now() + Duration::from_secs(20);
    while three.nodes[2].server.heartbeat_facts().complete.is_empty() {
        assert!(Instant::now() < deadline, "backfill did not finish");
        assert_eq!(three.send(0, three.put(1000, 10)).await, Ok(3), "new chunks reach it during backfill");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(three.nodes[2].server.heartbeat_facts().complete, vec![(PG, PgEpoch(three.epoch))]);
    assert_eq!(three.nodes[0].server.heartbeat_facts().complete, vec![]);
    for counter in 1..=700 {
        assert!(three.has(2, counter), "{counter}");
    }
    assert_eq!(three.get(2, 700, 0, 3 << 20).await.unwrap().1, bytes(700, 3 << 20));
    assert_eq!(three.nodes[2].server.counters().fetched.load(Ordering::Relaxed), 699);
    three.members([Serving; 3]);
    assert_eq!(three.nodes[2].server.heartbeat_facts().complete, vec![]);
    for node in &three.nodes {
        node.server.shutdown().await;
    }
    let refused = three.send(0, three.put(2000, 10)).await;
    assert!(matches!(refused, Err(Refusal::NotServed { .. } | Refusal::MayNotAcknowledge { .. })), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn listing_is_paginated_and_requires_the_callers_map() {
    let three = TestCluster::start().await;
    for counter in 0..5 {
        three.send(0, three.put(counter, 10)).await.unwrap();
    }
    let list = |after: Option<u64>, map_version| pb::ListRequest {
        envelope: Some(pb::Envelope { map_version, ..envelope() }),
        pg: PG.0,
        after_space: SPACE.0,
        after: after.map(|counter| pb::ChunkRef { client: 7, counter }),
        limit: 3,
        to_node: 0,
        to_incarnation: 0,
        partial: false,
    };
    let mut client = three.nodes[1].client.clone();
    let page = client.list(list(None, three.version)).await.unwrap().into_inner();
    assert_eq!((page.chunks.len(), page.end), (3, false));
    let page = client.list(list(Some(2), three.version)).await.unwrap().into_inner();
    assert_eq!((page.chunks.len(), page.end), (2, true));
    let refused = client.list(list(None, three.version + 1)).await.map_err(|status| from_status(&status));
    assert!(matches!(refused, Err(Refusal::Busy { .. })), "{refused:?}");
}

impl TestCluster {
    fn deletion(&self, of: usize, counters: std::ops::Range<u64>) -> pb::DeleteRequest {
        let replica = replica(of as u32 + 1);
        let chunk = |counter| pb::SpaceChunk { space: SPACE.0, chunk: Some(pb::ChunkRef { client: 7, counter }) };
        pb::DeleteRequest {
            envelope: Some(envelope()),
            pg: PG.0,
            pg_epoch: self.epoch,
            chunks: counters.map(chunk).collect(),
            to_node: replica.node.0,
            to_incarnation: replica.incarnation.0,
        }
    }

    async fn delete(&self, at: usize, request: pb::DeleteRequest) -> Result<u64, Refusal> {
        let reply = self.nodes[at].client.clone().delete(request).await;
        reply.map(|reply| reply.into_inner().deleted).map_err(|status| from_status(&status))
    }
}

#[tokio::test(start_paused = true)]
async fn deletes_are_fenced_by_membership_and_epoch() {
    let mut three = TestCluster::start().await;
    for counter in 0..300 {
        three.send(0, three.put(counter, 10)).await.unwrap();
    }
    let old = three.deletion(1, 0..200);
    assert_eq!(three.delete(1, old.clone()).await, Ok(200));
    assert_eq!(three.delete(1, old.clone()).await, Ok(0), "again");
    assert!(three.has(0, 0) && !three.has(1, 0) && three.has(1, 200));
    let refused = three.delete(0, old.clone()).await;
    assert!(matches!(refused, Err(Refusal::WrongRecipient { .. })), "{refused:?}");
    let unaddressed = pb::DeleteRequest { to_node: 0, to_incarnation: 0, ..old.clone() };
    assert!(matches!(three.delete(0, unaddressed).await, Err(Refusal::WrongRecipient { .. })));
    three.members([Serving, Serving, Away]);
    let refused = three.delete(1, pb::DeleteRequest { chunks: three.deletion(1, 200..300).chunks, ..old }).await;
    assert_eq!(refused, Err(Refusal::StalePlacement { pg: PG, epoch: PgEpoch(2) }));
    let refused = three.delete(2, three.deletion(2, 0..300)).await;
    assert!(matches!(refused, Err(Refusal::MayNotAcknowledge { .. })), "{refused:?}");
    assert!(three.has(1, 200) && three.has(2, 0), "a fenced request deletes nothing");
    let many = three.deletion(0, 0..2000);
    assert!(matches!(three.delete(0, many).await, Err(Refusal::TooLarge { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_former_member_deletes_its_chunks_once_all_members_have_them() {
    let mut three = TestCluster::start().await;
    for counter in 0..20 {
        three.send(0, three.put(counter, 10)).await.unwrap();
    }
    let left = &mut std::collections::BTreeMap::new();
    let without_third = |three: &TestCluster, second: MemberState| {
        let mut map = three.map([Serving, second, Serving]);
        map.pgs[0].members.pop();
        map
    };
    let server = three.nodes[2].server.clone();
    three.next();
    three.nodes.iter().for_each(|node| node.map.offer(without_third(&three, Behind)));
    three.grant(Duration::from_secs(60));
    super::orphans::hand_over::walk(&server.shared, Duration::ZERO, left, Duration::ZERO).await;
    assert!(three.has(2, 0), "another member is still backfilling");
    three.next();
    three.nodes.iter().for_each(|node| node.map.offer(without_third(&three, Serving)));
    three.version += 1;
    three.grant(Duration::from_secs(60));
    super::orphans::hand_over::walk(&server.shared, Duration::ZERO, left, Duration::ZERO).await;
    assert!(three.has(2, 0), "the lease is for a map that this server does not have");
    three.nodes.iter().for_each(|node| node.map.offer(without_third(&three, Serving)));
    super::orphans::hand_over::walk(&server.shared, Duration::ZERO, left, Duration::from_secs(600)).await;
    assert!(three.has(2, 0), "still within the grace period");

    let lost = ChunkKey { pg: PG, space: SPACE, chunk: ChunkId { client: ClientId(7), counter: 5 } };
    three.nodes[0].server.shared.store.delete(lost).await.unwrap();
    super::orphans::hand_over::walk(&server.shared, Duration::ZERO, left, Duration::ZERO).await;
    assert!((0..20).all(|counter| three.has(2, counter) == (counter == 5) && three.has(0, counter)));
    super::orphans::hand_over::walk(&server.shared, Duration::ZERO, left, Duration::ZERO).await;
    assert!(!three.has(2, 5), "both members have it now");
}
