//! Answers a read of a chunk that this server has no replica of, by following its locator.

use std::sync::atomic::Ordering;

use futures::stream;
use weft_core::limits::MAX_CHUNK;
use weft_core::refusal::Refusal;
use weft_proto::pb;

use super::index::ChunkKey;
use super::server::Shared;
use super::service::{PIECE, Pieces, holding, range};

pub(super) async fn get(shared: &Shared, key: ChunkKey, request: &pb::GetRequest) -> Result<Pieces, Refusal> {
    let reader = shared.located.get().filter(|_| request.reach() != pb::Reach::Replica).ok_or(Refusal::NoChunk)?;
    let (start, end) = range(request, MAX_CHUNK)?;
    let blocks = reader.read(key, start, end, request.reach()).await?;
    range(request, blocks.chunk_len)?;

    // Taken only now, so that a slow store does not hold up the reads of replicas.
    let turn = shared.admission.read(end - start).await?;
    shared.counters.gets.fetch_add(1, Ordering::Relaxed);
    shared.counters.get_bytes.fetch_add(blocks.data.len() as u64, Ordering::Relaxed);

    let pieces = (start..end).step_by(PIECE as usize).map(move |at| {
        let piece = blocks.covering(at, end.min(at + PIECE));
        let uploader = key.chunk.client.0;
        Ok(pb::GetPiece {
            offset: piece.offset,
            data: piece.data,
            sums: piece.sums,
            chunk_len: piece.chunk_len,
            uploader,
        })
    });
    Ok(holding(turn, stream::iter(pieces)))
}
