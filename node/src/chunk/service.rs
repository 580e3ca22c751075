//! The chunk server's gRPC service, used by clients and by other chunk servers.

use std::os::unix::ffi::OsStringExt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use futures::stream::{self, Stream, StreamExt};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};
use weft_core::access::capability::{Asked, Capability, READ, TICKETED, WRITE};
use weft_core::checksum::first_bad_block;
use weft_core::ids::{ChunkId, ClientId, PgEpoch, PgId, ReplicaId, SpaceId};
use weft_core::limits::{BLOCK, MAX_CHUNK};
use weft_core::refusal::Refusal;
use weft_core::site::fencing::ChunkOp;
use weft_core::site::{NodeStatus, Pg, min_write_copies};
use weft_proto::get::Bypass;
use weft_proto::status::to_status;
use weft_proto::trust::Who;
use weft_proto::{PROTOCOL, pb};

use super::delete::delete;
use super::digest;
use super::fencing;
use super::forward::forward;
use super::get_many::{self, Replies};
use super::index::ChunkKey;
use super::located;
use super::repair_queue::Defect;
use super::server::Shared;
use super::store::{ChunkReader, NewChunk};
use crate::governance::Resource;
use crate::trust::auth;

/// Bytes per message of a Get response.
pub(crate) const PIECE: u32 = 1 << 20;
/// Pieces read ahead of the network.
const READ_AHEAD_PIECES: usize = 2;
/// Maximum number of chunks in a List response.
const MAX_LIST: usize = 4096;
/// Maximum number of ranges in a Digest response.
const MAX_RANGES: usize = 64;
/// Timeout of a put, unless the caller's deadline is shorter.
const PUT_TIMEOUT: Duration = Duration::from_secs(8);

/// Request counters of a chunk server since startup.
#[derive(Debug, Default)]
pub struct Counters {
    /// Chunks stored by put requests.
    pub puts: AtomicU64,
    /// Bytes stored by put requests.
    pub put_bytes: AtomicU64,
    /// Reads served.
    pub gets: AtomicU64,
    /// Bytes served.
    pub get_bytes: AtomicU64,
    /// Chunks fetched from other members.
    pub fetched: AtomicU64,
    /// Unreferenced chunks deleted by the orphan scan.
    pub orphans: AtomicU64,
    /// Requests denied for lack of a valid capability.
    pub not_trusted: AtomicU64,
    /// Chunks deleted because this server left their placement group.
    pub left: AtomicU64,
    /// Chunks read from the index to answer comparisons.
    pub digested: AtomicU64,
}

/// The gRPC service.
#[derive(Clone)]
pub struct ChunkService(pub(crate) Arc<Shared>);

/// In-process calls from this node. A loopback connection would copy each byte five more times.
impl ChunkService {
    /// Whether this server is `member`.
    pub(crate) fn is(&self, member: ReplicaId) -> bool {
        self.0.replica == member
    }

    /// Stores a chunk locally and on the other members.
    pub(crate) async fn put_here(&self, request: pb::PutRequest) -> Result<(), Refusal> {
        let _turn = self.0.admission.put(request.data.len())?;
        put(&self.0, request).await.map(drop)
    }

    /// Reads and verifies a whole chunk. Returns its data and checksums.
    pub(crate) async fn read_here(&self, key: ChunkKey, len: u32) -> Result<(Bytes, Vec<u32>), Refusal> {
        let shared = &self.0;
        let reader = shared.store.reader(key).await.map_err(|refusal| shared.healer.on_read_error(key, refusal))?;
        if reader.chunk_len() != len {
            return Err(Refusal::Invalid {
                why: format!("requested {len} bytes of a chunk of {} bytes", reader.chunk_len()),
            });
        }
        let _turn = shared.admission.read(len).await?;
        let began = Instant::now();
        let blocks = reader.read(0, len).await.map_err(|refusal| shared.healer.on_read_error(key, refusal))?;
        shared.counters.gets.fetch_add(1, Ordering::Relaxed);
        shared.counters.get_bytes.fetch_add(len.into(), Ordering::Relaxed);
        shared.disk_health.note_read(blocks.data.len(), began.elapsed());
        Ok((blocks.data, blocks.sums))
    }
}

