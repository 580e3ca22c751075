//! The leader of a partition: take-over, appends and checkpoints.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use weft_client::{Expect, File, Lock, NO_LEASES_XATTR, Refusal, SetAttr, SetTime};
use weft_core::access::guard::RECENT_SEGMENTS_XATTR;

use super::history::History;
use super::index::Index;
use super::marks::Marks;
use super::producers::Producers;
use super::reader::{self, Reader};
use super::segment::{Checkpoint, INDEX, LOG, Segment, file_name};
use crate::Code;
use crate::batch::{Batch, HEADER_BYTES, OFFSET_BYTES};
use crate::dir::Dir;
use crate::error::{Error, Result, found};
use crate::topic::{Config, Topic};

const LOCK: &str = "lock";
/// A user who can open the lock file can block a gateway of Weft 0.2.1 or earlier.
const LOCK_MODE: u16 = 0o660;
/// Recovery scans at most this much, plus one group of appends.
const CHECKPOINT_BYTES: u64 = 8 << 20;

/// No cluster is stopped, restored and started again within this time.
const RESTORE_TAKES: Duration = Duration::from_millis(250);
const IDLE: Duration = Duration::from_secs(60);
const FORGET_INTERVAL: Duration = Duration::from_secs(60);
const WITNESS_BYTES: u64 = 4 << 10;

/// Each writer is its own lock owner, so that two in one client exclude each other.
static OWNERS: AtomicU64 = AtomicU64::new(1);

/// Holds a partition's lock. After any error, the only call left is [`Writer::close`].
///
/// Its client must [forbid new sessions](weft_client::Client::forbid_new_sessions).
pub struct Writer {
    reader: Arc<Reader>,
    lock: (File, Lock),
    producers: Producers,
    /// When idle producers were last looked for.
    swept: Option<Instant>,
    /// How much of the last segment its checkpoint covers.
    checkpointed: u64,
    /// The offsets below this were given out in another volume.
    floor: i64,
    /// The version of the cluster map up to which `floor` accounts for swaps.
    map_version: u64,
    health: Health,
    witness: Witness,
}

/// Bytes near the end of the last segment. A session can outlive a restore of the cluster from an older copy, and would
/// then append after a hole. These bytes are gone in that case.
struct Witness {
    position: u64,
    bytes: Bytes,
    /// When they were known to be stored.
    seen: Instant,
}

/// `None` if the bytes are in a tier that is down. They are no hole then, and appends need not wait for it.
async fn read_witness(file: &File, position: u64, len: u64) -> Result<Option<Bytes>> {
    match file.read_metadata_at(position, len as usize).await {
        Err(error) if error.refusal().is_some_and(Refusal::is_offline) => Ok(None),
        read => Ok(Some(read?)),
    }
}

