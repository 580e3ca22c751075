//! Model tests of the write buffer and extent map: after any sequence of writes, truncations, uploads, commits and
//! failures, a read returns the latest data.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use weft_core::ids::{ChunkId, ClientId, PgId};
use weft_core::limits::{MAX_CHUNK, MAX_COMMIT_EXTENTS, MAX_INLINE};
use weft_core::namespace::inode::{Extent, ExtentBody};
use weft_core::span::Span;

use super::dirty::{Dirty, Source, Upload};
use super::map::Map;
use super::plan;
use crate::chunks::{ChunkLocation, StoredChunk, UncommittedChunks};

#[derive(Clone, Debug)]
enum Step {
    Write {
        offset: u64,
        len: u64,
        fill: u8,
    },
    Cut {
        size: u64,
    },
    /// Starts uploading the n-th run.
    Upload {
        run: usize,
    },
    /// Starts uploading all runs packed together, as under memory pressure.
    Pack,
    /// Completes the oldest upload.
    Uploaded {
        succeeds: bool,
    },
    /// Starts a flush of all writes so far.
    Flush,
    /// Commits the flush or rolls it back, if its uploads have completed.
    Commit {
        succeeds: bool,
    },
}

/// Offsets near chunk boundaries.
fn offset() -> impl Strategy<Value = u64> {
    (1u64..3, 0u64..20_000).prop_map(|(chunk, at)| chunk * u64::from(MAX_CHUNK) - 10_000 + at)
}

/// The checked range around one of two chunk boundaries.
fn window(which: usize) -> Span {
    let start = (which as u64 + 1) * u64::from(MAX_CHUNK) - 12_000;
    Span { start, end: start + 40_000 }
}

fn windows() -> impl Iterator<Item = Span> {
    (0..2).map(window)
}

fn step() -> impl Strategy<Value = Step> {
    let write = || (offset(), 1u64..6_000, any::<u8>());
    prop_oneof![
        6 => write().prop_map(|(offset, len, fill)| Step::Write { offset, len, fill }),
        1 => offset().prop_map(|size| Step::Cut { size }),
        2 => (0usize..4).prop_map(|run| Step::Upload { run }),
        1 => Just(Step::Pack),
        2 => any::<bool>().prop_map(|succeeds| Step::Uploaded { succeeds }),
        2 => Just(Step::Flush),
        3 => any::<bool>().prop_map(|succeeds| Step::Commit { succeeds }),
    ]
}

#[derive(Default)]
struct Model {
    dirty: Dirty,
    committing: Option<Dirty>,
    /// The contents that another client should see after the commit.
    flushed: [Vec<u8>; 2],
    map: Option<Map>,
    /// The expected contents of each window.
    bytes: [Vec<u8>; 2],
    uploads: Vec<Upload>,
    chunks: BTreeMap<u64, Bytes>,
    writes: u64,
}

impl Model {
    fn write(&mut self, offset: u64, len: u64, fill: u8) {
        self.writes += 1;
        let data: Vec<u8> = (0..len).map(|at| fill.wrapping_add((at % 7) as u8).max(1)).collect();
        let which = windows().position(|window| window.start <= offset && offset + len <= window.end);
        let which = which.expect("writes stay within the windows");
        let at = (offset - window(which).start) as usize;
        self.expected(which)[at..at + len as usize].copy_from_slice(&data);
        self.dirty.write(offset, Bytes::from(data));
    }