pub(super) type Pieces = Pin<Box<dyn Stream<Item = Result<pb::GetPiece, Status>> + Send>>;

#[tonic::async_trait]
impl pb::chunk_server::Chunk for ChunkService {
    type GetStream = Pieces;
    type GetManyStream = Replies;

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutReply>, Status> {
        let who = auth::who(&request);
        let request = request.into_inner();
        authorise(&self.0, &who, &request.envelope, request.space, WRITE)
            .and_then(|()| if who.user().is_some() { check_user_put(&self.0, &request) } else { Ok(()) })
            .map_err(|refusal| to_status(&refusal))?;
        let copies = put(&self.0, request).await.map_err(|refusal| to_status(&refusal))?;
        Ok(Response::new(pb::PutReply { copies }))
    }

    async fn get(&self, request: Request<pb::GetRequest>) -> Result<Response<Pieces>, Status> {
        let who = auth::who(&request);
        let bypass = Bypass::of(&request);
        let pieces =
            authorised_get(&self.0, &who, request.into_inner()).await.map_err(|refusal| to_status(&refusal))?;

        Ok(Response::new(match bypass {
            Some(bypass) => bypass.send(pieces),
            None => pieces,
        }))
    }

    async fn get_many(&self, request: Request<Streaming<pb::GetManyRequest>>) -> Result<Response<Replies>, Status> {
        Ok(Response::new(get_many::serve(self.0.clone(), auth::who(&request), request.into_inner())))
    }

    async fn locate(&self, request: Request<pb::LocateRequest>) -> Result<Response<pb::LocateReply>, Status> {
        let who = auth::who(&request);
        let request = request.into_inner();
        authorise_read(&self.0, &who, &request.envelope, request.space, &request.chunk, None)
            .and_then(|()| check_unshared(&self.0, &who))
            .map_err(|refusal| to_status(&refusal))?;
        let reply = locate(&self.0, request).await.map_err(|refusal| to_status(&refusal))?;
        Ok(Response::new(reply))
    }

    async fn list(&self, request: Request<pb::ListRequest>) -> Result<Response<pb::ListReply>, Status> {
        let reply = list(&self.0, request.into_inner()).await.map_err(|refusal| to_status(&refusal))?;
        Ok(Response::new(reply))
    }

    async fn delete(&self, request: Request<pb::DeleteRequest>) -> Result<Response<pb::DeleteReply>, Status> {
        let deleted = delete(&self.0, request.into_inner()).await.map_err(|refusal| to_status(&refusal))?;
        Ok(Response::new(pb::DeleteReply { deleted }))
    }

    async fn digest(&self, request: Request<pb::DigestRequest>) -> Result<Response<pb::DigestReply>, Status> {
        let reply = digest(&self.0, request.into_inner()).await.map_err(|refusal| to_status(&refusal))?;
        Ok(Response::new(reply))
    }

    async fn suspect(&self, request: Request<pb::SuspectRequest>) -> Result<Response<pb::SuspectReply>, Status> {
        let who = auth::who(&request);
        let request = request.into_inner();
        authorise_read(&self.0, &who, &request.envelope, request.space, &request.chunk, None)
            .map_err(|refusal| to_status(&refusal))?;
        let reply = suspect(&self.0, request).map_err(|refusal| to_status(&refusal))?;
        Ok(Response::new(reply))
    }
}

