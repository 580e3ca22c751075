//! Asks the metadata groups which chunks are garbage.
//!
//! A chunk is deleted only on a positive answer from the metadata group that counts its references: the chunk has been
//! freed, or it is unreferenced and its uploader's session is known to have ended, or all volumes of its space were
//! deleted (`weft_core::namespace::garbage`). If the space or the group is unknown, or no replica answers, the chunk
//! stays.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use weft_core::ids::{ChunkId, ClientId, GroupId, NodeId, SpaceId};
use weft_core::refusal::Refusal;
use weft_proto::link::MESSAGE_LIMIT;
use weft_proto::pb::meta_client::MetaClient;
use weft_proto::status::from_status;
use weft_proto::{PROTOCOL, pb};

use super::{PAGE, RPC_TIMEOUT, Span};
use crate::chunk::index::ChunkKey;
use crate::chunk::server::Shared;
use crate::leader::ask_leader;

/// A group's answer. The fate of a chunk in neither set is still open.
#[derive(Default)]
struct Verdicts {
    garbage: BTreeSet<ChunkId>,
    referenced: BTreeSet<ChunkId>,
}

/// Deletes the garbage among `keys`. The next round checks again those that stay without a known reference.
/// Returns whether all were checked.
pub(super) async fn drop_garbage(shared: &Shared, keys: &[ChunkKey]) -> bool {
    let mut spaces: BTreeMap<SpaceId, Vec<ChunkKey>> = BTreeMap::new();
    keys.iter().for_each(|key| spaces.entry(key.space).or_default().push(*key));

    let mut is_checked = true;
    for (space, mut open) in spaces {
        if let Err(refusal) = settle(shared, space, &mut open).await {
            tracing::info!(%space, why = %refusal, "orphan check failed; will retry in the next round");
            is_checked = false;
        }
        let mut agenda = shared.agenda.lock();
        open.into_iter().for_each(|key| agenda.add(Span::only(key)));
    }
    is_checked
}

/// Deletes the garbage in `open`, and takes that and the referenced chunks off the list.
async fn settle(shared: &Shared, space: SpaceId, open: &mut Vec<ChunkKey>) -> Result<(), Refusal> {
    let chunks: Vec<ChunkId> = open.iter().map(|key| key.chunk).collect();
    let verdicts = ask(shared, space, &chunks).await?;

    let garbage: Vec<ChunkKey> = open.iter().filter(|key| verdicts.garbage.contains(&key.chunk)).copied().collect();
    if !garbage.is_empty() {
        let deleted = shared.store.delete_many(&garbage).await?;
        shared.counters.orphans.fetch_add(deleted, Ordering::Relaxed);
        tracing::info!(%space, deleted, "deleted orphaned chunks");
    }

    open.retain(|key| !verdicts.garbage.contains(&key.chunk) && !verdicts.referenced.contains(&key.chunk));
    Ok(())
}

/// Filters garbage out of a list of missing chunks, leaving those to repair. After the first group that fails to
/// answer, no further group is queried, so that repair is not delayed.
pub(in crate::chunk) async fn without_garbage(
    shared: &Shared,
    mut missing: Vec<(ChunkKey, u32)>,
) -> Vec<(ChunkKey, u32)> {
    let mut spaces: BTreeMap<SpaceId, Vec<ChunkId>> = BTreeMap::new();
    missing.iter().for_each(|(key, _)| spaces.entry(key.space).or_default().push(key.chunk));
    let mut garbage: BTreeSet<(SpaceId, ChunkId)> = BTreeSet::new();
    'ask: for (space, chunks) in spaces {
        for page in chunks.chunks(PAGE) {
            match ask(shared, space, page).await {
                Ok(found) => garbage.extend(found.garbage.into_iter().map(|chunk| (space, chunk))),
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
async fn ask(shared: &Shared, space: SpaceId, chunks: &[ChunkId]) -> Result<Verdicts, Refusal> {
    let map = shared.map.get();
    if let Some(volume) = map.volumes.iter().find(|volume| volume.space == space) {
        return ask_group(shared, volume.group, space, chunks).await;
    }
    let mut all = Verdicts::default();
    for group in map.groups.iter().filter(|group| group.id != GroupId::SYSTEM) {
        all.garbage.extend(ask_group(shared, group.id, space, chunks).await?.garbage);
    }
    Ok(all)
}

async fn ask_group(shared: &Shared, group: GroupId, space: SpaceId, chunks: &[ChunkId]) -> Result<Verdicts, Refusal> {
    ask_leader(&shared.map.get(), group, None, |node| ask_node(shared, node, group.0, space, chunks)).await
}

async fn ask_node(
    shared: &Shared,
    node: NodeId,
    group: u32,
    space: SpaceId,
    chunks: &[ChunkId],
) -> Result<Verdicts, Refusal> {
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
            let reply = reply.into_inner();
            let id = |chunk: &pb::ChunkRef| ChunkId { client: ClientId(chunk.client), counter: chunk.counter };
            Ok(Verdicts {
                garbage: reply.garbage.iter().map(id).collect(),
                referenced: reply.referenced.iter().map(id).collect(),
            })
        }
        Ok(Err(status)) => Err(from_status(&status)),
        Err(_) => Err(Refusal::Unknown { why: format!("node {node} did not answer in time") }),
    }
}
