//! A chunk store across many starts on one simulated disk. Segments are tiny, so the store soon has a manifest. A run
//! ends with writes in flight or during the start, by power loss or a kill. Between runs, the index or the disk may be
//! replaced by an older copy. At the end a segment is damaged.
//!
//! Invariants: a start finds every acknowledged put and delete, its totals equal a recount, and a store that cannot
//! read a chunk reports damage without being asked for it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weft_core::checksum::block_sums;
use weft_core::ids::{ChunkId, ClientId, PgId, SpaceId};
use weft_core::refusal::Refusal;
use weft_node::chunk::RecoveryReport;
use weft_node::chunk::index::{ChunkKey, IndexError};
use weft_node::chunk::store::{NewChunk, Store, StoreSettings};
use weft_node::env::{Disk, OpenMode, write_durable};

use super::log::SeededRng;
use super::{Tally, broken};
use crate::disk::{Behaviour, SimDisk};
use crate::index::SimIndexes;
use crate::run::Violation;

const RETAINS: &str = "the chunk store retains acknowledged changes";
const REPORTS: &str = "a damaged segment is reported";
const STARTS: usize = 24;
const CHUNKS: u64 = 48;
const SEGMENT: u64 = 48 << 10;

/// Whether each chunk is present. One whose last change was not acknowledged has no entry.
type Model = BTreeMap<u64, bool>;

/// What outlasts a run.
struct Machine {
    disk: SimDisk,
    indexes: SimIndexes,
    model: Model,
    /// The index may be newer than the disk, and then vouches for a torn write, which is kept as a corrupt chunk.
    is_mixed: bool,
}

struct Simulation<'a> {
    rng: SmallRng,
    tally: &'a mut Tally,
    now: Machine,
    backup: Machine,
}

/// Runs one seed.
pub(super) fn run(seed: u64, tally: &mut Tally) -> Result<(), Violation> {
    let machine = || Machine {
        disk: SimDisk::new(seed, Behaviour::default()),
        indexes: SimIndexes::default(),
        model: (0..CHUNKS).map(|counter| (counter, false)).collect(),
        is_mixed: false,
    };
    let mut sim = Simulation { rng: SmallRng::seed_from_u64(seed ^ 0xc5), tally, now: machine(), backup: machine() };

    if seed.is_multiple_of(4) {
        in_process(sim.fill_the_index_disk())?;
        sim.while_down();
    }
    for _ in 0..STARTS {
        in_process(sim.work())?;
        sim.while_down();
    }
    in_process(sim.damage_a_segment())
}

/// Dropping the runtime ends the store's tasks, as a kill does.
fn in_process(run: impl Future<Output = Result<(), Violation>>) -> Result<(), Violation> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.map_err(unexpected)?.block_on(run)
}

