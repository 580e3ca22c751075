//! Verifies a mirror by comparing each delta of the source's snapshot with the published snapshot.
//!
//! Two chunks are equal if they have the same origin: their checksums were verified on arrival and are verified again
//! on every read. If this site has compacted inline data into a chunk of its own, the data itself must be compared. A
//! deep verification trusts no id, and compares the digests of all chunks.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::delta::{Delta, Page, chunks};
use super::{apply, copies};
pub use crate::deprecated::mirror_verify::*;
use crate::ids::{ChunkId, Epoch, Ino, PgId, VolumeId};
use crate::keys;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Extent, ExtentBody};
use crate::namespace::layers::Layers;
use crate::namespace::records;
use crate::refusal::Refusal;
use crate::span::Span;
use crate::time::Timestamp;
use crate::view::{View, ViewError};

/// The maximum number of ancestors in a reported path.
const MAX_PATH_DEPTH: usize = 64;

/// The status of a verification of a mirror against its source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Check {
    /// When it was requested.
    pub asked: Timestamp,
    /// When it finished; `None` until then.
    pub done: Option<Timestamp>,
    /// The number of inodes and directory entries compared.
    pub compared: u64,
    /// The number of items that differ or exist on only one site.
    pub differ: u64,
    /// The first difference found.
    pub first: String,
}

impl Check {
    /// The count of compared items in a request for a deep verification. The encoding has no room for a flag.
    const DEEP: u64 = u64::MAX;

    pub(crate) fn requested(asked: Timestamp, deep: bool) -> Check {
        Check { asked, compared: if deep { Check::DEEP } else { 0 }, ..Check::default() }
    }

    /// Whether this is a pending request to compare the data of every chunk too.
    pub fn is_deep_request(&self) -> bool {
        self.done.is_none() && self.compared == Check::DEEP
    }

    /// Records a difference.
    pub fn differs(&mut self, what: String) {
        if self.differ == 0 {
            self.first = what;
        }
        self.differ += 1;
    }
}

/// Data that is inline on the source and in a chunk on this site, and must be compared by reading the chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingComparison {
    /// The file.
    pub ino: Ino,
    /// The source's data.
    pub bytes: Bytes,
    /// The local chunk.
    pub chunk: ChunkId,
    /// The placement group that stores it.
    pub pg: PgId,
    /// The length of the whole chunk.
    pub len: u32,
    /// The offset of the data in the chunk.
    pub at: u32,
}

/// Compares a page of the source's deltas with the local snapshot of an epoch. Returns the ranges whose data the caller
/// must compare.
///
/// # Errors
/// The store failed. The inner error: the volume does not exist.
pub fn compare(
    view: &dyn View,
    (volume, epoch): (VolumeId, Epoch),
    page: &Page,
    check: &mut Check,
) -> Result<Result<Vec<PendingComparison>, Refusal>, ViewError> {
    let compared = (|| {
        let is = Layers::at(view, volume, epoch)?;
        let space = records::head(view, volume)?.space;
        let theirs = page.origins.iter().copied().collect();
        let mut compare = Compare { volume, is: &is, theirs, ours: BTreeMap::new(), pending: Vec::new() };
        for delta in &page.deltas {
            if let Delta::Stretch { ino, span, .. } = delta {
                let extents = compare.extents(*ino, *span)?;
                let named = chunks(&[Delta::Stretch { ino: *ino, span: *span, extents }]);
                compare.ours.extend(copies::origins(view, space, &named)?);
            }
            if !compare.holds(delta)? {
                // Resolving a path is slow, so only the first difference gets one.
                let first = if check.differ == 0 { path(&is, volume, delta)? } else { String::new() };
                check.differs(first);
            }
            check.compared += u64::from(matches!(delta, Delta::Inode { .. } | Delta::Name { .. }));
        }
        Ok(compare.pending)
    })();
    match compared {
        Ok(pending) => Ok(Ok(pending)),
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Ok(Err(refusal)),
        Err(Fail::View(err)) => Err(err),
    }
}

struct Compare<'a> {
    volume: VolumeId,
    is: &'a dyn View,
    /// The origins of the source's chunks, and (in `ours`) of the local ones.
    theirs: BTreeMap<ChunkId, ChunkId>,
    ours: BTreeMap<ChunkId, ChunkId>,
    pending: Vec<PendingComparison>,
}

