//! The write buffer of a file: uncommitted data by offset. Each segment is in memory, being uploaded, or stored in a
//! chunk. Later writes replace the ranges they overlap. A pure data structure, without I/O or locks.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use weft_core::limits::{MAX_CHUNK, MAX_INLINE};
use weft_core::namespace::inode::{Extent, ExtentBody};
use weft_core::span::Span;

use crate::chunks::{ChunkLocation, StoredChunk, UncommittedGuard};

/// Writes up to this length are coalesced with the preceding segment.
const MAX_COALESCED_WRITE: usize = 64 << 10;
/// Maximum length of a coalesced segment.
const MAX_COALESCED_SEGMENT: usize = 1 << 20;

/// Identifies an upload within one file.
pub(super) type UploadId = u64;

/// The write buffer. Invariant: segments never overlap.
#[derive(Default)]
pub(super) struct Dirty {
    segments: BTreeMap<u64, Segment>,
    /// Total bytes of the segments that are in memory.
    held: u64,
    uploads: BTreeMap<UploadId, Vec<Span>>,
    next_upload: UploadId,
}

struct Segment {
    len: u64,
    body: Body,
}

enum Body {
    /// In memory. If `sealed`, it goes inline into the next commit.
    Buffered { data: Data, sealed: bool },
    /// In memory, and being uploaded as bytes `at..` of a chunk.
    Uploading { upload: UploadId, at: u32, data: Bytes },
    /// Durable in a chunk.
    Uploaded { place: ChunkLocation, at: u32, ticket: Arc<UncommittedGuard> },
}

enum Data {
    Shared(Bytes),
    Growing(BytesMut),
}

/// Where a reader gets the bytes of a span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// In memory.
    Bytes(Bytes),
    /// A hole or zeroed range.
    Zero,
    /// In a chunk, starting at offset `at`. The extent covers `lo..hi` of the chunk.
    Chunk { place: ChunkLocation, at: u32, lo: u32, hi: u32 },
}

/// The data of one chunk to upload.
pub(super) struct Upload {
    pub(super) id: UploadId,
    pub(super) data: Bytes,
}

impl Data {
    fn slice(&self, from: usize, to: usize) -> Bytes {
        match self {
            Data::Shared(bytes) => bytes.slice(from..to),
            Data::Growing(bytes) => Bytes::copy_from_slice(&bytes[from..to]),
        }
    }

    fn as_slice(&self) -> &[u8] {
        match self {
            Data::Shared(bytes) => bytes,
            Data::Growing(bytes) => bytes,
        }
    }
}

impl Body {
    /// Splits off and returns the bytes from `at` onwards.
    fn split(&mut self, at: u64) -> Body {
        match self {
            Body::Buffered { data, sealed } => {
                let rest = match data {
                    Data::Shared(bytes) => Data::Shared(bytes.split_off(at as usize)),
                    Data::Growing(bytes) => Data::Growing(bytes.split_off(at as usize)),
                };
                Body::Buffered { data: rest, sealed: *sealed }
            }
            Body::Uploading { upload, at: begin, data } => {
                Body::Uploading { upload: *upload, at: *begin + at as u32, data: data.split_off(at as usize) }
            }
            Body::Uploaded { place, at: begin, ticket } => {
                Body::Uploaded { place: *place, at: *begin + at as u32, ticket: ticket.clone() }
            }
        }
    }

    /// Bytes `from..to`, unsealed and detached from any upload.
    fn part(&self, from: usize, to: usize) -> Body {
        let held = |bytes| Body::Buffered { data: Data::Shared(bytes), sealed: false };
        match self {
            Body::Buffered { data, .. } => held(data.slice(from, to)),
            Body::Uploading { data, .. } => held(data.slice(from..to)),
            Body::Uploaded { place, at, ticket } => {
                Body::Uploaded { place: *place, at: at + from as u32, ticket: ticket.clone() }
            }
        }
    }

    fn in_memory(&self) -> bool {
        matches!(self, Body::Buffered { .. } | Body::Uploading { .. })
    }
}

impl Dirty {
    pub(super) fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// Bytes kept in memory.
    pub(super) fn held(&self) -> u64 {
        self.held
    }

    /// Total bytes, whether in memory or already uploaded.
    pub(super) fn bytes(&self) -> u64 {
        self.segments.values().map(|segment| segment.len).sum()
    }

