//! The scheduler of a transfer, as a state machine without I/O. It prefetches pages, fetches the missing chunks that
//! they reference, and applies a page once all its chunks are stored.
//!
//! Invariants: pages are applied in order, each only after all its chunks are present. A chunk is requested again only
//! if the link broke before it arrived. The amount of work in flight is bounded.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::delta::DeltaCursor;
use crate::broken::{self, Variant};
pub use crate::deprecated::mirror_plan::*;
use crate::ids::ChunkId;

/// The maximum number of pages that are requested but not yet applied.
pub const PAGES_AHEAD: usize = 4;
/// The maximum number of chunk fetches in flight. It is high because each small chunk costs a round trip.
pub const MAX_FETCHES: usize = 448;
/// The maximum bytes of chunks in flight, except that one chunk is always allowed. [`Planner::within`] lowers it for
/// slow links.
pub const MAX_BYTES: u64 = 24 << 20;

/// A missing chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissingChunk {
    /// The chunk's origin id.
    pub chunk: ChunkId,
    /// Its length in bytes.
    pub len: u32,
}

/// An action for the driver. Each is returned once, and the driver reports its result through the method named here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Request the page at this cursor, then call [`Planner::page`] or [`Planner::no_page`].
    Ask(DeltaCursor),
    /// Fetch and store a chunk, then call [`Planner::stored`] or [`Planner::failed`].
    Fetch(MissingChunk),
    /// Apply the oldest pending page, then call [`Planner::laid`].
    Lay,
    /// Publish the snapshot: the transfer is complete.
    Publish,
}

/// The scheduler of one transfer.
#[derive(Debug, Default)]
pub struct Planner {
    linked: bool,
    /// The cursor of the next page to request; `None` once the last page has arrived.
    next: Option<DeltaCursor>,
    asked: bool,
    /// The missing chunks of each page that is not yet applied.
    pages: VecDeque<BTreeSet<ChunkId>>,
    applying: bool,
    queue: VecDeque<MissingChunk>,
    in_flight: BTreeMap<ChunkId, MissingChunk>,
    bytes: u64,
    /// The limit on `bytes`.
    max_bytes: u64,
    published: bool,
}

impl Planner {
    /// Resumes at a cursor; `None` if all pages are already applied.
    pub fn new(next: Option<DeltaCursor>) -> Planner {
        Planner { next, max_bytes: MAX_BYTES, ..Planner::default() }
    }

    /// Limits the bytes of chunks in flight. Concurrent fetches share the link, so on a slow link too many of them
    /// would all time out.
    #[must_use]
    pub fn within(self, max_bytes: u64) -> Planner {
        Planner { max_bytes: max_bytes.min(MAX_BYTES), ..self }
    }

    /// Reports that the link to the source is up.
    pub fn linked(&mut self) {
        self.linked = true;
    }

    /// Reports that the link is down. The driver must still report the result of each action in flight.
    pub fn lost(&mut self) {
        self.linked = false;
    }

    /// Reports that the page request failed.
    pub fn no_page(&mut self) {
        self.asked = false;
    }

    /// Reports that a fetch failed, which queues it again.
    pub fn failed(&mut self, chunk: ChunkId) {
        if let Some(want) = self.in_flight.remove(&chunk) {
            self.bytes -= u64::from(want.len);
            self.queue.push_front(want);
        }
    }

    /// Reports a received page. `wanted` lists the missing chunks that it references.
    pub fn page(&mut self, next: Option<DeltaCursor>, wanted: Vec<MissingChunk>) {
        self.asked = false;
        self.next = next;
        let mut missing = BTreeSet::new();
        for want in wanted {
            // A chunk that an earlier page lacks is already queued or in flight.
            if missing.insert(want.chunk) && !self.pages.iter().any(|earlier| earlier.contains(&want.chunk)) {
                self.queue.push_back(want);
            }
        }
        self.pages.push_back(missing);
    }

    /// Reports that a chunk is stored.
    pub fn stored(&mut self, chunk: ChunkId) {
        if let Some(want) = self.in_flight.remove(&chunk) {
            self.bytes -= u64::from(want.len);
        }
        for missing in &mut self.pages {
            missing.remove(&chunk);
        }
    }

    /// Reports that the oldest pending page is applied.
    pub fn laid(&mut self) {
        self.applying = false;
        self.pages.pop_front();
    }

