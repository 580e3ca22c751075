//! The metadata side of the orphan scan: tells a chunk server which of its chunks are garbage.

use std::sync::Arc;
use std::time::Duration;

use weft_core::ids::{ChunkId, SpaceId};
use weft_core::image::hold;
use weft_core::machine::{self, ChunkState};
use weft_core::namespace::garbage;
use weft_core::refusal::Refusal;
use weft_core::storage::locator;
use weft_core::time::Timestamp;
use weft_core::view::{View, ViewError};
use weft_proto::convert;
use weft_proto::pb;

use super::group::Group;

/// Maximum chunks per request.
const MAX_CHUNKS: usize = 1024;
/// Timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns those of the given chunks that may be deleted, using a linearizable read.
pub(super) async fn answer(group: Arc<Group>, wire: pb::GarbageRequest) -> Result<pb::GarbageReply, Refusal> {
    convert::parse_envelope(wire.envelope)?;
    if wire.chunks.len() > MAX_CHUNKS {
        let size = wire.chunks.len() as u64;
        let limit = MAX_CHUNKS as u64;
        return Err(Refusal::TooLarge { what: "the list of chunks".into(), size, limit });
    }
    let chunks: Vec<ChunkId> =
        wire.chunks.into_iter().map(|chunk| convert::parse_chunk_ref(Some(chunk))).collect::<Result<_, _>>()?;
    let ask = group.read(|view| deletable(view, SpaceId(wire.space), &chunks, group.stamp()));
    let found = match tokio::time::timeout(TIMEOUT, ask).await {
        Ok(found) => found?,
        Err(_) => return Err(Refusal::Unknown { why: "the query timed out".into() }),
    };
    let garbage = found.iter().map(|chunk| pb::ChunkRef { client: chunk.client.0, counter: chunk.counter });
    Ok(pb::GarbageReply { garbage: garbage.collect() })
}

/// Under a hold, a freed chunk may be in an image that is being read. Only the janitor decides that a chunk with a
/// locator needs no replicas, since it checks the store first. Afterwards, replica comparison must not bring them back.
fn deletable(view: &dyn View, space: SpaceId, chunks: &[ChunkId], now: Timestamp) -> Result<Vec<ChunkId>, ViewError> {
    let is_held = !hold::active(view, now)?.is_empty();
    let mut found = Vec::new();
    for chunk in garbage::garbage(view, space, chunks)? {
        if !is_held || !matches!(machine::chunk_state(view, space, chunk)?, ChunkState::Freed { .. }) {
            found.push(chunk);
        }
    }

    for chunk in chunks {
        if locator::locate(view, space, *chunk)?.is_some_and(|at| !at.is_freed && !at.locator.has_replicas) {
            found.push(*chunk);
        }
    }
    Ok(found)
}
