//! Range digests, which let two servers compare their chunks without listing them.
//!
//! The responding server splits its ids into ranges of a fixed count, and the requesting server computes digests of the
//! same ranges over its own chunks. Ids are listed only where the digests differ. A digest is the sum of one hash per
//! chunk, so it is independent of order, and two different sets collide with probability 2^-64.

use weft_core::ids::{ChunkId, ClientId, PgId, SpaceId};
use weft_core::refusal::Refusal;

use super::index::ChunkKey;
use super::store::Store;
use super::usage;

/// Sort key of the chunks within a placement group.
pub(crate) type SortKey = (SpaceId, ChunkId);

/// Chunks read from the index between two yields to the scheduler.
const PAGE: usize = 512;

/// Digest of one range of ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Range {
    /// The last id. The range starts after the last id of the previous range.
    pub(crate) last: SortKey,
    /// Number of chunks.
    pub(crate) chunks: u64,
    /// Wrapping sum of the chunks' hashes.
    pub(crate) digest: u64,
}

/// The preceding key, if there is one.
pub(super) fn before((space, chunk): SortKey) -> Option<SortKey> {
    Some(match (chunk.client.0.checked_sub(1), chunk.counter.checked_sub(1)) {
        (_, Some(counter)) => (space, ChunkId { counter, ..chunk }),
        (Some(client), None) => (space, ChunkId { client: ClientId(client), counter: u64::MAX }),
        (None, None) => (SpaceId(space.0.checked_sub(1)?), ChunkId { client: ClientId(u64::MAX), counter: u64::MAX }),
    })
}

/// Returns up to `ranges` ranges of `each` chunks following `after`, and whether they reach the group's last chunk.
///
/// # Errors
/// The index is corrupt.
pub(crate) async fn ranges(
    store: &Store,
    pg: PgId,
    mut after: Option<SortKey>,
    ranges: usize,
    each: usize,
) -> Result<(Vec<Range>, bool), Refusal> {
    let mut out: Vec<Range> = Vec::new();
    loop {
        let page = store.list(pg, after, PAGE)?;
        let end = page.len() < PAGE;
        for (key, len) in page {
            let at = (key.space, key.chunk);
            if out.last().is_none_or(|range| range.chunks == each as u64) {
                if out.len() == ranges {
                    return Ok((out, false));
                }
                out.push(Range { last: at, chunks: 0, digest: 0 });
            }
            if let Some(range) = out.last_mut() {
                add(range, key, len);
            }
            after = Some(at);
        }
        if end {
            return Ok((out, true));
        }
        tokio::task::yield_now().await;
    }
}

/// Digests the chunks in `(after, last]` as one range.
///
/// # Errors
/// The index is corrupt.
pub(crate) async fn range(
    store: &Store,
    pg: PgId,
    mut after: Option<SortKey>,
    last: SortKey,
) -> Result<Range, Refusal> {
    let mut out = Range { last, chunks: 0, digest: 0 };
    loop {
        let page = store.list(pg, after, PAGE)?;
        let end = page.len() < PAGE;
        for (key, len) in page {
            let at = (key.space, key.chunk);
            if at > last {
                return Ok(Range { last, ..out });
            }
            add(&mut out, key, len);
            after = Some(at);
        }
        if end {
            return Ok(Range { last, ..out });
        }
        tokio::task::yield_now().await;
    }
}

fn add(range: &mut Range, key: ChunkKey, len: u32) {
    range.last = (key.space, key.chunk);
    range.chunks += 1;
    range.digest = range.digest.wrapping_add(usage::replica_hash(key, len));
}
