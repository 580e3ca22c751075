//! Reads a partition by offset or by time.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use parking_lot::Mutex;
use weft_client::{File, Timestamp};

use super::index::UNKNOWN_TIME;
use super::marks::Marks;
use super::producers::Producers;
use super::segment::{LOG, Segment, base_offset};
use crate::Code;
use crate::batch::Batch;
use crate::dir::Dir;
use crate::error::{Error, Result};
use crate::records::{self, Record};

/// Full segments that stay open for consumers that lag behind.
const OPEN_SEGMENTS: usize = 3;

/// A view of a partition's durable batches. That of the partition's writer follows its appends; any other one follows
/// [`Reader::refresh`].
pub struct Reader {
    pub(super) dir: Dir,
    pub(super) state: Mutex<State>,
}

pub(super) struct State {
    /// The segments before the last, by base offset, each with its highest timestamp once that is known.
    pub(super) full: BTreeMap<i64, Option<i64>>,
    pub(super) last: Segment,
    pub(super) open: VecDeque<Segment>,
    pub(super) marks: Marks,
    /// Changes when a segment is removed or replaced.
    generation: u64,
}

/// Whole batches around an offset, not read yet.
pub struct Slice {
    file: File,
    overflow: Option<Bytes>,
    range: Range<u64>,
    offset: i64,
    /// Whether the log goes on after it.
    pub(crate) is_cut: bool,
}

impl Reader {
    /// Opens a partition without locking it.
    #[doc(hidden)]
    pub async fn open(dir: Dir) -> Result<Reader> {
        let (full, (last, ..)) = with_last(&dir, |base| Segment::open(&dir, base, false)).await?;
        let marks = Marks::read(&dir).await?;
        Ok(Reader::new(dir, full, last, marks))
    }

    pub(super) fn new(dir: Dir, full: BTreeMap<i64, Option<i64>>, last: Segment, marks: Marks) -> Reader {
        Reader { dir, state: Mutex::new(State { full, last, open: VecDeque::new(), marks, generation: 0 }) }
    }

    /// Catches up with another client's appends, deletions and compaction.
    pub async fn refresh(&self) -> Result<()> {
        let (full, last) = with_last(&self.dir, |base| self.newest(base)).await?;
        let marks = Marks::read(&self.dir).await?;
        let mut state = self.state.lock();
        *state = State { full, last, open: VecDeque::new(), marks, generation: state.generation + 1 };
        Ok(())
    }

    /// The last segment as it is now, given its base offset.
    async fn newest(&self, base: i64) -> Result<Segment> {
        let mut last = self.state.lock().last.clone();
        let attr = self.dir.lookup(&super::segment::file_name(base, LOG)).await?;
        if base != last.base_offset || attr.ino != last.file.ino() || attr.size < last.index.size {
            last = Segment::open(&self.dir, base, false).await?.0;
        } else if attr.size > last.index.size {
            // Opening discards what the client has cached of the file.
            last.file = self.dir.volume.open(&self.dir.cred, attr.ino, true, false).await?;
            last.scan(&mut Producers::default()).await?;
        }
        Ok(last)
    }

    /// From the first offset that is kept to the one that the next record gets.
    pub fn offsets(&self) -> Range<i64> {
        let state = self.state.lock();
        let first = state.full.keys().next().copied().unwrap_or(state.last.base_offset);
        let end = state.last.index.next_offset;
        first.max(state.marks.start.min(end))..end
    }

    /// The number of records that are kept, which in a compacted partition is less than that of its offsets.
    pub async fn count(&self) -> Result<i64> {
        let offsets = self.offsets();
        let mut count = 0;
        let mut next = offsets.start;
        while let Some(base) = self.base_of(next).filter(|_| next < offsets.end) {
            let index = self.with_segment(base, |segment| segment.index.clone()).await?;
            if next == base || index.removed == 0 {
                count += index.next_offset - next - index.removed;
            } else {
                let mut cursor = next..index.next_offset;
                while let Some(records) = self.next_records(&mut cursor).await? {
                    count += records.len() as i64;
                }
            }
            next = index.next_offset.max(next + 1);
        }
        Ok(count)
    }

    /// The writer's clock may have been ahead, and the cluster's also dates other changes.
    pub(super) async fn last_append(&self) -> Result<Timestamp> {
        let file = self.state.lock().last.file.clone();
        let attr = file.attr().await?;
        Ok(attr.mtime.min(attr.ctime))
    }

