//! Flush planning: decides which dirty runs get their own chunk, which share one, and which go inline into the commit.

use weft_core::limits::{MAX_CHUNK, MAX_COMMIT_EXTENTS, MAX_INLINE};
use weft_core::namespace::inode::{Extent, ExtentBody};
use weft_core::span::Span;

/// If the small runs of one flush exceed this total, they are packed into chunks instead of going inline.
pub(super) const MAX_INLINE_PER_FLUSH: u64 = 128 << 10;
/// An fsync of up to this many bytes goes entirely inline, so that a few database or journal pages take one round trip
/// instead of two. A plain close uses the lower `MAX_INLINE` threshold: such files are numerous and long-lived, and
/// would bloat the metadata.
const MAX_INLINE_SYNC: u64 = 16 << 10;
/// Maximum inline bytes in one commit; well below the size limit of a command.
const COMMIT_BYTES: usize = 1 << 20;

/// How a flush stores the dirty runs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct FlushPlan {
    /// The runs of each chunk.
    pub(super) chunks: Vec<Vec<Span>>,
    /// The runs that go inline into the commit.
    pub(super) inline: Vec<Span>,
}

/// The plan for an ordinary flush. `runs` must be sorted, and none may be longer than a chunk.
pub(super) fn at_flush(runs: &[Span]) -> FlushPlan {
    let is_small = |run: &&Span| run.len() <= u64::from(MAX_INLINE);
    let small: Vec<Span> = runs.iter().filter(is_small).copied().collect();

    let mut plan = FlushPlan::default();
    plan.chunks.extend(runs.iter().filter(|run| !is_small(run)).map(|run| vec![*run]));
    if small.iter().map(|run| run.len()).sum::<u64>() <= MAX_INLINE_PER_FLUSH {
        plan.inline = small;
    } else {
        plan.chunks.extend(packed(&small));
    }
    plan
}

/// The plan for an `fsync`.
pub(super) fn at_sync(runs: &[Span]) -> FlushPlan {
    match runs.iter().map(|run| run.len()).sum::<u64>() <= MAX_INLINE_SYNC {
        true => FlushPlan { chunks: Vec::new(), inline: runs.to_vec() },
        false => at_flush(runs),
    }
}

/// [`at_flush`] or [`at_sync`].
pub(super) type Planner = fn(&[Span]) -> FlushPlan;

/// Packs runs, in order, into as few chunks as possible.
pub(super) fn packed(runs: &[Span]) -> Vec<Vec<Span>> {
    let mut chunks: Vec<Vec<Span>> = Vec::new();
    let mut room = 0;
    for run in runs {
        match chunks.last_mut() {
            Some(last) if run.len() <= room => last.push(*run),
            _ => {
                chunks.push(vec![*run]);
                room = u64::from(MAX_CHUNK);
            }
        }
        room -= run.len();
    }
    chunks
}

/// Splits extents, in order, into as few commits as possible.
pub(super) fn commits(extents: Vec<Extent>) -> Vec<Vec<Extent>> {
    let mut commits: Vec<Vec<Extent>> = vec![Vec::new()];
    let mut bytes = 0;
    for extent in extents {
        let len = match &extent.body {
            ExtentBody::Inline(data) => data.len(),
            ExtentBody::Chunk { .. } | ExtentBody::Zero => 0,
        };

        let last = commits.len() - 1;
        if commits[last].len() == MAX_COMMIT_EXTENTS || (bytes + len > COMMIT_BYTES && !commits[last].is_empty()) {
            commits.push(vec![extent]);
            bytes = len;
        } else {
            commits[last].push(extent);
            bytes += len;
        }
    }
    commits
}
