//! The body of a download.

use std::path::PathBuf;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use http_body_util::StreamBody;
use hyper::body::Frame;
use weft_client::{Caller, fs};

use crate::http::{Body, BoxError};

/// Waits for the first piece of a file, so that a file that cannot be read gets an error status with the cause. If a
/// later piece fails, the listener aborts the connection.
pub async fn start_download(mut pieces: BoxStream<'static, fs::Result<Bytes>>) -> fs::Result<Body> {
    let Some(first) = pieces.try_next().await? else { return Ok(Body::default()) };

    let frames = stream::iter([Ok(first)]).chain(pieces).map_ok(Frame::data).map_err(BoxError::from);
    Ok(Body::new(StreamBody::new(frames)))
}

/// Ends the download of `path` when the user's key does. It also keeps the user's connection open until then.
pub fn for_caller(
    caller: Caller,
    path: PathBuf,
    pieces: BoxStream<'static, fs::Result<Bytes>>,
) -> BoxStream<'static, fs::Result<Bytes>> {
    Box::pin(stream::try_unfold((caller, path, pieces), |(caller, path, mut pieces)| async move {
        let Some(piece) = pieces.try_next().await? else { return Ok(None) };
        caller.confirm_key().await.map_err(|cause| fs::Error::new(&path, cause))?;
        Ok(Some((piece, (caller, path, pieces))))
    }))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use weft_client::Refusal;

    use super::*;

    async fn start(pieces: Vec<fs::Result<Bytes>>) -> fs::Result<Body> {
        start_download(Box::pin(stream::iter(pieces))).await
    }

    #[tokio::test]
    async fn only_a_failure_of_the_first_piece_comes_before_the_body() {
        let piece = || Ok(Bytes::from_static(b"a"));
        let failure = || Err(fs::Error::new("/f", Refusal::offline("the tier is down".into())));

        assert!(start(vec![failure(), piece()]).await.is_err());
        assert!(start(vec![piece(), failure()]).await.unwrap().collect().await.is_err());
        assert_eq!(start(vec![piece(), piece()]).await.unwrap().collect().await.unwrap().to_bytes(), "aa");
        assert_eq!(start(Vec::new()).await.unwrap().collect().await.unwrap().to_bytes(), "");
    }
}
