//! The chunk store of one disk: put, read, list and delete.
//!
//! A put is appended to the active segment, batched with other concurrent writes, and acknowledged once it is durable
//! and indexed. An acknowledged chunk therefore survives a crash, is visible to `get` and `list`, and precedes
//! everything acknowledged later in the same segment.

mod append;
mod files;
mod reader;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use weft_core::broken::{self, Variant};
use weft_core::ids::{ChunkId, ClientId, PgId, SpaceId};
use weft_core::limits::{BLOCK, MAX_CHUNK};
use weft_core::refusal::Refusal;

use self::files::Files;
use self::reader::Caching;
pub use self::reader::{Blocks, ChunkReader};
pub(crate) use self::state::{SegmentState, Spare, State};
use super::completion::{self, CompletedWrite};
use super::format::{
    Body, Decoded, MAX_HEAD, MAX_TOMBSTONES, PAGE, Record, SegmentInstance, Target, Tombstone, head_len, record_len,
};
use super::header_cache::{ChunkHeader, HeaderCache};
use super::index::{ChunkIndex, ChunkIndexes, ChunkKey, ChunkLocation, IndexError};
use super::manifest;
use super::marker::Marker;
use super::recover::{Recovery, RecoveryReport};
use super::segment::{self, UnsealedSegment};
pub use super::usage::PgUsage;
use super::{audit, lifecycle};
use crate::env::{Disk, DiskFile, OpenMode, Rng, Space};

/// Configuration of a [`Store`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreSettings {
    /// The store's directory on the disk.
    pub folder: PathBuf,
    /// Size of a new segment, rounded up to whole pages.
    pub segment_bytes: u64,
    /// Bytes kept free on the disk. No segment for chunks is allocated from this reserve.
    pub reserve_bytes: u64,
    /// Memory for the cache of chunk headers.
    pub head_cache_bytes: usize,
}

impl Default for StoreSettings {
    fn default() -> Self {
        StoreSettings {
            folder: PathBuf::from("chunks"),
            segment_bytes: 256 << 20,
            reserve_bytes: 512 << 20,
            head_cache_bytes: 16 << 20,
        }
    }
}

/// Size of a tombstone-only segment, which is allocated from the reserve when the disk is full.
const TOMBSTONE_SEGMENT_BYTES: u64 = 1 << 20;

impl StoreSettings {
    /// Segments up to this size take only tombstones.
    pub(crate) fn for_deletions(&self) -> u64 {
        (self.segment_bytes / 2).min(TOMBSTONE_SEGMENT_BYTES).next_multiple_of(PAGE)
    }
}

/// Why a store can't be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The disk failed.
    #[error("open chunk store: {what}: {error}")]
    Disk {
        /// The operation that failed.
        what: String,
        /// The I/O error.
        error: std::io::Error,
    },
    /// The index could not be rebuilt.
    #[error("open chunk store: {0}")]
    Index(#[from] IndexError),
    /// A newer version wrote the store.
    #[error("open chunk store: {what} has format version {version}, which this version does not support")]
    Newer {
        /// The file concerned.
        what: String,
        /// Its format version.
        version: u16,
    },
}

/// A chunk to be stored.
#[derive(Clone, Debug)]
pub struct NewChunk {
    /// The chunk's key.
    pub key: ChunkKey,
    /// The client whose session uploads the chunk.
    pub uploader: ClientId,
    /// The data: 1 to [`MAX_CHUNK`] bytes.
    pub data: Bytes,
    /// Checksum of each block, already verified by the caller.
    pub sums: Vec<u32>,
}

/// Usage and write availability of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreFacts {
    /// Capacity and free space of the underlying file system.
    pub space: Space,
    /// Number of chunks.
    pub chunks: u64,
    /// Total chunk bytes.
    pub chunk_bytes: u64,
    /// The store accepts no or almost no more chunks, because the disk is full or has failed.
    pub full: bool,
    /// The disk error, if any. After it no chunk is accepted until a restart, unless the disk only hangs or that of the
    /// index is full.
    pub failed: Option<String>,
}

