//! The RPCs of fsck, with bounded retries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};
use weft_core::entry::Cred;
use weft_core::ids::{ChunkId, GroupId, NodeId, PgId, ReplicaId, SpaceId};
use weft_core::machine::ReferencedChunk;
use weft_core::refusal::Refusal;
use weft_core::site::ClusterMap;
use weft_proto::convert::{self, Envelope};
use weft_proto::link::{self, MESSAGE_LIMIT};
use weft_proto::pb;
use weft_proto::pb::chunk_client::ChunkClient;
use weft_proto::pb::fsck_client::FsckClient;
use weft_proto::status::from_status;

use super::cursor::{Key, Pages};
use crate::client::Shared;
use crate::error::{Error, Result};
use crate::retry::Retry;

/// Attempts before a chunk server counts as unreachable.
const MAX_ATTEMPTS: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout for one message of a streamed reply, or for a request that reads a lot of data.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for finding a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Keys requested in each page.
const PAGE_SIZE: u32 = 2048;

/// Chunks with their lengths, and whether they are the last.
pub(super) type ListedPage = (Vec<(Key, u32)>, bool);

/// Sends fsck requests to the cluster's nodes.
#[derive(Clone)]
pub(super) struct Rpc {
    pub(super) shared: Arc<Shared>,
    channels: Arc<Mutex<BTreeMap<String, Channel>>>,
}

impl Rpc {
    pub(super) fn new(shared: Arc<Shared>) -> Rpc {
        Rpc { shared, channels: Arc::default() }
    }

    pub(super) fn map(&self) -> Arc<ClusterMap> {
        self.shared.topology.map()
    }

    /// Refreshes the cluster map. Keeps the cached one if no node replies.
    pub(super) async fn refresh(&self) {
        if let Err(refusal) = self.shared.refresh().await {
            tracing::debug!(%refusal, "failed to refresh the cluster map");
        }
    }

