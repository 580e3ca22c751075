//! Startup recovery: reads the segments and reconciles the index with them.
//!
//! The segments are the source of truth. A sealed segment is summarised by its trailer. An unsealed one is scanned
//! record by record, which also finds records that follow a corrupt or torn one. A sealed segment with a corrupt table
//! is scanned too, and then sealed again. Records past the index's checkpoints are replayed. If the index is
//! unreadable, or its digest still differs from that of the segments, it is discarded and rebuilt. The store serves
//! requests only after that, so it never reports a stored chunk as absent.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use weft_core::checksum::first_bad_block;

use super::format::{
    Body, Decoded, Entry, FIRST_RECORD, MAX_HEAD, PAGE, Record, SegmentHeader, SegmentInstance, Trailer, head_len,
};
use super::index::{ChunkIndex, ChunkIndexes, ChunkKey, ChunkLocation, IndexError, SegmentCheckpoint};
use super::lifecycle::{read_table, read_trailer};
use super::segment::{self, UnsealedSegment};
use super::store::{OpenError, SegmentState, Spare, State, index_dir};
use super::usage::{Usage, chunk_hash};
use crate::env::{Disk, DiskFile, OpenMode, write, write_durable};

/// The result of recovery.
pub(crate) struct Recovered {
    pub(crate) index: Arc<dyn ChunkIndex>,
    pub(crate) state: State,
    pub(crate) recovery: RecoveryReport,
}

/// Corruption found in a store at startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The index was corrupt or lost, and was rebuilt from the segments.
    pub index: bool,
    /// Segments quarantined because their headers are corrupt or a part of them is unreadable. The files are kept, and
    /// take no new records; other members have their chunks.
    pub set_aside: u64,
}

/// Path of the dirty marker. While it exists the index is untrusted: recovery was interrupted, or the index failed.
pub(crate) fn marker(dir: &Path) -> PathBuf {
    dir.join("index-untrusted")
}

/// A segment found on disk.
struct Segment {
    header: SegmentHeader,
    file: Arc<dyn DiskFile>,
    /// Set for a sealed segment.
    trailer: Option<Trailer>,
    /// Set for an unsealed segment.
    walk: Option<Scan>,
}

#[derive(Default)]
struct Scan {
    entries: Vec<Entry>,
    end: u64,
    /// Offsets of records whose data does not match their checksums.
    broken: Vec<u64>,
    /// A part could not be read, so there may be more records.
    is_partial: bool,
}

/// Segment and offset of dead records.
type Deleted = BTreeSet<(u64, u64)>;
/// Segment and offset of duplicate records, whose chunks are also stored elsewhere.
type Duplicates = BTreeSet<(u64, u64)>;

