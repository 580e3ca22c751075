//! Serves the reads of chunks that this server has no replica of.
//!
//! Clients read a chunk in pieces, and hedge to other members. So all reads of a chunk share one fetch, and the other
//! members ask the one that clients try first. A fetch outlives the reads that wait for it: they get `Busy`, and return.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use weft_core::checksum::block_sums;
use weft_core::ids::ReplicaId;
use weft_core::refusal::Refusal;
use weft_core::site::{MemberState, Pg};
use weft_core::storage::locator::{Located, Location};
use weft_core::storage::{StorageAsk, StorageReply};
use weft_proto::pb::Reach;

use super::Storage;
use super::cache::{Blocks, Cache, Key};
use super::directory::CALL_TIMEOUT;
use super::doorkeeper::Doorkeeper;
use crate::chunk::index::ChunkKey;
use crate::chunk::read_from_member;
use crate::env::Disk;
use crate::settings::ChunkSettings;

/// How long a read waits for a fetch. Callers time out after more than twice that.
const PATIENCE: Duration = Duration::from_secs(2);
/// The most chunks that are being fetched, or wait for their turn.
const MAX_FLIGHTS: usize = 256;
/// The fewest fetches that run at a time.
const MIN_FETCHES: usize = 4;
const TRIM_INTERVAL: Duration = Duration::from_secs(2);
const BUSY: Refusal = Refusal::Busy { retry_after_ms: 20 };

/// How far a fetch has come.
#[derive(Clone, Default)]
struct Flight {
    location: Option<Location>,
    /// Whether it waits for another member.
    is_relayed: bool,
    result: Option<Result<Arc<Blocks>, Refusal>>,
}

pub(crate) struct Reader {
    storage: Arc<Storage>,
    cache: Cache,
    /// Those of tiers, by pool.
    doorkeepers: Mutex<BTreeMap<u64, Doorkeeper>>,
    flights: Mutex<BTreeMap<Key, watch::Receiver<Flight>>>,
    /// The last chunks, for their other pieces if the cache has no room. They are dropped when nothing is being fetched.
    recent: Mutex<VecDeque<(Key, Arc<Blocks>)>>,
    max_recent: usize,
    /// Fetches from outside, and from other members. With one budget, two members could wait for each other.
    fetches: Semaphore,
    relays: Semaphore,
}

impl Reader {
    pub(crate) async fn open(storage: Arc<Storage>, disk: Arc<dyn Disk>, settings: &ChunkSettings) -> Arc<Reader> {
        let concurrency = (settings.max_gets / 2).max(MIN_FETCHES);
        Arc::new(Reader {
            storage,
            cache: Cache::open(disk, (settings.reserve_mib + 2 * settings.segment_mib) << 20).await,
            doorkeepers: Mutex::default(),
            flights: Mutex::default(),
            recent: Mutex::default(),
            max_recent: concurrency,
            fetches: Semaphore::new(concurrency),
            relays: Semaphore::new(concurrency),
        })
    }

