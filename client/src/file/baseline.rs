//! A file's contents at one moment, as a list of where its bytes were stored. Chunks never change and inline data is in the
//! list, so that stays readable for as long as the file keeps those chunks.

use std::ops::Range;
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
/// How often a baseline is begun again because its own range has changed.
const MAX_ATTEMPTS: usize = 8;

/// In order and without gaps.
type Sources = Vec<(Span, Source)>;

/// The state of a range of a file, which a [`Download`](super::Download) sends.
#[derive(Clone)]
#[non_exhaustive]
pub struct Baseline {
    file: File,
    attr: Attr,
    /// `None` if the file cannot change.
    sources: Option<Arc<Sources>>,
}

impl Baseline {
    /// The present state of the bytes that `range` selects for the file's attributes.
    ///
    /// # Errors
    /// The extent map could not be fetched, or a writer keeps changing that range.
    pub async fn take(file: &File, range: impl Fn(&Attr) -> Range<u64> + Sync) -> Result<Baseline> {
        if !file.volume().is_live() || file.is_sealed() {
            let attr = file.cached_attr().ok_or(Error::Closed)?;
            return Ok(Baseline { file: file.clone(), attr, sources: None });
        }

        for _ in 0..MAX_ATTEMPTS {
            if let Some(baseline) = Baseline::attempt(file, &range).await? {
                return Ok(baseline);
            }
        }
        Err(Error::Local { what: "cannot read", why: "it is being overwritten: read it from a snapshot".into() })
    }

    /// As [`Baseline::take`], for the whole file.
    ///
    /// # Errors
    /// The same.
    pub async fn of(file: &File) -> Result<Baseline> {
        Baseline::take(file, |attr| 0..attr.size).await
    }

    /// Each page of the extent map comes with its attributes, and those of the last are the baseline's. A page of an earlier
    /// version must still be the same afterwards.
    async fn attempt(file: &File, range: &(dyn Fn(&Attr) -> Range<u64> + Sync)) -> Result<Option<Baseline>> {
        let mut attr = file.cached_attr().ok_or(Error::Closed)?;
        let start = range(&attr).start;

        let mut sources = Sources::new();
        let mut end = start;
        let mut outdated = Span { start, end };
        while end < range(&attr).end && sources.len() < MAX_EXTENTS {
            let page = file.state().map_page(file.cred(), end, &|attr| range(attr).end).await?;
            if page.attr.version != attr.version {
                outdated.end = end;
            }
            attr = page.attr;
            end = page.sources.last().map_or(end, |(part, _)| part.end);
            sources.extend(page.sources);
        }
        if range(&attr).start < start || attr.size < outdated.end && !outdated.is_empty() {
            return Ok(None);
        }

        while !outdated.is_empty() {
            let page = file.state().map_page(file.cred(), outdated.start, &|_| outdated.end).await?;
            let end = page.sources.last().map_or(outdated.end, |(part, _)| part.end);
            if page.attr.size < end || page.sources != within(&sources, Span { end, ..outdated }) {
                return Ok(None);
            }
            outdated.start = end;
        }
        Ok(Some(Baseline { file: file.clone(), attr, sources: Some(Arc::new(sources)) }))
    }

    /// The open file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The attributes in this state, from which a response takes its size and ETag.
    pub fn attr(&self) -> &Attr {
        &self.attr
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
            // The file no longer has one of the chunks, so nothing proves that the bytes are the same.
            Err(Error::Refused(Refusal::NoChunk | Refusal::Denied)) => Ok(false),
            read => Ok(buffers::joined(read?) == bytes),
        }
    }

    /// Whether it has only zeroes in a span.
    pub(super) async fn has_zeroes(&self, span: Span) -> Result<bool> {
        for (part, source) in self.sources_of(span)? {
            if source != Source::Zero && !self.has(part.start, &buffers::zeroes(part.len() as usize)).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn sources_of(&self, span: Span) -> Result<Sources> {
        let found = within(self.sources.as_deref().map_or(&[], Vec::as_slice), span);
        if found.iter().map(|(part, _)| part.len()).sum::<u64>() < span.len() {
            let why = format!("it has changed meanwhile, and has over {MAX_EXTENTS} extents: read it from a snapshot");
            return Err(Error::Local { what: "cannot read", why });
        }
        Ok(found)
    }
}

/// The parts of sorted sources that lie in a span.
fn within(sources: &[(Span, Source)], span: Span) -> Sources {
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