impl Simulation<'_> {
    async fn open(&mut self) -> Result<Store, Violation> {
        let settings = StoreSettings { segment_bytes: SEGMENT, reserve_bytes: 0, ..StoreSettings::default() };
        let rng = Arc::new(SeededRng(Mutex::new(SmallRng::seed_from_u64(self.rng.random()))));
        Store::open(Arc::new(self.now.disk.clone()), &self.now.indexes, rng, settings).await.map_err(unexpected)
    }

    async fn work(&mut self) -> Result<(), Violation> {
        let patience = if self.rng.random_ratio(1, 4) { self.rng.random_range(0..40) } else { 60_000 };
        let Ok(store) = timeout(Duration::from_millis(patience), self.open()).await else {
            self.tally.count("store_starts_interrupted");
            return Ok(());
        };
        let store = Arc::new(store?);
        if store.segments_read() * 2 < self.segments().await?.len() {
            self.tally.count("store_quick_starts");
        }
        self.check(&store).await?;

        for _ in 0..self.rng.random_range(0..12) {
            let full = self.rng.random_ratio(1, 8);
            self.now.disk.behave(Behaviour { full, ..Behaviour::default() });
            self.now.indexes.set_full(full);
            self.change(&store, Duration::from_secs(60)).await;
            if self.rng.random_ratio(1, 3) {
                sleep(Duration::from_millis(self.rng.random_range(0..12_000))).await;
            }
        }
        if let Some(why) = store.facts().failed
            && why != IndexError::full().to_string()
        {
            return Err(unexpected(why));
        }

        self.now.indexes.set_full(false);
        let fault = self.rng.random_range(0..12);
        self.now.disk.behave(Behaviour { fails: fault == 0, full: fault == 1, ..Behaviour::default() });
        let patience = Duration::from_millis(self.rng.random_range(0..12));
        self.change(&store, patience).await;
        if self.rng.random_ratio(1, 3) {
            // This may end at any step of the last commit.
            let _ = timeout(patience, store.shutdown()).await;
        }
        Ok(())
    }

    /// A new store reports that, starts all the same, and recovers by itself.
    async fn fill_the_index_disk(&mut self) -> Result<(), Violation> {
        const NEXT_COMMIT: Duration = Duration::from_secs(40);
        let store = self.open().await?;
        for counter in 0..CHUNKS {
            store.put(chunk(counter)).await.map_err(unexpected)?;
            self.now.model.insert(counter, true);
        }
        sleep(NEXT_COMMIT).await;

        self.now.indexes.set_full(true);
        store.delete(key(0)).await.map_err(unexpected)?;
        self.now.model.insert(0, false);
        store.shutdown().await;
        drop(store);
        // As after a segment was freed without a commit. That may have happened already.
        let _ = self.now.disk.remove(Path::new("chunks/index-untrusted")).await;

        let store = self.open().await?;
        self.check(&store).await?;
        for is_full in [true, false] {
            self.now.indexes.set_full(is_full);
            sleep(NEXT_COMMIT).await;
            if store.facts().failed.is_some() != is_full {
                return Err(unexpected(format!("index disk full: {is_full}; {:?}", store.facts())));
            }
        }
        Ok(())
    }

    /// Puts and deletes a few chunks at once.
    async fn change(&mut self, store: &Arc<Store>, patience: Duration) {
        let first = self.rng.random_range(0..CHUNKS);
        let mut changes = JoinSet::new();
        for counter in first..CHUNKS.min(first + self.rng.random_range(1..8)) {
            let store = store.clone();
            let is_put = self.rng.random_bool(0.6);
            self.now.model.remove(&counter);
            self.tally.steps += 1;
            changes.spawn(async move {
                let done = match is_put {
                    true => store.put(chunk(counter)).await,
                    false => store.delete(key(counter)).await.map(drop),
                };
                done.map(|()| (counter, is_put))
            });
        }
        while let Ok(Some(Ok(acknowledged))) = timeout(patience, changes.join_next()).await {
            self.now.model.extend(acknowledged);
        }
    }

    fn while_down(&mut self) {
        let Simulation { rng, now, backup, .. } = self;
        now.disk.behave(Behaviour::default());
        if rng.random_bool(0.7) {
            now.disk.crash();
            now.indexes.crash(rng);
        }

        match rng.random_range(0..10) {
            0 => {
                now.indexes.copy_from(&backup.indexes);
                now.is_mixed |= backup.is_mixed;
            }
            1 => {
                now.disk.copy_from(&backup.disk);
                now.model = backup.model.clone();
                now.is_mixed = true;
            }
            2..6 => {
                backup.disk.copy_from(&now.disk);
                backup.indexes.copy_from(&now.indexes);
                backup.model = now.model.clone();
                backup.is_mixed = now.is_mixed;
            }
            _ => {}
        }
    }

    async fn check(&mut self, store: &Store) -> Result<(), Violation> {
        let mut recount = BTreeMap::new();
        for counter in 0..CHUNKS {
            let is_present = match store.verify(key(counter)).await {
                Ok(len) => {
                    *recount.entry(key(counter).pg).or_default() += u64::from(len);
                    true
                }
                Err(Refusal::NoChunk) => false,
                Err(Refusal::BadSum { .. }) if self.now.is_mixed && !self.now.model.contains_key(&counter) => {
                    !store.delete(key(counter)).await.map_err(unexpected)?
                }
                Err(why) => return Err(broken(RETAINS, format!("{why}; present: {:?}", self.now.model.get(&counter)))),
            };
            if self.now.model.insert(counter, is_present) == Some(!is_present) {
                return Err(broken(
                    RETAINS,
                    format!("chunk {counter} is {}", if is_present { "back" } else { "gone" }),
                ));
            }
        }

        self.now.is_mixed = false;

        let totals: BTreeMap<PgId, u64> = store.usage_by_pg().iter().map(|(pg, usage)| (*pg, usage.bytes)).collect();
        self.tally.fold(format!("{totals:?}").as_bytes());
        if totals == recount { Ok(()) } else { Err(broken(RETAINS, format!("{totals:?} bytes, not {recount:?}"))) }
    }

    async fn segments(&self) -> Result<Vec<String>, Violation> {
        self.now.disk.list(Path::new("chunks/segments")).await.map_err(unexpected)
    }

    /// Removes a segment, truncates it, or replaces it with another one.
    async fn damage_a_segment(&mut self) -> Result<(), Violation> {
        let store = self.open().await?;
        self.check(&store).await?;
        sleep(Duration::from_secs(1)).await;
        store.shutdown().await;

        let names = self.segments().await?;
        let disk = self.now.disk.clone();
        let mut any = || Path::new("chunks/segments").join(&names[self.rng.random_range(0..names.len())]);
        let victim = any();
        let other = any();
        let (source, len) = [(&victim, 0), (&victim, SEGMENT / 3), (&other, SEGMENT)][self.rng.random_range(0..3)];
        let damage = async {
            let file = disk.open(source, OpenMode::Read).await?;
            let bytes = file.read(0, len.min(file.len()) as usize).await?;
            disk.remove(&victim).await?;
            if len > 0 {
                write_durable(&*disk.open(&victim, OpenMode::Reserve { len }).await?, 0, vec![bytes]).await?;
            }
            std::io::Result::Ok(())
        };
        damage.await.map_err(unexpected)?;

        let store = self.open().await?;
        sleep(Duration::from_secs(30)).await;
        if store.recovery_report() != RecoveryReport::default() {
            self.tally.count("store_damage_reported");
            return Ok(());
        }
        self.check(&store).await.map_err(|violation| broken(REPORTS, violation.what))
    }
}

fn key(counter: u64) -> ChunkKey {
    ChunkKey { pg: PgId(counter as u32 % 3), space: SpaceId(1), chunk: ChunkId { client: ClientId(1), counter } }
}

fn chunk(counter: u64) -> NewChunk {
    let data = Bytes::from(vec![counter as u8 + 1; 1 + counter as usize * 1777 % 9000]);
    NewChunk { key: key(counter), uploader: ClientId(1), sums: block_sums(key(counter).chunk, 0, &data), data }
}

fn unexpected(error: impl Display) -> Violation {
    broken(RETAINS, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pass(seeds: std::ops::Range<u64>) {
        let mut tally = Tally::default();
        let failed: Vec<_> = seeds.filter_map(|seed| Some((seed, run(seed, &mut tally).err()?))).collect();
        assert!(failed.is_empty(), "{failed:?}");
        for event in ["store_quick_starts", "store_starts_interrupted", "store_damage_reported"] {
            assert!(tally.of(event) > 0, "{tally}");
        }
    }

    #[test]
    fn a_few_seeds_pass_and_cover_every_event() {
        pass(0..6);
    }

    #[test]
    #[ignore = "long tier: 200 seeds"]
    fn many_seeds_pass() {
        pass(1000..1200);
    }
}
