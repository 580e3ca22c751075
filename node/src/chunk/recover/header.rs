//! Restores a segment's corrupt header from the manifest. The checksums of records and tables cover the generation, so
//! an intact one shows that the file is still that segment.

use crate::chunk::format::{Decoded, FIRST_RECORD, MAX_HEAD, PAGE, Record, SegmentHeader};
use crate::chunk::lifecycle::read_table;
use crate::env::{DiskFile, write_durable};

const SEARCH_BYTES: u64 = 1 << 20;

/// A header as a manifest has it.
#[derive(Clone, Copy)]
pub(super) enum Remembered {
    Current(SegmentHeader),
    /// The file may have been reused since, which overwrites its first record but may leave others.
    MaybeStale(SegmentHeader),
}

impl Remembered {
    /// Writes the header and returns it, if it belongs to the file.
    pub(super) async fn restore(self, file: &dyn DiskFile) -> Option<SegmentHeader> {
        let (Remembered::Current(header) | Remembered::MaybeStale(header)) = self;
        let belongs = match self {
            Remembered::Current(_) => {
                matches!(read_table(file, &header).await, Ok(Some(_))) || has_record(file, &header, file.len()).await
            }
            Remembered::MaybeStale(_) => has_record(file, &header, FIRST_RECORD + PAGE).await,
        };
        if !belongs {
            return None;
        }

        tracing::warn!(segment = header.instance.segment, "segment header is corrupt; restoring it from the manifest");
        if let Err(error) = write_durable(file, 0, vec![header.encode()]).await {
            tracing::error!(%error, segment = header.instance.segment, "cannot restore a segment's header");
            return None;
        }
        Some(header)
    }
}

/// Whether a record of the segment starts before the offset `end`.
async fn has_record(file: &dyn DiskFile, header: &SegmentHeader, end: u64) -> bool {
    for from in (FIRST_RECORD..end.min(file.len())).step_by(SEARCH_BYTES as usize) {
        let len = (SEARCH_BYTES + MAX_HEAD as u64).min(file.len() - from);
        let Ok(window) = file.read(from, len as usize).await else { continue };

        let decode = |at: u64| Record::decode(&window[(at - from) as usize..], header.instance, at);
        if (from..end.min(from + len)).step_by(PAGE as usize).any(|at| matches!(decode(at), Decoded::Valid(_))) {
            return true;
        }
    }
    false
}
