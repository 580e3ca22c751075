//! Write completion: adds durable records to the index in batches, then acknowledges them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use weft_core::refusal::Refusal;

use super::format::{Body, Entry, FIRST_RECORD, Record, SegmentInstance, Tombstone};
use super::index::{ChunkKey, ChunkLocation, SegmentCheckpoint};
use super::segment::UnsealedSegment;
use super::store::{Inner, State, disk_failed};

/// A record whose write has completed or failed.
pub(crate) struct CompletedWrite {
    pub(crate) instance: SegmentInstance,
    pub(crate) offset: u64,
    pub(crate) record: Record,
    pub(crate) result: io::Result<()>,
    pub(crate) answer: oneshot::Sender<Result<(), Refusal>>,
}

/// Maximum number of records per batch.
const BATCH: usize = 256;
/// Bytes appended to a segment between two index checkpoints, which bounds the replay at startup. Checkpointing every
/// batch would double the index writes.
const CHECKPOINT_BYTES: u64 = 16 << 20;

/// Processes completed writes until the store is dropped.
pub(crate) async fn run(inner: Arc<Inner>, mut completions: mpsc::UnboundedReceiver<CompletedWrite>) {
    let mut batch = Vec::with_capacity(BATCH);
    while completions.recv_many(&mut batch, BATCH).await > 0 {
        complete_batch(&inner, std::mem::take(&mut batch));
    }
}

fn complete_batch(inner: &Inner, mut batch: Vec<CompletedWrite>) {
    // Writes of the same chunk are never concurrent, so the order of the changes does not matter.
    batch.sort_by_key(|write| (write.instance.segment, write.offset));
    let mut changes = Vec::with_capacity(batch.len());
    let mut offsets: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    for write in batch.iter().filter(|write| write.result.is_ok()) {
        offsets.entry(write.instance.segment).or_default().insert(write.offset);
        change(write, &mut changes);
    }

    let indexing = inner.indexing.lock();
    let covered = covered(&mut inner.state.lock(), &offsets, CHECKPOINT_BYTES);
    let written = inner.index.write(&changes, &covered).map_err(|error| {
        tracing::error!(%error, "chunk index write failed; the index will be rebuilt at the next startup");
        Refusal::DiskFailed { why: error.to_string() }
    });

    let mut answers = Vec::with_capacity(batch.len());
    let mut wake_lifecycle = false;
    {
        let state = &mut *inner.state.lock();
        if let Err(refusal) = &written {
            state.failed = Some(refusal.to_string());
            state.is_marker_due = true;
            wake_lifecycle = true;
        }
        for write in batch {
            let CompletedWrite { instance, offset, record, result, answer } = write;
            let succeeded = result.is_ok();
            let outcome = match (result, &written) {
                (Ok(()), Ok(())) => {
                    wake_lifecycle |= enter(state, inner, instance, offset, &record);
                    Ok(())
                }
                (Ok(()), Err(refusal)) => Err(refusal.clone()),
                (Err(error), _) => Err(write_failed(state, instance, &error)),
            };
            if let Some(writing) = writing(state, instance.segment) {
                writing.complete_write(offset, succeeded);
                wake_lifecycle |= writing.pending.is_empty();
            }
            // Dropping the entry wakes the tasks that wait for this chunk.
            state.chunk_locks.remove(&record.key);
            if let Body::DeleteMany(voided) = &record.body {
                voided.iter().for_each(|voided| {
                    state.chunk_locks.remove(&voided.key);
                });
            }
            answers.push((answer, outcome));
        }

        let has_pending = state.active.iter().chain(&state.retired).any(|segment| !segment.pending.is_empty());
        state.awaiting_write = has_pending.then(Instant::now);
    }
    drop(indexing);

    for (answer, outcome) in answers {
        // The caller may have stopped waiting.
        let _ = answer.send(outcome);
    }
    if wake_lifecycle {
        inner.work.notify_one();
    }
}

fn change(write: &CompletedWrite, changes: &mut Vec<(ChunkKey, Option<ChunkLocation>)>) {
    match &write.record.body {
        Body::Put { len, .. } => {
            let place = ChunkLocation { segment: write.instance.segment, offset: write.offset, len: *len };
            changes.push((write.record.key, Some(place)));
        }
        Body::Delete { .. } => changes.push((write.record.key, None)),
        Body::DeleteMany(voided) => changes.extend(voided.iter().map(|voided| (voided.key, None))),
    }
}

