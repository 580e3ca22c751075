//! Compares this server's chunks of a placement group with another member's.
//!
//! The running digests show whether they differ. To find where, a page of the member's range digests is compared with
//! the local ones, and ids are listed only where those differ. Chunks that the member lacks may be garbage whose
//! deletion this server has missed, so they go on the orphan scan's agenda.

use std::collections::BTreeMap;

use weft_core::ids::{ChunkId, ClientId, PgId, ReplicaId, SpaceId};
use weft_core::limits::MAX_CHUNK;
use weft_core::refusal::Refusal;
use weft_core::site::Pg;
use weft_proto::pb;

use super::digest::{self, SortKey};
use super::fetch::{answered, chunk_ref, envelope, malformed};
use super::forward::peer;
use super::index::ChunkKey;
use super::orphans::Span;
use super::server::Shared;

/// Ranges per request, and chunks per range.
const RANGES: u32 = 64;
const CHUNKS_PER_RANGE: u32 = 256;
/// Ids per list request where digests differ.
const IDS_PER_PAGE: u32 = 512;

/// A member whose chunks are listed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source {
    replica: ReplicaId,
    map_version: u64,
    is_partial: bool,
}

impl Source {
    /// A member that must list every chunk acknowledged under maps before `map_version`. It adopts that map before it
    /// answers, and refuses if it was reverted.
    pub(crate) fn complete(replica: ReplicaId, map_version: u64) -> Source {
        Source { replica, map_version, is_partial: false }
    }

    /// A member that lists whatever it has.
    pub(crate) fn partial(replica: ReplicaId) -> Source {
        Source { replica, map_version: 0, is_partial: true }
    }

    /// Whether the listing may lack chunks.
    pub(crate) fn is_partial(self) -> bool {
        self.is_partial
    }
}

/// The result of comparing one page of a member's ids.
#[derive(Debug, Default)]
pub(crate) struct Page {
    /// Chunks missing on this server, with their lengths.
    pub(crate) missing: Vec<(ChunkKey, u32)>,
    /// The last id of the page.
    pub(crate) last: Option<SortKey>,
    /// This is the last page.
    pub(crate) end: bool,
}

impl Page {
    /// Merges the pages of several members that follow one cursor. The result ends where the first of them does that
    /// has a next page, since that member's later ids are not known yet.
    pub(crate) fn union(pages: Vec<Page>) -> Page {
        let limit = pages.iter().filter(|page| !page.end).map(|page| page.last).min();
        let last = limit.unwrap_or_else(|| pages.iter().filter_map(|page| page.last).max());

        let mut missing: BTreeMap<ChunkKey, u32> = pages.into_iter().flat_map(|page| page.missing).collect();
        missing.retain(|key, _| Some((key.space, key.chunk)) <= last);
        Page { missing: missing.into_iter().collect(), last, end: limit.is_none() }
    }
}

/// The local running digest minus a member's: zero if both have the same chunks, and unchanged by a chunk that both
/// store or delete. `None` if the member's release keeps none.
///
/// # Errors
/// The member does not answer.
pub(crate) async fn difference(shared: &Shared, pg: PgId, source: Source) -> Result<Option<u64>, Refusal> {
    let request = pb::DigestRequest { total_only: true, ranges: 1, chunks_each: 1, ..digest_request(pg, source, None) };
    let mut client = peer(&shared.peers, source.replica)?;
    let reply = answered(client.digest(request)).await?.into_inner();
    Ok(reply.total.map(|total| shared.store.usage_of(pg).digest.wrapping_sub(total.digest)))
}

/// Compares the page of a member's ids that follows `after` with the local store.
///
/// # Errors
/// The member does not answer, or its reply is malformed.
pub(crate) async fn page(shared: &Shared, pg: &Pg, source: Source, after: Option<SortKey>) -> Result<Page, Refusal> {
    let request = digest_request(pg.id, source, after);
    let mut client = peer(&shared.peers, source.replica)?;
    let reply = answered(client.digest(request)).await?.into_inner();
    let mut out = Page { last: after, end: reply.end, ..Page::default() };
    if reply.ranges.is_empty() && !reply.end {
        return Err(malformed("no ranges on a page that is not the last"));
    }
    for range in reply.ranges.iter().take(RANGES as usize) {
        let last = at(range.last_space, &range.last)?;
        if Some(last) <= out.last {
            return Err(malformed("ranges out of order"));
        }
        let here = digest::range(&shared.store, pg.id, out.last, last).await?;
        if (here.chunks, here.digest) != (range.chunks, range.digest) {
            let missing = &mut out.missing;
            let mut common = 0;
            list(shared, pg.id, source, out.last, last, |key, len| {
                match shared.store.has(key)? {
                    true => common += 1,
                    false => missing.push((key, len)),
                }
                Ok(())
            })
            .await?;

            if common < here.chunks && !source.is_partial {
                shared.agenda.lock().add(Span { pg: pg.id, after: out.last, last });
            }
        }
        out.last = Some(last);
    }

    if out.end && !source.is_partial && !shared.store.list(pg.id, out.last, 1)?.is_empty() {
        shared.agenda.lock().add(Span::rest(pg.id, out.last));
    }
    Ok(out)
}

