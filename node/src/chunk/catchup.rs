//! Backfill: fetches the chunks that were written while this server was down.
//!
//! From the epoch at which the cluster map lists this server as `Behind`, it receives new chunks like any other member.
//! It is therefore complete for that epoch after one comparison with a serving member that has adopted the same map
//! (`compare::page`: digests first, ids only where they differ), once everything missing has been fetched. A
//! serving member may have lost chunks without knowing it, so all other serving and leaving members are compared too.
//! Backfill waits for one that does not answer, since its completion lets the planner remove that member. A dead one is
//! soon marked down, and backfill then starts again without it.
//!
//! All placement groups are compared before anything is fetched, so that the remaining work is known from the start.
//! Beyond `MAX_MISSING` missing chunks only their count and bytes are kept; they are listed again when their group is
//! fetched.
//!
//! A chunk that cannot be fetched does not block the others: it stays on the missing list and is retried on all
//! members. If every serving member answers and none has an intact copy, the chunk is treated as lost. Backfill then
//! completes without it and hands it to the healer, which keeps retrying and reports it. The other members serve
//! without that chunk too, so no additional read fails, whereas a server that never served again would leave every
//! other chunk of the group one replica short.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::{PgEpoch, PgId, ReplicaId};
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, MemberState, Pg, PgMember};

use super::compare::{self, Page, Source};
use super::digest::SortKey;
use super::fetch::{Fetched, fetch, is_of_failed_disk};
use super::fetch_batch::{Batch, batches, fetch_batch};
use super::index::ChunkKey;
use super::server::Shared;

/// Concurrent chunk fetches.
pub(super) const CONCURRENT_FETCHES: usize = 4;
/// One batch of small chunks is read while another is written.
const CONCURRENT_BATCHES: usize = 2;
/// Maximum number of missing chunks kept in memory. At the limit they are fetched before the comparison continues.
/// Small in tests, so that they reach it.
const MAX_MISSING: usize = if cfg!(test) { 16 } else { 65_536 };
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Backfill progress of this server.
#[derive(Default)]
pub(crate) struct CatchUp {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    groups: BTreeMap<PgId, Progress>,
    tally: BackfillProgress,
}

/// Backfill progress of one placement group.
#[derive(Clone, Debug)]
struct Progress {
    epoch: PgEpoch,
    /// Cursor: all ids up to this one have been compared.
    after: Option<SortKey>,
    /// The comparison has reached the end.
    compared: bool,
    /// Missing chunks that are not fetched yet, with their lengths.
    lacking: BTreeMap<ChunkKey, u32>,
    /// Missing chunks past `after` that were counted but not kept in `lacking`.
    beyond: Option<Count>,
    complete: bool,
}

/// A number of chunks and their total bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Count {
    chunks: u64,
    bytes: u64,
}

impl Count {
    fn of<'a>(lengths: impl Iterator<Item = &'a u32>) -> Count {
        lengths.fold(Count::default(), |count, len| Count {
            chunks: count.chunks + 1,
            bytes: count.bytes + u64::from(*len),
        })
    }

    fn and(self, more: Count) -> Count {
        Count { chunks: self.chunks + more.chunks, bytes: self.bytes + more.bytes }
    }

    fn without(self, less: Count) -> Count {
        let Count { chunks, bytes } = less;
        Count { chunks: self.chunks.saturating_sub(chunks), bytes: self.bytes.saturating_sub(bytes) }
    }
}

impl Progress {
    fn new(epoch: PgEpoch) -> Progress {
        Progress { epoch, after: None, compared: false, lacking: BTreeMap::new(), beyond: None, complete: false }
    }

    /// Records the missing chunks of the next compared page and advances the cursor.
    fn remember(&mut self, page: Page) {
        let found = Count::of(page.missing.iter().map(|(_, len)| len));
        self.beyond = self.beyond.map(|beyond| beyond.without(found));
        self.lacking.extend(page.missing);
        self.after = page.last;
        self.compared = page.end;
    }