/// Accounts for one completed record. Returns true if a segment may have become free.
fn enter(state: &mut State, inner: &Inner, instance: SegmentInstance, offset: u64, record: &Record) -> bool {
    let key = record.key;
    let put = |len: u32, supersedes| Entry { key, offset, len, put: true, supersedes };
    let void = |key, len, target| Entry { key, offset, len, put: false, supersedes: Some(target) };
    match &record.body {
        Body::Put { len, replaces, .. } => enter_one(state, inner, instance, put(*len, *replaces)),
        Body::Delete { target, len } => enter_one(state, inner, instance, void(key, *len, *target)),
        Body::DeleteMany(voided) => voided.iter().fold(false, |free, Tombstone { key, target, len }| {
            free | enter_one(state, inner, instance, void(*key, *len, *target))
        }),
    }
}

fn enter_one(state: &mut State, inner: &Inner, instance: SegmentInstance, entry: Entry) -> bool {
    let Entry { key, offset, len, put, supersedes } = entry;
    if let Some(writing) = writing(state, instance.segment) {
        writing.entries.push(entry);
    }
    if put {
        state.usage.add(key, ChunkLocation { segment: instance.segment, offset, len });
    } else {
        inner.deleted.fetch_add(1, Ordering::Relaxed);
    }
    state.manifest.note(instance.segment);

    let Some(target) = supersedes else { return false };
    state.touch(target.instance.segment);
    state.usage.remove(key, ChunkLocation { segment: target.instance.segment, offset: target.offset, len });
    if let Some(known) = state.segments.get_mut(&instance.segment) {
        known.tombstone_targets.insert((target.instance.segment, target.instance.generation));
    }
    inner.heads.remove(key);
    state.usage.live(target.instance.segment) == 0
}

fn write_failed(state: &mut State, instance: SegmentInstance, error: &io::Error) -> Refusal {
    if crate::disk::is_full(error.kind()) {
        // Writes already queued in this segment may still succeed; new ones go to another segment.
        state.full = true;
        if state.active.as_ref().is_some_and(|active| active.header.instance == instance) {
            let full = state.active.take();
            state.retired.extend(full);
        }
        return Refusal::NoSpace { why: "the chunk server's disk is full".into() };
    }
    tracing::error!(%error, segment = instance.segment, "chunk write failed; no chunks are accepted until the node restarts");
    state.failed = Some(format!("write segment {}: {error}", instance.segment));
    disk_failed(&format!("write segment {}", instance.segment), error)
}

fn writing(state: &mut State, segment: u64) -> Option<&mut UnsealedSegment> {
    state.active.iter_mut().chain(&mut state.retired).find(|writing| writing.header.instance.segment == segment)
}

/// The checkpoints to write along with the records at `offsets`. Segments that grew by less than `every` since their
/// last checkpoint are skipped. The first records of a generation always write one, so that recovery knows which
/// generation the indexed locations refer to.
fn covered(state: &mut State, offsets: &BTreeMap<u64, BTreeSet<u64>>, every: u64) -> Vec<SegmentCheckpoint> {
    let mut out = Vec::new();
    for (&segment, offsets) in offsets {
        let Some(writing) = writing(state, segment) else { continue };
        let generation = writing.header.instance.generation;
        if writing.uncovered >= every {
            let offset = writing.indexed_below(offsets);
            writing.uncovered = writing.at - offset;
            out.push(SegmentCheckpoint { segment, generation, offset });
        } else if !writing.checkpointed {
            out.push(SegmentCheckpoint { segment, generation, offset: FIRST_RECORD });
        }
        writing.checkpointed = true;
    }
    out
}

/// The checkpoints of the unsealed segments that have grown.
pub(super) fn checkpoints(state: &mut State) -> Vec<SegmentCheckpoint> {
    let segments = state.active.iter().chain(&state.retired);
    let numbers = segments.map(|writing| (writing.header.instance.segment, BTreeSet::new())).collect();
    covered(state, &numbers, 1)
}

/// Checkpoints all unsealed segments and persists the index. Called after the tasks have stopped.
pub(crate) fn save(inner: &Inner) {
    let covered = {
        let state = &mut *inner.state.lock();
        if state.failed.is_some() {
            return;
        }
        checkpoints(state)
    };
    if covered.is_empty() {
        return;
    }
    if let Err(error) = inner.index.write(&[], &covered).and_then(|()| inner.index.persist()) {
        tracing::warn!(%error, "cannot persist the chunk index");
    }
}
