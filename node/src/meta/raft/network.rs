//! The Raft transport: gRPC messages that carry openraft's requests in Weft's own encoding.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::sync::oneshot;
use tonic::transport::Channel;
use weft_core::ids::{GroupId, ReplicaId, SiteId};
use weft_core::refusal::Refusal;
use weft_proto::link::MESSAGE_LIMIT;
use weft_proto::pb::{RaftMessage, raft_client::RaftClient};
use weft_proto::{PROTOCOL, status};

use super::codec::{self, SnapshotHead, Wire};
use super::divergence::TermSkip;
use super::followers::Followers;
use super::messages::{AppendReply, WireVoteRequest};
use super::pace::{self, Pacer};
use super::retention::Retention;
use super::state_machine::Image;
use super::survey::position;
use super::types::{Address, LogId, Snapshot, TypeConfig, Vote};
use crate::map::SharedMap;
use crate::peers::Peers;
use crate::recovery::survey::replica_to_wire;
use crate::recovery::{Rejection, ReplicaGuard};

/// The message types.
pub(crate) mod kind {
    /// A vote request; answered with a vote response.
    pub(crate) const VOTE: u32 = 1;
    /// A pre-vote request; answered with a vote response.
    pub(crate) const PRE_VOTE: u32 = 2;
    /// An append request; answered with an append response, or in a stream with a stream result.
    pub(crate) const APPEND: u32 = 3;
    /// A leadership transfer request; answered with a transfer response.
    pub(crate) const TRANSFER: u32 = 4;
    /// A replica that lost its records requests a snapshot. The reply is empty; the snapshot is sent separately.
    pub(crate) const ASK_SNAPSHOT: u32 = 5;
    /// A snapshot's header, pieces and trailer; the whole stream is answered with a snapshot response.
    pub(crate) const SNAPSHOT_HEAD: u32 = 6;
    pub(crate) const SNAPSHOT_PIECE: u32 = 7;
    pub(crate) const SNAPSHOT_END: u32 = 8;
    /// A leadership confirmation for a read, carrying the leader id; answered with a flag.
    pub(crate) const CONFIRM: u32 = 9;
    /// The reply to a sender that was reverted or is of an earlier era. It has no body.
    pub(crate) const STALE: u32 = 10;
    /// Asks the leader after which index it keeps entries for other members. Earlier releases refuse it.
    pub(crate) const ASK_RETENTION: u32 = 11;
    /// Asks a replica how many pieces of snapshots it has installed. Earlier releases refuse it.
    pub(crate) const ASK_PROGRESS: u32 = 12;
}

/// Delay before an error is returned to openraft, which would otherwise reopen the stream in a busy loop.
const ERROR_PAUSE: Duration = Duration::from_millis(50);
/// A request fails after this long without a reply. openraft suggests one heartbeat interval, which a single flush of a
/// busy disk can exceed. It makes use of late replies.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The lowest bandwidth at which a probe with entries does not time out: 2 Mbit/s.
const SLOWEST_BYTES_PER_MS: u64 = 250;

/// The sender's identity, and the means to reach other members.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) site: SiteId,
    pub(crate) group: GroupId,
    pub(crate) me: ReplicaId,
    pub(crate) map: SharedMap,
    pub(crate) peers: Peers,
    pub(crate) pace: Arc<Pacer>,
    pub(crate) guard: Arc<ReplicaGuard>,
    /// The era in which the replica was started.
    pub(crate) era: u64,
    pub(crate) followers: Arc<Followers>,
    pub(crate) retention: Arc<Retention>,
    pub(crate) term_skip: Arc<TermSkip>,
}

impl Network {
    /// Checks that this replica may support a candidate, which may be itself.
    pub(super) fn check_candidate(&self, request: &VoteRequest<TypeConfig>) -> Result<(), Refusal> {
        Ok(self.guard.check_candidate(self.group, request.last_log_id.map(position))?)
    }

    /// A link to a member. `fallback` is its address while the cluster map does not list it.
    pub(crate) fn link(&self, to: ReplicaId, fallback: &str) -> Link {
        Link { network: self.clone(), to, fallback: fallback.to_string() }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: ReplicaId, node: &Address) -> Link {
        self.followers.forget(target);
        self.link(target, &node.addr)
    }
}

/// A link to one member of the group.
#[derive(Clone)]
pub(crate) struct Link {
    pub(super) network: Network,
    pub(super) to: ReplicaId,
    fallback: String,
}

