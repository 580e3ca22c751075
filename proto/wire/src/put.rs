//! Zero-copy chunk uploads.

use std::convert::Infallible;

use bytes::Bytes;
use http_body_util::StreamBody;
use hyper::body::Frame;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tower::ServiceExt;

use crate::frames;
use crate::pb::chunk_client::ChunkClient;
use crate::pb::{PutReply, PutRequest};

/// The field number of `PutRequest.data`.
const DATA: u32 = 6;

/// Calls `Chunk.Put`. The `content-length` header lets a server reject the request without reading its body.
///
/// # Errors
/// The server's error, or a transport error.
pub async fn put(channel: Channel, request: Request<PutRequest>) -> Result<Response<PutReply>, Status> {
    let (mut metadata, extensions, message) = request.into_parts();
    let parts = parts(message);
    metadata.insert("content-length", parts.iter().map(Bytes::len).sum::<usize>().into());
    let send = tower::service_fn(move |request: http::Request<Body>| {
        let frames = parts.clone().map(|part| Ok::<_, Infallible>(Frame::data(part)));
        channel.clone().oneshot(request.map(|_| Body::new(StreamBody::new(futures::stream::iter(frames)))))
    });
    ChunkClient::new(send).put(Request::from_parts(metadata, extensions, PutRequest::default())).await
}

/// The request body in two parts: everything before the chunk's data, and the data.
fn parts(mut message: PutRequest) -> [Bytes; 2] {
    let data = std::mem::take(&mut message.data);
    frames::with_data(&message, DATA, data)
}

#[cfg(test)]
mod tests {
    use bytes::Buf;
    use prost::Message;

    use super::*;

    #[test]
    fn the_parts_decode_as_the_message_without_copying_its_data() {
        let data = Bytes::from(vec![7; 70_000]);
        let message = PutRequest { pg: 3, data: data.clone(), sums: vec![1, 2], to_node: 9, ..PutRequest::default() };
        let [head, tail] = parts(message.clone());
        assert_eq!(tail.as_ptr(), data.as_ptr());
        let mut body = head.chain(tail);
        assert_eq!((body.get_u8(), body.get_u32() as usize), (0, message.encoded_len()));
        assert_eq!(PutRequest::decode(body), Ok(message));
    }
}
