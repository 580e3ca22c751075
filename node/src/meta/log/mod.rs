//! The Raft write-ahead log of a node: one sequence of segment files shared by all its groups.
//!
//! An append only queues records in memory. The disk's writer flushes many appends at once (group commit), and
//! completions arrive in order. Segments are preallocated by writing their full length and are recycled when nothing in
//! them is live, so a durable append changes no file-system metadata. Before a segment is recycled, its live records
//! (votes, purge markers, the few entries of an idle group) are rewritten at the head of the log. Truncation records
//! need not be: they affect only older records, and segments are recycled strictly oldest first.
//!
//! Every record carries a *durability mark*: the position up to which the log was durable when the record was written.
//! Recovery accepts a torn tail only after the highest mark. A missing record before it is corruption, and an error:
//! the node's replicas have lost state that they acknowledged, and must discard their votes (`meta/log_reset.rs`). When
//! appends pause, and at a clean shutdown, an extra record marks the whole log as durable. So corruption can be
//! mistaken for a torn tail only if it hits data written just before a crash, or both the last records and the mark
//! that covers them.
//!
//! Records after the mark may exist only in the page cache: the previous process may have been killed, or its
//! write-back may have failed, in which case Linux never writes the pages, even if a later flush succeeds. So recovery
//! rewrites those records before exposing them. Whatever one recovery finds, every later recovery finds too.
//!
//! The log knows nothing of Raft beyond indexed entries, a vote, truncation and purging.

#[doc(hidden)]
pub mod fuzzing;
mod maintenance;
mod read;
mod record;
mod recover;
mod segment;
mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::ids::GroupId;

use self::record::{FIRST_RECORD, Header, Kind};
use self::state::{ChainLink, Group, PendingRecord, Queued, SharedState, SingletonRecord};
use crate::disk::STALL_TIMEOUT;
use crate::env::{Disk, Rng, WriteDone};

/// Tuning parameters of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogSettings {
    /// Size of a segment file in bytes, up to 1 GiB. An entry must fit into one segment.
    pub segment_bytes: u32,
    /// Size in bytes of the cache of recent entries, shared by all groups.
    pub cache_bytes: usize,
    /// Idle time after which a record is written to mark the last append as durable.
    pub quiet: Duration,
}

impl Default for LogSettings {
    fn default() -> LogSettings {
        LogSettings { segment_bytes: 64 << 20, cache_bytes: 32 << 20, quiet: Duration::from_millis(50) }
    }
}

/// An error in opening or reading the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// An I/O error.
    #[error("{doing}: {why}")]
    Disk {
        /// The operation that failed.
        doing: String,
        /// The kind of the I/O error.
        kind: io::ErrorKind,
        /// Its message.
        why: String,
    },
    /// Durable data is corrupt or missing. All replicas on this node may have lost acknowledged state.
    #[error("the Raft log is corrupt: {segment} at offset {offset}: {what}")]
    Damaged {
        /// Path of the segment.
        segment: String,
        /// Offset within the segment.
        offset: u64,
        /// The defect found.
        what: String,
    },
}

impl From<LogError> for io::Error {
    fn from(error: LogError) -> io::Error {
        let kind = match &error {
            LogError::Disk { kind, .. } => *kind,
            LogError::Damaged { .. } => io::ErrorKind::InvalidData,
        };
        io::Error::new(kind, error)
    }
}

fn disk_error(doing: impl std::fmt::Display) -> impl FnOnce(io::Error) -> LogError {
    let doing = format!("raft log: {doing}");
    move |error| LogError::Disk { doing, kind: error.kind(), why: error.to_string() }
}

/// The first write error. Every later write fails with it.
#[derive(Clone, Debug)]
struct Failed {
    kind: io::ErrorKind,
    why: String,
}

impl Failed {
    fn new(error: &io::Error) -> Failed {
        Failed { kind: error.kind(), why: format!("raft log: {error}") }
    }

    fn error(&self) -> io::Error {
        io::Error::new(self.kind, self.why.clone())
    }
}

/// A summary of one group's state in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// Index of the first entry.
    pub first: Option<u64>,
    /// Index of the last entry.
    pub last: Option<u64>,
    /// The last vote passed to `save_vote`.
    pub vote: Option<Bytes>,
    /// Index and marker of the last `purge_upto`.
    pub purge: Option<(u64, Bytes)>,
}

/// Disk usage and health of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStatus {
    /// Segments in use, excluding the spare and free ones.
    pub segments: usize,
    /// Size of a segment in bytes.
    pub segment_bytes: u64,
    /// Bytes of live records.
    pub live_bytes: u64,
    /// Whether a write has failed. All further writes then fail.
    pub broken: bool,
}