    fn expected(&mut self, which: usize) -> &mut [u8] {
        let bytes = &mut self.bytes[which];
        bytes.resize(window(which).len() as usize, 0);
        bytes
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Write { offset, len, fill } => self.write(offset, len, fill),
            // A truncation is ordered after earlier commits.
            Step::Cut { .. } if self.committing.is_some() => {}
            Step::Cut { size } => {
                for which in 0..2 {
                    let keep = size.saturating_sub(window(which).start).min(window(which).len());
                    self.expected(which)[keep as usize..].fill(0);
                }
                self.dirty.cut(size);
                self.map.get_or_insert_with(Map::empty).cut(size);
            }
            Step::Upload { run } => {
                if let Some(run) = self.dirty.runs().get(run).copied() {
                    let upload = self.dirty.upload(&[run]);
                    self.uploads.push(upload);
                }
            }
            Step::Pack => {
                for spans in plan::packed(&self.dirty.runs()) {
                    let upload = self.dirty.upload(&spans);
                    self.uploads.push(upload);
                }
            }
            Step::Uploaded { succeeds } => {
                if !self.uploads.is_empty() {
                    let upload = self.uploads.remove(0);
                    self.ended(upload, succeeds);
                }
            }
            Step::Flush if self.committing.is_some() => {}
            Step::Flush => {
                let plan = plan::at_flush(&self.dirty.runs());
                let uploads: Vec<_> = plan.chunks.iter().map(|spans| self.dirty.upload(spans)).collect();
                self.uploads.extend(uploads);
                self.dirty.seal(&plan.inline);
                self.committing = Some(self.dirty.take());
                self.flushed = self.bytes.clone();
            }
            Step::Commit { succeeds } => {
                let Some(taken) = self.committing.take_if(|taken| !taken.is_uploading()) else { return };
                if !succeeds || !taken.is_ready() {
                    self.dirty.restore(taken);
                    return;
                }
                let extents = taken.extents();
                check_extents(&extents);
                let map = self.map.get_or_insert_with(Map::empty);
                extents.into_iter().for_each(|extent| map.overlay(extent));
                for (which, span) in windows().enumerate() {
                    let flushed = std::mem::take(&mut self.flushed[which]);
                    assert!(same(&self.committed(span), &flushed), "the commit includes every write before the flush");
                }
            }
        }
    }

    fn ended(&mut self, upload: Upload, succeeds: bool) {
        let place = ChunkLocation {
            chunk: ChunkId { client: ClientId(1), counter: upload.id },
            pg: PgId(1),
            len: upload.data.len() as u32,
        };
        if succeeds {
            self.chunks.insert(upload.id, upload.data.clone());
        }
        let stored = StoredChunk { place, ticket: Arc::new(UncommittedChunks::default().begin()) };
        let layer = self.committing.as_mut().filter(|taken| taken.knows(upload.id));
        layer.unwrap_or(&mut self.dirty).uploaded(upload.id, succeeds.then_some(stored));
    }

    fn committed(&self, span: Span) -> Vec<u8> {
        let map = self.map.as_ref().map(|map| map.sources(span).expect("an empty map is complete"));
        self.overlay(span, [map.unwrap_or_default()])
    }

    fn seen(&self, span: Span) -> Vec<u8> {
        let map = self.map.as_ref().map(|map| map.sources(span).expect("an empty map is complete"));
        let committing = self.committing.as_ref().map(|taken| taken.sources(span));
        self.overlay(span, [map.unwrap_or_default(), committing.unwrap_or_default(), self.dirty.sources(span)])
    }

    /// Overlays the layers in order.
    fn overlay<const N: usize>(&self, span: Span, layers: [Vec<(Span, Source)>; N]) -> Vec<u8> {
        let mut bytes = vec![0; span.len() as usize];
        for sources in layers {
            for (part, source) in sources {
                let range = (part.start - span.start) as usize..(part.end - span.start) as usize;
                match source {
                    Source::Bytes(data) => bytes[range].copy_from_slice(&data),
                    Source::Zero => bytes[range].fill(0),
                    Source::Chunk { place, at, lo, hi } => {
                        assert!(
                            lo <= at && at + part.len() as u32 <= hi && hi <= place.len,
                            "the source lies within its extent"
                        );
                        let chunk = &self.chunks[&place.chunk.counter];
                        bytes[range].copy_from_slice(&chunk[at as usize..at as usize + part.len() as usize]);
                    }
                }
            }
        }
        bytes
    }

    fn check(&self) {
        for (which, span) in windows().enumerate() {
            assert!(same(&self.seen(span), &self.bytes[which]), "read differs from the written data");
        }
        for run in self.dirty.runs() {
            let same = run.start / u64::from(MAX_CHUNK) == (run.end - 1) / u64::from(MAX_CHUNK);
            assert!(same, "a run lies within one chunk-aligned region");
            let found = self.dirty.run_ending_at(run.end).expect("a run is found by its end offset");
            assert_eq!(found, run);
        }
        for layer in self.committing.iter().chain([&self.dirty]) {
            assert_eq!(layer.in_memory(), layer.held(), "the in-memory byte count is accurate");
        }
    }
}

