//! The read path: overlays this client's writes on the committed extents, fills holes with zeroes, and reads ahead for
//! sequential readers.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use weft_core::entry::Cred;
use weft_core::refusal::Refusal;
use weft_core::span::Span;

use super::dirty::{Source, gaps};
use super::state::{FileState, Inner};
use crate::buffers;
use crate::chunks::{CachedPiece, ChunkLocation, PIECE_BYTES};
use crate::error::{Error, Result};

/// Maximum number of concurrent chunk reads in one call.
const MAX_CONCURRENT_READS: usize = 8;
/// Maximum number of extent map fetches in one read. The read fails if the map changes faster than it can be fetched.
pub(super) const MAX_MAP_FETCHES: u32 = 64;
/// After so many, a read no longer needs the whole map of its span in one version.
const MAX_WHOLE_ATTEMPTS: u32 = 8;
/// A read within this distance of the previous one's end counts as sequential, because requests can arrive out of
/// order.
const SEQUENTIAL_SLACK: u64 = 256 << 10;
/// A first read of at least this length is treated as the start of a sequential scan.
const MIN_SEQUENTIAL_READ: u64 = 16 << 10;

/// A handle's state for detecting sequential reads.
#[derive(Default)]
pub(super) struct Reader {
    expect: u64,
    sequential_reads: u32,
    window: u64,
}

impl Reader {
    /// Records a read of `span` in a file of `size` bytes. Returns whether to fetch full pieces, and the readahead
    /// window.
    fn note(&mut self, span: Span, size: u64, limit: u64) -> (bool, u64) {
        let near = SEQUENTIAL_SLACK.max(2 * span.len());
        if span.start > self.expect + near || span.start + near < self.expect {
            *self = Reader { expect: span.end, sequential_reads: 0, window: 0 };
            return (false, 0);
        }

        self.expect = self.expect.max(span.end);
        self.sequential_reads += 1;
        if self.sequential_reads == 1 {
            return (span.len() >= MIN_SEQUENTIAL_READ || size <= u64::from(PIECE_BYTES), 0);
        }

        self.window = (self.window * 2).max(u64::from(PIECE_BYTES)).min(limit);
        (true, self.window)
    }
}

/// One part of a read.
enum Part {
    Memory(Bytes),
    Zero(u64),
    Cached(Arc<CachedPiece>, ChunkLocation, u32, u32),
    Fetch(ChunkLocation, u32, u32),
}

impl Inner {
    /// The sources of a span's bytes, or the offset from which the extent map must be fetched.
    pub(super) fn sources(&self, span: Span) -> Result<Vec<(Span, Source)>, u64> {
        let mut all = self.dirty.sources(span);
        for gap in uncovered(span, &all) {
            all.extend(self.committing.sources(gap));
        }
        all.sort_by_key(|(part, _)| part.start);

        for gap in uncovered(span, &all) {
            all.extend(self.map.sources(gap)?);
        }
        all.sort_by_key(|(part, _)| part.start);
        Ok(all)
    }
}

fn uncovered(span: Span, sources: &[(Span, Source)]) -> Vec<Span> {
    let covered: Vec<Span> = sources.iter().map(|(part, _)| *part).collect();
    gaps(span, &covered)
}

