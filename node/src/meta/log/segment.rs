//! Segment files: naming, preparation and scanning.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::record::{self, FIRST_RECORD, HEAD_BYTES, HEADER_BYTES, Head, Header, Position};
use crate::env::{Disk, DiskFile, OpenMode, write_durable};

/// A segment in use.
#[derive(Clone)]
pub(super) struct Segment {
    pub(super) number: u32,
    pub(super) salt: u64,
    pub(super) file: Arc<dyn DiskFile>,
}

/// The name of a file in the log directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Name {
    /// The segment with this number. Its header was durable before it got this name.
    Segment(u32),
    /// A file that can be recycled, whatever it contains.
    Free(u32),
}

impl Name {
    /// `None` for a file that does not belong to the log.
    pub(super) fn parse(name: &str) -> Option<Name> {
        let (word, number) = name.split_once('-')?;
        if number.len() != 8 {
            return None;
        }
        let number = u32::from_str_radix(number, 16).ok()?;
        match word {
            "segment" => Some(Name::Segment(number)),
            "free" => Some(Name::Free(number)),
            _ => None,
        }
    }

    pub(super) fn number(self) -> u32 {
        match self {
            Name::Segment(number) | Name::Free(number) => number,
        }
    }

    pub(super) fn path(self, dir: &Path) -> PathBuf {
        dir.join(match self {
            Name::Segment(number) => format!("segment-{number:08x}"),
            Name::Free(number) => format!("free-{number:08x}"),
        })
    }
}

/// Prepares a segment from a free file, or from a new file of `len` zeroes. The header is made durable before the
/// rename, so a file with a segment's name always has a header.
pub(super) async fn prepare(
    disk: &dyn Disk,
    dir: &Path,
    free: Option<Name>,
    header: Header,
    len: u32,
) -> io::Result<Segment> {
    // A new file is named as free until it has its header, so a crash leaves it to be recycled.
    let from = free.unwrap_or(Name::Free(header.segment)).path(dir);
    let file = disk.open(&from, OpenMode::Create { len: u64::from(len) }).await?;
    write_durable(&*file, 0, vec![header.encode()]).await?;
    drop(file);
    let path = Name::Segment(header.segment).path(dir);
    disk.rename(&from, &path).await?;
    let file = disk.open(&path, OpenMode::Append).await?;
    Ok(Segment { number: header.segment, salt: header.salt, file })
}

/// A read-ahead buffer for scanning a file sequentially.
pub(super) struct ReadAhead {
    file: Arc<dyn DiskFile>,
    start: u64,
    bytes: Bytes,
}

const IO_BYTES: u64 = 1 << 20;

impl ReadAhead {
    pub(super) fn new(file: Arc<dyn DiskFile>) -> ReadAhead {
        ReadAhead { file, start: 0, bytes: Bytes::new() }
    }

    /// Returns `len` bytes from `offset`, or fewer at the end of the file.
    pub(super) async fn get(&mut self, offset: u64, len: u64) -> io::Result<Bytes> {
        let end = (offset + len).min(self.file.len());
        if end <= offset {
            return Ok(Bytes::new());
        }
        if offset < self.start || end > self.start + self.bytes.len() as u64 {
            let wanted = (end - offset).max(IO_BYTES).min(self.file.len() - offset);
            self.bytes = self.file.read(offset, wanted as usize).await?;
            self.start = offset;
        }
        let from = (offset - self.start) as usize;
        Ok(self.bytes.slice(from..from + (end - offset) as usize))
    }
}

impl Segment {
    /// Reads a file's header; `None` if it has no valid one.
    pub(super) async fn read_header(file: &dyn DiskFile) -> io::Result<Option<Header>> {
        if file.len() < HEADER_BYTES as u64 {
            return Ok(None);
        }
        Ok(Header::decode(&file.read(0, HEADER_BYTES).await?))
    }

