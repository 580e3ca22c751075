//! The log's in-memory state: each group's index, the position of every record, the live bytes of each segment, and the
//! write queue. This module does no I/O.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};

use super::record::{self, FIRST_RECORD, HEAD_BYTES, Head, Kind, Position};
use super::segment::{Name, Segment};
use super::{Failed, LogState};
use crate::env::WriteDone;

/// A record that has not been assigned a position yet.
pub(super) struct PendingRecord {
    pub(super) kind: Kind,
    pub(super) group: u32,
    pub(super) index: u64,
    pub(super) payload: Bytes,
    /// Identifies the in-memory item that this record stores. The item gets the record's position only if it still has
    /// this ticket.
    pub(super) ticket: u64,
    /// If set, the log needs no segment older than this one once the record is durable.
    pub(super) tail: Option<u32>,
}

/// An item in the write queue: a record, a callback for when everything up to here is durable, or both.
pub(super) struct Queued {
    pub(super) record: Option<PendingRecord>,
    pub(super) done: Option<WriteDone>,
}

/// Bytes to be written with one write.
pub(super) struct Frame {
    pub(super) flight: u64,
    pub(super) segment: Segment,
    pub(super) at: Position,
    pub(super) bytes: Bytes,
}

/// A frame being written, and its completion callbacks.
pub(super) struct InFlight {
    pub(super) end: Position,
    pub(super) result: Option<Result<(), Failed>>,
    pub(super) callbacks: Vec<WriteDone>,
}

/// A segment of the log.
pub(super) struct ChainLink {
    pub(super) segment: Segment,
    /// The end of the last record.
    pub(super) end: Position,
    /// Bytes of live records.
    pub(super) live: u64,
}

/// A vote or a purge marker.
pub(super) struct SingletonRecord {
    pub(super) index: u64,
    pub(super) payload: Bytes,
    pub(super) ticket: u64,
    /// `None` until a position is assigned.
    pub(super) at: Option<Position>,
}

/// The index item for one Raft entry.
pub(super) struct Entry {
    pub(super) ticket: u64,
    /// `None` until a position is assigned.
    pub(super) at: Option<Position>,
    pub(super) len: u32,
    /// The running total of the group's payload bytes, up to and including this entry.
    pub(super) total: u64,
    /// The payload, while it is cached.
    pub(super) payload: Option<Bytes>,
}

/// One group's state in the log.
#[derive(Default)]
pub(super) struct Group {
    pub(super) vote: Option<SingletonRecord>,
    pub(super) purge: Option<SingletonRecord>,
    /// Index of the first entry, if there are any.
    pub(super) first: u64,
    pub(super) entries: VecDeque<Entry>,
}

impl Group {
    pub(super) fn push(&mut self, ticket: u64, at: Option<Position>, len: u32) {
        let total = self.entries.back().map_or(0, |last| last.total) + u64::from(len);
        self.entries.push_back(Entry { ticket, at, len, total, payload: None });
    }

    /// The number of entries after `index` and their payload bytes, if there are any.
    pub(super) fn size_after(&self, index: u64) -> Option<(u64, u64)> {
        let from = index.checked_add(1)?.max(self.first);
        let first = self.entry(from)?;
        Some((self.last()? + 1 - from, self.entries.back()?.total - first.total + u64::from(first.len)))
    }

