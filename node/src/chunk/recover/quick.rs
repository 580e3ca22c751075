//! A start from the manifest. It lists the directory, and reads only the files that the manifest does not describe as
//! sealed and intact. `audit.rs` reads the others afterwards.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::header::Remembered;
use super::replay::{Deleted, Replay};
use super::segments::Segment;
use super::{Recovered, Recovery, RecoveryReport, failed};
use crate::chunk::audit;
use crate::chunk::format::{Entry, SegmentHeader};
use crate::chunk::index::{ChunkIndex, IndexError};
use crate::chunk::store::{OpenError, SegmentState, State};

/// The replay is held in memory, and lost if it is interrupted. Beyond these sizes, a full recovery does it in steps.
const MAX_FILES: usize = 2048;
const MAX_ENTRIES: u64 = 1 << 20;

/// Returns [`OpenError::Index`] if a full recovery is needed.
pub(super) async fn recover(
    store: Recovery<'_>,
    index: Arc<dyn ChunkIndex>,
    mut state: State,
    stamp: u64,
) -> Result<Recovered, OpenError> {
    let listed = store.list(&mut state).await?;
    let Comparison { to_read, mut unconfirmed, with_tombstones } = compare_listing(&state, &listed);
    if to_read.len() > MAX_FILES {
        return Err(contradiction(format!("it does not cover {} segment files", to_read.len())));
    }

    let mut report = RecoveryReport::default();
    let mut segments = Vec::new();
    for &number in &to_read {
        let known = state.segments.get(&number).filter(|known| !known.condemned);
        let remembered = known.map(|known| Remembered::Current(known.header));
        let Some(segment) = store.probe(number, remembered, &mut state, &mut report).await? else { continue };
        match state.segments.get_mut(&number).filter(|known| known.header == segment.header) {
            Some(known) => {
                unconfirmed.remove(&number);
                // A condemned segment has nothing to replay, and is condemned anew.
                if !std::mem::take(&mut known.condemned) {
                    segments.push(segment);
                }
            }
            None if segment.header.sequence >= state.next_sequence => segments.push(segment),
            None => return Err(contradiction(format!("it does not know the old segment {number:016x}"))),
        }
    }
    for number in unconfirmed {
        forget(&*index, &mut state, number)?;
    }
    state.damaged.clear();
    segments.sort_by_key(|segment| segment.header.sequence);

    let tables = read_records(store, &*index, &mut segments, &mut state).await?;
    let others = with_tombstones_for(&state, &with_tombstones, &segments);
    let mut deleted = Deleted::new();
    for table in &tables {
        note_dead(&state, table, &mut deleted);
    }
    for header in &others {
        let number = header.instance.segment;
        let Some(table) = store.table(header).await else {
            return Err(contradiction(format!("the table of segment {number:016x} is corrupt")));
        };
        note_dead(&state, &table, &mut deleted);
    }

    let mut replay = Replay::new(index.clone(), std::mem::take(&mut state.usage), &deleted);
    for (segment, table) in segments.iter().zip(&tables) {
        replay.segment(segment, table, 0)?;
    }
    let (usage, duplicates) = replay.finish()?;
    state.usage = usage;
    duplicates.remove_from(&mut segments);
    deleted.iter().for_each(|(number, _)| state.touch(*number));

    for (segment, table) in segments.iter().zip(&tables) {
        let number = segment.number();
        if audit::indexed(&*index, number, table).await?.len() as u64 != state.usage.live(number) {
            return Err(contradiction(format!("segment {number:016x} has lost records")));
        }
    }
    store.resume_unsealed(segments, &mut state, &mut report).await?;
    Ok(Recovered { index, state, recovery: report, stamp, read: to_read.len() + others.len() })
}

fn contradiction(why: String) -> OpenError {
    IndexError(why).into()
}

/// The result of one pass over the manifest's segments, which is a large part of a start.
#[derive(Default)]
struct Comparison {
    to_read: Vec<u64>,
    /// The manifest's segments that are to be read, or missing.
    unconfirmed: BTreeSet<u64>,
    with_tombstones: Vec<SegmentHeader>,
}

