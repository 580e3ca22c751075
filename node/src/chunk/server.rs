//! The chunk role of a node.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::service::{LayerExt as _, Layered};
use weft_core::ids::{PgEpoch, PgId, ReplicaId};
use weft_core::refusal::Refusal;
use weft_core::site::{MemberState, Pg};
use weft_proto::link::MESSAGE_LIMIT;
use weft_proto::pb::chunk_server::ChunkServer as Grpc;
use weft_proto::rate::RateLimiter;

use super::admission::{Admission, AdmissionControl};
use super::anti_entropy;
use super::catchup::{self, BackfillProgress, CatchUp};
use super::disk_health::{self, DiskHealth};
use super::fencing::Fence;
use super::gather::gather;
use super::heal::{self, Healer};
use super::index::ChunkKey;
use super::low_space::LowSpace;
use super::orphans::{self, Agenda, Span};
use super::scrub::{self, ScrubCounters};
use super::service::{ChunkService, Counters};
use super::store::{NewChunk, OpenError, Store, StoreFacts, StoreSettings};
use crate::env::{Disk, NodeEnv};
use crate::identity::Identity;
use crate::map::SharedMap;
use crate::peers::Peers;
use crate::recovery::Generations;
use crate::settings::ChunkSettings;
use crate::storage::reader::Reader;
use crate::trust::KeyStore;

/// How long a shutdown waits to save the progress of the orphan scan, since the disk may hang.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Stores and serves chunks, backfills missed ones, and repairs corrupt ones.
pub struct ChunkServer {
    pub(super) shared: Arc<Shared>,
    disk: Arc<dyn Disk>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

/// State shared by the tasks and the service of a chunk server.
pub(crate) struct Shared {
    pub(crate) replica: ReplicaId,
    pub(crate) map: SharedMap,
    pub(crate) peers: Peers,
    pub(crate) store: Store,
    pub(crate) fence: Fence,
    pub(crate) admission: AdmissionControl,
    pub(crate) counters: Counters,
    pub(crate) catch_up: CatchUp,
    pub(crate) low_space: Mutex<LowSpace>,
    /// Bytes of the disk that chunks may not use.
    pub(crate) reserve_bytes: u64,
    /// Placement groups that this server has left and whose chunks are being deleted.
    pub(crate) leaving: Mutex<BTreeSet<PgId>>,
    pub(crate) generations: OnceLock<Arc<Generations>>,
    pub(crate) healer: Healer,
    pub(super) disk_health: DiskHealth,
    /// What the orphan scan has yet to check.
    pub(super) agenda: Mutex<Agenda>,
    pub(crate) reread: ScrubCounters,
    /// Rate limit on all copying from other members.
    pub(crate) pace: RateLimiter,
    /// Verifies user capabilities. Unset in a cluster without TLS.
    pub(crate) key_store: OnceLock<Arc<KeyStore>>,
    /// Serves the chunks that have a locator.
    pub(crate) located: OnceLock<Arc<Reader>>,
}

impl Shared {
    /// Stores a chunk locally, and tells the orphan scan and the disk probe.
    pub(super) async fn put(&self, chunk: NewChunk) -> Result<(), Refusal> {
        let span = Span::onwards(chunk.key);
        let bytes = chunk.data.len();
        self.disk_health.request_probe();

        // Before, because a cancelled put may still be stored. After, because a round may have begun meanwhile.
        self.agenda.lock().add(span);
        self.store.put(chunk).await?;
        self.agenda.lock().add(span);

        self.disk_health.note_write(bytes);
        Ok(())
    }
}

/// Scrub, repair and backfill statistics since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChunkHealth {
    /// Chunks scrubbed.
    pub reread: u64,
    /// Bytes scrubbed.
    pub reread_bytes: u64,
    /// Completed rounds of comparison with the other members.
    pub compared: u64,
    /// Chunks found corrupt.
    pub damaged: u64,
    /// Chunks found missing.
    pub missing: u64,
    /// Corrupt or missing chunks that were repaired.
    pub healed: u64,
    /// Corrupt or missing chunks that await repair.
    pub waiting: u64,
    /// Chunks awaiting repair that no member could supply at the last attempt.
    pub unhealed: u64,
    /// Backfill progress after downtime.
    pub catch_up: BackfillProgress,
}