/// The chunks of one disk.
pub struct Store {
    pub(super) inner: Arc<Inner>,
    /// The start found damage, or followed a crash, after which the loss of a recent segment would not be noticed.
    may_have_lost: AtomicBool,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

/// State shared with the store's tasks: `completion` (indexing and acknowledgement), `lifecycle` and `audit`.
pub(crate) struct Inner {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) rng: Arc<dyn Rng>,
    pub(crate) settings: StoreSettings,
    pub(crate) segments: PathBuf,
    pub(crate) index: Arc<dyn ChunkIndex>,
    /// Held while the index is ahead of `state`. Taken before `state`.
    pub(crate) indexing: Mutex<()>,
    pub(crate) state: Mutex<State>,
    /// The stamp of the last commit. Held during a commit.
    pub(crate) stamp: tokio::sync::Mutex<u64>,
    /// Announces additions to [`State::unlisted`].
    pub(crate) unlisted: Notify,
    /// Segment files that were read at startup.
    segments_read: usize,
    pub(crate) files: Mutex<Files>,
    pub(crate) heads: HeaderCache,
    pub(crate) completed: mpsc::UnboundedSender<CompletedWrite>,
    /// Wakes puts that wait for a segment.
    pub(crate) room: Notify,
    /// Wakes the `lifecycle` task.
    pub(crate) work: Notify,
    pub(crate) bad_sums: AtomicU64,
    /// Chunks deleted.
    pub(crate) deleted: AtomicU64,
    /// Bytes returned to the file system by punching holes and removing segments.
    pub(crate) given_back: AtomicU64,
    pub(crate) closed: AtomicBool,
    pub(crate) recovery: RecoveryReport,
}

/// Exists from the shutdown of a store with a manifest to its next start.
const STOPPED_FILE: &str = "stopped";
/// Read size when verifying a chunk in the background.
const VERIFY_READ_BYTES: u32 = 1 << 20;

impl Store {
    /// Opens the store in a directory of a disk. Returns once the index covers every chunk that was ever acknowledged.
    ///
    /// # Errors
    /// The disk fails, or a newer version wrote the directory.
    pub async fn open(
        disk: Arc<dyn Disk>,
        indexes: &dyn ChunkIndexes,
        rng: Arc<dyn Rng>,
        settings: StoreSettings,
    ) -> Result<Store, OpenError> {
        let segments = settings.folder.join("segments");
        let recovery = Recovery { disk: &*disk, indexes, rng: &*rng, dir: &settings.folder, segments: &segments };
        let mut recovered = Box::pin(recovery.run()).await?;
        let state = &mut recovered.state;
        state.queue_reclaimable();
        let has_manifest = state.manifest.is_kept;
        let follows_crash = has_manifest && disk.remove(&settings.folder.join(STOPPED_FILE)).await.is_err();
        tracing::info!(
            segments = state.segments.len(),
            read = recovered.read,
            chunks = state.usage.chunks,
            "chunk store opened"
        );

        let (completed, completions) = mpsc::unbounded_channel();
        let inner = Arc::new(Inner {
            disk,
            rng,
            heads: HeaderCache::new(settings.head_cache_bytes),
            settings,
            segments,
            index: recovered.index,
            indexing: Mutex::default(),
            state: Mutex::new(recovered.state),
            stamp: recovered.stamp.into(),
            unlisted: Notify::new(),
            segments_read: recovered.read,
            files: Mutex::default(),
            completed,
            room: Notify::new(),
            work: Notify::new(),
            bad_sums: AtomicU64::new(0),
            deleted: AtomicU64::new(0),
            given_back: AtomicU64::new(0),
            closed: AtomicBool::new(false),
            recovery: recovered.recovery,
        });
        let mut tasks = vec![
            tokio::spawn(completion::run(inner.clone(), completions)),
            tokio::spawn(lifecycle::run(inner.clone())),
        ];
        if has_manifest {
            tasks.push(tokio::spawn(audit::run(inner.clone())));
        }
        let may_have_lost = AtomicBool::new(follows_crash || inner.recovery != RecoveryReport::default());
        Ok(Store { inner, may_have_lost, tasks: Mutex::new(tasks) })
    }

    /// Stores a chunk, and returns once it is durable and indexed. Idempotent for the same id and data. A corrupt
    /// copy is replaced, as by [`Store::replace`].
    ///
    /// # Errors
    /// Different data is stored under this id, or the disk is full or has failed.
    pub async fn put(&self, chunk: NewChunk) -> Result<(), Refusal> {
        let len = chunk.data.len() as u64;
        if len == 0 || len > u64::from(MAX_CHUNK) || chunk.sums.len() as u64 != len.div_ceil(u64::from(BLOCK)) {
            return Err(Refusal::Invalid {
                why: format!("a chunk of {len} bytes with {} checksums", chunk.sums.len()),
            });
        }
        let flight = self.lock_chunk(chunk.key).await;
        let mut replaces = None;
        if let Some(place) = self.inner.find(chunk.key)? {
            match self.check_stored(place, &chunk).await {
                Err(Refusal::BadSum { .. } | Refusal::DiskFailed { .. }) => replaces = Some(self.target(place)?),
                checked => return checked,
            }
        }

        let body = Body::Put { uploader: chunk.uploader, len: len as u32, sums: chunk.sums, replaces };
        self.append(vec![flight], Record { key: chunk.key, body }, Some(chunk.data)).await
    }

