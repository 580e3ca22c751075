//! The difference between two states of a volume, as deltas that describe the later state.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::copies;
pub use crate::deprecated::mirror_delta::*;
use crate::ids::{ChunkId, Epoch, Ino, VolumeId};
use crate::keys::{self, KeyRange};
use crate::limits::{MAX_COMMIT_EXTENTS, MAX_FILE, MAX_SYMLINK, MAX_XATTR_VALUE};
use crate::name::{Name, XattrName};
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Extent, ExtentBody, Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::{self, NONE};
use crate::refusal::Refusal;
use crate::span::Span;
use crate::view::{View, ViewError};

/// The approximate size limit of a page in bytes.
const PAGE_BYTES: usize = 1 << 20;
/// A referenced chunk counts towards the page size with its length divided by this. A page is applied only once all its
/// chunks have arrived, so this bounds the data that is sent again if the receiving node crashes.
const CHUNK_WEIGHT_DIVISOR: usize = 16;

/// The new state of one item of a volume. Applying a delta is idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delta {
    /// An inode, without its extents, which [`Delta::Stretch`] carries. It has no data at or beyond `cut_at`.
    Inode {
        /// The inode number.
        ino: Ino,
        /// The new inode.
        inode: Box<Inode>,
    },
    /// The inode is deleted, with its extents and attributes.
    Gone {
        /// The inode number.
        ino: Ino,
    },
    /// A directory entry.
    Name {
        /// The directory.
        dir: Ino,
        /// The name.
        name: Name,
        /// The entry's target; `None` if the entry is deleted.
        is: Option<Dirent>,
    },
    /// The complete contents of a byte range of a file. Gaps between the extents are holes.
    Stretch {
        /// The file.
        ino: Ino,
        /// The byte range.
        span: Span,
        /// Sorted, and within `span`.
        extents: Vec<Extent>,
    },
    /// An extended attribute.
    Attribute {
        /// The inode.
        ino: Ino,
        /// Its name.
        name: XattrName,
        /// Its value; `None` if the attribute is deleted.
        value: Option<Bytes>,
    },
}

/// A cursor in the stream of deltas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeltaCursor {
    /// The key of the last record or change marker visited; empty at the start.
    pub key: Bytes,
    /// The part of that record that remains to be sent.
    pub part: PartialRecord,
}

/// The part of a record that did not fit into a page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PartialRecord {
    /// Nothing remains.
    #[default]
    Nothing,
    /// This byte range of the file remains. If the range is unbounded, so do its extended attributes.
    Map {
        /// First byte.
        from: u64,
        /// One past the last.
        to: u64,
    },
    /// The extended attributes after `after` remain.
    Attributes {
        /// The key of the last attribute sent; empty if none was.
        after: Bytes,
    },
}

/// A batch of deltas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The deltas. An inode precedes its extents and attributes.
    pub deltas: Vec<Delta>,
    /// The local id and the origin of each referenced chunk that came from another site.
    pub origins: Vec<(ChunkId, ChunkId)>,
    /// The cursor of the next page; `None` on the last page.
    pub next: Option<DeltaCursor>,
}

impl Page {
    /// Whether the page is large enough to send.
    pub fn is_full(&self) -> bool {
        let bytes: usize = self.deltas.iter().map(Delta::weight).sum();
        bytes >= PAGE_BYTES / 2
    }
}

/// One page, of about `limit` records, of the difference between two snapshots. With `from` 0 it is a full transfer.
///
/// # Errors
/// The store failed. The inner error: a snapshot does not exist, or the cursor is invalid.
pub fn page(
    view: &dyn View,
    volume: VolumeId,
    (from, to): (Epoch, Epoch),
    cursor: &DeltaCursor,
    limit: usize,
) -> Result<Result<Page, Refusal>, ViewError> {
    let result = (|| {
        let head = records::head(view, volume)?;
        snapshot::of_epoch(view, volume, to)?;
        if from > NONE {
            snapshot::of_epoch(view, volume, from)?;
        }
        let was = Layers::at(view, volume, from)?;
        let is = Layers::at(view, volume, to)?;
        let was = (from > NONE).then_some((&was as &dyn View, from));
        let differ = Differ { volume, view, was, is: &is, until: Some(to) };
        let (deltas, next) = differ.next_page(cursor, limit)?;
        let origins = copies::origins(view, head.space, &chunks(&deltas))?;
        Ok(Page { deltas, origins, next })
    })();
    match result {
        Ok(page) => Ok(Ok(page)),
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Ok(Err(refusal)),
        Err(Fail::View(err)) => Err(err),
    }
}

