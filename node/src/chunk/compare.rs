//! Anti-entropy: finds chunks that other members have and this server lacks.
//!
//! A page of a member's range digests is compared with the local ones, and ids are listed only where they differ. A
//! serving member compares itself with all others periodically and right after startup, because a corrupt index or
//! segment may have lost chunks. A chunk is fetched if two rounds, some time apart and at the same epoch with all
//! members serving, find it missing, unless it is garbage that the others have not deleted yet (`orphans.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{ChunkId, ClientId, PgEpoch, PgId, ReplicaId, SpaceId};
use weft_core::limits::MAX_CHUNK;
use weft_core::refusal::Refusal;
use weft_core::site::{MemberState, Pg};
use weft_proto::pb;

use super::digest::{self, SortKey};
use super::fetch::{answered, chunk_ref, envelope, malformed};
use super::forward::peer;
use super::index::ChunkKey;
use super::orphans;
use super::repair_queue::Defect;
use super::server::Shared;

/// Ranges per request, and chunks per range.
const RANGES: u32 = 64;
const CHUNKS_PER_RANGE: u32 = 256;
/// Ids per list request where digests differ.
const IDS_PER_PAGE: u32 = 512;
/// Maximum number of missing chunks remembered between two rounds.
const MAX_MISSING: usize = 16_384;
/// Retry interval while a placement group is degraded or a member does not answer.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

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

/// Compares the page of a member's ids that follows `after` with the local store.
///
/// # Errors
/// The member does not answer, or its reply is malformed.
pub(crate) async fn page(shared: &Shared, pg: &Pg, source: Source, after: Option<SortKey>) -> Result<Page, Refusal> {
    let request = pb::DigestRequest {
        envelope: Some(pb::Envelope { map_version: source.map_version, ..envelope() }),
        pg: pg.id.0,
        after_space: after.map_or(0, |(space, _)| space.0),
        after: after.map(|(_, chunk)| chunk_ref(chunk)),
        ranges: RANGES,
        chunks_each: CHUNKS_PER_RANGE,
        to_node: source.replica.node.0,
        to_incarnation: source.replica.incarnation.0,
        partial: source.is_partial,
    };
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
            list(shared, pg.id, source, out.last, last, |key, len| {
                if !shared.store.has(key)? {
                    missing.push((key, len));
                }
                Ok(())
            })
            .await?;
        }
        out.last = Some(last);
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

fn at(space: u64, chunk: &Option<pb::ChunkRef>) -> Result<SortKey, Refusal> {
    let chunk = chunk.as_ref().ok_or_else(|| malformed("a chunk without an id"))?;
    Ok((SpaceId(space), ChunkId { client: ClientId(chunk.client), counter: chunk.counter }))
}

/// Chunks missing in the last round, with the time they were first missed and their group's epoch.
type MissingSince = BTreeMap<ChunkKey, (Instant, PgEpoch)>;

/// Compares until shutdown. `every` is the interval between rounds; zero disables all but the first. `settle` is how
/// long a chunk must stay missing before it is repaired.
pub(crate) async fn run(shared: Arc<Shared>, every: Duration, settle: Duration) {
    let mut seen = MissingSince::new();
    let mut since: Option<Instant> = None;
    loop {
        let due = since.is_none_or(|since| !every.is_zero() && since.elapsed() >= every);
        let wait = if !due && seen.is_empty() {
            every.saturating_sub(since.map_or(Duration::ZERO, |since| since.elapsed()))
        } else if round(&shared, &mut seen, settle).await {
            since = Some(Instant::now());
            shared.healer.compared.fetch_add(1, Ordering::Relaxed);
            if seen.is_empty() { every } else { settle }
        } else {
            RETRY_INTERVAL
        };
        // Always pause, even if the configured interval is zero.
        tokio::time::sleep(wait.max(RETRY_INTERVAL)).await;
    }
}

/// Compares every group whose members are all serving. Returns false if a group is degraded or a member did not answer.
async fn round(shared: &Shared, seen: &mut MissingSince, settle: Duration) -> bool {
    let map = shared.map.get();
    let serves = |member: &weft_core::site::PgMember| member.state == MemberState::Serving;
    let ours = |pg: &&Pg| pg.members.iter().any(|member| member.replica == shared.replica);
    let mut all = map.version > 0;
    for pg in map.pgs.iter().filter(ours) {
        if !pg.members.iter().all(serves) {
            all = false;
            continue;
        }
        match compare_group(shared, pg, map.version, seen, settle).await {
            Ok(()) => {}
            Err(refusal) => {
                tracing::debug!(pg = %pg.id, why = %refusal, "replica comparison failed; will retry");
                all = false;
            }
        }
    }
    all
}

/// Compares one group with each of its other members.
async fn compare_group(
    shared: &Shared,
    pg: &Pg,
    map_version: u64,
    seen: &mut MissingSince,
    settle: Duration,
) -> Result<(), Refusal> {
    let others = pg.members.iter().map(|member| member.replica).filter(|replica| *replica != shared.replica);
    let mut missing = BTreeSet::new();
    for source in others {
        let mut after = None;
        loop {
            if shared.map.pg(pg.id).is_none_or(|now| now.epoch != pg.epoch) {
                return Err(Refusal::StalePlacement { pg: pg.id, epoch: pg.epoch });
            }
            let page = page(shared, pg, Source::complete(source, map_version), after).await?;
            missing.extend(page.missing);
            if page.end || missing.len() >= MAX_MISSING {
                break;
            }
            after = page.last;
        }
    }
    let now = Instant::now();
    let keys: BTreeSet<ChunkKey> = missing.iter().map(|(key, _)| *key).collect();
    seen.retain(|key, (_, epoch)| key.pg != pg.id || (keys.contains(key) && *epoch == pg.epoch));
    let mut lost = Vec::new();
    for (key, len) in missing {
        match seen.get(&key) {
            Some((first, _)) if now.duration_since(*first) >= settle => {
                seen.remove(&key);
                lost.push((key, len));
            }
            Some(_) => {}
            None if seen.len() < MAX_MISSING => drop(seen.insert(key, (now, pg.epoch))),
            None => {}
        }
    }
    for (key, len) in orphans::without_garbage(shared, lost).await {
        shared.healer.report(key, Defect::Missing { len });
    }
    Ok(())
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