    pub(super) fn marks(&self) -> Marks {
        self.state.lock().marks
    }

    /// Finds about `max_bytes` of batches from `offset`. `None` at the end of the log.
    ///
    /// # Errors
    /// [`Code::OffsetOutOfRange`].
    pub async fn locate(&self, offset: i64, max_bytes: usize) -> Result<Option<Slice>> {
        loop {
            let generation = self.state.lock().generation;
            match self.locate_once(offset, max_bytes).await {
                Err(_) if self.state.lock().generation != generation => {}
                located => return located,
            }
        }
    }

    async fn locate_once(&self, offset: i64, max_bytes: usize) -> Result<Option<Slice>> {
        let offsets = self.offsets();
        if offset == offsets.end {
            return Ok(None);
        }

        let base = self.base_of(offset).filter(|_| offsets.contains(&offset)).ok_or(Code::OffsetOutOfRange)?;
        let slice = |segment: &Segment| {
            let range = segment.index.range(offset, max_bytes as u64)?;
            let is_cut = range.end < segment.index.size || segment.index.next_offset < offsets.end;
            Some(Slice { file: segment.file.clone(), overflow: segment.overflow.clone(), range, offset, is_cut })
        };
        let slice = self.with_segment(base, slice).await?;
        slice.map(Some).ok_or_else(|| Error::new(Code::CorruptMessage, format!("no segment holds offset {offset}")))
    }

    /// The segment that should hold an offset.
    fn base_of(&self, offset: i64) -> Option<i64> {
        let state = self.state.lock();
        let last = Some(state.last.base_offset).filter(|base| *base <= offset);
        last.or_else(|| state.full.range(..=offset).next_back().map(|(base, _)| *base))
    }

    /// The first record with a timestamp of at least `time_ms`.
    pub async fn first_at(&self, time_ms: i64) -> Result<Option<Record>> {
        for base in self.bases_at(time_ms) {
            for span in self.with_segment(base, |segment| segment.index.spans_at(time_ms)).await? {
                let records = self.span(span, time_ms).await?;
                if let Some(record) = records.into_iter().find(|record| record.timestamp_ms >= time_ms) {
                    return Ok(Some(record));
                }
            }
        }
        Ok(None)
    }

    /// The first record with the highest timestamp.
    pub(crate) async fn latest(&self) -> Result<Option<Record>> {
        let mut spans = Vec::new();
        for base in self.bases_at(i64::MIN) {
            spans.extend(self.with_segment(base, |segment| segment.index.bounds()).await?);
        }
        spans.sort_by_key(|(bound, offset)| (std::cmp::Reverse(*bound), *offset));

        let rank = |record: &Record| (record.timestamp_ms, -record.offset);
        let mut best: Option<Record> = None;
        for (bound, offset) in spans {
            if best.as_ref().is_some_and(|best| rank(best) >= (bound, -offset)) {
                break;
            }
            best = self.span(offset, i64::MIN).await?.into_iter().chain(best).max_by_key(rank);
        }
        Ok(best)
    }

    /// The segments that may have a timestamp of at least `time_ms`.
    fn bases_at(&self, time_ms: i64) -> Vec<i64> {
        let state = self.state.lock();
        let full = state.full.iter().filter(|(_, highest)| highest.is_none_or(|highest| highest >= time_ms));
        full.map(|(base, _)| *base).chain([state.last.base_offset]).collect()
    }

    /// Of each batch in a span of the index: its first record with a timestamp of at least `time_ms`, and its latest.
    async fn span(&self, offset: i64, time_ms: i64) -> Result<Vec<Record>> {
        let start = self.offsets().start;
        let Some(slice) = self.locate(offset.max(start), 0).await? else { return Ok(Vec::new()) };
        let mut bytes = slice.read().await?;

        let mut found = Vec::new();
        while let Some(batch) = Batch::take(&mut bytes)? {
            if batch.max_timestamp < time_ms && batch.max_timestamp != UNKNOWN_TIME {
                continue;
            }

            let kept = records::decode(&batch)?.flatten().filter(|record| record.offset >= start);
            let mut late = kept.filter(|record| record.timestamp_ms >= time_ms);
            found.extend(late.next());
            found.extend(late.max_by_key(|record| (record.timestamp_ms, -record.offset)));
        }
        Ok(found)
    }

