//! Garbage collection of unreferenced (*freed*) chunks: a group's leader deletes them on all members of their placement
//! groups, then removes their tombstones.
//!
//! Invariants:
//! - A referenced chunk is never deleted. Only freed chunks are considered, and being freed is final: the state machine
//!   rejects a new reference while the tombstone exists. It removes the tombstone only when the uploader, the only
//!   client that could reference the chunk, can no longer do so: its session has ended, or the watermark from its
//!   keep-alives has passed the chunk and is in the records (`weft_core::namespace::garbage`). A commit in flight that
//!   references the chunk is rejected like any later one. So stale reads and loss of leadership are harmless.
//! - Replication never resurrects a deleted chunk. A deletion is complete only when all members are serving or leaving
//!   (neither state copies chunks) and all confirm at the same epoch. A member that joins or returns at a later epoch
//!   copies only from members that have adopted that epoch, and those confirmed earlier. A replica that reappears in
//!   another way (a put delayed beyond the grace period, the disk of a former member) is found by the orphan scan
//!   (`chunk/orphans/`).
//!
//! If a member is down or its disk has failed, the others still delete their replicas, so deletions free space while a
//! node is missing. The tombstone stays until that member has confirmed too.
//!
//! All state here is soft. A new leader waits out the grace period again and repeats deletions, which are idempotent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use tokio::time::Instant;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, ClientId, GroupId, PgId, ReplicaId, SpaceId};
use weft_core::image::hold;
use weft_core::limits::STEP_RECORDS;
use weft_core::namespace::garbage::{self, Freed};
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::site::{MemberState, PgMember};
use weft_core::view::View;

use super::group::Group;
use super::groups::Groups;
use crate::chunk::delete;

/// Interval between passes.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying a deletion that some member did not confirm.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Freed chunks per read, and per delete request.
const PAGE: usize = 512;
/// Maximum pages per pass. The next pass resumes after the last one.
const MAX_PAGES_PER_PASS: usize = 16;
/// Maximum concurrent deletions, each sent to all members of a placement group.
const CONCURRENCY: usize = 4;
/// Maximum entries in each of the in-memory tables. Beyond it, newly freed chunks wait for a free entry, and completed
/// deletions are forgotten and repeated.
const MAX_TRACKED: usize = 200_000;

/// Minimum interval between log entries that record a client's watermark.
const WATERMARK_INTERVAL: Duration = Duration::from_secs(5);

type Key = (SpaceId, ChunkId);

/// A leader's soft state about its group's freed chunks.
#[derive(Default)]
pub(crate) struct GarbageTable {
    /// Chunks in their grace period or retry delay: its start and duration.
    waits: BTreeMap<Key, (Instant, Duration)>,
    /// Chunks deleted on all members, by uploader, as inclusive ranges of counters.
    deleted: BTreeMap<(SpaceId, ClientId), BTreeMap<u64, u64>>,
    ranges: usize,
    /// The last tombstone read.
    cursor: Option<Key>,
    /// When each client's watermark was last proposed.
    watermark_proposed: BTreeMap<(SpaceId, ClientId), Instant>,
    /// The holds in force, and when each was first seen. Only a chunk that was seen freed before all of them is in none
    /// of their images.
    holds: BTreeMap<u64, Instant>,
}

/// The actions due for a page of freed chunks.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Due {
    /// Chunks to delete, by placement group.
    pub(crate) delete: BTreeMap<PgId, Vec<Freed>>,
    /// Chunks that are deleted everywhere and can no longer be referenced: their tombstones can be removed.
    pub(crate) expired: BTreeMap<SpaceId, Vec<ChunkId>>,
    /// For each uploader, the lowest counter that is deleted everywhere but still needs its tombstone.
    pub(crate) kept: BTreeMap<(SpaceId, ClientId), u64>,
}

