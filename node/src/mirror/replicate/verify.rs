//! Compares a mirror's published snapshot with the same snapshot on its source. A deep verification also fetches the
//! chunks again that cannot be read here.

use std::collections::BTreeMap;

use bytes::BytesMut;
use futures::{StreamExt, TryStreamExt};
use weft_core::ids::{ChunkId, Epoch, Ino, SpaceId, VolumeId};
use weft_core::mirror::copies;
use weft_core::mirror::delta::{self, Delta, Page};
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse, Offered};
use weft_core::mirror::verify::{self, PendingComparison};
use weft_core::mirror::{Check, DeltaCursor, DestinationState, MirrorStep};
use weft_core::namespace::inode::ExtentBody;
use weft_core::refusal::Refusal;
use weft_proto::rate::RateLimiter;

use super::pages::RECORDS;
use super::{Replicator, gone};
use crate::chunk::index::ChunkKey;
use crate::mirror::chunks::{FetchError, digest_of, remote_digest};
use crate::mirror::link::{Link, RemoteChunk, unexpected};
use crate::mirror::serve::step;

/// Chunks whose digests are compared concurrently.
const CONCURRENCY: usize = 4;

/// A chunk of the source, and the first file of a page that references it.
struct Referenced {
    ino: Ino,
    origin: ChunkId,
    there: RemoteChunk,
}

impl Replicator {
    /// Carries out a request for a verification, and records the result.
    pub(super) async fn verify(&mut self, target: &DestinationState, request: &Check) -> Result<(), Refusal> {
        let (Offered { volume: theirs, base, .. }, _) = self.offer(target).await?;
        if base.id != target.base.id {
            return Err(self.give_way(target, theirs).await);
        }

        let volume = self.volume;
        let epoch = target.base.epoch;
        let local_items = self.count_items(epoch).await?;
        let space = self.mirrors.map.get().volume(volume).map(|known| known.space).unwrap_or_default();
        let pace = RateLimiter::new(target.terms.bytes_per_s().unwrap_or(0));

        let mut check = Check { asked: request.asked, ..Check::default() };
        let mut place = Some(DeltaCursor::default());
        while let Some(at) = place {
            let ask = MirrorRequest::Page { volume: theirs, from: Epoch(0), to: base.epoch, place: at };
            let MirrorResponse::Page(page) = self.ask_at(target, &ask, &pace).await? else { return Err(unexpected()) };
            let pending = self.group.read_local(|view| verify::compare(view, (volume, epoch), &page, &mut check))??;

            let mut differing = self.compare_inline(space, pending).await?;
            if request.is_deep_request() {
                differing.extend(self.compare_chunks(space, referenced(&page, theirs), &pace).await?);
            }
            differing.dedup();
            for ino in differing {
                // Resolving a path is slow, so only the first difference gets one.
                let path = || self.group.read_local(|view| verify::path_of(view, volume, epoch, ino));
                check.differs(if check.differ == 0 { path()? } else { String::new() });
            }

            if let Some(uploader) = &self.uploader {
                uploader.keep_alive(&self.group);
            }
            let is_wanted = self.target()?.is_some_and(|now| now.follows() && now.base == target.base);
            if !is_wanted || !self.group.leading() {
                return Ok(());
            }
            place = page.next;
        }

        for _ in check.compared..local_items {
            check.differs("an inode or name that exists only on this site".into());
        }
        step(&self.group, self.volume, MirrorStep::Checked(check)).await.map(drop)
    }

    /// Counts the local inodes and names, because those that exist only here appear in no delta from the source.
    async fn count_items(&self, epoch: Epoch) -> Result<u64, Refusal> {
        let mut count = 0;
        let mut place = Some(DeltaCursor::default());
        while let Some(at) = place {
            let page =
                self.group.read_local(|view| delta::page(view, self.volume, (Epoch(0), epoch), &at, RECORDS))??;
            let counted = page.deltas.iter().filter(|delta| matches!(delta, Delta::Inode { .. } | Delta::Name { .. }));
            count += counted.count() as u64;
            place = page.next;
            tokio::task::yield_now().await;
        }
        Ok(count)
    }

