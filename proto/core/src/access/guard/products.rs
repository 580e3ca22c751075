//! Finds a volume's *products*: its releases, runs, logged models and log topics. A document names the inputs of each.
//!
//! A search pages through the volume's directory entries, and then through those that only its snapshots have. It then
//! does the same with extended attributes, which mark the restored copies of products.
//!
//! An endpoint of Weft 0.2.1 left no document in its log. A search that starts at [`FIND_EARLIER_LOGS`] also returns all
//! records that could be such a log's, as *samples* of bounded size.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::{Judge, Target, path_of, seen, split};
use crate::governance::hints::Birth;
use crate::governance::{Governing, governs};
use crate::ids::{Epoch, Ino, SpaceId};
use crate::name::{Name, XattrName};
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Dirent, Extent, Inode, Kind};
use crate::namespace::restrictions::{self, RestrictionSummary};
use crate::namespace::{names, records, snapshot};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// With a product's birth, the name of an empty attribute on a restored copy of that product or of a part of it.
pub const COPY_XATTR_PREFIX: &str = "user.weft.copy-of.";

/// The first cursor of a search that also returns samples. Its later cursors are this, an offset in a segment, and a key.
pub const FIND_EARLIER_LOGS: &[u8] = &[keys::END];

/// On a partition: the name of a segment from which on no endpoint of Weft 0.2.1 has written. Those give no samples.
pub const RECENT_SEGMENTS_XATTR: &str = "user.weft.recent";

pub(super) const MANIFEST: &[u8] = b"weft-release.json";
const SERVED: &[u8] = b"weft-served.json";
const TOPIC: &[u8] = b"topic.json";
const DOCUMENTS: [&[u8]; 4] = [MANIFEST, SERVED, b"run.json", b"model.json"];
const PAGE_ENTRIES: usize = 8192;
const PAGE_DOCUMENTS: usize = 64;
/// No run's document is longer, nor the description in a manifest.
pub(super) const MAX_READ_BYTES: u64 = 8 << 20;
/// A page ends once its samples have this much.
const SAMPLE_BYTES: u64 = 4 << 20;
/// A sample repeats this much of the one before, so that the keys that identify a record are together in one.
const SAMPLE_OVERLAP: u64 = 16 << 10;

/// A release, run, logged model or endpoint's log topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Product {
    /// Its directory.
    pub dir: Birth,
    /// In its volume. It leads through a snapshot if only snapshots have it.
    pub path: String,
    /// Its policies.
    pub governing: Governing,
    /// JSON with those keys of its document that name inputs.
    pub inputs: String,
    /// Why the inputs are unknown.
    pub problem: Option<String>,
}

/// A product whose document has yet to be read.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UnreadProduct {
    /// Without its inputs, unless it is a restored copy, which has no document.
    pub product: Product,
    /// Where a search finds it again.
    pub cursor: Bytes,
    /// The space of the document's chunks.
    pub space: SpaceId,
    /// The bytes to read.
    pub len: u64,
    /// Their extents.
    pub extents: Vec<Extent>,
    /// The bytes are some records of a topic without a document. It is a product only if an endpoint wrote them.
    pub is_sample: bool,
}

/// Some products, and the cursor of the next page, which is empty at the end.
type Page = (Vec<UnreadProduct>, Bytes);
/// A path, and the position to go on from, which is 0 at the end.
type HeirPage = (Option<String>, u64);
/// Inodes with their directories, and the first number that was not examined.
type ParentPage = (Vec<(Birth, Ino)>, Option<Ino>);

