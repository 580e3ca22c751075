//! What a mirror should do next in a transfer. Asks for pages ahead of those that are in the records, for the chunks that
//! they name and that are not here, and has a page laid once all of its chunks are stored.
//!
//! What always holds: pages are laid in order; each once all that it names is here; no chunk is asked for twice but where the
//! link broke before it came; so much is under way at a time and no more.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::delta::Place;
use crate::broken::{self, Variant};
use crate::ids::ChunkId;

/// Pages asked for before the first of them is in the records.
pub const PAGES_AHEAD: usize = 4;
/// Chunks on their way at a time: small ones are many, since each costs a trip.
pub const MAX_FETCHES: usize = 448;
/// Bytes of them, but for a single one. Fewer where a link is known to take few ([`Planner::within`]).
pub const MAX_BYTES: u64 = 24 << 20;

/// A chunk that is not here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Want {
    /// Which, by its origin.
    pub chunk: ChunkId,
    /// Its bytes.
    pub len: u32,
}

/// What is to be done now. Each is told once, and answered by the method that its name says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Todo {
    /// Ask for the difference from a place on. [`Planner::page`] or [`Planner::no_page`].
    Ask(Place),
    /// Get a chunk and store it. [`Planner::stored`] or [`Planner::failed`].
    Fetch(Want),
    /// Put the first page into the records. [`Planner::laid`].
    Lay,
    /// Show it: all is there.
    Publish,
}

/// One transfer.
#[derive(Debug, Default)]
pub struct Planner {
    linked: bool,
    /// What is to be asked for; `None`: everything was told.
    next: Option<Place>,
    asked: bool,
    /// Of each page that is not in the records, what it lacks.
    pages: VecDeque<BTreeSet<ChunkId>>,
    laying: bool,
    queue: VecDeque<Want>,
    under_way: BTreeMap<ChunkId, Want>,
    bytes: u64,
    /// As many as there may be.
    most: u64,
    published: bool,
}

impl Planner {
    /// Goes on from a place; `None`: everything was laid already.
    pub fn new(next: Option<Place>) -> Planner {
        Planner { next, most: MAX_BYTES, ..Planner::default() }
    }

    /// Has no more than so many bytes of chunks on their way. All that are share the link: where it takes few, each of
    /// many would stand still for longer than anybody waits.
    #[must_use]
    pub fn within(self, most: u64) -> Planner {
        Planner { most: most.min(MAX_BYTES), ..self }
    }

    /// There is a link to the source.
    pub fn linked(&mut self) {
        self.linked = true;
    }

    /// There is none any more. What is under way is answered all the same: as failed, if it did not get through.
    pub fn lost(&mut self) {
        self.linked = false;
    }

    /// No page came.
    pub fn no_page(&mut self) {
        self.asked = false;
    }

    /// A chunk did not come.
    pub fn failed(&mut self, chunk: ChunkId) {
        if let Some(want) = self.under_way.remove(&chunk) {
            self.bytes -= u64::from(want.len);
            self.queue.push_front(want);
        }
    }

    /// A page came. `wanted`: the chunks that it names and that are not here.
    pub fn page(&mut self, next: Option<Place>, wanted: Vec<Want>) {
        self.asked = false;
        self.next = next;
        let mut lacking = BTreeSet::new();
        for want in wanted {
            // What an earlier page lacks waits for its turn, or is on its way.
            if lacking.insert(want.chunk) && !self.pages.iter().any(|earlier| earlier.contains(&want.chunk)) {
                self.queue.push_back(want);
            }
        }
        self.pages.push_back(lacking);
    }

    /// A chunk is here.
    pub fn stored(&mut self, chunk: ChunkId) {
        if let Some(want) = self.under_way.remove(&chunk) {
            self.bytes -= u64::from(want.len);
        }
        for lacking in &mut self.pages {
            lacking.remove(&chunk);
        }
    }

    /// The first page is in the records.
    pub fn laid(&mut self) {
        self.laying = false;
        self.pages.pop_front();
    }

