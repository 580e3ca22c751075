//! Orphan scan: a slow pass over all local chunks that finds those for which no delete request will come. These are
//! chunks that were stored but never referenced, were resurrected by a delayed put, or belong to a placement group that
//! this server has left.
//!
//! A chunk is deleted only on a positive answer from the metadata group that counts its references: the chunk has been
//! freed, or it is unreferenced and its uploader's session is known to have ended, or all volumes of its space were
//! deleted (`weft_core::namespace::garbage`). If the space or the group is unknown, or no replica answers, the chunk
//! stays.
//!
//! A chunk of a placement group that this server has left is deleted once all members are serving, according to a map
//! backed by a valid lease, and only after a delay that lets earlier puts drain. Every member must also have it. If
//! some lack it and it is not garbage, it is pushed to them first, because a member may serve without a chunk that it
//! could not fetch (`catchup.rs`). Backfill of the group is suspended during the deletion, so that a server that
//! rejoins does not count these chunks as present.
//!
//! Servers scan independently, so for a while some have deleted an orphan that others still hold. Replica comparison
//! does not fetch such a chunk back (`compare.rs`); otherwise it would be copied back and forth forever.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{ChunkId, ClientId, GroupId, NodeId, PgId, ReplicaId, SpaceId};
use weft_core::refusal::Refusal;
use weft_core::site::{MemberState, Pg};
use weft_proto::link::MESSAGE_LIMIT;
use weft_proto::pb::meta_client::MetaClient;
use weft_proto::status::from_status;
use weft_proto::{PROTOCOL, pb};

use super::compare::{self, Source};
use super::digest::SortKey;
use super::fetch::chunk_ref;
use super::forward::forward;
use super::index::ChunkKey;
use super::server::Shared;

/// Chunks checked per request.
const PAGE: usize = 512;
/// Nodes tried for one page before it is left to the next scan.
const TRIES: usize = 4;
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum pause between two pages.
const MIN_PAGE_INTERVAL: Duration = Duration::from_millis(20);
/// Grace period after leaving a placement group, before its chunks are deleted.
const LEAVE_GRACE: Duration = Duration::from_secs(60);

/// Scans until shutdown, spreading each scan over `round`.
pub(crate) async fn run(shared: Arc<Shared>, round: Duration) {
    let mut left = BTreeMap::new();
    loop {
        walk(&shared, round, &mut left, LEAVE_GRACE).await;
    }
}

/// Runs one scan. `left` holds, for each placement group that this server has left, when that was first seen.
pub(super) async fn walk(shared: &Shared, round: Duration, left: &mut BTreeMap<PgId, Instant>, left_for: Duration) {
    let pgs: Vec<PgId> = shared.map.get().pgs.iter().map(|pg| pg.id).collect();
    let pages = shared.store.facts().chunks / PAGE as u64 + pgs.len() as u64 + 1;
    let step = (round / u32::try_from(pages).unwrap_or(u32::MAX)).max(MIN_PAGE_INTERVAL);
    left.retain(|pg, _| pgs.contains(pg));
    tokio::time::sleep(step).await;
    for pg in pgs {
        match left_behind(shared, pg) {
            Some(_) => drop(left.entry(pg).or_insert_with(Instant::now)),
            None => drop(left.remove(&pg)),
        }
        let mut after = None;
        loop {
            let page = match shared.store.list(pg, after, PAGE) {
                Ok(page) => page,
                Err(refusal) => {
                    tracing::warn!(%refusal, %pg, "orphan scan cannot list chunks");
                    break;
                }
            };
            let Some((last, _)) = page.last() else { break };
            let before = after;
            let last = (last.space, last.chunk);
            after = Some(last);
            let keys: Vec<ChunkKey> = page.iter().map(|(key, _)| *key).collect();
            let checked = match left.get(&pg).is_some_and(|since| since.elapsed() >= left_for) {
                true => leave(shared, pg, &keys, before, last).await,
                false => drop_garbage(shared, pg, &keys).await,
            };
            if let Err(refusal) = checked {
                tracing::info!(%pg, why = %refusal, "orphan check failed; will retry in the next scan");
            }
            tokio::time::sleep(step).await;
            if page.len() < PAGE {
                break;
            }
        }
    }
}

