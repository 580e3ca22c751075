//! Walks over a file's extent map: `SEEK_DATA` and `SEEK_HOLE`, for copying sparse files.

use std::sync::Arc;

use weft_core::entry::Cred;
use weft_core::namespace::inode::Attr;
use weft_core::refusal::Refusal;
use weft_core::span::Span;

use super::dirty::Source;
use super::read::MAX_MAP_FETCHES;
use super::state::{FileState, Inner};
use crate::error::{Error, Result};

/// A part of the extent map, with the attributes of its version.
pub(super) struct MapPage {
    pub(super) attr: Attr,
    pub(super) sources: Vec<(Span, Source)>,
}

impl FileState {
    /// The first offset at or after `offset` that is in a hole (with `hole`) or holds data. Preallocated ranges and the
    /// end of the file count as holes. Returns `None` if `offset` is at or beyond the end, or no data follows.
    pub(super) async fn seek(self: &Arc<Self>, cred: &Cred, offset: u64, hole: bool) -> Result<Option<u64>> {
        self.session.check()?;
        self.revalidate(cred).await?;

        let size = self.lock().size();
        let mut at = offset;
        while at < size {
            for (part, source) in self.map_page(cred, at, &|_| size).await?.sources {
                if matches!(source, Source::Zero) == hole {
                    return Ok(Some(part.start));
                }
                at = part.end;
            }
        }
        Ok((hole && offset < size).then_some(size))
    }

    /// The sources from `start` to the end that the attributes give, as far as one page of the extent map reaches.
    pub(super) async fn map_page(
        self: &Arc<Self>,
        cred: &Cred,
        start: u64,
        end: &(dyn Fn(&Attr) -> u64 + Sync),
    ) -> Result<MapPage> {
        for _ in 0..MAX_MAP_FETCHES {
            let cached = self.lock().cached_page(start, end);
            if let Some(page) = cached {
                return Ok(page);
            }
            self.load_map(cred, start).await?;
        }
        let why = "cannot read the file: its extent map changes too fast".into();
        Err(Error::Refused(Refusal::Unknown { why }))
    }
}

impl Inner {
    fn cached_page(&self, start: u64, end: &dyn Fn(&Attr) -> u64) -> Option<MapPage> {
        let attr = self.with_uncommitted(self.attr.clone()?);
        let end = end(&attr);
        if end <= start {
            return Some(MapPage { attr, sources: Vec::new() });
        }

        let sources = match self.sources(Span { start, end }) {
            Err(end) if end > start => self.sources(Span { start, end }),
            all => all,
        };
        Some(MapPage { attr, sources: sources.ok()? })
    }
}