    /// Checks that the copy at `place` is `chunk`, and intact.
    async fn check_stored(&self, place: ChunkLocation, chunk: &NewChunk) -> Result<(), Refusal> {
        let differs =
            || Refusal::Invalid { why: format!("chunk {} already exists with different data", chunk.key.chunk) };
        if place.len as usize != chunk.data.len() {
            return Err(differs());
        }
        let head = self.inner.head(chunk.key, place).await?;
        if head.sums != chunk.sums {
            return Err(differs());
        }

        let file = self.inner.file(place.segment).await?;
        let reader = ChunkReader { inner: self.inner.clone(), key: chunk.key, head, file };
        reader.read(0, place.len).await.map(drop)
    }

    /// Replaces the corrupt copy at `damaged` with an intact one. Returns false, and stores nothing, if the chunk has
    /// been deleted or replaced in the meantime.
    ///
    /// One record both adds the new copy and supersedes the old one. After a crash, recovery either finds that record
    /// intact and uses the new copy, or keeps the corrupt copy, which is detected and repaired again. The old record's
    /// segment is freed before the new record's, so the corrupt copy can never become live again.
    ///
    /// # Errors
    /// The new copy has a different length, or the disk is full or has failed.
    pub async fn replace(&self, damaged: ChunkLocation, chunk: NewChunk) -> Result<bool, Refusal> {
        let flight = self.lock_chunk(chunk.key).await;
        if self.inner.find(chunk.key)? != Some(damaged) {
            return Ok(false);
        }
        let len = chunk.data.len() as u64;
        if len != u64::from(damaged.len) || chunk.sums.len() as u64 != len.div_ceil(u64::from(BLOCK)) {
            let why = format!("cannot use {len} bytes to replace a chunk of {} bytes", damaged.len);
            return Err(Refusal::Invalid { why });
        }
        let replaces = Some(self.target(damaged)?);
        let body = Body::Put { uploader: chunk.uploader, len: damaged.len, sums: chunk.sums, replaces };
        self.append(vec![flight], Record { key: chunk.key, body }, Some(chunk.data)).await?;
        Ok(true)
    }

    /// Reads and verifies a whole chunk, bypassing the header cache and the page cache. Returns its length.
    ///
    /// # Errors
    /// The chunk is absent or corrupt, or the disk fails.
    pub async fn verify(&self, key: ChunkKey) -> Result<u32, Refusal> {
        let reader = self.stored_reader(key).await?;
        let len = reader.chunk_len();
        let mut at = 0;
        while at < len {
            let end = at.saturating_add(VERIFY_READ_BYTES).min(len);
            reader.read_stored(at, end).await?;
            at = end;
        }
        Ok(len)
    }

    /// A chunk's location, and the checksums from its header. The checksums are `None` if the header is corrupt.
    ///
    /// # Errors
    /// The index is corrupt.
    pub(crate) async fn location_and_sums(
        &self,
        key: ChunkKey,
    ) -> Result<Option<(ChunkLocation, Option<Vec<u32>>)>, Refusal> {
        let Some(place) = self.inner.find(key)? else { return Ok(None) };
        let head = self.inner.head(key, place).await.ok();
        Ok(Some((place, head.map(|head| head.sums.clone()))))
    }

    /// A reference to the record at `place`, for use in a replacement.
    fn target(&self, place: ChunkLocation) -> Result<Target, Refusal> {
        let generation = {
            let state = self.inner.state.lock();
            state.segments.get(&place.segment).map(|known| known.header.instance.generation)
        };
        let Some(generation) = generation else {
            return Err(Refusal::DiskFailed { why: format!("segment {} of a chunk is missing", place.segment) });
        };
        Ok(Target { instance: SegmentInstance { segment: place.segment, generation }, offset: place.offset })
    }