impl GarbageTable {
    /// Notes the holds that were read together with the next page.
    pub(crate) fn hold(&mut self, ids: &[u64], now: Instant) {
        self.holds = ids.iter().map(|id| (*id, self.holds.get(id).copied().unwrap_or(now))).collect();
    }

    /// The actions due for a page. A chunk is deleted only once this leader has seen it freed for at least `keep`.
    pub(crate) fn due(&mut self, page: &[Freed], now: Instant, keep: Duration) -> Due {
        let held_from = self.holds.values().min().copied();
        let mut due = Due::default();
        for freed in page {
            if self.is_deleted(freed) {
                match freed.ended {
                    true => due.expired.entry(freed.space).or_default().push(freed.chunk),
                    // The page is in key order, so the lowest counter comes first.
                    false => {
                        due.kept.entry((freed.space, freed.chunk.client)).or_insert(freed.chunk.counter);
                    }
                }
                continue;
            }
            let key = (freed.space, freed.chunk);
            let (since, wait) = match self.waits.get(&key) {
                Some(waits) => *waits,
                None if self.waits.len() >= MAX_TRACKED => continue,
                None => *self.waits.entry(key).or_insert((now, keep)),
            };
            if now.saturating_duration_since(since) >= wait && held_from.is_none_or(|held_from| since < held_from) {
                due.delete.entry(freed.pg).or_default().push(*freed);
            }
        }
        due
    }

    /// Records that some member did not confirm a deletion. If the table is more than half full, the chunk gives up its
    /// entry and is picked up again later. Otherwise a long outage of one member would stop the others from deleting
    /// newly freed chunks.
    pub(crate) fn unconfirmed(&mut self, freed: &Freed, now: Instant) {
        let key = (freed.space, freed.chunk);
        if self.waits.len() > MAX_TRACKED / 2 {
            self.waits.remove(&key);
        } else {
            self.waits.insert(key, (now, RETRY_DELAY));
        }
    }

    /// Records that all members have deleted a chunk.
    pub(crate) fn deleted(&mut self, freed: &Freed) {
        self.waits.remove(&(freed.space, freed.chunk));
        if self.is_deleted(freed) {
            return;
        }
        if self.ranges >= MAX_TRACKED {
            self.deleted.clear();
            self.ranges = 0;
        }
        let counter = freed.chunk.counter;
        let ranges = self.deleted.entry((freed.space, freed.chunk.client)).or_default();
        let mut first = counter;
        let mut last = counter;
        let before = ranges.range(..counter).next_back().map(|(first, last)| (*first, *last));
        if let Some((its_first, _)) = before.filter(|(_, its_last)| its_last.checked_add(1) == Some(counter)) {
            first = its_first;
        }
        if let Some(after) = counter.checked_add(1)
            && let Some(its_last) = ranges.remove(&after)
        {
            last = its_last;
            self.ranges -= 1;
        }
        if ranges.insert(first, last).is_none() {
            self.ranges += 1;
        }
    }

    /// Drops the deleted ranges of a client whose tombstones were removed.
    fn drop_ranges(&mut self, space: SpaceId, client: ClientId) {
        // Dropping all ranges is safe: any chunk that still has a tombstone is just deleted again.
        if let Some(ranges) = self.deleted.remove(&(space, client)) {
            self.ranges -= ranges.len();
        }
    }

    /// Whether to propose a client's watermark: only if it makes some tombstone unnecessary, and subject to a rate
    /// limit.
    pub(crate) fn should_propose_watermark(
        &mut self,
        of: (SpaceId, ClientId),
        kept: u64,
        named_below: u64,
        now: Instant,
    ) -> bool {
        if named_below <= kept
            || self
                .watermark_proposed
                .get(&of)
                .is_some_and(|at| now.saturating_duration_since(*at) < WATERMARK_INTERVAL)
        {
            return false;
        }
        if self.watermark_proposed.len() >= MAX_TRACKED {
            self.watermark_proposed.clear();
        }
        self.watermark_proposed.insert(of, now);
        true
    }

