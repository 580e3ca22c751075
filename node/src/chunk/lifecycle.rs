//! Segment lifecycle: a background task that preallocates segments, seals full ones, and frees those that hold only
//! dead records. `reclaim.rs` handles partly dead segments.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::format::{Entry, FIRST_RECORD, PAGE, SegmentHeader, Trailer, decode_table, encode_table};
use super::index::{ChunkLocation, SegmentCheckpoint};
use super::reclaim::{self, Idle};
use super::store::{Inner, Spare, State, StoreSettings};
use super::usage::chunk_hash;
use super::{manifest, segment};
use crate::env::{DiskFile, OpenMode, Space, write_durable};
use crate::settings::ChunkSettings;

const TICK: Duration = Duration::from_secs(1);
/// Free segments kept for reuse. Further ones are removed.
const MAX_SPARES: usize = 2;
/// The first segments of a store are smaller, so that a small store uses little space.
const SMALL_SEGMENTS: usize = 4;
const SMALL_SEGMENT: u64 = 16 << 20;
/// With the default setting, a large disk gets large segments once it holds many, until it is nearly full.
const LARGE_SEGMENT: u64 = 1 << 30;
const LARGE_DISK: u64 = 900_000_000_000;
const MANY_SEGMENTS: usize = 1024;

/// Manages the segments until the store is dropped.
pub(crate) async fn run(inner: Arc<Inner>) {
    let mut last_tick: Option<Instant> = None;
    let mut idle = Idle::default();
    loop {
        let is_tick = last_tick.is_none_or(|at| at.elapsed() >= TICK);
        if is_tick {
            last_tick = Some(Instant::now());
            refresh_space(&inner).await;
            inner.state.lock().full_for_deletions = false;
        }
        if inner.state.lock().failed.is_none() {
            if is_tick {
                idle.tick(&mut inner.state.lock(), Instant::now());
            }
            while seal_one(&inner).await || recycle_for_waiters(&inner).await {}
            if manifest::commit_if_due(&inner).await {
                while recycle_for_waiters(&inner).await {}
                inner.work.notify_one();
            }
            if is_tick && idle.is_long() {
                reclaim::remove_spares(&inner).await;
            }
            preallocate(&inner).await;
            inner.state.lock().awaiting_segment = None;
            allocate_for_deletions(&inner).await;
            if is_tick {
                reclaim::punch_dead(&inner).await;
            }
        } else {
            inner.room.notify_waiters();
            inner.write_due_marker().await;
        }
        tokio::select! {
            biased;
            () = inner.work.notified() => {}
            () = tokio::time::sleep(TICK) => {}
        }
    }
}

async fn refresh_space(inner: &Inner) {
    match inner.disk.space().await {
        Ok(space) => inner.state.lock().space = space,
        Err(error) => tracing::warn!(%error, "cannot read the free space of the chunk disk"),
    }
}

/// Size of the next segment for chunks.
pub(crate) fn next_len(inner: &Inner, state: &State) -> u64 {
    segment_len(&inner.settings, state.segments.len(), state.space)
}

pub(super) fn segment_len(settings: &StoreSettings, segments: usize, space: Space) -> u64 {
    let full = settings.segment_bytes.next_multiple_of(PAGE);
    let has_room = space.free_bytes.saturating_sub(settings.reserve_bytes) >= 8 * LARGE_SEGMENT;
    let is_large = segments >= MANY_SEGMENTS && space.total_bytes >= LARGE_DISK && has_room;
    if is_large && full == ChunkSettings::default().segment_mib << 20 {
        return LARGE_SEGMENT;
    }

    let quarter = full / 4;
    if segments < SMALL_SEGMENTS && quarter >= SMALL_SEGMENT { quarter } else { full }
}

/// Whether the next allocations may fail unless segments are freed.
pub(super) fn is_short_of_space(inner: &Inner, state: &State) -> bool {
    state.full || state.space.free_bytes.saturating_sub(inner.settings.reserve_bytes) < 2 * next_len(inner, state)
}