    /// Recounts the bytes in memory.
    #[cfg(test)]
    pub(super) fn in_memory(&self) -> u64 {
        self.segments.values().filter(|segment| segment.body.in_memory()).map(|segment| segment.len).sum()
    }

    /// Number of segments.
    pub(super) fn len(&self) -> usize {
        self.segments.len()
    }

    /// The exclusive end offset of the data; 0 if empty.
    pub(super) fn end(&self) -> u64 {
        self.segments.last_key_value().map_or(0, |(start, segment)| start + segment.len)
    }

    /// Writes over existing data. No segment crosses a file offset that is a multiple of `MAX_CHUNK`.
    pub(super) fn write(&mut self, mut offset: u64, mut data: Bytes) {
        while !data.is_empty() {
            let to_boundary = u64::from(MAX_CHUNK) - offset % u64::from(MAX_CHUNK);
            let part = data.split_to(data.len().min(to_boundary as usize));
            let len = part.len() as u64;
            self.write_part(offset, part);
            offset += len;
        }
    }

    fn write_part(&mut self, offset: u64, data: Bytes) {
        let len = data.len() as u64;
        self.drop_span(Span { start: offset, end: offset + len });
        self.held += len;

        if data.len() <= MAX_COALESCED_WRITE
            && !offset.is_multiple_of(u64::from(MAX_CHUNK))
            && let Some((start, before)) = self.segments.range_mut(..offset).next_back()
            && start + before.len == offset
            && let Body::Buffered { data: kept, sealed: false } = &mut before.body
            && before.len as usize + data.len() <= MAX_COALESCED_SEGMENT
        {
            match kept {
                Data::Growing(bytes) => {
                    bytes.extend_from_slice(&data);
                    before.len += len;
                    return;
                }
                Data::Shared(bytes) if bytes.len() <= MAX_COALESCED_WRITE => {
                    let mut grown = BytesMut::with_capacity((bytes.len() + data.len()) * 2);
                    grown.extend_from_slice(bytes);
                    grown.extend_from_slice(&data);
                    *kept = Data::Growing(grown);
                    before.len += len;
                    return;
                }
                Data::Shared(_) => {}
            }
        }

        let body = Body::Buffered { data: Data::Shared(data), sealed: false };
        self.segments.insert(offset, Segment { len, body });
    }

    /// Removes and returns the data from `size` onwards.
    pub(super) fn cut(&mut self, size: u64) -> Dirty {
        self.take_span(Span { start: size, end: self.end().max(size) })
    }

    /// Removes and returns everything, including the uploads in flight.
    pub(super) fn take(&mut self) -> Dirty {
        let next_upload = self.next_upload;
        std::mem::replace(self, Dirty { next_upload, ..Dirty::default() })
    }

    pub(super) fn clear_all(&mut self) {
        self.segments.clear();
        self.uploads.clear();
        self.held = 0;
    }

    /// Ensures that there is a segment boundary at `at`.
    fn split(&mut self, at: u64) {
        if let Some((start, segment)) = self.segments.range_mut(..at).next_back()
            && start + segment.len > at
        {
            let head = at - start;
            let rest = Segment { len: segment.len - head, body: segment.body.split(head) };
            segment.len = head;
            self.segments.insert(at, rest);
        }
    }

    /// Discards the data in a span.
    pub(super) fn drop_span(&mut self, span: Span) {
        self.take_span(span);
    }

    fn take_span(&mut self, span: Span) -> Dirty {
        self.split(span.start);
        self.split(span.end);

        let mut taken = Dirty::default();
        while let Some(start) = self.segments.range(span.start..span.end).next().map(|(start, _)| *start) {
            let Some(segment) = self.segments.remove(&start) else { break };
            if segment.body.in_memory() {
                self.held -= segment.len;
                taken.held += segment.len;
            }
            taken.segments.insert(start, segment);
        }
        taken
    }