    fn is_deleted(&self, freed: &Freed) -> bool {
        let counter = freed.chunk.counter;
        let ranges = self.deleted.get(&(freed.space, freed.chunk.client));
        let stretch = ranges.and_then(|ranges| ranges.range(..=counter).next_back());
        stretch.is_some_and(|(_, last)| *last >= counter)
    }
}

/// Periodically collects the freed chunks of the groups that this node leads.
pub(super) async fn run(node: Weak<Groups>) {
    let mut tables: BTreeMap<GroupId, GarbageTable> = BTreeMap::new();
    loop {
        tokio::time::sleep(PASS_INTERVAL).await;
        let Some(groups) = node.upgrade() else { return };
        let led = groups.led();
        tables.retain(|id, _| led.iter().any(|group| group.id() == *id));
        for group in led {
            let table = tables.entry(group.id()).or_default();
            match run_pass(&groups, &group, table).await {
                Ok(()) | Err(Refusal::NotLeader { .. } | Refusal::Busy { .. }) => {}
                Err(refusal) => tracing::warn!(group = %group.id(), %refusal, "chunk garbage collection failed"),
            }
        }
    }
}

async fn run_pass(groups: &Groups, group: &Group, table: &mut GarbageTable) -> Result<(), Refusal> {
    let mut all = Due::default();
    for _ in 0..MAX_PAGES_PER_PASS {
        let read =
            |view: &dyn View| Ok((garbage::freed(view, table.cursor, PAGE)?, hold::active(view, group.stamp())?));
        let (page, holds) = group.read_local(read)?;
        table.hold(&holds, Instant::now());
        table.cursor = page.last().filter(|_| page.len() == PAGE).map(|last| (last.space, last.chunk));
        let due = table.due(&page, Instant::now(), groups.gc_grace());
        due.delete.into_iter().for_each(|(pg, chunks)| all.delete.entry(pg).or_default().extend(chunks));
        due.expired.into_iter().for_each(|(space, chunks)| all.expired.entry(space).or_default().extend(chunks));
        for (of, lowest) in due.kept {
            all.kept.entry(of).or_insert(lowest);
        }
        if table.cursor.is_none() {
            break;
        }
    }
    for ((space, client), lowest) in std::mem::take(&mut all.kept) {
        let counter = group.sessions().lock().watermark((client, space));
        if table.should_propose_watermark((space, client), lowest, counter, Instant::now()) {
            // The next pass removes the tombstones that this makes unnecessary.
            group.propose(None, Command::NameNoneBelow { client, space, counter }).await?;
        }
    }
    let mut batches: Vec<(PgId, Vec<Freed>)> = Vec::new();
    for (pg, chunks) in std::mem::take(&mut all.delete) {
        batches.extend(chunks.chunks(PAGE).map(|part| (pg, part.to_vec())));
    }
    let batches = batches.into_iter().map(|(pg, chunks)| delete_all(groups, pg, chunks));
    let mut batches = futures::stream::iter(batches).buffer_unordered(CONCURRENCY);
    while let Some((pg, part, result)) = batches.next().await {
        if let Err(why) = result {
            tracing::debug!(group = %group.id(), %pg, %why, "deletion of unreferenced chunks is incomplete; will retry");
            part.iter().for_each(|freed| table.unconfirmed(freed, Instant::now()));
            continue;
        }
        tracing::debug!(group = %group.id(), %pg, chunks = part.len(), "deleted unreferenced chunks");
        for freed in &part {
            table.deleted(freed);
            if freed.ended {
                all.expired.entry(freed.space).or_default().push(freed.chunk);
            }
        }
    }
    for (space, chunks) in all.expired {
        for part in chunks.chunks(STEP_RECORDS) {
            let step = Step::ForgetFreed { space, chunks: part.to_vec() };
            group.propose(None, Command::Step(step)).await?;
        }
        if table.cursor.is_none() {
            let clients: BTreeSet<ClientId> = chunks.iter().map(|chunk| chunk.client).collect();
            clients.into_iter().for_each(|client| table.drop_ranges(space, client));
        }
    }
    Ok(())
}