    /// The next thing to do; `None`: to wait.
    pub fn todo(&mut self) -> Option<Todo> {
        if !self.laying && self.pages.front().is_some_and(BTreeSet::is_empty) {
            self.laying = true;
            return Some(Todo::Lay);
        }
        let left = usize::from(broken::is(Variant::FlippedEarly));
        if self.next.is_none() && !self.asked && self.pages.len() <= left && !self.published {
            self.published = true;
            return Some(Todo::Publish);
        }
        if !self.linked {
            return None;
        }
        let fits = |want: &&Want| {
            let room = self.bytes + u64::from(want.len) <= self.most && self.under_way.len() < MAX_FETCHES;
            self.under_way.is_empty() || room
        };
        if let Some(want) = self.queue.front().filter(fits).copied() {
            self.queue.pop_front();
            self.bytes += u64::from(want.len);
            self.under_way.insert(want.chunk, want);
            return Some(Todo::Fetch(want));
        }
        if !self.asked && self.pages.len() < PAGES_AHEAD {
            let next = self.next.clone()?;
            self.asked = true;
            return Some(Todo::Ask(next));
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

    fn place(page: usize) -> Place {
        Place { key: Bytes::from(vec![page as u8 + 1]), ..Place::default() }
    }

    fn want(number: u8) -> Want {
        let len = if number.is_multiple_of(5) { 4 << 20 } else { 1000 };
        Want { chunk: ChunkId { client: ClientId(1), counter: number.into() }, len }
    }

    /// What a source has, and what of it is here.
    struct World {
        pages: Vec<BTreeSet<u8>>,
        here: BTreeSet<u8>,
        came: usize,
        laid: usize,
        /// On their way: an answer, or nothing if the link breaks first.
        asked: Option<usize>,
        fetches: Vec<u8>,
        laying: bool,
        lost: bool,
        fetched: BTreeMap<u8, u32>,
        breaks: u32,
        published: bool,
    }

    impl World {
        /// Does all that the planner says, and checks that it may say it.
        fn heed(&mut self, planner: &mut Planner) {
            while let Some(todo) = planner.todo() {
                assert!(!self.published, "nothing is left to do");
                match todo {
                    Todo::Ask(at) => {
                        assert!(self.asked.is_none() && at == place(self.came) && !self.lost);
                        assert!(self.came < self.laid + PAGES_AHEAD);
                        self.asked = Some(self.came);
                    }
                    Todo::Fetch(want) => {
                        let number = want.chunk.counter as u8;
                        assert!(!self.lost && !self.here.contains(&number) && !self.fetches.contains(&number));
                        self.fetches.push(number);
                        *self.fetched.entry(number).or_default() += 1;
                        let bytes: u64 = self.fetches.iter().map(|number| u64::from(self::want(*number).len)).sum();
                        assert!(self.fetches.len() == 1 || bytes <= MAX_BYTES);
                    }
                    Todo::Lay => {
                        assert!(!self.laying && self.pages[self.laid].is_subset(&self.here));
                        self.laying = true;
                    }
                    Todo::Publish => {
                        assert!(self.laid == self.pages.len() && self.asked.is_none());
                        self.published = true;
                    }
                }
            }
        }

        /// Something happens.
        fn act(&mut self, planner: &mut Planner, dice: u8) {
            match dice {
                0..20 if !self.lost => {
                    self.lost = true;
                    self.breaks += 1;
                    planner.lost();
                    if self.asked.take().is_some() {
                        planner.no_page();
                    }
                    // Some came whole and are only being stored.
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
                    let lacking = self.pages[page].difference(&self.here).map(|number| want(*number)).collect();
                    planner.page((self.came < self.pages.len()).then(|| place(self.came)), lacking);
                }
                90..180 if !self.fetches.is_empty() => {
                    let number = self.fetches.remove(usize::from(dice) % self.fetches.len());
                    self.here.insert(number);
                    planner.stored(want(number).chunk);
                }
                _ if self.laying => {
                    self.laying = false;
                    self.laid += 1;
                    planner.laid();
                }
                _ => {}
            }
        }
    }

    proptest! {
        #[test]
        fn all_comes_in_order_and_once(
            pages in prop::collection::vec(prop::collection::btree_set(any::<u8>(), 0..20), 1..12),
            here in prop::collection::btree_set(any::<u8>(), 0..40),
            dice in prop::collection::vec(any::<u8>(), 200),
        ) {
            let mut world = World {
                pages, here, came: 0, laid: 0, asked: None, fetches: Vec::new(), laying: false, lost: true,
                fetched: BTreeMap::new(), breaks: 0, published: false,
            };
            let mut planner = Planner::new(Some(place(0)));
            world.heed(&mut planner);
            for dice in dice {
                world.act(&mut planner, dice);
                world.heed(&mut planner);
            }
            // Nothing breaks any more: it comes to its end.
            for dice in (20..=255u8).cycle().take(200_000) {
                if world.published {
                    break;
                }
                world.act(&mut planner, dice);
                world.heed(&mut planner);
            }
            prop_assert!(world.published);
            prop_assert!(world.fetched.values().all(|times| *times <= 1 + world.breaks));
        }
    }

    #[test]
    fn a_slow_link_has_little_to_carry_at_a_time() {
        let fetches = |mut planner: Planner| {
            planner.linked();
            assert_eq!(planner.todo(), Some(Todo::Ask(place(0))));
            planner.page(None, (0..40).map(want).collect());
            std::iter::from_fn(|| planner.todo()).filter(|todo| matches!(todo, Todo::Fetch(_))).count()
        };
        // The first of them is a large one, and goes by itself.
        assert_eq!(fetches(Planner::new(Some(place(0))).within(3000)), 1);
        assert_eq!(fetches(Planner::new(Some(place(0))).within((4 << 20) + 3000)), 4);
        assert!(fetches(Planner::new(Some(place(0))).within(u64::MAX)) > 4);
    }

    #[test]
    fn what_is_in_the_records_already_is_only_shown() {
        let mut planner = Planner::new(None);
        assert_eq!((planner.todo(), planner.todo()), (Some(Todo::Publish), None));
    }
}
