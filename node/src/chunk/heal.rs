//! Repair: replaces corrupt or missing chunks with copies from the other members.
//!
//! Corruption is reported by reads, by clients that received bad data, and by the scrubber. Missing chunks are reported
//! by replica comparison and by backfill. Each report is verified first: an intact copy needs no repair, and a deleted
//! chunk stays deleted. The corrupt copy stays live until the good one is durable (`Store::replace`), and is kept as
//! long as no member has a better one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::ids::{PgEpoch, PgId};
use weft_core::refusal::Refusal;

use super::disk_health;
use super::fetch::{Fetched, fetch};
use super::index::ChunkKey;
use super::repair_queue::{Defect, RepairQueue};
use super::server::Shared;

/// Concurrent repairs.
const CONCURRENT_REPAIRS: usize = 4;
/// Maximum sleep between two checks of the queue.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The repair queue, and repair counters since startup.
pub(crate) struct Healer {
    list: Mutex<RepairQueue>,
    /// Queued chunks that cannot be read although the disk works.
    unreadable: Mutex<BTreeSet<ChunkKey>>,
    began: Instant,
    work: Notify,
    pub(crate) damaged: AtomicU64,
    pub(crate) missing: AtomicU64,
    pub(crate) healed: AtomicU64,
    /// Completed rounds of comparison with all other members.
    pub(crate) compared: AtomicU64,
}

impl Healer {
    pub(crate) fn new() -> Healer {
        Healer {
            list: Mutex::default(),
            unreadable: Mutex::default(),
            began: Instant::now(),
            work: Notify::new(),
            damaged: AtomicU64::new(0),
            missing: AtomicU64::new(0),
            healed: AtomicU64::new(0),
            compared: AtomicU64::new(0),
        }
    }

    /// Queues a chunk for verification and repair.
    pub(crate) fn report(&self, key: ChunkKey, defect: Defect) {
        if broken::is(Variant::RotUnhealed) {
            return;
        }
        if self.list.lock().report(key, defect, self.now()) {
            self.count(key, defect);
            self.work.notify_one();
        }
    }

    /// Queues a chunk for repair if the read error indicates corruption. Returns the error for the reader.
    pub(crate) fn on_read_error(&self, key: ChunkKey, refusal: Refusal) -> Refusal {
        match &refusal {
            Refusal::BadSum { .. } => self.report(key, Defect::Damaged),
            // A backfill waits for a failing disk, but must go on past a bad sector or a truncated file.
            Refusal::DiskFailed { why } if self.unreadable.lock().contains(&key) => {
                return Refusal::BadSum { what: format!("chunk {}: {why}", key.chunk) };
            }
            // The whole disk may be failing, or only this sector. A second read will tell.
            Refusal::DiskFailed { .. } => self.report(key, Defect::Suspected),
            _ => {}
        }
        refusal
    }

    /// Checks a queued chunk again at once, since a put has brought an intact copy.
    pub(crate) fn on_stored(&self, key: ChunkKey) {
        if self.list.lock().make_due(key, self.now()) {
            self.work.notify_one();
        }
    }

    /// Queues a missing chunk of which no member has an intact copy. Returns false if the queue is full.
    pub(crate) fn report_lost(&self, key: ChunkKey, len: u32) -> bool {
        let listed = self.list.lock().report_lost(key, len, self.now());
        if listed {
            self.count(key, Defect::Missing { len });
            tracing::error!(chunk = %key.chunk, space = %key.space, pg = %key.pg,
                "cannot fetch chunk: no member has an intact copy");
        }
        listed
    }

    /// The number of chunks awaiting repair, and how many of them have no intact copy on any member.
    pub(crate) fn counts(&self) -> (u64, u64) {
        self.list.lock().counts()
    }

    /// Chunks awaiting verification or repair.
    pub(crate) fn pending_repairs(&self) -> Vec<ChunkKey> {
        self.list.lock().keys()
    }

    fn done(&self, key: ChunkKey) {
        self.list.lock().done(key);
        self.unreadable.lock().remove(&key);
    }

