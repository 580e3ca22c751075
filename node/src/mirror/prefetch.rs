//! Page prefetch: requests delta pages before their start cursors are known.
//!
//! A page's end cursor is known only once the page arrives. Fetched one by one, a volume of small files would transfer
//! at one megabyte per round trip, or a third of that with packet loss. The destination therefore requests the second,
//! third and later pages after the cursor it knows ([`Prefetcher`]), and the source caches where recent pages ended
//! ([`PageEnds`]). Both affect only speed: a prefetched page states its start cursor, and is used only if the previous page
//! ended there.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::RemoteHandle;
use tokio::sync::Mutex;
use weft_core::ids::{Epoch, VolumeId};
use weft_core::mirror::delta::{DeltaCursor, Page, PartialRecord};
use weft_core::mirror::frame::{MAX_SKIP, MirrorRequest, MirrorResponse};
use weft_core::refusal::Refusal;

/// Page ends cached per connection, and the maximum size of a cached cursor. No valid key is longer, but a peer may
/// send anything.
const MAX_CACHED_ENDS: usize = 256;
const MAX_CURSOR_BYTES: usize = 1024;

/// A volume, and the epochs of the two snapshots that are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Difference {
    pub(super) volume: VolumeId,
    pub(super) from: Epoch,
    pub(super) to: Epoch,
}

/// Prefetches the pages after the current one. Dropping it cancels the requests.
pub(super) struct Prefetcher {
    of: Difference,
    max_ahead: u32,
    /// Whether several pages are expected. Most diffs fit in one.
    is_long: bool,
    asked: VecDeque<RemoteHandle<Result<MirrorResponse, Refusal>>>,
}

impl Prefetcher {
    /// Prefetches `max_ahead` pages, capped by the protocol's limit.
    pub(super) fn new(of: Difference, max_ahead: u64) -> Prefetcher {
        Prefetcher {
            of,
            max_ahead: max_ahead.min(MAX_SKIP.into()) as u32,
            is_long: of.from == Epoch(0),
            asked: VecDeque::new(),
        }
    }

    /// Returns the page at a cursor: the prefetched one if it matches, otherwise through `ask`.
    pub(super) fn page<A, F>(
        &mut self,
        place: DeltaCursor,
        ask: A,
    ) -> impl Future<Output = Result<MirrorResponse, Refusal>> + use<A, F>
    where
        A: Fn(MirrorRequest) -> F,
        F: Future<Output = Result<MirrorResponse, Refusal>> + Send + 'static,
    {
        let Difference { volume, from, to } = self.of;
        let early = self.asked.pop_front();
        if std::mem::replace(&mut self.is_long, true) {
            for skip in self.asked.len() as u32 + 1..=self.max_ahead {
                let (asking, answer) =
                    ask(MirrorRequest::Later { volume, from, to, place: place.clone(), skip }).remote_handle();
                // Read the response as it arrives. Left unread, it would use up the flow control window of the awaited
                // page.
                tokio::spawn(asking);
                self.asked.push_back(answer);
            }
        }
        async move {
            if let Some(early) = early
                && let Ok(MirrorResponse::Later { at, page }) = early.await
                && at == place
            {
                return Ok(MirrorResponse::Page(*page));
            }
            ask(MirrorRequest::Page { volume, from, to, place }).await
        }
    }

    /// Cancels all prefetches, after the current page has failed.
    pub(super) fn clear(&mut self) {
        self.asked.clear();
    }
}

/// End cursors of the pages most recently built for one connection. Clones share them.
#[derive(Clone, Default)]
pub(super) struct PageEnds(Arc<Mutex<VecDeque<End>>>);

struct End {
    of: Difference,
    at: DeltaCursor,
    next: Option<DeltaCursor>,
}

impl PageEnds {
    /// Returns the page that is `skip` pages after a cursor, with its start cursor, or `None` if there are fewer pages.
    /// Pages are built one at a time, so that each finds the end of the previous one.
    ///
    /// # Errors
    /// `TooLarge` if `skip` exceeds [`MAX_SKIP`], and the errors of `build`.
    pub(super) async fn page<F: Future<Output = Result<Page, Refusal>>>(
        &self,
        of: Difference,
        mut at: DeltaCursor,
        mut skip: u32,
        build: impl Fn(DeltaCursor) -> F,
    ) -> Result<Option<(DeltaCursor, Page)>, Refusal> {
        if skip > MAX_SKIP {
            return Err(Refusal::TooLarge { what: "pages to skip".into(), size: skip.into(), limit: MAX_SKIP.into() });
        }
        let mut ends = self.0.lock().await;
        loop {
            let next = match ends.iter().find(|end| skip > 0 && end.of == of && end.at == at) {
                Some(end) => end.next.clone(),
                None => {
                    let page = build(at.clone()).await?;
                    if size(&at) <= MAX_CURSOR_BYTES {
                        ends.truncate(MAX_CACHED_ENDS - 1);
                        ends.push_front(End { of, at: at.clone(), next: page.next.clone() });
                    }
                    if skip == 0 {
                        return Ok(Some((at, page)));
                    }
                    page.next
                }
            };
            let Some(next) = next else { return Ok(None) };
            at = next;
            skip -= 1;
        }
    }
}