    /// Deletes a chunk. Returns false if it is absent. Its space is reclaimed later.
    ///
    /// # Errors
    /// The disk is full or has failed.
    pub async fn delete(&self, key: ChunkKey) -> Result<bool, Refusal> {
        let flight = self.lock_chunk(key).await;
        let Some(Tombstone { target, len, .. }) = self.inner.voided(key)? else { return Ok(false) };
        self.append(vec![flight], Record { key, body: Body::Delete { target, len } }, None).await?;
        Ok(true)
    }

    /// Deletes many chunks, up to [`MAX_TOMBSTONES`] per tombstone, and skips absent ones. Returns how many were present.
    /// Their space is reclaimed later.
    ///
    /// # Errors
    /// The disk is full or has failed. Some of the chunks may already be deleted.
    pub async fn delete_many(&self, keys: &[ChunkKey]) -> Result<u64, Refusal> {
        if broken::is(Variant::DeletionFeigned) {
            return Ok(keys.len() as u64);
        }
        let mut deleted = 0;
        // Lock each chunk once and in key order, so that concurrent calls cannot deadlock.
        let keys: BTreeSet<ChunkKey> = keys.iter().copied().collect();
        let keys: Vec<ChunkKey> = keys.into_iter().collect();
        for part in keys.chunks(MAX_TOMBSTONES) {
            let mut chunk_locks = Vec::with_capacity(part.len());
            let mut voided = Vec::with_capacity(part.len());
            for key in part {
                let flight = self.lock_chunk(*key).await;
                if let Some(found) = self.inner.voided(*key)? {
                    chunk_locks.push(flight);
                    voided.push(found);
                }
            }
            let record = match voided[..] {
                [] => continue,
                [Tombstone { key, target, len }] => Record { key, body: Body::Delete { target, len } },
                [Tombstone { key, .. }, ..] => Record { key, body: Body::DeleteMany(voided) },
            };
            deleted += chunk_locks.len() as u64;
            self.append(chunk_locks, record, None).await?;
        }
        Ok(deleted)
    }

    /// Opens a chunk for reading.
    ///
    /// # Errors
    /// The chunk is absent, or its header is corrupt.
    pub async fn reader(&self, key: ChunkKey) -> Result<ChunkReader, Refusal> {
        let head = match self.inner.heads.get(key) {
            Some(head) => head,
            None => {
                let place = self.inner.find(key)?.ok_or(Refusal::NoChunk)?;
                self.inner.head(key, place).await?
            }
        };
        let file = self.inner.file(head.place.segment).await?;
        Ok(ChunkReader { inner: self.inner.clone(), key, head, file })
    }

    /// Opens a chunk by the header that the disk holds.
    async fn stored_reader(&self, key: ChunkKey) -> Result<ChunkReader, Refusal> {
        self.inner.heads.remove(key);
        let place = self.inner.find(key)?.ok_or(Refusal::NoChunk)?;
        let head = self.inner.read_head(key, place, Caching::Bypass).await?;
        let file = self.inner.file(place.segment).await?;
        Ok(ChunkReader { inner: self.inner.clone(), key, head, file })
    }

    /// Opens a chunk as a restarted node would. A cached header or descriptor outlives the loss of the original.
    pub(crate) async fn uncached_reader(&self, key: ChunkKey) -> Result<ChunkReader, Refusal> {
        let reader = self.stored_reader(key).await?;

        let path = segment::path(&self.inner.segments, reader.head.place.segment);
        match self.inner.disk.open(&path, OpenMode::Read).await {
            Ok(file) => Ok(ChunkReader { file, ..reader }),
            Err(_) if !self.has(key)? => Err(Refusal::NoChunk),
            Err(error) => Err(disk_failed("open a segment", &error)),
        }
    }

    /// Lists up to `limit` chunks of a placement group in key order, starting after `after`, with their lengths.
    ///
    /// # Errors
    /// The index is corrupt.
    pub fn list(
        &self,
        pg: PgId,
        after: Option<(SpaceId, ChunkId)>,
        limit: usize,
    ) -> Result<Vec<(ChunkKey, u32)>, Refusal> {
        let found = self.inner.index.list(pg, after, limit).map_err(|error| self.inner.index_failed(&error))?;
        Ok(found.into_iter().map(|(key, place)| (key, place.len)).collect())
    }

    /// Whether the store has a chunk.
    ///
    /// # Errors
    /// The index is corrupt.
    pub fn has(&self, key: ChunkKey) -> Result<bool, Refusal> {
        Ok(self.inner.find(key)?.is_some())
    }

