//! The client side of the gRPC service `Storage`, for nodes and clients alike.

use tonic::Code;
use tonic::transport::Channel;
use weft_core::ids::GroupId;
use weft_core::refusal::Refusal;
use weft_core::storage::{StorageAsk, StorageReply};

use crate::convert::Envelope;
use crate::link::MESSAGE_LIMIT;
use crate::pb;
use crate::pb::storage_client::StorageClient;
use crate::status::from_status;

/// Sends one request to a node.
///
/// # Errors
/// The node's, or `Unsupported` if it is too old.
pub async fn send(to: Channel, envelope: Envelope, group: GroupId, ask: &StorageAsk) -> Result<StorageReply, Refusal> {
    send_wire(to, envelope.to_wire(), group, ask).await
}

/// As [`send`], with the fields that [`Envelope`] lacks.
///
/// # Errors
/// As [`send`].
pub async fn send_wire(
    to: Channel,
    envelope: pb::Envelope,
    group: GroupId,
    ask: &StorageAsk,
) -> Result<StorageReply, Refusal> {
    let mut client = StorageClient::new(to).max_decoding_message_size(MESSAGE_LIMIT);
    let request = pb::StorageRequest { envelope: Some(envelope), group: group.0, ask: ask.encode() };

    let response = if ask.is_public() { client.describe(request).await } else { client.call(request).await };
    match response {
        Ok(response) => StorageReply::decode(&response.into_inner().reply).map_err(|_| unexpected()),
        Err(status) if status.code() == Code::Unimplemented && status.details().is_empty() => {
            Err(Refusal::Unsupported { what: "tiers and lazy mirrors: install a newer weft on the nodes".into() })
        }
        Err(status) => Err(from_status(&status)),
    }
}

/// The error for a reply of the wrong kind.
pub fn unexpected() -> Refusal {
    Refusal::Invalid { why: "unexpected reply about tiers or lazy mirrors".into() }
}