    /// The files whose data is inline on the source, and differs from the local chunk that holds it.
    async fn compare_inline(&self, space: SpaceId, pending: Vec<PendingComparison>) -> Result<Vec<Ino>, Refusal> {
        let mut differing = Vec::new();
        for PendingComparison { ino, bytes, chunk, pg, len, at } in pending {
            match self.mirrors.copier.read(ChunkKey { pg, space, chunk }, len).await {
                Ok((data, _)) if data.get(at as usize..at as usize + bytes.len()) == Some(&bytes[..]) => {}
                Ok(_) | Err(Refusal::NoChunk | Refusal::BadSum { .. }) => differing.push(ino),
                Err(refusal) => return Err(refusal),
            }
        }
        Ok(differing)
    }

    /// The files with a chunk whose local copy has other data than the source's, or is lost and cannot be repaired.
    async fn compare_chunks(
        &self,
        space: SpaceId,
        chunks: Vec<Referenced>,
        pace: &RateLimiter,
    ) -> Result<Vec<Ino>, Refusal> {
        let link = self.link.as_ref().ok_or_else(gone)?;
        let compare = |chunk: Referenced| async move {
            Ok::<_, Refusal>(self.differs(link, space, &chunk, pace).await?.then_some(chunk.ino))
        };
        let comparing: Vec<_> = chunks.into_iter().map(compare).collect();

        let results: Vec<Option<Ino>> = futures::stream::iter(comparing).buffered(CONCURRENCY).try_collect().await?;
        Ok(results.into_iter().flatten().collect())
    }

    async fn differs(
        &self,
        link: &Link,
        space: SpaceId,
        chunk: &Referenced,
        pace: &RateLimiter,
    ) -> Result<bool, Refusal> {
        // Without a local copy, the comparison of the records has found a difference already.
        let Some(copy) = self.group.read_local(|view| copies::find(view, space, chunk.origin))? else {
            return Ok(false);
        };
        let located = self.mirrors.copier.storage.locate_here(space, copy.chunk);
        if located.is_some_and(|located| located.locator.location.tier().is_none()) {
            return Ok(false);
        }

        let key = ChunkKey { pg: copy.pg, space, chunk: copy.chunk };

        let (theirs, ours) =
            tokio::join!(biased; remote_digest(link, chunk.there, pace), self.mirrors.copier.read(key, copy.len));
        let unread = match ours {
            Ok((data, _)) => return Ok(theirs? != digest_of(&data)),
            Err(refusal) => refusal,
        };

        // The replicas of a chunk in a tier would be deleted again.
        if located.is_none() {
            match self.mirrors.fetch_again(link, chunk.there, BytesMut::new(), pace, space, copy).await {
                Ok(()) => return Ok(false),
                Err(FetchError::Remote(why, _) | FetchError::Local(why)) => {
                    tracing::warn!(volume = %self.volume, chunk = %copy.chunk, %why, "cannot repair a mirror's chunk");
                }
            }
        }
        if matches!(unread, Refusal::NoChunk | Refusal::BadSum { .. }) { Ok(true) } else { Err(unread) }
    }
}

/// The distinct chunks of a page from the source's volume `theirs`, in the order of their files.
fn referenced(page: &Page, theirs: VolumeId) -> Vec<Referenced> {
    let origins: BTreeMap<ChunkId, ChunkId> = page.origins.iter().copied().collect();
    let mut found = BTreeMap::new();
    for delta in &page.deltas {
        let Delta::Stretch { ino, extents, .. } = delta else { continue };
        for extent in extents {
            let ExtentBody::Chunk { chunk, pg, chunk_len: len, .. } = extent.body else { continue };
            let origin = origins.get(&chunk).copied().unwrap_or(chunk);
            let there = RemoteChunk { volume: theirs, chunk, pg, len };
            found.entry(chunk).or_insert(Referenced { ino: *ino, origin, there });
        }
    }

    let mut found: Vec<Referenced> = found.into_values().collect();
    found.sort_by_key(|chunk| chunk.ino);
    found
}