/// Checks a user's capability for the chunks of a space. Runs before any lookup, so that a denied request leaks
/// nothing. Nodes need no capability, nor does any caller in a cluster without TLS.
fn authorise(
    shared: &Shared,
    who: &Who,
    envelope: &Option<pb::Envelope>,
    space: u64,
    right: u8,
) -> Result<(), Refusal> {
    let Some(key_store) = shared.key_store.get() else { return Ok(()) };
    let Some(user) = who.user() else { return Ok(()) };

    let envelope = self::envelope(envelope)?;
    let asked = Asked { user: user.principal.id, client: ClientId(envelope.client), space: SpaceId(space), right };
    key_store.check_capability(&envelope.capability, asked).inspect_err(|refusal| count_denial(shared, refusal))
}

/// As [`authorise`]. In a guarded space, a chunk that another client uploaded needs a ticket for the range.
fn authorise_read(
    shared: &Shared,
    who: &Who,
    envelope: &Option<pb::Envelope>,
    space: u64,
    chunk: &Option<pb::ChunkRef>,
    range: Option<(u32, u32)>,
) -> Result<(), Refusal> {
    let claims = envelope.as_ref().and_then(|envelope| Capability::decode(&envelope.capability));
    let ticketed = claims.is_some_and(|(claims, ..)| claims.rights & TICKETED != 0);
    authorise(shared, who, envelope, space, if ticketed { TICKETED } else { READ })?;
    if !ticketed {
        return Ok(());
    }
    let Some(key_store) = shared.key_store.get() else { return Ok(()) };
    let Some(user) = who.user() else { return Ok(()) };

    let envelope = self::envelope(envelope)?;
    let chunk = chunk_key(0, space, chunk)?.chunk;
    let asked =
        Asked { user: user.principal.id, client: ClientId(envelope.client), space: SpaceId(space), right: READ };
    if chunk.client == asked.client { Ok(()) } else { key_store.check_ticket(&envelope.ticket, asked, chunk, range) }
}

/// A tenant's reads must pass through the server, which shares its disk.
fn check_unshared(shared: &Shared, who: &Who) -> Result<(), Refusal> {
    match (shared.key_store.get(), who.user()) {
        (Some(key_store), Some(user)) if key_store.rules.get().tenant(user.principal.tenant).is_some() => {
            Err(Refusal::NotServed { what: "short-circuit local reads".into() })
        }
        _ => Ok(()),
    }
}

/// Checks that a user's put goes to all members and uses the client's own chunk id. A chunk stored under another
/// client's id would block that client's upload.
fn check_user_put(shared: &Shared, request: &pb::PutRequest) -> Result<(), Refusal> {
    let client = request.envelope.as_ref().map(|envelope| envelope.client);
    let why = match &request.chunk {
        _ if !request.forward => "only nodes may store a single replica",
        Some(chunk) if Some(chunk.client) != client => "the chunk id belongs to another client",
        _ => return Ok(()),
    };
    Err(Refusal::NotTrusted { why: why.into() }).inspect_err(|refusal| count_denial(shared, refusal))
}

fn count_denial(shared: &Shared, refusal: &Refusal) {
    if matches!(refusal, Refusal::NotTrusted { .. }) {
        shared.counters.not_trusted.fetch_add(1, Ordering::Relaxed);
        tracing::debug!(%refusal, "chunk request denied");
    }
}

pub(super) fn envelope(envelope: &Option<pb::Envelope>) -> Result<&pb::Envelope, Refusal> {
    let envelope = envelope.as_ref().ok_or_else(|| Refusal::Invalid { why: "the request has no envelope".into() })?;
    match envelope.protocol {
        PROTOCOL => Ok(envelope),
        theirs => Err(Refusal::WrongVersion { theirs, ours: PROTOCOL }),
    }
}

pub(super) fn chunk_key(pg: u32, space: u64, chunk: &Option<pb::ChunkRef>) -> Result<ChunkKey, Refusal> {
    let chunk = chunk.as_ref().ok_or_else(|| Refusal::Invalid { why: "the request has no chunk id".into() })?;
    let chunk = ChunkId { client: ClientId(chunk.client), counter: chunk.counter };
    Ok(ChunkKey { pg: PgId(pg), space: SpaceId(space), chunk })
}

