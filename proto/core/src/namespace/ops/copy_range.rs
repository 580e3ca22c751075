//! Copies a range between files of the same space: chunks gain a reference, inline data is copied, and holes are
//! preserved.
//!
//! Permissions are checked at open, not here (see [`crate::access`]). A copy that exceeds one command is short, and the
//! caller continues from the length in the outcome.

use std::ops::ControlFlow;

use super::xattr;
use crate::access;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::limits::{MAX_COPY_PIECES, MAX_FILE};
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Extent, Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::map::{self, Progress};
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::snapshot;
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;
use crate::span::Span;

/// The source of a copy.
pub(super) struct Source {
    pub(super) volume: VolumeId,
    /// The snapshot, if it is in one.
    pub(super) epoch: Option<Epoch>,
    pub(super) ino: Ino,
    pub(super) offset: u64,
}

impl Source {
    fn seen<'a>(&self, tx: &'a Tx<'_>) -> Result<Layers<'a>, Fail> {
        let Some(epoch) = self.epoch else { return tx.seen(self.volume) };
        snapshot::of_epoch(tx.group, self.volume, epoch)?;
        Layers::at(tx.group, self.volume, epoch)
    }
}

pub(super) fn copy_range(
    tx: &mut Tx<'_>,
    from: Source,
    target: Ino,
    target_offset: u64,
    len: u64,
) -> Result<Outcome, Fail> {
    let mut inode = tx.file(target)?;
    let source = source(tx, &from)?;
    let len = len.min(source.size.saturating_sub(from.offset));
    if len == 0 {
        return Ok(Outcome::Copied { len: 0, attr: tx.attr(target, &inode) });
    }
    let read = Span { start: from.offset, end: from.offset + len };
    let Some(written) = Span::new(target_offset, len).filter(|span| span.end <= MAX_FILE) else {
        return Err(Refusal::FileTooBig { size: target_offset.saturating_add(len) }.into());
    };
    if from.epoch.is_none() && from.volume == tx.volume && from.ino == target && read.overlap(written).is_some() {
        return Err(Refusal::Invalid { why: "a file's span can't be copied over itself".into() }.into());
    }
    if inode.cut_at.is_some_and(|cut| written.end > cut) {
        return Err(Refusal::CutPending { ino: target }.into());
    }
    let (pieces, read_to) = pieces(tx, &from, &source, read)?;
    let to = |at: u64| at - read.start + written.start;
    // Alternate between holes and extents. `at` is the source offset reached so far.
    let mut at = read.start;
    for piece in pieces {
        let span = piece.span();
        if !advance(tx, target, &mut inode, &mut at, span.start, to, None)?
            || !advance(tx, target, &mut inode, &mut at, span.end, to, Some(&piece))?
        {
            return copied(tx, target, inode, at - read.start, to(at));
        }
    }
    advance(tx, target, &mut inode, &mut at, read_to, to, None)?;
    copied(tx, target, inode, at - read.start, to(at))
}

fn source(tx: &Tx<'_>, from: &Source) -> Result<Inode, Fail> {
    if from.volume != tx.volume {
        let head = match records::head(&tx.out, from.volume) {
            Err(Fail::Refused(Refusal::NoVolume { .. })) => return Err(Refusal::CrossVolume.into()),
            head => head?,
        };
        // Chunks and their reference counts are local to a space.
        if head.space != tx.head.space {
            return Err(Refusal::CrossVolume.into());
        }
    }
    let inode = records::inode(&from.seen(tx)?, from.volume, from.ino)?;
    match inode.kind {
        Kind::File => Ok(inode),
        Kind::Directory => Err(Refusal::IsDirectory { ino: from.ino }.into()),
        _ => Err(Refusal::Invalid { why: "not a regular file".into() }.into()),
    }
}

/// The source's extents within `read`, and the offset up to which that list is complete.
fn pieces(tx: &Tx<'_>, from: &Source, source: &Inode, read: Span) -> Result<(Vec<Extent>, u64), Fail> {
    let mut pieces = Vec::<Extent>::new();
    let mut read_to = read.end;
    let seen = from.seen(tx)?;
    records::extents(&seen, from.volume, from.ino, source.generation, read.start, |extent| {
        if extent.offset >= read.end {
            return ControlFlow::Break(());
        }
        if pieces.len() == MAX_COPY_PIECES {
            read_to = pieces.last().map_or(read.start, |last| last.span().end);
            return ControlFlow::Break(());
        }
        pieces.push(extent.slice(read));
        ControlFlow::Continue(())
    })?;
    Ok((pieces, read_to))
}

/// Copies the source range from `at` to `end`. Returns whether it reached `end`.
fn advance(
    tx: &mut Tx<'_>,
    target: Ino,
    inode: &mut Inode,
    at: &mut u64,
    end: u64,
    to: impl Fn(u64) -> u64,
    piece: Option<&Extent>,
) -> Result<bool, Fail> {
    if *at >= end {
        return Ok(true);
    }
    let progress = match piece {
        Some(piece) => match map::insert(tx, target, inode, &Extent { offset: to(piece.offset), ..piece.clone() }) {
            // In a clone, an earlier piece may have overwritten the inherited extent that holds the chunk's last
            // reference. That reference is restored at the end of the command, so stop here.
            Err(Fail::Refused(Refusal::ChunkNotYours { .. })) => return Ok(false),
            progress => progress?,
        },
        None => map::clear(tx, target, inode, Span { start: to(*at), end: to(end) })?,
    };
    match progress {
        Progress::Done => *at = end,
        Progress::UpTo(reached) => *at += reached - to(*at),
    }
    Ok(progress == Progress::Done)
}

fn copied(tx: &mut Tx<'_>, target: Ino, mut inode: Inode, len: u64, end: u64) -> Result<Outcome, Fail> {
    inode.size = inode.size.max(end);
    inode.version += 1;
    inode.mtime = tx.now;
    inode.ctime = tx.now;
    if tx.cred.uid != 0 {
        inode.mode = access::without_privilege(&inode);
    }
    xattr::drop_capability(tx, target, &mut inode)?;
    tx.put_inode(target, &inode);
    Ok(Outcome::Copied { len, attr: tx.attr(target, &inode) })
}
