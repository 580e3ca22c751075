//! Fetches a whole chunk from another member, for repair and backfill.
//!
//! Any member that has the chunk may supply it, whatever its state: chunks are immutable, and their checksums, seeded
//! with the chunk id, show whether a copy is intact.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use weft_core::checksum::first_bad_block;
use weft_core::ids::{ChunkId, ClientId, ReplicaId};
use weft_core::limits::BLOCK;
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, MemberState, NodeStatus, Pg};
use weft_proto::status::from_status;
use weft_proto::{PROTOCOL, pb};

use super::forward::peer;
use super::index::ChunkKey;
use super::server::Shared;
use super::store::NewChunk;
use crate::peers::Peers;

const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// Outcome of asking the other members for a chunk.
#[derive(Debug)]
pub(crate) enum Fetched {
    /// An intact copy.
    Intact(NewChunk),
    /// Every other serving member reports the chunk absent, and no other member has it.
    Gone,
    /// No member supplied an intact copy.
    Unavailable {
        /// There is another serving member and each gave a definite answer, so an early retry is pointless.
        all_answered: bool,
        /// The most informative of the members' errors.
        why: Refusal,
    },
}

/// Classification of one member's error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberAnswer {
    Absent,
    Damaged,
    Inconclusive,
}

pub(super) fn classify(refusal: &Refusal) -> MemberAnswer {
    match refusal {
        Refusal::NoChunk => MemberAnswer::Absent,
        Refusal::BadSum { .. } | Refusal::Invalid { .. } => MemberAnswer::Damaged,
        _ => MemberAnswer::Inconclusive,
    }
}

/// Whether an error comes from a disk that is known to have failed. Its member is as good as down, but would never be
/// marked so.
pub(super) fn is_of_failed_disk(map: &ClusterMap, member: ReplicaId, refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::DiskFailed { .. })
        && map.node_of(member).is_some_and(|node| node.status == NodeStatus::Failed)
}

/// Asks the other members of the group for a chunk of `len` bytes, serving members first. A copy from a non-serving
/// member is as good as any other, but the chunk's absence there proves nothing.
pub(crate) async fn fetch(shared: &Shared, pg: &Pg, key: ChunkKey, len: u32) -> Fetched {
    let mut serving = Vec::new();
    let mut why = Refusal::Unknown { why: format!("{} has no other member", pg.id) };
    for state in [MemberState::Serving, MemberState::Leaving, MemberState::Behind, MemberState::Away] {
        let others = pg.members.iter().filter(|m| m.state == state && m.replica != shared.replica);
        for source in others.map(|member| member.replica) {
            match fetch_from(shared, key, len, source).await {
                Ok(chunk) => return Fetched::Intact(chunk),
                Err(refusal) => {
                    // A leaving member may have the last copy. If it is down, it is soon marked so.
                    let is_unsure = state == MemberState::Leaving && classify(&refusal) == MemberAnswer::Inconclusive;
                    // A failed disk still lists the garbage that it could not delete.
                    let has_failed = is_of_failed_disk(&shared.map.get(), source, &refusal);
                    if (state == MemberState::Serving || is_unsure) && !has_failed {
                        serving.push(classify(&refusal));
                    }
                    if classify(&why) == MemberAnswer::Inconclusive || classify(&refusal) == MemberAnswer::Damaged {
                        why = refusal;
                    }
                }
            }
        }
    }
    if !serving.is_empty()
        && serving.iter().all(|answer| *answer == MemberAnswer::Absent)
        && classify(&why) != MemberAnswer::Damaged
    {
        return Fetched::Gone;
    }
    let all_answered = !serving.is_empty() && !serving.contains(&MemberAnswer::Inconclusive);
    Fetched::Unavailable { all_answered, why }
}

/// Reads a chunk from one member, within the rate limit.
pub(super) async fn fetch_from(
    shared: &Shared,
    key: ChunkKey,
    len: u32,
    source: ReplicaId,
) -> Result<NewChunk, Refusal> {
    shared.pace.wait(len.into()).await;
    let chunk = read_from_member(&shared.peers, key, len, source, pb::Reach::Replica).await?;
    shared.counters.fetched.fetch_add(1, Ordering::Relaxed);
    Ok(chunk)
}