    /// The work left to fetch, or `None` until all ids have been compared or counted.
    fn left(&self) -> Option<Count> {
        let beyond = if self.compared { Some(Count::default()) } else { self.beyond };
        Some(Count::of(self.lacking.values()).and(beyond?))
    }
}

/// Backfill progress, for status reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackfillProgress {
    /// Placement groups that are not complete yet.
    pub groups: u64,
    /// Incomplete groups that have not been compared yet. Their missing chunks are not counted here.
    pub unknown: u64,
    /// Chunks still to fetch.
    pub chunks: u64,
    /// Bytes still to fetch.
    pub bytes: u64,
    /// Chunks fetched since this backfill began.
    pub done_chunks: u64,
    /// Bytes fetched since this backfill began.
    pub done_bytes: u64,
    /// When this backfill began.
    pub since: Option<Instant>,
}

impl CatchUp {
    /// Whether this server has every chunk of the group as of `epoch`.
    pub(crate) fn is_complete(&self, pg: PgId, epoch: PgEpoch) -> bool {
        self.state.lock().groups.get(&pg).is_some_and(|progress| progress.complete && progress.epoch == epoch)
    }

    /// Sums the progress of all groups.
    pub(crate) fn tally(&self) -> BackfillProgress {
        let state = self.state.lock();
        let left: Vec<_> = state.groups.values().filter(|progress| !progress.complete).map(Progress::left).collect();
        let known = left.iter().flatten().fold(Count::default(), |sum, count| sum.and(*count));
        BackfillProgress {
            groups: left.len() as u64,
            unknown: left.iter().filter(|left| left.is_none()).count() as u64,
            chunks: known.chunks,
            bytes: known.bytes,
            ..state.tally
        }
    }

    /// Sets the groups that need backfill and drops the state of all others.
    fn begin(&self, behind: &[&Pg]) {
        let state = &mut *self.state.lock();
        state.groups.retain(|id, _| behind.iter().any(|pg| pg.id == *id));
        for pg in behind {
            let known = state.groups.entry(pg.id).or_insert_with(|| Progress::new(pg.epoch));
            // Restart at a new epoch: this server may have been down between the two.
            if known.epoch != pg.epoch {
                *known = Progress::new(pg.epoch);
            }
        }
        if state.groups.values().all(|progress| progress.complete) {
            state.tally = BackfillProgress::default();
        } else if state.tally.since.is_none() {
            state.tally = BackfillProgress { since: Some(Instant::now()), ..BackfillProgress::default() };
        }
    }

    /// Runs `f` on the group's progress, if that is for the group's current epoch.
    fn with_progress<T>(&self, pg: &Pg, f: impl FnOnce(&mut Progress) -> T) -> Option<T> {
        let state = &mut *self.state.lock();
        state.groups.get_mut(&pg.id).filter(|progress| progress.epoch == pg.epoch).map(f)
    }

    /// The cursor at which to continue comparing a group, or `None` if it is done or the missing list is full. While
    /// the group is being fetched (`its_turn`) it may use the whole limit; before that, all groups share the limit.
    fn next_cursor(&self, pg: &Pg, its_turn: bool) -> Option<Option<SortKey>> {
        let state = self.state.lock();
        let progress = state.groups.get(&pg.id).filter(|progress| progress.epoch == pg.epoch)?;
        let remembered = match its_turn {
            true => progress.lacking.len(),
            false => state.groups.values().map(|progress| progress.lacking.len()).sum(),
        };
        (!progress.compared && remembered < MAX_MISSING).then_some(progress.after)
    }

    /// Marks the group complete if it is fully compared and nothing is missing. Returns whether it is complete.
    fn finish(&self, pg: &Pg) -> Option<bool> {
        self.with_progress(pg, |progress| {
            if !progress.complete && progress.compared && progress.lacking.is_empty() {
                progress.complete = true;
                tracing::info!(pg = %pg.id, epoch = %pg.epoch, "backfill complete");
            }
            progress.complete
        })
    }

