//! The manifest: a summary of each segment and the store's totals, from which a large store starts without reading its
//! sealed segments or scanning its index. It is kept in the index, in pages, and a commit writes the changed ones.
//!
//! Invariants:
//! - A commit is atomic, so the durable index and its manifest describe the same moment.
//! - Each commit has a random stamp, which the segments' disk holds too (`marker.rs`). An index that is older or newer
//!   than the segments, or belongs to another store, has a different one.
//! - A segment is freed only after a commit has listed it as condemned. So all later records are there to be replayed,
//!   and any other segment that is missing was lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::PgId;

use super::format::{SegmentHeader, SegmentInstance, Trailer};
use super::index::{ChunkIndex, IndexError, ManifestPage};
use super::marker::Marker;
use super::store::{Inner, OpenError, SegmentState, State};
use super::usage::PgUsage;
use super::{completion, lifecycle};
use crate::env::Disk;

const VERSION: u64 = 1;
const SEGMENTS_PER_PAGE: u64 = 64;
/// Page numbers. Those below `SURVEY` describe segments by their number.
const SURVEY: u64 = 1 << 62;
const TOTALS: u64 = 1 << 63;
const STAMP: u64 = TOTALS + 1;

const SEALED: u64 = 1;
const CONDEMNED: u64 = 2;
const DAMAGED: u64 = 4;

/// Time between two commits, which bounds the replay after a crash.
const INTERVAL: Duration = Duration::from_secs(30);
/// The same when segments come or go, or after `MANY_CHANGES`, which the index holds in memory.
const SHORT_INTERVAL: Duration = Duration::from_secs(5);
const MANY_CHANGES: u64 = 1 << 15;
const MAX_REFUSED_CHANGES: u64 = 1 << 20;

/// The headers and trailers of sealed segments, as read by a full recovery that has not finished.
pub(super) type Survey = BTreeMap<u64, (SegmentHeader, Trailer)>;

/// A manifest as it is read at startup.
#[derive(Default)]
pub(super) struct Manifest {
    pub(super) stamp: u64,
    /// `None` during a full recovery.
    pub(super) state: Option<State>,
    pub(super) survey: Survey,
}

/// The changes since the last commit.
#[derive(Default)]
pub(crate) struct Uncommitted {
    /// Whether the store has a manifest at all.
    pub(super) is_kept: bool,
    pub(super) is_urgent: bool,
    pages: BTreeSet<u64>,
    changes: u64,
    since: Option<Instant>,
}

impl Uncommitted {
    pub(super) fn note(&mut self, segment: u64) {
        if self.is_kept {
            self.pages.insert(segment / SEGMENTS_PER_PAGE);
            self.changes += 1;
            self.since.get_or_insert_with(Instant::now);
        }
    }

    fn is_due(&self) -> bool {
        let interval = if self.is_urgent || self.changes >= MANY_CHANGES { SHORT_INTERVAL } else { INTERVAL };
        self.since.is_some_and(|since| since.elapsed() >= interval)
    }
}

impl State {
    pub(super) fn is_committed(&self) -> bool {
        self.failed.is_none() && self.manifest.pages.is_empty()
    }
}

/// Commits if it is time, or if the store has just become large enough for a manifest. Returns whether it did.
pub(super) async fn commit_if_due(inner: &Inner) -> bool {
    let is_due = {
        let state = &mut *inner.state.lock();
        if state.manifest.is_kept {
            state.manifest.is_due() || must_free(inner, state)
        } else if inner.index.takes_manifest(state.segments.len(), state.usage.chunks) {
            keep(state);
            true
        } else {
            false
        }
    };
    is_due && commit(inner, &mut *inner.stamp.lock().await).await
}

/// Whether condemned segments cannot wait for the next regular commit.
fn must_free(inner: &Inner, state: &State) -> bool {
    state.queues.needs_commit(lifecycle::is_short_of_space(inner, state))
}

/// Starts to keep a manifest.
pub(super) fn keep(state: &mut State) {
    state.manifest.is_kept = true;
    state.segments.keys().for_each(|number| state.manifest.note(*number));
}

