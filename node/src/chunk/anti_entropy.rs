//! Anti-entropy: finds chunks that other members have and this server lacks.
//!
//! A serving member compares each placement group with its other members periodically and right after startup, because
//! a corrupt index or segment may have lost chunks. Each group has its own due time, and waits while it is degraded.
//! The running digests are compared first, and the indexes are walked (`compare`) only if those differ in a new way.
//!
//! A chunk is fetched if two walks, some time apart and at the same epoch with all members serving, find it missing,
//! unless it is garbage that the others have not deleted yet (`orphans`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{PgEpoch, PgId, ReplicaId};
use weft_core::refusal::Refusal;
use weft_core::site::{MemberState, Pg};

use super::compare::{self, Source};
use super::index::ChunkKey;
use super::orphans;
use super::repair_queue::Defect;
use super::server::Shared;

/// Maximum number of a group's missing chunks that are remembered between two walks.
const MAX_MISSING: usize = 16_384;
/// Interval between two looks at the due times, and the first delay after a failure.
const TICK: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// A put or a deletion in flight makes the digests differ for a moment, so they are sampled several times.
const MAX_SAMPLES: u64 = 32;
const SAMPLE_PAUSE: Duration = Duration::from_millis(100);
/// A sample costs about as much as walking this many chunks.
const CHUNKS_PER_SAMPLE: u64 = 256;
/// A running digest shows what was stored, not what the index still returns, so it is trusted only this long.
const WALK_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The comparisons of one placement group.
struct Schedule {
    /// `None` if no further comparison is wanted.
    due: Option<Instant>,
    backoff: Duration,
    walk_due: Instant,
    /// Whether the group was compared in the current round.
    is_compared: bool,
    /// Chunks missing in the last walk, with the time and the epoch at which they were first missed.
    missing: BTreeMap<ChunkKey, (Instant, PgEpoch)>,
    /// Differences from the members' digests in which a walk has found nothing to fetch.
    harmless: BTreeMap<ReplicaId, u64>,
}

