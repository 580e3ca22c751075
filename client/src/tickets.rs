//! What a client knows of guarded spaces: which they are, and its tickets for their chunks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_core::access::capability::{Capability, LIFETIME_S, TICKETED};
use weft_core::access::ticket::Ticket;
use weft_core::ids::{ChunkId, ClientId, SpaceId};

use crate::servers::GetChunk;

/// A ticket is kept for at most two generations, which is less than its lifetime.
const GENERATION: Duration = Duration::from_secs(LIFETIME_S as u64 / 3);
const GENERATION_TICKETS: usize = 64 << 10;

/// By chunk and first byte.
type Generation = BTreeMap<(ChunkId, u32), (Ticket, Bytes)>;

#[derive(Default)]
pub(crate) struct Tickets {
    guarded: BTreeSet<SpaceId>,
    /// The current generation, and the one before.
    generations: [Generation; 2],
    began: Option<Instant>,
}

impl Tickets {
    pub(crate) fn is_guarded(&self, space: SpaceId) -> bool {
        self.guarded.contains(&space)
    }

    pub(crate) fn note_capability(&mut self, capability: &[u8]) {
        let claims = Capability::decode(capability).map(|(claims, ..)| claims);
        self.guarded.extend(claims.filter(|claims| claims.rights & TICKETED != 0).map(|claims| claims.space));
    }

    /// Keeps the tickets of a reply from a guarded space.
    pub(crate) fn add(&mut self, space: SpaceId, tokens: &[Bytes]) {
        self.guarded.insert(space);
        if self.began.is_none_or(|began| began.elapsed() >= GENERATION)
            || self.generations[0].len() >= GENERATION_TICKETS
        {
            self.generations = [Generation::new(), std::mem::take(&mut self.generations[0])];
            self.began = Some(Instant::now());
        }

        for token in tokens {
            // A slice would keep the whole reply in memory.
            let entry = Ticket::decode(token).map(|(ticket, _)| (ticket, Bytes::copy_from_slice(token)));
            self.generations[0].extend(entry.map(|entry| ((entry.0.chunk, entry.0.start), entry)));
        }
    }

    /// The ticket for a read, which is empty if none is needed. `None`: the extent map must be fetched again.
    pub(crate) fn find(&self, space: SpaceId, client: ClientId, get: GetChunk) -> Option<Bytes> {
        if !self.is_guarded(space) || get.chunk.client == client {
            return Some(Bytes::new());
        }
        let range = (get.chunk, 0)..=(get.chunk, get.offset.saturating_add(weft_core::limits::BLOCK));
        let mut known = self.generations.iter().flat_map(|generation| generation.range(range.clone()).rev());
        known
            .find(|(_, (ticket, _))| ticket.client == client && ticket.covers(get.offset, get.len))
            .map(|(_, (_, token))| token.clone())
    }
}