    /// The records of the next batches in a range of offsets, which is advanced past them. `None` at its end.
    async fn next_records(&self, offsets: &mut Range<i64>) -> Result<Option<Vec<Record>>> {
        let slice = if offsets.is_empty() { None } else { self.locate(offsets.start, 0).await? };
        let Some(slice) = slice else { return Ok(None) };

        let mut bytes = slice.read_unreported().await?;
        let mut found = Vec::new();
        while let Some(batch) = Batch::take(&mut bytes)? {
            found.extend(records::decode(&batch)?.flatten().filter(|record| offsets.contains(&record.offset)));
            offsets.start = batch.next_offset();
        }
        Ok(Some(found))
    }

    /// Frees the data of small appends, which the client keeps for as long as a file is open.
    pub fn drop_cache(&self) {
        let state = self.state.lock();
        state.open.iter().chain([&state.last]).for_each(|segment| segment.file.drop_cache());
    }

    async fn with_segment<T>(&self, base: i64, look: impl FnOnce(&Segment) -> T) -> Result<T> {
        {
            let state = self.state.lock();
            if let Some(segment) = state.open.iter().chain([&state.last]).find(|segment| segment.base_offset == base) {
                return Ok(look(segment));
            }
        }

        let generation = self.state.lock().generation;
        let (segment, ..) = Segment::open(&self.dir, base, false).await?;
        let found = look(&segment);

        let mut state = self.state.lock();
        if state.generation == generation
            && let Some(highest) = state.full.get_mut(&base)
        {
            *highest = Some(segment.index.max_timestamp());
            state.keep_open(segment);
        }
        Ok(found)
    }
}

impl State {
    /// Drops a full segment.
    pub(super) fn forget(&mut self, base: i64) {
        self.full.remove(&base);
        self.open.retain(|segment| segment.base_offset != base);
        self.generation += 1;
    }

    pub(super) fn keep_open(&mut self, segment: Segment) {
        self.open.push_front(segment);
        self.open.truncate(OPEN_SEGMENTS);
    }
}

impl Slice {
    /// The bytes that [`Slice::read`] reads, which may begin before the offset.
    pub fn size(&self) -> usize {
        (self.range.end - self.range.start) as usize
    }

    /// The file, and the position in it of the last `len` bytes.
    pub(crate) fn tail(&self, len: usize) -> Option<(File, u64)> {
        self.overflow.is_none().then(|| (self.file.clone(), self.range.end - len as u64))
    }

    /// The batch that holds the offset, and those after it.
    pub async fn read(&self) -> Result<Bytes> {
        let batches = self.read_unreported().await?;
        self.file.report_read().await?;
        Ok(batches)
    }

    /// For counting records, which the audit trail does not take for reading them.
    async fn read_unreported(&self) -> Result<Bytes> {
        let mut bytes = super::segment::read(&self.file, self.overflow.as_ref(), self.range.clone()).await?;
        if bytes.len() < self.size() {
            return Err(Error::new(
                Code::NotLeaderOrFollower,
                format!("offset {} was deleted or moved meanwhile", self.offset),
            ));
        }

        loop {
            let rest = bytes.clone();
            match Batch::take(&mut bytes) {
                Ok(Some(batch)) if batch.next_offset() <= self.offset => {}
                Ok(Some(batch)) if batch.base_offset <= self.offset => return Ok(rest),
                _ => return Err(Error::new(Code::CorruptMessage, format!("offset {} was overwritten", self.offset))),
            }
        }
    }
}

/// The full segments, and the result of opening the last one. Retention may replace that one after the listing.
async fn with_last<T, F: Future<Output = Result<T>>>(
    dir: &Dir,
    open: impl Fn(i64) -> F,
) -> Result<(BTreeMap<i64, Option<i64>>, T)> {
    let (mut full, mut base) = list(dir).await?;
    loop {
        let error = match open(base).await {
            Ok(last) => return Ok((full, last)),
            Err(error) => error,
        };

        let tried = base;
        (full, base) = list(dir).await?;
        if base == tried {
            return Err(error);
        }
    }
}

/// The full segments, and the base offset of the last one.
pub(super) async fn list(dir: &Dir) -> Result<(BTreeMap<i64, Option<i64>>, i64)> {
    let names = dir.list(false).await?;
    let mut bases: BTreeMap<_, _> =
        names.iter().filter_map(|(name, _)| Some((base_offset(name, LOG)?, None))).collect();
    let (last, _) =
        bases.pop_last().ok_or_else(|| Error::new(Code::KafkaStorageError, "the partition has no .log file"))?;
    Ok((bases, last))
}