    /// The record at `offset`; `None` if there is no intact one.
    pub(super) async fn record_at(&self, window: &mut ReadAhead, offset: u32) -> io::Result<Option<(Head, Bytes)>> {
        let head = window.get(u64::from(offset), u64::from(HEAD_BYTES)).await?;
        let Some(len) = record::peek_len(self.salt, &head) else { return Ok(None) };
        if u64::from(offset) + u64::from(HEAD_BYTES) + u64::from(len) > self.file.len() {
            return Ok(None);
        }
        let bytes = window.get(u64::from(offset), u64::from(HEAD_BYTES) + u64::from(len)).await?;
        Ok(record::decode(self.salt, Position::new(self.number, offset), &bytes))
    }

    /// Reads a range and durably writes it back in place.
    pub(super) async fn rewrite(&self, from: u32, end: u32) -> io::Result<()> {
        let mut at = u64::from(from);
        let end = u64::from(end);
        while at < end {
            let len = IO_BYTES.min(end - at);
            let bytes = self.file.read(at, len as usize).await?;
            write_durable(&*self.file, at, vec![bytes]).await?;
            at += len;
        }
        Ok(())
    }

    /// The first offset at or after `offset` that holds an intact record, skipping corrupt data.
    pub(super) async fn find_record(&self, window: &mut ReadAhead, mut offset: u32) -> io::Result<Option<u32>> {
        let stamp = record::stamp(self.salt);
        loop {
            let piece = window.get(u64::from(offset), IO_BYTES).await?;
            if piece.is_empty() {
                return Ok(None);
            }
            let found = memchr::memmem::find(&piece, &stamp);
            match found {
                // Records are aligned.
                Some(at) if at % 8 != 0 => offset += at.next_multiple_of(8) as u32,
                Some(at) => {
                    offset += at as u32;
                    if self.record_at(window, offset).await?.is_some() {
                        return Ok(Some(offset));
                    }
                    offset += 8;
                }
                None => offset = (offset + piece.len() as u32).next_multiple_of(8),
            }
        }
    }

    /// Scans the segment on its own.
    pub(super) async fn scan(self) -> io::Result<Scan> {
        let mut scan = Scan {
            origin: None,
            end: Position::new(self.number, FIRST_RECORD),
            tails: Vec::new(),
            mark: Position::default(),
            segment: self,
        };
        let segment = scan.segment.clone();
        let mut window = ReadAhead::new(segment.file.clone());
        let mut offset = FIRST_RECORD;
        while let Some((head, payload)) = segment.record_at(&mut window, offset).await? {
            if offset == FIRST_RECORD {
                if head.kind != record::Kind::Start {
                    break;
                }
                let Ok(origin) = <[u8; 8]>::try_from(&payload[..]) else { break };
                scan.origin = Some(Position(u64::from_be_bytes(origin)));
            }
            if scan.tails.last().is_none_or(|(_, tail)| *tail != head.tail) {
                scan.tails.push((Position::new(segment.number, offset), head.tail));
            }
            scan.mark = scan.mark.max(head.mark);
            // A decoded record lies within the file, so its size cannot overflow.
            offset += record::size(payload.len()).unwrap_or(HEAD_BYTES);
        }
        scan.end = Position::new(segment.number, offset);
        // Records after the first gap may carry marks that show the gap to be corruption.
        while let Some(found) = segment.find_record(&mut window, offset).await? {
            offset = found;
            while let Some((head, payload)) = segment.record_at(&mut window, offset).await? {
                scan.mark = scan.mark.max(head.mark);
                offset += record::size(payload.len()).unwrap_or(HEAD_BYTES);
            }
        }
        Ok(scan)
    }
}

/// The result of scanning one segment.
pub(super) struct Scan {
    pub(super) segment: Segment,
    /// The end of the previous segment; `None` if the start record was never written or is lost.
    pub(super) origin: Option<Position>,
    /// The end of the contiguous run of records.
    pub(super) end: Position,
    /// Each record at which the oldest live segment changes: its position and the new value.
    pub(super) tails: Vec<(Position, u32)>,
    /// The highest durability mark of any record, including those after a gap.
    pub(super) mark: Position,
}
