//! Request bodies: their limits and their checksums.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{Extensions, HeaderMap, HeaderValue, header};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use s3s::checksum::ChecksumHasher;
use s3s::crypto::{Checksum, Md5};
use s3s::dto::StreamingBlob;
use s3s::{Body, HttpResponse, S3Request, S3Result, StdError, TrailingHeaders, s3_error};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::server::IDLE_TIMEOUT;

/// The largest body of one request, as in S3.
const MAX_BODY_BYTES: u64 = 5 << 30;
/// `s3s` holds a whole chunk of an `aws-chunked` body in memory, however long it claims to be.
const MAX_CHUNK_BYTES: usize = 64 << 20;
/// How long the rest of a refused body is read, so that its sender gets the response and not a reset.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Base64 checksums by their header, such as `x-amz-checksum-crc32`.
pub(crate) type Checksums = BTreeMap<String, String>;

const ALGORITHMS: [&str; 5] = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"];

/// The bytes that have been read from the connection, but not yet been passed on to an upload.
#[derive(Clone, Default)]
struct Buffered(Arc<AtomicUsize>);

/// What a request has left of its body.
pub(crate) struct Unread(Option<Arc<Mutex<Incoming>>>);

/// Bounds the idle time of a body, and what `s3s` buffers of it.
pub(crate) fn guard(incoming: Incoming, extensions: &mut Extensions) -> (Body, Unread) {
    if incoming.is_end_stream() {
        return (Body::empty(), Unread(None));
    }
    let (length, buffered, incoming) = (incoming.size_hint(), Buffered::default(), Arc::new(Mutex::new(incoming)));
    extensions.insert(buffered.clone());
    let frames = stream::try_unfold((incoming.clone(), buffered), async |(incoming, buffered)| {
        let Some(frame) = timeout(IDLE_TIMEOUT, async { incoming.lock().await.frame().await }).await?.transpose()?
        else {
            return Ok(None);
        };
        if buffered.0.fetch_add(frame.data_ref().map_or(0, Bytes::len), Ordering::Relaxed) > MAX_CHUNK_BYTES {
            return Err(StdError::from("a chunk of the body is larger than 64 MiB"));
        }
        Ok(Some((frame, (incoming, buffered))))
    });
    (Body::http_body_unsync(Sized { frames: frames.boxed(), length }), Unread(Some(incoming)))
}

/// A stream of frames with the length of the body that it reads.
struct Sized {
    frames: stream::BoxStream<'static, Result<Frame<Bytes>, StdError>>,
    length: SizeHint,
}

impl hyper::body::Body for Sized {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: std::pin::Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Result<Frame<Bytes>, StdError>>> {
        self.frames.poll_next_unpin(cx)
    }

    fn size_hint(&self) -> SizeHint {
        self.length
    }
}

impl Unread {
    /// Reads what is left, or else marks the connection to be closed.
    pub(crate) async fn discard(self, response: &mut HttpResponse) {
        let Some(incoming) = self.0 else { return };
        let rest = async {
            let mut incoming = incoming.lock().await;
            while !incoming.is_end_stream() && incoming.frame().await.is_some_and(|frame| frame.is_ok()) {}
        };
        if timeout(DISCARD_TIMEOUT, rest).await.is_err() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
    }
}

/// Computes the checksums that a request names.
pub(crate) struct Verifier {
    hasher: ChecksumHasher,
    /// `None` for one that follows in a trailer.
    expected: BTreeMap<String, Option<String>>,
}

impl Verifier {
    pub(crate) fn new(headers: &HeaderMap) -> Verifier {
        let (mut expected, trailers) =
            (BTreeMap::new(), text(headers, "x-amz-trailer").unwrap_or_default().to_lowercase());
        for name in ALGORITHMS.map(header_of) {
            let given = text(headers, &name);
            if given.is_some() || trailers.split(',').any(|trailer| trailer.trim() == name) {
                expected.insert(name, given);
            }
        }
        let wanted = |algorithm| expected.contains_key(&header_of(algorithm));
        let hasher = ChecksumHasher {
            crc32: wanted("crc32").then(Checksum::new),
            crc32c: wanted("crc32c").then(Checksum::new),
            crc64nvme: wanted("crc64nvme").then(Checksum::new),
            sha1: wanted("sha1").then(Checksum::new),
            sha256: wanted("sha256").then(Checksum::new),
        };
        Verifier { hasher, expected }
    }