    fn channel(&self, addr: &str) -> Result<Channel, Refusal> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(addr) {
            return Ok(channel.clone());
        }
        let channel = link::channel(self.shared.parts.dial.clone(), addr)
            .map_err(|error| Refusal::Invalid { why: format!("invalid address {addr}: {error}") })?;
        channels.insert(addr.to_string(), channel.clone());
        Ok(channel)
    }

    pub(super) fn fsck(&self, addr: &str) -> Result<FsckClient<Channel>, Refusal> {
        let client = FsckClient::new(self.channel(addr)?);
        Ok(client.max_decoding_message_size(MESSAGE_LIMIT).max_encoding_message_size(MESSAGE_LIMIT))
    }

    pub(super) fn envelope(&self, wait: Duration) -> Option<pb::Envelope> {
        let deadline_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        Some(Envelope { deadline_ms, cred: Cred::root(), ..Envelope::default() }.to_wire())
    }

    /// The address of a replica. Fails if its node has a different incarnation now.
    fn addr_of(&self, replica: ReplicaId) -> Result<String, Refusal> {
        let node = self.shared.topology.node(replica.node).filter(|node| node.replica() == replica);
        Ok(node.ok_or_else(|| Refusal::NotServed { what: format!("{replica}") })?.addr)
    }

    /// Whether the cluster map has the replica's node in this incarnation.
    pub(super) fn is_in_map(&self, replica: ReplicaId) -> bool {
        self.addr_of(replica).is_ok()
    }

    /// Sends a request to the leader of a group.
    pub(super) async fn leader<T, F>(
        &self,
        group: GroupId,
        ask: impl Fn(FsckClient<Channel>, Option<pb::Envelope>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = self.shared.options.deadline.min(LEADER_TIMEOUT);
        let mut retry = Retry::within(&self.shared.options, deadline);
        let attempt = |addr: String, wait: Duration| {
            let call = self.fsck(&addr).map(|client| ask(client, self.envelope(wait)));
            async move { reply_within(wait, call?).await }
        };
        self.shared.at_leader(group, &mut retry, attempt).await.map_err(Error::from)
    }

    /// Sends a request to a chunk server, retrying transient errors.
    async fn server<T, F>(&self, wait: Duration, ask: impl Fn() -> Result<F, Refusal>) -> Result<T, Refusal>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut tries = 0;
        loop {
            let result = match ask() {
                Ok(call) => reply_within(wait, call).await,
                Err(refusal) => Err(refusal),
            };
            tries += 1;
            match result {
                Err(refusal @ (Refusal::Busy { .. } | Refusal::Unknown { .. } | Refusal::DiskFailed { .. }))
                    if tries < MAX_ATTEMPTS && !refusal.is_offline() =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    /// A page of a space's referenced chunks, starting after `after`, and the cursor of the next page if there is one.
    pub(super) async fn named(
        &self,
        group: GroupId,
        space: SpaceId,
        after: Option<ChunkId>,
    ) -> Result<(Vec<ReferencedChunk>, Option<ChunkId>)> {
        let reply = self.leader(group, |mut client, envelope| {
            let after = after.map(convert::chunk_ref);
            let request = pb::NamedChunksRequest {
                envelope,
                group: group.0,
                space: space.0,
                after,
                limit: PAGE_SIZE,
                accepts_empty: true,
            };
            async move { client.named_chunks(request).await }
        });
        let reply = reply.await?;

        let named = reply.chunks.into_iter().map(|named| {
            let chunk = convert::parse_chunk_ref(named.chunk)?;
            Ok(ReferencedChunk { chunk, pg: PgId(named.pg), len: named.len })
        });
        let named: Vec<_> = named.collect::<Result<_, Refusal>>()?;
        if reply.end {
            return Ok((named, None));
        }

        // Earlier releases send no cursor.
        let next = match reply.next {
            Some(next) => convert::parse_chunk_ref(Some(next))?,
            None => named.last().ok_or_else(|| Error::unexpected("a query for referenced chunks"))?.chunk,
        };
        Ok((named, Some(next)))
    }

    /// The current reference state of each chunk, in the order given.
    pub(super) async fn states(
        &self,
        group: GroupId,
        space: SpaceId,
        chunks: &[ChunkId],
    ) -> Result<Vec<pb::ChunkStanding>> {
        let reply = self.leader(group, |mut client, envelope| {
            let chunks = chunks.iter().copied().map(convert::chunk_ref).collect();
            let request = pb::ChunkStatesRequest { envelope, group: group.0, space: space.0, chunks };
            async move { client.chunk_states(request).await }
        });
        let reply = reply.await?;

        if reply.chunks.len() != chunks.len() {
            return Err(Error::unexpected("a chunk state query"));
        }
        Ok(reply.chunks)
    }

    /// Has a server read and verify chunks. Returns the results in the order given.
    pub(super) async fn verify(
        &self,
        to: ReplicaId,
        pg: PgId,
        chunks: &[(Key, u32)],
    ) -> Result<Vec<pb::Verified>, Refusal> {
        let mut verified: Vec<pb::Verified> = Vec::with_capacity(chunks.len());
        while verified.len() < chunks.len() {
            let left = &chunks[verified.len()..];
            let request = pb::VerifyRequest {
                envelope: self.envelope(LONG_TIMEOUT),
                pg: pg.0,
                to_node: to.node.0,
                to_incarnation: to.incarnation.0,
                chunks: left
                    .iter()
                    .map(|((space, chunk), len)| pb::VerifyChunk {
                        space: space.0,
                        chunk: Some(convert::chunk_ref(*chunk)),
                        len: *len,
                    })
                    .collect(),
            };

            let ask = || {
                let mut client = self.fsck(&self.addr_of(to)?)?;
                let request = request.clone();
                Ok(async move { client.verify(request).await })
            };
            let reply = self.server(LONG_TIMEOUT, ask).await?;

            if reply.chunks.is_empty() || reply.chunks.len() > left.len() {
                return Err(Refusal::Invalid { why: "the server's reply does not match the requested chunks".into() });
            }
            verified.extend(reply.chunks);
        }
        Ok(verified)
    }

    /// A page of a server's chunks. With `partial`, it also answers if it has started from an older copy of its data.
    pub(super) async fn list(
        &self,
        of: ReplicaId,
        pg: PgId,
        after: Option<Key>,
        limit: u32,
        partial: bool,
    ) -> Result<ListedPage, Refusal> {
        let wait = self.shared.options.attempt;
        let request = pb::ListRequest {
            envelope: self.envelope(wait),
            pg: pg.0,
            after_space: after.map_or(0, |(space, _)| space.0),
            after: after.map(|(_, chunk)| convert::chunk_ref(chunk)),
            limit,
            to_node: of.node.0,
            to_incarnation: of.incarnation.0,
            partial,
        };

        let ask = || {
            let channel = self.channel(&self.addr_of(of)?)?;
            let mut client = ChunkClient::new(channel).max_decoding_message_size(MESSAGE_LIMIT);
            let request = request.clone();
            Ok(async move { client.list(request).await })
        };
        let reply = self.server(wait, ask).await?;

        let listed = reply.chunks.into_iter().map(|listed| {
            let chunk = convert::parse_chunk_ref(listed.chunk)?;
            Ok(((SpaceId(listed.space), chunk), listed.len))
        });
        Ok((listed.collect::<Result<_, Refusal>>()?, reply.end))
    }

    /// The damaged chunks awaiting repair on a server, each with its placement group.
    pub(super) async fn damaged_chunks(&self, on: ReplicaId) -> Result<Vec<(Key, PgId)>, Refusal> {
        let wait = self.shared.options.attempt;
        let request =
            pb::SickRequest { envelope: self.envelope(wait), to_node: on.node.0, to_incarnation: on.incarnation.0 };

        let ask = || {
            let mut client = self.fsck(&self.addr_of(on)?)?;
            let request = request.clone();
            Ok(async move { client.sick(request).await })
        };
        let reply: pb::SickReply = self.server(wait, ask).await?;

        let damaged = reply.chunks.into_iter();
        damaged
            .map(|damaged| Ok(((SpaceId(damaged.space), convert::parse_chunk_ref(damaged.chunk)?), PgId(damaged.pg))))
            .collect()
    }

    pub(super) fn node(&self, id: NodeId) -> Option<String> {
        self.shared.topology.node(id).map(|node| node.addr)
    }
}

/// Awaits a reply, with a timeout.
pub(super) async fn reply_within<T>(
    wait: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Refusal> {
    match tokio::time::timeout(wait, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(from_status(&status)),
        Err(_) => Err(Refusal::Unknown { why: format!("no answer in {} ms", wait.as_millis()) }),
    }
}

/// The next message of a streamed reply.
pub(super) async fn piece<T>(stream: &mut Streaming<T>) -> Result<T, Refusal> {
    match tokio::time::timeout(LONG_TIMEOUT, stream.message()).await {
        Ok(Ok(Some(piece))) => Ok(piece),
        Ok(Ok(None)) => Err(Refusal::Unknown { why: "the reply stream ended early".into() }),
        Ok(Err(status)) => Err(from_status(&status)),
        Err(_) => Err(Refusal::Unknown { why: format!("no answer in {} ms", LONG_TIMEOUT.as_millis()) }),
    }
}

/// The paginated list of one server's chunks in one placement group.
pub(super) struct Listing {
    pub(super) rpc: Rpc,
    pub(super) pg: PgId,
    pub(super) of: ReplicaId,
}

#[async_trait::async_trait]
impl Pages for Listing {
    async fn after(&mut self, after: Option<Key>) -> Result<(Vec<(Key, u32)>, bool), Refusal> {
        self.rpc.list(self.of, self.pg, after, PAGE_SIZE, false).await
    }
}
