//! Walks over a file's extent map: `SEEK_DATA` and `SEEK_HOLE`, for copying sparse files.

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

    /// The sources of a span from its start, as far as one page of the extent map reaches.
    pub(super) async fn first_sources(self: &Arc<Self>, cred: &Cred, span: Span) -> Result<Vec<(Span, Source)>> {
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
    pub(super) fn cached_sources(&self, span: Span) -> Option<Vec<(Span, Source)>> {
        match self.sources(span) {
            Err(end) if end > span.start => self.sources(Span { end, ..span }).ok(),
            all => all.ok(),
        }
    }
}
