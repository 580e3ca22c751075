//! Reads segment files at startup. Only spares and unsealed segments stay open.

use std::io::ErrorKind;
use std::sync::Arc;

use super::header::Remembered;
use super::scan::{Scan, ScanError, walk};
use super::{Recovery, RecoveryReport, failed};
use crate::chunk::audit::check_header;
use crate::chunk::format::{Decoded, Entry, FIRST_RECORD, PAGE, SegmentHeader, Trailer};
use crate::chunk::index::{ChunkIndex, ChunkLocation, SegmentCheckpoint};
use crate::chunk::lifecycle::{read_table, read_trailer};
use crate::chunk::marker::Marker;
use crate::chunk::segment::{self, UnsealedSegment};
use crate::chunk::store::{OpenError, Spare, State};
use crate::env::{DiskFile, OpenMode, write_durable};

/// A segment found on disk.
pub(super) struct Segment {
    pub(super) header: SegmentHeader,
    /// Set for a sealed segment.
    pub(super) trailer: Option<Trailer>,
    /// Set for an unsealed segment, once it is scanned.
    pub(super) walk: Option<Scan>,
}

impl Segment {
    pub(super) fn number(&self) -> u64 {
        self.header.instance.segment
    }

    pub(super) fn place(&self, entry: &Entry) -> ChunkLocation {
        ChunkLocation { segment: self.number(), offset: entry.offset, len: entry.len }
    }

    /// The offset that the checkpoint has when all records are indexed.
    pub(super) fn end(&self) -> u64 {
        self.walk.as_ref().map_or(self.header.len, |walk| walk.end)
    }

    /// The offset below which a checkpoint says that the records are indexed.
    pub(super) fn covered_by(&self, checkpoint: Option<SegmentCheckpoint>) -> u64 {
        checkpoint.filter(|of| of.generation == self.header.instance.generation).map_or(0, |of| of.offset)
    }
}