    /// Keeps the cache within its budgets, for ever.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut newest = None;
        loop {
            tokio::time::sleep(TRIM_INTERVAL).await;
            let directory = self.storage.directory();
            if directory.version > 0 {
                self.cache.trim(|pool| directory.cache_bytes(pool)).await;
                self.doorkeepers.lock().iter_mut().for_each(|(pool, door)| door.trim(directory.cache_bytes(*pool)));
            }

            let before = std::mem::replace(&mut newest, self.recent.lock().back().map(|(key, _)| *key));
            if before == newest && self.flights.lock().is_empty() {
                self.recent.lock().clear();
                self.doorkeepers.lock().values_mut().for_each(Doorkeeper::end_run);
            }
        }
    }

    /// The blocks that cover `start..end`, as far as the chunk goes.
    ///
    /// # Errors
    /// `NoChunk` if the chunk has no locator, `Busy` while it is on its way, and [`Refusal::offline`].
    pub(crate) async fn read(
        self: &Arc<Self>,
        key: ChunkKey,
        start: u32,
        end: u32,
        reach: Reach,
    ) -> Result<Blocks, Refusal> {
        if !self.storage.is_enabled() {
            return Err(Refusal::NoChunk);
        }

        let id = (key.space, key.chunk);
        if let Some((_, chunk)) = self.recent.lock().iter().find(|(known, _)| *known == id) {
            return Ok(chunk.covering(start, end));
        }
        let is_in_flight = self.flights.lock().contains_key(&id);
        if !is_in_flight && let Some(blocks) = self.cache.read(id, start, end).await {
            return Ok(blocks);
        }

        let mut flight = self.join(key, reach)?;
        // The state tells what became of the wait.
        let _ = tokio::time::timeout(PATIENCE, flight.wait_for(|flight| flight.result.is_some())).await;
        let Flight { location, is_relayed, result } = flight.borrow().clone();
        match result {
            Some(result) => result.map(|chunk| chunk.covering(start, end)),
            // Two members with different maps each take the other for the first.
            None if is_relayed && reach != Reach::Any => Err(Refusal::NotServed { what: "a relayed chunk".into() }),
            None => Err(location.and_then(|location| self.outage(&location)).unwrap_or(BUSY)),
        }
    }

    /// The error for a slow fetch, if its tier is known to be down. Otherwise that is checked.
    fn outage(&self, location: &Location) -> Option<Refusal> {
        let tier = location.tier()?;
        self.storage.request_tier_check();
        self.storage.tier_trouble(tier).map(Refusal::offline)
    }

    /// Drops chunks that are being deleted.
    pub(crate) async fn forget(&self, keys: &[ChunkKey]) {
        let keys: Vec<Key> = keys.iter().map(|key| (key.space, key.chunk)).collect();
        self.recent.lock().retain(|(key, _)| !keys.contains(key));
        self.cache.remove(&keys).await;
    }

    fn join(self: &Arc<Self>, key: ChunkKey, reach: Reach) -> Result<watch::Receiver<Flight>, Refusal> {
        let id = (key.space, key.chunk);
        let mut flights = self.flights.lock();
        if let Some(flight) = flights.get(&id) {
            return Ok(flight.clone());
        }
        if flights.len() >= MAX_FLIGHTS {
            return Err(BUSY);
        }

        let (progress, flight) = watch::channel(Flight::default());
        flights.insert(id, flight.clone());
        let reader = self.clone();
        tokio::spawn(async move {
            let result = reader.load(key, reach, &progress).await;
            reader.flights.lock().remove(&id);
            if let Err(refusal) = result {
                progress.send_modify(|flight| flight.result = Some(Err(refusal)));
            }
        });
        Ok(flight)
    }

    async fn load(&self, key: ChunkKey, reach: Reach, progress: &watch::Sender<Flight>) -> Result<(), Refusal> {
        let located = self.locate(key).await?;
        let location = located.locator.location;
        progress.send_modify(|flight| flight.location = Some(location));

        let (chunk, _turn) = match self.fetch(key, &located, reach, progress).await {
            Ok(fetched) => fetched,
            // The reader's extent map is out of date, and this makes it fetch a new one.
            Err(_) if located.is_freed => return Err(Refusal::NoChunk),
            Err(refusal) => return Err(refusal),
        };
        let chunk = Arc::new(chunk);
        self.remember((key.space, key.chunk), chunk.clone());
        progress.send_modify(|flight| flight.result = Some(Ok(chunk.clone())));

        let pool = location.pool();
        let budget = self.storage.directory().cache_bytes(pool);
        let id = (key.space, key.chunk);
        // A lazy mirror keeps all that was read, for the time when its source is out of reach.
        let is_admitted = location.tier().is_none()
            || self.doorkeepers.lock().entry(pool).or_default().admits(id, located.len, budget);
        if is_admitted {
            self.cache.insert(id, pool, budget, &chunk).await;
        }
        Ok(())
    }

    fn remember(&self, key: Key, chunk: Arc<Blocks>) {
        let mut recent = self.recent.lock();
        if recent.len() == self.max_recent {
            recent.pop_front();
        }
        recent.push_back((key, chunk));
    }

    async fn locate(&self, key: ChunkKey) -> Result<Located, Refusal> {
        // A locator never changes, so any replica that has it will do.
        if let Some(located) = self.storage.locate_here(key.space, key.chunk) {
            return Ok(located);
        }

        let group = self.storage.group_of(key.space).ok_or(Refusal::NoChunk)?;
        let ask = StorageAsk::Locate { space: key.space, chunk: key.chunk };
        match self.storage.ask_leader(group, &ask, CALL_TIMEOUT).await {
            Ok(StorageReply::Located(located)) => located.ok_or(Refusal::NoChunk),
            Ok(_) => Err(weft_proto::storage::unexpected()),
            Err(refusal) => Err(Refusal::NotServed { what: format!("chunk {} for now: {refusal}", key.chunk) }),
        }
    }

    async fn fetch(
        &self,
        key: ChunkKey,
        located: &Located,
        reach: Reach,
        progress: &watch::Sender<Flight>,
    ) -> Result<(Blocks, SemaphorePermit<'_>), Refusal> {
        let first = self.storage.map.pg(key.pg).and_then(|pg| first_member(&pg, key));
        if let Some(first) = first.filter(|first| reach == Reach::Any && *first != self.storage.identity.replica()) {
            progress.send_modify(|flight| flight.is_relayed = true);
            let turn = self.relays.acquire().await.map_err(|_| BUSY)?;
            if let Some(chunk) = self.relay(key, located.len, first).await {
                return Ok((chunk, turn));
            }
            progress.send_modify(|flight| flight.is_relayed = false);
        }

        let turn = self.fetches.acquire().await.map_err(|_| BUSY)?;
        let data = self.storage.fetch(key.space, key.chunk, located).await?;
        Ok((Blocks { offset: 0, sums: block_sums(key.chunk, 0, &data), data, chunk_len: located.len }, turn))
    }

    /// Reads a chunk through another member, for as long as that one is fetching it.
    async fn relay(&self, key: ChunkKey, len: u32, member: ReplicaId) -> Option<Blocks> {
        loop {
            match read_from_member(&self.storage.peers, key, len, member, Reach::Direct).await {
                Ok(chunk) => return Some(Blocks { offset: 0, data: chunk.data, sums: chunk.sums, chunk_len: len }),
                Err(Refusal::Busy { retry_after_ms }) => {
                    tokio::time::sleep(Duration::from_millis(retry_after_ms.into())).await;
                }
                Err(_) => return None,
            }
        }
    }
}

/// The member that clients read a chunk from first.
fn first_member(pg: &Pg, key: ChunkKey) -> Option<ReplicaId> {
    let skipped = key.chunk.counter.checked_rem(pg.members.len() as u64)? as usize;
    let mut rotated = pg.members.iter().cycle().skip(skipped).take(pg.members.len());
    rotated.find(|member| member.state == MemberState::Serving).map(|member| member.replica)
}
