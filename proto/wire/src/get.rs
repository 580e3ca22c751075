//! Zero-copy chunk downloads. The bytes on the wire are those of the generated client and server, so either side works
//! with a generated peer.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::{BoxFuture, Either};
use futures::stream::{self, BoxStream, StreamExt};
use http::HeaderMap;
use http_body_util::{BodyExt, Collected, Limited, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tower::{Service, ServiceExt};

use crate::frames;
use crate::link::MESSAGE_LIMIT;
use crate::pb::chunk_client::ChunkClient;
use crate::pb::{GetPiece, GetRequest};

/// The field number of `GetPiece.data`.
const DATA: u32 = 2;

/// The pieces of a response.
pub type Pieces = BoxStream<'static, Result<GetPiece, Status>>;

/// Calls `Chunk.Get`, and returns all pieces.
///
/// # Errors
/// The server's error, or a transport error.
pub async fn get(channel: Channel, request: GetRequest) -> Result<Vec<GetPiece>, Status> {
    let received: Arc<Mutex<Collected<Bytes>>> = Arc::default();
    let slot = received.clone();

    // The generated client gets only the headers and trailers, from which it takes the status.
    let send = tower::service_fn(move |request: http::Request<Body>| {
        let channel = channel.clone();
        let slot = slot.clone();
        async move {
            let response = channel.oneshot(request).await.map_err(|error| Status::from_error(error.into()))?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, MESSAGE_LIMIT).collect().await.map_err(Status::from_error)?;
            let trailers =
                body.trailers().cloned().map(|trailers| Ok::<_, Infallible>(Frame::<Bytes>::trailers(trailers)));
            *slot.lock() = body;
            Ok::<_, Status>(http::Response::from_parts(head, StreamBody::new(stream::iter(trailers))))
        }
    });
    ChunkClient::new(send).get(request).await?.into_inner().message().await?;

    let body = std::mem::take(&mut *received.lock());
    frames::decode_all(body.aggregate())
}

/// Wraps a chunk service, so that its handler of `Chunk.Get` can use a [`Bypass`].
#[derive(Clone)]
pub struct ZeroCopy<S>(S);

impl<S> ZeroCopy<S> {
    /// Wraps a service.
    pub fn new(service: S) -> ZeroCopy<S> {
        ZeroCopy(service)
    }
}

/// Takes the pieces of one response past tonic's encoder.
#[derive(Clone, Default)]
pub struct Bypass(Arc<Mutex<Option<Pieces>>>);

impl Bypass {
    /// The bypass of a request; `None` if the service is not wrapped in [`ZeroCopy`].
    pub fn of<T>(request: &Request<T>) -> Option<Bypass> {
        request.extensions().get().cloned()
    }

    /// Sends `pieces` as the response. Returns the stream for the handler to return, which is not used.
    pub fn send(self, pieces: Pieces) -> Pieces {
        *self.0.lock() = Some(pieces);
        stream::empty().boxed()
    }
}

impl<S: NamedService> NamedService for ZeroCopy<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for ZeroCopy<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, Infallible>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if !request.uri().path().ends_with("/Get") {
            return Either::Left(self.0.call(request));
        }

        let bypass = Bypass::default();
        request.extensions_mut().insert(bypass.clone());
        let response = self.0.call(request);
        Either::Right(Box::pin(async move {
            let response = response.await?;
            let pieces = bypass.0.lock().take();
            Ok(response.map(|encoded| pieces.map_or(encoded, body)))
        }))
    }
}

/// A response body: the pieces up to the first error, then the status.
fn body(pieces: Pieces) -> Body {
    let frames = stream::unfold(Some(pieces), |pieces| async move {
        let mut pieces = pieces?;
        Some(match pieces.next().await {
            Some(Ok(mut piece)) => {
                let data = std::mem::take(&mut piece.data);
                (frames::with_data(&piece, DATA, data).map(Frame::data).into(), Some(pieces))
            }
            Some(Err(status)) => (vec![trailers(&status)], None),
            None => (vec![trailers(&Status::ok(""))], None),
        })
    });
    Body::new(StreamBody::new(frames.flat_map(stream::iter).map(Ok::<_, Infallible>)))
}

fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    if status.add_header(&mut trailers).is_err() {
        trailers.insert(Status::GRPC_STATUS, (tonic::Code::Internal as i32).into());
    }
    Frame::trailers(trailers)
}
