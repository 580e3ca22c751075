//! Sends a snapshot: streams the records in pieces, and waits for as long as the receiver makes progress.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Response, Status};
use weft_core::refusal::Refusal;
use weft_core::view::View;
use weft_proto::pb::{RaftMessage, raft_client::RaftClient};
use weft_proto::status;

use super::codec::{self, SnapshotEnd, SnapshotHead, SnapshotPiece};
use super::network::{Link, kind};
use super::types::TypeConfig;
use crate::meta::machine::Machine;

/// Interval at which a transfer is checked for progress.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A transfer fails after this long without progress. Earlier releases report none while they install.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// The records of a snapshot.
pub(crate) struct Source {
    pub(super) machine: Arc<Machine>,
    pub(super) view: Arc<dyn View + Send + Sync>,
}

/// What the stream of pieces tells its sender.
#[derive(Default)]
struct Progress {
    pieces: AtomicU64,
    failure: Mutex<Option<String>>,
}

impl Link {
    /// Sends `head` and the records, and waits until the receiver has installed them.
    ///
    /// # Errors
    /// The receiver rejected the snapshot, stalled or is unreachable; the store failed.
    pub(super) async fn send_snapshot(
        &self,
        head: SnapshotHead,
        source: Source,
    ) -> Result<SnapshotResponse<TypeConfig>, Refusal> {
        // A replica that has asked for a snapshot goes on accepting entries.
        if head.asked {
            return self.transfer(&head, source, |_| ()).await;
        }

        let retention = &self.network.retention;
        let index = head.meta.last_log_id.map_or(0, |last| last.index);
        let hold = |is_moving| retention.hold(self.to, index, is_moving);
        hold(false);

        let sent = self.transfer(&head, source, hold).await;
        match sent {
            Ok(_) => hold(false),
            Err(_) => retention.release(self.to),
        }
        sent
    }

    /// Calls `checked` at each check, with whether any piece has left.
    async fn transfer(
        &self,
        head: &SnapshotHead,
        source: Source,
        checked: impl Fn(bool),
    ) -> Result<SnapshotResponse<TypeConfig>, Refusal> {
        let client = self.client()?;
        let progress = Arc::new(Progress::default());
        let link = self.clone();
        let messages = futures::stream::iter([(kind::SNAPSHOT_HEAD, codec::encode(head))])
            .chain(pieces(source, progress.clone()))
            .map(move |(kind, body)| link.message(kind, body));

        let reply = tokio::select! {
            biased;
            reply = call(client, messages) => reply,
            () = self.until_stalled(&progress, checked) => {
                return Err(Refusal::Unknown { why: format!("the snapshot transfer to replica {} stalled", self.to) });
            }
        };
        let reply = reply.map_err(|status| match progress.failure.lock().take() {
            Some(why) => Refusal::DiskFailed { why },
            None => status::from_status(&status),
        })?;
        codec::decode(reply.into_inner().body).map_err(|error| Refusal::Unknown { why: error.to_string() })
    }

    async fn until_stalled(&self, progress: &Progress, checked: impl Fn(bool)) {
        let mut sent = 0;
        let mut installed = None;
        let mut progressed = Instant::now();
        while progressed.elapsed() < STALL_TIMEOUT {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let before = (sent, installed);

            sent = progress.pieces.load(Ordering::Relaxed);
            if sent == before.0 {
                let reply = self.call(kind::ASK_PROGRESS, Bytes::new(), CHECK_INTERVAL).await;
                installed = reply.ok().and_then(|body| codec::decode::<u64>(body).ok()).or(installed);
            }

            if (sent, installed) != before {
                progressed = Instant::now();
            }
            checked(sent > 0);
        }
    }
}

/// Boxed, because the compiler cannot prove that a caller which holds tonic's future is `Send`.
fn call(
    mut client: RaftClient<Channel>,
    messages: impl Stream<Item = RaftMessage> + Send + 'static,
) -> BoxFuture<'static, Result<Response<RaftMessage>, Status>> {
    Box::pin(async move { client.snapshot(messages).await })
}

/// The kind and body of each piece, and of the trailer. After a failed read it ends without a trailer.
fn pieces(source: Source, progress: Arc<Progress>) -> impl Stream<Item = (u32, Bytes)> + Send {
    let cursor = Cursor { source, progress, from: Some(Vec::new()), records: 0, sum: crc32fast::Hasher::new() };
    futures::stream::unfold(Some(cursor), |cursor| async move {
        let mut cursor = cursor?;
        let Some(from) = cursor.from.take() else {
            let end = SnapshotEnd { records: cursor.records, sum: cursor.sum.finalize() };
            return Some(((kind::SNAPSHOT_END, codec::encode(&end)), None));
        };

        match cursor.read(from).await {
            Ok(body) => Some(((kind::SNAPSHOT_PIECE, body), Some(cursor))),
            Err(error) => {
                // Every retry would fail at the same record.
                cursor.source.machine.note_unreadable();
                *cursor.progress.failure.lock() = Some(error.to_string());
                None
            }
        }
    })
}

struct Cursor {
    source: Source,
    progress: Arc<Progress>,
    /// `None` after the last piece.
    from: Option<Vec<u8>>,
    records: u64,
    sum: crc32fast::Hasher,
}

impl Cursor {
    async fn read(&mut self, from: Vec<u8>) -> io::Result<Bytes> {
        let page = self.source.machine.read_page(self.source.view.clone(), from).await?;
        self.from = page.next;
        self.records += page.records.len() as u64;

        let body = codec::encode(&SnapshotPiece { records: page.records });
        self.sum.update(&body);
        self.progress.pieces.fetch_add(1, Ordering::Relaxed);
        Ok(body)
    }
}