async fn delete_all(groups: &Groups, id: PgId, chunks: Vec<Freed>) -> (PgId, Vec<Freed>, Result<(), Refusal>) {
    let keys: Vec<Key> = chunks.iter().map(|freed| (freed.space, freed.chunk)).collect();
    let result = delete_replicas(groups, id, &keys).await;
    (id, chunks, result)
}

/// Deletes chunks on each member of a placement group independently. Returns `Ok` only if all members are serving or
/// leaving and confirmed at the same epoch, and that epoch is still the latest known here.
pub(crate) async fn delete_replicas(groups: &Groups, id: PgId, keys: &[Key]) -> Result<(), Refusal> {
    let unknown = || Refusal::Unknown { why: format!("placement group {id} is not in the cluster map") };
    let pg = groups.map().pg(id).ok_or_else(unknown)?;
    // A full server stays in state `Leaving` until it has free space, which it gets only by deleting.
    let may = |member: &PgMember| matches!(member.state, MemberState::Serving | MemberState::Leaving);
    let there: Vec<ReplicaId> = pg.members.iter().filter(|member| may(member)).map(|member| member.replica).collect();
    let asked = there.iter().map(|replica| delete::ask(groups.peers(), *replica, id, pg.epoch, keys));
    join_all(asked).await.into_iter().collect::<Result<(), Refusal>>()?;
    if there.is_empty() || there.len() < pg.members.len() {
        return Err(Refusal::Unknown { why: format!("not all members of placement group {id} are available") });
    }
    match groups.map().pg(id).is_some_and(|now| now.epoch == pg.epoch) {
        true => Ok(()),
        false => Err(Refusal::StalePlacement { pg: id, epoch: pg.epoch }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP: Duration = Duration::from_secs(60);

    fn freed(counter: u64, ended: bool) -> Freed {
        let chunk = ChunkId { client: ClientId(7), counter };
        Freed { space: SpaceId(1), chunk, pg: PgId((counter % 2) as u32), ended }
    }

    #[test]
    fn a_freed_chunk_is_deleted_after_the_grace_period_and_its_tombstone_after_the_session() {
        let start = Instant::now();
        let mut table = GarbageTable::default();
        let page: Vec<Freed> = (0..10).map(|counter| freed(counter, false)).collect();
        assert_eq!(table.due(&page, start, KEEP), Due::default());
        assert_eq!(table.due(&page, start + KEEP / 2, KEEP), Due::default());
        let due = table.due(&page, start + KEEP, KEEP);
        assert_eq!((due.delete[&PgId(0)].len(), due.delete[&PgId(1)].len(), due.expired.len()), (5, 5, 0));
        assert!(due.kept.is_empty(), "not deleted yet");
        table.unconfirmed(&page[4], start + KEEP);
        let due = table.due(&page, start + KEEP + RETRY_DELAY / 2, KEEP);
        assert_eq!(due.delete[&PgId(0)].len(), 4, "an unconfirmed deletion waits for the retry delay");
        page.iter().filter(|freed| freed.chunk.counter != 4).for_each(|freed| table.deleted(freed));
        let due = table.due(&page, start + 2 * KEEP, KEEP);
        assert_eq!(due.delete, BTreeMap::from([(PgId(0), vec![freed(4, false)])]), "one was not confirmed");
        assert_eq!(due.kept.values().copied().collect::<Vec<_>>(), [0], "the others wait for their client's watermark");
        let ended: Vec<Freed> = (0..10).map(|counter| freed(counter, true)).collect();
        let due = table.due(&ended, start + 2 * KEEP, KEEP);
        let all_but_one: Vec<ChunkId> = ended.iter().map(|freed| freed.chunk).filter(|c| c.counter != 4).collect();
        assert_eq!(due.expired, BTreeMap::from([(SpaceId(1), all_but_one)]));
    }

    #[test]
    fn a_hold_keeps_only_the_chunks_that_were_freed_after_it() {
        let start = Instant::now();
        let mut table = GarbageTable::default();
        let page = [freed(0, true), freed(2, true)];
        table.due(&page[..1], start, KEEP);
        table.hold(&[7], start + KEEP / 2);
        table.due(&page, start + KEEP / 2, KEEP);

        table.hold(&[7], start + 2 * KEEP);
        assert_eq!(table.due(&page, start + 2 * KEEP, KEEP).delete[&PgId(0)], page[..1]);
        table.hold(&[8], start + 3 * KEEP);
        assert_eq!(
            table.due(&page, start + 3 * KEEP, KEEP).delete[&PgId(0)],
            page,
            "holds that follow on starve nothing"
        );
    }

    #[test]
    fn a_backlog_for_one_member_does_not_block_new_deletions() {
        let start = Instant::now();
        let mut table = GarbageTable::default();
        let all: Vec<Freed> = (0..=MAX_TRACKED as u64).map(|counter| freed(counter, false)).collect();
        let last = all[MAX_TRACKED];
        let has_last = |due: &Due| due.delete.get(&last.pg).is_some_and(|chunks| chunks.contains(&last));
        table.due(&all, start, KEEP);
        let due = table.due(&all, start + KEEP, KEEP);
        assert_eq!(due.delete.values().map(Vec::len).sum::<usize>(), MAX_TRACKED);
        assert!(!has_last(&due), "the table is full");
        due.delete.values().flatten().for_each(|freed| table.unconfirmed(freed, start + KEEP));
        // The new chunk takes an entry before the evicted ones are seen again.
        table.due(&all[MAX_TRACKED..], start + KEEP, KEEP);
        assert!(has_last(&table.due(&all, start + 2 * KEEP, KEEP)));
    }

    #[test]
    fn watermarks_are_proposed_only_when_useful_and_are_rate_limited() {
        let start = Instant::now();
        let mut table = GarbageTable::default();
        let page: Vec<Freed> = (5..10).map(|counter| freed(counter, false)).collect();
        page.iter().for_each(|freed| table.deleted(freed));
        let of = (SpaceId(1), ClientId(7));
        assert_eq!(table.due(&page, start, KEEP).kept, BTreeMap::from([(of, 5)]));
        assert!(!table.should_propose_watermark(of, 5, 0, start), "the client reported no watermark");
        assert!(!table.should_propose_watermark(of, 5, 5, start), "the client may still reference the first chunk");
        assert!(table.should_propose_watermark(of, 5, 6, start));
        assert!(!table.should_propose_watermark(of, 6, 10, start + WATERMARK_INTERVAL / 2));
        assert!(table.should_propose_watermark(of, 6, 10, start + WATERMARK_INTERVAL));
    }

    #[test]
    fn deleted_chunks_are_merged_into_ranges() {
        let mut table = GarbageTable::default();
        let mut plain = BTreeSet::new();
        for n in 0..3000u64 {
            let counter = n.wrapping_mul(7919) % 1000;
            table.deleted(&freed(counter, false));
            plain.insert(counter);
            let ranges = plain.iter().filter(|counter| !plain.contains(&(**counter + 1))).count();
            assert_eq!(table.ranges, ranges);
            assert_eq!(table.deleted.values().map(BTreeMap::len).sum::<usize>(), ranges);
            for probe in [counter, counter + 1, counter.wrapping_sub(1)] {
                assert_eq!(table.is_deleted(&freed(probe, false)), plain.contains(&probe));
            }
        }
        assert_eq!(table.ranges, 1);
    }
}