/// Preallocates the next segment if it will be needed soon and the disk has space.
async fn preallocate(inner: &Inner) {
    let (number, len) = {
        let state = &mut *inner.state.lock();
        let len = next_len(inner, state);
        let soon = state.active.as_ref().is_none_or(|active| active.at >= active.header.len / 4);
        if !(soon || state.wanting) || state.spares.iter().any(|spare| spare.file.len() >= len) {
            return;
        }
        let number = state.next_number;
        state.next_number += 1;
        (number, len)
    };
    let allocated = allocate(inner, number, len).await;
    {
        let state = &mut *inner.state.lock();
        let was_full = state.full;
        state.full = allocated.is_err();
        match allocated {
            Ok(file) => {
                state.spares.push_back(Spare { number, file });
                state.wanting = false;
            }
            Err(error) if !was_full => tracing::warn!(%error, "cannot allocate another segment for chunks"),
            Err(_) => {}
        }
    }
    inner.room.notify_waiters();
}

/// Allocates a small tombstone-only segment from the reserve if deletes are waiting on a full disk.
async fn allocate_for_deletions(inner: &Inner) {
    let len = inner.settings.for_deletions();
    let number = {
        let state = &mut *inner.state.lock();
        if !std::mem::take(&mut state.wanting_deletions) || state.spares.iter().any(|spare| spare.file.len() >= len) {
            return;
        }
        let number = state.next_number;
        state.next_number += 1;
        number
    };
    let allocated = reserve(inner, number, len).await;
    {
        let state = &mut *inner.state.lock();
        match allocated {
            Ok(file) => state.spares.push_back(Spare { number, file }),
            Err(error) => {
                tracing::warn!(%error, "cannot allocate a segment for deletions");
                state.full_for_deletions = true;
            }
        }
    }
    inner.room.notify_waiters();
}

async fn allocate(inner: &Inner, number: u64, len: u64) -> io::Result<Arc<dyn DiskFile>> {
    let space = inner.disk.space().await?;
    inner.state.lock().space = space;
    if space.free_bytes < inner.settings.reserve_bytes.saturating_add(len) {
        let why = format!("{} bytes are free, and {} are reserved", space.free_bytes, inner.settings.reserve_bytes);
        return Err(io::Error::new(io::ErrorKind::StorageFull, why));
    }
    reserve(inner, number, len).await
}

async fn reserve(inner: &Inner, number: u64, len: u64) -> io::Result<Arc<dyn DiskFile>> {
    let path = segment::path(&inner.segments, number);
    let allocated = inner.disk.open(&path, OpenMode::Reserve { len }).await;
    if allocated.is_err() {
        // A partly allocated file only wastes space. If the removal fails, the next startup cleans it up.
        let _ = inner.disk.remove(&path).await;
    }
    allocated
}

/// Seals one retired segment by writing its table and trailer. Returns false if none is ready.
async fn seal_one(inner: &Inner) -> bool {
    let (header, file, at, entries) = {
        let state = inner.state.lock();
        let Some(writing) = state.retired.iter().find(|writing| writing.pending.is_empty()) else { return false };
        (writing.header, writing.file.clone(), writing.at, writing.entries.clone())
    };
    let number = header.instance.segment;
    let sealed = async {
        write_seal(&*file, &header, at, &entries).await?;
        let covered = SegmentCheckpoint { segment: number, generation: header.instance.generation, offset: header.len };
        inner.index.write(&[], &[covered]).map_err(io::Error::other)
    };
    let sealed = sealed.await;
    let state = &mut *inner.state.lock();
    match sealed {
        Ok(()) => {
            if let Some(known) = state.segments.get_mut(&number) {
                known.sealed = true;
            }
            state.touch(number);
            state.retired.retain(|writing| writing.header.instance != header.instance);
            true
        }
        Err(error) => {
            tracing::error!(%error, segment = number, "cannot seal a segment");
            state.failed = Some(format!("seal segment {number}: {error}"));
            false
        }
    }
}

async fn write_seal(file: &dyn DiskFile, header: &SegmentHeader, at: u64, entries: &[Entry]) -> io::Result<()> {
    let (table, table_crc) = encode_table(entries, header.instance, at);
    let trailer_at = header.len - PAGE;
    assert!(at + table.len() as u64 <= trailer_at, "every append leaves space for the table");
    let puts = entries.iter().filter(|entry| entry.put);
    let place =
        |entry: &Entry| ChunkLocation { segment: header.instance.segment, offset: entry.offset, len: entry.len };
    let trailer = Trailer {
        table_at: at,
        entries: entries.len() as u32,
        superseding: entries.iter().filter(|entry| entry.supersedes.is_some()).count() as u32,
        digest: puts.clone().fold(0, |sum, entry| sum.wrapping_add(chunk_hash(entry.key, place(entry)))),
        chunks: puts.count() as u64,
        table_crc,
    };
    // Writes complete in queue order, so a durable trailer implies a durable table.
    file.write(at, vec![table], Box::new(|_| {}));
    write_durable(file, trailer_at, vec![trailer.encode(header.instance, trailer_at)]).await
}

