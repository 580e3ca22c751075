//! Chunk deletion. Every member of a placement group deletes unreferenced chunks at the request of the leader of the
//! metadata group that counts their references (`meta/garbage.rs`).
//!
//! Deletions are fenced like puts: the server acknowledges only while it holds its lease and is a member at the
//! requested epoch, and it checks this again once the deletion is durable. A deletion acknowledged at one epoch was
//! therefore done before the server adopted the next.

use std::time::Duration;

use weft_core::ids::{ChunkId, PgEpoch, PgId, ReplicaId, SpaceId};
use weft_core::refusal::Refusal;
use weft_core::site::fencing::ChunkOp;
use weft_proto::status::from_status;
use weft_proto::{PROTOCOL, pb};

use super::forward::peer;
use super::index::ChunkKey;
use super::server::Shared;
use super::service::{chunk_key, envelope};
use crate::peers::Peers;

/// Maximum number of chunks per request.
const MAX_CHUNKS: usize = 1024;
/// Timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Handles a delete request from a leader. Returns how many of the chunks were present.
pub(super) async fn delete(shared: &Shared, request: pb::DeleteRequest) -> Result<u64, Refusal> {
    envelope(&request.envelope)?;
    if request.to_node == 0 {
        return Err(Refusal::WrongRecipient { why: "a delete request must name its target node".into() });
    }
    shared.fence.check_recipient(request.to_node, request.to_incarnation)?;
    if request.chunks.len() > MAX_CHUNKS {
        let size = request.chunks.len() as u64;
        let limit = MAX_CHUNKS as u64;
        return Err(Refusal::TooLarge { what: "the list of chunks".into(), size, limit });
    }
    let keys: Vec<ChunkKey> = request
        .chunks
        .iter()
        .map(|chunk| chunk_key(request.pg, chunk.space, &chunk.chunk))
        .collect::<Result<_, _>>()?;
    let pg = PgId(request.pg);
    let epoch = PgEpoch(request.pg_epoch);
    shared.fence.admit(pg, epoch, ChunkOp::Delete).await?;
    let deleted = match tokio::time::timeout(TIMEOUT, shared.store.delete_many(&keys)).await {
        Ok(deleted) => deleted?,
        Err(_) => return Err(Refusal::Unknown { why: "disk write timed out".into() }),
    };
    if let Some(reader) = shared.located.get() {
        reader.forget(&keys).await;
    }
    shared.fence.check(pg, epoch, ChunkOp::Delete)?;
    Ok(deleted)
}

/// Asks a member to delete chunks.
///
/// # Errors
/// The member did not acknowledge. It may have deleted some or all of the chunks.
pub(crate) async fn ask(
    peers: &Peers,
    to: ReplicaId,
    pg: PgId,
    epoch: PgEpoch,
    chunks: &[(SpaceId, ChunkId)],
) -> Result<(), Refusal> {
    let deadline_ms = TIMEOUT.as_millis() as u32;
    let chunk = |(space, chunk): &(SpaceId, ChunkId)| pb::SpaceChunk {
        space: space.0,
        chunk: Some(pb::ChunkRef { client: chunk.client.0, counter: chunk.counter }),
    };
    let request = pb::DeleteRequest {
        envelope: Some(pb::Envelope { protocol: PROTOCOL, deadline_ms, ..pb::Envelope::default() }),
        pg: pg.0,
        pg_epoch: epoch.0,
        chunks: chunks.iter().map(chunk).collect(),
        to_node: to.node.0,
        to_incarnation: to.incarnation.0,
    };
    let mut client = peer(peers, to)?;
    match tokio::time::timeout(TIMEOUT, client.delete(request)).await {
        Ok(answer) => answer.map(drop).map_err(|status| from_status(&status)),
        Err(_) => Err(Refusal::Unknown { why: format!("member {to} did not answer in {} s", TIMEOUT.as_secs()) }),
    }
}
