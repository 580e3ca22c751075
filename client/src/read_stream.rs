//! Sends the small reads for one node over a shared `GetMany` stream, which saves most of the cost of a call.
//!
//! The stream only ever returns data. After any failure, including a node too old to know the RPC, the caller makes an
//! ordinary call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use weft_proto::pb;
use weft_proto::pb::chunk_client::ChunkClient;

/// How long a stream takes new reads: half of what the server allows.
const LIFETIME: Duration = Duration::from_secs(1);

/// The reads that await a reply, by id; `None` once the stream has ended.
type Waiting = Arc<Mutex<Option<BTreeMap<u64, oneshot::Sender<pb::GetPiece>>>>>;

/// The current stream to a node.
#[derive(Default)]
pub(crate) struct ReadStream(Mutex<Option<Open>>);

struct Open {
    until: Instant,
    next_id: u64,
    requests: mpsc::UnboundedSender<pb::GetManyRequest>,
    waiting: Waiting,
}

impl ReadStream {
    /// Reads one piece. `None` if the read or the stream failed.
    pub(crate) async fn get(&self, channel: &Channel, get: pb::GetRequest) -> Option<pb::GetPiece> {
        let (reply, replied) = oneshot::channel();
        {
            let mut current = self.0.lock();
            let now = Instant::now();
            current.take_if(|open| open.until <= now);
            let open = current.get_or_insert_with(|| Open::new(channel.clone(), now + LIFETIME));

            open.next_id += 1;
            open.waiting.lock().as_mut()?.insert(open.next_id, reply);
            open.requests.send(pb::GetManyRequest { id: open.next_id, get: Some(get) }).ok()?;
        }
        replied.await.ok()
    }
}

impl Open {
    fn new(channel: Channel, until: Instant) -> Open {
        let (requests, queued) = mpsc::unbounded_channel();
        let waiting: Waiting = Arc::new(Mutex::new(Some(BTreeMap::new())));

        let own = waiting.clone();
        tokio::spawn(async move {
            // A little longer than reads are queued, so that the last ones are sent.
            let end = tokio::time::sleep_until(until + LIFETIME / 4);
            if let Ok(replies) =
                ChunkClient::new(channel).get_many(UnboundedReceiverStream::new(queued).take_until(end)).await
            {
                let mut replies = replies.into_inner();
                while let Ok(Some(pb::GetManyReply { id, piece })) = replies.message().await {
                    let reply = own.lock().as_mut().and_then(|waiting| waiting.remove(&id));
                    // The reader may have given up.
                    let _ = reply.zip(piece).map(|(reply, piece)| reply.send(piece));
                }
            }
            *own.lock() = None;
        });

        Open { until, next_id: 0, requests, waiting }
    }
}