    pub(super) fn entry(&self, index: u64) -> Option<&Entry> {
        self.entries.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    pub(super) fn entry_mut(&mut self, index: u64) -> Option<&mut Entry> {
        self.entries.get_mut(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    pub(super) fn last(&self) -> Option<u64> {
        (self.first + self.entries.len() as u64).checked_sub(1).filter(|_| !self.entries.is_empty())
    }

    /// The index that the next entry must have; `None` if any index is allowed.
    pub(super) fn next(&self) -> Option<u64> {
        match (self.last(), &self.purge) {
            (Some(last), _) => Some(last + 1),
            (None, Some(purge)) => Some(purge.index + 1),
            (None, None) => None,
        }
    }

    pub(super) fn state(&self) -> LogState {
        LogState {
            first: self.last().map(|_| self.first),
            last: self.last(),
            vote: self.vote.as_ref().map(|vote| vote.payload.clone()),
            purge: self.purge.as_ref().map(|purge| (purge.index, purge.payload.clone())),
        }
    }
}

/// The state guarded by the log's mutex.
pub(super) struct SharedState {
    pub(super) segment_bytes: u32,
    pub(super) cache_limit: usize,
    pub(super) groups: BTreeMap<u32, Group>,
    /// The segments, oldest first. Records are appended to the last.
    pub(super) chain: VecDeque<ChainLink>,
    /// The preallocated next segment.
    pub(super) spare: Option<Segment>,
    pub(super) free: Vec<Name>,
    /// Number of the next segment to prepare.
    pub(super) next_segment: u32,
    /// The oldest segment still needed, as written in each record.
    pub(super) tail: u32,
    pub(super) queue: VecDeque<Queued>,
    pub(super) outbox: VecDeque<Frame>,
    pub(super) issuing: bool,
    pub(super) flights: VecDeque<InFlight>,
    /// Sequence number of the first element of `flights`.
    pub(super) first_flight: u64,
    pub(super) releasing: bool,
    /// Everything before this position is durable.
    pub(super) durable: Position,
    /// Whether some record is not yet covered by the durability mark of a later one.
    pub(super) unmarked: bool,
    pub(super) broken: Option<Failed>,
    pub(super) tickets: u64,
    /// Cached entries, oldest first: group, index, ticket, length.
    pub(super) cached: VecDeque<(u32, u64, u64, u32)>,
    pub(super) cached_bytes: usize,
    /// The frame being assembled; `building_at` is its position.
    building: BytesMut,
    building_at: Position,
    building_callbacks: Vec<WriteDone>,
}

/// Memory overhead of a cached entry, in bytes.
const ENTRY_COST: usize = 64;
/// A group's index keeps memory for this many entries. It returns the rest once a backlog is purged.
const USUAL_ENTRIES: usize = 128 << 10;

impl SharedState {
    pub(super) fn new(segment_bytes: u32, cache_limit: usize, next_segment: u32, durable: Position) -> SharedState {
        SharedState {
            segment_bytes,
            cache_limit,
            groups: BTreeMap::new(),
            chain: VecDeque::new(),
            spare: None,
            free: Vec::new(),
            next_segment,
            tail: 0,
            queue: VecDeque::new(),
            outbox: VecDeque::new(),
            issuing: false,
            flights: VecDeque::new(),
            first_flight: 0,
            releasing: false,
            durable,
            unmarked: false,
            broken: None,
            tickets: 0,
            cached: VecDeque::new(),
            cached_bytes: 0,
            building: BytesMut::new(),
            building_at: Position::default(),
            building_callbacks: Vec::new(),
        }
    }

    pub(super) fn ticket(&mut self) -> u64 {
        self.tickets += 1;
        self.tickets
    }

    /// Whether a payload fits into an empty segment.
    pub(super) fn fits(&self, len: usize) -> bool {
        let room = self.segment_bytes - FIRST_RECORD - (HEAD_BYTES + 8);
        record::size(len).is_some_and(|size| size <= room)
    }

    /// Assigns positions to queued records while there is space, and moves the resulting frames to the outbox.
    pub(super) fn place_queued(&mut self) {
        while let Some(queued) = self.queue.pop_front() {
            if let Some(record) = &queued.record
                && !self.make_room(record.payload.len())
            {
                self.queue.push_front(queued);
                break;
            }
            if let Some(record) = queued.record {
                self.place(record);
            }
            if let Some(done) = queued.done {
                self.building_callbacks.push(done);
            }
        }
        self.finish_frame();
    }

    /// Rolls over to the spare segment if the record does not fit. Returns false if there is no spare yet.
    fn make_room(&mut self, len: usize) -> bool {
        let Some(size) = record::size(len) else { return false };
        let end = self.chain.back().map(|link| link.end);
        if end.is_some_and(|end| end.offset() + size <= self.segment_bytes) {
            return true;
        }
        let Some(segment) = self.spare.take() else { return false };
        self.begin_segment(segment, end.unwrap_or_default());
        true
    }

    /// Makes a prepared segment the active one. `origin` is the end of the previous segment.
    pub(super) fn begin_segment(&mut self, segment: Segment, origin: Position) {
        self.finish_frame();
        if self.tail == 0 {
            self.tail = segment.number;
        }
        let end = Position::new(segment.number, FIRST_RECORD);
        self.chain.push_back(ChainLink { segment, end, live: 0 });
        self.put(Kind::Start, 0, 0, &origin.0.to_be_bytes());
    }

    /// Appends a record to the active segment, which must have space. Returns its position and size.
    fn put(&mut self, kind: Kind, group: u32, index: u64, payload: &[u8]) -> Option<(Position, u32)> {
        let link = self.chain.back_mut()?;
        let size = record::size(payload.len())?;
        let at = link.end;
        link.end = at.plus(size);
        if self.building.is_empty() {
            self.building_at = at;
        }
        let head = Head { kind, group, index, len: payload.len() as u32, mark: self.durable, tail: self.tail };
        record::encode(&mut self.building, link.segment.salt, at, &head, payload);
        // A mark that covers everything before it needs no further mark.
        self.unmarked = kind != Kind::Mark || self.durable < at;
        Some((at, size))
    }

    fn place(&mut self, record: PendingRecord) {
        if let Some(tail) = record.tail {
            self.tail = tail;
        }
        let Some((at, size)) = self.put(record.kind, record.group, record.index, &record.payload) else { return };
        let Some(group) = self.groups.get_mut(&record.group) else { return };
        let slot = match record.kind {
            Kind::Entry | Kind::Relocated => group
                .entry_mut(record.index)
                .filter(|entry| entry.ticket == record.ticket)
                .map(|entry| entry.at.replace(at)),
            Kind::Vote => {
                group.vote.as_mut().filter(|kept| kept.ticket == record.ticket).map(|kept| kept.at.replace(at))
            }
            Kind::Purge => {
                group.purge.as_mut().filter(|kept| kept.ticket == record.ticket).map(|kept| kept.at.replace(at))
            }
            Kind::Start | Kind::Mark | Kind::Truncate | Kind::Erase => None,
        };
        // The item may have been removed or replaced already; then the record is dead.
        if let Some(before) = slot {
            self.live_at(at, i64::from(size));
            if let Some(before) = before {
                self.live_at(before, -i64::from(size));
            }
        }
    }

    /// Adjusts the live bytes of the segment that contains `at`.
    pub(super) fn live_at(&mut self, at: Position, bytes: i64) {
        if let Ok(found) = self.chain.binary_search_by_key(&at.segment(), |link| link.segment.number) {
            let link = &mut self.chain[found];
            link.live = link.live.checked_add_signed(bytes).expect("each record is added once and subtracted once");
        }
    }

    /// Completes the frame being assembled.
    fn finish_frame(&mut self) {
        let callbacks = std::mem::take(&mut self.building_callbacks);
        if self.building.is_empty() {
            if callbacks.is_empty() {
                return;
            }
            // Nothing to write, but the callbacks must run in order.
            match self.flights.back_mut() {
                Some(flight) => flight.callbacks.extend(callbacks),
                None => {
                    let end = self.durable;
                    self.flights.push_back(InFlight { end, result: Some(Ok(())), callbacks });
                }
            }
            return;
        }
        let Some(link) = self.chain.back() else { return };
        let flight = self.first_flight + self.flights.len() as u64;
        let bytes = self.building.split().freeze();
        self.outbox.push_back(Frame { flight, segment: link.segment.clone(), at: self.building_at, bytes });
        self.flights.push_back(InFlight { end: link.end, result: None, callbacks });
    }

    /// Caches an entry's payload, unless the entry has been replaced.
    pub(super) fn cache(&mut self, group: u32, index: u64, ticket: u64, payload: &Bytes) {
        let Some(entry) = self.groups.get_mut(&group).and_then(|group| group.entry_mut(index)) else { return };
        if entry.ticket != ticket {
            return;
        }
        entry.payload = Some(payload.clone());
        self.cached.push_back((group, index, ticket, payload.len() as u32));
        self.cached_bytes += payload.len() + ENTRY_COST;
    }

    /// Evicts the oldest cached entries while over the limit. Stops at the first that is not durable.
    pub(super) fn evict(&mut self) {
        while self.cached_bytes > self.cache_limit
            && let Some((group, index, ticket, len)) = self.cached.front().copied()
        {
            if let Some(entry) = self.groups.get_mut(&group).and_then(|group| group.entry_mut(index))
                && entry.ticket == ticket
            {
                let size = record::size(entry.len as usize).unwrap_or(HEAD_BYTES);
                if entry.at.is_none_or(|at| at.plus(size) > self.durable) {
                    return;
                }
                entry.payload = None;
            }
            self.cached.pop_front();
            self.cached_bytes -= len as usize + ENTRY_COST;
        }
    }

    /// Removes the entries before `first`, and those from `end` on.
    pub(super) fn remove_entries(&mut self, group: u32, first: Option<u64>, end: Option<u64>) {
        let mut gone = Vec::new();
        if let Some(group) = self.groups.get_mut(&group) {
            if let Some(first) = first {
                let count = first.saturating_sub(group.first).min(group.entries.len() as u64) as usize;
                gone.extend(group.entries.drain(..count));
                group.first += count as u64;
                group.entries.shrink_to((4 * group.entries.len()).max(USUAL_ENTRIES));
            }
            if let Some(end) = end {
                let keep = end.saturating_sub(group.first).min(group.entries.len() as u64) as usize;
                gone.extend(group.entries.drain(keep..));
            }
        }
        for entry in gone {
            if let Some(at) = entry.at {
                self.live_at(at, -i64::from(record::size(entry.len as usize).unwrap_or(HEAD_BYTES)));
            }
        }
    }

    /// Replaces a group's vote or purge marker.
    pub(super) fn keep(&mut self, group: u32, kind: Kind, kept: Option<SingletonRecord>) {
        let group = self.groups.entry(group).or_default();
        let slot = if kind == Kind::Vote { &mut group.vote } else { &mut group.purge };
        if let Some(SingletonRecord { at: Some(at), payload, .. }) = std::mem::replace(slot, kept) {
            let size = record::size(payload.len()).unwrap_or(HEAD_BYTES);
            self.live_at(at, -i64::from(size));
        }
    }
}