/// Returns the number of durable replicas.
async fn put(shared: &Shared, mut request: pb::PutRequest) -> Result<u32, Refusal> {
    let (uploader, deadline_ms) = {
        let envelope = envelope(&request.envelope)?;
        (ClientId(envelope.client), envelope.deadline_ms)
    };
    shared.fence.check_recipient(request.to_node, request.to_incarnation)?;
    let len = request.data.len();
    if len > MAX_CHUNK as usize {
        return Err(Refusal::TooLarge { what: "chunk".into(), size: len as u64, limit: MAX_CHUNK.into() });
    }
    if len == 0 {
        return Err(Refusal::Invalid { why: "the chunk is empty".into() });
    }
    let key = chunk_key(request.pg, request.space, &request.chunk)?;
    if let Some(block) = first_bad_block(key.chunk, 0, &request.data, &request.sums) {
        return Err(Refusal::BadSum { what: format!("chunk {} as received: block {block}", key.chunk) });
    }
    let epoch = PgEpoch(request.pg_epoch);
    let pg = shared.fence.admit(key.pg, epoch, ChunkOp::Store).await?;
    if request.forward
        && let Some(refusal) = closed(shared, &pg)
    {
        return Err(refusal);
    }
    let others: Vec<_> = match request.forward {
        true => fencing::live(&pg).map(|member| member.replica).filter(|replica| *replica != shared.replica).collect(),
        false => Vec::new(),
    };
    let copies = 1 + others.len() as u32;
    let fewest = min_write_copies(pg.factor);
    if request.forward && (copies as usize) < fewest {
        let why = format!("placement group {} has {copies} live member, {fewest} are needed", key.pg);
        return Err(Refusal::MayNotAcknowledge { why });
    }

    let within = match deadline_ms {
        0 => PUT_TIMEOUT,
        ms => PUT_TIMEOUT.min(Duration::from_millis(ms.into())),
    };
    let sums = if request.forward { request.sums.clone() } else { std::mem::take(&mut request.sums) };
    let chunk = NewChunk { key, uploader, data: request.data.clone(), sums };
    let here = async {
        let stored = tokio::time::timeout(within, shared.put(chunk)).await;
        stored.unwrap_or_else(|_| Err(Refusal::Unknown { why: "disk write timed out".into() }))
    };
    let there = try_join_all(others.iter().map(|other| forward(&shared.peers, *other, &request, within)));
    try_join(here, there).await?;
    shared.healer.on_stored(key);
    shared.fence.check(key.pg, epoch, ChunkOp::Store)?;
    shared.counters.puts.fetch_add(1, Ordering::Relaxed);
    shared.counters.put_bytes.fetch_add(len as u64, Ordering::Relaxed);
    Ok(copies)
}

/// The error to return if the cluster map shows that a member of the placement group accepts no chunks. Checked before
/// anything is stored, so that the other members are not left with an orphan.
fn closed(shared: &Shared, pg: &Pg) -> Option<Refusal> {
    let map = shared.map.get();
    let node = map.closed_member(pg)?;
    let why = format!("node {} holds a replica of placement group {}", node.id, pg.id);
    Some(match node.status {
        NodeStatus::Failed => Refusal::DiskFailed { why: format!("{why}, and its disk failed") },
        _ => Refusal::NoSpace { why: format!("{why}, and its disk is full") },
    })
}

/// Authorises a read, and serves it in its tenant's turn.
pub(super) async fn authorised_get(
    shared: &Arc<Shared>,
    who: &Who,
    request: pb::GetRequest,
) -> Result<Pieces, Refusal> {
    let range = Some((request.offset, request.len));
    authorise_read(shared, who, &request.envelope, request.space, &request.chunk, range)?;
    let turn = match (shared.key_store.get(), who.user()) {
        (Some(key_store), Some(user)) => {
            let resource = Resource::data(request.len.min(MAX_CHUNK).into(), &shared.map.index());
            key_store.rules.turn(user.principal.tenant, resource).await?
        }
        _ => None,
    };
    let pieces = get(shared, request).await?;
    Ok(if turn.is_some() { holding(turn, pieces) } else { pieces })
}

