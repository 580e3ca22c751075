//! Shared test helpers: machines with adjustable clocks, a two-node cluster with TLS, users, and raw RPCs.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Credential, Error, Name, NewUser, Refusal};
use weft_core::access::principal::IdRanges;
use weft_core::ids::{ClientId, GroupId, SiteId, SpaceId};
use weft_core::time::Timestamp;
use weft_node::chunk::index::MemoryIndexes;
use weft_node::disk::MemDisk;
use weft_node::env::{Clock, Disk, NodeEnv};
use weft_node::node::Node;
use weft_node::real::{RealClock, SystemRng, Udp};
use weft_node::records::memory::MemoryRecords;
use weft_node::settings::Settings;
use weft_node::site::setup;
use weft_node::trust::token::JoinToken;
use weft_proto::convert::Envelope;
use weft_proto::link::{self, Tcp};
use weft_proto::pb::meta_client::MetaClient;
use weft_proto::pb::site_client::SiteClient;
use weft_proto::{pb, status};

use crate::patient_settings;
pub(crate) use crate::support::{PATIENCE, until};
use crate::support::{capture_logs, free_port};

/// The system clock plus an adjustable offset in seconds.
#[derive(Clone, Default)]
pub(crate) struct OffsetClock(Arc<AtomicI64>);

impl OffsetClock {
    pub(crate) fn by(&self, secs: i64) {
        self.0.store(secs, Ordering::Relaxed);
    }
}

impl Clock for OffsetClock {
    fn now(&self) -> Timestamp {
        let Timestamp { secs, nanos } = RealClock.now();
        Timestamp { secs: secs + self.0.load(Ordering::Relaxed), nanos }
    }
}

/// A node's machine: the state that survives a restart of its process.
pub(crate) struct Machine {
    pub(crate) settings: Settings,
    pub(crate) env: NodeEnv,
    pub(crate) clock: OffsetClock,
}

impl Machine {
    pub(crate) fn new() -> Machine {
        capture_logs();
        let port = free_port();
        let settings = Settings {
            listen: format!("127.0.0.1:{port}"),
            http: "127.0.0.1:0".into(),
            heartbeat_ms: 150,
            ..patient_settings()
        };
        let clock = OffsetClock::default();
        let env = NodeEnv {
            clock: Arc::new(clock.clone()),
            dice: Arc::new(SystemRng),
            disk: Arc::new(MemDisk::new()),
            dial: Arc::new(Tcp),
            listen: Arc::new(Tcp),
            datagrams: Arc::new(Udp),
            records: Arc::new(MemoryRecords::default()),
            indexes: Arc::new(MemoryIndexes),
        };
        Machine { settings, env, clock }
    }

    pub(crate) async fn start(&self) -> Node {
        Node::start(self.settings.clone(), self.env.clone()).await.expect("start the node")
    }

    /// The node's audit log of denied requests.
    pub(crate) async fn audit(&self) -> String {
        read(&*self.env.disk, "audit/log").await
    }
}