impl Link {
    pub(super) fn client(&self) -> Result<RaftClient<Channel>, Refusal> {
        self.network.guard.check(self.network.group)?;
        let known = self.network.map.node(self.to.node).filter(|node| node.meta_replica() == self.to);
        let channel = match known {
            Some(node) => self.network.peers.node_at(node.id, &node.addr)?,
            None => self.network.peers.node_at(self.to.node, &self.fallback)?,
        };
        Ok(RaftClient::new(channel).max_decoding_message_size(MESSAGE_LIMIT).max_encoding_message_size(MESSAGE_LIMIT))
    }

    pub(super) fn message(&self, kind: u32, body: Bytes) -> RaftMessage {
        let message = RaftMessage {
            protocol: PROTOCOL,
            site: self.network.site.0,
            group: self.network.group.0,
            from: Some(replica_to_wire(self.network.me)),
            to: Some(replica_to_wire(self.to)),
            kind,
            body,
            era: self.network.era,
            ..RaftMessage::default()
        };
        self.network.guard.stamp(message, self.to)
    }

    /// Learns what a reply says about either node, and returns its body.
    fn receive(&self, reply: RaftMessage) -> Result<Bytes, Refusal> {
        match self.network.guard.receive(&reply, self.to) {
            _ if reply.kind == kind::STALE => Err(Rejection::Fenced.into()),
            Err(Rejection::Fenced) => Err(Rejection::Fenced.into()),
            // The other node may have published a later generation since it replied.
            Ok(()) | Err(Rejection::StaleSender) => Ok(reply.body),
        }
    }

    /// Records the result of an append by the leader with `vote`, before which the follower had acknowledged `before`.
    fn note_append(&self, vote: Vote, before: Option<LogId>, result: &AppendResult<TypeConfig>) {
        if self.network.followers.has_lost_entries(self.to, vote, before, result) {
            tracing::error!(group = %self.network.group, follower = %self.to, "a follower has lost entries that it acknowledged");
            self.network.guard.generations.mark_reverted(self.to);
        }
    }

    /// A unary call with a timeout of `limit`.
    pub(crate) async fn call(&self, kind: u32, body: Bytes, limit: Duration) -> Result<Bytes, Refusal> {
        let mut client = self.client()?;
        match tokio::time::timeout(limit, client.call(self.message(kind, body))).await {
            Ok(Ok(reply)) => self.receive(reply.into_inner()),
            Ok(Err(status)) => Err(status::from_status(&status)),
            Err(_) => Err(Refusal::Unknown { why: format!("replica {} did not answer in time", self.to) }),
        }
    }

    async fn ask<Q: Wire, A: Wire>(
        &self,
        kind: u32,
        request: &Q,
        option: &RPCOption,
    ) -> Result<A, RPCError<TypeConfig>> {
        // A probe may carry megabytes of entries.
        let body = codec::encode(request);
        let limit = reply_timeout(option) + Duration::from_millis(body.len() as u64 / SLOWEST_BYTES_PER_MS);
        let reply = self.call(kind, body, limit).await.map_err(unreachable)?;
        codec::decode(reply).map_err(unreachable)
    }

    async fn append(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        option: &RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let before = self.network.followers.acknowledged(self.to, request.vote);
        let reply: AppendReply = self.ask(kind::APPEND, request, option).await?;

        let result = reply.result_of(request);
        let result = result.ok_or_else(|| unreachable("a follower reported a conflict before the first entry"))?;
        self.note_append(request.vote, before, &result);
        Ok(result)
    }

    async fn stream<S>(&self, vote: Vote, input: S, option: &RPCOption) -> Result<AnswerStream, Refusal>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let mut client = self.client()?;
        let before = self.network.followers.acknowledged(self.to, vote);
        let sent = Arc::new(AtomicU64::new(0));
        let link = self.clone();
        let count = sent.clone();
        // The connection may keep the request stream after the replies are dropped, and openraft requires it to end.
        let (answered, dropped) = oneshot::channel::<()>();
        let fed = pace::feed(input.take_until(dropped), self.to, self.network.pace.clone());
        let out = fed.map(move |request| {
            count.fetch_add(1, Ordering::Relaxed);
            link.network.pace.asked(link.to);
            link.message(kind::APPEND, codec::encode(&request))
        });
        let answers = match tokio::time::timeout(reply_timeout(option), client.append(out)).await {
            Ok(Ok(reply)) => reply.into_inner(),
            Ok(Err(status)) => return Err(status::from_status(&status)),
            Err(_) => return Err(Refusal::Unknown { why: format!("replica {} did not answer in time", self.to) }),
        };
        let state = Answers { answers, link: self.clone(), vote, before, sent, received: 0, _answered: answered };
        Ok(Box::pin(futures::stream::unfold(Some(state), |state| async move {
            let mut state = state?;
            match state.next().await {
                Ok(Some(answer)) => Some((Ok(answer), Some(state))),
                Ok(None) => None,
                Err(refusal) => {
                    tokio::time::sleep(ERROR_PAUSE).await;
                    Some((Err(unreachable(refusal)), None))
                }
            }
        })))
    }
}