/// Spares the search for strict policies' results the segments from `offset` on, unless earlier ones are spared already.
async fn mark_recent(dir: &Dir, offset: i64) -> Result<()> {
    if dir.xattr(dir.ino(), RECENT_SEGMENTS_XATTR).await?.is_some() {
        return Ok(());
    }

    match dir.set_xattr(dir.ino(), RECENT_SEGMENTS_XATTR, file_name(offset, LOG).into()).await {
        // Retention must go on, and the next writer tries again.
        Err(error) if error.is_full() => Ok(()),
        marked => marked,
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Health {
    Good,
    /// The segment is as it was before the last append, but `producers` is not.
    RolledBack,
    /// The client may still commit a part of the last append.
    InDoubt,
}

impl Writer {
    /// Makes a directory an empty partition.
    pub async fn create(dir: &Dir) -> Result<()> {
        dir.set_xattr(dir.ino(), NO_LEASES_XATTR, Bytes::new()).await?;
        dir.create(&file_name(0, LOG), dir.segment_mode()).await.map(drop)
    }

    /// Takes the lock, cuts off a torn tail, and rebuilds the producers' state.
    ///
    /// # Errors
    /// [`Refusal::Locked`] while another writer is alive.
    pub async fn open(dir: Dir) -> Result<Writer> {
        let lock = Lock { owner: OWNERS.fetch_add(1, Ordering::Relaxed), ..Lock::WRITER };
        let file = dir.create(LOCK, LOCK_MODE).await?;
        file.lock(lock, false).await?;

        let recover = async {
            let (full, last) = reader::list(&dir).await?;
            let (last, producers, checkpointed) = Segment::open(&dir, last, true).await?;
            let size = last.file.attr().await?.size;
            if size > last.index.size {
                tracing::warn!(
                    offset = last.index.next_offset,
                    bytes = size - last.index.size,
                    "cutting off a torn batch"
                );
                last.file.truncate(last.index.size).await?;
            }

            let position = last.index.size.saturating_sub(WITNESS_BYTES);
            let bytes = read_witness(&last.file, position, last.index.size - position).await?.unwrap_or_default();
            let witness = Witness { position, bytes, seen: Instant::now() };

            mark_recent(&dir, last.index.next_offset).await?;
            let marks = Marks::read(&dir).await?;
            let map_version = dir.volume.client().cluster_map().version;
            let reader = Arc::new(Reader::new(dir, full, last, marks));
            Ok(Writer {
                reader,
                lock: (file.clone(), lock),
                producers,
                swept: None,
                checkpointed,
                floor: 0,
                map_version,
                health: Health::Good,
                witness,
            })
        };

        let recovered = recover.await;
        if recovered.is_err() {
            file.unlock(lock.kind, lock.owner, lock.span).await?;
        }
        recovered
    }

    /// Skips the offsets that the partition gave out in volumes that this one has replaced, and lets producers be ahead
    /// of a log that has moved. Call it before the first append, and with a consumer's `position` that is past the end.
    pub(crate) fn follow_swaps<'a>(
        &'a mut self,
        topic: &'a Topic,
        index: i32,
        position: Option<i64>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let slot = self.reader.dir.volume.slot_history().await?;
            let history = History::update(topic, index, &self.reader, &slot, position).await?;
            self.map_version = slot.map_version;
            self.producers.expect_gaps(history.moved_at);
            self.floor = history.floor();
            if self.floor <= self.reader.offsets().end {
                return Ok(());
            }

            topic.allow_empty_batches().await?;
            match self.append(&[], &topic.config).await {
                // Consumers and retention must go on. The next append skips the offsets.
                Err(error) if error.is_full() && !self.is_in_doubt() => {
                    self.health = Health::Good;
                    Ok(())
                }
                appended => appended.map(drop),
            }
        })
    }

    /// Sees each append once it is durable.
    pub fn reader(&self) -> &Arc<Reader> {
        &self.reader
    }

    /// Appends batches with one commit. Returns the base offset of each, or why its sequence number is refused.
    pub async fn append(&mut self, batches: &[Batch], config: &Config) -> Result<Vec<Result<i64, Code>>> {
        self.forget_idle_producers().await;
        self.check_witness().await?;
        let size = self.last(|last| last.index.size);
        if size >= config.segment_bytes {
            self.roll().await?;
        } else if size - self.checkpointed >= CHECKPOINT_BYTES {
            self.checkpoint().await?;
        }

        let (file, size, mut next) = self.last(|last| (last.file.clone(), last.index.size, last.index.next_offset));
        let mut gap = Vec::new();
        while next < self.floor {
            let empty = Batch::empty(next)?.extended_to(self.floor)?;
            next = empty.next_offset();
            gap.push(empty);
        }

        let mut results = Vec::new();
        let mut accepted: Vec<_> = gap.iter().map(|empty| (empty.base_offset, empty)).collect();
        for batch in batches {
            let repeat = self.producers.check(batch);
            results.push(repeat.map(|repeat| repeat.unwrap_or(next)));
            if repeat == Ok(None) {
                self.producers.record(batch, next);
                accepted.push((next, batch));
                next = next.saturating_add(batch.width());
            }
        }

        // The segment is open on behalf of the topic's path, and must not outlast a rollback as other open files do.
        // Nor one that was undone, after which `floor` is too low.
        self.reader.dir.volume.fence_file_at(&file, self.map_version);

        self.health = Health::InDoubt;
        if let Err(error) = write(&file, size, &accepted).await {
            // A full disk or quota concerns this partition alone, and must not cost the client its other locks.
            let certain = matches!(error.code(), Code::KafkaStorageError | Code::UnknownTopicOrPartition);
            if error.is_replaced() || certain && file.truncate(size).await.is_ok() {
                self.health = Health::RolledBack;
            }
            return Err(error);
        }

        self.check_witness().await?;
        self.health = Health::Good;

        let mut state = self.reader.state.lock();
        accepted.iter().for_each(|(_, batch)| state.last.index.push(batch));
        if let Some((_, batch)) = accepted.last() {
            let position = state.last.index.size - (batch.bytes().len() - OFFSET_BYTES) as u64;
            let bytes = Bytes::copy_from_slice(&batch.bytes()[OFFSET_BYTES..HEADER_BYTES]);
            self.witness = Witness { position, bytes, seen: Instant::now() };
        }
        Ok(results)
    }

    async fn forget_idle_producers(&mut self) {
        if !self.producers.is_crowded() || self.swept.is_some_and(|swept| swept.elapsed() < FORGET_INTERVAL) {
            return;
        }

        self.swept = Some(Instant::now());
        let now = Box::pin(self.reader.dir.volume.client().cluster_time()).await;
        match now {
            Ok(now) => self.producers.forget_idle(now.secs),
            Err(error) => tracing::debug!(%error, "failed to read the cluster's time"),
        }
    }

    /// Releases the lock, after a checkpoint that spares the next writer its scan.
    ///
    /// # Errors
    /// The lock is still held, because an append is in doubt. Close the client.
    pub async fn close(mut self) -> Result<()> {
        if self.health == Health::InDoubt {
            return Err(Error::new(Code::RequestTimedOut, "the outcome of an append is unknown"));
        }
        if self.health == Health::Good
            && let Err(error) = self.checkpoint().await
        {
            tracing::debug!(%error, "failed to write a checkpoint");
        }
        let (file, lock) = &self.lock;
        Ok(file.unlock(lock.kind, lock.owner, lock.span).await?)
    }

    /// Whether a change with an unknown outcome has left [`Writer::close`] as the only call.
    pub fn is_in_doubt(&self) -> bool {
        self.health == Health::InDoubt
    }

    /// Makes a change that must not take effect under the next writer. If its outcome is unknown, the lock is kept.
    pub(super) async fn fenced<T>(&mut self, change: impl Future<Output = Result<T>>) -> Result<T> {
        let before = std::mem::replace(&mut self.health, Health::InDoubt);
        let result = change.await;
        if result.as_ref().err().is_none_or(|error| error.refusal().is_some()) {
            self.health = before;
        }
        result
    }

    pub(super) async fn mark(&mut self, marks: Marks) -> Result<()> {
        let reader = self.reader.clone();
        if marks != reader.marks() {
            self.fenced(marks.write(&reader.dir)).await?;
            reader.state.lock().marks = marks;
        }
        Ok(())
    }

    fn last<T>(&self, look: impl FnOnce(&Segment) -> T) -> T {
        look(&self.reader.state.lock().last)
    }

    /// Fails if the segment has lost appends. The next writer then scans it, and cuts it off at the hole.
    pub(super) async fn check_witness(&mut self) -> Result<()> {
        let Witness { position, bytes, seen } = &self.witness;
        if bytes.is_empty() || seen.elapsed() < RESTORE_TAKES {
            return Ok(());
        }

        let (base, file) = self.last(|last| (last.base_offset, last.file.clone()));
        file.drop_cache();
        if read_witness(&file, *position, bytes.len() as u64).await?.is_none_or(|stored| stored == *bytes) {
            self.witness.seen = Instant::now();
            return Ok(());
        }

        self.health = Health::InDoubt;
        found(self.reader.dir.remove(&file_name(base, INDEX), Expect::Any).await)?;
        Err(Error::new(Code::NotLeaderOrFollower, "the partition has lost records, as after a restore of the cluster"))
    }

    /// The tail of an idle partition may move to a tier, which a take-over must not depend on.
    pub(super) async fn checkpoint_if_idle(&mut self) -> Result<()> {
        if self.witness.seen.elapsed() < IDLE || self.last(|last| last.index.size) == self.checkpointed {
            return Ok(());
        }
        self.checkpoint().await.or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })
    }

    async fn checkpoint(&mut self) -> Result<()> {
        self.check_witness().await?;
        let (base, index) = self.last(|last| (last.base_offset, last.index.clone()));
        if index.size > self.checkpointed {
            let size = index.size;
            self.save(base, index).await?;
            self.checkpointed = size;
        }
        Ok(())
    }

    pub(super) async fn save(&self, base: i64, index: Index) -> Result<()> {
        let checkpoint = Checkpoint { index, producers: self.producers.clone() };
        self.reader.dir.write_json(&file_name(base, INDEX), Expect::Any, &checkpoint).await.map(drop)
    }

    /// Begins a segment. Its checkpoint comes first, so that the producers' state is never missing.
    pub(super) async fn roll(&mut self) -> Result<()> {
        self.checkpoint().await?;

        // Retention goes by the mtime, which is too early if the writer's clock was behind the cluster's.
        let attr = self.last(|last| last.file.clone()).attr().await?;
        if attr.ctime.is_ahead_of(attr.mtime) {
            self.touch_last().await?;
        }

        let base_offset = self.last(|last| last.index.next_offset);
        self.save(base_offset, Index::empty(base_offset)).await?;

        let reader = self.reader.clone();
        let file = self.fenced(reader.dir.create(&file_name(base_offset, LOG), reader.dir.segment_mode())).await?;
        let mut state = reader.state.lock();
        let full = state.last.clone();
        state.full.insert(full.base_offset, Some(full.index.max_timestamp()));
        state.keep_open(full);
        drop(state);

        self.begin_segment(Segment::empty(base_offset, file));
        Ok(())
    }

    /// Gives the last segment the cluster's time. Setting both times needs only the right to write.
    pub(super) async fn touch_last(&self) -> Result<()> {
        let file = self.last(|last| last.file.clone());
        let touch = SetAttr { atime: Some(SetTime::Now), mtime: Some(SetTime::Now), ..SetAttr::default() };
        file.setattr(&self.reader.dir.cred, touch).await?;
        Ok(())
    }

    pub(super) fn begin_segment(&mut self, segment: Segment) {
        self.reader.state.lock().last = segment;
        self.checkpointed = 0;
        self.witness.bytes.clear();
    }
}

async fn write(file: &File, mut position: u64, batches: &[(i64, &Batch)]) -> Result<()> {
    for (offset, batch) in batches {
        file.write_at(position, Bytes::copy_from_slice(&offset.to_be_bytes())).await?;
        file.write_at(position + OFFSET_BYTES as u64, batch.bytes().slice(OFFSET_BYTES..)).await?;
        position += batch.bytes().len() as u64;
    }
    file.sync().await?;
    // An open file accepts writes after its topic is deleted.
    match file.attr().await?.nlink {
        0 => Err(Error::new(Code::UnknownTopicOrPartition, "the topic was deleted")),
        _ => Ok(()),
    }
}