    /// The buffered parts of a span, in order.
    pub(super) fn sources(&self, span: Span) -> Vec<(Span, Source)> {
        let before = self.segments.range(..span.start).next_back();
        let within = self.segments.range(span.start..span.end);

        before
            .into_iter()
            .chain(within)
            .filter_map(|(start, segment)| {
                let whole = Span { start: *start, end: start + segment.len };
                let part = whole.overlap(span)?;
                let from = part.start - start;
                let to = part.end - start;
                let source = match &segment.body {
                    Body::Buffered { data, .. } => Source::Bytes(data.slice(from as usize, to as usize)),
                    Body::Uploading { data, .. } => Source::Bytes(data.slice(from as usize..to as usize)),
                    Body::Uploaded { place, at, .. } => {
                        Source::Chunk { place: *place, at: at + from as u32, lo: *at, hi: at + segment.len as u32 }
                    }
                };
                Some((part, source))
            })
            .collect()
    }

    /// The contiguous runs of unsealed data that is not uploaded or uploading. Each lies within one `MAX_CHUNK`-aligned
    /// region.
    pub(super) fn runs(&self) -> Vec<Span> {
        let mut runs: Vec<Span> = Vec::new();
        for (start, segment) in &self.segments {
            if !matches!(segment.body, Body::Buffered { sealed: false, .. }) {
                continue;
            }
            match runs.last_mut() {
                Some(last) if last.end == *start && !start.is_multiple_of(u64::from(MAX_CHUNK)) => {
                    last.end = start + segment.len;
                }
                _ => runs.push(Span { start: *start, end: start + segment.len }),
            }
        }
        runs
    }

    /// The run that ends at `end`, if any. See [`Dirty::runs`].
    pub(super) fn run_ending_at(&self, end: u64) -> Option<Span> {
        let floor = end.checked_sub(1)? / u64::from(MAX_CHUNK) * u64::from(MAX_CHUNK);
        let mut start = end;
        for (at, segment) in self.segments.range(floor..end).rev() {
            if at + segment.len != start || !matches!(segment.body, Body::Buffered { sealed: false, .. }) {
                break;
            }
            start = *at;
        }
        (start < end).then_some(Span { start, end })
    }

    /// Concatenates runs into one upload and marks them as uploading.
    pub(super) fn upload(&mut self, spans: &[Span]) -> Upload {
        let len: u64 = spans.iter().map(|span| span.len()).sum();
        assert!(len > 0 && len <= u64::from(MAX_CHUNK), "an upload must fit one non-empty chunk");

        self.next_upload += 1;
        let id = self.next_upload;
        let data = self.gather(spans, len);

        let mut at = 0u32;
        for span in spans {
            let held = self.held;
            self.drop_span(*span);
            self.held = held;
            let part = data.slice(at as usize..at as usize + span.len() as usize);
            self.segments
                .insert(span.start, Segment { len: span.len(), body: Body::Uploading { upload: id, at, data: part } });
            at += span.len() as u32;
        }

        self.uploads.insert(id, spans.to_vec());
        Upload { id, data }
    }

    fn gather(&self, spans: &[Span], len: u64) -> Bytes {
        if let [span] = spans
            && let Some(Segment { len: whole, body: Body::Buffered { data: Data::Shared(bytes), .. } }) =
                self.segments.get(&span.start)
            && *whole == len
        {
            return bytes.clone();
        }

        let mut all = BytesMut::with_capacity(len as usize);
        for span in spans {
            let mut at = span.start;
            while at < span.end {
                let (start, segment) = self.segments.range(..=at).next_back().expect("a run is entirely in memory");
                let Body::Buffered { data, .. } = &segment.body else { panic!("a run is entirely in memory") };
                let stop = span.end.min(start + segment.len);
                all.extend_from_slice(&data.as_slice()[(at - start) as usize..(stop - start) as usize]);
                at = stop;
            }
        }
        all.freeze()
    }

    /// Completes an upload. Data not overwritten since then refers to the chunk, or is dirty again if `stored` is
    /// `None`.
    pub(super) fn uploaded(&mut self, id: UploadId, stored: Option<StoredChunk>) {
        for span in self.uploads.remove(&id).unwrap_or_default() {
            for (_, segment) in self.segments.range_mut(span.start..span.end) {
                let Body::Uploading { upload, at, data } = &segment.body else { continue };
                if *upload != id {
                    continue;
                }
                segment.body = match &stored {
                    Some(StoredChunk { place, ticket }) => {
                        self.held -= segment.len;
                        Body::Uploaded { place: *place, at: *at, ticket: ticket.clone() }
                    }
                    None => Body::Buffered { data: Data::Shared(data.clone()), sealed: false },
                };
            }
        }
    }