    /// Current usage and write availability.
    pub fn facts(&self) -> StoreFacts {
        let state = self.inner.state.lock();
        // Tombstone-only segments do not count as space for chunks.
        let for_chunks = |segment: u64| segment > self.inner.settings.for_deletions();
        let active = state.active.as_ref().filter(|active| for_chunks(active.header.len));
        let room = active.map_or(0, UnsealedSegment::room);
        let spare = state.spares.iter().any(|spare| for_chunks(spare.file.len()));
        let nearly = room < record_len(MAX_CHUNK).max(self.inner.settings.segment_bytes / 8);
        let failed = state.failed.clone().or_else(|| state.stall()).or_else(|| manifest::obstacle(&self.inner, &state));
        StoreFacts {
            space: state.space,
            chunks: state.usage.chunks,
            chunk_bytes: state.usage.bytes,
            full: failed.is_some() || (state.full && !spare && nearly),
            failed,
        }
    }

    /// Chunk bytes of a placement group.
    pub fn bytes_of(&self, pg: PgId) -> u64 {
        self.usage_of(pg).bytes
    }

    /// The running totals of a placement group. They include every acknowledged put and delete.
    pub fn usage_of(&self, pg: PgId) -> PgUsage {
        self.inner.state.lock().usage.of(pg)
    }

    /// The running totals of all placement groups that have chunks here.
    pub fn usage_by_pg(&self) -> BTreeMap<PgId, PgUsage> {
        self.inner.state.lock().usage.pgs.clone()
    }

    /// The corruption found at startup, and the segments found damaged since.
    pub fn recovery_report(&self) -> RecoveryReport {
        let at_startup = self.inner.recovery;
        RecoveryReport { set_aside: at_startup.set_aside + self.inner.state.lock().found_damaged, ..at_startup }
    }

    /// Whether the store may lack chunks that it had before its start, and the cluster has not been told.
    pub(crate) fn may_have_lost_chunks(&self) -> bool {
        self.may_have_lost.load(Ordering::Relaxed)
    }

    /// Until this is called, the next start repeats [`Store::may_have_lost_chunks`].
    pub(crate) fn note_reported(&self) {
        self.may_have_lost.store(false, Ordering::Relaxed);
    }

    /// The number of segment files that were read before the store served.
    pub fn segments_read(&self) -> usize {
        self.inner.segments_read
    }

    /// Blocks that failed checksum verification since startup.
    pub fn checksum_errors(&self) -> u64 {
        self.inner.bad_sums.load(Ordering::Relaxed)
    }

    /// Chunks deleted and bytes returned to the file system since startup.
    pub fn reclaimed(&self) -> (u64, u64) {
        (self.inner.deleted.load(Ordering::Relaxed), self.inner.given_back.load(Ordering::Relaxed))
    }

    /// Stops accepting chunks, waits for writes in flight and persists the index. Idempotent.
    pub async fn shutdown(&self) {
        const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
        self.inner.closed.store(true, Ordering::Release);
        self.inner.room.notify_waiters();
        let deadline = tokio::time::Instant::now() + DRAIN_TIMEOUT;
        while !self.inner.state.lock().chunk_locks.is_empty() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }

        // A commit in progress finishes first. If the disk hangs, the next start replays from the last one.
        let stamp = tokio::time::timeout(DRAIN_TIMEOUT, self.inner.stamp.lock()).await;
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            task.abort();
            // Aborted or finished, the task has released its resources.
            let _ = task.await;
        }

        let Ok(mut stamp) = stamp else { return };
        let save = async {
            if self.inner.state.lock().manifest.is_kept {
                manifest::commit(&self.inner, &mut stamp).await;
                if self.inner.state.lock().is_committed() && !self.may_have_lost_chunks() {
                    // Without it, the next start only causes a check.
                    let _ = self.inner.disk.write_small(&self.inner.settings.folder.join(STOPPED_FILE), &[]).await;
                }
            } else {
                completion::save(&self.inner);
            }
            self.inner.write_due_marker().await;
        };
        if tokio::time::timeout(DRAIN_TIMEOUT, save).await.is_err() {
            tracing::warn!("cannot persist the chunk index: the disk does not answer");
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.tasks.lock().iter().for_each(JoinHandle::abort);
    }
}

impl Inner {
    /// The tombstone entry for a chunk, or `None` if the chunk is absent.
    fn voided(&self, key: ChunkKey) -> Result<Option<Tombstone>, Refusal> {
        let Some(place) = self.find(key)? else { return Ok(None) };
        let state = self.state.lock();
        let Some(known) = state.segments.get(&place.segment) else {
            return Err(Refusal::DiskFailed { why: format!("segment {} of a chunk is missing", place.segment) });
        };
        let target = Target { instance: known.header.instance, offset: place.offset };
        Ok(Some(Tombstone { key, target, len: place.len }))
    }

