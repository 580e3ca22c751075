//! An in-memory cluster: the real metadata state machine over an ordered map, and a chunk server over another map,
//! served with the real protocol on a loopback port. It has no replicas or disks, which a mount cannot observe.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::{Request, Response, Status};
use weft_client::{Client, ClientEnv, ConnectOptions};
use weft_core::checksum::{block_sums, first_bad_block};
use weft_core::codec;
use weft_core::entry::{Caller, Command, Entry};
use weft_core::ids::*;
use weft_core::limits::{BLOCK, LEASE_MS};
use weft_core::machine;
use weft_core::name::Name;
use weft_core::namespace::clone::{self, Origin};
use weft_core::namespace::lease::{self, Requester};
use weft_core::namespace::lock;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::step::Step;
use weft_core::namespace::volume::AttachVolume;
use weft_core::refusal::Refusal;
use weft_core::site::{self, ClusterMap, MemberState, Pg, PgMember};
use weft_core::time::Timestamp;
use weft_proto::link::{Listen, MESSAGE_LIMIT, Tcp, incoming, server};
use weft_proto::pb::{self, chunk_server, meta_server, site_server};
use weft_proto::{convert, status};

const GROUP: GroupId = GroupId(1);
const SITE: SiteId = SiteId(77);

/// The timeout of a long poll.
const POLL_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a mutation waits for conflicting leases to be released.
const RECALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A running in-memory cluster.
pub(crate) struct Site {
    addr: String,
    shared: Arc<Shared>,
}

struct Shared {
    addr: String,
    records: Mutex<BTreeMap<Bytes, Bytes>>,
    /// The version of the cluster map, and its volumes.
    volumes: Mutex<(u64, Vec<site::Volume>)>,
    chunks: Mutex<BTreeMap<(u64, u64), Bytes>>,
    clients: Mutex<u64>,
    /// The clients with a session, and for each orphan those that reported not having it open.
    sessions: Mutex<BTreeSet<u64>>,
    not_open: Mutex<BTreeMap<(VolumeId, Ino), BTreeSet<u64>>>,
    /// Recalled locks, by client and file.
    recalled_locks: Mutex<BTreeSet<(ClientId, VolumeId, Ino)>>,
    /// Recalled leases, by client and directory.
    recalled: Mutex<BTreeSet<(ClientId, VolumeId, Ino)>>,
    /// Notified after each log entry.
    applied: Notify,
    /// Write-locked while the cluster hangs.
    hung: tokio::sync::RwLock<()>,
    waiting: AtomicUsize,
    /// The added latency of queries.
    query_delay_ms: AtomicU64,
}

#[derive(Clone)]
struct Node(Arc<Shared>);

impl Site {
    /// Starts a cluster with the volumes `root` and `other`, each in its own space.
    pub(crate) async fn start() -> Site {
        let accept = Tcp.listen("127.0.0.1:0").await.expect("listen on a loopback port");
        let addr = accept.local_addr().expect("the port");
        let shared = Arc::new(Shared {
            addr: addr.clone(),
            records: Mutex::default(),
            volumes: Mutex::new((1, volumes())),
            chunks: Mutex::default(),
            clients: Mutex::new(1),
            sessions: Mutex::default(),
            not_open: Mutex::default(),
            recalled_locks: Mutex::default(),
            recalled: Mutex::default(),
            applied: Notify::new(),
            hung: tokio::sync::RwLock::default(),
            waiting: AtomicUsize::new(0),
            query_delay_ms: AtomicU64::new(0),
        });
        for volume in volumes() {
            let attach = AttachVolume { volume: volume.id, space: volume.space, mode: 0o755, uid: 0, gid: 0 };
            shared.apply(None, Command::AttachVolume(attach)).expect("attach a volume");
        }
        let node = Node(shared.clone());
        let routes = server()
            .add_service(site_server::SiteServer::new(node.clone()))
            .add_service(meta_server::MetaServer::new(node.clone()).max_decoding_message_size(MESSAGE_LIMIT))
            .add_service(chunk_server::ChunkServer::new(node).max_decoding_message_size(MESSAGE_LIMIT));
        tokio::spawn(routes.serve_with_incoming(incoming(accept)));
        Site { addr, shared }
    }