/// The shared log. Dropping it and all group handles closes the files; unacknowledged writes may be lost.
pub struct SegmentLog {
    shared: Arc<Shared>,
    /// The oldest unfinished write, and when [`SegmentLog::failed`] first saw it.
    awaited: Mutex<Option<(u64, Instant)>>,
}

struct Shared {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    rng: Arc<dyn Rng>,
    settings: LogSettings,
    state: Mutex<SharedState>,
    /// Wakes the maintenance task.
    work: Arc<Notify>,
    /// Closed when the maintenance task ends.
    maintenance_done: watch::Receiver<()>,
    /// Free disk space, in bytes, that new segments must not use.
    left_free: AtomicU64,
}

impl SegmentLog {
    /// Opens or creates the log in `dir` with the default settings, and spawns its maintenance task.
    ///
    /// # Errors
    /// [`LogError::Damaged`] if durable data is lost, otherwise an I/O error.
    pub async fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        rng: Arc<dyn Rng>,
    ) -> Result<(Arc<SegmentLog>, BTreeMap<GroupId, LogState>), LogError> {
        SegmentLog::open_with(disk, dir, rng, LogSettings::default()).await
    }

    /// [`SegmentLog::open`] with explicit settings. The segment size may change between runs.
    ///
    /// # Errors
    /// As [`SegmentLog::open`].
    ///
    /// # Panics
    /// If the segment size is below 8 KiB or above 1 GiB.
    pub async fn open_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        rng: Arc<dyn Rng>,
        settings: LogSettings,
    ) -> Result<(Arc<SegmentLog>, BTreeMap<GroupId, LogState>), LogError> {
        let len = settings.segment_bytes;
        assert!(
            (8 << 10..=1 << 30).contains(&len),
            "the log segment size must be between 8 KiB and 1 GiB, not {len} bytes"
        );
        disk.make_folder(dir).await.map_err(disk_error("create the directory"))?;
        let found = recover::recover(&*disk, dir).await?;
        let mut state = SharedState::new(len, settings.cache_bytes, found.next, found.end);
        state.free = found.free;
        for (segment, end) in found.live {
            if state.tail == 0 {
                state.tail = segment.number;
            }
            state.chain.push_back(ChainLink { segment, end, live: 0 });
        }
        for (group, found) in found.groups {
            restore(&mut state, group, found);
        }
        let states = state.groups.iter().map(|(group, found)| (GroupId(*group), found.state())).collect();
        let (tending, maintenance_done) = watch::channel(());
        let shared = Shared {
            disk,
            dir: dir.to_path_buf(),
            rng,
            settings,
            state: Mutex::new(state),
            work: Arc::new(Notify::new()),
            maintenance_done,
            left_free: AtomicU64::new(0),
        };
        let shared = Arc::new(shared);
        // Start a new segment on every open. A torn tail is then never overwritten, and the segment's first record
        // permanently records where recovery ended the log.
        let segment = shared.prepare_segment().await.map_err(disk_error("create a segment"))?;
        {
            let mut state = shared.state.lock();
            state.begin_segment(segment, found.end);
        }
        shared.durable(Vec::new()).await.map_err(disk_error("write the first record of a segment"))?;
        maintenance::start(&shared, tending);
        Ok((Arc::new(SegmentLog { shared, awaited: Mutex::default() }), states))
    }

    /// A handle to one group's log, which is empty if the group is new.
    pub fn group(&self, group: GroupId) -> GroupLog {
        GroupLog { shared: self.shared.clone(), group: group.0 }
    }

    /// Creates new segments only while `bytes` of disk space stay free. Free segments are recycled regardless.
    pub fn leave_free(&self, bytes: u64) {
        self.shared.left_free.store(bytes, Ordering::Relaxed);
    }

    /// Disk usage and health of the log.
    pub fn status(&self) -> LogStatus {
        let state = self.shared.state.lock();
        LogStatus {
            segments: state.chain.len(),
            segment_bytes: u64::from(state.segment_bytes),
            live_bytes: state.chain.iter().map(|link| link.live).sum(),
            broken: state.broken.is_some(),
        }
    }

    /// The write error that made the log fail, or that it hangs. `None` also if the cause was a full disk.
    pub fn failed(&self) -> Option<String> {
        let state = self.shared.state.lock();
        if let Some(failed) = &state.broken {
            return (!crate::disk::is_full(failed.kind)).then(|| failed.why.clone());
        }

        // Each heartbeat comes here, so appends need not read the clock.
        let mut awaited = self.awaited.lock();
        if state.flights.is_empty() && state.queue.is_empty() {
            *awaited = None;
            return None;
        }
        awaited.take_if(|(flight, _)| *flight != state.first_flight);
        let waited = awaited.get_or_insert((state.first_flight, Instant::now())).1.elapsed();
        (waited >= STALL_TIMEOUT).then(|| format!("raft log: writes have made no progress for {} s", waited.as_secs()))
    }

    /// Waits until all earlier appends are durable and covered by a durability mark. The log stays open.
    ///
    /// # Errors
    /// A write failed.
    pub async fn flush(&self) -> io::Result<()> {
        self.shared.durable(Vec::new()).await?;
        self.shared.durable(vec![PendingRecord::mark(None)]).await
    }

    /// Fails the log, unless it has failed already, and waits until no write is in flight. Only then may the directory
    /// be reopened: a late write could hit a segment that has been recycled.
    pub async fn close(&self) {
        const POLL_INTERVAL: Duration = Duration::from_millis(5);
        self.shared.fail(&io::Error::other("the log was closed"));
        self.shared.work.notify_one();
        // Nothing is ever sent; the sender is dropped when the maintenance task ends.
        while self.shared.maintenance_done.clone().changed().await.is_ok() {}
        while !self.shared.state.lock().flights.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Loads a group's recovered state into the in-memory index.
fn restore(state: &mut SharedState, group: u32, found: recover::RecoveredGroup) {
    let mut kept = |index, payload: Bytes, at| {
        let size = record::size(payload.len()).unwrap_or(record::HEAD_BYTES);
        state.live_at(at, i64::from(size));
        SingletonRecord { index, payload, ticket: state.ticket(), at: Some(at) }
    };
    let vote = found.vote.map(|(payload, at)| kept(0, payload, at));
    let purge = found.purge.map(|(index, payload, at)| kept(index, payload, at));
    let first = found.entries.first_key_value().map_or(0, |(index, _)| *index);
    let mut restored = Group { vote, purge, first, entries: VecDeque::with_capacity(found.entries.len()) };
    for (at, len) in found.entries.into_values() {
        state.live_at(at, i64::from(record::size(len as usize).unwrap_or(record::HEAD_BYTES)));
        restored.push(state.ticket(), Some(at), len);
    }
    state.groups.insert(group, restored);
}

impl PendingRecord {
    fn mark(tail: Option<u32>) -> PendingRecord {
        PendingRecord { kind: Kind::Mark, group: 0, index: 0, payload: Bytes::new(), ticket: 0, tail }
    }
}

impl Shared {
    /// Prepares a segment with a new number and salt, recycling a free file if there is one.
    async fn prepare_segment(&self) -> io::Result<segment::Segment> {
        let left_free = self.left_free.load(Ordering::Relaxed);
        if left_free > 0 && self.state.lock().free.is_empty() {
            let free = self.disk.space().await?.free_bytes;
            if free < left_free.saturating_add(self.settings.segment_bytes.into()) {
                let why = format!("{free} bytes are free, of which {left_free} are reserved");
                return Err(io::Error::new(io::ErrorKind::StorageFull, why));
            }
        }
        let (free, header) = {
            let mut state = self.state.lock();
            let number = state.next_segment;
            // 2^32 segments of 64 MiB outlast every disk.
            state.next_segment = number.checked_add(1).expect("segment numbers do not run out");
            // Odd, so that no stamp is zero.
            let salt = if broken::is(Variant::SegmentUnsalted) { 1 } else { self.rng.roll() | 1 };
            (state.free.pop(), Header { segment: number, salt })
        };
        let prepared = segment::prepare(&*self.disk, &self.dir, free, header, self.settings.segment_bytes).await;
        if prepared.is_err()
            && let Some(free) = free
        {
            self.state.lock().free.push(free);
        }
        prepared
    }

    /// Queues the records that `make` builds under the lock, and starts writing them. `done` is called once they are
    /// durable.
    fn submit(
        self: &Arc<Shared>,
        make: impl FnOnce(&mut SharedState) -> io::Result<Vec<PendingRecord>>,
        done: WriteDone,
    ) {
        let mut state = self.state.lock();
        let encoded = match &state.broken {
            Some(broken) => Err(broken.error()),
            None => make(&mut state),
        };
        let records = match encoded {
            Ok(records) => records,
            Err(error) => {
                drop(state);
                return done(Err(error));
            }
        };
        let was_unmarked = state.unmarked;
        let mut done = Some(done);
        let mut records = records.into_iter().peekable();
        while let Some(record) = records.next() {
            let done = if records.peek().is_none() { done.take() } else { None };
            state.queue.push_back(Queued { record: Some(record), done });
        }
        if let Some(done) = done {
            state.queue.push_back(Queued { record: None, done: Some(done) });
        }
        state.place_queued();
        let wake = state.spare.is_none() || !was_unmarked;
        drop(state);
        self.issue();
        if wake {
            self.work.notify_one();
        }
    }

    /// [`Shared::submit`] as a future.
    async fn durable(self: &Arc<Shared>, records: Vec<PendingRecord>) -> io::Result<()> {
        let (done, wait) = oneshot::channel();
        self.submit(
            |_| Ok(records),
            Box::new(move |result| {
                // The caller may have stopped waiting.
                let _ = done.send(result);
            }),
        );
        wait.await.unwrap_or_else(|_| Err(io::Error::other("the disk was shut down")))
    }

    /// Submits the frames in the outbox, in order. The lock is released around each write, because it may complete
    /// inline.
    fn issue(self: &Arc<Shared>) {
        let mut state = self.state.lock();
        if state.issuing {
            return;
        }
        state.issuing = true;
        while let Some(frame) = state.outbox.pop_front() {
            drop(state);
            let shared = self.clone();
            let done = Box::new(move |result| shared.write_completed(frame.flight, result));
            let file = &frame.segment.file;
            let offset = u64::from(frame.at.offset());
            match broken::is(Variant::LogUnflushed) {
                false => file.write_durable(offset, vec![frame.bytes], done),
                true => file.write(offset, vec![frame.bytes], done),
            }
            state = self.state.lock();
        }
        state.issuing = false;
        drop(state);
        self.release();
    }

    fn write_completed(&self, flight: u64, result: io::Result<()>) {
        {
            let mut state = self.state.lock();
            let at = flight.checked_sub(state.first_flight).and_then(|at| usize::try_from(at).ok());
            let flight = at.and_then(|at| state.flights.get_mut(at));
            if let Some(flight) = flight {
                flight.result = Some(result.map_err(|error| Failed::new(&error)));
            }
        }
        self.release();
    }

    /// Runs the callbacks of the durable prefix of the in-flight writes: in order, and from one thread at a time.
    fn release(&self) {
        let mut state = self.state.lock();
        if state.releasing {
            return;
        }
        state.releasing = true;
        loop {
            let mut answers = Vec::new();
            while state.flights.front().is_some_and(|flight| flight.result.is_some()) {
                let Some(flight) = state.flights.pop_front() else { break };
                state.first_flight += 1;
                let result = match (&state.broken, flight.result) {
                    (Some(broken), _) => Err(broken.clone()),
                    (None, Some(result)) => result,
                    (None, None) => Ok(()),
                };
                match &result {
                    Ok(()) => state.durable = state.durable.max(flight.end),
                    Err(failed) => state.broken = Some(failed.clone()),
                }
                answers.extend(flight.callbacks.into_iter().map(|done| (done, result.clone())));
            }
            if let Some(broken) = state.broken.clone() {
                // Fail everything after a failed write: the log must not have holes.
                let waiting = std::mem::take(&mut state.queue);
                answers.extend(waiting.into_iter().filter_map(|queued| Some((queued.done?, Err(broken.clone())))));
            }
            state.evict();
            if answers.is_empty() {
                break;
            }
            drop(state);
            for (done, result) in answers {
                done(result.map_err(|failed| failed.error()));
            }
            state = self.state.lock();
        }
        state.releasing = false;
    }

    /// Puts the log into the failed state.
    fn fail(&self, error: &io::Error) {
        self.state.lock().broken.get_or_insert_with(|| Failed::new(error));
        self.release();
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.work.notify_one();
    }
}

/// A handle to one group's log; clones share it. Calls take effect in call order and are visible to reads before they
/// are durable. Callbacks run in the same order.
#[derive(Clone)]
pub struct GroupLog {
    shared: Arc<Shared>,
    group: u32,
}

impl GroupLog {
    /// Appends entries. Their indexes must be consecutive and must follow the last entry in the log, or the last purged
    /// one, if there is any. `done` is called when they are durable.
    ///
    /// # Errors
    /// Through `done`: `InvalidInput` for an out-of-sequence index or an entry larger than a segment, in which case
    /// nothing was appended; otherwise an I/O error, after which the log accepts no more writes.
    pub fn append(&self, entries: Vec<(u64, Bytes)>, done: WriteDone) {
        let id = self.group;
        self.shared.submit(
            |state| {
                let mut next = state.groups.get(&id).and_then(Group::next);
                for (index, payload) in &entries {
                    if next.is_some_and(|next| next != *index) {
                        let why = format!("group {id}: entry {index} is out of sequence, expected {next:?}");
                        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
                    }
                    if !state.fits(payload.len()) {
                        let why = format!("group {id}: entry {index} of {} bytes is too large", payload.len());
                        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
                    }
                    next = index.checked_add(1);
                }
                let mut records = Vec::with_capacity(entries.len());
                for (index, payload) in entries {
                    let ticket = state.ticket();
                    let group = state.groups.entry(id).or_default();
                    if group.entries.is_empty() {
                        group.first = index;
                    }
                    group.push(ticket, None, payload.len() as u32);
                    state.cache(id, index, ticket, &payload);
                    records.push(PendingRecord { kind: Kind::Entry, group: id, index, payload, ticket, tail: None });
                }
                Ok(records)
            },
            done,
        );
    }

    /// Replaces the vote, which must not exceed 4 KiB.
    ///
    /// # Errors
    /// Through `done`.
    pub fn save_vote(&self, vote: Bytes, done: WriteDone) {
        self.keep(Kind::Vote, 0, vote, done);
    }

    /// Removes the entries after `index`, or all of them for `None`.
    ///
    /// # Errors
    /// Through `done`.
    pub fn truncate_after(&self, index: Option<u64>, done: WriteDone) {
        let group = self.group;
        let end = index.map_or(0, |index| index.saturating_add(1));
        self.shared.submit(
            |state| {
                state.remove_entries(group, None, Some(end));
                Ok(vec![PendingRecord {
                    kind: Kind::Truncate,
                    group,
                    index: end,
                    payload: Bytes::new(),
                    ticket: 0,
                    tail: None,
                }])
            },
            done,
        );
    }

    /// Removes the entries up to and including `index`, and stores the index and `marker` (the last purged log id, at
    /// most 4 KiB). If the log is then empty, the next entry must follow `index`. An index below the previous one is
    /// ignored.
    ///
    /// # Errors
    /// Through `done`.
    pub fn purge_upto(&self, index: u64, marker: Bytes, done: WriteDone) {
        self.keep(Kind::Purge, index, marker, done);
    }

    /// Removes all of the group's state from the log.
    ///
    /// # Errors
    /// Through `done`.
    pub fn erase(&self, done: WriteDone) {
        let group = self.group;
        self.shared.submit(
            |state| {
                state.remove_entries(group, None, Some(0));
                state.keep(group, Kind::Vote, None);
                state.keep(group, Kind::Purge, None);
                state.groups.remove(&group);
                Ok(vec![PendingRecord {
                    kind: Kind::Erase,
                    group,
                    index: 0,
                    payload: Bytes::new(),
                    ticket: 0,
                    tail: None,
                }])
            },
            done,
        );
    }

    /// Reads the entries of the range in order, starting at the first that exists. Stops at `max_bytes` of payload, but
    /// returns at least one entry if there is any.
    ///
    /// # Errors
    /// An I/O error, or [`LogError::Damaged`] for an entry that no longer decodes.
    pub async fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<(u64, Bytes)>, LogError> {
        self.shared.read(self.group, range, max_bytes).await
    }

    /// A summary of the group's state.
    pub fn state(&self) -> LogState {
        self.shared.state.lock().groups.get(&self.group).map(Group::state).unwrap_or_default()
    }

    /// The number of entries after `index`, and their payload bytes.
    pub(crate) fn size_after(&self, index: u64) -> (u64, u64) {
        self.shared.state.lock().groups.get(&self.group).and_then(|group| group.size_after(index)).unwrap_or_default()
    }

    fn keep(&self, kind: Kind, index: u64, payload: Bytes, done: WriteDone) {
        let group = self.group;
        self.shared.submit(
            |state| {
                if payload.len() > FIRST_RECORD as usize {
                    let why = format!("group {group}: a vote or marker of {} bytes is too large", payload.len());
                    return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
                }
                if kind == Kind::Purge
                    && let Some(found) = state.groups.get(&group)
                {
                    if found.purge.as_ref().is_some_and(|purge| purge.index > index) {
                        return Ok(Vec::new());
                    }
                    if found.last().is_some() && found.first > index.saturating_add(1) {
                        let why = format!("group {group}: purge up to {index} leaves a gap before {}", found.first);
                        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
                    }
                }
                let ticket = state.ticket();
                state.keep(group, kind, Some(SingletonRecord { index, payload: payload.clone(), ticket, at: None }));
                if kind == Kind::Purge {
                    state.remove_entries(group, index.checked_add(1), None);
                }
                Ok(vec![PendingRecord { kind, group, index, payload, ticket, tail: None }])
            },
            done,
        );
    }
}
