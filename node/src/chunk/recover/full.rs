//! A start that reads every segment's header and trailer, and the whole index.
//!
//! Records past the index's checkpoints are replayed. If the index is unreadable, or its digest still differs from that
//! of the segments, it is discarded and rebuilt. A large store commits the trailers that it has read and the records
//! that it has replayed as it goes, so an interrupted start continues from there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::header::Remembered;
use super::replay::{Deleted, Replay};
use super::segments::Segment;
use super::{Recovered, Recovery, RecoveryReport};
use crate::chunk::index::{ChunkIndex, ChunkLocation, IndexError, ManifestPage, SegmentCheckpoint};
use crate::chunk::manifest::{self, Manifest, Survey};
use crate::chunk::marker::Marker;
use crate::chunk::store::{OpenError, SegmentState, State, index_dir};
use crate::chunk::usage::{Usage, chunk_hash};

/// A commit follows each sixteenth of the segments, and at most this many segments or records.
const STEPS: usize = 16;
const STEP_SEGMENTS: usize = 4096;
const STEP_RECORDS: usize = 1 << 17;

/// Without an index, it builds a new one.
pub(super) async fn recover(
    store: Recovery<'_>,
    index: Option<Arc<dyn ChunkIndex>>,
    manifest: Option<Manifest>,
) -> Result<Recovered, OpenError> {
    let corrupt = |error: &IndexError| tracing::warn!(%error, "chunk index is corrupt; rebuilding it");
    let scanned = index.and_then(|index| Opened::scan(index).inspect_err(corrupt).ok());
    let report = RecoveryReport { index: scanned.is_none(), set_aside: 0 };
    let (mut opened, usage) = match scanned {
        Some(scanned) => scanned,
        None => Opened::anew(store).await?,
    };
    if manifest.is_none() {
        Marker::Absent.write(store.disk, store.dir).await?;
    }

    let Manifest { stamp, survey, .. } = manifest.unwrap_or_default();
    // The name of a missing segment stays free, since its file may be put back.
    let next_number = opened.covered.last_key_value().map_or(0, |(number, _)| number + 1);
    let state = State { usage, next_number, ..State::default() };
    let mut full = Full { store, state, report, stamp, survey, segments: Vec::new(), read: 0 };
    full.survey(&mut opened).await?;

    if !full.replay(&mut opened, false).await? {
        full.report.index = true;
        drop(opened);
        (opened, full.state.usage) = Opened::anew(store).await?;
        full.replay(&mut opened, true).await?;
    }
    full.finish(opened).await
}

/// An index that has been fully scanned.
struct Opened {
    index: Arc<dyn ChunkIndex>,
    covered: BTreeMap<u64, SegmentCheckpoint>,
    /// The manifest pages that it has.
    pages: BTreeSet<u64>,
    /// The survey is committed up to this segment. `None` before the first commit.
    surveyed: Option<u64>,
}

impl Opened {
    fn scan(index: Arc<dyn ChunkIndex>) -> Result<(Opened, Usage), IndexError> {
        let mut usage = Usage::default();
        index.scan(&mut |key, place| usage.add(key, place))?;
        let covered = index.covered()?.into_iter().map(|covered| (covered.segment, covered)).collect();
        let mut pages = BTreeSet::new();
        index.manifest(&mut |number, _| pages.extend([number]))?;
        Ok((Opened { index, covered, pages, surveyed: None }, usage))
    }

    async fn anew(store: Recovery<'_>) -> Result<(Opened, Usage), IndexError> {
        let dir = index_dir(store.dir);
        store.indexes.wipe(&dir).await?;
        Opened::scan(store.indexes.open(&dir).await?)
    }

    fn covered(&self, segment: &Segment) -> u64 {
        segment.covered_by(self.covered.get(&segment.number()).copied())
    }

    /// Changes that remove all pages.
    fn clear(&mut self) -> Vec<ManifestPage> {
        std::mem::take(&mut self.pages).into_iter().map(|number| (number, None)).collect()
    }
}

struct Full<'a> {
    store: Recovery<'a>,
    state: State,
    report: RecoveryReport,
    stamp: u64,
    survey: Survey,
    /// In activation order.
    segments: Vec<Segment>,
    read: usize,
}