/// The set of chunks that `deltas` reference.
pub fn chunks(deltas: &[Delta]) -> BTreeSet<ChunkId> {
    let extents = deltas.iter().flat_map(|delta| match delta {
        Delta::Stretch { extents, .. } => &extents[..],
        _ => &[],
    });
    extents
        .filter_map(|extent| match extent.body {
            ExtentBody::Chunk { chunk, .. } => Some(chunk),
            ExtentBody::Inline(_) | ExtentBody::Zero => None,
        })
        .collect()
}

impl Delta {
    /// The delta's contribution to the page size, excluding fixed overhead.
    fn weight(&self) -> usize {
        match self {
            Delta::Stretch { extents, .. } => extents.iter().map(weight).sum(),
            Delta::Attribute { value, .. } => size(value),
            Delta::Inode { .. } | Delta::Gone { .. } | Delta::Name { .. } => 0,
        }
    }

    /// Validates a delta received from another site.
    ///
    /// # Errors
    /// [`Refusal::Invalid`], or the error of an exceeded limit.
    pub fn check(&self) -> Result<(), Refusal> {
        let invalid = |why: &str| Err(Refusal::Invalid { why: format!("invalid mirrored record: {why}") });
        let is_valid = |ino: &Ino| (Ino::ROOT..=Ino::MAX).contains(ino);
        match self {
            Delta::Inode { ino, inode } => {
                let named = inode.nlink > 0 && (*ino != Ino::ROOT || inode.kind == Kind::Directory);
                let target = &inode.target;
                let linked = !target.is_empty() && target.len() <= MAX_SYMLINK && !target.contains(&0);
                if !is_valid(ino) || !named || inode.mode > 0o7777 || (inode.kind == Kind::Symlink) != linked {
                    return invalid("malformed inode");
                }
                // Leave room for the version to keep increasing.
                if inode.version > u64::MAX / 2 {
                    return invalid("inode version out of range");
                }
                if inode.size > MAX_FILE { Err(Refusal::FileTooBig { size: inode.size }) } else { Ok(()) }
            }
            Delta::Gone { ino } if is_valid(ino) && *ino != Ino::ROOT => Ok(()),
            Delta::Gone { .. } => invalid("deletion of the root or of an invalid inode number"),
            Delta::Name { dir, name, is } => {
                let hidden = *dir == Ino::ROOT && name.as_bytes() == snapshot::DIRECTORY;
                match is {
                    Some(Dirent::Inode { ino, .. }) if !is_valid(ino) || *ino == Ino::ROOT => {
                        invalid("directory entry points to an invalid inode number")
                    }
                    _ if !is_valid(dir) || hidden => invalid("invalid directory or reserved name"),
                    _ => Ok(()),
                }
            }
            Delta::Stretch { ino, span, extents } => {
                if !is_valid(ino) || span.start >= span.end || span.end > MAX_FILE {
                    return invalid("invalid byte range");
                }
                // The delta must fit into one entry, which can change only a limited number of records.
                if extents.len() > MAX_COMMIT_EXTENTS {
                    return invalid("too many extents in one delta");
                }
                let mut at = span.start;
                for extent in extents {
                    extent.check()?;
                    if extent.offset < at || extent.span().end > span.end {
                        return invalid("extents are out of order or outside their range");
                    }
                    at = extent.span().end;
                }
                Ok(())
            }
            Delta::Attribute { ino, value, .. } => match value {
                Some(value) if value.len() > MAX_XATTR_VALUE => Err(Refusal::XattrTooBig { len: value.len() as u64 }),
                _ if !is_valid(ino) => invalid("attribute of an invalid inode number"),
                _ => Ok(()),
            },
        }
    }
}

/// Computes the deltas between two states of a volume.
pub(crate) struct Differ<'a> {
    pub(crate) volume: VolumeId,
    /// The view that holds the change markers.
    pub(crate) view: &'a dyn View,
    /// The old state, and the epoch after which it changed; `None` for a full transfer.
    pub(crate) was: Option<(&'a dyn View, Epoch)>,
    /// The new state.
    pub(crate) is: &'a dyn View,
    /// The last epoch of changes to include; `None` for the current one, which is the case in a rollback.
    pub(crate) until: Option<Epoch>,
}