fn size(place: &DeltaCursor) -> usize {
    match &place.part {
        PartialRecord::Attributes { after } => place.key.len() + after.len(),
        PartialRecord::Nothing | PartialRecord::Map { .. } => place.key.len(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    use weft_core::ids::Ino;
    use weft_core::mirror::Delta;

    use super::*;

    const OF: Difference = Difference { volume: VolumeId(1), from: Epoch(0), to: Epoch(2) };
    const TRIP: Duration = Duration::from_millis(50);
    const RECORDS: u8 = 90;

    /// Fetches all records from a source whose n-th page holds `len(n)` of them and whose cache comes from `ends`.
    /// Returns the number of round trips and of pages built.
    async fn get_all(len: fn(u32) -> u8, ends: impl Fn() -> PageEnds, knows_later: bool) -> (u32, u32) {
        let built = Arc::new(AtomicU32::new(0));
        let ask = |ask| {
            let ends = ends();
            let built = built.clone();
            let build = move |at: DeltaCursor| {
                let first = at.key.first().copied().unwrap_or(0);
                let end = RECORDS.min(first + len(built.fetch_add(1, Ordering::Relaxed)));
                let deltas = (first..end).map(|n| Delta::Gone { ino: Ino(n.into()) }).collect();
                let next = (end < RECORDS).then(|| DeltaCursor { key: vec![end].into(), ..DeltaCursor::default() });
                std::future::ready(Ok(Page { deltas, next, ..Page::default() }))
            };
            async move {
                let response = match ask {
                    MirrorRequest::Page { place, .. } => {
                        ends.page(OF, place, 0, build).await?.map(|(_, page)| MirrorResponse::Page(page))
                    }
                    MirrorRequest::Later { place, skip, .. } if knows_later => ends
                        .page(OF, place, skip, build)
                        .await?
                        .map(|(at, page)| MirrorResponse::Later { at, page: page.into() }),
                    _ => return Err(Refusal::Invalid { why: "unknown request".into() }),
                };
                tokio::time::sleep(TRIP).await;
                Ok(response.unwrap_or(MirrorResponse::Done))
            }
        };
        let mut ahead = Prefetcher::new(OF, u64::MAX);
        let began = tokio::time::Instant::now();
        let mut all = Vec::new();
        let mut next = Some(DeltaCursor::default());
        while let Some(place) = next {
            let Ok(MirrorResponse::Page(page)) = ahead.page(place, ask).await else { panic!("no page") };
            all.extend(page.deltas);
            next = page.next;
        }
        assert_eq!(all, Vec::from_iter((0..RECORDS).map(|n| Delta::Gone { ino: Ino(n.into()) })));
        (began.elapsed().div_duration_f64(TRIP).round() as u32, built.load(Ordering::Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn many_pages_share_a_round_trip_and_each_is_built_once() {
        let ends = PageEnds::default();
        let pages = u32::from(RECORDS);
        assert_eq!(get_all(|_| 1, || ends.clone(), true).await, (pages.div_ceil(MAX_SKIP + 1), pages));
    }

    #[tokio::test(start_paused = true)]
    async fn records_arrive_once_and_in_order_when_page_boundaries_change() {
        get_all(|nth| 1 + (nth * 7 % 5) as u8, PageEnds::default, true).await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_older_source_is_queried_page_by_page() {
        assert_eq!(get_all(|_| 1, PageEnds::default, false).await, (RECORDS.into(), RECORDS.into()));
    }

    #[tokio::test]
    async fn the_number_of_skipped_pages_is_bounded() {
        let far =
            PageEnds::default().page(OF, DeltaCursor::default(), MAX_SKIP + 1, async |_| Ok(Page::default())).await;
        assert!(matches!(far, Err(Refusal::TooLarge { .. })));
    }
}
