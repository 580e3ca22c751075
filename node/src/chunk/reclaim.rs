//! Space reclamation: punches holes in segments with many dead records, and shrinks an idle store to little more than
//! its live chunks.
//!
//! A hole is punched only after the tombstone is durable and indexed, so it never removes data that a crash could make
//! live again. Record headers are kept, so the segment can still be scanned record by record. Once all chunks are
//! deleted and the store is idle, only one spare segment remains, of the size that an empty store uses.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::format::{Entry, FIRST_RECORD, PAGE, SegmentHeader, SegmentInstance, head_len, record_len};
use super::lifecycle::{next_len, read_table};
use super::store::{Inner, SegmentState, State};
use super::{audit, segment};
use crate::env::OpenMode;

/// A store is idle after this long without a write.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// Segments punched per pass, usually and on a full disk.
const SEGMENTS_PER_PASS: usize = 4;
const SEGMENTS_PER_PASS_WHEN_FULL: usize = 64;

/// Tracks how long the store has gone without a write.
#[derive(Default)]
pub(crate) struct Idle {
    seen: Option<(Option<(SegmentInstance, u64)>, Instant)>,
    long: bool,
}

impl Idle {
    /// Called periodically. Once the store is idle, retires the active segment if little of it is live, so that it can
    /// be sealed and reclaimed. If it still holds live chunks or needed tombstones, it is retired only when it is full
    /// enough to justify a file of its own.
    pub(crate) fn tick(&mut self, state: &mut State, now: Instant) {
        let at = state.active.as_ref().map(|active| (active.header.instance, active.at));
        let since = match self.seen {
            Some((seen, since)) if seen == at => since,
            _ => now,
        };
        self.seen = Some((at, since));
        self.long = now.saturating_duration_since(since) >= IDLE_AFTER;
        if self.long
            && state.active.as_ref().is_some_and(|active| active.pending.is_empty())
            && should_retire_active(state)
        {
            let active = state.active.take();
            state.retired.extend(active);
        }
    }

    /// Whether the store has been idle for `IDLE_AFTER`.
    pub(crate) fn is_long(&self) -> bool {
        self.long
    }
}

fn should_retire_active(state: &State) -> bool {
    let Some(active) = &state.active else { return false };
    let Some(known) = state.segments.get(&active.header.instance.segment) else { return false };
    let live = state.usage.live_bytes(active.header.instance.segment);
    active.at > FIRST_RECORD
        && (state.is_obsolete(known) || (active.at >= active.header.len / 8 && live * 2 <= active.at))
}

/// Removes all spare segments except one of the size that would be allocated next.
pub(crate) async fn remove_spares(inner: &Inner) {
    loop {
        let found = {
            let state = &mut *inner.state.lock();
            let len = next_len(inner, state);
            let keep = state.spares.iter().position(|spare| spare.file.len() == len);
            let surplus = (0..state.spares.len()).find(|at| Some(*at) != keep);
            surplus.and_then(|at| state.spares.remove(at))
        };
        let Some(spare) = found else { return };
        let bytes = spare.file.len();
        drop(spare.file);
        inner.files.lock().remove(spare.number);
        match inner.disk.remove(&segment::path(&inner.segments, spare.number)).await {
            Ok(()) => inner.given_back.fetch_add(bytes, Ordering::Relaxed),
            // The next startup finds the file and treats it as a spare.
            Err(error) => return tracing::warn!(%error, segment = spare.number, "cannot remove a spare segment"),
        };
    }
}

/// Punches holes in some of the segments that are queued for it.
pub(crate) async fn punch_dead(inner: &Inner) {
    for round in 0..SEGMENTS_PER_PASS_WHEN_FULL {
        let (header, dead) = {
            let state = &mut *inner.state.lock();
            if round >= SEGMENTS_PER_PASS && !state.full {
                return;
            }
            let Some(known) = state.next_to_punch().and_then(|number| state.segments.get(&number)) else { return };
            (known.header, dead_bytes(state, known))
        };
        let number = header.instance.segment;
        let punched = punch(inner, &header).await;
        if let Err(error) = &punched {
            tracing::warn!(%error, segment = number, "cannot reclaim the space of deleted chunks");
        }
        let state = &mut *inner.state.lock();
        state.manifest.note(number);
        if let Some(known) = state.segments.get_mut(&number) {
            known.punched = true;
            // Also after a failure, to avoid retrying forever.
            known.punched_at = dead;
            if let Ok(bytes) = punched {
                let more = bytes.saturating_sub(known.punched_bytes);
                known.punched_bytes += more;
                inner.given_back.fetch_add(more, Ordering::Relaxed);
            }
        }
    }
}

/// Bytes of a segment that live chunks do not occupy.
fn dead_bytes(state: &State, known: &SegmentState) -> u64 {
    known.header.len.saturating_sub(state.usage.live_bytes(known.header.instance.segment))
}

/// Punches holes over dead chunks and over the unused tail. Returns the total size of the holes.
async fn punch(inner: &Inner, header: &SegmentHeader) -> io::Result<u64> {
    let number = header.instance.segment;
    let file = inner.disk.open(&segment::path(&inner.segments, number), OpenMode::Write).await?;
    let Some((trailer, entries)) = read_table(&*file, header).await? else {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the segment's table is corrupt"));
    };

    let mut bytes = 0;
    for entry in dead_chunks(inner, header, entries).await? {
        // The header of a large chunk takes more than one page.
        let head = (head_len(entry.len) as u64).next_multiple_of(PAGE);
        let span = record_len(entry.len) - head;
        if span > 0 {
            file.punch(entry.offset + head, span).await?;
            bytes += span;
        }
    }

    let unused = (trailer.table_at + trailer.table_bytes() as u64).next_multiple_of(PAGE);
    let span = (header.len - PAGE).saturating_sub(unused);
    if span > 0 {
        file.punch(unused, span).await?;
        bytes += span;
    }
    Ok(bytes)
}

/// The deleted and replaced chunks in a segment's table.
async fn dead_chunks(inner: &Inner, header: &SegmentHeader, mut table: Vec<Entry>) -> io::Result<Vec<Entry>> {
    table.retain(|entry| entry.put);
    if inner.state.lock().usage.live(header.instance.segment) == table.len() as u64 {
        return Ok(Vec::new());
    }

    let live = audit::live_of_table(inner, header, &table).await.map_err(io::Error::other)?;
    let live: BTreeSet<u64> = live.iter().map(|entry| entry.offset).collect();
    table.retain(|entry| !live.contains(&entry.offset));
    Ok(table)
}