/// Reads the segments and brings the index up to date.
pub(crate) async fn recover(
    disk: &dyn Disk,
    indexes: &dyn ChunkIndexes,
    dir: &Path,
    segments_dir: &Path,
) -> Result<Recovered, OpenError> {
    let failed = |what: &str| {
        let what = what.to_string();
        move |error| OpenError::Disk { what, error }
    };
    disk.make_folder(segments_dir).await.map_err(failed("create the segment directory"))?;
    let mut recovery = RecoveryReport::default();
    let mut opened = open_index(disk, indexes, dir, &mut recovery).await?;
    let mut state = State { next_sequence: SegmentHeader::FREE + 1, ..State::default() };
    let mut segments = find_segments(disk, segments_dir, &opened.usage, &mut state, &mut recovery).await?;

    let covered = |found: &Opened, header: &SegmentHeader| {
        let covered = found.covered.iter().find(|covered| covered.segment == header.instance.segment);
        covered.filter(|covered| covered.generation == header.instance.generation).map_or(0, |covered| covered.offset)
    };
    for segment in &mut segments {
        if segment.trailer.is_none() {
            let known = covered(&opened, &segment.header);
            segment.walk(known, Some(&*opened.index)).await?;
        }
    }
    for segment in &mut segments {
        let known = covered(&opened, &segment.header);
        if segment.trailer.is_some_and(|trailer| trailer.superseding > 0 || known < segment.header.len) {
            segment.check_table().await?;
        }
    }
    let (expected, deleted) = count(&segments, &mut state).await.map_err(failed("read segment tables"))?;

    if expected.chunks > 0 && opened.usage.chunks == 0 && opened.covered.is_empty() {
        tracing::warn!(held = expected.chunks, "chunk index is missing; rebuilding it from the segments");
        recovery.index = true;
    }
    let mut replay = Replay::new(&opened, &deleted);
    for segment in &segments {
        let from = covered(&opened, &segment.header);
        replay.segment(segment, from).await?;
    }
    let (mut usage, mut duplicates) = replay.finish()?;
    if (usage.chunks, usage.digest) != (expected.chunks, expected.digest) {
        tracing::warn!(
            indexed = usage.chunks,
            held = expected.chunks,
            "chunk index does not match the segments; rebuilding it"
        );
        recovery.index = true;
        opened = opened.start_over(indexes, dir).await?;
        for segment in &mut segments {
            segment.check_table().await?;
        }
        let (_, deleted) = count(&segments, &mut state).await.map_err(failed("read segment tables"))?;
        let mut replay = Replay::new(&opened, &deleted);
        for segment in &segments {
            replay.segment(segment, 0).await?;
        }
        (usage, duplicates) = replay.finish()?;
    }
    for segment in &mut segments {
        if let Some(walk) = &mut segment.walk {
            let number = segment.header.instance.segment;
            walk.entries.retain(|entry| !entry.put || !duplicates.contains(&(number, entry.offset)));
        }
    }
    opened.index.persist()?;
    if let Err(error) = disk.remove(&marker(dir)).await {
        return Err(failed("remove the index's dirty marker")(error));
    }
    resume_unsealed(segments, &mut state, usage, &mut recovery);
    Ok(Recovered { index: opened.index, state, recovery })
}

/// An index that has been opened and fully scanned.
struct Opened {
    index: Arc<dyn ChunkIndex>,
    usage: Usage,
    covered: Vec<SegmentCheckpoint>,
}

impl Opened {
    fn read(index: Arc<dyn ChunkIndex>) -> Result<Opened, IndexError> {
        let mut usage = Usage::default();
        index.scan(&mut |key, place| usage.add(key, place))?;
        let covered = index.covered()?;
        Ok(Opened { index, usage, covered })
    }

    async fn start_over(self, indexes: &dyn ChunkIndexes, dir: &Path) -> Result<Opened, IndexError> {
        drop(self);
        let dir = index_dir(dir);
        indexes.wipe(&dir).await?;
        Opened::read(indexes.open(&dir).await?)
    }
}

async fn open_index(
    disk: &dyn Disk,
    indexes: &dyn ChunkIndexes,
    dir: &Path,
    recovery: &mut RecoveryReport,
) -> Result<Opened, OpenError> {
    let path = index_dir(dir);
    let failed = |error| OpenError::Disk { what: "set the index's dirty marker".into(), error };
    match disk.read_small(&marker(dir)).await {
        Ok(_) => {
            tracing::warn!("chunk index is marked as untrusted; rebuilding it");
            recovery.index = true;
            indexes.wipe(&path).await?;
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            disk.write_small(&marker(dir), b"being opened").await.map_err(failed)?;
        }
        Err(error) => return Err(failed(error)),
    }
    match indexes.open(&path).await.and_then(Opened::read) {
        Ok(opened) => Ok(opened),
        Err(error) => {
            tracing::warn!(%error, "chunk index is corrupt; rebuilding it");
            recovery.index = true;
            indexes.wipe(&path).await?;
            Ok(Opened::read(indexes.open(&path).await?)?)
        }
    }
}

fn newer(segment: u64, version: u16) -> OpenError {
    OpenError::Newer { what: format!("segment {segment:016x}"), version }
}