impl Compare<'_> {
    fn holds(&mut self, delta: &Delta) -> Result<bool, ViewError> {
        Ok(match delta {
            Delta::Inode { ino, inode } => {
                let own = records::inode_if(self.is, self.volume, *ino)?;
                own.is_some_and(|own| apply::without_local_fields(&own) == apply::without_local_fields(inode))
            }
            Delta::Gone { ino } => records::inode_if(self.is, self.volume, *ino)?.is_none_or(|inode| inode.nlink == 0),
            Delta::Name { dir, name, is } => match (records::dirent(self.is, self.volume, *dir, name)?, is) {
                // Junction targets are local to each site.
                (Some(Dirent::Junction(_)), Some(Dirent::Junction(_))) => true,
                (own, is) => own == *is,
            },
            Delta::Attribute { ino, name, value } => records::xattr(self.is, self.volume, *ino, name)? == *value,
            Delta::Stretch { ino, span, extents } => {
                let ours = self.extents(*ino, *span)?;
                self.same(*ino, extents.clone(), ours)
            }
        })
    }

    fn extents(&self, ino: Ino, span: Span) -> Result<Vec<Extent>, ViewError> {
        let mut found = Vec::new();
        let Some(inode) = records::inode_if(self.is, self.volume, ino)? else { return Ok(found) };
        let end = inode.cut_at.map_or(span.end, |cut| cut.min(span.end));
        if span.start >= end {
            return Ok(found);
        }
        records::extents(self.is, self.volume, ino, inode.generation, span.start, |extent| {
            if extent.offset >= end {
                return ControlFlow::Break(());
            }
            found.push(extent.slice(Span { start: span.start, end }));
            ControlFlow::Continue(())
        })?;
        Ok(found)
    }

    /// Whether two extent lists hold the same data, regardless of where each is split.
    fn same(&mut self, ino: Ino, theirs: Vec<Extent>, ours: Vec<Extent>) -> bool {
        let mut theirs = theirs.into_iter();
        let mut ours = ours.into_iter();
        let mut one = theirs.next();
        let mut other = ours.next();
        loop {
            match (one, other) {
                (None, None) => return true,
                (Some(their), Some(own)) if their.offset == own.offset => {
                    let cut = their.span().end.min(own.span().end);
                    let both = Span { start: their.offset, end: cut };
                    if !self.same_piece(ino, &their.slice(both), &own.slice(both)) {
                        return false;
                    }
                    let rest = |extent: Extent| {
                        let end = extent.span().end;
                        (cut < end).then(|| extent.slice(Span { start: cut, end }))
                    };
                    one = rest(their).or_else(|| theirs.next());
                    other = rest(own).or_else(|| ours.next());
                }
                _ => return false,
            }
        }
    }

    fn same_piece(&mut self, ino: Ino, their: &Extent, own: &Extent) -> bool {
        match (&their.body, &own.body) {
            (ExtentBody::Zero, ExtentBody::Zero) => true,
            (ExtentBody::Inline(there), ExtentBody::Inline(here)) => there == here,
            (ExtentBody::Chunk { chunk: there, at, .. }, ExtentBody::Chunk { chunk: here, at: own_at, .. }) => {
                let there = self.theirs.get(there).unwrap_or(there);
                there == self.ours.get(here).unwrap_or(here) && at == own_at
            }
            (ExtentBody::Inline(bytes), ExtentBody::Chunk { chunk, pg, at, chunk_len }) => {
                let bytes = bytes.clone();
                self.pending.push(PendingComparison { ino, bytes, chunk: *chunk, pg: *pg, len: *chunk_len, at: *at });
                true
            }
            _ => false,
        }
    }
}

/// A best-effort path of a file in the local snapshot of an epoch, for messages.
///
/// # Errors
/// The store failed.
pub fn path_of(view: &dyn View, volume: VolumeId, epoch: Epoch, ino: Ino) -> Result<String, ViewError> {
    match Layers::at(view, volume, epoch) {
        Ok(is) => path(&is, volume, &Delta::Gone { ino }),
        Err(Fail::View(error)) => Err(error),
        Err(_) => Ok(format!("inode {ino}")),
    }
}

/// A best-effort path of the item that a delta describes, for messages.
fn path(is: &dyn View, volume: VolumeId, delta: &Delta) -> Result<String, ViewError> {
    let (mut ino, mut path) = match delta {
        Delta::Name { dir, name, .. } => (*dir, format!("/{}", String::from_utf8_lossy(name.as_bytes()))),
        Delta::Inode { ino, .. } | Delta::Gone { ino } | Delta::Stretch { ino, .. } | Delta::Attribute { ino, .. } => {
            (*ino, String::new())
        }
    };
    for _ in 0..MAX_PATH_DEPTH {
        if ino == Ino::ROOT {
            return Ok(if path.is_empty() { "/".into() } else { path });
        }
        let Some(inode) = records::inode_if(is, volume, ino)? else { break };
        let mut found = None;
        records::scan(is, keys::dirents(volume, inode.parent, None), |key, value| {
            let dirent: Dirent = records::born(key, value)?;
            if !matches!(dirent, Dirent::Inode { ino: named, .. } if named == ino) {
                return Ok(ControlFlow::Continue(()));
            }
            let (_, rest) = keys::ino_and_rest(key).map_err(|err| records::damaged(key, &err))?;
            let name = keys::name_rest(rest).map_err(|err| records::damaged(key, &err))?;
            found = Some(format!("/{}{path}", String::from_utf8_lossy(name)));
            Ok(ControlFlow::Break(()))
        })?;
        let Some(longer) = found else { break };
        ino = inode.parent;
        path = longer;
    }
    Ok(format!("inode {ino}{path}"))
}