    /// Removes a chunk from the missing list. `fetched` is its length if it was fetched.
    fn remove_missing(&self, pg: &Pg, key: ChunkKey, fetched: Option<u32>) {
        let state = &mut *self.state.lock();
        if let Some(progress) = state.groups.get_mut(&pg.id).filter(|progress| progress.epoch == pg.epoch) {
            progress.lacking.remove(&key);
        }
        if let Some(bytes) = fetched {
            state.tally.done_chunks += 1;
            state.tally.done_bytes += u64::from(bytes);
        }
    }
}

/// Backfills whenever the cluster map lists this server as `Behind`. Runs until shutdown.
pub(crate) async fn run(shared: Arc<Shared>) {
    let mut maps = shared.map.watch();
    loop {
        let map = maps.borrow_and_update().clone();
        let behind = to_backfill(&map, shared.replica, &shared.catch_up);
        shared.catch_up.begin(&behind);
        let again = if backfill_all(&shared, &map, &behind).await { RECHECK_INTERVAL } else { RETRY_INTERVAL };
        tokio::select! {
            biased;
            changed = maps.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = tokio::time::sleep(again) => {}
        }
    }
}

/// The groups that `replica` must backfill. A group whose serving members have all lost their data has no source, so its
/// backfill could never end; `weft cluster status` reports that loss instead. One that is complete already stays, because
/// the server must go on reporting that it has the only copy.
fn to_backfill<'a>(map: &'a ClusterMap, replica: ReplicaId, catch_up: &CatchUp) -> Vec<&'a Pg> {
    let is_behind = |member: &PgMember| member.replica == replica && member.state == MemberState::Behind;
    let is_source = |member: &PgMember| {
        member.state == MemberState::Serving && map.nodes.iter().any(|node| node.replica() == member.replica)
    };
    let can_end = |pg: &Pg| pg.members.iter().any(is_source) || catch_up.is_complete(pg.id, pg.epoch);
    map.pgs.iter().filter(|pg| pg.members.iter().any(is_behind) && can_end(pg)).collect()
}

/// Compares all groups, then fetches their missing chunks group by group. Returns true if all are complete. Returns
/// early on a newer map, which may list more groups; the progress is kept.
async fn backfill_all(shared: &Shared, map: &ClusterMap, behind: &[&Pg]) -> bool {
    let is_newest = || shared.map.get().version == map.version;
    // Skip groups whose old chunks are being deleted: a comparison would count those as present.
    let is_left = |pg: &&&Pg| shared.leaving.lock().contains(&pg.id);
    for pg in behind.iter().filter(|pg| !is_left(pg)) {
        if let Err(refusal) = compare_group(shared, pg, map.version, false).await {
            tracing::debug!(pg = %pg.id, why = %refusal, "backfill comparison failed; will retry");
        }
        shared.catch_up.finish(pg);
        if !is_newest() {
            return false;
        }
    }
    let mut all_complete = true;
    for pg in behind {
        if is_left(&pg) {
            all_complete = false;
            continue;
        }
        match catch_up(shared, pg, map.version).await {
            Ok(complete) => all_complete &= complete,
            Err(refusal) => {
                tracing::info!(pg = %pg.id, epoch = %pg.epoch, why = %refusal, "backfill failed; will retry");
                all_complete = false;
            }
        }
        if !is_newest() {
            return false;
        }
    }
    all_complete
}

/// Backfills one group. Returns true once this server has every chunk that any member can supply, and false if some
/// chunks are unavailable for now or the epoch has changed.
async fn catch_up(shared: &Shared, pg: &Pg, map_version: u64) -> Result<bool, Refusal> {
    loop {
        match shared.catch_up.finish(pg) {
            Some(false) => {}
            Some(true) => return Ok(true),
            None => return Ok(false),
        }
        let result = compare_group(shared, pg, map_version, true).await;
        if !is_current(shared, pg) {
            return Ok(false);
        }
        // Fetch the chunks found so far even if the comparison failed.
        let left = fetch_missing(shared, pg).await?;
        result?;
        if left > 0 {
            return Ok(false);
        }
    }
}

fn is_current(shared: &Shared, pg: &Pg) -> bool {
    shared.map.pg(pg.id).is_some_and(|now| now.epoch == pg.epoch)
}