/// Reads and verifies a whole chunk of `len` bytes from one member.
///
/// # Errors
/// The member's error, or `BadSum` if the chunk is corrupt on its disk or was corrupted in transit.
pub(crate) async fn read_from_member(
    peers: &Peers,
    key: ChunkKey,
    len: u32,
    source: ReplicaId,
    reach: pb::Reach,
) -> Result<NewChunk, Refusal> {
    let request = whole_chunk(key, len, reach);
    let mut client = peer(peers, source)?;
    let mut pieces = answered(client.get(request)).await?.into_inner();
    let mut data = BytesMut::with_capacity(len as usize);
    let mut sums = Vec::with_capacity(len.div_ceil(BLOCK) as usize);
    let mut uploader = key.chunk.client;
    while let Some(piece) = answered(pieces.message()).await? {
        if piece.offset as usize != data.len() || piece.chunk_len != len || piece.data.is_empty() {
            return Err(malformed("the pieces of a chunk are not contiguous"));
        }
        if data.len() + piece.data.len() > len as usize {
            return Err(malformed("a chunk is longer than its listed length"));
        }
        if piece.uploader != 0 {
            uploader = ClientId(piece.uploader);
        }
        data.extend_from_slice(&piece.data);
        sums.extend_from_slice(&piece.sums);
    }
    match first_bad_block(key.chunk, 0, &data, &sums) {
        None if data.len() == len as usize => Ok(NewChunk { key, uploader, data: data.freeze(), sums }),
        _ => Err(Refusal::BadSum { what: format!("chunk {} from {source}", key.chunk) }),
    }
}

/// The request for a whole chunk of `len` bytes.
pub(super) fn whole_chunk(key: ChunkKey, len: u32, reach: pb::Reach) -> pb::GetRequest {
    pb::GetRequest {
        envelope: Some(envelope()),
        space: key.space.0,
        chunk: Some(chunk_ref(key.chunk)),
        pg: key.pg.0,
        offset: 0,
        len,
        reach: reach.into(),
    }
}

/// Awaits a member's reply, with a timeout.
pub(crate) async fn answered<T>(call: impl Future<Output = Result<T, tonic::Status>>) -> Result<T, Refusal> {
    match tokio::time::timeout(RPC_TIMEOUT, call).await {
        Ok(answer) => answer.map_err(|status| from_status(&status)),
        Err(_) => Err(Refusal::Unknown { why: format!("no answer in {} ms", RPC_TIMEOUT.as_millis()) }),
    }
}

/// The envelope for requests that this server originates.
pub(crate) fn envelope() -> pb::Envelope {
    let deadline_ms = RPC_TIMEOUT.as_millis() as u32;
    pb::Envelope { protocol: PROTOCOL, deadline_ms, ..pb::Envelope::default() }
}

/// Converts a chunk id to its wire form.
pub(crate) fn chunk_ref(chunk: ChunkId) -> pb::ChunkRef {
    pb::ChunkRef { client: chunk.client.0, counter: chunk.counter }
}

/// The error for a malformed reply from a member.
pub(crate) fn malformed(what: &str) -> Refusal {
    Refusal::Invalid { why: format!("malformed reply from a member: {what}") }
}

#[cfg(test)]
mod tests {
    use weft_core::site::Node;

    use super::*;

    #[test]
    fn only_a_disk_that_the_cluster_knows_to_have_failed_is_passed_over() {
        let is_passed_over = |status, refusal: &Refusal| {
            let node = Node { status, ..Node::default() };
            let member = node.replica();
            is_of_failed_disk(&ClusterMap { nodes: vec![node], ..ClusterMap::default() }, member, refusal)
        };

        let unreadable = Refusal::DiskFailed { why: String::new() };
        assert!(is_passed_over(NodeStatus::Failed, &unreadable));
        assert!(!is_passed_over(NodeStatus::Up, &unreadable));
        assert!(!is_passed_over(NodeStatus::Failed, &Refusal::Unknown { why: String::new() }));
    }
}
