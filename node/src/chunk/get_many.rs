//! Serves small reads that share one stream. For 4 KiB, setting up a gRPC call costs more than the read.
//!
//! Each read is authorised and queued like a `Get`. A failure has no details: the client repeats that read as a `Get`,
//! which reports and audits it.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::ready;
use futures::{Stream, StreamExt};
use tonic::{Status, Streaming};
use weft_core::limits::MAX_STREAMED_READ;
use weft_proto::pb;
use weft_proto::trust::Who;

use super::server::Shared;
use super::service::authorised_get;

/// No request is read after this long, so that a stream cannot hold up a shutdown.
const LIFETIME: Duration = Duration::from_secs(2);
/// Reads of one stream that are served at once. Flow control holds back the rest.
const CONCURRENCY: usize = 64;

pub(super) type Replies = Pin<Box<dyn Stream<Item = Result<pb::GetManyReply, Status>> + Send>>;

pub(super) fn serve(shared: Arc<Shared>, who: Who, requests: Streaming<pb::GetManyRequest>) -> Replies {
    let requests = requests.take_until(tokio::time::sleep(LIFETIME)).scan((), |(), request| ready(request.ok()));
    let replies = requests.map(move |pb::GetManyRequest { id, get }| {
        let shared = shared.clone();
        let who = who.clone();
        async move { Ok(pb::GetManyReply { id, piece: read(&shared, &who, get).await }) }
    });
    Box::pin(replies.buffer_unordered(CONCURRENCY))
}

async fn read(shared: &Arc<Shared>, who: &Who, get: Option<pb::GetRequest>) -> Option<pb::GetPiece> {
    // The middleware checked the credential only when the stream began.
    let user = shared.key_store.get().zip(who.user());
    let revoked = user.is_some_and(|(key_store, user)| key_store.trust.is_revoked(user.principal.id));
    let get = get.filter(|get| get.len <= MAX_STREAMED_READ && !revoked)?;
    authorised_get(shared, who, get).await.ok()?.next().await?.ok()
}
