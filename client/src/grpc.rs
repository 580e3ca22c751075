//! The gRPC implementation of [`Servers`].

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::future::Future;
use std::os::unix::ffi::OsStringExt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use weft_core::codec;
use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::ids::{ClientId, GroupId, Incarnation, Ino, NodeId, SiteId, SpaceId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_STREAMED_READ;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::{Reason, Refusal};
use weft_core::site::ClusterMap;
use weft_core::site::numbers::NumberSkip;
use weft_core::storage::{StorageAsk, StorageReply};
use weft_core::time::Timestamp;
use weft_proto::convert::{self, Envelope, Watching};
use weft_proto::link::{self, Dial, MESSAGE_LIMIT};
use weft_proto::pb;
use weft_proto::pb::chunk_client::ChunkClient;
use weft_proto::pb::meta_client::MetaClient;
use weft_proto::pb::sessions_client::SessionsClient;
use weft_proto::pb::site_client::SiteClient;
use weft_proto::pb::upkeep_client::UpkeepClient;
use weft_proto::status::from_status;
use weft_proto::trust::Name;

use crate::findings::Findings;
use crate::origins::{Origins, tag_of_batch};
use crate::read_stream::ReadStream;
use crate::releases::HeldReleases;
use crate::servers::{
    Call, Deletion, GetChunk, KeepAlive, KeptAlive, Located, MapUpdate, NewVolume, NodeCommand, Piece, PromotionScope,
    PutChunk, Quota, Recalls, Servers,
};
use crate::status::{CatchUp, ChunkHealth, GroupReport, NodeReport};
use crate::tickets::Tickets;

/// Channels to nodes. Each node gets one for small calls and several for chunk data, to avoid head-of-line blocking.
pub(crate) struct Grpc {
    dial: Arc<dyn Dial>,
    data_connections: usize,
    nodes: Mutex<BTreeMap<String, Arc<NodeChannels>>>,
    tickets: Mutex<Tickets>,
    as_gateway: AtomicBool,
    process: OnceLock<pb::ClientProcess>,
    has_fences: AtomicBool,
    has_guests: AtomicBool,
    origins: Origins,
    group_gids: Mutex<Vec<u32>>,
}

struct NodeChannels {
    /// The client identity that the channels were opened with.
    shown: Option<Arc<Name>>,
    calls: Channel,
    data: Vec<Channel>,
    turn: AtomicUsize,
    small_reads: ReadStream,
}

impl Grpc {
    pub(crate) fn new(dial: Arc<dyn Dial>, data_connections: usize) -> Grpc {
        let (nodes, tickets, as_gateway, has_fences, has_guests, process, origins) = Default::default();
        Grpc {
            dial,
            data_connections: data_connections.max(1),
            nodes,
            tickets,
            as_gateway,
            has_fences,
            has_guests,
            process,
            origins,
            group_gids: Mutex::default(),
        }
    }

    /// Adds the fields that only a request to a volume has.
    fn mark(&self, envelope: &mut Option<pb::Envelope>, fence_version: u64) {
        if let Some(envelope) = envelope {
            envelope.as_gateway = self.as_gateway.load(Ordering::Relaxed);
            envelope.fence_version = fence_version;
            envelope.origin = self.origins.of(envelope.pid);
            envelope.reports_reads = self.reports_reads();
        }
    }

    /// The envelope for a request that the audit trail may record.
    fn audited(&self, call: Call) -> pb::Envelope {
        let origin = self.origins.of(call.cred.pid);
        pb::Envelope { origin, ..envelope(call).to_wire() }
    }

    /// The envelope for a read of a chunk. Fails without a request if it needs a ticket and there is none.
    fn ticketed(&self, call: Call, get: GetChunk) -> Result<Option<pb::Envelope>, Refusal> {
        let ticket = self.tickets.lock().find(call.space, call.client, get).ok_or(Refusal::Denied)?;
        Ok(Some(pb::Envelope { ticket, ..envelope(call).to_wire() }))
    }

    fn node(&self, addr: &str) -> Result<Arc<NodeChannels>, Refusal> {
        let shown = self.dial.shown();
        let mut nodes = self.nodes.lock();
        // A new credential needs new connections. Requests in flight finish on the old ones.
        if let Some(channels) = nodes.get(addr).filter(|channels| same(&channels.shown, &shown)) {
            return Ok(channels.clone());
        }

        let open = || {
            link::channel(self.dial.clone(), addr)
                .map_err(|error| Refusal::Invalid { why: format!("invalid address {addr}: {error}") })
        };
        let data = (0..self.data_connections).map(|_| open()).collect::<Result<_, _>>()?;
        let channels = Arc::new(NodeChannels {
            shown,
            calls: open()?,
            data,
            turn: AtomicUsize::new(0),
            small_reads: ReadStream::default(),
        });

        nodes.insert(addr.to_string(), channels.clone());
        Ok(channels)
    }

    fn site(&self, addr: &str) -> Result<SiteClient<Channel>, Refusal> {
        Ok(SiteClient::new(self.node(addr)?.calls.clone()).max_decoding_message_size(MESSAGE_LIMIT))
    }

    fn meta(&self, addr: &str) -> Result<MetaClient<Channel>, Refusal> {
        Ok(MetaClient::new(self.node(addr)?.calls.clone())
            .max_decoding_message_size(MESSAGE_LIMIT)
            .max_encoding_message_size(MESSAGE_LIMIT))
    }

    fn sessions(&self, addr: &str) -> Result<SessionsClient<Channel>, Refusal> {
        Ok(SessionsClient::new(self.node(addr)?.calls.clone()).max_decoding_message_size(MESSAGE_LIMIT))
    }

    fn data(&self, addr: &str) -> Result<Channel, Refusal> {
        let node = self.node(addr)?;
        Ok(node.data[node.turn.fetch_add(1, Ordering::Relaxed) % node.data.len()].clone())
    }

    fn chunk(&self, addr: &str) -> Result<ChunkClient<Channel>, Refusal> {
        Ok(ChunkClient::new(self.data(addr)?).max_decoding_message_size(MESSAGE_LIMIT))
    }
}

/// Compares by pointer identity.
fn same(a: &Option<Arc<Name>>, b: &Option<Arc<Name>>) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => Arc::ptr_eq(a, b),
        (None, None) => true,
        _ => false,
    }
}

