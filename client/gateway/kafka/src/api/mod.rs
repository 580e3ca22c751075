//! Kafka's requests, translated into calls on topics, partitions and groups.

mod answer;
mod configs;
mod fetch;
mod groups;
mod logs;
mod offsets;
mod produce;
mod topics;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use futures::FutureExt;
use futures::future::BoxFuture;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{ApiVersionsResponse, RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{Encodable, HeaderVersion, Message, StrBytes};
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_client::Caller;

use self::answer::Answer;
use self::fetch::Positions;
use self::produce::Unconfirmed;
pub(crate) use self::produce::admit;
use crate::Code;
use crate::broker::Broker;
use crate::dir::Dir;
use crate::error::{Error, Result};
use crate::metrics::METRICS;
use crate::topic::{Alteration, Topic, Topics};
use crate::wire::{self, API_VERSIONS, Admin, Body, Request};

/// How long a connection relies on a right that it had.
pub(crate) const RIGHTS_TTL: Duration = Duration::from_secs(2);
const NO_TRANSACTIONS: (Code, &str) = (
    Code::TransactionalIdAuthorizationFailed,
    "Weft does not support transactions: use an idempotent producer without transactional.id, and at-least-once processing",
);

/// What the requests of one connection share.
pub(crate) struct Peer {
    pub(crate) address: IpAddr,
    /// When its user last had a right on a topic.
    rights: Mutex<HashMap<(String, u8), Instant>>,
    /// When the audit trail was last told that its user read a topic.
    reads: Mutex<HashMap<String, Instant>>,
    unconfirmed: Mutex<Unconfirmed>,
    positions: Mutex<Positions>,
    /// Whether it has said that it is Kafka's own client.
    pub(crate) is_java: AtomicBool,
}

impl Peer {
    pub(crate) fn new(address: IpAddr) -> Peer {
        Peer {
            address,
            rights: Mutex::default(),
            reads: Mutex::default(),
            unconfirmed: Mutex::default(),
            positions: Mutex::default(),
            is_java: false.into(),
        }
    }
}

/// What to do when a request's turn comes.
pub(crate) enum Reply {
    Frame(BytesMut),
    Records(Answer),
    Nothing,
    Close(String),
}

/// One request's header, user and gateway.
pub(crate) struct Context {
    pub(crate) broker: Arc<Broker>,
    /// `None` without a login, which only a cluster without users allows.
    pub(crate) user: Option<Caller>,
    pub(crate) peer: Arc<Peer>,
    pub(crate) header: RequestHeader,
}

/// Does the part of a request that must precede the next one's. The rest happens when the future is polled.
pub(crate) async fn begin(cx: Context, request: Request) -> BoxFuture<'static, Reply> {
    match request {
        Request::Basic(Body::Produce(request)) => produce::begin(cx, request).await.boxed(),
        Request::Basic(body) => async move { answer(&cx, body).await }.boxed(),
        Request::Admin(request) => async move { administer(&cx, request).await }.boxed(),
    }
}

async fn administer(cx: &Context, request: Admin) -> Reply {
    match request {
        Admin::CreatePartitions(request) => cx.reply(&topics::grow(cx, request).await),
        Admin::AlterConfigs(request) => cx.reply(&configs::replace(cx, request).await),
        Admin::IncrementalAlterConfigs(request) => cx.reply(&configs::change(cx, request).await),
        Admin::DeleteRecords(request) => cx.reply(&logs::delete_records(cx, request).await),
        Admin::OffsetDelete(request) => cx.reply(&offsets::delete(cx, request).await),
        Admin::DescribeLogDirs(request) => cx.reply(&logs::describe_dirs(cx, request).await),
    }
}

async fn answer(cx: &Context, body: Body) -> Reply {
    match body {
        Body::Fetch(request) => fetch::fetch(cx, request).await,
        Body::ListOffsets(request) => cx.reply(&fetch::list_offsets(cx, request).await),
        Body::InitProducerId(request) => cx.reply(&produce::init_producer(&request)),
        Body::Metadata(request) => topics::metadata(cx, request).await,
        Body::CreateTopics(request) => cx.reply(&topics::create(cx, request).await),
        Body::DeleteTopics(request) => cx.reply(&topics::delete(cx, request).await),
        Body::DescribeConfigs(request) => match configs::describe(cx, request).await {
            response if cx.version() == 0 => cx.reply_with(&wire::describe_configs_v0(&response)),
            response => cx.reply(&response),
        },
        Body::FindCoordinator(request) => cx.reply(&groups::find_coordinator(cx, &request)),
        Body::JoinGroup(request) => cx.reply(&groups::join(cx, request).await),
        Body::SyncGroup(request) => cx.reply(&groups::sync(cx, request).await),
        Body::Heartbeat(request) => cx.reply(&groups::heartbeat(cx, request).await),
        Body::LeaveGroup(request) => cx.reply(&groups::leave(cx, request).await),
        Body::DescribeGroups(request) => cx.reply(&groups::describe(cx, request).await),
        Body::ListGroups(request) => cx.reply(&groups::list(cx, request).await),
        Body::DeleteGroups(request) => cx.reply(&groups::delete(cx, request).await),
        Body::OffsetCommit(request) => cx.reply(&offsets::commit(cx, request).await),
        Body::OffsetFetch(request) => cx.reply(&offsets::fetch(cx, request).await),
        Body::Produce(_) | Body::ApiVersions | Body::SaslHandshake(_) | Body::SaslAuthenticate(_) => {
            Reply::Close("the request is out of turn".into())
        }
    }
}