async fn get(shared: &Arc<Shared>, request: pb::GetRequest) -> Result<Pieces, Refusal> {
    envelope(&request.envelope)?;
    let key = chunk_key(request.pg, request.space, &request.chunk)?;
    let reader = match shared.store.reader(key).await {
        Err(Refusal::NoChunk) => return Box::pin(located::get(shared, key, &request)).await,
        reader => Arc::new(reader.map_err(|refusal| shared.healer.on_read_error(key, refusal))?),
    };
    let (start, end) = range(&request, reader.chunk_len())?;
    let turn = shared.admission.read((end - start).min(PIECE * (READ_AHEAD_PIECES as u32 + 1))).await?;
    shared.counters.gets.fetch_add(1, Ordering::Relaxed);
    // Read the first piece before the response starts, so that most errors fail the call instead of the stream.
    let first = piece(shared.clone(), reader.clone(), start, end).await?;
    let next = start.saturating_add(PIECE);
    if next >= end {
        return Ok(holding(turn, stream::once(std::future::ready(Ok(first)))));
    }
    let shared = shared.clone();
    let rest = (next..end).step_by(PIECE as usize);
    let rest = stream::iter(rest).map(move |at| {
        let shared = shared.clone();
        let reader = reader.clone();
        async move { piece(shared, reader, at, end).await.map_err(|refusal| to_status(&refusal)) }
    });
    Ok(holding(turn, stream::once(std::future::ready(Ok(first))).chain(rest.buffered(READ_AHEAD_PIECES))))
}

/// The start of the first requested block, and the end of the requested bytes.
pub(super) fn range(request: &pb::GetRequest, chunk_len: u32) -> Result<(u32, u32), Refusal> {
    let pb::GetRequest { offset, len, .. } = *request;
    match offset.checked_add(len) {
        Some(end) if len > 0 && end <= chunk_len => Ok((offset / BLOCK * BLOCK, end)),
        _ => {
            let why = format!("requested {len} bytes at offset {offset} of a chunk of {chunk_len} bytes");
            Err(Refusal::Invalid { why })
        }
    }
}

/// Wraps a response stream so that it holds a permit until it is dropped.
pub(super) fn holding(
    turn: impl Send + 'static,
    pieces: impl Stream<Item = Result<pb::GetPiece, Status>> + Send + 'static,
) -> Pieces {
    Box::pin(pieces.inspect(move |_| {
        let _held = &turn;
    }))
}

async fn piece(shared: Arc<Shared>, reader: Arc<ChunkReader>, at: u32, end: u32) -> Result<pb::GetPiece, Refusal> {
    let began = Instant::now();
    let blocks = reader.read(at, end.min(at.saturating_add(PIECE))).await;
    // Corruption found by a read is queued for repair immediately. The client retries on another member.
    let blocks = blocks.map_err(|refusal| shared.healer.on_read_error(reader.key(), refusal))?;
    shared.counters.get_bytes.fetch_add(blocks.data.len() as u64, Ordering::Relaxed);
    shared.disk_health.note_read(blocks.data.len(), began.elapsed());
    Ok(pb::GetPiece {
        offset: blocks.offset,
        data: blocks.data,
        sums: blocks.sums,
        chunk_len: reader.chunk_len(),
        uploader: reader.uploader().0,
    })
}

async fn locate(shared: &Shared, request: pb::LocateRequest) -> Result<pb::LocateReply, Refusal> {
    envelope(&request.envelope)?;
    let key = chunk_key(request.pg, request.space, &request.chunk)?;
    let reader = shared.store.reader(key).await.map_err(|refusal| shared.healer.on_read_error(key, refusal))?;
    let Some((file, at, sums)) = reader.outside() else {
        return Err(Refusal::NotServed { what: "short-circuit local reads".into() });
    };
    Ok(pb::LocateReply {
        machine: file.machine,
        path: file.path.into_os_string().into_vec().into(),
        device: file.device,
        inode: file.inode,
        at,
        chunk_len: reader.chunk_len(),
        sums,
    })
}