/// Deletes the unreferenced chunks among `keys`.
async fn drop_garbage(shared: &Shared, pg: PgId, keys: &[ChunkKey]) -> Result<(), Refusal> {
    let mut spaces: BTreeMap<SpaceId, Vec<ChunkId>> = BTreeMap::new();
    keys.iter().for_each(|key| spaces.entry(key.space).or_default().push(key.chunk));
    for (space, chunks) in spaces {
        let garbage = ask(shared, space, &chunks).await?;
        // Ignore any chunk in the reply that was not in the request.
        let garbage: Vec<ChunkKey> = garbage
            .into_iter()
            .filter(|chunk| chunks.contains(chunk))
            .map(|chunk| ChunkKey { pg, space, chunk })
            .collect();
        if !garbage.is_empty() {
            let deleted = shared.store.delete_many(&garbage).await?;
            shared.counters.orphans.fetch_add(deleted, Ordering::Relaxed);
            tracing::info!(%pg, %space, deleted, "deleted orphaned chunks");
        }
    }
    Ok(())
}

/// Filters garbage out of a list of missing chunks, leaving those to repair. After the first group that fails to
/// answer, no further group is queried, so that repair is not delayed.
pub(super) async fn without_garbage(shared: &Shared, mut missing: Vec<(ChunkKey, u32)>) -> Vec<(ChunkKey, u32)> {
    let mut spaces: BTreeMap<SpaceId, Vec<ChunkId>> = BTreeMap::new();
    missing.iter().for_each(|(key, _)| spaces.entry(key.space).or_default().push(key.chunk));
    let mut garbage: BTreeSet<(SpaceId, ChunkId)> = BTreeSet::new();
    'ask: for (space, chunks) in spaces {
        for page in chunks.chunks(PAGE) {
            match ask(shared, space, page).await {
                Ok(found) => garbage.extend(found.into_iter().map(|chunk| (space, chunk))),
                Err(refusal) => {
                    tracing::info!(%space, why = %refusal, "cannot check whether missing chunks are still referenced");
                    break 'ask;
                }
            }
        }
    }
    missing.retain(|(key, _)| !garbage.contains(&(key.space, key.chunk)));
    missing
}

/// Asks a space's metadata group which of these chunks are garbage. A space that is not in the map may have had all its
/// volumes deleted; all groups are then asked, and its former owner answers. Returns no chunks if no group knows the
/// space.
async fn ask(shared: &Shared, space: SpaceId, chunks: &[ChunkId]) -> Result<Vec<ChunkId>, Refusal> {
    let map = shared.map.get();
    if let Some(volume) = map.volumes.iter().find(|volume| volume.space == space) {
        return ask_group(shared, volume.group, space, chunks).await;
    }
    let mut garbage = Vec::new();
    for group in map.groups.iter().filter(|group| group.id != GroupId::SYSTEM) {
        garbage.extend(ask_group(shared, group.id, space, chunks).await?);
    }
    Ok(garbage)
}

async fn ask_group(
    shared: &Shared,
    group: GroupId,
    space: SpaceId,
    chunks: &[ChunkId],
) -> Result<Vec<ChunkId>, Refusal> {
    let map = shared.map.get();
    let replicas = map.group(group).map(|known| known.replicas.clone());
    let mut nodes = replicas.unwrap_or_default().into_iter().map(|replica| replica.node);
    let mut next: Option<NodeId> = nodes.next();
    let mut refused = Refusal::Unknown { why: format!("no replica of group {group} is known") };
    for _ in 0..TRIES {
        let Some(node) = next else { break };
        match ask_node(shared, node, group.0, space, chunks).await {
            Ok(garbage) => return Ok(garbage),
            Err(refusal) => {
                next = match &refusal {
                    Refusal::NotLeader { leader: Some(leader), .. } if *leader != node => Some(*leader),
                    _ => nodes.next(),
                };
                refused = refusal;
            }
        }
    }
    Err(refused)
}

async fn ask_node(
    shared: &Shared,
    node: NodeId,
    group: u32,
    space: SpaceId,
    chunks: &[ChunkId],
) -> Result<Vec<ChunkId>, Refusal> {
    let deadline_ms = RPC_TIMEOUT.as_millis() as u32;
    let chunk = |chunk: &ChunkId| pb::ChunkRef { client: chunk.client.0, counter: chunk.counter };
    let request = pb::GarbageRequest {
        envelope: Some(pb::Envelope { protocol: PROTOCOL, deadline_ms, ..pb::Envelope::default() }),
        group,
        space: space.0,
        chunks: chunks.iter().map(chunk).collect(),
    };
    let channel = shared.peers.node(node)?;
    let mut client = MetaClient::new(channel).max_decoding_message_size(MESSAGE_LIMIT);
    match tokio::time::timeout(RPC_TIMEOUT, client.garbage(request)).await {
        Ok(Ok(reply)) => {
            let garbage = reply.into_inner().garbage;
            Ok(garbage.into_iter().map(|c| ChunkId { client: ClientId(c.client), counter: c.counter }).collect())
        }
        Ok(Err(status)) => Err(from_status(&status)),
        Err(_) => Err(Refusal::Unknown { why: format!("node {node} did not answer in time") }),
    }
}

