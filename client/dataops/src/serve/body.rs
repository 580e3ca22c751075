//! The bodies that pass through the proxy, and the memory that they may take.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, sleep};
use weft_listener::{Body, BoxError};

use super::log::Record;
use super::pool::Lease;

/// The largest request that is held in memory, to be repeated or copied.
const MAX_BUFFERED_BYTES: usize = 8 << 20;

/// Memory that is never waited for: without it, the work is done in another way or dropped.
pub(super) struct Budget(Arc<Semaphore>);

/// A share of a [`Budget`], returned when it is dropped.
#[derive(Default)]
pub(super) struct Share(Option<OwnedSemaphorePermit>);

impl Budget {
    pub(super) fn new(bytes: usize) -> Budget {
        Budget(Arc::new(Semaphore::new(bytes)))
    }

    /// Returns whether the share has grown by `bytes`.
    pub(super) fn grow(&self, share: &mut Share, bytes: usize) -> bool {
        let more = u32::try_from(bytes).ok().and_then(|bytes| self.0.clone().try_acquire_many_owned(bytes).ok());
        match (more, &mut share.0) {
            (None, _) => return false,
            (Some(more), Some(held)) => held.merge(more),
            (more, none) => *none = more,
        }
        true
    }
}

/// The body of a request.
pub(super) enum Payload {
    Whole(Bytes),
    /// It can be sent once.
    Streamed(Option<Body>),
}

impl Payload {
    /// Reads the whole body, if it is small and the budget has room.
    pub(super) async fn read(mut body: Incoming, budget: &Budget, share: &mut Share) -> hyper::Result<Payload> {
        let announced = body.size_hint().lower().try_into().unwrap_or(usize::MAX);
        let mut fits = announced <= MAX_BUFFERED_BYTES && budget.grow(share, announced);
        let mut buffer = Vec::with_capacity(if fits { announced } else { 0 });

        while fits {
            let Some(frame) = body.frame().await.transpose()? else { return Ok(Payload::Whole(buffer.into())) };
            let data = frame.into_data().unwrap_or_default();
            buffer.extend_from_slice(&data);
            fits = buffer.len() <= announced || buffer.len() <= MAX_BUFFERED_BYTES && budget.grow(share, data.len());
        }

        if buffer.is_empty() {
            return Ok(Payload::Streamed(Some(body.map_err(BoxError::from).boxed_unsync())));
        }
        let frames = stream::iter([Ok(Frame::data(Bytes::from(buffer)))]).chain(BodyStream::new(body));
        Ok(Payload::Streamed(Some(BodyExt::map_err(StreamBody::new(frames), BoxError::from).boxed_unsync())))
    }

    pub(super) fn whole(&self) -> Option<&Bytes> {
        match self {
            Payload::Whole(bytes) => Some(bytes),
            Payload::Streamed(_) => None,
        }
    }

    /// The body for one attempt.
    pub(super) fn take(&mut self) -> Body {
        match self {
            Payload::Whole(bytes) => full(bytes.clone()),
            Payload::Streamed(body) => body.take().unwrap_or_default(),
        }
    }
}

pub(super) fn full(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(BoxError::from).boxed_unsync()
}

/// The body of a response. It fails if its server stalls, and copies itself to the log.
pub(super) struct Answer {
    body: Body,
    /// Held to the last byte, so that a drain waits for it.
    _lease: Option<Lease>,
    record: Option<Record>,
    stall_timeout: Duration,
    stalled: Option<Pin<Box<Sleep>>>,
}

impl Answer {
    pub(super) fn new(body: Body, lease: Option<Lease>, mut record: Option<Record>, stall_timeout: Duration) -> Answer {
        record.iter_mut().for_each(|record| record.add(&[], body.is_end_stream()));
        Answer { body, _lease: lease, record, stall_timeout, stalled: None }
    }
}

impl hyper::body::Body for Answer {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Answer { body, record, stall_timeout, stalled, .. } = &mut *self;
        let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) else {
            ready!(stalled.get_or_insert_with(|| Box::pin(sleep(*stall_timeout))).as_mut().poll(cx));
            return Poll::Ready(Some(Err("the model server stopped in the middle of its answer".into())));
        };

        *stalled = None;
        match (record, &frame) {
            (Some(record), Some(Ok(frame))) => {
                record.add(frame.data_ref().map_or(&[], |data| data), body.is_end_stream())
            }
            (Some(record), None) => record.add(&[], true),
            _ => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