    fn count(&self, key: ChunkKey, defect: Defect) {
        match defect {
            Defect::Suspected => {}
            Defect::Damaged => {
                tracing::warn!(chunk = %key.chunk, space = %key.space, pg = %key.pg, "chunk is corrupt on disk");
                self.damaged.fetch_add(1, Ordering::Relaxed);
            }
            Defect::Missing { .. } => {
                tracing::warn!(chunk = %key.chunk, space = %key.space, pg = %key.pg, "chunk is missing");
                self.missing.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }
}

/// Outcome of one repair attempt.
enum Outcome {
    Healed,
    /// No repair is needed: the chunk is intact, deleted, or does not belong on this server.
    NotNeeded,
    Failed {
        no_intact_copy: bool,
        why: Refusal,
    },
}

/// Repairs queued chunks until shutdown.
pub(crate) async fn run(shared: Arc<Shared>) {
    let healer = &shared.healer;
    let mut maps = shared.map.watch();
    let mut epochs: BTreeMap<PgId, PgEpoch> = BTreeMap::new();
    loop {
        for pg in &maps.borrow_and_update().clone().pgs {
            if epochs.insert(pg.id, pg.epoch) != Some(pg.epoch) {
                healer.list.lock().reset_backoff(pg.id, healer.now());
            }
        }
        let due = healer.list.lock().take_due(CONCURRENT_REPAIRS, healer.now());
        if !due.is_empty() {
            join_all(due.into_iter().map(|(key, defect)| try_one(&shared, key, defect))).await;
            continue;
        }
        let next = healer.list.lock().next_due();
        let wait = next.map_or(RECHECK_INTERVAL, |due| due.saturating_sub(healer.now())).min(RECHECK_INTERVAL);
        tokio::select! {
            biased;
            changed = maps.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = healer.work.notified() => {}
            () = tokio::time::sleep(wait) => {}
        }
    }
}

async fn try_one(shared: &Shared, key: ChunkKey, defect: Defect) {
    let healer = &shared.healer;
    let outcome = match defect {
        Defect::Suspected | Defect::Damaged => repair_corrupt(shared, key).await,
        Defect::Missing { len } => repair_missing(shared, key, len).await,
    };
    match outcome.unwrap_or_else(|why| Outcome::Failed { no_intact_copy: false, why }) {
        Outcome::Healed => {
            healer.healed.fetch_add(1, Ordering::Relaxed);
            healer.done(key);
            tracing::info!(chunk = %key.chunk, space = %key.space, pg = %key.pg, "chunk repaired");
        }
        Outcome::NotNeeded => healer.done(key),
        Outcome::Failed { no_intact_copy, why } => {
            let should_report = healer.list.lock().failed(key, no_intact_copy, healer.now());
            if should_report {
                tracing::error!(chunk = %key.chunk, space = %key.space, pg = %key.pg, %why,
                    "cannot repair chunk: no member has an intact copy; any local copy is kept");
            } else {
                tracing::debug!(chunk = %key.chunk, space = %key.space, pg = %key.pg, %why, "repair failed; will retry");
            }
        }
    }
}

/// Verifies a chunk on disk, and replaces it if it is corrupt.
async fn repair_corrupt(shared: &Shared, key: ChunkKey) -> Result<Outcome, Refusal> {
    let is_unreadable = match shared.store.verify(key).await {
        Ok(_) | Err(Refusal::NoChunk) => return Ok(Outcome::NotNeeded),
        Err(Refusal::BadSum { .. }) => false,
        Err(Refusal::DiskFailed { .. }) => true,
        Err(why) => return Err(why),
    };
    if shared.healer.list.lock().confirmed(key) {
        shared.healer.count(key, Defect::Damaged);
    }
    let Some((place, sums)) = shared.store.location_and_sums(key).await? else { return Ok(Outcome::NotNeeded) };
    // A readable header rules out causes other than the medium, such as a missing file or a lack of descriptors.
    if is_unreadable && sums.is_some() {
        shared.disk_health.note_unreadable(place.segment);
    }
    if is_unreadable && disk_health::is_working(&*shared.store.inner.disk).await {
        shared.healer.unreadable.lock().insert(key);
    }

    let Some(pg) = shared.map.pg(key.pg) else {
        let why = Refusal::Unknown { why: format!("{} is not in the cluster map", key.pg) };
        return Ok(Outcome::Failed { no_intact_copy: true, why });
    };
    match fetch(shared, &pg, key, place.len).await {
        Fetched::Intact(chunk) if sums.is_some_and(|sums| sums != chunk.sums) => {
            let why = format!("another member holds different data for chunk {}", key.chunk);
            Ok(Outcome::Failed { no_intact_copy: true, why: Refusal::BadSum { what: why } })
        }
        Fetched::Intact(chunk) => match shared.store.replace(place, chunk).await? {
            true => Ok(Outcome::Healed),
            // Replaced or deleted concurrently. The next attempt finds out which.
            false => Err(Refusal::Busy { retry_after_ms: 1 }),
        },
        // This server cannot decide that the chunk was deleted, so it keeps its copy.
        Fetched::Gone => Ok(Outcome::Failed { no_intact_copy: true, why: Refusal::NoChunk }),
        Fetched::Unavailable { all_answered, why } => {
            Ok(Outcome::Failed { no_intact_copy: all_answered || pg.members.len() == 1, why })
        }
    }
}

/// Fetches a chunk that is missing on this server.
async fn repair_missing(shared: &Shared, key: ChunkKey, len: u32) -> Result<Outcome, Refusal> {
    if shared.store.has(key)? {
        return Ok(Outcome::NotNeeded);
    }
    let member = |pg: &weft_core::site::Pg| pg.members.iter().any(|member| member.replica == shared.replica);
    let Some(pg) = shared.map.pg(key.pg).filter(member) else { return Ok(Outcome::NotNeeded) };
    match fetch(shared, &pg, key, len).await {
        Fetched::Intact(chunk) => shared.put(chunk).await.map(|()| Outcome::Healed),
        Fetched::Gone => Ok(Outcome::NotNeeded),
        Fetched::Unavailable { all_answered, why } => Ok(Outcome::Failed { no_intact_copy: all_answered, why }),
    }
}