/// Returns the placement group if this server is not a member and all its members are serving.
fn left_behind(shared: &Shared, pg: PgId) -> Option<Pg> {
    let left = |pg: &Pg| {
        let others = |member: &weft_core::site::PgMember| {
            member.state == MemberState::Serving && member.replica != shared.replica
        };
        !pg.members.is_empty() && pg.members.iter().all(others)
    };
    shared.map.pg(pg).filter(|pg| shared.fence.is_current() && left(pg))
}

/// Deletes `keys`, the local chunks in `(after, last]` of a placement group that this server has left.
async fn leave(
    shared: &Shared,
    pg: PgId,
    keys: &[ChunkKey],
    after: Option<SortKey>,
    last: SortKey,
) -> Result<(), Refusal> {
    let _leaving = Leaving::begin(shared, pg);
    // Read the map after setting the flag, so that backfill sees the flag if this server rejoins later.
    let map_version = shared.map.get().version;
    let Some(found) = left_behind(shared, pg) else { return Ok(()) };
    let mut lacking: BTreeMap<ChunkKey, Vec<ReplicaId>> = BTreeMap::new();
    for member in found.members.iter().map(|member| member.replica) {
        let mut held = BTreeSet::new();
        compare::list(shared, pg, Source::complete(member, map_version), after, last, |key, _| {
            held.insert(key);
            Ok(())
        })
        .await?;
        for key in keys.iter().filter(|key| !held.contains(key)) {
            lacking.entry(*key).or_default().push(member);
        }
    }
    let everywhere: Vec<ChunkKey> = keys.iter().filter(|key| !lacking.contains_key(key)).copied().collect();
    let deleted = shared.store.delete_many(&everywhere).await?;
    shared.counters.left.fetch_add(deleted, Ordering::Relaxed);
    tracing::info!(%pg, deleted, lacking = lacking.len(), "deleted chunks of a placement group that this server has left");
    if lacking.is_empty() {
        return Ok(());
    }
    let some_lack: Vec<ChunkKey> = lacking.keys().copied().collect();
    drop_garbage(shared, pg, &some_lack).await?;
    for (key, members) in lacking {
        if !shared.store.has(key)? {
            continue;
        }
        match push_chunk(shared, &found, key, &members).await {
            // A locally corrupt chunk must not block the others.
            Err(why @ (Refusal::BadSum { .. } | Refusal::DiskFailed { .. })) => {
                tracing::warn!(%pg, chunk = %key.chunk, %why, "cannot push a chunk to the members that lack it");
            }
            given => given?,
        }
    }
    Ok(())
}

/// Pushes a chunk to members that lack it.
async fn push_chunk(shared: &Shared, pg: &Pg, key: ChunkKey, members: &[ReplicaId]) -> Result<(), Refusal> {
    let reader = shared.store.reader(key).await?;
    let chunk = reader.read(0, reader.chunk_len()).await?;
    let deadline_ms = RPC_TIMEOUT.as_millis() as u32;
    let client = reader.uploader().0;
    let put = pb::PutRequest {
        envelope: Some(pb::Envelope { protocol: PROTOCOL, deadline_ms, client, ..pb::Envelope::default() }),
        space: key.space.0,
        chunk: Some(chunk_ref(key.chunk)),
        pg: pg.id.0,
        pg_epoch: pg.epoch.0,
        data: chunk.data,
        sums: chunk.sums,
        ..pb::PutRequest::default()
    };
    for member in members {
        forward(&shared.peers, *member, &put, RPC_TIMEOUT).await?;
        tracing::warn!(pg = %pg.id, chunk = %key.chunk, %member, "pushed a chunk to a member that lacked it");
    }
    Ok(())
}

/// Guard that suspends backfill of a placement group.
struct Leaving<'a>(&'a Shared, PgId);

impl<'a> Leaving<'a> {
    fn begin(shared: &'a Shared, pg: PgId) -> Leaving<'a> {
        shared.leaving.lock().insert(pg);
        Leaving(shared, pg)
    }
}

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        self.0.leaving.lock().remove(&self.1);
    }
}