pub(crate) async fn read(disk: &dyn Disk, file: &str) -> String {
    let bytes = disk.read_small(std::path::Path::new(file)).await.unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

pub(crate) async fn connect(node: &Node, credential: &Credential) -> Result<Client, Error> {
    connect_with(node, credential, false).await
}

/// Connects with write leases on or off. A mount has them on.
pub(crate) async fn connect_with(node: &Node, credential: &Credential, leases: bool) -> Result<Client, Error> {
    let mut options = ConnectOptions::new([node.addr()]);
    options.deadline = PATIENCE;
    options.write_leases = leases;
    Client::connect(options, ClientEnv::with_credential(credential).expect("a valid credential")).await
}

pub(crate) fn not_trusted<T>(result: Result<T, Error>) -> String {
    match result {
        Err(Error::Refused(Refusal::NotTrusted { why })) => why,
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("the request was allowed"),
    }
}

pub(crate) fn name(name: &str) -> Name {
    Name::parse(name.as_bytes().to_vec()).expect("a name")
}

pub(crate) fn as_uid(uid: u32) -> Cred {
    Cred { uid, gid: uid, ..Cred::default() }
}

pub(crate) fn envelope() -> Option<pb::Envelope> {
    Some(Envelope { deadline_ms: 20_000, ..Envelope::default() }.to_wire())
}

pub(crate) fn user(name: &str, uids: &str) -> NewUser {
    let ids: IdRanges = uids.parse().expect("ids");
    NewUser { name: name.into(), uids: ids.clone(), gids: ids, ..NewUser::default() }
}

/// A two-node cluster, with the administrator's client and credential.
pub(crate) async fn two() -> ([Machine; 2], [Node; 2], Client, Credential) {
    let machines = [Machine::new(), Machine::new()];
    let (_, admin) = setup::init_with_tls(&machines[0].settings, "test", 1, 2, &machines[0].env).await.expect("found");
    let first = machines[0].start().await;
    let client = connect(&first, &admin).await.expect("connect");
    let token: JoinToken = client.join_token(60).await.expect("a token").parse().expect("a token");
    setup::join_with(&machines[1].settings, first.addr(), Some(&token), &machines[1].env).await.expect("join");
    let second = machines[1].start().await;
    until("two nodes with chunks", async || {
        client.refresh_map().await.is_ok_and(|map| {
            let full = |factor| map.pgs.iter().any(|pg| pg.factor == factor && pg.members.len() == 2);
            map.nodes.len() == 2 && full(2) && map.volumes.iter().any(|volume| volume.ready)
        })
    })
    .await;
    (machines, [first, second], client, admin)
}

/// A user session opened with raw RPCs, bypassing the client library's own checks.
pub(crate) struct RawSession {
    parts: ClientEnv,
    pub(crate) client: ClientId,
    pub(crate) space: SpaceId,
    pub(crate) group: GroupId,
    /// The leader of the group.
    pub(crate) leader: String,
    pub(crate) capability: Bytes,
}

impl RawSession {
    /// Opens a session of a space in a group, with a new client id.
    pub(crate) async fn open(nodes: &[Node], credential: &Credential, space: SpaceId, group: GroupId) -> RawSession {
        let parts = ClientEnv::with_credential(credential).expect("a valid credential");
        let channel = link::channel(parts.dial.clone(), nodes[0].addr()).expect("a channel");
        let ask = pb::ClientIdsRequest { envelope: envelope(), count: 1 };
        let ids = SiteClient::new(channel).client_ids(ask).await.expect("a client id").into_inner();
        let client = ClientId::new(SiteId(ids.site), ids.first);
        let mut hand =
            RawSession { parts, client, space, group, leader: nodes[0].addr().to_string(), capability: Bytes::new() };
        until("a session", async || {
            for node in nodes {
                hand.leader = node.addr().to_string();
                let open = pb::OpenSessionRequest {
                    envelope: Some(hand.envelope().to_wire()),
                    group: group.0,
                    ..Default::default()
                };
                if let Ok(reply) = hand.meta().open_session(open).await {
                    hand.capability = reply.into_inner().capability;
                    return !hand.capability.is_empty();
                }
            }
            false
        })
        .await;
        hand
    }

    pub(crate) fn envelope(&self) -> Envelope {
        Envelope { client: self.client, space: self.space, deadline_ms: 20_000, ..Envelope::default() }
    }

    pub(crate) fn channel(&self, addr: &str) -> tonic::transport::Channel {
        link::channel(self.parts.dial.clone(), addr).expect("a channel")
    }

    pub(crate) fn meta(&self) -> MetaClient<tonic::transport::Channel> {
        MetaClient::new(self.channel(&self.leader))
    }
}

/// The error of a call that is expected to fail.
pub(crate) fn refusal<T>(answer: Result<T, tonic::Status>) -> Refusal {
    match answer {
        Err(status) => status::from_status(&status),
        Ok(_) => panic!("the call succeeded"),
    }
}

/// Reads a metric from a node's HTTP endpoint.
pub(crate) async fn metric(node: &Node, name: &str) -> u64 {
    let addr = node.http_addr().expect("HTTP is enabled");
    let mut page = tokio::net::TcpStream::connect(addr).await.expect("connect to the HTTP port");
    let ask = format!("GET /metrics HTTP/1.1\r\nhost: {addr}\r\nconnection: close\r\n\r\n");
    page.write_all(ask.as_bytes()).await.expect("request the metrics");
    let mut text = String::new();
    page.read_to_string(&mut text).await.expect("read the metrics");
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    line.unwrap_or_else(|| panic!("{name} is not on the page:\n{text}"))
}