    /// Whether any upload is in flight.
    pub(super) fn is_uploading(&self) -> bool {
        !self.uploads.is_empty()
    }

    /// Whether the upload belongs to this buffer.
    pub(super) fn knows(&self, upload: UploadId) -> bool {
        self.uploads.contains_key(&upload)
    }

    /// Seals runs: they go inline into the next commit, and later writes are not coalesced with them.
    pub(super) fn seal(&mut self, spans: &[Span]) {
        for span in spans {
            self.split(span.start);
            self.split(span.end);
            for (_, segment) in self.segments.range_mut(span.start..span.end) {
                if let Body::Buffered { sealed, .. } = &mut segment.body {
                    *sealed = true;
                }
            }
        }
    }

    /// Whether the buffer can be committed: every segment is uploaded or sealed.
    pub(super) fn is_ready(&self) -> bool {
        let ready = |body: &Body| matches!(body, Body::Uploaded { .. } | Body::Buffered { sealed: true, .. });
        self.segments.values().all(|segment| ready(&segment.body))
    }

    /// Puts back data that was taken out, underneath any newer writes.
    pub(super) fn restore(&mut self, taken: Dirty) {
        for (start, segment) in taken.segments {
            let whole = Span { start, end: start + segment.len };
            for gap in gaps(whole, &self.spans(whole)) {
                let body = segment.body.part((gap.start - start) as usize, (gap.end - start) as usize);
                if body.in_memory() {
                    self.held += gap.len();
                }
                self.segments.insert(gap.start, Segment { len: gap.len(), body });
            }
        }
    }

    fn spans(&self, span: Span) -> Vec<Span> {
        let before = self.segments.range(..span.start).next_back();
        before
            .into_iter()
            .chain(self.segments.range(span.start..span.end))
            .filter_map(|(start, segment)| Span { start: *start, end: start + segment.len }.overlap(span))
            .collect()
    }

    /// Converts a ready buffer to extents. Adjacent inline data is merged, up to the maximum inline extent size.
    pub(super) fn extents(&self) -> Vec<Extent> {
        let mut extents: Vec<Extent> = Vec::new();
        for (start, segment) in &self.segments {
            match &segment.body {
                Body::Uploaded { place, at, .. } => extents.push(Extent {
                    offset: *start,
                    len: segment.len as u32,
                    body: ExtentBody::Chunk { chunk: place.chunk, pg: place.pg, at: *at, chunk_len: place.len },
                }),
                Body::Buffered { data, .. } => {
                    let mut from = 0;
                    while from < segment.len {
                        let offset = start + from;
                        // Align to file blocks, so that overwriting one block does not split another extent.
                        let inline = u64::from(MAX_INLINE);
                        let block_end = ((offset / inline + 1) * inline - start).min(segment.len);
                        let to = if segment.len <= inline { segment.len } else { block_end };
                        push_inline(&mut extents, offset, data.slice(from as usize, to as usize));
                        from = to;
                    }
                }
                Body::Uploading { .. } => unreachable!("a ready buffer has no upload in flight"),
            }
        }
        extents
    }
}

/// Appends inline data, merging it into the previous extent if it is adjacent and fits.
fn push_inline(extents: &mut Vec<Extent>, offset: u64, bytes: Bytes) {
    if let Some(last) = extents.last_mut()
        && last.offset + u64::from(last.len) == offset
        && let ExtentBody::Inline(before) = &mut last.body
        && before.len() + bytes.len() <= MAX_INLINE as usize
    {
        let mut both = BytesMut::with_capacity(before.len() + bytes.len());
        both.extend_from_slice(before);
        both.extend_from_slice(&bytes);
        last.len += bytes.len() as u32;
        *before = both.freeze();
        return;
    }

    extents.push(Extent { offset, len: bytes.len() as u32, body: ExtentBody::Inline(bytes) });
}

/// The parts of `whole` outside `covered`, which must be sorted and lie within `whole`.
pub(super) fn gaps(whole: Span, covered: &[Span]) -> Vec<Span> {
    let mut gaps = Vec::new();
    let mut at = whole.start;
    for span in covered {
        if span.start > at {
            gaps.push(Span { start: at, end: span.start });
        }
        at = at.max(span.end);
    }

    if at < whole.end {
        gaps.push(Span { start: at, end: whole.end });
    }
    gaps
}