/// Awaits a reply, with a timeout.
async fn answer<T>(
    addr: &str,
    wait: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Refusal> {
    match tokio::time::timeout(wait, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(from_status(&status)),
        Err(_) => Err(Refusal::Unknown { why: format!("{addr} did not answer in {} ms", wait.as_millis()) }),
    }
}

/// Whether a node is of a release that lacks an RPC. With TLS, it takes any unknown one for a call between nodes.
fn is_unknown_call(status: &Status) -> bool {
    status.code() == tonic::Code::Unimplemented || from_status(status).reason() == Reason::NodesOnly
}

/// For the service `Sessions`.
fn explain_old_node(status: Status) -> Status {
    let what = "administering sessions: install a newer weft on the nodes".into();
    if is_unknown_call(&status) { weft_proto::status::to_status(&Refusal::Unsupported { what }) } else { status }
}

pub(crate) fn number_skip(reply: &pb::NumberingReply) -> NumberSkip {
    NumberSkip::new(Timestamp { secs: reply.secs, nanos: reply.nanos }, reply.skipped)
}

fn envelope(call: Call) -> Envelope {
    Envelope {
        client: call.client,
        space: call.space,
        seq: call.seq,
        acked_below: call.acked_below,
        deadline_ms: call.wait.as_millis().min(u128::from(u32::MAX)) as u32,
        cred: call.cred,
        map_version: call.map_version,
        capability: call.capability,
        ..Envelope::default()
    }
}

#[async_trait::async_trait]
impl Servers for Grpc {
    fn group_gids(&self) -> Vec<u32> {
        self.group_gids.lock().clone()
    }

    fn is_guarded(&self, space: SpaceId) -> bool {
        self.tickets.lock().is_guarded(space)
    }

    fn has_fences(&self) -> bool {
        self.has_fences.load(Ordering::Relaxed)
    }

    fn serve_guests(&self) {
        self.has_guests.store(true, Ordering::Relaxed);
    }

    fn has_guests(&self) -> bool {
        self.has_guests.load(Ordering::Relaxed)
    }

    fn reports_reads(&self) -> bool {
        // Both come with feature level 12. A gateway reports under the names of its users.
        self.has_fences() && !self.as_gateway.load(Ordering::Relaxed)
    }

    fn channel(&self, addr: &str) -> Option<Channel> {
        Some(self.node(addr).ok()?.calls.clone())
    }

    fn origins(&self) -> Option<&Origins> {
        Some(&self.origins)
    }

    fn act_as_gateway(&self) {
        self.as_gateway.store(true, Ordering::Relaxed);
    }

    async fn govern(
        &self,
        addr: &str,
        call: Call,
        at: Option<(GroupId, VolumeId)>,
        ask: Bytes,
    ) -> Result<GovernAnswer, Refusal> {
        let wait = call.wait;
        let envelope = Some(self.audited(call));
        let reply = match at {
            None => answer(addr, wait, self.site(addr)?.govern(pb::GovernRequest { envelope, ask })).await?,
            Some((group, volume)) => {
                let request = pb::GuardRequest { envelope, group: group.0, volume: volume.0, ask: ask.clone() };
                let is_for_junctions = || matches!(VolumeAsk::decode(&ask), Ok(VolumeAsk::FindJunctions(_)));

                let mut meta = self.meta(addr)?;
                let guard = async {
                    match meta.guard(request).await {
                        // Promotions ask for junctions, also at nodes of Weft 0.1. The default list is incomplete.
                        Err(status) if is_unknown_call(&status) && is_for_junctions() => {
                            let answer = GovernAnswer::Junctions(crate::locate::Junctions::default()).encode();
                            Ok(Response::new(pb::GovernReply { answer }))
                        }
                        reply => reply,
                    }
                };
                answer(addr, wait, guard).await?
            }
        };
        GovernAnswer::decode(&reply.answer)
            .map_err(|error| Refusal::Invalid { why: format!("malformed reply: {error}") })
    }

    async fn map(&self, addr: &str, call: Call, have: u64, digest: u64) -> Result<MapUpdate, Refusal> {
        let wait = call.wait;
        let request =
            pb::MapRequest { envelope: Some(envelope(call).to_wire()), have_version: have, have_weights: Some(digest) };
        let reply = answer(addr, wait, self.site(addr)?.map(request)).await?;
        let map = if reply.map.is_empty() { None } else { Some(parse_map(&reply.map)?) };
        *self.group_gids.lock() = reply.group_gids;
        Ok(MapUpdate { map, weights: reply.weights.map(Into::into) })
    }

    async fn client_id(&self, addr: &str, call: Call) -> Result<ClientId, Refusal> {
        let wait = call.wait;
        let request = pb::ClientIdsRequest { envelope: Some(envelope(call).to_wire()), count: 1 };
        let reply = answer(addr, wait, self.site(addr)?.client_ids(request)).await?;
        if reply.count == 0 || reply.site >= 1 << 24 || reply.first >= 1 << 40 {
            return Err(Refusal::Unknown { why: "the reply contains no valid client id".into() });
        }
        Ok(ClientId::new(SiteId(reply.site), reply.first))
    }

    async fn create_volume(&self, addr: &str, call: Call, new: NewVolume) -> Result<VolumeId, Refusal> {
        let wait = call.wait;
        let request = pb::CreateVolumeRequest {
            envelope: Some(self.audited(call)),
            name: new.name,
            replication: u32::from(new.replication),
            token: new.token,
            tenant: new.tenant,
            from_volume: new.from.map_or(0, |from| from.volume.0),
            from_epoch: new.from.map_or(0, |from| from.epoch.0),
            for_rollback: new.for_rollback,
            own_group: new.own_group,
        };
        let reply = answer(addr, wait, self.site(addr)?.create_volume(request)).await?;
        Ok(VolumeId(reply.volume))
    }

    async fn delete_volume(
        &self,
        addr: &str,
        call: Call,
        volume: VolumeId,
        how: Deletion,
    ) -> Result<pb::DeleteVolumeReply, Refusal> {
        let wait = call.wait;
        let request = pb::DeleteVolumeRequest {
            envelope: Some(self.audited(call)),
            volume: volume.0,
            keep_releases: how.held == HeldReleases::Keep,
            retain: how.retain,
            had_junction: how.had_junction,
            fence_only: false,
        };
        answer(addr, wait, self.site(addr)?.delete_volume(request)).await
    }

    async fn fence_deleted_volume(&self, addr: &str, call: Call, volume: VolumeId) -> Result<(), Refusal> {
        let wait = call.wait;
        let request = pb::DeleteVolumeRequest {
            envelope: Some(envelope(call).to_wire()),
            volume: volume.0,
            fence_only: true,
            ..pb::DeleteVolumeRequest::default()
        };
        answer(addr, wait, self.site(addr)?.delete_volume(request)).await.map(drop)
    }

    async fn trash(
        &self,
        addr: &str,
        call: Call,
        ask: Option<pb::trash_request::Ask>,
    ) -> Result<pb::TrashReply, Refusal> {
        let wait = call.wait;
        let is_listing = ask.is_none();
        let request = pb::TrashRequest { envelope: Some(self.audited(call)), ask };

        let mut upkeep = UpkeepClient::new(self.node(addr)?.calls.clone());
        let ask = async {
            match upkeep.trash(request).await {
                Err(status) if is_unknown_call(&status) && is_listing => Ok(Response::new(Default::default())),
                reply => reply,
            }
        };
        answer(addr, wait, ask).await
    }

    async fn image(
        &self,
        addr: &str,
        call: Call,
        group: GroupId,
        ask: Bytes,
    ) -> Result<weft_core::image::ImageReply, Refusal> {
        let node = self.node(addr)?;
        let channel = node.data[node.turn.fetch_add(1, Ordering::Relaxed) % node.data.len()].clone();
        match weft_proto::image::send_wire(channel, self.audited(call), group, ask).await {
            Err(refusal) if refusal.reason() == Reason::NodesOnly => {
                Err(Refusal::Unsupported { what: "backups and standbys, by the nodes' older weft".into() })
            }
            reply => reply,
        }
    }

    async fn promote_volume(
        &self,
        addr: &str,
        call: Call,
        volume: VolumeId,
        name: &str,
        held: HeldReleases,
        scope: PromotionScope,
    ) -> Result<pb::PromoteVolumeReply, Refusal> {
        let wait = call.wait;
        let request = pb::PromoteVolumeRequest {
            envelope: Some(self.audited(call)),
            volume: volume.0,
            name: name.to_string(),
            keep_releases: held == HeldReleases::Keep,
            resumable: scope == PromotionScope::NamesAndSettings,
        };
        answer(addr, wait, self.site(addr)?.promote_volume(request)).await
    }

    async fn promotions(
        &self,
        addr: &str,
        call: Call,
        finish: Option<VolumeId>,
    ) -> Result<pb::PromotionsReply, Refusal> {
        let wait = call.wait;
        let finish = finish.map_or(0, |volume| volume.0);
        let request = pb::PromotionsRequest { envelope: Some(self.audited(call)), finish };

        let mut upkeep = UpkeepClient::new(self.node(addr)?.calls.clone());
        let ask = async {
            match upkeep.promotions(request).await {
                // Its cluster is then below the feature level that records promotions.
                Err(status) if is_unknown_call(&status) => Ok(Response::new(Default::default())),
                reply => reply,
            }
        };
        answer(addr, wait, ask).await
    }

    async fn set_volume_quota(
        &self,
        addr: &str,
        call: Call,
        group: GroupId,
        volume: VolumeId,
        Quota { bytes, inodes, soft }: Quota,
    ) -> Result<(), Refusal> {
        let wait = call.wait;
        let envelope = Some(self.audited(call));
        let group = group.0;
        let volume = volume.0;

        let request = pb::LimitRequest { envelope, group, volume, max_bytes: bytes, max_inodes: inodes, soft };
        answer(addr, wait, self.meta(addr)?.limit(request)).await.map(drop)
    }

    async fn node_status(&self, addr: &str, call: Call) -> Result<(NodeReport, Findings), Refusal> {
        let wait = call.wait;
        let request = pb::NodeStatusRequest { envelope: Some(envelope(call).to_wire()) };
        let mut reply = answer(addr, wait, self.site(addr)?.node_status(request)).await?;
        let findings = reply.findings.take().unwrap_or_default().into();
        Ok((report(reply), findings))
    }

    async fn storage(&self, addr: &str, call: Call, group: GroupId, ask: &StorageAsk) -> Result<StorageReply, Refusal> {
        weft_proto::storage::send_wire(self.node(addr)?.calls.clone(), self.audited(call), group, ask).await
    }

    async fn set_replication(&self, addr: &str, call: Call, volume: VolumeId, replication: u8) -> Result<u64, Refusal> {
        let wait = call.wait;
        let envelope = Some(self.audited(call));
        let request = pb::SetReplicationRequest { envelope, volume: volume.0, replication: replication.into() };
        let mut upkeep = UpkeepClient::new(self.node(addr)?.calls.clone());
        Ok(answer(addr, wait, upkeep.set_replication(request)).await?.map_version)
    }

    async fn accept_chunk_loss(
        &self,
        addr: &str,
        call: Call,
        lost: &[NodeId],
        dry_run: bool,
    ) -> Result<Vec<u32>, Refusal> {
        let wait = call.wait;
        let envelope = Some(self.audited(call));
        let request = pb::AcceptChunkLossRequest { envelope, lost: lost.iter().map(|node| node.0).collect(), dry_run };
        let mut upkeep = UpkeepClient::new(self.node(addr)?.calls.clone());
        Ok(answer(addr, wait, upkeep.accept_chunk_loss(request)).await?.pgs)
    }

    async fn numbering(
        &self,
        addr: &str,
        call: Call,
        request: pb::NumberingRequest,
    ) -> Result<pb::NumberingReply, Refusal> {
        let wait = call.wait;
        let request = pb::NumberingRequest { envelope: Some(envelope(call).to_wire()), ..request };

        let mut upkeep = UpkeepClient::new(self.node(addr)?.calls.clone());
        let ask = async {
            match upkeep.numbering(request).await {
                // Its cluster is then below the feature level that skips numbers.
                Err(status) if is_unknown_call(&status) => Ok(Response::new(Default::default())),
                reply => reply,
            }
        };

        answer(addr, wait, ask).await
    }

    async fn skip_numbers(&self, addr: &str, call: Call) -> Result<NumberSkip, Refusal> {
        let wait = call.wait;
        let request = pb::NumberingRequest { envelope: Some(self.audited(call)), ..Default::default() };
        let mut upkeep = UpkeepClient::new(self.node(addr)?.calls.clone());
        answer(addr, wait, upkeep.skip_numbers(request)).await.map(|reply| number_skip(&reply))
    }

    async fn command_node(
        &self,
        addr: &str,
        call: Call,
        node: NodeId,
        order: NodeCommand,
    ) -> Result<ClusterMap, Refusal> {
        let wait = call.wait;
        let envelope = Some(self.audited(call));
        let node = node.0;

        let mut site = self.site(addr)?;
        let map = match order {
            NodeCommand::Drain { on } => {
                answer(addr, wait, site.drain_node(pb::DrainNodeRequest { envelope, node, on })).await?.map
            }
            NodeCommand::Remove { force } => {
                answer(addr, wait, site.remove_node(pb::RemoveNodeRequest { envelope, node, force })).await?.map
            }
        };
        parse_map(&map)
    }

    async fn apply(
        &self,
        addr: &str,
        mut call: Call,
        group: GroupId,
        volume: VolumeId,
        op: &Op,
    ) -> Result<Outcome, Refusal> {
        // What is cached under a lease is served to every local user.
        if op.asks_for_leases() && self.has_guests() {
            call.cred = call.cred.into_guest();
        }

        call.cred.pid = tag_of_batch(op).unwrap_or(call.cred.pid);
        let wait = call.wait;
        let fence_version = call.fence_version;
        let mut request = convert::apply_request(envelope(call), group, volume, op);
        self.mark(&mut request.envelope, fence_version);
        convert::parse_apply_reply(answer(addr, wait, self.meta(addr)?.apply(request)).await?)
    }

    async fn query(
        &self,
        addr: &str,
        call: Call,
        group: GroupId,
        volume: VolumeId,
        query: &Query,
    ) -> Result<Answer, Refusal> {
        let wait = call.wait;
        let space = call.space;
        let fence_version = call.fence_version;
        let mut request = convert::query_request(envelope(call), group, volume, query);
        self.mark(&mut request.envelope, fence_version);

        let reply = answer(addr, wait, self.meta(addr)?.query(request)).await?;
        if reply.guarded {
            self.tickets.lock().add(space, &reply.tickets);
        }
        convert::parse_query_reply(reply)
    }

    async fn open_session(&self, addr: &str, call: Call, group: GroupId) -> Result<(Duration, Bytes), Refusal> {
        let wait = call.wait;
        let request = pb::OpenSessionRequest {
            first_client: call.first_client.0,
            envelope: Some(envelope(call).to_wire()),
            group: group.0,
            process: self.process.get().cloned(),
        };

        let reply = answer(addr, wait, self.meta(addr)?.open_session(request)).await?;
        self.has_fences.fetch_or(FeatureLevel(reply.level) >= FeatureLevel::REFERENCES, Ordering::Relaxed);
        self.tickets.lock().note_capability(&reply.capability);
        Ok((Duration::from_millis(u64::from(reply.keepalive_ms)), reply.capability))
    }

    async fn end_session(&self, addr: &str, call: Call, group: GroupId) -> Result<(), Refusal> {
        let wait = call.wait;
        let request = pb::EndSessionRequest { envelope: Some(envelope(call).to_wire()), group: group.0 };
        answer(addr, wait, self.meta(addr)?.end_session(request)).await.map(drop)
    }

    fn describe_process(&self, process: pb::ClientProcess) {
        self.process.get_or_init(|| process);
    }

    async fn list_sessions(
        &self,
        addr: &str,
        call: Call,
        request: pb::ListSessionsRequest,
    ) -> Result<pb::ListSessionsReply, Refusal> {
        let wait = call.wait;
        let request = pb::ListSessionsRequest { envelope: Some(envelope(call).to_wire()), ..request };
        let mut sessions = self.sessions(addr)?;
        answer(addr, wait, async { sessions.list(request).await.map_err(explain_old_node) }).await
    }

    async fn evict_session(
        &self,
        addr: &str,
        call: Call,
        request: pb::EvictSessionRequest,
    ) -> Result<pb::EvictSessionReply, Refusal> {
        let wait = call.wait;
        let request = pb::EvictSessionRequest { envelope: Some(self.audited(call)), ..request };
        let mut sessions = self.sessions(addr)?;
        answer(addr, wait, async { sessions.evict(request).await.map_err(explain_old_node) }).await
    }

    async fn keep_alive(&self, addr: &str, call: Call, group: GroupId, state: KeepAlive) -> Result<KeptAlive, Refusal> {
        let wait = call.wait;
        let refs = |list: Vec<_>| list.into_iter().map(|(volume, ino)| convert::inode_ref(volume, ino)).collect();
        let request = pb::KeepAliveRequest {
            first_client: call.first_client.0,
            envelope: Some(envelope(call).to_wire()),
            group: group.0,
            not_open: refs(state.not_open),
            open: state.open.map(|(round, inodes)| pb::OpenInodes { round, inodes: refs(inodes) }),
            named_below: state.named_below,
            process: self.process.get().cloned(),
        };

        let reply = answer(addr, wait, self.meta(addr)?.keep_alive(request)).await?;
        self.tickets.lock().note_capability(&reply.capability);

        let asked = reply.asked.into_iter().map(convert::parse_inode_ref).collect::<Result<_, _>>()?;
        Ok(KeptAlive { asked, round: reply.round, capability: reply.capability })
    }

    async fn recalls(
        &self,
        addr: &str,
        call: Call,
        group: GroupId,
        held: Vec<(VolumeId, Ino)>,
        watching: &Watching,
    ) -> Result<Recalls, Refusal> {
        let wait = call.wait;
        let request = pb::RecallsRequest {
            envelope: Some(envelope(call).to_wire()),
            group: group.0,
            held: held.into_iter().map(|(volume, ino)| convert::inode_ref(volume, ino)).collect(),
            locks: false,
            watching: Some(convert::watching(watching)),
        };
        parse_recalls(answer(addr, wait, self.meta(addr)?.recalls(request)).await?)
    }

    async fn lock_recalls(&self, addr: &str, call: Call, group: GroupId) -> Result<Recalls, Refusal> {
        let wait = call.wait;
        let envelope = Some(envelope(call).to_wire());
        let request = pb::RecallsRequest { envelope, group: group.0, held: Vec::new(), locks: true, watching: None };
        parse_recalls(answer(addr, wait, self.meta(addr)?.recalls(request)).await?)
    }

    async fn put(&self, addr: &str, call: Call, put: PutChunk) -> Result<u32, Refusal> {
        let wait = call.wait;
        let request = pb::PutRequest {
            space: call.space.0,
            envelope: Some(envelope(call).to_wire()),
            chunk: Some(convert::chunk_ref(put.chunk)),
            pg: put.pg.0,
            pg_epoch: put.epoch.0,
            data: put.data,
            sums: put.sums,
            forward: true,
            to_node: put.to.node.0,
            to_incarnation: put.to.incarnation.0,
        };
        Ok(answer(addr, wait, weft_proto::put(self.data(addr)?, Request::new(request))).await?.copies)
    }

    async fn get(&self, addr: &str, call: Call, get: GetChunk) -> Result<Vec<Piece>, Refusal> {
        let wait = call.wait;
        let request = pb::GetRequest {
            space: call.space.0,
            envelope: self.ticketed(call, get)?,
            chunk: Some(convert::chunk_ref(get.chunk)),
            pg: get.pg.0,
            offset: get.offset,
            len: get.len,
            reach: pb::Reach::Any.into(),
        };

        let node = self.node(addr)?;
        let piece = |piece: pb::GetPiece| Piece { offset: piece.offset, data: piece.data, sums: piece.sums };
        let all = async {
            if get.len <= MAX_STREAMED_READ
                && let Some(only) = node.small_reads.get(&node.data[0], request.clone()).await
            {
                return Ok(vec![piece(only)]);
            }
            let pieces =
                weft_proto::get::get(self.data(addr)?, request).await.map_err(|status| from_status(&status))?;
            Ok(pieces.into_iter().map(piece).collect())
        };

        match tokio::time::timeout(wait, all).await {
            Ok(result) => result,
            Err(_) => Err(Refusal::Unknown { why: format!("{addr} did not answer in {} ms", wait.as_millis()) }),
        }
    }

    async fn locate(&self, addr: &str, call: Call, get: GetChunk) -> Result<Located, Refusal> {
        let wait = call.wait;
        let request = pb::LocateRequest {
            space: call.space.0,
            envelope: self.ticketed(call, get)?,
            chunk: Some(convert::chunk_ref(get.chunk)),
            pg: get.pg.0,
        };
        let reply = answer(addr, wait, self.chunk(addr)?.locate(request)).await?;
        Ok(Located {
            machine: reply.machine,
            path: OsString::from_vec(reply.path.into()).into(),
            file: (reply.device, reply.inode),
            at: reply.at,
            sums: reply.sums,
        })
    }

    async fn suspect(&self, addr: &str, call: Call, get: GetChunk) -> Result<(), Refusal> {
        let wait = call.wait;
        let request = pb::SuspectRequest {
            space: call.space.0,
            envelope: self.ticketed(call, get)?,
            chunk: Some(convert::chunk_ref(get.chunk)),
            pg: get.pg.0,
        };
        answer(addr, wait, self.chunk(addr)?.suspect(request)).await.map(drop)
    }
}

fn parse_recalls(reply: pb::RecallsReply) -> Result<Recalls, Refusal> {
    let refs = |list: Vec<pb::InodeRef>| -> Result<Vec<_>, Refusal> {
        list.into_iter().map(convert::parse_inode_ref).collect()
    };
    let lease = Duration::from_millis(u64::from(reply.lease_ms));
    let recalled = refs(reply.recalled)?;
    let lost = refs(reply.lost)?;
    let notices = reply.notices.into_iter().map(convert::parse_notice).collect::<Result<_, _>>()?;
    Ok(Recalls { lease, recalled, lost, lost_shared: reply.lost_shared, notices })
}

fn parse_map(bytes: &[u8]) -> Result<ClusterMap, Refusal> {
    codec::decode_sitemap(bytes)
        .map_err(|error| Refusal::Unknown { why: format!("cannot decode the cluster map: {error}") })
}

fn report(wire: pb::NodeStatusReply) -> NodeReport {
    let nodes = |ids: Vec<u32>| ids.into_iter().map(NodeId).collect();
    NodeReport {
        node: NodeId(wire.node),
        incarnation: Incarnation(wire.incarnation),
        version: wire.version,
        max_level: FeatureLevel(wire.max_level),
        level: FeatureLevel(wire.level),
        groups: wire
            .groups
            .into_iter()
            .map(|group| GroupReport {
                group: GroupId(group.group),
                leader: group.leader,
                leader_node: (group.leader_node != 0).then_some(NodeId(group.leader_node)),
                term: group.term,
                last_log: group.last_log,
                committed: group.committed,
                applied: group.applied,
                voters: nodes(group.voters),
                learners: nodes(group.learners),
                snapshot: group.snapshot,
                purged: group.purged,
                changing: group.changing,
                voter_lives: group.voter_incarnations.into_iter().map(Incarnation).collect(),
                rebuilding: group.rebuilding,
                level: FeatureLevel(group.level),
            })
            .collect(),
        total_bytes: wire.total_bytes,
        free_bytes: wire.free_bytes,
        chunk_bytes: wire.chunk_bytes,
        member_bytes: wire.member_bytes,
        chunks: wire.chunks,
        lease_left_ms: wire.lease_left_ms,
        map_version: wire.map_version,
        uptime_ms: wire.uptime_ms,
        certificate_until: wire.certificate_until,
        authority_until: wire.authority_until,
        chunk_health: wire.chunk_health.map(chunk_health).unwrap_or_default(),
        lost_logs: wire.lost_logs,
        lost_records: wire.lost_records,
        disk_failed: Some(wire.disk_failed).filter(|why| !why.is_empty()),
        rebuilt_index: wire.rebuilt_index,
        set_aside: wire.set_aside,
        activity: crate::Activity {
            requests: wire.requests,
            request_micros: wire.request_micros,
            read_bytes: wire.read_bytes,
            written_bytes: wire.written_bytes,
        },
    }
}

fn chunk_health(wire: pb::ChunkHealth) -> ChunkHealth {
    ChunkHealth {
        reread: wire.reread,
        reread_bytes: wire.reread_bytes,
        damaged: wire.damaged,
        missing: wire.missing,
        healed: wire.healed,
        waiting: wire.waiting,
        unhealed: wire.unhealed,
        catch_up: CatchUp {
            groups: wire.catch_up_groups,
            unknown: wire.catch_up_unknown,
            chunks: wire.catch_up_chunks,
            bytes: wire.catch_up_bytes,
            done_chunks: wire.caught_up_chunks,
            done_bytes: wire.caught_up_bytes,
            ms: wire.catch_up_ms,
        },
    }
}
