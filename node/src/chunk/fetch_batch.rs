//! Fetches small chunks in batches, so that they share a call, a sweep of the source's disk and a flush of this one.
//!
//! A batch only supplies intact copies, and proves nothing about the others. Those are fetched singly (`fetch`), as are
//! all chunks of a member that is too old for `GetMany`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures::stream;
use weft_core::checksum::first_bad_block;
use weft_core::ids::{ClientId, ReplicaId};
use weft_core::limits::MAX_STREAMED_READ;
use weft_core::refusal::Refusal;
use weft_proto::pb;

use super::fetch::{answered, whole_chunk};
use super::forward::peer;
use super::index::ChunkKey;
use super::server::Shared;
use super::store::NewChunk;

/// As many as a server reads at once for one stream.
const MAX_CHUNKS: usize = 64;
const MAX_BYTES: u32 = 2 << 20;

/// Chunks with their lengths.
pub(super) type Batch = Vec<(ChunkKey, u32)>;

/// Groups the small ones among `chunks`.
pub(super) fn batches(chunks: &BTreeMap<ChunkKey, u32>) -> Vec<Batch> {
    let mut batches: Vec<Batch> = Vec::new();
    let mut bytes = 0;
    for (&key, &len) in chunks.iter().filter(|(_, len)| **len <= MAX_STREAMED_READ) {
        bytes += len;
        match batches.last_mut() {
            Some(batch) if batch.len() < MAX_CHUNKS && bytes <= MAX_BYTES => batch.push((key, len)),
            _ => {
                batches.push(vec![(key, len)]);
                bytes = len;
            }
        }
    }
    batches
}

/// Returns the chunks of a batch that a member supplies intact, within the rate limit.
///
/// # Errors
/// The member does not answer, or does not know the call.
pub(super) async fn fetch_batch(shared: &Shared, batch: Batch, source: ReplicaId) -> Result<Vec<NewChunk>, Refusal> {
    let mut wanted: BTreeMap<u64, (ChunkKey, u32)> = (0..).zip(batch).collect();
    let mut requests = Vec::new();
    for (&id, &(key, len)) in &wanted {
        requests.push(pb::GetManyRequest { id, get: Some(whole_chunk(key, len, pb::Reach::Replica)) });
    }

    let mut client = peer(&shared.peers, source)?;
    let mut replies = answered(client.get_many(stream::iter(requests))).await?.into_inner();
    let mut chunks = Vec::new();
    while let Some(reply) = answered(replies.message()).await? {
        let Some((key, len)) = wanted.remove(&reply.id) else { break };
        chunks.extend(reply.piece.and_then(|piece| intact(key, len, piece)));
    }

    shared.pace.wait(chunks.iter().map(|chunk| chunk.data.len() as u64).sum()).await;
    shared.counters.fetched.fetch_add(chunks.len() as u64, Ordering::Relaxed);
    Ok(chunks)
}

fn intact(key: ChunkKey, len: u32, piece: pb::GetPiece) -> Option<NewChunk> {
    let is_whole = piece.offset == 0 && piece.chunk_len == len && piece.data.len() == len as usize;
    if !is_whole || first_bad_block(key.chunk, 0, &piece.data, &piece.sums).is_some() {
        return None;
    }

    let uploader = if piece.uploader == 0 { key.chunk.client } else { ClientId(piece.uploader) };
    Some(NewChunk { key, uploader, data: piece.data, sums: piece.sums })
}
