//! Appending a record: locks its chunks, reserves space in the active segment, and queues the write.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::refusal::Refusal;

use super::{Inner, SegmentState, Spare, State, Store};
use crate::chunk::completion::CompletedWrite;
use crate::chunk::format::{Body, PAGE, Record, SegmentHeader, SegmentInstance};
use crate::chunk::index::ChunkKey;
use crate::chunk::segment::{self, UnsealedSegment};
use crate::env::WriteDone;

impl Store {
    /// Acquires the per-chunk lock that serialises puts and deletes.
    pub(super) async fn lock_chunk(&self, key: ChunkKey) -> ChunkLock {
        loop {
            let wait = {
                let chunk_locks = &mut self.inner.state.lock().chunk_locks;
                match chunk_locks.get_mut(&key) {
                    Some(waiting) => {
                        let (done, wait) = oneshot::channel();
                        waiting.push(done);
                        wait
                    }
                    None => {
                        chunk_locks.insert(key, Vec::new());
                        return ChunkLock { inner: self.inner.clone(), key: Some(key) };
                    }
                }
            };
            // Retry whether the holder completed or was cancelled.
            let _ = wait.await;
        }
    }

    /// Appends a record and waits until it is durable and indexed. Cancel-safe: there is no await between queueing the
    /// write and handing the locks to the `completion` task, so a cancelled caller leaks no lock.
    pub(super) async fn append(
        &self,
        chunk_locks: Vec<ChunkLock>,
        record: Record,
        data: Option<Bytes>,
    ) -> Result<(), Refusal> {
        let answer = loop {
            let room = self.inner.room.notified();
            tokio::pin!(room);
            room.as_mut().enable();
            match self.inner.reserve_space(&record)? {
                Some(taken) => break self.inner.queue(chunk_locks, record, data, taken),
                None => self.inner.work.notify_one(),
            }
            room.await;
        };
        let closed = || Refusal::Unknown { why: "the chunk store was shut down".into() };
        answer.await.unwrap_or_else(|_| Err(closed()))
    }
}

/// Exclusive lock on one chunk. Released on drop, or by the `completion` task after the hand-over.
pub(super) struct ChunkLock {
    inner: Arc<Inner>,
    key: Option<ChunkKey>,
}

impl Drop for ChunkLock {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.inner.state.lock().chunk_locks.remove(&key);
        }
    }
}

/// Space reserved for a record. Holds the state lock until the write is queued, so that writes are queued in offset
/// order.
struct Reservation<'a> {
    state: parking_lot::MutexGuard<'a, State>,
    offset: u64,
}

impl Inner {
    /// Reserves space for a record. On `None` the caller must wait for `room` and retry.
    fn reserve_space(&self, record: &Record) -> Result<Option<Reservation<'_>>, Refusal> {
        let len = record.len();
        let entries = record.entries();
        let is_put = matches!(record.body, Body::Put { .. });
        let for_deletions = self.settings.for_deletions();
        // Tombstone-only segments take no puts.
        let takes = |segment: u64| !is_put || segment > for_deletions;
        let mut guard = self.state.lock();
        if self.closed.load(Ordering::Acquire) {
            return Err(Refusal::NotServed { what: "chunks: the store is shutting down".into() });
        }
        let state = &mut *guard;
        if let Some(why) = &state.failed {
            return Err(Refusal::DiskFailed { why: why.clone() });
        }
        let fits = |active: &UnsealedSegment| takes(active.header.len) && active.fits(len, entries);
        if !state.active.as_ref().is_some_and(fits) {
            let fits = |spare: &Spare| {
                let room = spare.file.len();
                takes(room) && len <= segment::largest_record(room, entries)
            };
            let Some(at) = state.spares.iter().position(fits) else {
                let largest = segment::largest_record(self.settings.segment_bytes, entries);
                if len > largest {
                    return Err(Refusal::TooLarge { what: "chunk record".into(), size: len, limit: largest });
                }
                if state.full && !is_put && !state.full_for_deletions {
                    state.wanting_deletions = true;
                    return Ok(None);
                }
                if state.full {
                    return Err(Refusal::NoSpace { why: "the chunk server's disk is full".into() });
                }
                state.wanting = true;
                state.awaiting_segment.get_or_insert_with(Instant::now);
                return Ok(None);
            };
            if let Some(spare) = state.spares.remove(at) {
                self.activate(state, spare);
            }
        }
        let Some(active) = state.active.as_mut() else { return Ok(None) };
        let used_before = active.at;
        let offset = active.take(len, entries);
        state.awaiting_write.get_or_insert_with(Instant::now);
        // Preallocate the next segment when this one is a quarter full.
        let quarter = active.header.len / 4;
        if used_before < quarter && active.at >= quarter {
            self.work.notify_one();
        }
        Ok(Some(Reservation { state: guard, offset }))
    }

    /// Makes a spare the active segment. Its header is queued before any record, so a durable record implies a durable
    /// header.
    fn activate(&self, state: &mut State, spare: Spare) {
        let generation = loop {
            match self.rng.roll() {
                0 => {}
                generation => break generation,
            }
        };
        let instance = SegmentInstance { segment: spare.number, generation };
        let len = spare.file.len() / PAGE * PAGE;
        let header = SegmentHeader { instance, sequence: state.next_sequence, len };
        state.next_sequence += 1;
        spare.file.write(0, vec![header.encode()], Box::new(|_| {}));
        self.files.lock().insert(spare.number, spare.file.clone());
        state.segments.insert(spare.number, SegmentState::new(header));
        state.touch(spare.number);
        state.manifest.is_urgent = true;
        if let Some(full) = state.active.replace(UnsealedSegment::new(header, spare.file)) {
            state.retired.push(full);
        }
        self.work.notify_one();
    }

    fn queue(
        &self,
        mut chunk_locks: Vec<ChunkLock>,
        record: Record,
        data: Option<Bytes>,
        taken: Reservation<'_>,
    ) -> oneshot::Receiver<Result<(), Refusal>> {
        const ZEROES: &[u8] = &[0; PAGE as usize];
        let (answer, wait) = oneshot::channel();
        let Some(active) = taken.state.active.as_ref() else { return wait };
        let instance = active.header.instance;
        let offset = taken.offset;
        let head = record.encode(instance, offset);
        let filled = head.len() + data.as_ref().map_or(0, Bytes::len);
        let padding = filled.next_multiple_of(PAGE as usize) - filled;
        let parts = [Some(head), data, (padding > 0).then(|| Bytes::from_static(&ZEROES[..padding]))];
        let completed = self.completed.clone();
        chunk_locks.iter_mut().for_each(|flight| flight.key = None);
        let parts = parts.into_iter().flatten().collect();
        let done: WriteDone = Box::new(move |result| {
            // The receiver is gone after shutdown.
            let _ = completed.send(CompletedWrite { instance, offset, record, result, answer });
        });
        match broken::is(Variant::ChunkUnflushed) {
            false => active.file.write_durable(offset, parts, done),
            true => active.file.write(offset, parts, done),
        }
        wait
    }
}
