//! Stages another cluster's image in a group.

use std::ops::Range;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use weft_core::ids::{ChunkId, PgId, SpaceId};
use weft_core::image::intake::{self, ImageStep};
use weft_core::image::{self, Difference, ImageAsk, ImageReply, Page, PageSize, Part, Record, replicas};
use weft_core::limits::MAX_CHANGES;
use weft_core::machine::{self, ReferencedChunk};
use weft_core::refusal::Refusal;
use weft_proto::image::{MAX_BATCH, unexpected};

use super::{Images, step};
use crate::env::Rng;
use crate::meta::Group;
use crate::meta::upload::{Upload, choose, upload};

/// Concurrent uploads of one request.
const UPLOADS: usize = 64;
/// Chunks in one reply to `Referenced`.
const LISTED_CHUNKS: usize = 2048;

/// Picks the same placement group for a chunk each time, so that an upload that is repeated leaves no second copy.
struct ByChunk(ChunkId);

impl Rng for ByChunk {
    fn roll(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64_with_seed(&self.0.counter.to_be_bytes(), self.0.client.0)
    }
}

impl Images {
    pub(super) async fn receive(&self, group: &Group, ask: ImageAsk) -> Result<ImageReply, Refusal> {
        // Also a barrier: this leader has applied the rounds of earlier ones.
        let (_, has_image) = group.read(intake::progress).await?;
        let here = Here { group, has_image };

        match ask {
            ImageAsk::Compare { part, from, summaries } => here.compare(&part, from, summaries).await,
            ImageAsk::Missing { space, chunks } => {
                Refusal::check_size("the list of chunks", chunks.len() as u64, MAX_CHANGES as u64)?;
                group.read_local(|view| intake::missing(view, space, &chunks))?.map(ImageReply::Chunks)
            }
            ImageAsk::Referenced { space, after } => {
                let named = group.read_local(|view| machine::named_chunks(view, space, after, LISTED_CHUNKS))?;
                Ok(ImageReply::Chunks(named.into_iter().map(|named| named.chunk).collect()))
            }
            ImageAsk::Find { space, chunks } => {
                Refusal::check_size("the list of chunks", chunks.len() as u64, MAX_CHANGES as u64)?;
                group.read_local(|view| replicas::find(view, space, &chunks)).map(ImageReply::Counted)
            }
            ImageAsk::Store { round, space, factor, chunks } => {
                Refusal::check_size("the list of chunks", chunks.len() as u64, MAX_BATCH as u64)?;
                let stored = futures::stream::iter(chunks).map(|(chunk, data)| self.store(space, factor, chunk, data));
                let chunks = stored.buffer_unordered(UPLOADS).try_collect().await?;
                step(group, ImageStep::Receive { round, space, chunks }).await.map(|_| ImageReply::Done)
            }
            ImageAsk::StoreLost { round, space, factor, chunks } => {
                Refusal::check_size("the list of chunks", chunks.len() as u64, MAX_BATCH as u64)?;
                let map = self.copier.map.get();
                let place = |(chunk, len)| {
                    let (pg, _) = choose(&self.copier.peers, &map, &ByChunk(chunk), factor)?;
                    Ok(ReferencedChunk { chunk, pg: pg.id, len })
                };
                let chunks: Vec<_> = chunks.into_iter().map(place).collect::<Result<_, Refusal>>()?;
                if let Some(first) = chunks.first() {
                    group.note_lost_chunk(space, first.chunk).await?;
                }
                step(group, ImageStep::Receive { round, space, chunks }).await.map(|_| ImageReply::Done)
            }
            ImageAsk::Continuity => Ok(ImageReply::Continuity(group.watches().continuity(self.copier.rng.roll()))),
            ImageAsk::Stage { .. } | ImageAsk::StagePatch { .. } if self.groups.is_packed() => {
                Err(Refusal::NoSpace { why: "the metadata disk is full".into() })
            }
            ImageAsk::Stage { round, part, from, until, records } => {
                here.stage(round, &part, vec![(from..until, records)]).await.map(|()| ImageReply::Done)
            }
            ImageAsk::StagePatch { round, part, spans } => {
                let ranges = spans.into_iter().map(|(start, page)| (start..page.end, page.records)).collect();
                here.stage(round, &part, ranges).await.map(|()| ImageReply::Done)
            }
            _ => Err(unexpected()),
        }
    }

    async fn store(&self, space: SpaceId, factor: u8, chunk: ChunkId, data: Bytes) -> Result<ReferencedChunk, Refusal> {
        let copier = &self.copier;
        let map = copier.map.get();
        let len = data.len() as u32;

        let what = Upload { space, chunk, factor, data };
        match upload(&copier.peers, copier.chunks.as_ref(), &map, &ByChunk(chunk), what).await {
            Ok(pg) => Ok(ReferencedChunk { chunk, pg: PgId(pg), len }),
            Err(refusal) => Err(map.no_room(factor).unwrap_or(Refusal::Unknown { why: refusal.to_string() })),
        }
    }
}

/// The records that an image is compared with.
struct Here<'a> {
    group: &'a Group,
    /// If not, the image replaces them all.
    has_image: bool,
}

impl Here<'_> {
    /// Reading blocks the state machine, so it yields after each page.
    async fn read(&self, part: &Part, from: &Bytes, until: &Bytes) -> Result<Page, Refusal> {
        tokio::task::yield_now().await;
        let from = if self.has_image { from } else { until };
        self.group.read_local(|view| image::read(view, part, from, until, PageSize::LARGE))
    }

    async fn compare(
        &self,
        part: &Part,
        mut from: Bytes,
        summaries: Vec<(Bytes, [u8; 16])>,
    ) -> Result<ImageReply, Refusal> {
        let mut differing = Vec::new();
        for (end, theirs) in summaries {
            // Theirs is a small page, so a large one that does not reach its end has more records.
            let page = self.read(part, &from, &end).await?;
            differing.push(!page.matches(part, &from, &end, &theirs));
            from = end;
        }
        Ok(ImageReply::Differing(differing))
    }

    /// Stages what gives each range these records. Small ranges share log entries.
    async fn stage(&self, round: u64, part: &Part, ranges: Vec<(Range<Bytes>, Vec<Record>)>) -> Result<(), Refusal> {
        let mut entry = Entry { group: self.group, round, changes: Vec::new(), bytes: 0 };
        for (range, records) in ranges {
            let mut wanted = records.as_slice();
            let mut from = range.start;
            while from < range.end {
                let page = self.read(part, &from, &range.end).await?;
                let (now, later) = wanted.split_at(wanted.partition_point(|(key, _)| *key < page.end));

                for change in image::differences(&page.records, now) {
                    entry.push(change).await?;
                }
                from = page.end;
                wanted = later;
            }
        }
        entry.commit().await
    }
}

/// The changes for the next log entry.
struct Entry<'a> {
    group: &'a Group,
    round: u64,
    changes: Vec<Difference>,
    bytes: usize,
}

impl Entry<'_> {
    async fn push(&mut self, change: Difference) -> Result<(), Refusal> {
        self.bytes += change.0.len() + change.1.as_ref().map_or(0, Bytes::len);
        self.changes.push(change);
        if PageSize::LARGE.is_reached(self.changes.len(), self.bytes) { self.commit().await } else { Ok(()) }
    }

    async fn commit(&mut self) -> Result<(), Refusal> {
        self.bytes = 0;
        let changes = std::mem::take(&mut self.changes);
        if !changes.is_empty() {
            step(self.group, ImageStep::Stage { round: self.round, changes }).await?;
        }
        Ok(())
    }
}
