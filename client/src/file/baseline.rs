//! A file's contents at one moment, as a list of where its bytes were stored. Chunks never change and inline data is in the
//! list, so that stays readable for as long as the file keeps those chunks.

use std::sync::Arc;

use bytes::Bytes;
use weft_core::namespace::inode::Attr;
use weft_core::refusal::Refusal;
use weft_core::span::Span;

use super::File;
use super::dirty::Source;
use crate::buffers;
use crate::error::{Error, Result};

/// Bounds the memory of one baseline to about 20 MiB. A file that was written in order has one for each 4 MiB.
const MAX_EXTENTS: usize = 1 << 18;

/// The state of a file that a [`Download`](super::Download) sends. Take it straight after the open, which has fetched the
/// first page of the extent map.
#[derive(Clone)]
#[non_exhaustive]
pub struct Baseline {
    file: File,
    attr: Attr,
    /// In order and without gaps. `None` if the file cannot change.
    sources: Option<Arc<Vec<(Span, Source)>>>,
}

impl Baseline {
    /// Makes no request.
    ///
    /// # Errors
    /// The file is closed.
    pub fn of(file: &File) -> Result<Baseline> {
        let may_change = file.volume().is_live() && !file.is_sealed();

        let inner = file.state().lock();
        let attr = inner.with_uncommitted(inner.attr.clone().ok_or(Error::Closed)?);
        let whole = Span { start: 0, end: attr.size };
        let sources = may_change.then(|| Arc::new(inner.cached_sources(whole).unwrap_or_default()));
        Ok(Baseline { file: file.clone(), attr, sources })
    }

    /// The open file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The attributes in this state, from which a response takes its size and ETag.
    pub fn attr(&self) -> &Attr {
        &self.attr
    }

    /// Keeps only a range, and adds the pages of its extent map that were not cached.
    pub(super) async fn select(mut self, range: Span) -> Result<Baseline> {
        let Some(cached) = &self.sources else { return Ok(self) };
        let mut sources = within(cached, range);

        let mut end = sources.last().map_or(range.start, |(part, _)| part.end);
        while end < range.end && sources.len() < MAX_EXTENTS {
            let page = self.file.state().first_sources(self.file.cred(), Span { start: end, ..range }).await?;
            end = page.last().map_or(range.end, |(part, _)| part.end);
            sources.extend(page);
        }

        self.sources = Some(Arc::new(sources));
        Ok(self)
    }

    pub(super) fn may_change(&self) -> bool {
        self.sources.is_some()
    }

    /// Whether the file with these attributes may have other bytes.
    pub(super) fn is_outdated(&self, now: &Attr) -> bool {
        self.may_change() && now.version != self.attr.version
    }

    /// Whether it has these bytes at `offset`.
    pub(super) async fn has(&self, offset: u64, bytes: &Bytes) -> Result<bool> {
        let span = Span { start: offset, end: offset + bytes.len() as u64 };
        match self.file.state().read_sources(self.file.cred(), self.sources_of(span)?).await {
            // The file no longer has one of the chunks.
            Err(Error::Refused(Refusal::NoChunk | Refusal::Denied)) => Ok(false),
            read => Ok(buffers::joined(read?) == bytes),
        }
    }

    pub(super) fn has_hole(&self, span: Span) -> Result<bool> {
        Ok(self.sources_of(span)?.iter().all(|(_, source)| *source == Source::Zero))
    }

    fn sources_of(&self, span: Span) -> Result<Vec<(Span, Source)>> {
        let found = within(self.sources.as_deref().map_or(&[], Vec::as_slice), span);
        if found.iter().map(|(part, _)| part.len()).sum::<u64>() < span.len() {
            let why = format!("it has changed meanwhile, and has over {MAX_EXTENTS} extents: read it from a snapshot");
            return Err(Error::Local { what: "cannot read", why });
        }
        Ok(found)
    }
}

/// The parts of sorted sources that lie in a span.
fn within(sources: &[(Span, Source)], span: Span) -> Vec<(Span, Source)> {
    let first = sources.partition_point(|(part, _)| part.end <= span.start);
    let clip = |(whole, source): &(Span, Source)| {
        let part = whole.overlap(span)?;
        let skipped = part.start - whole.start;
        let source = match *source {
            Source::Zero => Source::Zero,
            Source::Bytes(ref bytes) => Source::Bytes(bytes.slice(skipped as usize..(skipped + part.len()) as usize)),
            Source::Chunk { place, at, lo, hi } => Source::Chunk { place, at: at + skipped as u32, lo, hi },
        };
        Some((part, source))
    };
    sources[first..].iter().map_while(clip).collect()
}