/// Returns all segments in activation order. Free segments are added to the spares instead.
async fn find_segments(
    disk: &dyn Disk,
    dir: &Path,
    indexed: &Usage,
    state: &mut State,
    recovery: &mut RecoveryReport,
) -> Result<Vec<Segment>, OpenError> {
    let failed = |what: String| move |error| OpenError::Disk { what, error };
    let mut segments = Vec::new();
    for name in disk.list(dir).await.map_err(failed("list segments".into()))? {
        let Some(number) = segment::number(&name) else { continue };
        state.next_number = state.next_number.max(number + 1);
        let path = segment::path(dir, number);
        let file = disk.open(&path, OpenMode::Write).await.map_err(failed(format!("open segment {name}")))?;
        if file.len() < FIRST_RECORD + 2 * PAGE {
            // Its allocation was interrupted, so it was never used.
            drop(file);
            disk.remove(&path).await.map_err(failed(format!("remove segment {name}")))?;
            continue;
        }
        let start = match file.read(0, (FIRST_RECORD + 2 * PAGE) as usize).await {
            Ok(start) => start,
            Err(error) => {
                tracing::error!(%error, segment = name, "cannot read segment; quarantining it");
                recovery.set_aside += 1;
                continue;
            }
        };
        // Zeros alone do not show that a segment was never used: a failing disk returns them too.
        let is_unused = is_zero(&start) && indexed.live(number) == 0 && lacks_trailer(&*file).await;
        match SegmentHeader::decode(&start[..FIRST_RECORD as usize]) {
            Decoded::Valid(header) if header.instance.segment == number => {
                if header.sequence == SegmentHeader::FREE {
                    // The tombstones for its records may be reclaimed from now on, so the free header must be durable.
                    let free = write_durable(&*file, 0, vec![header.encode()]).await;
                    free.map_err(failed(format!("write segment {name}")))?;
                    state.spares.push_back(Spare { number, file });
                    continue;
                }
                state.next_sequence = state.next_sequence.max(header.sequence + 1);
                let trailer = read_trailer(&*file, &header).await.unwrap_or_else(|error| {
                    tracing::error!(%error, segment = name, "cannot read segment trailer");
                    None
                });
                segments.push(Segment { header, file, trailer, walk: None });
            }
            Decoded::Newer(version) => return Err(newer(number, version)),
            Decoded::Invalid if is_unused => state.spares.push_back(Spare { number, file }),
            _ => {
                tracing::error!(segment = name, "segment header is corrupt; quarantining the segment");
                recovery.set_aside += 1;
            }
        }
    }
    segments.sort_by_key(|segment| segment.header.sequence);
    Ok(segments)
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Whether the last page was never written. Other pages prove nothing: a crash may keep any part of the first write.
async fn lacks_trailer(file: &dyn DiskFile) -> bool {
    let at = (file.len() / PAGE).saturating_sub(1) * PAGE;
    file.read(at, PAGE as usize).await.is_ok_and(|page| is_zero(&page))
}

enum ScanError {
    Newer(u16),
    Disk(io::Error),
    Index(IndexError),
}

/// Scans a segment for all its records.
///
/// Records below the checkpoint `known` were indexed, so they were once intact and durable. They are kept even if they
/// are corrupt now, so that a reader gets an error.
///
/// Records past it are verified with their data and rewritten in place, because a process that was killed or whose disk
/// failed may have left them only in the page cache. A corrupt one that is in the index was also intact once, and is
/// kept. Any other corrupt record was never acknowledged; its header is zeroed so that it cannot reappear.
async fn walk(
    file: &dyn DiskFile,
    header: &SegmentHeader,
    known: u64,
    index: Option<&dyn ChunkIndex>,
) -> Result<Scan, ScanError> {
    const READ_BYTES: u64 = 16 << 10;
    const SEARCH_READ_BYTES: u64 = 1 << 20;
    let end = header.len.min(file.len());
    let mut out = Scan { end: FIRST_RECORD, ..Scan::default() };
    let mut at = FIRST_RECORD;
    let mut window = Bytes::new();
    let mut window_at = 0;
    let mut searching = false;
    let mut written = known <= FIRST_RECORD;
    if written {
        write(file, 0, vec![header.encode()]).await.map_err(ScanError::Disk)?;
    }
    while at + PAGE <= end {
        let wanted = (end - at).min((MAX_HEAD as u64).next_multiple_of(PAGE));
        if at < window_at || at + wanted > window_at + window.len() as u64 {
            let len = (end - at).min(if searching { SEARCH_READ_BYTES } else { READ_BYTES });
            window = match file.read(at, len as usize).await {
                Ok(window) => window,
                Err(error) => {
                    tracing::error!(%error, segment = header.instance.segment, offset = at, "cannot read part of a segment");
                    let again = file.read(at, wanted as usize).await;
                    out.is_partial |= again.is_err();
                    again.unwrap_or_else(|_| vec![0; wanted as usize].into())
                }
            };
            window_at = at;
        }
        let record = match Record::decode(&window[(at - window_at) as usize..], header.instance, at) {
            Decoded::Valid(record) if at + record.len() <= end => record,
            Decoded::Newer(version) => return Err(ScanError::Newer(version)),
            _ => {
                searching = true;
                at += PAGE;
                continue;
            }
        };
        searching = false;
        let mut whole =
            at < known || verify_and_rewrite(file, at, header.instance, &record).await.map_err(ScanError::Disk)?;
        // An index without a checkpoint for this generation may point to a record of an earlier one.
        if !whole
            && known > 0
            && let Some(index) = index
        {
            whole = is_indexed(index, at, header.instance, &record).map_err(ScanError::Index)?;
        }
        written |= at >= known;
        match record.body {
            Body::Put { len, replaces, .. } if whole => {
                out.entries.push(Entry { key: record.key, offset: at, len, put: true, supersedes: replaces });
            }
            Body::Put { .. } => {
                tracing::warn!(chunk = %record.key.chunk, segment = header.instance.segment, offset = at,
                    "discarding a torn chunk write that was never acknowledged");
                out.broken.push(at);
            }
            Body::Delete { target, len } if whole => {
                out.entries.push(Entry { key: record.key, offset: at, len, put: false, supersedes: Some(target) });
            }
            Body::DeleteMany(ref voided) if whole => out.entries.extend(voided.iter().map(|voided| Entry {
                key: voided.key,
                offset: at,
                len: voided.len,
                put: false,
                supersedes: Some(voided.target),
            })),
            Body::Delete { .. } | Body::DeleteMany(_) => {}
        }
        at += record.len();
        out.end = at;
    }
    // The checkpoint may end with a torn record that an earlier recovery zeroed. New records must go past the
    // checkpoint, or they would be trusted without verification. The checkpoint of a sealed segment is its end, which
    // would leave no space to seal it again.
    if known < end {
        out.end = out.end.max(known);
    }
    for &at in &out.broken {
        write(file, at, vec![Bytes::from(vec![0; PAGE as usize])]).await.map_err(ScanError::Disk)?;
    }
    if written {
        file.sync().await.map_err(ScanError::Disk)?;
    }
    Ok(out)
}

/// Whether the index maps the record's chunk to this location.
fn is_indexed(index: &dyn ChunkIndex, at: u64, instance: SegmentInstance, record: &Record) -> Result<bool, IndexError> {
    let Body::Put { len, .. } = &record.body else { return Ok(false) };
    Ok(index.get(record.key)? == Some(ChunkLocation { segment: instance.segment, offset: at, len: *len }))
}

/// Verifies a record with its data and, if it is intact, rewrites it in place. The record is read again, because it may
/// have vanished from the page cache since it was found.
async fn verify_and_rewrite(
    file: &dyn DiskFile,
    at: u64,
    instance: SegmentInstance,
    record: &Record,
) -> io::Result<bool> {
    let bytes = match file.read(at, record.len() as usize).await {
        Ok(bytes) => bytes,
        Err(error) => {
            // The record may have been acknowledged, so keep it. A read will report it as corrupt and trigger repair.
            tracing::error!(%error, chunk = %record.key.chunk, segment = instance.segment, offset = at, "cannot read chunk");
            return Ok(true);
        }
    };
    let there = matches!(Record::decode(&bytes, instance, at), Decoded::Valid(again) if again == *record);
    let whole = match &record.body {
        Body::Put { len, sums, .. } => {
            let data = bytes.slice(head_len(*len)..).slice(..*len as usize);
            first_bad_block(record.key.chunk, 0, &data, sums).is_none()
        }
        Body::Delete { .. } | Body::DeleteMany(_) => true,
    };
    if there && whole {
        write(file, at, vec![bytes]).await?;
    }
    Ok(there && whole)
}

impl Segment {
    fn place(&self, entry: &Entry) -> ChunkLocation {
        ChunkLocation { segment: self.header.instance.segment, offset: entry.offset, len: entry.len }
    }

    /// Scans the segment record by record, trusting the data of records below `known`.
    async fn walk(&mut self, known: u64, index: Option<&dyn ChunkIndex>) -> Result<(), OpenError> {
        let walk = walk(&*self.file, &self.header, known, index).await.map_err(|found| match found {
            ScanError::Newer(version) => newer(self.header.instance.segment, version),
            ScanError::Disk(error) => OpenError::Disk { what: "scan a segment".into(), error },
            ScanError::Index(error) => OpenError::Index(error),
        })?;
        self.walk = Some(walk);
        Ok(())
    }

    /// Treats a sealed segment with a corrupt table as unsealed. Its records are trusted, because all of a sealed
    /// segment was durable.
    async fn check_table(&mut self) -> Result<(), OpenError> {
        if self.trailer.is_none() || matches!(read_table(&*self.file, &self.header).await, Ok(Some(_))) {
            return Ok(());
        }
        tracing::warn!(segment = self.header.instance.segment, "segment table is corrupt; scanning its records");
        self.trailer = None;
        self.walk(u64::MAX, None).await
    }

    /// All records of the segment.
    async fn entries(&self) -> io::Result<Vec<Entry>> {
        if let Some(walk) = &self.walk {
            return Ok(walk.entries.clone());
        }
        match read_table(&*self.file, &self.header).await? {
            Some((_, entries)) => Ok(entries),
            None => Err(io::Error::new(io::ErrorKind::InvalidData, "a segment's table changed while it was read")),
        }
    }
}

/// Computes from the segments the totals that the index should have, and the set of dead records. Also registers the
/// segments in `state`.
async fn count(segments: &[Segment], state: &mut State) -> io::Result<(Usage, Deleted)> {
    let mut expected = Usage::default();
    let mut deleted = Deleted::new();
    let lives: BTreeMap<u64, u64> =
        segments.iter().map(|segment| (segment.header.instance.segment, segment.header.instance.generation)).collect();
    // A table lists a record even if its header is corrupt, but a scan misses it, so it was not counted.
    let walked: BTreeMap<u64, BTreeSet<u64>> = segments
        .iter()
        .filter_map(|segment| Some((segment.header.instance.segment, segment.walk.as_ref()?)))
        .map(|(number, walk)| (number, walk.entries.iter().filter(|entry| entry.put).map(|e| e.offset).collect()))
        .collect();
    state.segments.clear();
    for segment in segments {
        let mut known = SegmentState::new(segment.header);
        known.sealed = segment.trailer.is_some();
        // Hole punching is not recorded on disk. Assume holes, so that the file is not reused as if it were fully
        // allocated.
        known.punched = known.sealed;
        let entries = match &segment.trailer {
            Some(trailer) => {
                expected.chunks = expected.chunks.wrapping_add(trailer.chunks);
                expected.digest = expected.digest.wrapping_add(trailer.digest);
                if trailer.superseding > 0 { segment.entries().await? } else { Vec::new() }
            }
            None => {
                let entries = segment.entries().await?;
                for entry in entries.iter().filter(|entry| entry.put) {
                    expected.chunks = expected.chunks.wrapping_add(1);
                    expected.digest = expected.digest.wrapping_add(chunk_hash(entry.key, segment.place(entry)));
                }
                entries
            }
        };
        for (entry, target) in entries.iter().filter_map(|entry| Some((entry, entry.supersedes?))) {
            let number = target.instance.segment;
            let generation = target.instance.generation;
            known.tombstone_targets.insert((number, generation));
            // A tombstone for a record of an earlier generation is obsolete.
            let counted = walked.get(&number).is_none_or(|puts| puts.contains(&target.offset));
            if lives.get(&number) == Some(&generation) && deleted.insert((number, target.offset)) && counted {
                let place = ChunkLocation { segment: number, offset: target.offset, len: entry.len };
                expected.chunks = expected.chunks.wrapping_sub(1);
                expected.digest = expected.digest.wrapping_sub(chunk_hash(entry.key, place));
            }
        }
        state.segments.insert(segment.header.instance.segment, known);
    }
    Ok((expected, deleted))
}

/// Replays records past the checkpoints into the index.
struct Replay<'a> {
    index: &'a dyn ChunkIndex,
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
    fn new(opened: &'a Opened, deleted: &'a Deleted) -> Replay<'a> {
        let changes = BTreeMap::new();
        let covered = Vec::new();
        Replay {
            index: &*opened.index,
            usage: opened.usage.clone(),
            deleted,
            changes,
            covered,
            duplicates: Duplicates::new(),
        }
    }

    async fn segment(&mut self, segment: &Segment, from: u64) -> Result<(), OpenError> {
        let instance = segment.header.instance;
        let end = segment.walk.as_ref().map_or(segment.header.len, |walk| walk.end);
        if from == end {
            return Ok(());
        }
        let entries = segment.entries().await;
        let entries = entries.map_err(|error| OpenError::Disk { what: "read a segment's table".into(), error })?;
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
                    self.duplicates.insert((instance.segment, entry.offset));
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
            offset: end,
        });
        Ok(())
    }

    fn get(&self, key: ChunkKey) -> Result<Option<ChunkLocation>, IndexError> {
        match self.changes.get(&key) {
            Some(change) => Ok(*change),
            None => self.index.get(key),
        }
    }

    fn flush(&mut self) -> Result<(), IndexError> {
        let changes: Vec<_> = std::mem::take(&mut self.changes).into_iter().collect();
        if changes.is_empty() && self.covered.is_empty() {
            return Ok(());
        }
        self.index.write(&changes, &std::mem::take(&mut self.covered))
    }

    fn finish(mut self) -> Result<(Usage, Duplicates), IndexError> {
        self.flush()?;
        Ok((self.usage, self.duplicates))
    }
}

/// Makes the newest segment the active one if it is unsealed. Older unsealed segments are retired, to be sealed soon.
///
/// A segment that was read only in part becomes neither. It is then not written, sealed or freed, so the next start
/// can still find the other records.
fn resume_unsealed(segments: Vec<Segment>, state: &mut State, usage: Usage, recovery: &mut RecoveryReport) {
    state.usage = usage;
    let newest = segments.last().map(|segment| segment.header.sequence);
    for segment in segments {
        let Some(walk) = segment.walk else { continue };
        if walk.is_partial {
            let name = format!("{:016x}", segment.header.instance.segment);
            tracing::error!(segment = name, "segment is partly unreadable; do not delete it: it still serves chunks");
            recovery.set_aside += 1;
            continue;
        }

        let mut writing = UnsealedSegment::new(segment.header, segment.file);
        writing.at = walk.end;
        writing.checkpointed = true;
        writing.entries = walk.entries;
        if Some(segment.header.sequence) == newest {
            state.active = Some(writing);
        } else {
            state.retired.push(writing);
        }
    }
}
