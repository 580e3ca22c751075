//! Compares sealed segments with what the store believes about them.
//!
//! A segment that is missing, truncated, replaced or unreadable is marked as damaged. Its chunks stay in the index, so
//! they are never taken for absent: `scrub.rs` has them verified and repaired, and the next start reads the segment.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::broken::Bug;
use weft_core::refusal::Refusal;

use super::format::{Decoded, Entry, FIRST_RECORD, SegmentHeader};
use super::index::{ChunkIndex, ChunkLocation, IndexError};
use super::lifecycle::{read_table, read_trailer};
use super::segment;
use super::store::Inner;
use crate::env::{DiskFile, OpenMode};

/// The pause after a segment is this many times as long as its check took, and at least `MIN_PAUSE`.
const PAUSE_FACTOR: u32 = 4;
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Reads the headers and trailers that a start has skipped, newest first.
pub(super) async fn run(inner: Arc<Inner>) {
    if Bug::ManifestTrusted.is_on() {
        return;
    }
    let mut below = u64::MAX;
    let mut pause = MIN_PAUSE;
    while let Some(header) = sealed_below(&inner, below) {
        tokio::time::sleep(pause).await;
        let started = Instant::now();
        let checked = async { read_trailer(&*open(&inner, &header).await?, &header).await?.ok_or_else(differs) };
        if let Err(error) = checked.await {
            mark_damaged(&inner, &header, &error);
        }
        below = header.instance.segment;
        pause = (started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
    }
    tracing::info!(damaged = inner.state.lock().damaged.len(), "all segments were compared with the manifest");
}

fn sealed_below(inner: &Inner, below: u64) -> Option<SegmentHeader> {
    inner.state.lock().segments.range(..below).rev().find(|(_, known)| known.sealed).map(|(_, known)| known.header)
}

/// Opens the file anew, because a cached descriptor outlives its removal or replacement.
async fn open(inner: &Inner, header: &SegmentHeader) -> io::Result<Arc<dyn DiskFile>> {
    let file = inner.disk.open(&segment::path(&inner.segments, header.instance.segment), OpenMode::Read).await?;
    check_header(&*file, header).await?;
    Ok(file)
}

pub(super) async fn check_header(file: &dyn DiskFile, header: &SegmentHeader) -> io::Result<()> {
    let found = SegmentHeader::decode(&file.read(0, FIRST_RECORD as usize).await?);
    if found == Decoded::Valid(*header) { Ok(()) } else { Err(differs()) }
}

fn differs() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the file is corrupt, truncated or replaced")
}

fn mark_damaged(inner: &Inner, header: &SegmentHeader, error: &io::Error) {
    let number = header.instance.segment;
    let state = &mut *inner.state.lock();
    // It may have been freed during the read.
    if state.segments.get(&number).is_none_or(|known| known.header != *header || known.condemned) {
        return;
    }

    if state.damaged.insert(number) {
        tracing::error!(%error, segment = format!("{number:016x}"), "segment is damaged; verifying its chunks");
        state.touch(number);
        state.manifest.is_urgent = true;
        state.found_damaged += 1;
    }
    inner.files.lock().remove(number);
    state.unlisted.insert(number);
    inner.unlisted.notify_one();
}

/// The live chunks of a segment, in offset order. One that cannot list them has none here, and is queued as unlisted.
pub(super) async fn live_chunks(inner: &Inner, number: u64) -> Result<Vec<Entry>, Refusal> {
    let (header, unsealed) = {
        let state = &mut *inner.state.lock();
        let Some(known) = state.segments.get(&number) else { return Ok(Vec::new()) };
        let unsealed = state.active.iter().chain(&state.retired).find(|writing| writing.header == known.header);
        if !known.sealed && unsealed.is_none() {
            state.unlisted.insert(number);
            inner.unlisted.notify_one();
            return Ok(Vec::new());
        }
        (known.header, unsealed.map(|writing| writing.entries.clone()))
    };
    if let Some(entries) = unsealed {
        return indexed(&*inner.index, number, &entries).await.map_err(|error| inner.index_failed(&error));
    }

    let table = async { read_table(&*open(inner, &header).await?, &header).await?.ok_or_else(differs) };
    match table.await {
        Ok((_, entries)) => live_of_table(inner, &header, &entries).await,
        Err(error) => {
            mark_damaged(inner, &header, &error);
            Ok(Vec::new())
        }
    }
}

/// The live chunks in the table of a sealed segment. Fails the store if the index has lost any of them.
pub(super) async fn live_of_table(
    inner: &Inner,
    header: &SegmentHeader,
    table: &[Entry],
) -> Result<Vec<Entry>, Refusal> {
    let number = header.instance.segment;
    let live = indexed(&*inner.index, number, table).await.map_err(|error| inner.index_failed(&error))?;

    // The count of a sealed segment only falls, so it is read after the index.
    let has_lost = {
        let _between_batches = inner.indexing.lock();
        let state = inner.state.lock();
        let is_same = state.segments.get(&number).is_some_and(|known| known.header == *header);
        is_same && state.usage.live(number) > live.len() as u64
    };
    if has_lost {
        return Err(inner.index_failed(&IndexError(format!("it lacks chunks of segment {number:016x}"))));
    }
    Ok(live)
}

/// The entries of a segment that the index points to.
pub(super) async fn indexed(index: &dyn ChunkIndex, segment: u64, entries: &[Entry]) -> Result<Vec<Entry>, IndexError> {
    let mut live = Vec::new();
    for entry in entries.iter().filter(|entry| entry.put) {
        if index.get(entry.key)? == Some(ChunkLocation { segment, offset: entry.offset, len: entry.len }) {
            live.push(*entry);
        }
        tokio::task::coop::consume_budget().await;
    }
    Ok(live)
}
