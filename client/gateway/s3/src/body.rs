//! Request bodies: their limits and their checksums.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{Extensions, HeaderMap, HeaderValue, header};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame, SizeHint};
use s3s::crypto::{Checksum, Md5};
use s3s::dto::StreamingBlob;
use s3s::{Body, HttpResponse, S3Request, S3Result, StdError, TrailingHeaders, s3_error};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::checksum::{Checksums, Verifier};
use crate::server::IDLE_TIMEOUT;

/// The largest body of one request, as in S3.
const MAX_BODY_BYTES: u64 = 5 << 30;
/// `s3s` holds a whole chunk of an `aws-chunked` body in memory, however long it claims to be.
const MAX_CHUNK_BYTES: usize = 64 << 20;
/// How long the rest of a refused body is read, so that its sender gets the response and not a reset.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// What is known of a body while it is read.
#[derive(Clone, Default)]
pub(crate) struct Progress(Arc<(AtomicUsize, AtomicBool)>);

impl Progress {
    /// The bytes that have been read from the connection, but not yet been passed on to an upload.
    fn buffered(&self) -> &AtomicUsize {
        &self.0.0
    }

    /// Whether the client has sent nothing for too long.
    pub(crate) fn has_stalled(&self) -> bool {
        self.0.1.load(Ordering::Relaxed)
    }

    fn stall(&self) {
        self.0.1.store(true, Ordering::Relaxed);
    }
}

/// What a request has left of its body.
pub(crate) struct Unread(Option<Arc<Mutex<Body>>>);

/// Bounds the idle time of a body, and what `s3s` buffers of it.
pub(crate) fn guard(incoming: Body, progress: Progress) -> (Body, Unread) {
    if incoming.is_end_stream() {
        return (Body::empty(), Unread(None));
    }

    let length = hyper::body::Body::size_hint(&incoming);
    let incoming = Arc::new(Mutex::new(incoming));
    let frames = stream::try_unfold((incoming.clone(), progress), async |(incoming, progress)| {
        let next = timeout(IDLE_TIMEOUT, async { incoming.lock().await.frame().await }).await;
        let Some(frame) = next.inspect_err(|_| progress.stall())?.transpose()? else { return Ok(None) };

        if progress.buffered().fetch_add(frame.data_ref().map_or(0, Bytes::len), Ordering::Relaxed) > MAX_CHUNK_BYTES {
            return Err(StdError::from("a chunk of the body is larger than 64 MiB"));
        }
        Ok(Some((frame, (incoming, progress))))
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

pub(crate) fn text(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).trim().to_string())
}

/// The content of an upload. Nothing that it yields may become visible before [`Content::finish`] has succeeded.
pub(crate) struct Content {
    stream: Option<Pieces>,
    progress: Progress,
    trailers: Option<TrailingHeaders>,
    pub(crate) verifier: Verifier,
    md5: Md5,
    expected_md5: Option<Vec<u8>>,
    expected_len: Option<u64>,
    allowed_len: RangeInclusive<u64>,
    len: u64,
}

type Pieces = stream::BoxStream<'static, Result<Bytes, StdError>>;

impl Content {
    pub(crate) fn of_request<T>(request: &S3Request<T>, body: Option<StreamingBlob>) -> S3Result<Content> {
        let content = Content::new(&request.headers, &request.extensions, stream::iter(body).flatten().boxed())?;
        // A repaired request has them in its extensions.
        let trailers = request.trailing_headers.clone().or_else(|| request.extensions.get().cloned());
        Ok(Content { trailers, ..content })
    }

    pub(crate) fn new(headers: &HeaderMap, extensions: &Extensions, stream: Pieces) -> S3Result<Content> {
        let decode = |md5: String| {
            STANDARD.decode(md5).ok().filter(|sum| sum.len() == 16).ok_or_else(|| s3_error!(InvalidDigest))
        };
        let length = text(headers, "x-amz-decoded-content-length").or_else(|| text(headers, "content-length"));
        let expected_len = length.and_then(|length| length.parse().ok());
        if expected_len > Some(MAX_BODY_BYTES) {
            return Err(too_large());
        }

        Ok(Content {
            stream: Some(stream),
            progress: extensions.get().cloned().unwrap_or_default(),
            trailers: None,
            verifier: Verifier::new(headers)?,
            md5: Md5::new(),
            expected_md5: text(headers, "content-md5").map(decode).transpose()?,
            expected_len,
            allowed_len: 0..=u64::MAX,
            len: 0,
        })
    }

    /// With the sizes that a form's policy allows.
    pub(crate) fn within(self, allowed_len: RangeInclusive<u64>) -> Content {
        Content { allowed_len, ..self }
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

        self.progress.buffered().store(0, Ordering::Relaxed);
        self.len += piece.len() as u64;
        if self.len > MAX_BODY_BYTES {
            return Err(too_large());
        } else if self.len > *self.allowed_len.end() {
            return Err(s3_error!(EntityTooLarge, "the policy allows at most {} bytes", self.allowed_len.end()));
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
        } else if self.len < *self.allowed_len.start() {
            return Err(s3_error!(EntityTooSmall, "the policy asks for at least {} bytes", self.allowed_len.start()));
        } else if self.expected_md5.is_some_and(|expected| expected != md5) {
            return Err(s3_error!(BadDigest, "the body does not match Content-MD5"));
        }
        Ok((md5, self.verifier.finish(&self.trailers.and_then(|trailers| trailers.take()).unwrap_or_default())?))
    }
}

fn too_large() -> s3s::S3Error {
    s3_error!(EntityTooLarge, "one request carries at most 5 GiB: use a multipart upload")
}

#[cfg(test)]
mod tests {
    use http_body_util::StreamBody;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stall_is_told_from_a_body_that_breaks_off() {
        for stalls in [true, false] {
            let end =
                if stalls { stream::pending().boxed() } else { stream::iter([Err(StdError::from("reset"))]).boxed() };
            let frames = stream::iter([Ok(Frame::data(Bytes::from("a")))]).chain(end);
            let progress = Progress::default();
            let (body, _) = guard(Body::http_body_unsync(StreamBody::new(frames)), progress.clone());

            assert!(BodyExt::collect(body).await.is_err());
            assert_eq!(progress.has_stalled(), stalls);
        }
    }
}
