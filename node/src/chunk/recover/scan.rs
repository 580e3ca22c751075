//! Scans an unsealed segment record by record, which also finds records that follow a corrupt or torn one.

use std::io;

use bytes::Bytes;
use weft_core::checksum::first_bad_block;

use crate::chunk::format::{
    Body, Decoded, Entry, FIRST_RECORD, MAX_HEAD, PAGE, Record, SegmentHeader, SegmentInstance, head_len,
};
use crate::chunk::index::{ChunkIndex, ChunkLocation, IndexError};
use crate::env::{DiskFile, write};

#[derive(Default)]
pub(super) struct Scan {
    pub(super) entries: Vec<Entry>,
    pub(super) end: u64,
    /// Offsets of records whose data does not match their checksums.
    broken: Vec<u64>,
    /// A part could not be read, so there may be more records.
    pub(super) is_partial: bool,
}

pub(super) enum ScanError {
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
pub(super) async fn walk(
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