/// Compares until shutdown. `every` is the interval for each group; zero disables all comparisons but the first.
/// `settle` is how long a chunk must stay missing before it is repaired.
pub(super) async fn run(shared: Arc<Shared>, every: Duration, settle: Duration) {
    let mut schedules: BTreeMap<PgId, Schedule> = BTreeMap::new();
    loop {
        let map = shared.map.get();
        let is_ours = |pg: &Pg| pg.members.iter().any(|member| member.replica == shared.replica);
        schedules.retain(|id, _| map.pg(*id).is_some_and(is_ours));

        for pg in map.pgs.iter().filter(|pg| is_ours(pg)) {
            let schedule = schedules.entry(pg.id).or_insert_with(Schedule::new);
            let is_whole = pg.members.iter().all(|member| member.state == MemberState::Serving);
            if !is_whole || schedule.due.is_none_or(|due| due > Instant::now()) {
                continue;
            }

            let wait = match schedule.compare(&shared, pg, map.version, settle).await {
                Ok(()) if !schedule.missing.is_empty() => Some(settle),
                Ok(()) => (!every.is_zero()).then_some(every),
                Err(refusal) => {
                    tracing::debug!(pg = %pg.id, why = %refusal, "replica comparison failed; will retry");
                    schedule.backoff = (schedule.backoff * 2).min(every).clamp(TICK, MAX_BACKOFF);
                    Some(schedule.backoff)
                }
            };
            schedule.due = wait.and_then(|wait| Instant::now().checked_add(wait));
        }

        if map.version > 0 && schedules.values().all(|schedule| schedule.is_compared) {
            schedules.values_mut().for_each(|schedule| schedule.is_compared = false);
            shared.healer.compared.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(TICK).await;
    }
}

impl Schedule {
    fn new() -> Schedule {
        Schedule {
            due: Some(Instant::now()),
            backoff: Duration::ZERO,
            walk_due: Instant::now() + WALK_INTERVAL,
            is_compared: false,
            missing: BTreeMap::new(),
            harmless: BTreeMap::new(),
        }
    }

    /// Compares the group with each of its other members.
    async fn compare(&mut self, shared: &Shared, pg: &Pg, map_version: u64, settle: Duration) -> Result<(), Refusal> {
        let must_walk = self.walk_due <= Instant::now();
        let mut harmless = BTreeMap::new();

        // All members answer before any walk, so that retries for a silent one cost little.
        let mut differing = Vec::new();
        for member in pg.members.iter().map(|member| member.replica).filter(|member| *member != shared.replica) {
            let is_harmless = |difference| difference == 0 || self.harmless.get(&member) == Some(&difference);
            match sample(shared, pg.id, Source::complete(member, map_version), is_harmless).await? {
                Some(difference) if is_harmless(difference) && !must_walk => drop(harmless.insert(member, difference)),
                difference => differing.push((member, difference)),
            }
        }

        let mut missing = BTreeMap::new();
        let mut walked = BTreeMap::new();
        for (member, before) in differing {
            let source = Source::complete(member, map_version);
            walk(shared, pg, source, &mut missing).await?;
            if let Some(before) = before
                && compare::difference(shared, pg.id, source).await? == Some(before)
            {
                walked.insert(member, before);
            }
        }

        let is_complete = missing.len() < MAX_MISSING;
        let lost = orphans::without_garbage(shared, self.confirm(missing, pg.epoch, settle)).await;
        if is_complete && lost.is_empty() && self.missing.is_empty() {
            harmless.append(&mut walked);
        }
        for (key, len) in lost {
            shared.healer.report(key, Defect::Missing { len });
        }

        if must_walk && self.missing.is_empty() {
            self.walk_due = Instant::now() + WALK_INTERVAL;
        }
        self.harmless = harmless;
        self.backoff = Duration::ZERO;
        self.is_compared = true;
        Ok(())
    }

    /// Returns the chunks that have been missing for `settle`, and remembers the others.
    fn confirm(&mut self, missing: BTreeMap<ChunkKey, u32>, epoch: PgEpoch, settle: Duration) -> Vec<(ChunkKey, u32)> {
        let now = Instant::now();
        let earlier = std::mem::take(&mut self.missing);

        let mut lost = Vec::new();
        for (key, len) in missing.into_iter().take(MAX_MISSING) {
            match earlier.get(&key).filter(|(_, then)| *then == epoch) {
                Some((first, _)) if now - *first >= settle => lost.push((key, len)),
                seen => drop(self.missing.insert(key, seen.copied().unwrap_or((now, epoch)))),
            }
        }
        lost
    }
}

/// Samples the difference of the running digests until it is harmless, or a walk would have been cheaper.
async fn sample(
    shared: &Shared,
    pg: PgId,
    source: Source,
    is_harmless: impl Fn(u64) -> bool,
) -> Result<Option<u64>, Refusal> {
    let mut retries = (shared.store.usage_of(pg).chunks / CHUNKS_PER_SAMPLE).min(MAX_SAMPLES);
    loop {
        let difference = compare::difference(shared, pg, source).await?;
        if retries == 0 || difference.is_none_or(&is_harmless) {
            return Ok(difference);
        }
        retries -= 1;
        tokio::time::sleep(SAMPLE_PAUSE).await;
    }
}

/// Adds the chunks that a member has and this server lacks to `missing`, until that is full.
async fn walk(shared: &Shared, pg: &Pg, source: Source, missing: &mut BTreeMap<ChunkKey, u32>) -> Result<(), Refusal> {
    let mut after = None;
    loop {
        if shared.map.pg(pg.id).is_none_or(|now| now.epoch != pg.epoch) {
            return Err(Refusal::StalePlacement { pg: pg.id, epoch: pg.epoch });
        }

        let page = compare::page(shared, pg, source, after).await?;
        missing.extend(page.missing);
        if page.end || missing.len() >= MAX_MISSING {
            return Ok(());
        }
        after = page.last;
    }
}