/// Makes the index and the manifest durable, and returns whether condemned segments may be freed. An error
/// fails the store.
pub(super) async fn commit(inner: &Inner, stamp: &mut u64) -> bool {
    let next = inner.rng.roll();
    let changes = inner.state.lock().manifest.changes;
    let staged = {
        let _between_batches = inner.indexing.lock();
        let state = &mut *inner.state.lock();
        if state.failed.is_some() || state.manifest.pages.is_empty() {
            return false;
        }
        let written = inner.index.write(&[], &completion::checkpoints(state));
        written.map(|()| stage(&*inner.index, take_pages(state), next))
    };
    let mut committed = match staged {
        Ok(()) => publish(&*inner.disk, &inner.settings.folder, inner.index.clone(), stamp, next).await,
        Err(error) => Err(error.into()),
    };

    let is_full = matches!(&committed, Err(OpenError::Index(error)) if *error == IndexError::full());
    if may_retry(&mut inner.state.lock(), is_full, changes) {
        tracing::warn!("cannot commit the chunk index, because its disk is full; will retry");
        // The changes stay staged. Any page brings the next commit about.
        inner.state.lock().manifest.note(0);
        if !must_free(inner, &inner.state.lock()) {
            return false;
        }

        // A full disk must still free segments. The last commit is disowned, so that a start reads them all.
        *stamp = inner.rng.roll();
        committed = Marker::Absent.write(&*inner.disk, &inner.settings.folder).await;
    }

    match &committed {
        Ok(()) => inner.state.lock().queues.committed(),
        Err(OpenError::Index(error)) if !is_full => drop(inner.index_failed(error)),
        Err(error) => {
            tracing::error!(%error, "cannot commit the chunk index");
            inner.state.lock().failed = Some(format!("commit the chunk index: {error}"));
        }
    }
    committed.is_ok()
}

/// Describes an index whose own disk is full.
pub(super) fn obstacle(inner: &Inner, state: &State) -> Option<String> {
    let is_refused = state.refused_changes > 0 && !lifecycle::is_short_of_space(inner, state);
    is_refused.then(|| IndexError::full().to_string())
}

/// Counts the changes that find the index's disk full while chunks still arrive, whose entries pile up in memory.
fn may_retry(state: &mut State, is_full: bool, changes: u64) -> bool {
    if !is_full {
        state.refused_changes = 0;
    } else if !state.full {
        state.refused_changes += changes;
    }
    is_full && state.refused_changes <= MAX_REFUSED_CHANGES
}

/// The first half of a commit: fixes its contents.
pub(super) fn stage(index: &dyn ChunkIndex, mut pages: Vec<ManifestPage>, stamp: u64) {
    pages.push(page(STAMP, &[stamp]));
    index.stage(pages);
}

/// The second half. While the index is written, the marker accepts both stamps.
pub(super) async fn publish(
    disk: &dyn Disk,
    dir: &Path,
    index: Arc<dyn ChunkIndex>,
    stamp: &mut u64,
    next: u64,
) -> Result<(), OpenError> {
    let accept = async |stamps| match Marker::Stamps(stamps).write(disk, dir).await {
        // A full disk must still free segments. Without a marker, the next start reads them all.
        Err(_) => Marker::Absent.write(disk, dir).await,
        Ok(()) => Ok(()),
    };
    accept([*stamp, next]).await?;
    index.persist_apart().await?;
    *stamp = next;
    accept([next, next]).await
}

/// Encodes the pages that have changed, and the totals.
pub(super) fn take_pages(state: &mut State) -> Vec<ManifestPage> {
    let changed = std::mem::replace(&mut state.manifest, Uncommitted { is_kept: true, ..Uncommitted::default() });
    let mut pages: Vec<_> = changed.pages.into_iter().map(|number| segment_page(state, number)).collect();

    let mut totals = vec![state.segments.len() as u64, state.next_number, state.next_sequence, state.usage.digest];
    for (pg, usage) in &state.usage.pgs {
        totals.extend([pg.0.into(), usage.chunks, usage.bytes, usage.digest]);
    }
    pages.push(page(TOTALS, &totals));
    pages
}

fn segment_page(state: &State, number: u64) -> ManifestPage {
    let first = number * SEGMENTS_PER_PAGE;
    let mut words = Vec::new();
    for (&segment, known) in state.segments.range(first..=first + (SEGMENTS_PER_PAGE - 1)) {
        let flags = [(known.sealed, SEALED), (known.condemned, CONDEMNED), (state.damaged.contains(&segment), DAMAGED)];
        words.extend(header_words(&known.header));
        words.push(flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum());
        words.extend([state.usage.live(segment), state.usage.live_bytes(segment)]);
        words.extend([known.punched_at, known.punched_bytes, known.tombstone_targets.len() as u64]);
        words.extend(known.tombstone_targets.iter().flat_map(|&(segment, generation)| [segment, generation]));
    }
    page(number, &words)
}

/// Encodes the pages of a survey that have segments numbered `from` or higher.
pub(super) fn survey_pages(survey: &Survey, from: u64) -> Vec<ManifestPage> {
    let mut pages: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for (segment, (header, trailer)) in survey.range(from - from % SEGMENTS_PER_PAGE..) {
        let words = pages.entry(SURVEY + segment / SEGMENTS_PER_PAGE).or_default();
        words.extend(header_words(header));
        words.extend([trailer.table_at, trailer.digest, trailer.chunks]);
        words.extend([trailer.entries, trailer.superseding, trailer.table_crc].map(u64::from));
    }
    pages.into_iter().map(|(number, words)| page(number, &words)).collect()
}

