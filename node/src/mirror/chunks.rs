//! Fetches chunks from another site, or their digests.

use bytes::{Bytes, BytesMut};
use ring::digest::{SHA256, digest};
use weft_core::ids::SpaceId;
use weft_core::level::FeatureLevel;
use weft_core::mirror::copies::Copy;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::refusal::Refusal;
use weft_proto::rate::RateLimiter;

use super::Mirrors;
use super::link::{Link, RemoteChunk, unexpected};
use crate::meta::copier::Uploader;

/// Why a chunk fetch failed.
pub(super) enum FetchError {
    /// The link broke, or the other site cannot supply the chunk. Holds the data received so far.
    Remote(Refusal, BytesMut),
    /// The chunk cannot be stored in this cluster.
    Local(Refusal),
}

impl Mirrors {
    /// Fetches the rest of a chunk after `got`, and stores the chunk.
    pub(super) async fn fetch(
        &self,
        link: &Link,
        there: RemoteChunk,
        mut got: BytesMut,
        pace: &RateLimiter,
        uploader: &Uploader,
    ) -> Result<Copy, FetchError> {
        if let Err(why) = link.chunk(there, &mut got, pace).await {
            return Err(FetchError::Remote(why, got));
        }
        self.copier.store(got.freeze(), uploader).await.map_err(FetchError::Local)
    }

    /// Like `fetch`, for a chunk whose local `copy` cannot be read. It keeps its id.
    pub(super) async fn fetch_again(
        &self,
        link: &Link,
        there: RemoteChunk,
        mut got: BytesMut,
        pace: &RateLimiter,
        space: SpaceId,
        copy: Copy,
    ) -> Result<(), FetchError> {
        if let Err(why) = link.chunk(there, &mut got, pace).await {
            return Err(FetchError::Remote(why, got));
        }
        self.copier.put_back(space, copy, got.freeze()).await.map_err(FetchError::Local)
    }
}

/// The digest of a chunk of the other site. A site that cannot compute it sends the data.
pub(super) async fn remote_digest(link: &Link, there: RemoteChunk, pace: &RateLimiter) -> Result<Bytes, Refusal> {
    if link.level() < FeatureLevel::RECOVERY {
        let mut data = BytesMut::new();
        link.chunk(there, &mut data, pace).await?;
        return Ok(digest_of(&data));
    }

    let RemoteChunk { volume, chunk, pg, len } = there;
    match link.ask(&MirrorRequest::Digest { volume, chunk, pg, len }).await? {
        MirrorResponse::Digest(digest) => Ok(digest),
        _ => Err(unexpected()),
    }
}

/// The digest of a chunk's data.
pub(super) fn digest_of(data: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, data).as_ref())
}
