//! What a store keeps in memory about its segments and its writes in flight.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::chunk::format::SegmentHeader;
use crate::chunk::index::ChunkKey;
use crate::chunk::manifest::Uncommitted;
use crate::chunk::queues::Queues;
use crate::chunk::segment::UnsealedSegment;
use crate::chunk::usage::Usage;
use crate::disk::STALL_TIMEOUT;
use crate::env::{DiskFile, Space};

#[derive(Default)]
pub(crate) struct State {
    /// The segment that receives new records.
    pub(crate) active: Option<UnsealedSegment>,
    /// Segments that take no more records and wait for their pending writes, to be sealed.
    pub(crate) retired: Vec<UnsealedSegment>,
    /// Preallocated files, ready to be activated.
    pub(crate) spares: VecDeque<Spare>,
    /// All segments that hold records.
    pub(crate) segments: BTreeMap<u64, SegmentState>,
    /// Per-chunk locks of the puts and deletes in flight, with their waiters.
    pub(crate) chunk_locks: BTreeMap<ChunkKey, Vec<oneshot::Sender<()>>>,
    pub(crate) usage: Usage,
    pub(crate) queues: Queues,
    pub(crate) manifest: Uncommitted,
    /// Changes whose commit has found no space.
    pub(crate) refused_changes: u64,
    /// Sealed segments that have failed a check since startup, and their number including those freed since.
    pub(crate) damaged: BTreeSet<u64>,
    pub(crate) found_damaged: u64,
    /// Segments whose chunks are to be verified, and can be found only through the index.
    pub(crate) unlisted: BTreeSet<u64>,
    /// The index has failed, and the marker does not say so yet.
    pub(crate) is_marker_due: bool,
    pub(crate) next_number: u64,
    pub(crate) next_sequence: u64,
    pub(crate) space: Space,
    /// A put waits for a segment.
    pub(crate) wanting: bool,
    /// No further segment can be allocated.
    pub(crate) full: bool,
    /// A delete waits for a segment while none can be allocated for chunks.
    pub(crate) wanting_deletions: bool,
    /// Not even a tombstone-only segment could be allocated. Retried shortly.
    pub(crate) full_for_deletions: bool,
    /// The disk has failed, and no further writes are accepted.
    pub(crate) failed: Option<String>,
    /// Since when writes have been queued without any of them completing.
    pub(crate) awaiting_write: Option<Instant>,
    /// Since when a record has waited for the `lifecycle` task to provide a segment.
    pub(crate) awaiting_segment: Option<Instant>,
}

impl State {
    /// Describes a disk that hangs, and so returns no error.
    pub(super) fn stall(&self) -> Option<String> {
        let waited = self.awaiting_write.into_iter().chain(self.awaiting_segment).min()?.elapsed();
        (waited >= STALL_TIMEOUT).then(|| format!("writes of chunks have made no progress for {} s", waited.as_secs()))
    }
}

/// A preallocated segment file.
pub(crate) struct Spare {
    pub(crate) number: u64,
    pub(crate) file: Arc<dyn DiskFile>,
}

/// In-memory state of a segment.
pub(crate) struct SegmentState {
    pub(crate) header: SegmentHeader,
    pub(crate) sealed: bool,
    /// The segment is obsolete, and queued to be freed.
    pub(crate) condemned: bool,
    /// Segments and generations that hold the targets of this segment's tombstones and replacements.
    pub(crate) tombstone_targets: BTreeSet<(u64, u64)>,
    /// The file has, or may have, holes.
    pub(crate) punched: bool,
    /// Dead bytes when holes were last punched.
    pub(crate) punched_at: u64,
    /// Total size of the holes.
    pub(crate) punched_bytes: u64,
}

impl SegmentState {
    pub(crate) fn new(header: SegmentHeader) -> SegmentState {
        SegmentState {
            header,
            sealed: false,
            condemned: false,
            tombstone_targets: BTreeSet::new(),
            punched: false,
            punched_at: 0,
            punched_bytes: 0,
        }
    }

    /// A segment found at startup. A sealed one may have holes, so it is not reused as if it were fully allocated.
    pub(crate) fn found(header: SegmentHeader, sealed: bool) -> SegmentState {
        SegmentState { sealed, punched: sealed, ..SegmentState::new(header) }
    }
}