impl FileState {
    /// Reads up to `len` bytes at `offset`, as a list of buffers. Short only at the end of the file.
    pub(super) fn read<'a>(
        self: &'a Arc<Self>,
        cred: &'a Cred,
        reader: &'a Mutex<Reader>,
        offset: u64,
        len: u64,
    ) -> BoxFuture<'a, Result<Vec<Bytes>>> {
        Box::pin(async move {
            self.session.check()?;
            self.revalidate(cred).await?;

            let mut must_exist = false;
            let mut ticketed_to = offset;
            let mut noted = None;
            for attempt in 0..MAX_MAP_FETCHES {
                let (span, size, planned) = {
                    let inner = self.lock();
                    let size = inner.size();
                    let end = offset.saturating_add(len).min(size);
                    if end <= offset {
                        return Ok(Vec::new());
                    }
                    let span = Span { start: offset, end };
                    (span, size, inner.sources(span))
                };

                let sources = match planned {
                    Ok(sources) => sources,
                    // A busy writer outdates the first page of the map before the last has arrived.
                    Err(from) if from > span.start && attempt >= MAX_WHOLE_ATTEMPTS => {
                        return self.read_in_two(cred, reader, span, from).await;
                    }
                    // A change of the replication factor moves chunks under leases and snapshots too.
                    Err(from) if must_exist => {
                        self.fetch_map(cred, from).await?;
                        continue;
                    }
                    Err(from) => {
                        self.load_map(cred, from).await?;
                        continue;
                    }
                };

                let (whole_pieces, ahead) =
                    *noted.get_or_insert_with(|| reader.lock().note(span, size, self.shared.options.readahead_bytes));
                let parts = self.parts(sources, whole_pieces);
                self.read_ahead(span.end, ahead);

                match self.gather(parts, must_exist).await {
                    Err(Error::Refused(Refusal::NoChunk)) if !must_exist => {
                        // The cached map is stale and its chunk was deleted. The chunks of a fresh map must exist.
                        self.lock().map.invalidate();
                        if self.is_in_snapshot() {
                            self.shared.snapshot_cache.invalidate(self.volume.id);
                        }
                        must_exist = true;
                    }
                    // In a guarded volume: a ticket is missing or has expired. A long read may need several pages of
                    // them.
                    Err(Error::Refused(Refusal::Denied)) if ticketed_to < span.end => {
                        ticketed_to = self.fetch_map(cred, ticketed_to).await?;
                    }
                    result => return result.map(buffers::bounded),
                }
            }
            Err(Error::Refused(Refusal::Unknown {
                why: "cannot read the file: its extent map changes too fast".into(),
            }))
        })
    }

    /// The two parts may be of different versions.
    async fn read_in_two(
        self: &Arc<Self>,
        cred: &Cred,
        reader: &Mutex<Reader>,
        span: Span,
        at: u64,
    ) -> Result<Vec<Bytes>> {
        let mut parts = self.read(cred, reader, span.start, at - span.start).await?;
        if parts.iter().map(|part| part.len() as u64).sum::<u64>() == at - span.start {
            parts.extend(self.read(cred, reader, at, span.end - at).await?);
        }
        Ok(buffers::bounded(parts))
    }

    /// Reads from an earlier extent map, whose chunks may be gone.
    pub(super) async fn read_sources(
        self: &Arc<Self>,
        cred: &Cred,
        sources: Vec<(Span, Source)>,
    ) -> Result<Vec<Bytes>> {
        let mut ticketed_to = sources.first().map_or(0, |(part, _)| part.start);
        let end = sources.last().map_or(0, |(part, _)| part.end);
        loop {
            match self.gather(self.parts(sources.clone(), false), false).await {
                Err(Error::Refused(Refusal::Denied)) if ticketed_to < end => {
                    ticketed_to = self.fetch_map(cred, ticketed_to).await?;
                }
                result => return result,
            }
        }
    }

    /// Splits sources at the boundaries of cached pieces.
    fn parts(self: &Arc<Self>, sources: Vec<(Span, Source)>, whole_pieces: bool) -> Vec<Part> {
        let mut parts = Vec::with_capacity(sources.len());
        for (span, source) in sources {
            let (place, at, lo, hi) = match source {
                Source::Bytes(bytes) => {
                    parts.push(Part::Memory(bytes));
                    continue;
                }
                Source::Zero => {
                    parts.push(Part::Zero(span.len()));
                    continue;
                }
                Source::Chunk { place, at, lo, hi } => (place, at, lo, hi),
            };

            let end = at + span.len() as u32;
            let mut at = at;
            while at < end {
                let cell = match whole_pieces && !self.is_on_disk(place) {
                    true => self.shared.piece(self.volume.space, place, lo..hi, at),
                    false => self.shared.cache.find(place.chunk, at),
                };
                let Some(cell) = cell else {
                    parts.push(Part::Fetch(place, at, end - at));
                    break;
                };

                let to = end.min(cell.hi());
                parts.push(Part::Cached(cell, place, at, to - at));
                at = to;
            }
        }
        parts
    }

    /// Whether the disk cache has the whole chunk. The kernel then reads ahead in its file.
    fn is_on_disk(&self, place: ChunkLocation) -> bool {
        self.shared.disk_cache.get().is_some_and(|cache| cache.has_all(self.volume.space, place))
    }

    /// Starts readahead of `window` bytes at `from`.
    fn read_ahead(self: &Arc<Self>, from: u64, window: u64) {
        if window == 0 {
            return;
        }

        let sources = {
            let inner = self.lock();
            let end = (from + window).min(inner.size());
            if end <= from {
                return;
            }
            match inner.map.sources(Span { start: from, end }) {
                Ok(sources) => sources,
                // This part of the map is fetched when the reader reaches it.
                Err(_) => return,
            }
        };

        for (span, source) in sources {
            let Source::Chunk { place, at, lo, hi } = source else { continue };
            if self.is_on_disk(place) {
                continue;
            }

            let end = at + span.len() as u32;
            let mut at = at;
            while at < end {
                match self.shared.piece(self.volume.space, place, lo..hi, at) {
                    Some(cell) => at = cell.hi(),
                    None => return,
                }
            }
        }
    }

    async fn gather(&self, mut parts: Vec<Part>, must_exist: bool) -> Result<Vec<Bytes>> {
        if parts.len() == 1 {
            return self.bytes(parts.swap_remove(0), must_exist).await;
        }
        let fetched =
            stream::iter(parts.into_iter().map(|part| self.bytes(part, must_exist))).buffered(MAX_CONCURRENT_READS);
        fetched.try_concat().await
    }

    async fn bytes(&self, part: Part, must_exist: bool) -> Result<Vec<Bytes>> {
        let (place, at, len) = match part {
            Part::Memory(bytes) => return Ok(vec![bytes]),
            Part::Zero(len) => return Ok(vec![buffers::zeroes(len as usize)]),
            Part::Cached(cell, place, at, len) => match cell.wait(at, len).await {
                Ok(bytes) => return Ok(bytes),
                // Readahead gives up sooner than a foreground read, so retry directly.
                Err(_) => (place, at, len),
            },
            Part::Fetch(place, at, len) => (place, at, len),
        };
        self.shared.get_chunk(self.volume.space, place, at, len, must_exist).await
    }
}