async fn list(shared: &Shared, request: pb::ListRequest) -> Result<pb::ListReply, Refusal> {
    let map_version = envelope(&request.envelope)?.map_version;
    shared.fence.check_recipient(request.to_node, request.to_incarnation)?;
    // Once the caller's map is adopted, no put of an older epoch is acknowledged, so the listing is complete.
    shared.fence.adopted(map_version).await?;
    if !request.partial {
        check_not_reverted(shared, PgId(request.pg))?;
    }
    let after = request.after.map(|after| {
        let chunk = ChunkId { client: ClientId(after.client), counter: after.counter };
        (SpaceId(request.after_space), chunk)
    });
    let limit = match request.limit as usize {
        0 => MAX_LIST,
        limit => limit.min(MAX_LIST),
    };
    let found = shared.store.list(PgId(request.pg), after, limit)?;
    let end = found.len() < limit;
    let chunks = found.into_iter().map(|(key, len)| pb::ListedChunk {
        space: key.space.0,
        chunk: Some(pb::ChunkRef { client: key.chunk.client.0, counter: key.chunk.counter }),
        len,
    });
    Ok(pb::ListReply { chunks: chunks.collect(), end })
}

/// A server that has started from an older copy must not pass for complete.
fn check_not_reverted(shared: &Shared, pg: PgId) -> Result<(), Refusal> {
    match shared.generations.get().is_some_and(|generations| generations.doubts(pg)) {
        true => Err(Refusal::Busy { retry_after_ms: 500 }),
        false => Ok(()),
    }
}

async fn digest(shared: &Shared, request: pb::DigestRequest) -> Result<pb::DigestReply, Refusal> {
    let map_version = envelope(&request.envelope)?.map_version;
    shared.fence.check_recipient(request.to_node, request.to_incarnation)?;
    // For the same reason as in `list`.
    shared.fence.adopted(map_version).await?;
    if !request.partial {
        check_not_reverted(shared, PgId(request.pg))?;
    }

    if request.total_only {
        let usage = shared.store.usage_of(PgId(request.pg));
        let total = pb::RangeDigest { chunks: usage.chunks, digest: usage.digest, ..pb::RangeDigest::default() };
        return Ok(pb::DigestReply { total: Some(total), ..pb::DigestReply::default() });
    }

    let after = request.after.map(|after| {
        let chunk = ChunkId { client: ClientId(after.client), counter: after.counter };
        (SpaceId(request.after_space), chunk)
    });
    let ranges = (request.ranges as usize).clamp(1, MAX_RANGES);
    let each = (request.chunks_each as usize).clamp(1, MAX_LIST);
    let (ranges, end) = digest::ranges(&shared.store, PgId(request.pg), after, ranges, each).await?;
    shared.counters.digested.fetch_add(ranges.iter().map(|range| range.chunks).sum(), Ordering::Relaxed);
    let ranges = ranges.into_iter().map(|range| pb::RangeDigest {
        last_space: range.last.0.0,
        last: Some(pb::ChunkRef { client: range.last.1.client.0, counter: range.last.1.counter }),
        chunks: range.chunks,
        digest: range.digest,
    });
    Ok(pb::DigestReply { ranges: ranges.collect(), end, total: None })
}

/// Handles a client's report of corruption. The report is not trusted: the chunk is queued for verification.
fn suspect(shared: &Shared, request: pb::SuspectRequest) -> Result<pb::SuspectReply, Refusal> {
    envelope(&request.envelope)?;
    let key = chunk_key(request.pg, request.space, &request.chunk)?;
    if !shared.store.has(key)? {
        return Err(Refusal::NoChunk);
    }
    shared.healer.report(key, Defect::Suspected);
    Ok(pb::SuspectReply {})
}