/// A page under construction.
struct PageBuilder {
    deltas: Vec<Delta>,
    left: usize,
    bytes: usize,
    /// The most recently read inode, in the old and the new state.
    known: Option<(Ino, Option<Inode>, Option<Inode>)>,
    /// The file and end offset of the last range emitted.
    last_range: Option<(Ino, u64)>,
}

impl PageBuilder {
    fn is_full(&self) -> bool {
        self.left == 0 || self.bytes >= PAGE_BYTES
    }

    fn account(&mut self, bytes: usize) {
        self.left = self.left.saturating_sub(1);
        self.bytes += 100 + bytes;
    }

    fn push(&mut self, delta: Delta, bytes: usize) {
        self.account(bytes);
        self.deltas.push(delta);
    }

    fn push_range(&mut self, ino: Ino, span: Span, extents: Vec<Extent>, bytes: usize) {
        self.last_range = Some((ino, span.end));
        self.push(Delta::Stretch { ino, span, extents }, bytes);
    }
}

impl Differ<'_> {
    /// Emits the deltas of about `limit` records from `cursor` on, and returns them with the next cursor.
    pub(crate) fn next_page(
        &self,
        cursor: &DeltaCursor,
        limit: usize,
    ) -> Result<(Vec<Delta>, Option<DeltaCursor>), Fail> {
        let mut page = PageBuilder { deltas: Vec::new(), left: limit.max(1), bytes: 0, known: None, last_range: None };
        if cursor.part != PartialRecord::Nothing {
            let ino = self.inode_at(&cursor.key)?;
            if let Some(part) = self.emit_contents(ino, cursor.part.clone(), &mut page)? {
                return Ok((page.deltas, Some(DeltaCursor { key: cursor.key.clone(), part })));
            }
        }
        let (records, more) = self.records_after(&cursor.key, limit.max(1))?;
        let mut last = cursor.key.clone();
        for (at, record) in records {
            if page.is_full() {
                return Ok((page.deltas, Some(DeltaCursor { key: last, part: PartialRecord::Nothing })));
            }
            if let Some(part) = self.emit_record(&record, &mut page)? {
                return Ok((page.deltas, Some(DeltaCursor { key: at, part })));
            }
            last = at;
        }
        Ok((page.deltas, more.then_some(DeltaCursor { key: last, part: PartialRecord::Nothing })))
    }

    fn weight(&self, extent: &Extent) -> usize {
        match extent.body {
            // A rollback transfers no chunks.
            ExtentBody::Chunk { .. } if self.until.is_none() => 0,
            _ => weight(extent),
        }
    }

    /// The key range to scan: the change markers, or all inodes and directory entries for a full transfer.
    fn bounds(&self) -> KeyRange {
        match self.was {
            Some((_, after)) => keys::changed_between(self.volume, after, self.until),
            None => keys::inodes(self.volume).start..keys::all_dirents(self.volume).end,
        }
    }

    /// The inode of a partially sent record. The cursor comes from another site, so it is validated.
    fn inode_at(&self, key: &Bytes) -> Result<Ino, Fail> {
        let none = || Fail::from(Refusal::Invalid { why: "invalid delta cursor".into() });
        if !self.bounds().contains(key) {
            return Err(none());
        }
        let record = match self.was {
            Some(_) => keys::changed_parts(key).map_err(|_| none())?.1,
            None => key.clone(),
        };
        keys::ino_and_rest(&record).map(|(ino, _)| ino).map_err(|_| none())
    }

    /// The next records after a cursor, as pairs of cursor key and record key, and whether more follow.
    fn records_after(&self, cursor: &Bytes, limit: usize) -> Result<(Vec<(Bytes, Bytes)>, bool), ViewError> {
        let mut range = self.bounds();
        if !cursor.is_empty() {
            range.start = range.start.max([&cursor[..], &[0]].concat().into());
        }
        let mut found = Vec::new();
        let mut more = false;
        if range.is_empty() {
            return Ok((found, more));
        }
        let marks = self.was.is_some();
        records::scan(if marks { self.view } else { self.is }, range, |key, _| {
            if found.len() == limit {
                more = true;
                return Ok(ControlFlow::Break(()));
            }
            let at = Bytes::copy_from_slice(key);
            let record = match marks {
                true => keys::changed_parts(key).map_err(|err| damaged(key, &err))?.1,
                false => at.clone(),
            };
            found.push((at, record));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((found, more))
    }

    /// An inode in the old and the new state. An unlinked inode counts as absent, since snapshots do not contain it.
    fn inode_states(&self, ino: Ino, page: &mut PageBuilder) -> Result<(Option<Inode>, Option<Inode>), ViewError> {
        if let Some((known, was, is)) = &page.known
            && *known == ino
        {
            return Ok((was.clone(), is.clone()));
        }
        let named = |view: &dyn View| -> Result<Option<Inode>, ViewError> {
            Ok(records::inode_if(view, self.volume, ino)?.filter(|inode| inode.nlink > 0))
        };
        let was = self.was.map(|(was, _)| named(was)).transpose()?.flatten();
        let is = named(self.is)?;
        page.known = Some((ino, was.clone(), is.clone()));
        Ok((was, is))
    }

    /// Emits the deltas for one record, including the contents of a new inode. Returns the part that did not fit.
    fn emit_record(&self, key: &[u8], page: &mut PageBuilder) -> Result<Option<PartialRecord>, ViewError> {
        let (ino, rest) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
        if keys::is_dirent(key) {
            let is: Option<Dirent> = records::get_born(self.is, key)?;
            let was: Option<Option<Dirent>> = self.was.map(|(was, _)| records::get_born(was, key)).transpose()?;
            if was != Some(is) {
                let name = keys::name_rest(rest).map_err(|err| damaged(key, &err))?;
                let name = Name::parse(Bytes::copy_from_slice(name));
                let name = name.map_err(|err| ViewError(format!("record {key:02x?}: {err}")))?;
                page.push(Delta::Name { dir: ino, name, is }, 0);
            }
            return Ok(None);
        }
        let (was, is) = self.inode_states(ino, page)?;
        if keys::is_inode(key) {
            return self.inode(ino, was, is, page);
        }
        // The contents of a new inode are emitted with the inode, and a deleted inode has none.
        let Some(was) = was else { return Ok(None) };
        let Some(is) = is else { return Ok(None) };
        let Some((before, _)) = self.was else { return Ok(None) };
        if !keys::is_extent(key) {
            let value: Option<Bytes> = records::get_born(self.is, key)?;
            if value != records::get_born(before, key)? {
                page.push(
                    Delta::Attribute { ino, name: attribute_name(key, rest)?, value: value.clone() },
                    size(&value),
                );
            }
            return Ok(None);
        }
        let (generation, end) = keys::extent_rest(rest).map_err(|err| damaged(key, &err))?;
        if generation != is.generation || generation != was.generation {
            return Ok(None);
        }
        let old: Option<Extent> = records::get_born(before, key)?;
        let new: Option<Extent> = records::get_born(self.is, key)?;
        let new = new.filter(|extent| is.cut_at.is_none_or(|cut| extent.offset < cut));
        if new == old {
            return Ok(None);
        }
        let Some(start) = old.iter().chain(&new).map(|extent| extent.offset).min() else { return Ok(None) };
        let start = self.range_start(ino, generation, start, page)?;
        match new {
            Some(extent) if extent.offset == start => {
                let bytes = self.weight(&extent);
                page.push_range(ino, Span { start, end }, vec![extent], bytes);
                Ok(None)
            }
            // The range now holds other extents, or a hole.
            _ => self.emit_contents(ino, PartialRecord::Map { from: start, to: end }, page),
        }
    }

    /// The offset at which to begin a range that must cover `start`.
    ///
    /// A rollback modifies the state that it compares against. An extent that straddles `start` would be split there,
    /// and its front part would survive, because change markers before the cursor are never revisited. The range is
    /// therefore extended to include the front part.
    fn range_start(&self, ino: Ino, generation: u32, start: u64, page: &PageBuilder) -> Result<u64, ViewError> {
        let Some((was, _)) = self.was.filter(|_| self.until.is_none()) else { return Ok(start) };
        let mut begin = start;
        records::extents(was, self.volume, ino, generation, start, |extent| {
            begin = begin.min(extent.offset);
            ControlFlow::Break(())
        })?;
        // Exclude the range that this page already covers.
        let emitted = page.last_range.filter(|(known, end)| *known == ino && *end <= start);
        Ok(emitted.map_or(begin, |(_, end)| begin.max(end)))
    }

    fn inode(
        &self,
        ino: Ino,
        was: Option<Inode>,
        is: Option<Inode>,
        page: &mut PageBuilder,
    ) -> Result<Option<PartialRecord>, ViewError> {
        let Some(is) = is else {
            // An unlinked inode must be deleted too, with its contents.
            let there = self.was.map(|(was, _)| records::inode_if(was, self.volume, ino)).transpose()?.flatten();
            if there.is_some() {
                page.push(Delta::Gone { ino }, 0);
            }
            return Ok(None);
        };
        // A new generation discards all old extents without writing change markers.
        let whole = was.is_none_or(|was| was.generation != is.generation);
        let lists = [&is.acl, &is.default_acl].into_iter().flatten().map(|acl| acl.to_value().len());
        let labels = is.extension.iter().flat_map(|extension| &extension.labels).map(String::len);
        let bytes = 100 + is.target.len() + lists.chain(labels).sum::<usize>();
        page.push(Delta::Inode { ino, inode: Box::new(is) }, bytes);
        if whole { self.emit_contents(ino, PartialRecord::Map { from: 0, to: MAX_FILE }, page) } else { Ok(None) }
    }

    /// Emits an inode's extents and attributes, starting at `part`.
    fn emit_contents(
        &self,
        ino: Ino,
        mut part: PartialRecord,
        page: &mut PageBuilder,
    ) -> Result<Option<PartialRecord>, ViewError> {
        let (_, Some(is)) = self.inode_states(ino, page)? else { return Ok(None) };
        if let PartialRecord::Map { from, to } = part {
            if is.kind == Kind::File
                && let Some(next) = self.map(ino, &is, Span { start: from, end: to.max(from) }, page)?
            {
                return Ok(Some(PartialRecord::Map { from: next, to }));
            }
            if to < MAX_FILE {
                return Ok(None);
            }
            part = PartialRecord::Attributes { after: Bytes::new() };
        }
        match part {
            PartialRecord::Attributes { after } if is.xattr_list > 0 => self.attributes(ino, &after, page),
            _ => Ok(None),
        }
    }

    /// Emits a byte range of a file. Returns the offset at which to resume if the page filled up.
    fn map(&self, ino: Ino, is: &Inode, span: Span, page: &mut PageBuilder) -> Result<Option<u64>, ViewError> {
        if span.is_empty() {
            return Ok(None);
        }
        let within = Span { start: span.start, end: is.cut_at.map_or(span.end, |cut| cut.clamp(span.start, span.end)) };
        let mut extents = Vec::<Extent>::new();
        let mut next = None;
        records::extents(self.is, self.volume, ino, is.generation, span.start, |extent| {
            if within.is_empty() || extent.offset >= within.end {
                return ControlFlow::Break(());
            }
            if page.is_full() && !extents.is_empty() {
                next = Some(extent.offset);
                return ControlFlow::Break(());
            }
            page.account(self.weight(&extent));
            extents.push(extent.slice(within));
            ControlFlow::Continue(())
        })?;
        let span = Span { start: span.start, end: next.unwrap_or(span.end) };
        page.push_range(ino, span, extents, 0);
        Ok(next)
    }

    fn attributes(&self, ino: Ino, after: &Bytes, page: &mut PageBuilder) -> Result<Option<PartialRecord>, ViewError> {
        let mut range = keys::xattrs(self.volume, ino);
        if !after.is_empty() {
            range.start = range.start.max([&after[..], &[0]].concat().into());
        }
        let mut last = after.clone();
        let mut more = false;
        records::scan(self.is, range, |key, value| {
            if page.is_full() && last != *after {
                more = true;
                return Ok(ControlFlow::Break(()));
            }
            let (_, rest) = keys::ino_and_rest(key).map_err(|err| damaged(key, &err))?;
            let value: Option<Bytes> = Some(records::born(key, value)?);
            page.push(Delta::Attribute { ino, name: attribute_name(key, rest)?, value: value.clone() }, size(&value));
            last = Bytes::copy_from_slice(key);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(more.then_some(PartialRecord::Attributes { after: last }))
    }
}

fn attribute_name(key: &[u8], rest: &[u8]) -> Result<XattrName, ViewError> {
    let name = keys::name_rest(rest).map_err(|err| damaged(key, &err))?;
    XattrName::parse(Bytes::copy_from_slice(name)).map_err(|err| ViewError(format!("record {key:02x?}: {err}")))
}

fn size(value: &Option<Bytes>) -> usize {
    value.as_ref().map_or(0, Bytes::len)
}

fn weight(extent: &Extent) -> usize {
    match &extent.body {
        ExtentBody::Inline(bytes) => bytes.len(),
        ExtentBody::Chunk { chunk_len, .. } => *chunk_len as usize / CHUNK_WEIGHT_DIVISOR,
        ExtentBody::Zero => 0,
    }
}
