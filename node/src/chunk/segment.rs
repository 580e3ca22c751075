//! Unsealed segments, and the names of segment files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::format::{Entry, FIRST_RECORD, SegmentHeader, table_len};
use crate::env::DiskFile;

/// An unsealed segment: the active one, or a retired one that waits to be sealed.
pub(crate) struct UnsealedSegment {
    pub(crate) header: SegmentHeader,
    pub(crate) file: Arc<dyn DiskFile>,
    /// Offset of the next record.
    pub(crate) at: u64,
    /// Offsets of records that are not yet durable and indexed, with the number of table entries that each needs.
    pub(crate) pending: BTreeMap<u64, usize>,
    /// Sum of the entry counts in `pending`.
    pub(crate) pending_entries: usize,
    /// Table entries of the indexed records.
    pub(crate) entries: Vec<Entry>,
    /// Bytes appended since the last index checkpoint of this segment.
    pub(crate) uncovered: u64,
    /// Whether the index has a checkpoint for this generation.
    pub(crate) checkpointed: bool,
    /// Offset of the first failed write. It is unknown how much of that write is durable, so the checkpoint never
    /// passes this offset, and recovery verifies the rest.
    pub(crate) failed_at: Option<u64>,
}

impl UnsealedSegment {
    /// A newly activated segment.
    pub(crate) fn new(header: SegmentHeader, file: Arc<dyn DiskFile>) -> UnsealedSegment {
        UnsealedSegment {
            header,
            file,
            at: FIRST_RECORD,
            pending: BTreeMap::new(),
            pending_entries: 0,
            entries: Vec::new(),
            uncovered: 0,
            checkpointed: false,
            failed_at: None,
        }
    }

    /// Whether a record of `len` bytes and `entries` table entries fits, leaving space for the table.
    pub(crate) fn fits(&self, len: u64, entries: usize) -> bool {
        let entries = self.entries.len() + self.pending_entries + entries;
        self.at + len + table_len(entries) <= self.header.len
    }

    /// Reserves space for a record that fits, and returns its offset.
    pub(crate) fn take(&mut self, len: u64, entries: usize) -> u64 {
        let offset = self.at;
        self.at += len;
        self.uncovered += len;
        self.pending.insert(offset, entries);
        self.pending_entries += entries;
        offset
    }

    /// Records the completion of a write.
    pub(crate) fn complete_write(&mut self, offset: u64, succeeded: bool) {
        self.pending_entries -= self.pending.remove(&offset).unwrap_or(0);
        if !succeeded {
            self.failed_at = Some(self.failed_at.map_or(offset, |first| first.min(offset)));
        }
    }

    /// The offset below which all records are durable and indexed, counting those in `also` as done.
    pub(crate) fn indexed_below(&self, also: &BTreeSet<u64>) -> u64 {
        let pending = self.pending.keys().find(|offset| !also.contains(offset)).copied();
        pending.unwrap_or(self.at).min(self.failed_at.unwrap_or(u64::MAX))
    }

    /// Bytes still free for records.
    pub(crate) fn room(&self) -> u64 {
        let table = table_len(self.entries.len() + self.pending_entries + 1);
        self.header.len.saturating_sub(self.at + table)
    }
}

/// The largest record with `entries` table entries that fits into a segment of `len` bytes.
pub(crate) fn largest_record(len: u64, entries: usize) -> u64 {
    len.saturating_sub(FIRST_RECORD + table_len(entries))
}

/// The path of a segment file.
pub(crate) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}"))
}

/// Parses a segment number from a file name.
pub(crate) fn number(name: &str) -> Option<u64> {
    (name.len() == 16).then(|| u64::from_str_radix(name, 16).ok())?
}