/// Continues comparing a group until the end or until the missing list is full. In the latter case, counts the
/// remaining missing chunks once.
async fn compare_group(shared: &Shared, pg: &Pg, map_version: u64, its_turn: bool) -> Result<(), Refusal> {
    let sources = Sources { shared, pg, map_version };
    while let Some(after) = shared.catch_up.next_cursor(pg, its_turn) {
        let page = sources.page(after).await?;
        shared.catch_up.with_progress(pg, |progress| progress.remember(page));
    }
    let unseen = |progress: &mut Progress| progress.left().is_none().then_some(progress.after);
    let Some(Some(mut after)) = shared.catch_up.with_progress(pg, unseen) else { return Ok(()) };
    let mut beyond = Count::default();
    loop {
        let page = sources.page(after).await?;
        beyond = beyond.and(Count::of(page.missing.iter().map(|(_, len)| len)));
        after = page.last;
        if page.end {
            shared.catch_up.with_progress(pg, |progress| progress.beyond = Some(beyond));
            return Ok(());
        }
    }
}

/// The other serving and leaving members of a group.
struct Sources<'a> {
    shared: &'a Shared,
    pg: &'a Pg,
    map_version: u64,
}

impl Sources<'_> {
    /// The union of the members' pages. All must answer, and at least one listing must be complete.
    async fn page(&self, after: Option<SortKey>) -> Result<Page, Refusal> {
        let is_source = |member: &&PgMember| {
            member.replica != self.shared.replica && matches!(member.state, MemberState::Serving | MemberState::Leaving)
        };
        let members: Vec<PgMember> = self.pg.members.iter().filter(is_source).copied().collect();

        let mut pages = Vec::new();
        let mut is_complete = false;
        for member in members {
            if !is_current(self.shared, self.pg) {
                return Err(Refusal::StalePlacement { pg: self.pg.id, epoch: self.pg.epoch });
            }
            match self.page_of(member, after).await {
                Ok((page, source)) => {
                    pages.push(page);
                    is_complete |= !source.is_partial();
                }
                Err(refusal) if is_of_failed_disk(&self.shared.map.get(), member.replica, &refusal) => {}
                Err(refusal) => {
                    let why = format!("cannot compare with node {}: {refusal}", member.replica.node);
                    return Err(Refusal::Unknown { why });
                }
            }
        }

        if !is_complete {
            return Err(Refusal::Unknown { why: format!("no other member of {} has a complete listing", self.pg.id) });
        }
        Ok(Page::union(pages))
    }

    /// A serving member that cannot vouch for its listing, as after a revert, still lists what it has.
    async fn page_of(&self, member: PgMember, after: Option<SortKey>) -> Result<(Page, Source), Refusal> {
        if member.state == MemberState::Serving {
            let source = Source::complete(member.replica, self.map_version);
            match self.compare(source, after).await {
                Err(Refusal::Busy { .. }) => {}
                answer => return answer.map(|page| (page, source)),
            }
        }

        let source = Source::partial(member.replica);
        Ok((self.compare(source, after).await?, source))
    }

    /// Equal running digests spare the walk through a group that has not changed during an outage.
    async fn compare(&self, source: Source, after: Option<SortKey>) -> Result<Page, Refusal> {
        if after.is_none() && compare::difference(self.shared, self.pg.id, source).await? == Some(0) {
            return Ok(Page { end: true, ..Page::default() });
        }
        compare::page(self.shared, self.pg, source, after).await
    }
}