/// [`recycle_one`], and then serves the writes that wait for a segment: hundreds more may be obsolete, at a flush each.
async fn recycle_for_waiters(inner: &Inner) -> bool {
    if !recycle_one(inner).await {
        return false;
    }
    inner.room.notify_waiters();

    let can_allocate = {
        let state = inner.state.lock();
        state.wanting && state.space.free_bytes >= inner.settings.reserve_bytes.saturating_add(next_len(inner, &state))
    };
    if can_allocate {
        preallocate(inner).await;
    }
    true
}

/// Frees one obsolete segment. Returns false if there is none.
async fn recycle_one(inner: &Inner) -> bool {
    let (header, spare, rest) = {
        let state = &mut *inner.state.lock();
        // A segment that could not be freed still needs the tombstones in those that follow it.
        if state.failed.is_some() {
            return false;
        }
        let Some(known) = state.next_to_free().and_then(|number| state.segments.get(&number)) else { return false };
        let is_whole = !known.punched && !state.damaged.contains(&known.header.instance.segment);
        let enough = state.spares.iter().filter(|spare| spare.file.len() >= known.header.len).count() >= MAX_SPARES;
        let spare = is_whole && !enough && known.header.len >= next_len(inner, state);
        (known.header, spare, known.header.len.saturating_sub(known.punched_bytes))
    };
    let number = header.instance.segment;
    let path = segment::path(&inner.segments, number);
    let freed = async {
        inner.index.forget(number).map_err(io::Error::other)?;
        if !spare {
            return match inner.disk.remove(&path).await {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(None),
            };
        }
        let file = inner.disk.open(&path, OpenMode::Write).await?;
        let free = SegmentHeader { sequence: SegmentHeader::FREE, ..header };
        write_durable(&*file, 0, vec![free.encode()]).await?;
        Ok::<_, io::Error>(Some(Spare { number, file }))
    };
    let freed = freed.await;
    inner.files.lock().remove(number);
    let state = &mut *inner.state.lock();
    match freed {
        Ok(spare) => {
            state.segments.remove(&number);
            state.damaged.remove(&number);
            state.manifest.note(number);
            if spare.is_none() {
                inner.given_back.fetch_add(rest, Ordering::Relaxed);
            }
            state.spares.extend(spare);
            state.full = false;
            true
        }
        Err(error) => {
            tracing::error!(%error, segment = number, "cannot free a segment");
            state.failed = Some(format!("free segment {number}: {error}"));
            false
        }
    }
}

/// The trailer and the table of a sealed segment; `None` if either does not decode.
pub(crate) async fn read_table(
    file: &dyn DiskFile,
    header: &SegmentHeader,
) -> io::Result<Option<(Trailer, Vec<Entry>)>> {
    let Some(trailer) = read_trailer(file, header).await? else { return Ok(None) };
    let end = trailer.table_at.checked_add(trailer.table_bytes() as u64);
    if trailer.table_at < FIRST_RECORD || end.is_none_or(|end| end > header.len) {
        return Ok(None);
    }
    let table: Bytes = file.read(trailer.table_at, trailer.table_bytes()).await?;
    let entries = decode_table(&table, header.instance, trailer.table_at, trailer.table_crc);
    Ok(entries.map(|entries| (trailer, entries)))
}

/// The trailer of a sealed segment; `None` if there is none.
pub(crate) async fn read_trailer(file: &dyn DiskFile, header: &SegmentHeader) -> io::Result<Option<Trailer>> {
    if header.len < FIRST_RECORD + PAGE || file.len() < header.len {
        return Ok(None);
    }
    let at = header.len - PAGE;
    let block = file.read(at, PAGE as usize).await?;
    match Trailer::decode(&block, header.instance, at) {
        super::format::Decoded::Valid(trailer) => Ok(Some(trailer)),
        super::format::Decoded::Invalid => Ok(None),
        super::format::Decoded::Newer(version) => {
            Err(io::Error::new(io::ErrorKind::Unsupported, format!("trailer has unsupported format version {version}")))
        }
    }
}
