//! One segment: its files, and recovery from its checkpoint.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weft_client::{Attr, File};
use weft_core::broken::{self, Variant};

use super::index::Index;
use super::producers::Producers;
use crate::batch::{Batch, MAX_BATCH_BYTES};
use crate::dir::Dir;
use crate::error::Result;

pub(super) const LOG: &str = ".log";
pub(super) const INDEX: &str = ".index";
/// The usual size of a read during recovery.
const SCAN_BYTES: usize = 1 << 20;

pub(super) fn file_name(base_offset: i64, suffix: &str) -> String {
    format!("{base_offset:020}{suffix}")
}

pub(super) fn base_offset(name: &str, suffix: &str) -> Option<i64> {
    name.strip_suffix(suffix)?.parse().ok().filter(|base| *base >= 0 && file_name(*base, suffix) == name)
}

/// The base offset and the file of each segment, in order.
pub(super) async fn list(dir: &Dir) -> Result<Vec<(i64, Attr)>> {
    let entries = dir.list(true).await?.into_iter();
    Ok(entries.filter_map(|(name, attr)| Some((base_offset(&name, LOG)?, attr?))).collect())
}

/// The content of an `.index` file.
#[derive(Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) index: Index,
    pub(super) producers: Producers,
}

/// An open segment, with the index of its valid batches.
#[derive(Clone)]
pub(super) struct Segment {
    pub(super) base_offset: i64,
    pub(super) file: File,
    pub(super) index: Index,
    /// Its batches, if it was compacted at a full quota and its file is empty.
    pub(super) overflow: Option<Bytes>,
}

/// A range of a segment, which ends early at the end of its content. The audit trail does not count it as read.
pub(super) async fn read(file: &File, overflow: Option<&Bytes>, range: Range<u64>) -> Result<Bytes> {
    match overflow {
        Some(all) => Ok(all.slice(all.len().min(range.start as usize)..all.len().min(range.end as usize))),
        None => Ok(file.read_metadata_at(range.start, (range.end - range.start) as usize).await?),
    }
}

impl Segment {
    pub(super) fn empty(base_offset: i64, file: File) -> Segment {
        Segment { base_offset, file, index: Index::empty(base_offset), overflow: None }
    }

    /// Without keeping it in the client's cache.
    pub(super) async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let bytes = read(&self.file, self.overflow.as_ref(), range).await;
        self.file.drop_cache();
        bytes
    }

    /// Also returns the producers at its end, and the size that its checkpoint covers. Without a usable checkpoint,
    /// the whole segment is scanned.
    pub(super) async fn open(dir: &Dir, base_offset: i64, write: bool) -> Result<(Segment, Producers, u64)> {
        // The checkpoint is read first, so that it is not ahead of the file. If compaction replaced the file meanwhile,
        // it may be that of the old one.
        let before = dir.lookup(&file_name(base_offset, LOG)).await?;
        let saved = dir.read(&file_name(base_offset, INDEX)).await?;
        let file = dir.open_file(&file_name(base_offset, LOG), write).await?;
        let saved = saved.filter(|_| file.ino() == before.ino);

        let attr = file.attr().await?;
        let size = attr.size;
        let overflow = if size == 0 && attr.xattr_list > 0 { dir.overflow(attr.ino).await? } else { None };
        let Checkpoint { index, mut producers } = saved
            .and_then(|(_, json)| serde_json::from_slice::<Checkpoint>(&json).ok())
            .filter(|saved| saved.index.fits(base_offset, size))
            .unwrap_or_else(|| Checkpoint { index: Index::empty(base_offset), producers: Producers::default() });
        let checkpointed = index.size;

        let mut segment = Segment { base_offset, file, index, overflow };
        segment.scan(&mut producers).await?;
        Ok((segment, producers, checkpointed))
    }

    /// Extends the index to the end of the file, or to the first batch that is torn or out of place.
    pub(super) async fn scan(&mut self, producers: &mut Producers) -> Result<()> {
        let mut len = SCAN_BYTES;
        loop {
            let start = self.index.size;
            let mut bytes = self.read(start..start + len as u64).await?;
            let at_end = bytes.len() < len;

            loop {
                match Batch::take(&mut bytes) {
                    Ok(Some(batch)) if batch.base_offset == self.index.next_offset && batch.is_intact() => {
                        if !broken::is(Variant::ProducersForgotten) {
                            producers.record(&batch, batch.base_offset);
                        }
                        self.index.push(&batch);
                    }
                    Ok(None) if !at_end => break,
                    _ => return Ok(()),
                }
            }

            if self.index.size == start {
                len = MAX_BATCH_BYTES;
            }
        }
    }
}
