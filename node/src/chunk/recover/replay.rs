//! Replays records into the index. Replaying a record again changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::segments::Segment;
use crate::chunk::format::Entry;
use crate::chunk::index::{ChunkIndex, ChunkKey, ChunkLocation, IndexError, SegmentCheckpoint};
use crate::chunk::usage::Usage;

/// Segment and offset of dead records.
pub(super) type Deleted = BTreeSet<(u64, u64)>;

/// Segment and offset of duplicate records, whose chunks are also stored elsewhere.
#[derive(Default)]
pub(super) struct Duplicates(BTreeSet<(u64, u64)>);

impl Duplicates {
    /// Keeps the duplicates out of the tables that unsealed segments will get.
    pub(super) fn remove_from(&self, segments: &mut [Segment]) {
        for segment in segments {
            let number = segment.number();
            if let Some(walk) = &mut segment.walk {
                walk.entries.retain(|entry| !entry.put || !self.0.contains(&(number, entry.offset)));
            }
        }
    }
}

pub(super) struct Replay<'a> {
    index: Arc<dyn ChunkIndex>,
    usage: Usage,
    deleted: &'a Deleted,
    changes: BTreeMap<ChunkKey, Option<ChunkLocation>>,
    covered: Vec<SegmentCheckpoint>,
    /// Duplicate records. Valid only once replay has finished: an index rolled back by a crash may point to locations
    /// that have been reused, so an apparent duplicate may be the only copy.
    duplicates: Duplicates,
}

const BATCH: usize = 1024;

impl<'a> Replay<'a> {
    pub(super) fn new(index: Arc<dyn ChunkIndex>, usage: Usage, deleted: &'a Deleted) -> Replay<'a> {
        Replay {
            index,
            usage,
            deleted,
            changes: BTreeMap::new(),
            covered: Vec::new(),
            duplicates: Duplicates::default(),
        }
    }

    /// Replays a segment's entries from an offset on. Segments must come in activation order.
    pub(super) fn segment(&mut self, segment: &Segment, entries: &[Entry], from: u64) -> Result<(), IndexError> {
        let instance = segment.header.instance;
        for entry in entries.iter().filter(|entry| entry.offset >= from) {
            let held = self.get(entry.key)?;
            let place = segment.place(entry);
            let void = |place: ChunkLocation| self.deleted.contains(&(place.segment, place.offset));
            match held {
                _ if entry.put && void(place) => {}
                Some(held) if held == place => {}
                // The indexed record was deleted or replaced.
                Some(held) if void(held) => {
                    self.usage.remove(entry.key, held);
                    if entry.put {
                        self.usage.add(entry.key, place);
                    }
                    self.changes.insert(entry.key, entry.put.then_some(place));
                }
                None if entry.put => {
                    self.usage.add(entry.key, place);
                    self.changes.insert(entry.key, Some(place));
                }
                Some(_) if entry.put => {
                    // Left by a write that failed and was retried elsewhere.
                    tracing::warn!(chunk = %entry.key.chunk, segment = instance.segment, "found a duplicate record of a chunk");
                    self.duplicates.0.insert((instance.segment, entry.offset));
                }
                _ => {}
            }
            if self.changes.len() >= BATCH {
                self.flush()?;
            }
        }
        self.covered.push(SegmentCheckpoint {
            segment: instance.segment,
            generation: instance.generation,
            offset: segment.end(),
        });
        Ok(())
    }

    fn get(&self, key: ChunkKey) -> Result<Option<ChunkLocation>, IndexError> {
        match self.changes.get(&key) {
            Some(change) => Ok(*change),
            None => self.index.get(key),
        }
    }

    pub(super) fn flush(&mut self) -> Result<(), IndexError> {
        let changes: Vec<_> = std::mem::take(&mut self.changes).into_iter().collect();
        if changes.is_empty() && self.covered.is_empty() {
            return Ok(());
        }
        self.index.write(&changes, &std::mem::take(&mut self.covered))
    }

    pub(super) fn finish(mut self) -> Result<(Usage, Duplicates), IndexError> {
        self.flush()?;
        Ok((self.usage, self.duplicates))
    }
}