/// Fetches the missing chunks and returns how many are still missing.
///
/// # Errors
/// The local store rejects a write.
async fn fetch_missing(shared: &Shared, pg: &Pg) -> Result<usize, Refusal> {
    fetch_small(shared, pg).await;

    let lacking = shared.catch_up.with_progress(pg, |progress| progress.lacking.clone()).unwrap_or_default();
    let fetches = lacking.into_iter().map(|(key, len)| async move {
        if !is_current(shared, pg) {
            return Ok(1);
        }
        match fetch(shared, pg, key, len).await {
            Fetched::Intact(chunk) => {
                shared.put(chunk).await?;
                shared.catch_up.remove_missing(pg, key, Some(len));
            }
            // Deleted between the listing and the fetch.
            Fetched::Gone => shared.catch_up.remove_missing(pg, key, None),
            Fetched::Unavailable { all_answered: true, .. } if shared.healer.report_lost(key, len) => {
                shared.catch_up.remove_missing(pg, key, None);
            }
            Fetched::Unavailable { why, .. } => {
                tracing::debug!(chunk = %key.chunk, pg = %pg.id, %why, "cannot fetch chunk; will retry");
                return Ok(1);
            }
        }
        Ok(0)
    });
    let mut fetches = stream::iter(fetches).buffer_unordered(CONCURRENT_FETCHES);
    let mut left = 0;
    let mut failed = None;
    while let Some(fetched) = fetches.next().await {
        match fetched {
            Ok(lacking) => left += lacking,
            Err(refusal) => {
                left += 1;
                failed = Some(refusal);
            }
        }
    }
    failed.map_or(Ok(left), Err)
}

/// Fetches small chunks in batches. Whatever fails stays on the missing list.
async fn fetch_small(shared: &Shared, pg: &Pg) {
    let serving = pg.members.iter().filter(|member| member.state == MemberState::Serving);
    let sources: Vec<ReplicaId> = serving.map(|member| member.replica).collect();
    for source in sources {
        let batches = shared.catch_up.with_progress(pg, |progress| batches(&progress.lacking)).unwrap_or_default();
        let copies = stream::iter(batches).map(|batch| copy_batch(shared, pg, batch, source));
        if let Err(why) = copies.buffer_unordered(CONCURRENT_BATCHES).try_collect::<()>().await {
            tracing::debug!(pg = %pg.id, %source, %why, "cannot copy a batch of chunks");
        }
    }
}

async fn copy_batch(shared: &Shared, pg: &Pg, batch: Batch, source: ReplicaId) -> Result<(), Refusal> {
    if !is_current(shared, pg) {
        return Err(Refusal::StalePlacement { pg: pg.id, epoch: pg.epoch });
    }

    let puts = fetch_batch(shared, batch, source).await?.into_iter().map(|chunk| async move {
        let key = chunk.key;
        let len = chunk.data.len() as u32;
        shared.put(chunk).await.map(|()| shared.catch_up.remove_missing(pg, key, Some(len)))
    });
    try_join_all(puts).await.map(drop)
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{Incarnation, NodeId};
    use weft_core::site::{Node, NodeStatus};

    use super::*;

    #[test]
    fn a_backfill_ends_when_its_only_source_is_wiped_but_not_when_it_is_down() {
        let [own, source] = [1, 2].map(|id| Node { id: NodeId(id), incarnation: Incarnation(7), ..Node::default() });
        let replica = own.replica();
        let catch_up = CatchUp::default();
        let members = vec![
            PgMember { replica: source.replica(), state: MemberState::Serving },
            PgMember { replica, state: MemberState::Behind },
        ];
        let pg = Pg { id: PgId(1), factor: 1, epoch: PgEpoch(5), members };
        let mut map = ClusterMap { nodes: vec![own, source], pgs: vec![pg], ..ClusterMap::default() };
        assert_eq!(to_backfill(&map, replica, &catch_up).len(), 1);
        map.nodes[1].status = NodeStatus::Away;
        assert_eq!(to_backfill(&map, replica, &catch_up).len(), 1, "a node that is down may return");
        map.nodes[1].incarnation = Incarnation(8);
        assert_eq!(to_backfill(&map, replica, &catch_up).len(), 0, "a wiped node has no chunks");
        map.nodes.pop();
        assert_eq!(to_backfill(&map, replica, &catch_up).len(), 0, "nor has a removed one");

        catch_up.begin(&[&map.pgs[0]]);
        catch_up.with_progress(&map.pgs[0], |progress| progress.complete = true);
        catch_up.begin(&to_backfill(&map, replica, &catch_up));
        assert!(catch_up.is_complete(PgId(1), PgEpoch(5)), "a copy that was finished in time is still reported");
    }
}