    pub(crate) fn find(&self, key: ChunkKey) -> Result<Option<ChunkLocation>, Refusal> {
        self.index.get(key).map_err(|error| self.index_failed(&error))
    }

    /// Marks the store as failed after an index read error. That is as serious as a write error, because stored chunks
    /// cannot be found. No writes are accepted until a restart, which rebuilds a corrupt index.
    pub(super) fn index_failed(&self, error: &IndexError) -> Refusal {
        let why = error.to_string();
        let mut state = self.state.lock();
        if state.failed.is_none() {
            tracing::error!(%error, "the chunk index has failed; it will be rebuilt at the next startup");
            state.failed = Some(why.clone());
        }
        state.is_marker_due = true;
        self.work.notify_one();
        Refusal::DiskFailed { why }
    }

    /// Keeps the next start from trusting an index that has failed. Must not run during a commit.
    pub(super) async fn write_due_marker(&self) {
        if !self.state.lock().is_marker_due {
            return;
        }
        match Marker::Failed.write(&*self.disk, &self.settings.folder).await {
            Ok(()) => self.state.lock().is_marker_due = false,
            Err(error) => tracing::debug!(%error, "cannot mark the chunk index as failed; will retry"),
        }
    }

    /// Opens a segment file, or returns it from the cache.
    pub(crate) async fn file(&self, number: u64) -> Result<Arc<dyn DiskFile>, Refusal> {
        if let Some(file) = self.files.lock().get(number) {
            return Ok(file);
        }
        let file = self.disk.open(&segment::path(&self.segments, number), OpenMode::Read).await;
        let file = file.map_err(|error| disk_failed(&format!("open segment {number}"), &error))?;
        self.files.lock().insert(number, file.clone());
        Ok(file)
    }

    /// The header of a chunk, from the cache or the disk.
    async fn head(&self, key: ChunkKey, place: ChunkLocation) -> Result<Arc<ChunkHeader>, Refusal> {
        if let Some(head) = self.heads.get(key).filter(|head| head.place == place) {
            return Ok(head);
        }
        self.read_head(key, place, Caching::Keep).await
    }

    async fn read_head(
        &self,
        key: ChunkKey,
        place: ChunkLocation,
        caching: Caching,
    ) -> Result<Arc<ChunkHeader>, Refusal> {
        let generation = self.state.lock().segments.get(&place.segment).map(|known| known.header.instance.generation);
        let file = self.file(place.segment).await?;
        let bytes = caching.read(&*file, place.offset, head_len(place.len).min(MAX_HEAD)).await;
        let bytes = bytes.map_err(|error| disk_failed(&format!("read segment {}", place.segment), &error))?;
        let instance = SegmentInstance { segment: place.segment, generation: generation.unwrap_or(0) };
        match Record::decode(&bytes, instance, place.offset) {
            Decoded::Valid(Record { key: found, body: Body::Put { uploader, len, sums, .. } })
                if found == key && len == place.len =>
            {
                let head = Arc::new(ChunkHeader::new(place, uploader, sums));
                self.heads.insert(key, head.clone());
                Ok(head)
            }
            _ => Err(self.checksum_error(key, place, "its header")),
        }
    }

    /// Classifies a checksum mismatch. It is corruption unless the chunk was deleted or replaced during the read.
    fn checksum_error(&self, key: ChunkKey, place: ChunkLocation, what: &str) -> Refusal {
        self.heads.remove(key);
        match self.find(key) {
            Ok(None) => return Refusal::NoChunk,
            Ok(Some(found)) if found != place => return Refusal::Busy { retry_after_ms: 1 },
            Ok(Some(_)) => {}
            Err(refusal) => return refusal,
        }
        self.bad_sums.fetch_add(1, Ordering::Relaxed);
        tracing::debug!(chunk = %key.chunk, space = %key.space, segment = place.segment, offset = place.offset, what,
            "chunk is corrupt on disk");
        Refusal::BadSum { what: format!("chunk {}: {what}", key.chunk) }
    }
}

pub(crate) fn disk_failed(what: &str, error: &std::io::Error) -> Refusal {
    Refusal::DiskFailed { why: format!("{what}: {error}") }
}

/// The index directory.
pub(crate) fn index_dir(dir: &Path) -> PathBuf {
    dir.join("index")
}

#[cfg(test)]
mod tests;