/// The chunk server's part of a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeartbeatFacts {
    /// Capacity of the disk that holds the chunks.
    pub total_bytes: u64,
    /// Free bytes on that disk.
    pub free_bytes: u64,
    /// Total chunk bytes.
    pub chunk_bytes: u64,
    /// Number of chunks.
    pub chunks: u64,
    /// The server accepts no new chunks, because its disk is full or has failed.
    pub full: bool,
    /// The disk error, if the disk has failed.
    pub failed: Option<String>,
    /// How long the server has been low on space: from when it became full until it has enough free space again.
    pub cramped: Option<Duration>,
    /// Placement groups, with their epochs, in which this server is `Behind` and has finished backfill, or is
    /// `Leaving`.
    pub complete: Vec<(PgId, PgEpoch)>,
    /// The map version whose placement epochs this server has adopted.
    pub adopted_map: u64,
}

impl ChunkServer {
    /// Opens the chunk store under the node's data directory (`chunks/`) and starts the background tasks. The server
    /// acknowledges nothing before the first [`grant`](ChunkServer::grant).
    ///
    /// # Errors
    /// The disk fails, or a newer version wrote the directory.
    pub async fn open(
        env: &NodeEnv,
        settings: &ChunkSettings,
        identity: &Identity,
        map: SharedMap,
        peers: Peers,
    ) -> Result<Arc<ChunkServer>, OpenError> {
        let store = StoreSettings {
            folder: PathBuf::from("chunks"),
            segment_bytes: settings.segment_mib << 20,
            reserve_bytes: settings.reserve_mib << 20,
            ..StoreSettings::default()
        };
        let store = Store::open(env.disk.clone(), &*env.indexes, env.dice.clone(), store).await?;
        let agenda = orphans::load(&*env.disk, &store).await;
        let recovery = if store.may_have_lost_chunks() { env.dice.roll() } else { 0 };
        let shared = Arc::new(Shared {
            replica: identity.replica(),
            fence: Fence::new(map.clone(), identity.replica(), env.clock.clone()),
            map,
            peers,
            store,
            admission: AdmissionControl::new(settings),
            counters: Counters::default(),
            catch_up: CatchUp::default(),
            low_space: Mutex::default(),
            reserve_bytes: settings.reserve_mib << 20,
            leaving: Mutex::default(),
            generations: OnceLock::new(),
            healer: Healer::new(),
            disk_health: DiskHealth::new(Duration::from_millis(settings.slow_disk_ms), recovery),
            agenda: Mutex::new(agenda),
            reread: ScrubCounters::default(),
            pace: RateLimiter::new(settings.catch_up_mib_s << 20),
            key_store: OnceLock::new(),
            located: OnceLock::new(),
        });
        let seconds = Duration::from_secs;
        let compare = anti_entropy::run(shared.clone(), seconds(settings.compare_s), seconds(settings.missing_s));
        let mut tasks = vec![
            tokio::spawn(catchup::run(shared.clone())),
            tokio::spawn(heal::run(shared.clone())),
            tokio::spawn(scrub::verify_unlisted(shared.clone())),
            tokio::spawn(compare),
            tokio::spawn(orphans::run(shared.clone(), env.disk.clone(), settings.orphan_scan())),
            tokio::spawn(disk_health::run(shared.clone(), env.disk.clone())),
        ];
        if settings.scrub_mib_s > 0 {
            let pause = seconds(settings.scrub_pause_s);
            tasks.push(tokio::spawn(scrub::run(shared.clone(), env.disk.clone(), settings.scrub_mib_s, pause)));
        }
        Ok(Arc::new(ChunkServer { shared, disk: env.disk.clone(), tasks: Mutex::new(tasks) }))
    }

    /// Requires capabilities for user requests from now on.
    pub fn guard(&self, key_store: Arc<KeyStore>) {
        // Set once, at node startup.
        let _ = self.shared.key_store.set(key_store);
    }

    /// Keeps other members from backfilling from this server while it may lack chunks after a start from an older copy.
    pub(crate) fn watch_reverts(&self, generations: Arc<Generations>) {
        // Set once, at node startup.
        let _ = self.shared.generations.set(generations);
    }

    /// Copies the chunks of a placement group that `member` has and this server lacks.
    ///
    /// # Errors
    /// The member does not answer, or the local store rejects a write.
    pub(crate) async fn gather_from(&self, pg: &Pg, member: ReplicaId) -> Result<(), Refusal> {
        gather(&self.shared, pg, member).await
    }

    /// Follows locators from now on.
    pub(crate) fn read_through(&self, reader: Arc<Reader>) {
        // Set once, at node startup.
        let _ = self.shared.located.set(reader);
    }

    /// The gRPC service.
    pub fn service(&self) -> Layered<Admission<Grpc<ChunkService>>, Grpc<ChunkService>> {
        let service = Grpc::new(ChunkService(self.shared.clone()))
            .max_decoding_message_size(MESSAGE_LIMIT)
            .max_encoding_message_size(MESSAGE_LIMIT);
        self.shared.admission.named_layer(service)
    }