    /// Whether a checksum of the whole object is expected. That of a multipart upload may be one of checksums.
    pub(crate) fn covers_content(&self) -> bool {
        self.expected.values().flatten().any(|sum| !sum.contains('-'))
    }

    pub(crate) fn update(&mut self, data: &[u8]) {
        self.hasher.update(data);
    }

    pub(crate) fn finish(self, trailers: &HeaderMap) -> S3Result<Checksums> {
        let sums = self.hasher.finalize();
        let sums = [
            sums.checksum_crc32,
            sums.checksum_crc32c,
            sums.checksum_crc64nvme,
            sums.checksum_sha1,
            sums.checksum_sha256,
        ];
        let computed: Checksums =
            ALGORITHMS.into_iter().zip(sums).filter_map(|(name, sum)| Some((header_of(name), sum?))).collect();
        for (name, given) in self.expected {
            if given.or_else(|| text(trailers, &name)).as_ref() != computed.get(&name) {
                return Err(s3_error!(BadDigest, "the body does not match {name}"));
            }
        }
        Ok(computed)
    }
}

fn header_of(algorithm: &str) -> String {
    format!("x-amz-checksum-{algorithm}")
}

pub(crate) fn text(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).trim().to_string())
}

/// The content of an upload. Nothing that it yields may become visible before [`Content::finish`] has succeeded.
pub(crate) struct Content {
    stream: Option<StreamingBlob>,
    buffered: Buffered,
    trailers: Option<TrailingHeaders>,
    verifier: Verifier,
    md5: Md5,
    expected_md5: Option<Vec<u8>>,
    expected_len: Option<u64>,
    len: u64,
}

impl Content {
    pub(crate) fn new<T>(request: &S3Request<T>, stream: Option<StreamingBlob>) -> S3Result<Content> {
        let headers = &request.headers;
        let decode = |md5: String| {
            STANDARD.decode(md5).ok().filter(|sum| sum.len() == 16).ok_or_else(|| s3_error!(InvalidDigest))
        };
        let length = text(headers, "x-amz-decoded-content-length").or_else(|| text(headers, "content-length"));
        let expected_len = length.and_then(|length| length.parse().ok());
        if expected_len > Some(MAX_BODY_BYTES) {
            return Err(too_large());
        }
        Ok(Content {
            stream,
            buffered: request.extensions.get().cloned().unwrap_or_default(),
            trailers: request.trailing_headers.clone(),
            verifier: Verifier::new(headers),
            md5: Md5::new(),
            expected_md5: text(headers, "content-md5").map(decode).transpose()?,
            expected_len,
            len: 0,
        })
    }

    pub(crate) async fn next(&mut self) -> S3Result<Option<Bytes>> {
        let Some(stream) = &mut self.stream else { return Ok(None) };
        let Some(piece) = stream.next().await else {
            self.stream = None;
            return Ok(None);
        };
        let piece = piece.map_err(|error| {
            s3_error!(IncompleteBody, "the body is incomplete or does not match its signature: {error}")
        })?;
        self.buffered.0.store(0, Ordering::Relaxed);
        self.len += piece.len() as u64;
        if self.len > MAX_BODY_BYTES {
            return Err(too_large());
        }
        self.md5.update(&piece);
        self.verifier.update(&piece);
        Ok(Some(piece))
    }

    /// Returns the MD5 and the verified checksums.
    pub(crate) fn finish(self) -> S3Result<([u8; 16], Checksums)> {
        let md5 = self.md5.finalize();
        if self.expected_len.is_some_and(|expected| expected != self.len) {
            return Err(s3_error!(IncompleteBody, "the body does not have the declared length"));
        } else if self.expected_md5.is_some_and(|expected| expected != md5) {
            return Err(s3_error!(BadDigest, "the body does not match Content-MD5"));
        }
        Ok((md5, self.verifier.finish(&self.trailers.and_then(|trailers| trailers.take()).unwrap_or_default())?))
    }
}

fn too_large() -> s3s::S3Error {
    s3_error!(EntityTooLarge, "one request carries at most 5 GiB: use a multipart upload")
}