/// A client that is too new gets an error in the form of version 0, and asks again.
pub(crate) fn versions(cx: &Context) -> Reply {
    let keys = wire::advertised().map(|(key, min, max)| {
        ApiVersion::default().with_api_key(key as i16).with_min_version(min).with_max_version(max)
    });
    let response = ApiVersionsResponse::default().with_api_keys(keys.collect());
    match API_VERSIONS.contains(&cx.version()) {
        true => cx.reply(&response),
        false => cx.reply_in(0, &response.with_error_code(Code::UnsupportedVersion.code())),
    }
}

impl Context {
    pub(crate) fn version(&self) -> i16 {
        self.header.request_api_version
    }

    pub(crate) fn reply<R: Encodable + HeaderVersion + Message>(&self, response: &R) -> Reply {
        self.reply_in(self.version().max(R::VERSIONS.min), response)
    }

    fn reply_in<R: Encodable + HeaderVersion>(&self, version: i16, response: &R) -> Reply {
        let header = ResponseHeader::default().with_correlation_id(self.header.correlation_id);
        let extra = wire::extra_prefix(self.header.request_api_key, self.version());
        let frame = response.compute_size(version).and_then(|size| {
            let len = header.compute_size(R::header_version(version))? + size;
            let mut frame = BytesMut::with_capacity(4 + len);
            frame.put_u32((len - extra) as u32);
            header.encode(&mut frame, R::header_version(version))?;

            let body = frame.len();
            response.encode(&mut frame, version)?;
            if extra > 0 {
                frame.copy_within(body + extra.., body);
                frame.truncate(frame.len() - extra);
            }
            Ok(frame)
        });
        frame.map_or_else(|error| Reply::Close(format!("encode a response: {error}")), Reply::Frame)
    }

    /// For a body of a version without tagged fields.
    fn reply_with(&self, body: &[u8]) -> Reply {
        let mut frame = BytesMut::new();
        frame.put_u32(4 + body.len() as u32);
        frame.put_i32(self.header.correlation_id);
        frame.put_slice(body);
        Reply::Frame(frame)
    }

    /// The topics as the user sees them.
    fn topics(&self) -> Topics {
        let mut topics = self.broker.topics.clone();
        self.user.iter().for_each(|user| topics.fs = user.fs.clone());
        topics
    }

    async fn alter(&self, name: &str, validate_only: bool, alteration: &Alteration<'_>) -> Result<()> {
        let altered = match validate_only {
            true => self.topics().check_alteration(name, alteration).await.map(drop),
            false => self.topics().alter(name, alteration).await.map(drop),
        };
        self.broker.forget(name);
        altered
    }

    /// A topic on whose directory the user has the rights in `mask`.
    async fn topic(&self, name: &str, mask: u8) -> Result<Arc<Topic>> {
        let mut topic = self.broker.topic(name).await?;
        if mask == crate::topic::WRITE && topic.read_only.is_some() {
            // Producers do not retry this refusal, and the mirror may just have been promoted.
            topic = self.broker.read_topic(name).await?;
            topic.check_writable()?;
        }
        self.check_access(name, mask).await.map(|()| topic)
    }

    /// The gateway reads the logs as itself, so it tells the audit trail which user gets the records.
    async fn report_read(&self, name: &str) -> Result<()> {
        let Some(user) = &self.user else { return Ok(()) };
        let now = Instant::now();
        if self.peer.reads.lock().get(name).is_some_and(|reported| now - *reported < RIGHTS_TTL) {
            return Ok(());
        }

        let dir = Dir::open(&user.fs, &self.broker.topics.path(name)).await?;
        dir.volume.report_read(&dir.cred, dir.ino()).await?;
        self.peer.reads.lock().insert(name.into(), now);
        Ok(())
    }

    /// The empty name stands for the directory of the topics.
    async fn check_access(&self, name: &str, mask: u8) -> Result<()> {
        let key = (name.to_string(), mask);
        let now = Instant::now();
        if self.user.is_some() && self.peer.rights.lock().get(&key).is_none_or(|checked| now - *checked >= RIGHTS_TTL) {
            self.topics().check_access(name, mask).await?;
            self.peer.rights.lock().insert(key, now);
        }
        Ok(())
    }
}

fn code_of<T>(result: &Result<T>) -> i16 {
    result.as_ref().err().map_or(0, |error| METRICS.error(error.code()))
}

fn message_of<T>(result: &Result<T>) -> Option<StrBytes> {
    result.as_ref().err().map(|error| text(format_args!("{:.1000}", Error::to_string(error))))
}

fn text(value: impl ToString) -> StrBytes {
    value.to_string().into()
}
