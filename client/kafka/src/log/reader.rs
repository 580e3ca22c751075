//! Reads a partition by offset or by time.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use parking_lot::Mutex;
use weft_client::File;

use super::producers::Producers;
use super::segment::{LOG, Segment, base_offset};
use crate::Code;
use crate::batch::Batch;
use crate::dir::Dir;
use crate::error::{Error, Result};
use crate::records::{self, Record};

/// Full segments that stay open for consumers that lag behind.
const OPEN_SEGMENTS: usize = 3;

/// A view of a partition's durable batches. That of a [`super::Writer`] follows its appends; any other one follows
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
}

/// Whole batches around an offset, not read yet.
pub struct Slice {
    file: File,
    range: Range<u64>,
    offset: i64,
}

impl Reader {
    /// Opens a partition without locking it.
    pub async fn open(dir: Dir) -> Result<Reader> {
        let (full, last) = list(&dir).await?;
        let (last, ..) = Segment::open(&dir, last, false).await?;
        Ok(Reader::new(dir, full, last))
    }

    pub(super) fn new(dir: Dir, full: BTreeMap<i64, Option<i64>>, last: Segment) -> Reader {
        Reader { dir, state: Mutex::new(State { full, last, open: VecDeque::new() }) }
    }

    /// Catches up with another client's appends and deletions.
    pub async fn refresh(&self) -> Result<()> {
        let (full, base) = list(&self.dir).await?;
        let mut last = self.state.lock().last.clone();
        let attr = self.dir.lookup(&super::segment::file_name(base, LOG)).await?;
        if attr.ino != last.file.ino() || attr.size < last.index.size {
            last = Segment::open(&self.dir, base, false).await?.0;
        } else if attr.size > last.index.size {
            // Opening discards what the client has cached of the file.
            last.file = self.dir.volume.open(&self.dir.cred, attr.ino, true, false).await?;
            last.scan(&mut Producers::default()).await?;
        }
        let mut state = self.state.lock();
        state.open.retain(|segment| full.contains_key(&segment.base_offset));
        (state.full, state.last) = (full, last);
        Ok(())
    }

    /// From the first offset that is kept to the one that the next record gets.
    pub fn offsets(&self) -> Range<i64> {
        let state = self.state.lock();
        state.full.keys().next().copied().unwrap_or(state.last.base_offset)..state.last.index.next_offset
    }

    /// Finds about `max_bytes` of batches from `offset`. `None` at the end of the log.
    ///
    /// # Errors
    /// [`Code::OffsetOutOfRange`].
    pub async fn locate(&self, offset: i64, max_bytes: usize) -> Result<Option<Slice>> {
        let offsets = self.offsets();
        if offset == offsets.end {
            return Ok(None);
        }
        let base = {
            let state = self.state.lock();
            let last = Some(state.last.base_offset).filter(|base| *base <= offset && offset < offsets.end);
            last.or_else(|| {
                state.full.range(..=offset).next_back().map(|(base, _)| *base).filter(|_| offset < offsets.end)
            })
        };
        let slice = |segment: &Segment| {
            Some(Slice { file: segment.file.clone(), range: segment.index.range(offset, max_bytes as u64)?, offset })
        };
        let slice = self.with_segment(base.ok_or(Code::OffsetOutOfRange)?, slice).await?;
        slice.map(Some).ok_or_else(|| Error::new(Code::CorruptMessage, format!("no segment holds offset {offset}")))
    }

    /// The first record with a timestamp of at least `time_ms`.
    pub async fn first_at(&self, time_ms: i64) -> Result<Option<Record>> {
        let candidates: Vec<i64> = {
            let state = self.state.lock();
            let full = state.full.iter().filter(|(_, highest)| highest.is_none_or(|highest| highest >= time_ms));
            full.map(|(base, _)| *base).chain([state.last.base_offset]).collect()
        };
        for base in candidates {
            let Some(offset) = self.with_segment(base, |segment| segment.index.first_at(time_ms)).await? else {
                continue;
            };
            let Some(slice) = self.locate(offset, 0).await? else { continue };
            let mut bytes = slice.read().await?;
            while let Some(batch) = Batch::take(&mut bytes)? {
                if batch.max_timestamp >= time_ms
                    && let Some(record) =
                        records::decode(&batch)?.flatten().find(|record| record.timestamp_ms >= time_ms)
                {
                    return Ok(Some(record));
                }
            }
        }
        Ok(None)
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
        let (segment, ..) = Segment::open(&self.dir, base, false).await?;
        let (found, mut state) = (look(&segment), self.state.lock());
        if let Some(highest) = state.full.get_mut(&base) {
            *highest = Some(segment.index.max_timestamp());
            state.keep_open(segment);
        }
        Ok(found)
    }
}

impl State {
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

    /// The batch that holds the offset, and those after it.
    pub async fn read(&self) -> Result<Bytes> {
        let mut bytes = self.file.read_at(self.range.start, self.size()).await?;
        loop {
            let rest = bytes.clone();
            match Batch::take(&mut bytes) {
                Ok(Some(batch)) if batch.next_offset() <= self.offset => {}
                Ok(Some(_)) => return Ok(rest),
                _ => return Err(Error::new(Code::CorruptMessage, format!("offset {} was overwritten", self.offset))),
            }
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
