//! A request and its body. The bytes of all bodies in memory are bounded together.

use std::net::IpAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::request::Parts;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body as _, Incoming};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use weft_listener::{Body, BoxError};

use crate::allowance;
use crate::error::{Cause, Result};
use crate::memory::{FREE_BYTES, Memory, Share};
use crate::spool::Spool;

pub(crate) const MAX_JSON_BYTES: usize = 4 << 20;
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

static UPLOADS: Memory = Memory::new();
/// For JSON and commits. A slow one gives its memory back by moving to a [`Spool`].
static WHOLE_BODIES: Memory = Memory::new();

pub(crate) struct Call {
    pub(crate) head: Parts,
    /// The decoded components of the path.
    pub(crate) path: Vec<String>,
    /// Whether a key has been accepted.
    pub(crate) is_known: bool,
    /// The user who is charged for a whole body.
    pub(crate) user: String,
    /// The API and the client, for the audit trail.
    pub(crate) protocol: &'static str,
    pub(crate) address: IpAddr,
    body: Incoming,
    /// Received, and not yet taken.
    unread: Bytes,
}

/// A part of a body, and its share of the memory.
pub(crate) struct Piece {
    pub(crate) bytes: Bytes,
    _memory: Share,
    _allowance: Option<OwnedSemaphorePermit>,
}

impl Call {
    pub(crate) fn new(request: Request<Incoming>, address: IpAddr) -> Call {
        let (head, body) = request.into_parts();
        let decode = |part: &str| String::from_utf8_lossy(&urlencoding::decode_binary(part.as_bytes())).into_owned();
        let path: Vec<String> = head.uri.path().split('/').filter(|part| !part.is_empty()).map(decode).collect();
        let protocol = ["hub", "iceberg"].into_iter().find(|api| path.first().is_some_and(|first| first == api));
        let protocol = protocol.unwrap_or("mlflow");
        Call { head, path, is_known: false, user: String::new(), protocol, address, body, unread: Bytes::new() }
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    pub(crate) fn query(&self) -> form_urlencoded::Parse<'_> {
        form_urlencoded::parse(self.head.uri.query().unwrap_or_default().as_bytes())
    }

    /// Empty if it is missing.
    pub(crate) fn argument(&self, name: &str) -> String {
        self.query().find(|(key, _)| key == name).map(|(_, value)| value.into()).unwrap_or_default()
    }

    pub(crate) fn flag(&self, name: &str) -> bool {
        matches!(self.argument(name).as_str(), "1" | "true" | "True")
    }

    /// The next `len` bytes of the body; fewer if they come slowly while memory is scarce, and none only at its end.
    pub(crate) async fn piece(&mut self, len: usize) -> Result<Piece> {
        self.read(len, true).await
    }

    async fn read(&mut self, len: usize, may_be_short: bool) -> Result<Piece> {
        let left = self.body.size_hint().exact().map(|left| left.saturating_add(self.unread.len() as u64));
        let expected = left.map_or(len, |left| left.min(len as u64) as usize);
        let mut memory = if may_be_short { UPLOADS.share(expected) } else { WHOLE_BODIES.share(expected) };
        let mut allowed = None;
        let mut is_recalled = false;

        let mut bytes = BytesMut::new();
        while bytes.len() < len {
            let has_more = tokio::select! {
                biased;
                has_more = self.fill() => has_more?,
                () = memory.recalled() => {
                    is_recalled = true;
                    false
                }
            };
            if !has_more {
                break;
            }

            let arrived = self.unread.len().min(len - bytes.len());
            if !may_be_short && allowed.is_none() && bytes.len() + arrived > FREE_BYTES {
                allowed = Some(allowance::acquire(&self.user, expected).await);
            }
            memory.grow_to(bytes.len() + arrived).await;
            bytes.extend_from_slice(&self.unread.split_to(arrived));
        }

        let piece = Piece { bytes: bytes.freeze(), _memory: memory, _allowance: allowed };
        if is_recalled && !may_be_short { Box::pin(self.spool_rest(piece, len)).await } else { Ok(piece) }
    }

    /// Holds no shared memory until the body has ended or has `len` bytes. The user's allowance bounds the file.
    async fn spool_rest(&mut self, start: Piece, len: usize) -> Result<Piece> {
        let Piece { bytes, _memory: memory, _allowance: allowed } = start;
        let mut spool = Spool::create().await?;
        spool.append(bytes).await?;
        drop(memory);

        while spool.len < len && self.fill().await? {
            let arrived = self.unread.len().min(len - spool.len);
            spool.append(self.unread.split_to(arrived)).await?;
        }

        let mut memory = WHOLE_BODIES.share(spool.len);
        memory.grow_to(spool.len).await;
        Ok(Piece { bytes: spool.into_bytes().await?, _memory: memory, _allowance: allowed })
    }

    pub(crate) async fn whole(&mut self, limit: usize) -> Result<Piece> {
        let too_large = || Cause::TooLarge.with(format!("the request is larger than {} MiB", limit >> 20));
        if self.body.size_hint().lower() > limit as u64 {
            return Err(too_large());
        }

        let piece = self.read(limit, false).await?;
        if self.fill().await? { Err(too_large()) } else { Ok(piece) }
    }

    pub(crate) async fn json<T: DeserializeOwned>(&mut self) -> Result<T> {
        parse_json(&self.whole(MAX_JSON_BYTES).await?.bytes)
    }

    /// Clients read a reply only after they have sent all. If the connection closed, they would retry, and never show why.
    pub(crate) async fn drain(&mut self) {
        let mut left = if self.is_known { usize::MAX } else { 16 * MAX_JSON_BYTES };
        while left > 0 && self.fill().await.unwrap_or(false) {
            left = left.saturating_sub(std::mem::take(&mut self.unread).len());
        }
    }

    /// Returns false at the end of the body.
    async fn fill(&mut self) -> Result<bool> {
        while self.unread.is_empty() {
            match timeout(STALL_TIMEOUT, self.body.frame()).await {
                Ok(None) => return Ok(false),
                Ok(Some(Ok(frame))) => self.unread = frame.into_data().unwrap_or_default(),
                Ok(Some(Err(_))) | Err(_) => return Err(Cause::Invalid.with("the body of the request broke off")),
            }
        }
        Ok(true)
    }
}

pub(crate) fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    serde_json::from_slice(bytes).map_err(|error| Cause::Invalid.with(format!("Malformed request: {error}")))
}

pub(crate) fn ok(value: &impl Serialize) -> Result {
    Ok(json_response(StatusCode::OK, value))
}

pub(crate) fn json_response(status: StatusCode, value: &impl Serialize) -> Response<Body> {
    json_bytes(status, serde_json::to_vec(value).expect("the keys are strings").into())
}

pub(crate) fn json_bytes(status: StatusCode, json: Bytes) -> Response<Body> {
    let mut response = Response::new(Full::new(json).map_err(BoxError::from).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