    /// The service for in-process calls from this node.
    pub(crate) fn own_service(&self) -> ChunkService {
        ChunkService(self.shared.clone())
    }

    /// Records a lease from the system group: this server may acknowledge until `until`, provided that its cluster map
    /// is at least `map_version`. `until` is measured from when the answered heartbeat was sent.
    pub fn grant(&self, until: Instant, map_version: u64) {
        self.shared.fence.grant(until, map_version);
    }

    /// Time left on the lease.
    pub fn lease_left(&self) -> Duration {
        self.shared.fence.lease_left()
    }

    /// The state to report in the next heartbeat.
    pub fn heartbeat_facts(&self) -> HeartbeatFacts {
        let store = self.shared.store.facts();
        // Read the map once, after the store's state, so that the reported map version matches the `complete` list.
        let map = self.shared.map.get();
        let done = |pg: &&Pg| {
            let ours = pg.members.iter().find(|member| member.replica == self.shared.replica);
            match ours.map(|member| member.state) {
                Some(MemberState::Behind) => self.shared.catch_up.is_complete(pg.id, pg.epoch),
                // The epoch is adopted, so this server acknowledges nothing more for the group.
                Some(MemberState::Leaving) => true,
                _ => false,
            }
        };
        let complete = map.pgs.iter().filter(done);

        let is_at_reserve = store.space.total_bytes > 0 && store.space.free_bytes < self.shared.reserve_bytes;
        let judged = StoreFacts { full: store.full || is_at_reserve, ..store.clone() };
        let low_space = self.shared.low_space.lock().update(&judged, self.shared.reserve_bytes, Instant::now());
        HeartbeatFacts {
            total_bytes: store.space.total_bytes,
            free_bytes: store.space.free_bytes,
            chunk_bytes: store.chunk_bytes,
            chunks: store.chunks,
            full: store.full,
            failed: store.failed,
            cramped: low_space,
            complete: complete.map(|pg| (pg.id, pg.epoch)).collect(),
            adopted_map: map.version,
        }
    }

    pub(crate) fn disk_health(&self) -> &DiskHealth {
        &self.shared.disk_health
    }

    /// Bytes of the disk that chunks may not use.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.shared.reserve_bytes
    }

    /// Request counters since startup.
    pub fn counters(&self) -> &Counters {
        &self.shared.counters
    }

    /// Blocks found corrupt on disk since startup.
    pub fn checksum_errors(&self) -> u64 {
        self.shared.store.checksum_errors()
    }

    /// Scrub, repair and backfill statistics since startup.
    pub fn health(&self) -> ChunkHealth {
        let Shared { healer, reread, catch_up, .. } = &*self.shared;
        let (waiting, unhealed) = healer.counts();
        ChunkHealth {
            reread: reread.chunks.load(Ordering::Relaxed),
            reread_bytes: reread.bytes.load(Ordering::Relaxed),
            compared: healer.compared.load(Ordering::Relaxed),
            damaged: healer.damaged.load(Ordering::Relaxed),
            missing: healer.missing.load(Ordering::Relaxed),
            healed: healer.healed.load(Ordering::Relaxed),
            waiting,
            unhealed,
            catch_up: catch_up.tally(),
        }
    }

    /// Chunk bytes in the placement groups of which this server is a member. Excludes the copies that remain for a
    /// while after it leaves a group.
    pub fn member_bytes(&self) -> u64 {
        let map = self.shared.map.get();
        let ours = map.pgs.iter().filter(|pg| pg.members.iter().any(|member| member.replica == self.shared.replica));
        ours.map(|pg| self.shared.store.bytes_of(pg.id)).sum()
    }

    /// Chunks that are suspected or known to be corrupt or missing, and are not repaired yet.
    pub fn pending_repairs(&self) -> Vec<ChunkKey> {
        self.shared.healer.pending_repairs()
    }

    /// The underlying store, for tools and tests.
    pub fn store(&self) -> &Store {
        &self.shared.store
    }

    /// Stops accepting chunks, waits for writes in flight and persists the index. Idempotent.
    pub async fn shutdown(&self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            task.abort();
            // Aborted or finished, the task has released its resources.
            let _ = task.await;
        }
        self.shared.store.shutdown().await;
        let _ = tokio::time::timeout(SAVE_TIMEOUT, orphans::save(&self.shared, &*self.disk)).await;
    }
}

impl Drop for ChunkServer {
    fn drop(&mut self) {
        self.tasks.lock().iter().for_each(JoinHandle::abort);
    }
}
