//! The segments that wait to be freed or punched. A segment is examined when it changes, so no write or tick searches
//! them all.

use std::collections::{BTreeSet, VecDeque};

use super::format::PAGE;
use super::store::{SegmentState, State};

/// Segments condemned at a time. A start after a crash reads them all.
const MAX_CONDEMNED: usize = 256;
/// Minimum dead bytes worth punching when the disk is full. Otherwise it is a quarter of the segment.
const MIN_PUNCH_WHEN_FULL: u64 = 64 << 10;

#[derive(Default)]
pub(crate) struct Queues {
    /// Segments to examine.
    changed: BTreeSet<u64>,
    /// Pairs of a segment and an empty one that must outlive it, because it has tombstones for it.
    blocked: BTreeSet<(u64, u64)>,
    /// Obsolete segments, in the order in which they must be freed: targets before their tombstones.
    condemned: VecDeque<u64>,
    /// How many of those the durable manifest lists as condemned.
    committed: usize,
    punchable: BTreeSet<u64>,
    /// Nearly every segment has a little to punch, so this queue is filled only once the disk has been full.
    punchable_when_full: Option<BTreeSet<u64>>,
}

impl Queues {
    /// Whether freeing should not wait for the next regular commit.
    pub(super) fn needs_commit(&self, is_short_of_space: bool) -> bool {
        self.condemned.len() - self.committed >= if is_short_of_space { 1 } else { MAX_CONDEMNED }
    }

    /// One task condemns and commits, so nothing was condemned during the commit.
    pub(super) fn committed(&mut self) {
        self.committed = self.condemned.len();
    }
}

impl State {
    /// Notes that a segment or its live chunks have changed.
    pub(super) fn touch(&mut self, number: u64) {
        self.queues.changed.insert(number);
        self.manifest.note(number);
    }

    /// Fills the queues at startup.
    pub(super) fn queue_reclaimable(&mut self) {
        // Both maps are in the order of the numbers.
        let mut live = self.usage.live.iter().peekable();
        for (number, known) in &self.segments {
            let bytes = live.next_if(|(other, _)| *other == number).map_or(0, |(_, (_, bytes))| *bytes);
            if bytes == 0 || is_worth_punching(known, bytes) {
                self.queues.changed.insert(*number);
            }
        }
    }

    /// Whether a segment can be freed: it has no live chunks, and the targets of its tombstones are freed before it.
    /// Without the second condition, an index rebuild would resurrect those targets.
    pub(super) fn is_obsolete(&self, known: &SegmentState) -> bool {
        self.usage.live(known.header.instance.segment) == 0 && self.blocker(known).is_none()
    }

    /// The next segment to free. The caller must free it, or fail the store.
    pub(super) fn next_to_free(&mut self) -> Option<u64> {
        self.examine_changed();
        if self.manifest.is_kept {
            self.queues.committed = self.queues.committed.checked_sub(1)?;
        }
        self.queues.condemned.pop_front()
    }

    /// The next segment to punch.
    pub(super) fn next_to_punch(&mut self) -> Option<u64> {
        loop {
            let number = match self.queues.punchable.pop_first() {
                Some(number) => number,
                None if self.full => {
                    let all = || self.segments.keys().copied().collect();
                    self.queues.punchable_when_full.get_or_insert_with(all).pop_first()?
                }
                None => return None,
            };

            let Some(known) = self.segments.get(&number) else { continue };
            let live = self.usage.live_bytes(number);
            let is_wanted = is_worth_punching(known, live) || unpunched(known, live) >= MIN_PUNCH_WHEN_FULL;
            if is_wanted && known.sealed && !self.is_obsolete(known) {
                return Some(number);
            }
        }
    }

    fn examine_changed(&mut self) {
        while self.queues.condemned.len() < MAX_CONDEMNED
            && let Some(number) = self.queues.changed.pop_first()
        {
            let Some(known) = self.segments.get(&number).filter(|known| known.sealed && !known.condemned) else {
                continue;
            };
            if is_worth_punching(known, self.usage.live_bytes(number)) {
                self.queues.punchable.insert(number);
            } else if let Some(queue) = &mut self.queues.punchable_when_full {
                queue.insert(number);
            }

            if self.usage.live(number) == 0 {
                match self.blocker(known) {
                    Some(target) => drop(self.queues.blocked.insert((target, number))),
                    None => self.condemn(number),
                }
            }
        }
    }

    /// A segment that still needs this one's tombstones. The highest is usually the last to go.
    fn blocker(&self, known: &SegmentState) -> Option<u64> {
        let stays = |&&(segment, generation): &&(u64, u64)| {
            let target = self.segments.get(&segment).filter(|target| target.header.instance.generation == generation);
            segment != known.header.instance.segment && target.is_some_and(|target| !target.condemned)
        };
        known.tombstone_targets.iter().rev().find(stays).map(|(segment, _)| *segment)
    }

    fn condemn(&mut self, number: u64) {
        self.segments.entry(number).and_modify(|known| known.condemned = true);
        self.queues.condemned.push_back(number);
        self.manifest.note(number);
        self.manifest.is_urgent = true;

        while let Some(&(_, waiting)) = self.queues.blocked.range((number, 0)..=(number, u64::MAX)).next() {
            self.queues.blocked.remove(&(number, waiting));
            self.queues.changed.insert(waiting);
        }
    }
}

/// The dead bytes that a segment has gained since it was last punched.
fn unpunched(known: &SegmentState, live_bytes: u64) -> u64 {
    known.header.len.saturating_sub(live_bytes).saturating_sub(known.punched_at)
}

fn is_worth_punching(known: &SegmentState, live_bytes: u64) -> bool {
    unpunched(known, live_bytes) >= (known.header.len / 4).max(PAGE)
}
