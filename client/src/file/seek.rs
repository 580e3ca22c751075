//! Walks over a file's extent map: `SEEK_DATA` and `SEEK_HOLE`, for copying sparse files, and a fingerprint of a range.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use weft_core::entry::Cred;
use weft_core::refusal::Refusal;
use weft_core::span::Span;

use super::dirty::Source;
use super::read::MAX_MAP_FETCHES;
use super::state::{FileState, Inner};
use crate::error::{Error, Result};

impl FileState {
    /// The first offset at or after `offset` that is in a hole (with `hole`) or holds data. Preallocated ranges and the
    /// end of the file count as holes. Returns `None` if `offset` is at or beyond the end, or no data follows.
    pub(super) async fn seek(self: &Arc<Self>, cred: &Cred, offset: u64, hole: bool) -> Result<Option<u64>> {
        self.session.check()?;
        self.revalidate(cred).await?;

        let size = self.lock().size();
        let mut at = offset;
        while at < size {
            for (part, source) in self.first_sources(cred, Span { start: at, end: size }).await? {
                if matches!(source, Source::Zero) == hole {
                    return Ok(Some(part.start));
                }
                at = part.end;
            }
        }
        Ok((hole && offset < size).then_some(size))
    }

    /// A hash of where the bytes of a span are stored. Chunks never change, so an equal hash means equal bytes.
    pub(super) async fn fingerprint(self: &Arc<Self>, cred: &Cred, mut span: Span) -> Result<u64> {
        let mut hasher = DefaultHasher::new();
        while !span.is_empty() {
            let sources = self.first_sources(cred, span).await?;
            span.start = sources.last().map_or(span.end, |(part, _)| part.end);
            hash(&sources, &mut hasher);
        }
        Ok(hasher.finish())
    }

    /// The [`FileState::fingerprint`] in this version, if the cache has it. Opening a file fetches a page of its map.
    pub(super) fn cached_fingerprint(&self, span: Span, version: u64) -> Option<u64> {
        let inner = self.lock();
        if span.is_empty() || inner.attr.as_ref()?.version != version {
            return None;
        }

        let mut hasher = DefaultHasher::new();
        hash(&inner.sources(span).ok()?, &mut hasher);
        Some(hasher.finish())
    }

    /// The sources of a span from its start, as far as one page of the extent map reaches.
    async fn first_sources(self: &Arc<Self>, cred: &Cred, span: Span) -> Result<Vec<(Span, Source)>> {
        for _ in 0..MAX_MAP_FETCHES {
            let cached = self.lock().cached_sources(span);
            if let Some(sources) = cached {
                return Ok(sources);
            }
            self.load_map(cred, span.start).await?;
        }
        let why = "cannot read the file: its extent map changes too fast".into();
        Err(Error::Refused(Refusal::Unknown { why }))
    }
}

impl Inner {
    fn cached_sources(&self, span: Span) -> Option<Vec<(Span, Source)>> {
        match self.sources(span) {
            Err(end) if end > span.start => self.sources(Span { end, ..span }).ok(),
            all => all.ok(),
        }
    }
}

fn hash(sources: &[(Span, Source)], hasher: &mut DefaultHasher) {
    for (part, source) in sources {
        match source {
            Source::Zero => {}
            Source::Bytes(bytes) => (part.start, bytes).hash(hasher),
            Source::Chunk { place, at, .. } => (part.start, part.end, place.chunk, at).hash(hasher),
        }
    }
}