/// Lists a member's chunks in `(after, last]`, with their lengths.
///
/// # Errors
/// As [`page`], and those of `each`.
pub(crate) async fn list(
    shared: &Shared,
    pg: PgId,
    source: Source,
    mut after: Option<SortKey>,
    last: SortKey,
    mut each: impl FnMut(ChunkKey, u32) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    loop {
        let request = pb::ListRequest {
            envelope: Some(pb::Envelope { map_version: source.map_version, ..envelope() }),
            pg: pg.0,
            after_space: after.map_or(0, |(space, _)| space.0),
            after: after.map(|(_, chunk)| chunk_ref(chunk)),
            limit: IDS_PER_PAGE,
            to_node: source.replica.node.0,
            to_incarnation: source.replica.incarnation.0,
            partial: source.is_partial,
        };
        let mut client = peer(&shared.peers, source.replica)?;
        let page = answered(client.list(request)).await?.into_inner();
        if page.chunks.is_empty() && !page.end {
            return Err(malformed("an empty page that is not the last"));
        }
        for listed in page.chunks {
            let found = at(listed.space, &listed.chunk)?;
            if Some(found) <= after {
                return Err(malformed("ids out of order"));
            }
            if found > last {
                return Ok(());
            }
            if listed.len == 0 || listed.len > MAX_CHUNK {
                return Err(malformed("a listed chunk has an invalid length"));
            }
            after = Some(found);
            each(ChunkKey { pg, space: found.0, chunk: found.1 }, listed.len)?;
        }
        if page.end || after >= Some(last) {
            return Ok(());
        }
    }
}

fn digest_request(pg: PgId, source: Source, after: Option<SortKey>) -> pb::DigestRequest {
    pb::DigestRequest {
        envelope: Some(pb::Envelope { map_version: source.map_version, ..envelope() }),
        pg: pg.0,
        after_space: after.map_or(0, |(space, _)| space.0),
        after: after.map(|(_, chunk)| chunk_ref(chunk)),
        ranges: RANGES,
        chunks_each: CHUNKS_PER_RANGE,
        to_node: source.replica.node.0,
        to_incarnation: source.replica.incarnation.0,
        partial: source.is_partial,
        total_only: false,
    }
}

fn at(space: u64, chunk: &Option<pb::ChunkRef>) -> Result<SortKey, Refusal> {
    let chunk = chunk.as_ref().ok_or_else(|| malformed("a chunk without an id"))?;
    Ok((SpaceId(space), ChunkId { client: ClientId(chunk.client), counter: chunk.counter }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(counter: u64) -> SortKey {
        (SpaceId(1), ChunkId { client: ClientId(7), counter })
    }

    fn page_of(missing: &[u64], last: u64, end: bool) -> Page {
        let chunk = |counter: &u64| (ChunkKey { pg: PgId(1), space: SpaceId(1), chunk: id(*counter).1 }, 10);
        Page { missing: missing.iter().map(chunk).collect(), last: Some(id(last)), end }
    }

    #[test]
    fn a_union_skips_no_id_of_any_member() {
        let union = |pages: Vec<Page>| {
            let page = Page::union(pages);
            let missing: Vec<u64> = page.missing.iter().map(|(key, _)| key.chunk.counter).collect();
            (missing, page.last, page.end)
        };

        let uneven = vec![page_of(&[1, 8], 9, false), page_of(&[1, 4], 5, false), page_of(&[2], 2, true)];
        assert_eq!(union(uneven), (vec![1, 2, 4], Some(id(5)), false));

        let ends = vec![page_of(&[8], 9, true), page_of(&[4], 5, true), Page { end: true, ..Page::default() }];
        assert_eq!(union(ends), (vec![4, 8], Some(id(9)), true));
    }
}