impl Recovery<'_> {
    pub(super) async fn open(self, number: u64) -> Result<Arc<dyn DiskFile>, OpenError> {
        let opened = self.disk.open(&segment::path(self.segments, number), OpenMode::Write).await;
        opened.map_err(failed(format!("open segment {number:016x}")))
    }

    /// Reads a file's header and trailer. Returns `None` if it becomes a spare, or is quarantined or removed.
    pub(super) async fn probe(
        self,
        number: u64,
        remembered: Option<Remembered>,
        state: &mut State,
        report: &mut RecoveryReport,
    ) -> Result<Option<Segment>, OpenError> {
        let name = format!("{number:016x}");
        let Some(file) = self.open_unless_broken(number).await? else {
            report.set_aside += 1;
            return Ok(None);
        };
        if file.len() < FIRST_RECORD + 2 * PAGE && state.usage.live(number) == 0 {
            // Its allocation was interrupted, so it was never used.
            drop(file);
            let path = segment::path(self.segments, number);
            self.disk.remove(&path).await.map_err(failed(format!("remove segment {name}")))?;
            return Ok(None);
        }

        let start = file.read(0, (FIRST_RECORD + 2 * PAGE) as usize).await;
        let start = start.inspect_err(|error| tracing::error!(%error, segment = name, "cannot read segment")).ok();
        let mut found =
            start.as_ref().map_or(Decoded::Invalid, |start| SegmentHeader::decode(&start[..FIRST_RECORD as usize]));
        if found == Decoded::Invalid
            && let Some(remembered) = remembered
            && let Some(header) = remembered.restore(&*file).await
        {
            found = Decoded::Valid(header);
        }

        // Zeros alone do not show that a segment was never used: a failing disk returns them too.
        let is_unused =
            start.is_some_and(|start| is_zero(&start)) && state.usage.live(number) == 0 && lacks_trailer(&*file).await;
        match found {
            Decoded::Valid(header) if header.instance.segment == number && header.sequence == SegmentHeader::FREE => {
                // The tombstones for its records may be reclaimed from now on, so the free header must be durable.
                let free = write_durable(&*file, 0, vec![header.encode()]).await;
                free.map_err(failed(format!("write segment {name}")))?;
                state.spares.push_back(Spare { number, file });
            }
            Decoded::Valid(header) if header.instance.segment == number => {
                let trailer = read_trailer(&*file, &header).await.unwrap_or_else(|error| {
                    tracing::error!(%error, segment = name, "cannot read segment trailer");
                    None
                });
                return Ok(Some(Segment { header, trailer, walk: None }));
            }
            Decoded::Newer(version) => return Err(newer(number, version)),
            Decoded::Invalid if is_unused => state.spares.push_back(Spare { number, file }),
            _ => {
                tracing::error!(segment = name, "segment header is corrupt; quarantining the segment");
                report.set_aside += 1;
            }
        }
        Ok(None)
    }

    /// `None` if an error concerns only this file. A lack of rights or descriptors must not quarantine segments.
    async fn open_unless_broken(self, number: u64) -> Result<Option<Arc<dyn DiskFile>>, OpenError> {
        if let Ok(file) = self.open(number).await {
            return Ok(Some(file));
        }

        Marker::read(self.disk, self.dir).await?;
        match self.open(number).await {
            Err(OpenError::Disk { what, error })
                if !matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) =>
            {
                tracing::error!(%error, "cannot {what}; quarantining it");
                Ok(None)
            }
            opened => opened.map(Some),
        }
    }

    /// Scans a segment record by record, trusting the data of records below `known`.
    pub(super) async fn walk(
        self,
        segment: &mut Segment,
        known: u64,
        index: Option<&dyn ChunkIndex>,
    ) -> Result<(), OpenError> {
        segment.trailer = None;
        let Some(file) = self.open_unless_broken(segment.number()).await? else {
            segment.walk.insert(Scan::default()).is_partial = true;
            return Ok(());
        };
        let mut scan = walk(&*file, &segment.header, known, index).await.map_err(|found| match found {
            ScanError::Newer(version) => newer(segment.number(), version),
            ScanError::Disk(error) => OpenError::Disk { what: "scan a segment".into(), error },
            ScanError::Index(error) => OpenError::Index(error),
        })?;

        // The header may be one that an earlier start has read.
        scan.is_partial |= file.len() < segment.header.len || check_header(&*file, &segment.header).await.is_err();
        segment.walk = Some(scan);
        Ok(())
    }

    /// The table of a sealed segment, if it is readable and intact.
    pub(super) async fn table(self, header: &SegmentHeader) -> Option<Vec<Entry>> {
        let file = self.open(header.instance.segment).await.ok()?;
        read_table(&*file, header).await.ok()?.map(|(_, entries)| entries)
    }

    /// All records of a segment. A sealed one with a corrupt table becomes unsealed. Its records are trusted, because
    /// all of a sealed segment was durable.
    pub(super) async fn entries(self, segment: &mut Segment) -> Result<Vec<Entry>, OpenError> {
        if segment.walk.is_none() {
            if let Some(entries) = self.table(&segment.header).await {
                return Ok(entries);
            }
            tracing::warn!(segment = segment.number(), "segment table is corrupt; scanning its records");
            self.walk(segment, u64::MAX, None).await?;
        }
        Ok(segment.walk.as_ref().map(|walk| walk.entries.clone()).unwrap_or_default())
    }

    /// Makes the newest segment the active one if it is unsealed. Older unsealed segments are retired, to be sealed
    /// soon. `segments` are in activation order.
    ///
    /// A segment that was read only in part becomes neither. It is then not written, sealed or freed, so the next start
    /// can still find the other records.
    pub(super) async fn resume_unsealed(
        self,
        segments: Vec<Segment>,
        state: &mut State,
        report: &mut RecoveryReport,
    ) -> Result<(), OpenError> {
        let newest = segments.last().map_or(SegmentHeader::FREE, |segment| segment.header.sequence);
        state.next_sequence = state.next_sequence.max(newest + 1);

        for segment in segments {
            let number = segment.number();
            let Some(walk) = segment.walk else { continue };
            if walk.is_partial {
                let name = format!("{number:016x}");
                tracing::error!(
                    segment = name,
                    "segment is partly unreadable; do not delete it: it still serves chunks"
                );
                report.set_aside += 1;
                continue;
            }

            let mut writing = UnsealedSegment::new(segment.header, self.open(number).await?);
            writing.at = walk.end;
            writing.checkpointed = true;
            writing.entries = walk.entries;
            if segment.header.sequence + 1 == state.next_sequence {
                state.active = Some(writing);
            } else {
                state.retired.push(writing);
            }
        }
        Ok(())
    }
}

fn newer(segment: u64, version: u16) -> OpenError {
    OpenError::Newer { what: format!("segment {segment:016x}"), version }
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Whether the last page was never written. Other pages prove nothing: a crash may keep any part of the first write.
async fn lacks_trailer(file: &dyn DiskFile) -> bool {
    let at = (file.len() / PAGE).saturating_sub(1) * PAGE;
    file.read(at, PAGE as usize).await.is_ok_and(|page| is_zero(&page))
}
