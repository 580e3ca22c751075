//! Keeps a client from timing out while an object is copied or put together.
//!
//! As in S3, such a response may begin with status 200 before the outcome is known, go on with spaces, and end in an error.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use http::{HeaderValue, header};
use http_body_util::StreamBody;
use hyper::body::Frame;
use s3s::{Body, HttpResponse};
use tokio::time::timeout;

/// The operations whose clients look for an error in a response with status 200.
const SLOW_OPERATIONS: [&str; 3] = ["CompleteMultipartUpload", "CopyObject", "UploadPartCopy"];
const SILENCE: Duration = Duration::from_secs(5);
const DECLARATION: &[u8] = br#"<?xml version="1.0" encoding="UTF-8"?>"#;

/// `operation` gives the name, once it is known.
pub(crate) async fn wait(
    mut pending: BoxFuture<'static, HttpResponse>,
    operation: impl Fn() -> String,
) -> HttpResponse {
    loop {
        match timeout(SILENCE, &mut pending).await {
            Ok(response) => return response,
            Err(_) if SLOW_OPERATIONS.contains(&operation().as_str()) => break,
            Err(_) => {}
        }
    }

    let rest = stream::unfold(Some(pending), async |pending| {
        let mut pending = pending?;
        let Ok(response) = timeout(SILENCE, &mut pending).await else { return Some((" ".into(), Some(pending))) };
        let xml = crate::xml::legible(&response.body().bytes().unwrap_or_default(), false);
        Some((xml.slice_ref(xml.strip_prefix(DECLARATION).unwrap_or(&xml)), None))
    });
    let frames =
        stream::iter([Bytes::from_static(DECLARATION)]).chain(rest).map(|data| std::io::Result::Ok(Frame::data(data)));

    let mut response = HttpResponse::new(Body::http_body_unsync(StreamBody::new(frames)));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    response
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    async fn answer(operation: &str, seconds: u64) -> (u16, String) {
        let pending = Box::pin(async move {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            s3s::s3_error!(InvalidPart).to_http_response().unwrap()
        });
        let response = wait(pending, || operation.into()).await;
        (response.status().as_u16(), String::from_utf8(response.collect().await.unwrap().to_bytes().into()).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_copy_sends_spaces_and_then_its_outcome() {
        let (status, quick) = answer("CopyObject", 4).await;
        assert_eq!(status, 400);
        assert_eq!(answer("CopyObject", 17).await, (200, quick.replace("?>", "?>  ")));
        assert_eq!(answer("PutObject", 17).await, (400, quick));
    }
}