    /// The address that it listens on.
    pub(crate) fn addr(&self) -> &str {
        &self.addr
    }

    /// Connects a client that is suitable for mounts.
    pub(crate) async fn client(&self) -> Client {
        let options = ConnectOptions { read_leases: true, ..ConnectOptions::new([self.addr.clone()]) };
        Client::connect(options, ClientEnv::real()).await.expect("connect")
    }

    /// Blocks all mutations and queries until the returned guard is dropped.
    pub(crate) async fn hang(&self) -> tokio::sync::RwLockWriteGuard<'_, ()> {
        self.shared.hung.write().await
    }

    /// Delays all further queries by `ms`.
    pub(crate) fn delay_queries(&self, ms: u64) {
        self.shared.query_delay_ms.store(ms, Ordering::Relaxed);
    }

    /// The number of requests blocked by [`Self::hang`].
    pub(crate) fn waiting(&self) -> usize {
        self.shared.waiting.load(Ordering::Relaxed)
    }

    /// Sets the quota of the volume `root`; 0 means unlimited.
    pub(crate) fn limit(&self, max_bytes: u64, max_inodes: u64) {
        self.shared.apply(None, Command::SetQuota { volume: VolumeId(1), max_bytes, max_inodes }).expect("limits");
    }

    /// Creates empty files, bypassing the mounts.
    pub(crate) fn make(&self, parent: Ino, names: impl IntoIterator<Item = String>) {
        for name in names {
            let name = Name::parse(name).expect("a name");
            self.change(parent, Op::Create { parent, name, mode: 0o644, exclusive: true });
        }
    }

    /// Removes a file, bypassing the mounts.
    pub(crate) fn remove(&self, parent: Ino, name: &str) {
        self.change(parent, Op::Unlink { parent, name: Name::parse(name.to_string()).expect("a name") });
    }

    fn change(&self, dir: Ino, op: Op) {
        // A mutation without a session does not check for leases, so recall them first.
        while self.shared.recall_leases(VolumeId(1), dir, Requester::GROUP) {
            std::thread::sleep(Duration::from_millis(2));
        }
        // A client without leases stops polling, and would find this recall with its next lease.
        self.shared.recalled.lock().retain(|(_, _, recalled)| *recalled != dir);

        self.shared.apply(None, Command::Op { volume: VolumeId(1), op }).expect("a mutation of the root volume");
    }

    /// Deletes a volume from the metadata group.
    pub(crate) fn delete(&self, volume: VolumeId) {
        while let Err(refusal) = self.shared.apply(None, Command::Step(Step::DropVolume { volume })) {
            let Refusal::Leased { dir, .. } = refusal else { panic!("{refusal}") };
            self.shared.recall_leases(volume, dir, Requester::GROUP);
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Ends all sessions, as a real cluster does some seconds after their clients have died.
    #[allow(dead_code, reason = "only the tests of the helpers kill mounts that hold leases")]
    pub(crate) fn expire_sessions(&self) {
        for client in std::mem::take(&mut *self.shared.sessions.lock()) {
            let end = Command::EndSession { client: ClientId(client), space: SpaceId(1) };
            self.shared.apply(None, end).expect("end a session");
        }
    }

    /// The number of stored chunks.
    pub(crate) fn chunks(&self) -> usize {
        self.shared.chunks.lock().len()
    }
}

fn volumes() -> Vec<site::Volume> {
    ["root", "other"]
        .into_iter()
        .zip(1u64..)
        .map(|(name, id)| site::Volume {
            id: VolumeId(id),
            name: name.into(),
            space: SpaceId(id),
            group: GROUP,
            slot: SlotId(id),
            view: ViewId(id as u32),
            replication: 1,
            tenant: TenantId(0),
            created: Timestamp::default(),
            ready: true,
            token: id,
            deleting: false,
            origin: None,
        })
        .collect()
}

impl Shared {
    async fn awake(&self) {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        drop(self.hung.read().await);
        self.waiting.fetch_sub(1, Ordering::Relaxed);
    }

    /// Applies a mutation as a leader does: as soon as the conflicting leases are released.
    async fn change(&self, asker: Requester, caller: &Caller, command: &Command) -> Result<Outcome, Refusal> {
        let until = Instant::now() + RECALL_TIMEOUT;
        loop {
            let applied = self.applied.notified();
            tokio::pin!(applied);
            applied.as_mut().enable();
            match self.apply(Some(caller.clone()), command.clone()) {
                Err(Refusal::Leased { volume, dir }) if Instant::now() < until => {
                    self.recall_leases(volume, dir, asker);
                    let _ = tokio::time::timeout(POLL_TIMEOUT, applied).await;
                }
                outcome => return outcome,
            }
        }
    }

    fn apply(&self, caller: Option<Caller>, command: Command) -> Result<Outcome, Refusal> {
        let outcome = self.log(caller, command);
        self.applied.notify_waiters();
        outcome
    }

    fn log(&self, caller: Option<Caller>, command: Command) -> Result<Outcome, Refusal> {
        let now = weft_client::env::Clock::now(&weft_client::env::SystemClock);
        let mut records = self.records.lock();
        loop {
            let entry = Entry { time: now, caller: caller.clone(), command: command.clone() };
            match write(&mut records, &entry) {
                Err(Refusal::CutPending { ino }) => {
                    let Command::Op { volume, .. } = &command else {
                        unreachable!("only operations wait for a pending truncation")
                    };
                    let step = Command::Step(Step::FinishCut { volume: *volume, ino });
                    let step = write(&mut records, &Entry { time: now, caller: None, command: step });
                    if let Err(Refusal::Leased { volume, dir }) = step {
                        drop(records);
                        self.recall_leases(volume, dir, Requester::GROUP);
                        return Err(Refusal::Busy { retry_after_ms: 5 });
                    }
                }
                reply => return reply,
            }
        }
    }

    /// Deletes orphans once no session remains that could have them open.
    fn reap(&self) {
        if !self.sessions.lock().is_empty() {
            return;
        }
        let pending = machine::pending_steps(&*self.records.lock()).expect("a map does not fail");
        for (volume, ino) in pending.orphans {
            let step = Command::Step(Step::ReapOrphans { volume, inos: vec![ino] });
            while let Ok(Outcome::Stepped { more: true }) = self.apply(None, step.clone()) {}
        }
    }

    /// Completes the pending flattening of clones.
    fn settle(&self) {
        let settling = clone::settling(&*self.records.lock(), 10).expect("a map does not fail");
        for volume in settling {
            while let Ok(Outcome::Stepped { more: true }) = self.apply(None, Command::Step(Step::Settle { volume })) {}
        }
    }

    fn query(&self, volume: VolumeId, envelope: &convert::Envelope, query: &Query) -> Result<Answer, Refusal> {
        let answer = machine::query(&*self.records.lock(), volume, envelope.client, envelope.cred(), query);
        let asker = Requester { client: Some(envelope.client), changes: false };
        self.recall(volume, asker, answer.expect("a map does not fail"))
    }

    /// Recalls the conflicting leases on a directory, and returns whether there are any.
    fn recall_leases(&self, volume: VolumeId, dir: Ino, asker: Requester) -> bool {
        let found = lease::conflicting_leases(&*self.records.lock(), volume, dir, asker).expect("a map does not fail");
        self.recalled.lock().extend(found.iter().map(|lease| (lease.client, volume, dir)));
        !found.is_empty()
    }

    /// Turns a lease or lock conflict into a recall, and tells the caller to retry.
    fn recall<T>(&self, volume: VolumeId, asker: Requester, answer: Result<T, Refusal>) -> Result<T, Refusal> {
        match answer {
            Err(Refusal::Leased { volume, dir }) => {
                self.recall_leases(volume, dir, asker);
                Err(Refusal::Busy { retry_after_ms: 5 })
            }
            Err(Refusal::Locked { ino, client, yields: true, .. }) => {
                self.recalled_locks.lock().insert((client, volume, ino));
                Err(Refusal::Busy { retry_after_ms: 5 })
            }
            answer => answer,
        }
    }

    fn recalled_locks(&self, client: ClientId) -> Vec<pb::InodeRef> {
        let records = self.records.lock();
        let mut in_the_way = self.recalled_locks.lock();
        in_the_way.retain(|(client, volume, ino)| lock::yields(&*records, *volume, *ino, *client).expect("a map"));
        let own = in_the_way.iter().filter(|(other, ..)| *other == client);
        own.map(|(_, volume, ino)| convert::inode_ref(*volume, *ino)).collect()
    }

    fn recalled(&self, client: ClientId) -> Vec<pb::InodeRef> {
        let records = self.records.lock();
        let mut recalled = self.recalled.lock();
        recalled.retain(|(client, volume, dir)| lease::has(&*records, *volume, *dir, *client).expect("a map"));
        let own = recalled.iter().filter(|(other, ..)| *other == client);
        own.map(|(_, volume, dir)| convert::inode_ref(*volume, *dir)).collect()
    }

    fn space_of(&self, volume: VolumeId) -> Option<SpaceId> {
        self.volumes.lock().1.iter().find(|known| known.id == volume).map(|known| known.space)
    }

    fn map(&self) -> ClusterMap {
        let replica = ReplicaId { node: NodeId(1), incarnation: Incarnation(5) };
        let members = vec![PgMember { replica, state: MemberState::Serving }];
        let (version, volumes) = self.volumes.lock().clone();
        ClusterMap {
            version,
            site: SITE,
            name: "memory".into(),
            nodes: vec![site::Node {
                id: NodeId(1),
                incarnation: Incarnation(5),
                addr: self.addr.clone(),
                meta: true,
                chunk: true,
                ..site::Node::default()
            }],
            groups: vec![site::Group { id: GROUP, replicas: vec![replica] }],
            volumes,
            pgs: vec![Pg { id: PgId(1), factor: 1, epoch: PgEpoch(1), members }],
            pasts: vec![],
            peers: vec![],
        }
    }
}

fn write(records: &mut BTreeMap<Bytes, Bytes>, entry: &Entry) -> Result<Outcome, Refusal> {
    let applied = machine::apply(records, GROUP, entry).expect("a map does not fail");
    for (key, change) in applied.changes {
        match change {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
    }
    applied.reply
}

fn refuse(refusal: Refusal) -> Status {
    status::to_status(&refusal)
}

#[tonic::async_trait]
impl meta_server::Meta for Node {
    async fn guard(&self, _: Request<pb::GuardRequest>) -> Result<Response<pb::GovernReply>, Status> {
        Err(Status::unimplemented("governance"))
    }

    async fn fence(&self, _: Request<pb::FenceRequest>) -> Result<Response<pb::FenceReply>, Status> {
        Err(Status::unimplemented("the test cluster has no fences"))
    }

    async fn garbage(&self, _: Request<pb::GarbageRequest>) -> Result<Response<pb::GarbageReply>, Status> {
        Err(Status::unimplemented("the test cluster has no garbage collection"))
    }

    async fn apply(&self, request: Request<pb::ApplyRequest>) -> Result<Response<pb::ApplyReply>, Status> {
        self.0.awake().await;
        let parsed = convert::parse_apply(request.into_inner()).map_err(refuse)?;
        let asker = Requester { client: Some(parsed.envelope.client), changes: true };
        let command = Command::Op { volume: parsed.volume, op: parsed.op };
        let outcome = self.0.change(asker, &parsed.envelope.caller(), &command).await;
        self.0.settle();
        let outcome = self.0.recall(parsed.volume, asker, outcome).map_err(refuse)?;
        Ok(Response::new(convert::apply_reply(&outcome)))
    }

    async fn query(&self, request: Request<pb::QueryRequest>) -> Result<Response<pb::QueryReply>, Status> {
        self.0.awake().await;
        let parsed = convert::parse_query(request.into_inner()).map_err(refuse)?;
        let query_delay_ms = self.0.query_delay_ms.load(Ordering::Relaxed);
        if query_delay_ms > 0 {
            tokio::time::sleep(Duration::from_millis(query_delay_ms)).await;
        }
        let until = Instant::now() + POLL_TIMEOUT;
        loop {
            let answer = self.0.query(parsed.volume, &parsed.envelope, &parsed.query).map_err(refuse)?;
            let waits = matches!(parsed.query, Query::Obstacle { wait: true, .. });
            if !waits || answer == Answer::Obstacle(None) || Instant::now() >= until {
                return Ok(Response::new(convert::query_reply(&answer)));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn open_session(
        &self,
        request: Request<pb::OpenSessionRequest>,
    ) -> Result<Response<pb::OpenSessionReply>, Status> {
        let envelope = convert::parse_envelope(request.into_inner().envelope).map_err(refuse)?;
        let command = Command::OpenSession { client: envelope.client, space: envelope.space };
        self.0.apply(None, command).map_err(refuse)?;
        self.0.sessions.lock().insert(envelope.client.0);
        Ok(Response::new(pb::OpenSessionReply { keepalive_ms: 200, ..pb::OpenSessionReply::default() }))
    }

    async fn end_session(
        &self,
        request: Request<pb::EndSessionRequest>,
    ) -> Result<Response<pb::EndSessionReply>, Status> {
        let envelope = convert::parse_envelope(request.into_inner().envelope).map_err(refuse)?;
        let command = Command::EndSession { client: envelope.client, space: envelope.space };
        self.0.apply(None, command).map_err(refuse)?;
        self.0.sessions.lock().remove(&envelope.client.0);
        self.0.reap();
        Ok(Response::new(pb::EndSessionReply {}))
    }

    /// Deletes the orphans that no client has open.
    async fn keep_alive(&self, request: Request<pb::KeepAliveRequest>) -> Result<Response<pb::KeepAliveReply>, Status> {
        let request = request.into_inner();
        let client = convert::parse_envelope(request.envelope).map_err(refuse)?.client.0;
        for inode in request.not_open {
            let (volume, ino) = convert::parse_inode_ref(inode).map_err(refuse)?;
            let said = self.0.not_open.lock().entry((volume, ino)).or_default().clone();
            let said: BTreeSet<u64> = said.into_iter().chain([client]).collect();
            if !said.is_superset(&self.0.sessions.lock()) {
                self.0.not_open.lock().insert((volume, ino), said);
                continue;
            }
            self.0.not_open.lock().remove(&(volume, ino));
            let step = Command::Step(Step::ReapOrphans { volume, inos: vec![ino] });
            while let Ok(Outcome::Stepped { more: true }) = self.0.apply(None, step.clone()) {}
        }
        let pending = machine::pending_steps(&*self.0.records.lock()).map_err(|error| Status::internal(error.0))?;
        let asked = pending.orphans.into_iter().map(|(volume, ino)| convert::inode_ref(volume, ino)).collect();
        Ok(Response::new(pb::KeepAliveReply { asked, ..pb::KeepAliveReply::default() }))
    }

    async fn limit(&self, request: Request<pb::LimitRequest>) -> Result<Response<pb::LimitReply>, Status> {
        let pb::LimitRequest { volume, max_bytes, max_inodes, soft, .. } = request.into_inner();
        let volume = VolumeId(volume);
        let command = match soft {
            true => Command::SetSoftLimits { volume, bytes: max_bytes, inodes: max_inodes },
            false => Command::SetQuota { volume, max_bytes, max_inodes },
        };
        self.0.apply(None, command).map_err(refuse)?;
        Ok(Response::new(pb::LimitReply {}))
    }

    async fn recalls(&self, request: Request<pb::RecallsRequest>) -> Result<Response<pb::RecallsReply>, Status> {
        let wire = request.into_inner();
        let envelope = convert::parse_envelope(wire.envelope).map_err(refuse)?;
        let until = Instant::now() + POLL_TIMEOUT;
        loop {
            let mut recalled = match wire.locks {
                true => self.0.recalled_locks(envelope.client),
                false => {
                    drop(self.0.hung.read().await);
                    self.0.recalled(envelope.client)
                }
            };
            // A client has one session for each space, and cannot release a lease through another.
            recalled.retain(|inode| self.0.space_of(VolumeId(inode.volume)) == Some(envelope.space));
            if !recalled.is_empty() || Instant::now() >= until {
                let reply = pb::RecallsReply { lease_ms: LEASE_MS, recalled, ..pb::RecallsReply::default() };
                return Ok(Response::new(reply));
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

#[tonic::async_trait]
impl site_server::Site for Node {
    async fn map(&self, request: Request<pb::MapRequest>) -> Result<Response<pb::MapReply>, Status> {
        let map = self.0.map();
        let newer = map.version > request.into_inner().have_version;
        Ok(Response::new(pb::MapReply {
            group_gids: Vec::new(),
            map: if newer { codec::encode_sitemap(&map) } else { Bytes::new() },
            weights: None,
        }))
    }

    async fn delete_volume(
        &self,
        _: Request<pb::DeleteVolumeRequest>,
    ) -> Result<Response<pb::DeleteVolumeReply>, Status> {
        Err(Status::unimplemented("the test cluster cannot delete volumes"))
    }

    async fn promote_volume(
        &self,
        request: Request<pb::PromoteVolumeRequest>,
    ) -> Result<Response<pb::PromoteVolumeReply>, Status> {
        let pb::PromoteVolumeRequest { volume, name, .. } = request.into_inner();
        let (version, volumes) = &mut *self.0.volumes.lock();
        let missing = || refuse(Refusal::NoVolume { what: name.clone() });
        let one = volumes.iter().position(|known| known.id == VolumeId(volume)).ok_or_else(missing)?;
        let other = volumes.iter().position(|known| known.name == name).ok_or_else(missing)?;

        let places = [one, other].map(|at| (volumes[at].name.clone(), volumes[at].slot));
        for (at, (name, slot)) in [other, one].into_iter().zip(places) {
            (volumes[at].name, volumes[at].slot) = (name, slot);
        }
        *version += 1;
        Ok(Response::new(pb::PromoteVolumeReply::default()))
    }

    async fn client_ids(&self, request: Request<pb::ClientIdsRequest>) -> Result<Response<pb::ClientIdsReply>, Status> {
        let count = request.into_inner().count;
        let mut next = self.0.clients.lock();
        let first = *next;
        *next += u64::from(count);
        Ok(Response::new(pb::ClientIdsReply { site: SITE.0, first, count }))
    }

    async fn join(&self, _: Request<pb::JoinRequest>) -> Result<Response<pb::JoinReply>, Status> {
        Err(Status::unimplemented("the test cluster has a single node"))
    }

    async fn heartbeat(&self, _: Request<pb::HeartbeatRequest>) -> Result<Response<pb::HeartbeatReply>, Status> {
        Err(Status::unimplemented("the test cluster has a single node"))
    }

    async fn create_volume(
        &self,
        request: Request<pb::CreateVolumeRequest>,
    ) -> Result<Response<pb::CreateVolumeReply>, Status> {
        let pb::CreateVolumeRequest { name, token, from_volume, from_epoch, .. } = request.into_inner();
        let from = Origin { volume: VolumeId(from_volume), epoch: Epoch(from_epoch) };
        let (version, volumes) = &mut *self.0.volumes.lock();
        let Some(of) = volumes.iter().find(|known| known.id == from.volume).cloned() else {
            return Err(Status::unimplemented("the test cluster can only create clones"));
        };
        let id = volumes.len() as u64 + 1;
        let space = of.space;
        let volume = VolumeId(id);
        let slot = SlotId(id);
        let view = ViewId(id as u32);
        self.0.apply(None, Command::CloneVolume { volume, from }).map_err(refuse)?;
        volumes.push(site::Volume { id: volume, name, slot, view, token, origin: Some(from), ..of });
        *version += 1;
        Ok(Response::new(pb::CreateVolumeReply { volume: id, space: space.0, slot: id, group: GROUP.0 }))
    }

    async fn drain_node(&self, _: Request<pb::DrainNodeRequest>) -> Result<Response<pb::DrainNodeReply>, Status> {
        Err(Status::unimplemented("the test cluster has a single node"))
    }

    async fn remove_node(&self, _: Request<pb::RemoveNodeRequest>) -> Result<Response<pb::RemoveNodeReply>, Status> {
        Err(Status::unimplemented("the test cluster has a single node"))
    }

    async fn node_status(&self, _: Request<pb::NodeStatusRequest>) -> Result<Response<pb::NodeStatusReply>, Status> {
        Ok(Response::new(pb::NodeStatusReply::default()))
    }

    async fn govern(&self, _: Request<pb::GovernRequest>) -> Result<Response<pb::GovernReply>, Status> {
        Err(Status::unimplemented("governance"))
    }

    async fn keys(&self, _: Request<pb::KeysRequest>) -> Result<Response<pb::KeysReply>, Status> {
        Ok(Response::new(pb::KeysReply::default()))
    }

    async fn whoami(&self, _: Request<pb::WhoamiRequest>) -> Result<Response<pb::WhoamiReply>, Status> {
        Ok(Response::new(pb::WhoamiReply::default()))
    }

    async fn trust(&self, _: Request<pb::TrustRequest>) -> Result<Response<pb::TrustReply>, Status> {
        Err(Status::unimplemented("the test cluster has no TLS"))
    }

    async fn renew(&self, _: Request<pb::RenewRequest>) -> Result<Response<pb::RenewReply>, Status> {
        Err(Status::unimplemented("the test cluster has no TLS"))
    }

    async fn upgrade(&self, _: Request<pb::UpgradeRequest>) -> Result<Response<pb::UpgradeReply>, Status> {
        Err(Status::unimplemented("the test cluster has no feature levels"))
    }
}

#[tonic::async_trait]
impl chunk_server::Chunk for Node {
    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutReply>, Status> {
        let put = request.into_inner();
        let chunk = convert::parse_chunk_ref(put.chunk).map_err(refuse)?;
        if let Some(block) = first_bad_block(chunk, 0, &put.data, &put.sums) {
            return Err(refuse(Refusal::BadSum { what: format!("block {block}") }));
        }
        self.0.chunks.lock().insert((chunk.client.0, chunk.counter), put.data);
        Ok(Response::new(pb::PutReply { copies: 1 }))
    }

    type GetStream = Pin<Box<dyn Stream<Item = Result<pb::GetPiece, Status>> + Send>>;

    async fn get(&self, request: Request<pb::GetRequest>) -> Result<Response<Self::GetStream>, Status> {
        let get = request.into_inner();
        let chunk = convert::parse_chunk_ref(get.chunk).map_err(refuse)?;
        let found = self.0.chunks.lock().get(&(chunk.client.0, chunk.counter)).cloned();
        let data = found.ok_or_else(|| refuse(Refusal::NoChunk))?;
        let start = get.offset / BLOCK * BLOCK;
        let end = (get.offset + get.len).next_multiple_of(BLOCK).min(data.len() as u32);
        let part = data.slice(start as usize..end as usize);
        let piece = pb::GetPiece {
            offset: start,
            sums: block_sums(chunk, start / BLOCK, &part),
            data: part,
            chunk_len: data.len() as u32,
            uploader: chunk.client.0,
        };
        Ok(Response::new(Box::pin(futures::stream::iter([Ok(piece)]))))
    }

    type GetManyStream = futures::stream::Empty<Result<pb::GetManyReply, Status>>;

    async fn get_many(
        &self,
        _: Request<tonic::Streaming<pb::GetManyRequest>>,
    ) -> Result<Response<Self::GetManyStream>, Status> {
        Err(Status::unimplemented("like an older node, the test cluster has only Get"))
    }

    async fn list(&self, _: Request<pb::ListRequest>) -> Result<Response<pb::ListReply>, Status> {
        Err(Status::unimplemented("the test cluster cannot list chunks"))
    }
    async fn delete(&self, _: Request<pb::DeleteRequest>) -> Result<Response<pb::DeleteReply>, Status> {
        Err(Status::unimplemented("the test cluster cannot delete chunks"))
    }

    async fn digest(&self, _: Request<pb::DigestRequest>) -> Result<Response<pb::DigestReply>, Status> {
        Err(Status::unimplemented("the test cluster has no chunk digests"))
    }

    async fn locate(&self, _: Request<pb::LocateRequest>) -> Result<Response<pb::LocateReply>, Status> {
        Err(refuse(Refusal::NotServed { what: "short-circuit reads".into() }))
    }

    async fn suspect(&self, _: Request<pb::SuspectRequest>) -> Result<Response<pb::SuspectReply>, Status> {
        Ok(Response::new(pb::SuspectReply {}))
    }
}