/// Compares contents. An unwritten window must read as zeroes.
fn same(seen: &[u8], written: &[u8]) -> bool {
    if written.is_empty() { seen.iter().all(|byte| *byte == 0) } else { seen == written }
}

fn check_extents(extents: &[Extent]) {
    let mut end = 0;
    for extent in extents {
        assert!(extent.offset >= end && extent.len > 0, "extents are sorted and disjoint");
        end = extent.offset + u64::from(extent.len);
        match &extent.body {
            ExtentBody::Inline(bytes) => {
                assert!(bytes.len() == extent.len as usize && extent.len <= MAX_INLINE);
            }
            ExtentBody::Chunk { at, chunk_len, .. } => assert!(at + extent.len <= *chunk_len),
            ExtentBody::Zero => panic!("writes never produce zero extents"),
        }
    }
    let commits = plan::commits(extents.to_vec());
    assert!(commits.iter().all(|commit| commit.len() <= MAX_COMMIT_EXTENTS));
    assert_eq!(commits.concat(), extents);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn reads_return_the_latest_write(steps in prop::collection::vec(step(), 1..40)) {
        let mut model = Model::default();
        for step in steps {
            model.step(step);
            model.check();
        }
        for upload in std::mem::take(&mut model.uploads) {
            model.ended(upload, true);
        }
        model.check();
        prop_assert!(!model.dirty.is_uploading() && model.committing.is_none_or(|taken| !taken.is_uploading()));
    }

    #[test]
    fn cached_extent_map_matches_the_fetched_pages(
        pages in prop::collection::vec((0u64..100, 1u64..40, prop::collection::vec((0u64..100, 1u32..9), 0..9)), 1..12),
        at in 0u64..100,
        len in 1u64..50,
    ) {
        let mut map = Map::default();
        let mut model: BTreeMap<u64, bool> = BTreeMap::new();
        for (start, len, mut found) in pages {
            found.sort();
            let mut extents: Vec<Extent> = Vec::new();
            for (offset, len) in found {
                if extents.last().is_none_or(|last| last.offset + u64::from(last.len) <= offset) {
                    let body = ExtentBody::Inline(Bytes::from(vec![1; len as usize]));
                    extents.push(Extent { offset, len, body });
                }
            }
            let span = Span { start, end: start + len };
            for at in span.start..span.end {
                let inside = |e: &Extent| e.offset <= at && at < e.offset + u64::from(e.len);
                model.insert(at, extents.iter().any(inside));
            }
            map.learn(span, extents);
        }
        let span = Span { start: at, end: at + len };
        match map.sources(span) {
            Ok(sources) => {
                let mut next = span.start;
                for (part, source) in sources {
                    prop_assert_eq!(part.start, next);
                    next = part.end;
                    for at in part.start..part.end {
                        prop_assert_eq!(model.get(&at).copied(), Some(matches!(source, Source::Bytes(_))));
                    }
                }
                prop_assert_eq!(next, span.end);
            }
            Err(from) => {
                prop_assert!(from >= span.start && from < span.end);
                prop_assert!(!model.contains_key(&from), "a fetched range stays cached");
                prop_assert!((span.start..from).all(|at| model.contains_key(&at)));
            }
        }
    }
}

#[test]
fn small_runs_go_inline_until_the_limit_then_share_a_chunk() {
    let run = |at: u64, len: u64| Span { start: at, end: at + len };
    let few: Vec<Span> = (0..32).map(|n| run(n * 8192, 4096)).collect();
    let plan = plan::at_flush(&few);
    assert!(plan.chunks.is_empty() && plan.inline == few);
    let many: Vec<Span> = (0..33).map(|n| run(n * 8192, 4096)).collect();
    let plan = plan::at_flush(&many);
    assert!(plan.inline.is_empty() && plan.chunks == [many]);
    let plan = plan::at_flush(&[run(0, 5000), run(6000, 10)]);
    assert!(plan.chunks == [[run(0, 5000)]] && plan.inline == [run(6000, 10)]);
}