fn reply_timeout(option: &RPCOption) -> Duration {
    option.hard_ttl().max(REPLY_TIMEOUT)
}

fn unreachable(error: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(error))
}

type AnswerStream = BoxStream<'static, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>;

/// The replies of an append stream, with the counts needed to tell whether any is outstanding.
struct Answers {
    answers: tonic::Streaming<RaftMessage>,
    link: Link,
    vote: Vote,
    /// The last entry that the follower had acknowledged when the stream began.
    before: Option<LogId>,
    sent: Arc<AtomicU64>,
    received: u64,
    /// Dropping this ends the request stream.
    _answered: oneshot::Sender<()>,
}

impl Answers {
    async fn next(&mut self) -> Result<Option<AppendResult<TypeConfig>>, Refusal> {
        loop {
            let waiting = self.sent.load(Ordering::Relaxed) > self.received;
            match tokio::time::timeout(REPLY_TIMEOUT, self.answers.message()).await {
                Ok(Ok(Some(message))) => {
                    self.received += 1;
                    let link = &self.link;
                    link.network.pace.answered(link.to, self.sent.load(Ordering::Relaxed) > self.received);
                    let answer: StreamAppendResult<TypeConfig> = codec::decode(link.receive(message)?)
                        .map_err(|error| Refusal::Unknown { why: error.to_string() })?;

                    let result = answer.map_err(Into::into);
                    link.note_append(self.vote, self.before, &result);
                    return Ok(Some(result));
                }
                Ok(Ok(None)) => return Ok(None),
                Ok(Err(status)) => return Err(status::from_status(&status)),
                Err(_) if waiting => return Err(Refusal::Unknown { why: "the follower stopped responding".into() }),
                // An idle group sends nothing on this stream; heartbeats are separate calls.
                Err(_) => {}
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        self.append(&request, &option).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let Some(first) = input.next().await else {
                return Ok(Box::pin(futures::stream::empty()) as AnswerStream);
            };
            // A heartbeat or a probe is a single request, and a unary call is cheaper than a stream.
            let second = match input.next().now_or_never() {
                Some(None) => {
                    return match self.append(&first, &option).await {
                        Ok(answer) => Ok(Box::pin(futures::stream::once(async move { Ok(answer) })) as AnswerStream),
                        Err(error) => {
                            tokio::time::sleep(ERROR_PAUSE).await;
                            Err(error)
                        }
                    };
                }
                Some(second) => second,
                None => None,
            };
            let vote = first.vote;
            let input = futures::stream::iter([Some(first), second].into_iter().flatten()).chain(input);
            match self.stream(vote, input, &option).await {
                Ok(answers) => Ok(answers),
                Err(refusal) => {
                    tokio::time::sleep(ERROR_PAUSE).await;
                    Err(unreachable(refusal))
                }
            }
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.network.check_candidate(&request).map_err(unreachable)?;
        if let Some(later) = self.network.term_skip.refusal(&request) {
            return Ok(later);
        }

        self.ask(kind::VOTE, &WireVoteRequest::from(request), &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.network.check_candidate(&request).map_err(unreachable)?;
        self.ask(kind::PRE_VOTE, &WireVoteRequest::from(request), &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let Image::View(view) = snapshot.snapshot else {
            let error = io::Error::other("this replica has no records to send");
            return Err(StreamingError::Network(NetworkError::new(&error)));
        };
        let head = SnapshotHead { vote, meta: snapshot.meta, asked: false };
        tokio::select! { biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(head, view) => match sent {
                Ok(response) => Ok(response),
                Err(refusal) => Err(StreamingError::Unreachable(Unreachable::from_string(refusal))),
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask(kind::TRANSFER, &request, &option).await
    }
}