impl Judge<'_> {
    /// A page of products. The first cursor is empty, and so is the one after the last page.
    ///
    /// # Errors
    /// The store failed. The inner error says that the caller is no governor.
    pub fn products(&self, cursor: &Bytes) -> Result<Result<Page, Refusal>, ViewError> {
        split(self.search_products(cursor))
    }

    /// Searches one page of the restrictions for a directory that inherits a policy. Returns its path, and the position
    /// of the next page, which is 0 at the end. A deleted directory counts while the volume has snapshots.
    ///
    /// # Errors
    /// As [`Judge::products`].
    pub fn find_heir(&self, policy: &str, after: u64) -> Result<Result<HeirPage, Refusal>, ViewError> {
        split(self.search_heirs(policy, after))
    }

    /// A page of the linked inodes in these sorted inclusive ranges, each with every directory that has it.
    ///
    /// # Errors
    /// As [`Judge::products`].
    pub fn parents(&self, ranges: &[(Ino, Ino)]) -> Result<Result<ParentPage, Refusal>, ViewError> {
        split(self.search_parents(ranges))
    }

    fn search_parents(&self, ranges: &[(Ino, Ino)]) -> Result<ParentPage, Fail> {
        self.require_governor()?;
        let layers = seen(self.view, self.volume, None)?;

        let mut inodes: Vec<(Ino, Inode)> = Vec::new();
        let mut next = None;
        for &(first, last) in ranges.iter().filter(|(first, last)| first <= last) {
            let range = keys::inode(self.volume, first)..keys::inode(self.volume, Ino(last.0.saturating_add(1)));
            records::scan(&layers, range, |key, value| {
                let (ino, _) = keys::ino_and_rest(key).map_err(|err| records::damaged(key, &err))?;
                if inodes.len() == PAGE_ENTRIES {
                    next = Some(ino);
                    return Ok(ControlFlow::Break(()));
                }
                inodes.push((ino, records::born(key, value)?));
                Ok(ControlFlow::Continue(()))
            })?;
            if next.is_some() {
                break;
            }
        }

        let mut found = Vec::new();
        for (ino, inode) in inodes.into_iter().filter(|(_, inode)| inode.nlink > 0) {
            let birth = Birth { ino, time: inode.btime };
            if inode.kind == Kind::Directory || inode.nlink == 1 && inode.parent != Ino(0) {
                found.push((birth, inode.parent));
            } else {
                found.extend(names::of_file(&layers, self.volume, ino, &inode)?.into_keys().map(|dir| (birth, dir)));
            }
        }
        Ok((found, next))
    }

    fn search_heirs(&self, policy: &str, after: u64) -> Result<HeirPage, Fail> {
        self.require_governor()?;
        let space = records::head(self.view, self.volume)?.space;
        if !RestrictionSummary::of(self.view, space)?.policies.iter().any(|name| name == policy) {
            return Ok((None, 0));
        }

        let layers = seen(self.view, self.volume, None)?;
        let (page, last) = restrictions::page(self.view, space, after)?;
        for (dir, restriction) in &page {
            if restriction.is_erased || !restriction.in_force().any(|each| each.policy == policy) {
                continue;
            }
            if records::inode_if(&layers, self.volume, dir.ino)?.is_some_and(|inode| inode.btime == dir.time) {
                let path = path_of(self.view, self.volume, &Target { epoch: None, ino: dir.ino, name: None })?;
                return Ok((Some(if self.may_examine(None, dir.ino)? { path } else { format!("/#{}", dir.ino) }), 0));
            }
            if snapshot::above(self.view, self.volume, snapshot::NONE)?.is_some() {
                return Ok((Some(format!("/.snapshot/*/#{}", dir.ino)), 0));
            }
        }
        Ok((None, if page.is_empty() { 0 } else { last }))
    }

    fn search_products(&self, cursor: &Bytes) -> Result<Page, Fail> {
        self.require_governor()?;
        let Some(rest) = cursor.strip_prefix(FIND_EARLIER_LOGS) else { return self.search_from(cursor, None) };

        match rest.split_first_chunk::<8>() {
            Some((offset, key)) => self.search_from(&Bytes::copy_from_slice(key), Some(u64::from_be_bytes(*offset))),
            None => self.search_from(&Bytes::new(), Some(0)),
        }
    }

    /// With an `offset` it returns samples too, and goes on from there in the segment at `cursor`.
    fn search_from(&self, cursor: &Bytes, offset: Option<u64>) -> Result<Page, Fail> {
        let cursor_at = |key: &Bytes, at: u64| {
            if offset.is_none() || key.is_empty() {
                return key.clone();
            }
            Bytes::from([FIND_EARLIER_LOGS, at.to_be_bytes().as_slice(), &key[..]].concat())
        };
        let ranges = [
            keys::all_dirents(self.volume),
            keys::past_dirents(self.volume),
            keys::all_xattrs(self.volume),
            keys::past_xattrs(self.volume),
        ];
        let phase = ranges.iter().position(|range| range.contains(cursor)).unwrap_or(0);
        let is_past = matches!(phase, 1 | 3);
        let mut next = ranges.get(phase + 1).map_or_else(Bytes::new, |range| range.start.clone());
        let mut range = ranges[phase].clone();
        if range.contains(cursor) {
            range.start = cursor.clone();
        }

        let layers = seen(self.view, self.volume, None)?;
        let view: &dyn View = if is_past { self.view } else { &layers };
        let mut documents = Vec::new();
        let mut entries = 0;
        records::scan(view, range, |key, value| {
            if entries == PAGE_ENTRIES || documents.len() == PAGE_DOCUMENTS {
                next = Bytes::copy_from_slice(key);
                return Ok(ControlFlow::Break(()));
            }
            entries += 1;
            let document = Document::parse(key, value, is_past).map_err(|err| records::damaged(key, &err))?;
            documents.extend(document.filter(|each| offset.is_some() || !is_segment(each.name.as_bytes())));
            Ok(ControlFlow::Continue(()))
        })?;

        let mut found = Vec::new();
        let mut sampled = 0;
        for mut document in documents {
            let key = document.key.clone();
            let start = offset.filter(|_| key == *cursor).unwrap_or(0);
            document.key = cursor_at(&key, start);
            if sampled >= SAMPLE_BYTES {
                return Ok((found, document.key));
            }

            if let Some(original) = document.copy_of {
                found.extend(self.restored_copy(document, original)?);
                continue;
            }
            if is_segment(document.name.as_bytes()) {
                let Some((sample, rest)) = self.sample(document, start)? else { continue };
                sampled += sample.len;
                found.push(sample);
                if let Some(rest) = rest {
                    return Ok((found, cursor_at(&key, rest)));
                }
                continue;
            }

            let mut epoch = None;
            if document.death.is_some() {
                epoch = self.first_snapshot(&document)?;
                let is_live = records::dirent(&layers, self.volume, document.dir, &document.name)?.is_some();
                if epoch.is_none() || is_live {
                    continue;
                }
            }
            found.extend(self.product(epoch, document)?);
        }
        Ok((found, cursor_at(&next, 0)))
    }

    fn first_snapshot(&self, document: &Document) -> Result<Option<Epoch>, Fail> {
        let first = snapshot::above(self.view, self.volume, Epoch(document.born.0.saturating_sub(1)))?;
        Ok(first.map(|first| first.epoch).filter(|first| document.death.is_none_or(|death| first.0 < death.0)))
    }

    /// A mark outlasts its inode's last name for a while, so even a current one may count only in a snapshot.
    fn restored_copy(&self, mark: Document, original: Birth) -> Result<Option<UnreadProduct>, Fail> {
        let live = mark.death.is_none().then_some(None);
        for epoch in live.into_iter().chain(self.first_snapshot(&mark)?.map(Some)) {
            let layers = seen(self.view, self.volume, epoch)?;
            let inode = records::inode_if(&layers, self.volume, mark.file)?;
            let Some(inode) = inode.filter(|inode| inode.nlink > 0) else { continue };

            let path = path_of(self.view, self.volume, &Target { epoch, ino: mark.file, name: None })?;
            let birth = Birth { ino: mark.file, time: inode.btime };
            let mut product = self.describe_product(epoch, birth, mark.file, path)?;
            product.inputs = format!(r#"{{"copy_of":"{original}","is_file":{}}}"#, inode.kind == Kind::File);

            let space = records::head(self.view, self.volume)?.space;
            let extents = Vec::new();
            return Ok(Some(UnreadProduct { product, cursor: mark.key, space, len: 0, extents, is_sample: false }));
        }
        Ok(None)
    }

    fn describe_product(&self, epoch: Option<Epoch>, dir: Birth, file: Ino, path: String) -> Result<Product, Fail> {
        let governing = self.governing(epoch, dir.ino)?.ok_or(Refusal::NoEntry)?;
        let mut product = Product { dir, path, governing, ..Product::default() };
        if !self.may_examine(epoch, file)? {
            product.path = format!("/#{}", dir.ino);
            product.problem = Some("you may not read it, and do not govern its volume".into());
        }
        Ok(product)
    }

    /// The last snapshot that has a removed entry.
    fn last_snapshot(&self, document: &Document, death: Epoch) -> Result<Option<Epoch>, Fail> {
        let Some(mut last) = self.first_snapshot(document)? else { return Ok(None) };
        while let Some(later) = snapshot::above(self.view, self.volume, last)?.filter(|later| later.epoch.0 < death.0) {
            last = later.epoch;
        }
        Ok(Some(last))
    }

    /// The topic of a partition, if endpoints write to that partition and the topic has no document.
    fn topic_to_sample(&self, layers: &dyn View, partition: Ino) -> Result<Option<Birth>, Fail> {
        let Some(topic) = records::inode_if(layers, self.volume, partition)?.map(|inode| inode.parent) else {
            return Ok(None);
        };
        let entry = |name: &'static [u8]| -> Result<Option<Dirent>, Fail> {
            Ok(records::dirent(layers, self.volume, topic, &Name::parse(name)?)?)
        };

        let is_first = matches!(entry(b"0")?, Some(Dirent::Inode { ino, .. }) if ino == partition);
        if !is_first || entry(TOPIC)?.is_none() || entry(SERVED)?.is_some() {
            return Ok(None);
        }
        Ok(Some(Birth { ino: topic, time: records::inode(layers, self.volume, topic)?.btime }))
    }

    /// The sample of a segment at `start`, and the start of its next one.
    fn sample(&self, segment: Document, start: u64) -> Result<Option<(UnreadProduct, Option<u64>)>, Fail> {
        let mut epoch = None;
        if let Some(death) = segment.death {
            // A segment only grows.
            let Some(last) = self.last_snapshot(&segment, death)? else { return Ok(None) };
            epoch = Some(last);
        }

        let layers = seen(self.view, self.volume, epoch)?;
        let recent = records::xattr(&layers, self.volume, segment.dir, &XattrName::parse(RECENT_SEGMENTS_XATTR)?)?;
        if recent.is_some_and(|first| segment.name.as_bytes() >= &first[..]) {
            return Ok(None);
        }

        let Some(topic) = self.topic_to_sample(&layers, segment.dir)? else { return Ok(None) };
        let file = records::inode(&layers, self.volume, segment.file)?;
        if start >= file.size {
            return Ok(None);
        }

        let end = file.size.min(start.saturating_add(SAMPLE_BYTES));
        let mut extents = self.extents_in(&layers, segment.file, &file, start..end)?;
        let base = extents.first().map_or(start, |first| first.offset.min(start));
        for extent in &mut extents {
            extent.offset -= base;
        }

        let path = path_of(self.view, self.volume, &self.place(epoch, topic.ino)?.target)?;
        let product = self.describe_product(epoch, topic, segment.file, path)?;
        let space = records::head(self.view, self.volume)?.space;
        let sample = UnreadProduct { product, cursor: segment.key, space, len: end - base, extents, is_sample: true };
        Ok(Some((sample, (end < file.size).then_some(end.saturating_sub(SAMPLE_OVERLAP)))))
    }

    fn extents_in(&self, layers: &dyn View, ino: Ino, file: &Inode, bytes: Range<u64>) -> Result<Vec<Extent>, Fail> {
        let mut extents = Vec::new();
        records::extents(layers, self.volume, ino, file.generation, bytes.start, |extent| {
            if extent.offset >= bytes.end {
                return ControlFlow::Break(());
            }
            extents.push(extent);
            ControlFlow::Continue(())
        })?;
        Ok(extents)
    }

    /// `None` for another file that has a document's name.
    fn product(&self, epoch: Option<Epoch>, document: Document) -> Result<Option<UnreadProduct>, Fail> {
        let layers = seen(self.view, self.volume, epoch)?;
        let place = self.place(epoch, document.dir)?;
        let path = path_of(self.view, self.volume, &place.target)?;
        let (parent, name) = path.rsplit_once('/').unwrap_or_default();
        let is_staged = parent.ends_with("/.staging");
        let is_product = if document.name.as_bytes() == MANIFEST {
            let ledger = place.chain.get(if is_staged { 2 } else { 1 });
            ledger.is_some_and(|(_, ledger)| ledger.flags().has(Flags::LEDGER))
        } else if document.name.as_bytes() == SERVED {
            true
        } else {
            may_be_tracked(name)
        };
        if !is_product {
            return Ok(None);
        }

        let dir = Birth { ino: document.dir, time: place.inode().btime };
        let product = self.describe_product(epoch, dir, document.file, path)?;

        let file = records::inode(&layers, self.volume, document.file)?;
        let len = file.size.min(MAX_READ_BYTES);
        // A publisher writes its manifest before any data.
        if len == 0 && is_staged {
            return Ok(None);
        }

        let extents = self.extents_in(&layers, document.file, &file, 0..len)?;
        let space = records::head(self.view, self.volume)?.space;
        Ok(Some(UnreadProduct { product, cursor: document.key, space, len, extents, is_sample: false }))
    }

    /// A tenant's governor also searches the volumes that all tenants share.
    pub(super) fn require_governor(&self) -> Result<(), Refusal> {
        if governs(self.subject.user, self.subject.user.tenant) {
            return Ok(());
        }
        let why = "only the roles admin and governance change policies, each in its own tenant".into();
        Err(Refusal::NotTrusted { why })
    }

    pub(super) fn may_examine(&self, epoch: Option<Epoch>, ino: Ino) -> Result<bool, ViewError> {
        Ok(governs(self.subject.user, self.subject.tenant)
            || self.inspect_at(epoch, ino)?.is_some_and(|found| found.readable))
    }
}