fn step(segments: usize) -> usize {
    (segments / STEPS).clamp(4, STEP_SEGMENTS)
}

impl Full<'_> {
    /// Finds all segments, and scans the unsealed ones.
    async fn survey(&mut self, opened: &mut Opened) -> Result<(), OpenError> {
        let listed = self.store.list(&mut self.state).await?;
        let is_large = opened.index.takes_manifest(listed.len(), self.state.usage.chunks);
        let Manifest { stamp, state, .. } = Manifest::read(&*opened.index).unwrap_or_default();
        let earlier = state.unwrap_or_default().segments;
        let remember = if stamp == self.stamp { Remembered::Current } else { Remembered::MaybeStale };

        for &number in &listed {
            if let Some(&(header, trailer)) = self.survey.get(&number) {
                self.segments.push(Segment { header, trailer: Some(trailer), walk: None });
                continue;
            }

            let known = earlier.get(&number).filter(|known| !known.condemned);
            let remembered = known.map(|known| remember(known.header));
            if let Some(mut segment) = self.store.probe(number, remembered, &mut self.state, &mut self.report).await? {
                if let Some(trailer) = segment.trailer {
                    self.survey.insert(number, (segment.header, trailer));
                } else {
                    let known = opened.covered(&segment);
                    self.store.walk(&mut segment, known, Some(&*opened.index)).await?;
                }
                self.segments.push(segment);
            }
            self.read += 1;
            if is_large && self.read.is_multiple_of(step(listed.len())) {
                tracing::info!(done = self.segments.len(), of = listed.len(), "reading chunk segments");
                self.save_progress(opened).await?;
            }
        }
        self.segments.sort_by_key(|segment| segment.header.sequence);
        Ok(())
    }

    /// Replays the records past the checkpoints. Returns false if the index then differs from the segments, unless it
    /// `is_rebuilt`: duplicate records cause a difference too.
    async fn replay(&mut self, opened: &mut Opened, is_rebuilt: bool) -> Result<bool, OpenError> {
        let (mut expected, deleted) = self.count().await?;
        let unsealed = self.unsealed();
        if !self.report.index && expected.chunks > 0 && self.state.usage.chunks == 0 && opened.covered.is_empty() {
            tracing::warn!(held = expected.chunks, "chunk index is missing; rebuilding it from the segments");
            self.report.index = true;
        }
        let is_large = opened.index.takes_manifest(self.segments.len(), expected.chunks);
        if is_large {
            self.save_progress(opened).await?;
        }

        let mut replay = Replay::new(opened.index.clone(), std::mem::take(&mut self.state.usage), &deleted);
        let mut segments = 0;
        let mut records = 0;
        for at in 0..self.segments.len() {
            let segment = &mut self.segments[at];
            let from = opened.covered(segment);
            if from == segment.end() {
                continue;
            }
            let entries = self.store.entries(segment).await?;
            replay.segment(segment, &entries, from)?;

            segments += 1;
            records += entries.len();
            if is_large && (segments >= step(self.segments.len()) || records >= STEP_RECORDS) {
                tracing::info!(done = at + 1, of = self.segments.len(), "indexing chunk segments");
                replay.flush()?;
                self.save_progress(opened).await?;
                segments = 0;
                records = 0;
            }
        }
        let (usage, duplicates) = replay.finish()?;

        if self.unsealed() != unsealed {
            (expected, _) = self.count().await?;
        }
        if !is_rebuilt && (usage.chunks, usage.digest) != (expected.chunks, expected.digest) {
            let indexed = usage.chunks;
            let held = expected.chunks;
            tracing::warn!(indexed, held, "chunk index does not match the segments; rebuilding it");
            return Ok(false);
        }
        duplicates.remove_from(&mut self.segments);
        self.state.usage = usage;
        Ok(true)
    }

    fn unsealed(&self) -> usize {
        self.segments.iter().filter(|segment| segment.walk.is_some()).count()
    }

    /// Computes from the segments the totals that the index should have, and the set of dead records. Also registers
    /// the segments.
    async fn count(&mut self) -> Result<(Usage, Deleted), OpenError> {
        let mut expected = Usage::default();
        let mut deleted = Deleted::new();
        let generations: BTreeMap<u64, u64> =
            self.segments.iter().map(|segment| (segment.number(), segment.header.instance.generation)).collect();
        // A table lists a record even if its header is corrupt, but a scan misses it, so it is not counted. Targets
        // come before their tombstones.
        let mut walked: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();

        for segment in &mut self.segments {
            let entries = match segment.trailer {
                Some(trailer) if trailer.superseding == 0 => Vec::new(),
                _ => self.store.entries(segment).await?,
            };
            if let Some(trailer) = segment.trailer {
                expected.chunks = expected.chunks.wrapping_add(trailer.chunks);
                expected.digest = expected.digest.wrapping_add(trailer.digest);
            } else {
                let puts = walked.entry(segment.number()).or_default();
                for entry in entries.iter().filter(|entry| entry.put) {
                    puts.insert(entry.offset);
                    expected.chunks = expected.chunks.wrapping_add(1);
                    expected.digest = expected.digest.wrapping_add(chunk_hash(entry.key, segment.place(entry)));
                }
            }

            let mut known = SegmentState::found(segment.header, segment.trailer.is_some());
            for (entry, target) in entries.iter().filter_map(|entry| Some((entry, entry.supersedes?))) {
                let number = target.instance.segment;
                let generation = target.instance.generation;
                known.tombstone_targets.insert((number, generation));
                // A tombstone for a record of an earlier generation is obsolete.
                let counted = walked.get(&number).is_none_or(|puts| puts.contains(&target.offset));
                if generations.get(&number) == Some(&generation) && deleted.insert((number, target.offset)) && counted {
                    let place = ChunkLocation { segment: number, offset: target.offset, len: entry.len };
                    expected.chunks = expected.chunks.wrapping_sub(1);
                    expected.digest = expected.digest.wrapping_sub(chunk_hash(entry.key, place));
                }
            }
            self.state.segments.insert(segment.number(), known);
        }
        Ok((expected, deleted))
    }

    /// Commits the index with the survey in place of a manifest.
    async fn save_progress(&mut self, opened: &mut Opened) -> Result<(), OpenError> {
        let removed = if opened.surveyed.is_none() { opened.clear() } else { Vec::new() };
        let added = manifest::survey_pages(&self.survey, opened.surveyed.unwrap_or(0));
        opened.surveyed = Some(self.survey.last_key_value().map_or(0, |(number, _)| *number));
        opened.pages.extend(added.iter().map(|(number, _)| *number));
        self.commit(opened, removed.into_iter().chain(added).collect()).await
    }

    async fn commit(&mut self, opened: &Opened, pages: Vec<ManifestPage>) -> Result<(), OpenError> {
        let next = self.store.rng.roll();
        manifest::stage(&*opened.index, pages, next);
        match manifest::publish(self.store.disk, self.store.dir, opened.index.clone(), &mut self.stamp, next).await {
            // The changes stay staged for the running store. Those of a rebuild may not fit in memory.
            Err(OpenError::Index(error)) if error == IndexError::full() && !self.report.index => {
                self.stamp = self.store.rng.roll();
                self.state.manifest.note(0);
                Marker::Absent.write(self.store.disk, self.store.dir).await
            }
            published => published,
        }
    }

    async fn finish(mut self, mut opened: Opened) -> Result<Recovered, OpenError> {
        self.survey.clear();
        self.store.resume_unsealed(std::mem::take(&mut self.segments), &mut self.state, &mut self.report).await?;

        if opened.index.takes_manifest(self.state.segments.len(), self.state.usage.chunks) {
            manifest::keep(&mut self.state);
            let mut pages = opened.clear();
            pages.extend(manifest::take_pages(&mut self.state));
            self.commit(&opened, pages).await?;
        } else {
            opened.index.persist()?;
            Marker::Absent.write(self.store.disk, self.store.dir).await?;
        }
        let Full { state, report, stamp, read, .. } = self;
        Ok(Recovered { index: opened.index, state, recovery: report, stamp, read })
    }
}
