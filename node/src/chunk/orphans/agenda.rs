//! What the orphan scan has yet to check: ranges of chunks that may be unreferenced, and the cursor of the full pass.
//!
//! The agenda only decides when a chunk is checked, never whether it is deleted. If it is lost, orphans stay longer.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut};
use weft_core::ids::{ChunkId, ClientId, PgId, SpaceId};

use crate::chunk::digest::{SortKey, before};
use crate::chunk::index::ChunkKey;

/// With more ranges than this, those of a placement group are merged into one.
const MAX_SPANS: usize = 16_384;
const VERSION: u8 = 1;

/// The chunks of a placement group in `(after, last]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::chunk) struct Span {
    pub(in crate::chunk) pg: PgId,
    pub(in crate::chunk) after: Option<SortKey>,
    pub(in crate::chunk) last: SortKey,
}

impl Span {
    const END: SortKey = (SpaceId(u64::MAX), ChunkId { client: ClientId(u64::MAX), counter: u64::MAX });

    pub(in crate::chunk) fn rest(pg: PgId, after: Option<SortKey>) -> Span {
        Span { pg, after, last: Span::END }
    }

    pub(super) fn only(key: ChunkKey) -> Span {
        Span { pg: key.pg, after: before((key.space, key.chunk)), last: (key.space, key.chunk) }
    }

    /// A chunk and all later ones of its client. Once saved, it also covers those that arrive just before a crash.
    pub(in crate::chunk) fn onwards(key: ChunkKey) -> Span {
        Span { last: (key.space, ChunkId { counter: u64::MAX, ..key.chunk }), ..Span::only(key) }
    }

    fn encode(self, out: &mut Vec<u8>) {
        out.put_u32(self.pg.0);
        out.put_u8(self.after.is_some().into());
        for (space, chunk) in [self.after.unwrap_or_default(), self.last] {
            [space.0, chunk.client.0, chunk.counter].into_iter().for_each(|field| out.put_u64(field));
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<Span> {
        let pg = PgId(bytes.try_get_u32().ok()?);
        let has_after = bytes.try_get_u8().ok()? != 0;
        let mut field = || bytes.try_get_u64().ok();
        let mut key = || Some((SpaceId(field()?), ChunkId { client: ClientId(field()?), counter: field()? }));
        Some(Span { pg, after: has_after.then_some(key()?), last: key()? })
    }
}

/// The start of each span, by its end.
type Spans = BTreeMap<(PgId, SortKey), Option<SortKey>>;

fn each(spans: &Spans) -> impl Iterator<Item = Span> + '_ {
    spans.iter().map(|(&(pg, last), &after)| Span { pg, after, last })
}

#[derive(Debug, Default)]
pub(in crate::chunk) struct Agenda {
    this_round: Spans,
    next_round: Spans,
    cursor: (PgId, Option<SortKey>),
    is_dirty: bool,
}

impl Agenda {
    /// Has the next round check a span.
    pub(in crate::chunk) fn add(&mut self, mut span: Span) {
        let covers = |last| self.next_round.get(&(span.pg, last)).is_some_and(|after| *after <= span.after);
        if covers(span.last) || covers(Span::END) {
            return;
        }

        if self.next_round.len() >= MAX_SPANS {
            let starts = each(&self.next_round).filter(|other| other.pg == span.pg).map(|other| other.after);
            span = Span::rest(span.pg, starts.fold(span.after, Ord::min));
            self.next_round.retain(|(pg, _), _| *pg != span.pg);
        }
        self.next_round.insert((span.pg, span.last), span.after);
        self.is_dirty = true;
    }

    /// Call it when the last round is finished.
    pub(super) fn begin_round(&mut self) {
        std::mem::swap(&mut self.this_round, &mut self.next_round);
    }

    /// The first spans that this round has yet to check.
    pub(super) fn due(&self, limit: usize) -> Vec<Span> {
        each(&self.this_round).take(limit).collect()
    }

    /// Notes that a span is checked up to and including `reached`.
    pub(super) fn advance(&mut self, span: Span, reached: SortKey) {
        match reached < span.last {
            true => self.this_round.insert((span.pg, span.last), Some(reached)),
            false => self.this_round.remove(&(span.pg, span.last)),
        };
        self.is_dirty = true;
    }

    /// What the full pass has left of its current placement group.
    pub(super) fn cursor(&self) -> Span {
        Span::rest(self.cursor.0, self.cursor.1)
    }

    pub(super) fn set_cursor(&mut self, pg: PgId, after: Option<SortKey>) {
        self.is_dirty |= self.cursor != (pg, after);
        self.cursor = (pg, after);
    }

    pub(super) fn mark_dirty(&mut self) {
        self.is_dirty = true;
    }

    /// The encoded agenda, if it has changed since the last call.
    pub(super) fn take_changed(&mut self) -> Option<Vec<u8>> {
        if !std::mem::take(&mut self.is_dirty) {
            return None;
        }

        let mut out = vec![VERSION];
        self.cursor().encode(&mut out);
        each(&self.this_round).chain(each(&self.next_round)).for_each(|span| span.encode(&mut out));
        out.put_u32(crc32fast::hash(&out));
        Some(out)
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Agenda> {
        let (mut fields, crc) = bytes.split_last_chunk::<4>()?;
        if *crc != crc32fast::hash(fields).to_be_bytes() || fields.try_get_u8().ok()? != VERSION {
            return None;
        }

        let cursor = Span::decode(&mut fields)?;
        let mut agenda = Agenda { cursor: (cursor.pg, cursor.after), ..Agenda::default() };
        while !fields.is_empty() {
            agenda.add(Span::decode(&mut fields)?);
        }
        Some(Agenda { is_dirty: false, ..agenda })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(client: u64, counter: u64) -> ChunkKey {
        ChunkKey { pg: PgId(1), space: SpaceId(2), chunk: ChunkId { client: ClientId(client), counter } }
    }

    #[test]
    fn a_saved_agenda_has_both_rounds_and_covers_later_chunks() {
        let mut agenda = Agenda::default();
        agenda.add(Span::only(key(3, 1)));
        agenda.begin_round();
        agenda.add(Span::onwards(key(7, 5)));
        agenda.set_cursor(PgId(4), Span::only(key(1, 1)).after);
        let saved = agenda.take_changed().unwrap();

        agenda.add(Span::onwards(key(7, 6)));
        assert_eq!(agenda.take_changed(), None);

        let mut read = Agenda::decode(&saved).unwrap();
        read.begin_round();
        assert_eq!(read.due(9), [Span::only(key(3, 1)), Span::onwards(key(7, 5))]);
        assert_eq!(read.cursor(), agenda.cursor());
        assert!((0..saved.len()).all(|len| Agenda::decode(&saved[..len]).is_none()));
    }

    #[test]
    fn too_many_spans_are_merged_and_not_dropped() {
        let mut agenda = Agenda::default();
        (1..MAX_SPANS as u64 + 9).for_each(|client| agenda.add(Span::onwards(key(client, 5))));
        agenda.begin_round();
        assert_eq!(agenda.due(9), [Span::rest(PgId(1), Span::only(key(1, 5)).after)]);
    }
}