fn header_words(header: &SegmentHeader) -> [u64; 4] {
    [header.instance.segment, header.instance.generation, header.sequence, header.len]
}

/// A page is a list of big-endian 64-bit words, then a CRC. An empty page is removed.
fn page(number: u64, words: &[u64]) -> ManifestPage {
    let mut bytes: Vec<u8> = words.iter().flat_map(|word| word.to_be_bytes()).collect();
    bytes.extend(checksum(number, &bytes));
    (number, (!words.is_empty()).then_some(bytes))
}

fn checksum(number: u64, bytes: &[u8]) -> [u8; 4] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&VERSION.to_be_bytes());
    crc.update(&number.to_be_bytes());
    crc.update(bytes);
    crc.finalize().to_be_bytes()
}

impl Manifest {
    /// `None` if the index has no manifest, or any part of it is damaged or missing.
    pub(super) fn read(index: &dyn ChunkIndex) -> Option<Manifest> {
        let mut decoder = Decoder::default();
        let mut is_intact = true;
        index.manifest(&mut |number, bytes| is_intact &= decoder.page(number, bytes).is_some()).ok()?;

        let Decoder { mut state, segments, live, survey, stamp, count } = decoder;
        if !is_intact || count.unwrap_or(0) != segments.len() as u64 {
            return None;
        }
        state.segments = segments.into_iter().collect();
        state.usage.live = live.into_iter().collect();
        state.manifest.is_kept = true;
        Some(Manifest { stamp: stamp?, state: count.map(|_| state), survey })
    }
}

#[derive(Default)]
struct Decoder {
    state: State,
    /// Maps are built much faster from sorted lists than by insertion.
    segments: Vec<(u64, SegmentState)>,
    live: Vec<(u64, (u64, u64))>,
    survey: Survey,
    stamp: Option<u64>,
    /// The number of segments, according to the totals.
    count: Option<u64>,
}

impl Decoder {
    fn page(&mut self, number: u64, bytes: &[u8]) -> Option<()> {
        let (bytes, crc) = bytes.split_last_chunk()?;
        if *crc != checksum(number, bytes) {
            return None;
        }

        let words = &mut Words(bytes.as_chunks().0);
        while !words.0.is_empty() {
            match number {
                ..SURVEY => self.segment(words)?,
                SURVEY..TOTALS => self.surveyed(words)?,
                TOTALS => self.totals(words)?,
                STAMP => self.stamp = Some(words.take::<1>()?[0]),
                _ => return None,
            }
        }
        Some(())
    }

    fn segment(&mut self, words: &mut Words<'_>) -> Option<()> {
        let header = words.header()?;
        let [flags, chunks, bytes, punched_at, punched_bytes, targets] = words.take()?;
        let mut known = SegmentState { punched_at, punched_bytes, ..SegmentState::found(header, flags & SEALED != 0) };
        known.condemned = flags & CONDEMNED != 0;
        for _ in 0..targets {
            known.tombstone_targets.insert(words.take::<2>()?.into());
        }

        let number = header.instance.segment;
        self.segments.push((number, known));
        if chunks > 0 {
            self.live.push((number, (chunks, bytes)));
        }
        if flags & DAMAGED != 0 {
            self.state.damaged.insert(number);
        }
        Some(())
    }

    fn surveyed(&mut self, words: &mut Words<'_>) -> Option<()> {
        let header = words.header()?;
        let [table_at, digest, chunks] = words.take()?;
        let [entries, superseding, table_crc] = words.take()?.map(|word| word as u32);
        let trailer = Trailer { table_at, entries, superseding, digest, chunks, table_crc };
        self.survey.insert(header.instance.segment, (header, trailer));
        Some(())
    }

    fn totals(&mut self, words: &mut Words<'_>) -> Option<()> {
        let state = &mut self.state;
        self.count = Some(words.take::<1>()?[0]);
        [state.next_number, state.next_sequence, state.usage.digest] = words.take()?;
        while !words.0.is_empty() {
            let [pg, chunks, bytes, digest] = words.take()?;
            state.usage.pgs.insert(PgId(pg.try_into().ok()?), PgUsage { chunks, bytes, digest });
            state.usage.chunks = state.usage.chunks.checked_add(chunks)?;
            state.usage.bytes = state.usage.bytes.checked_add(bytes)?;
        }
        Some(())
    }
}

struct Words<'a>(&'a [[u8; 8]]);

impl Words<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u64; N]> {
        let (words, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(words.map(u64::from_be_bytes))
    }

    fn header(&mut self) -> Option<SegmentHeader> {
        let [segment, generation, sequence, len] = self.take()?;
        Some(SegmentHeader { instance: SegmentInstance { segment, generation }, sequence, len })
    }
}
