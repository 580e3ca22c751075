//! Forwards a put to the other members of its placement group.

use std::time::Duration;

use tonic::metadata::MetadataValue;
use weft_core::ids::ReplicaId;
use weft_core::refusal::Refusal;
use weft_proto::link::MESSAGE_LIMIT;
use weft_proto::pb;
use weft_proto::pb::chunk_client::ChunkClient;
use weft_proto::status::from_status;

use super::admission::FORWARDED;
use crate::peers::Peers;

/// A client of another node's chunk server.
pub(crate) fn peer(peers: &Peers, to: ReplicaId) -> Result<ChunkClient<tonic::transport::Channel>, Refusal> {
    let client = ChunkClient::new(peers.node(to.node)?);
    Ok(client.max_decoding_message_size(MESSAGE_LIMIT).max_encoding_message_size(MESSAGE_LIMIT))
}

/// Asks a member to store a chunk. The data is shared with `request`, not copied.
///
/// # Errors
/// `StalePlacement`, `Busy`, `BadSum` and `NoSpace` are passed on from the member, because the caller can act on them.
/// Any other failure, including a timeout, becomes `MayNotAcknowledge`: this group cannot take the chunk now.
pub(crate) async fn forward(
    peers: &Peers,
    to: ReplicaId,
    request: &pb::PutRequest,
    within: Duration,
) -> Result<(), Refusal> {
    let channel = peers.node(to.node)?;
    let mut request = request.clone();
    request.forward = false;
    request.to_node = to.node.0;
    request.to_incarnation = to.incarnation.0;
    let mut request = tonic::Request::new(request);
    request.metadata_mut().insert(FORWARDED, MetadataValue::from_static("1"));
    let why = match tokio::time::timeout(within, weft_proto::put(channel, request)).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(status)) => match from_status(&status) {
            refusal @ (Refusal::StalePlacement { .. }
            | Refusal::Busy { .. }
            | Refusal::BadSum { .. }
            | Refusal::NoSpace { .. }) => return Err(refusal),
            refusal => refusal.to_string(),
        },
        Err(_) => format!("no answer in {} ms", within.as_millis()),
    };
    Err(Refusal::MayNotAcknowledge { why: format!("member {to} did not store the chunk: {why}") })
}