    /// The next action; `None` to wait.
    pub fn todo(&mut self) -> Option<Action> {
        if !self.applying && self.pages.front().is_some_and(BTreeSet::is_empty) {
            self.applying = true;
            return Some(Action::Lay);
        }
        let left = usize::from(broken::is(Variant::FlippedEarly));
        if self.next.is_none() && !self.asked && self.pages.len() <= left && !self.published {
            self.published = true;
            return Some(Action::Publish);
        }
        if !self.linked {
            return None;
        }
        let fits = |want: &&MissingChunk| {
            let room = self.bytes + u64::from(want.len) <= self.max_bytes && self.in_flight.len() < MAX_FETCHES;
            self.in_flight.is_empty() || room
        };
        if let Some(want) = self.queue.front().filter(fits).copied() {
            self.queue.pop_front();
            self.bytes += u64::from(want.len);
            self.in_flight.insert(want.chunk, want);
            return Some(Action::Fetch(want));
        }
        if !self.asked && self.pages.len() < PAGES_AHEAD {
            let next = self.next.clone()?;
            self.asked = true;
            return Some(Action::Ask(next));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::ids::ClientId;

    fn place(page: usize) -> DeltaCursor {
        DeltaCursor { key: Bytes::from(vec![page as u8 + 1]), ..DeltaCursor::default() }
    }

    fn want(number: u8) -> MissingChunk {
        let len = if number.is_multiple_of(5) { 4 << 20 } else { 1000 };
        MissingChunk { chunk: ChunkId { client: ClientId(1), counter: number.into() }, len }
    }

    /// A model of the source, the destination and the link.
    struct Model {
        pages: Vec<BTreeSet<u8>>,
        here: BTreeSet<u8>,
        came: usize,
        laid: usize,
        /// The requests in flight, which fail if the link breaks first.
        asked: Option<usize>,
        fetches: Vec<u8>,
        applying: bool,
        lost: bool,
        fetched: BTreeMap<u8, u32>,
        breaks: u32,
        published: bool,
    }

    impl Model {
        /// Performs all actions that the planner returns, and checks that each is allowed.
        fn run_actions(&mut self, planner: &mut Planner) {
            while let Some(todo) = planner.todo() {
                assert!(!self.published, "no action may follow publishing");
                match todo {
                    Action::Ask(at) => {
                        assert!(self.asked.is_none() && at == place(self.came) && !self.lost);
                        assert!(self.came < self.laid + PAGES_AHEAD);
                        self.asked = Some(self.came);
                    }
                    Action::Fetch(want) => {
                        let number = want.chunk.counter as u8;
                        assert!(!self.lost && !self.here.contains(&number) && !self.fetches.contains(&number));
                        self.fetches.push(number);
                        *self.fetched.entry(number).or_default() += 1;
                        let bytes: u64 = self.fetches.iter().map(|number| u64::from(self::want(*number).len)).sum();
                        assert!(self.fetches.len() == 1 || bytes <= MAX_BYTES);
                    }
                    Action::Lay => {
                        assert!(!self.applying && self.pages[self.laid].is_subset(&self.here));
                        self.applying = true;
                    }
                    Action::Publish => {
                        assert!(self.laid == self.pages.len() && self.asked.is_none());
                        self.published = true;
                    }
                }
            }
        }

        /// Delivers one random event.
        fn act(&mut self, planner: &mut Planner, choice: u8) {
            match choice {
                0..20 if !self.lost => {
                    self.lost = true;
                    self.breaks += 1;
                    planner.lost();
                    if self.asked.take().is_some() {
                        planner.no_page();
                    }
                    // Some chunks have arrived completely and only remain to be stored.
                    for (nth, number) in std::mem::take(&mut self.fetches).into_iter().enumerate() {
                        if nth % 3 == 0 {
                            self.here.insert(number);
                            planner.stored(want(number).chunk);
                        } else {
                            planner.failed(want(number).chunk);
                        }
                    }
                }
                0..90 if self.lost => {
                    self.lost = false;
                    planner.linked();
                }
                0..90 => {
                    let Some(page) = self.asked.take() else { return };
                    self.came = page + 1;
                    let missing = self.pages[page].difference(&self.here).map(|number| want(*number)).collect();
                    planner.page((self.came < self.pages.len()).then(|| place(self.came)), missing);
                }
                90..180 if !self.fetches.is_empty() => {
                    let number = self.fetches.remove(usize::from(choice) % self.fetches.len());
                    self.here.insert(number);
                    planner.stored(want(number).chunk);
                }
                _ if self.applying => {
                    self.applying = false;
                    self.laid += 1;
                    planner.laid();
                }
                _ => {}
            }
        }
    }

    proptest! {
        #[test]
        fn pages_are_applied_in_order_and_chunks_are_fetched_once(
            pages in prop::collection::vec(prop::collection::btree_set(any::<u8>(), 0..20), 1..12),
            here in prop::collection::btree_set(any::<u8>(), 0..40),
            choice in prop::collection::vec(any::<u8>(), 200),
        ) {
            let mut world = Model {
                pages, here, came: 0, laid: 0, asked: None, fetches: Vec::new(), applying: false, lost: true,
                fetched: BTreeMap::new(), breaks: 0, published: false,
            };
            let mut planner = Planner::new(Some(place(0)));
            world.run_actions(&mut planner);
            for choice in choice {
                world.act(&mut planner, choice);
                world.run_actions(&mut planner);
            }
            // Without further link failures the transfer must finish.
            for choice in (20..=255u8).cycle().take(200_000) {
                if world.published {
                    break;
                }
                world.act(&mut planner, choice);
                world.run_actions(&mut planner);
            }
            prop_assert!(world.published);
            prop_assert!(world.fetched.values().all(|times| *times <= 1 + world.breaks));
        }
    }

    #[test]
    fn the_byte_limit_bounds_concurrent_fetches() {
        let fetches = |mut planner: Planner| {
            planner.linked();
            assert_eq!(planner.todo(), Some(Action::Ask(place(0))));
            planner.page(None, (0..40).map(want).collect());
            std::iter::from_fn(|| planner.todo()).filter(|todo| matches!(todo, Action::Fetch(_))).count()
        };
        // The first chunk exceeds the limit, so it is fetched alone.
        assert_eq!(fetches(Planner::new(Some(place(0))).within(3000)), 1);
        assert_eq!(fetches(Planner::new(Some(place(0))).within((4 << 20) + 3000)), 4);
        assert!(fetches(Planner::new(Some(place(0))).within(u64::MAX)) > 4);
    }

    #[test]
    fn a_fully_applied_transfer_is_only_published() {
        let mut planner = Planner::new(None);
        assert_eq!((planner.todo(), planner.todo()), (Some(Action::Publish), None));
    }
}