fn compare_listing(state: &State, listed: &[u64]) -> Comparison {
    let mut found = Comparison::default();
    let mut listed = listed.iter().copied().peekable();
    for (number, known) in &state.segments {
        found.to_read.extend(std::iter::from_fn(|| listed.next_if(|file| file < number)));
        let file = listed.next_if_eq(number);
        if file.is_none() || !known.sealed || known.condemned || state.damaged.contains(number) {
            found.to_read.extend(file);
            found.unconfirmed.insert(*number);
        }
        if !known.tombstone_targets.is_empty() {
            found.with_tombstones.push(known.header);
        }
    }
    found.to_read.extend(listed);
    found
}

/// Drops a segment that is no longer on disk, unless it may have had records that are needed.
fn forget(index: &dyn ChunkIndex, state: &mut State, number: u64) -> Result<(), OpenError> {
    let Some(known) = state.segments.remove(&number) else { return Ok(()) };
    // A header becomes durable with the first record.
    let was_empty = !known.sealed && known.tombstone_targets.is_empty();
    // A rebuild would not bring back the tombstones of a damaged segment either.
    if state.usage.live(number) > 0 || !(known.condemned || was_empty || state.damaged.contains(&number)) {
        return Err(contradiction(format!("segment {number:016x} is missing or damaged")));
    }

    state.touch(number);
    Ok(index.forget(number)?)
}

/// Returns the records of each segment, and registers the segments in `state`.
async fn read_records(
    store: Recovery<'_>,
    index: &dyn ChunkIndex,
    segments: &mut [Segment],
    state: &mut State,
) -> Result<Vec<Vec<Entry>>, OpenError> {
    let entries: u64 = segments.iter().filter_map(|segment| segment.trailer).map(|of| u64::from(of.entries)).sum();
    if entries > MAX_ENTRIES {
        return Err(contradiction(format!("it is {entries} records behind")));
    }

    let mut tables = Vec::new();
    for segment in segments {
        let number = segment.number();
        if segment.trailer.is_none() {
            let known = segment.covered_by(index.checkpoint(number)?);
            store.walk(segment, known, Some(index)).await?;
        } else {
            // A killed process may have left the seal only in the page cache.
            store.open(number).await?.sync().await.map_err(failed("flush a segment"))?;
        }
        let table = store.entries(segment).await?;

        let mut known = SegmentState::found(segment.header, segment.trailer.is_some());
        let targets = table.iter().filter_map(|entry| entry.supersedes);
        known.tombstone_targets = targets.map(|target| (target.instance.segment, target.instance.generation)).collect();
        state.segments.insert(number, known);
        state.touch(number);
        tables.push(table);
    }
    Ok(tables)
}

/// The other segments that have tombstones for `segments`, whose replay would otherwise resurrect chunks.
fn with_tombstones_for(state: &State, candidates: &[SegmentHeader], segments: &[Segment]) -> Vec<SegmentHeader> {
    let identity = |header: &SegmentHeader| (header.instance.segment, header.instance.generation);
    let replayed: BTreeSet<(u64, u64)> = segments.iter().map(|segment| identity(&segment.header)).collect();
    let oldest = segments.first().map_or(u64::MAX, |segment| segment.header.sequence);

    let later = candidates.iter().filter(|header| header.sequence > oldest);
    let remaining = later.filter_map(|header| state.segments.get(&header.instance.segment));
    let needed = remaining.filter(|known| !known.tombstone_targets.is_disjoint(&replayed));
    needed.map(|known| known.header).filter(|header| !replayed.contains(&identity(header))).collect()
}

fn note_dead(state: &State, table: &[Entry], deleted: &mut Deleted) {
    for target in table.iter().filter_map(|entry| entry.supersedes) {
        // A tombstone for a record of an earlier generation is obsolete.
        if state.segments.get(&target.instance.segment).is_some_and(|known| known.header.instance == target.instance) {
            deleted.insert((target.instance.segment, target.offset));
        }
    }
}
