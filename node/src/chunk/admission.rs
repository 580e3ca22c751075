//! Admission control: bounds the bytes in flight into and out of a chunk server across all connections, and so its
//! memory.
//!
//! A put is admitted before its body is read, based on its content length (which HTTP/2 enforces). A rejected put gets
//! `Busy`, and any data already sent is dropped unread. Puts forwarded by other members have their own budget and wait
//! for it instead of failing. They are not forwarded again, so the wait always ends, and two servers saturated with
//! client puts never reject each other's replicas.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, Either, Ready, ready};
use http::header::CONTENT_LENGTH;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use weft_core::limits::MAX_CHUNK;
use weft_core::refusal::Refusal;
use weft_proto::status::to_status;
use weft_proto::trust::Peer;

use crate::settings::ChunkSettings;

/// Request metadata key that marks a put forwarded by another member.
pub(super) const FORWARDED: &str = "weft-forwarded";

/// Bytes per semaphore permit.
const UNIT: u32 = 64 << 10;
const UNITS_PER_CHUNK: u32 = MAX_CHUNK / UNIT;
/// How long a read waits for admission. Shorter than the delay after which its client hedges to another replica.
const READ_ADMISSION_TIMEOUT: Duration = Duration::from_millis(200);
/// The error for a request that is not admitted.
const BUSY: Refusal = Refusal::Busy { retry_after_ms: 50 };

/// An admitted request's share of the budget, released on drop.
pub(super) type Permit = OwnedSemaphorePermit;

/// One server's budgets for client puts, forwarded puts and reads. Clones share them.
#[derive(Clone)]
pub(crate) struct AdmissionControl {
    clients: Arc<Semaphore>,
    members: Arc<Semaphore>,
    reads: Arc<Semaphore>,
}

impl AdmissionControl {
    pub(super) fn new(settings: &ChunkSettings) -> AdmissionControl {
        let of = |chunks: usize| Arc::new(Semaphore::new(chunks.saturating_mul(UNITS_PER_CHUNK as usize).min(1 << 30)));
        AdmissionControl {
            clients: of(settings.max_puts),
            members: of(settings.max_puts),
            reads: of(settings.max_gets),
        }
    }

    /// Admits a put that this node originates, against the client budget.
    pub(super) fn put(&self, bytes: usize) -> Result<Permit, Refusal> {
        self.clients.clone().try_acquire_many_owned(units(bytes as u64)).map_err(|_| BUSY)
    }

    /// Admits a read that buffers up to `bytes` at a time.
    pub(super) async fn read(&self, bytes: u32) -> Result<Permit, Refusal> {
        let turn = self.reads.clone().acquire_many_owned(units(bytes.into()));
        match tokio::time::timeout(READ_ADMISSION_TIMEOUT, turn).await {
            Ok(Ok(turn)) => Ok(turn),
            _ => Err(BUSY),
        }
    }
}

fn units(bytes: u64) -> u32 {
    bytes.div_ceil(UNIT.into()).clamp(1, UNITS_PER_CHUNK.into()) as u32
}

impl<S> tower::Layer<S> for AdmissionControl {
    type Service = Admission<S>;
    fn layer(&self, inner: S) -> Admission<S> {
        Admission { admission: self.clone(), inner }
    }
}

/// A service wrapped in admission control.
#[derive(Clone)]
pub struct Admission<S> {
    admission: AdmissionControl,
    inner: S,
}

type Answer<S, In> =
    Result<<S as tower::Service<http::Request<In>>>::Response, <S as tower::Service<http::Request<In>>>::Error>;

impl<S, In, Out> tower::Service<http::Request<In>> for Admission<S>
where
    S: tower::Service<http::Request<In>, Response = http::Response<Out>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
    In: Send + 'static,
    Out: Default + Send,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Either<Ready<Answer<S, In>>, BoxFuture<'static, Answer<S, In>>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<In>) -> Self::Future {
        if !request.uri().path().ends_with("/Put") {
            return Either::Left(self.inner.call(request));
        }
        let said = request.headers().get(CONTENT_LENGTH).and_then(|len| len.to_str().ok()?.parse().ok());
        let units = units(said.unwrap_or(u64::MAX));
        let is_user = request.extensions().get::<Peer>().is_some_and(|peer| peer.who.user().is_some());
        if request.headers().contains_key(FORWARDED) && !is_user {
            let turn = self.admission.members.clone().acquire_many_owned(units);
            // Call the instance that was polled for readiness, not its clone.
            let next = self.inner.clone();
            let mut inner = std::mem::replace(&mut self.inner, next);
            return Either::Right(Either::Right(Box::pin(async move {
                // Fails only if the semaphore is closed, which never happens.
                let _turn = turn.await;
                inner.call(request).await
            })));
        }
        match self.admission.clients.clone().try_acquire_many_owned(units) {
            Ok(turn) => {
                let work = self.inner.call(request);
                Either::Right(Either::Right(Box::pin(async move {
                    let _turn = turn;
                    work.await
                })))
            }
            Err(_) => Either::Right(Either::Left(ready(Ok(to_status(&BUSY).into_http())))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn puts_are_charged_by_size_up_to_one_chunk() {
        assert_eq!(
            [0, 1, 65_536, 65_537, 4 << 20, u64::MAX].map(units),
            [1, 1, 1, 2, UNITS_PER_CHUNK, UNITS_PER_CHUNK]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_waits_for_admission_with_a_timeout() {
        let admission = AdmissionControl::new(&ChunkSettings { max_gets: 1, ..ChunkSettings::default() });
        let whole = admission.read(MAX_CHUNK).await.expect("the first read is admitted");
        assert_eq!(admission.read(1).await.err(), Some(BUSY));
        let waits = async {
            tokio::time::sleep(READ_ADMISSION_TIMEOUT / 2).await;
            drop(whole);
        };
        let (next, ()) = tokio::join!(admission.read(1), waits);
        let _small = next.expect("admitted once the budget is released");
        let _other = admission.read(UNIT).await.expect("two small reads fit together");
    }
}
