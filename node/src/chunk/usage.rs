//! Usage accounting for a store. It feeds status reports and space reclamation, and recovery uses it to check the index
//! against the segments.

use std::collections::BTreeMap;

use weft_core::ids::PgId;

use super::format::record_len;
use super::index::{ChunkKey, ChunkLocation};

/// Totals over the chunks of one placement group. Equal on all servers that have the same chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PgUsage {
    /// Number of chunks.
    pub chunks: u64,
    /// Total chunk bytes.
    pub bytes: u64,
    /// Wrapping sum of a hash of each chunk's key and length.
    pub digest: u64,
}

/// Totals over the chunks in the index.
#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    /// Number of chunks.
    pub(crate) chunks: u64,
    /// Total chunk bytes.
    pub(crate) bytes: u64,
    /// Wrapping sum of the `chunk_hash` of every chunk. Equal for the same set of chunks at the same locations.
    pub(crate) digest: u64,
    /// Live chunks per segment, and the bytes of their records.
    pub(crate) live: BTreeMap<u64, (u64, u64)>,
    /// The placement groups that have chunks.
    pub(crate) pgs: BTreeMap<PgId, PgUsage>,
}

impl Usage {
    /// Accounts for a chunk added to the index.
    pub(crate) fn add(&mut self, key: ChunkKey, place: ChunkLocation) {
        self.chunks += 1;
        self.bytes += u64::from(place.len);
        self.digest = self.digest.wrapping_add(chunk_hash(key, place));
        let pg = self.pgs.entry(key.pg).or_default();
        pg.chunks += 1;
        pg.bytes += u64::from(place.len);
        pg.digest = pg.digest.wrapping_add(replica_hash(key, place.len));
        let (chunks, bytes) = self.live.entry(place.segment).or_default();
        *chunks += 1;
        *bytes += record_len(place.len);
    }

    /// Accounts for a chunk removed from the index.
    pub(crate) fn remove(&mut self, key: ChunkKey, place: ChunkLocation) {
        self.chunks = self.chunks.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(u64::from(place.len));
        self.digest = self.digest.wrapping_sub(chunk_hash(key, place));
        if let Some(pg) = self.pgs.get_mut(&key.pg) {
            pg.chunks -= 1;
            pg.bytes = pg.bytes.saturating_sub(u64::from(place.len));
            pg.digest = pg.digest.wrapping_sub(replica_hash(key, place.len));
            if pg.chunks == 0 {
                self.pgs.remove(&key.pg);
            }
        }
        if let Some((chunks, bytes)) = self.live.get_mut(&place.segment) {
            *chunks = chunks.saturating_sub(1);
            *bytes = bytes.saturating_sub(record_len(place.len));
            if *chunks == 0 {
                self.live.remove(&place.segment);
            }
        }
    }

    /// The totals of a placement group.
    pub(crate) fn of(&self, pg: PgId) -> PgUsage {
        self.pgs.get(&pg).copied().unwrap_or_default()
    }

    /// Number of live chunks in a segment.
    pub(crate) fn live(&self, segment: u64) -> u64 {
        self.live.get(&segment).map_or(0, |(chunks, _)| *chunks)
    }

    /// Bytes that the records of a segment's live chunks occupy.
    pub(crate) fn live_bytes(&self, segment: u64) -> u64 {
        self.live.get(&segment).map_or(0, |(_, bytes)| *bytes)
    }
}

/// Hash of a chunk's key and location. The sum of these hashes is an order-independent digest of a set.
pub(crate) fn chunk_hash(key: ChunkKey, place: ChunkLocation) -> u64 {
    let fields = [
        u64::from(key.pg.0),
        key.space.0,
        key.chunk.client.0,
        key.chunk.counter,
        place.segment,
        place.offset,
        u64::from(place.len),
    ];
    fields.iter().fold(0x9e37_79b9_7f4a_7c15, |sum, field| mix(sum ^ mix(field.wrapping_add(0x9e37_79b9_7f4a_7c15))))
}

/// Hash of a chunk that ignores its location, so that it is the same on all servers.
pub(crate) fn replica_hash(key: ChunkKey, len: u32) -> u64 {
    chunk_hash(key, ChunkLocation { segment: 0, offset: 0, len })
}

fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