/// Whether a directory has the name of a run or logged model. A name that is not indexed yet may be shown as a number.
pub(super) fn may_be_tracked(name: &str) -> bool {
    let id = name.strip_prefix("m-").unwrap_or(name);
    name.starts_with('#') || id.len() == 32 && id.bytes().all(|digit| digit.is_ascii_hexdigit())
}

fn is_segment(name: &[u8]) -> bool {
    name.strip_suffix(b".log").is_some_and(|offset| offset.len() == 20 && offset.iter().all(u8::is_ascii_digit))
}

/// The directory entry of a document or segment, or the mark of a restored copy, which is then both `dir` and `file`.
struct Document {
    key: Bytes,
    dir: Ino,
    name: Name,
    file: Ino,
    born: Epoch,
    /// `None` for a current entry.
    death: Option<Epoch>,
    copy_of: Option<Birth>,
}

impl Document {
    fn parse(key: &[u8], value: &[u8], is_past: bool) -> Result<Option<Document>, codec::CodecError> {
        let past = if is_past { Some(keys::past_parts(key)?) } else { None };
        let current = past.as_ref().map_or(key, |(original, _)| &original[..]);
        let (dir, rest) = keys::ino_and_rest(current)?;
        let name = keys::name_rest(rest)?;
        let copy_of = if keys::is_xattr(current) { original_of(name) } else { None };
        let is_wanted =
            copy_of.is_some() || keys::is_dirent(current) && (DOCUMENTS.contains(&name) || is_segment(name));
        if !is_wanted || codec::is_gone(value) {
            return Ok(None);
        }

        let (born, file) = if copy_of.is_some() {
            (codec::decode_born::<Bytes>(value)?.0, dir)
        } else if let (born, Dirent::Inode { ino, kind: Kind::File }) = codec::decode_born::<Dirent>(value)? {
            (born, ino)
        } else {
            return Ok(None);
        };
        let name = Name::parse(name.to_vec()).map_err(|_| codec::CodecError::Invalid("name"))?;
        let death = past.map(|(_, death)| death);
        Ok(Some(Document { key: Bytes::copy_from_slice(key), dir, name, file, born, death, copy_of }))
    }
}

fn original_of(xattr: &[u8]) -> Option<Birth> {
    Birth::parse(&String::from_utf8_lossy(xattr.strip_prefix(COPY_XATTR_PREFIX.as_bytes())?))
}
