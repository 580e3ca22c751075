//! A volume fingerprint that is comparable across sites: it omits site-local attributes, and identifies chunks by their
//! origin.

use std::collections::{BTreeMap, VecDeque};

use weft_core::entry::Cred;
use weft_core::ids::{ChunkId, ClientId, Epoch, Ino, VolumeId};
use weft_core::limits::{MAX_MAP, MAX_READDIR};
use weft_core::machine;
use weft_core::name::XattrName;
use weft_core::namespace::inode::{Attr, Dirent, Extent, ExtentBody, Kind};
use weft_core::namespace::query::{Answer, Query};
use weft_core::view::View;

/// A checksum of the visible contents of a live volume or a snapshot.
pub(super) fn fingerprint(
    view: &dyn View,
    volume: VolumeId,
    at: Option<Epoch>,
    origins: &BTreeMap<ChunkId, ChunkId>,
) -> Result<u32, String> {
    let ask = |query: Query| {
        let query = match at {
            Some(epoch) => Query::At { epoch, query: Box::new(query) },
            None => query,
        };
        let answer = machine::query(view, volume, ClientId(0), &Cred::root(), &query);
        answer.map_err(|error| error.to_string())?.map_err(|refusal| format!("{query:?}: {refusal}"))
    };
    let mut sum = crc32fast::Hasher::new();
    let mut dirs = VecDeque::from([Ino::ROOT]);
    while let Some(ino) = dirs.pop_front() {
        let mut after = None;
        loop {
            let query = Query::Readdir { dir: ino, after, limit: MAX_READDIR, with_attrs: true };
            let Answer::Entries { entries, end, dir } = ask(query)? else {
                return Err(format!("{ino} has no entries"));
            };
            if entries.is_empty() || end {
                sum.update(describe(dir).as_bytes());
            }
            for entry in &entries {
                // Junctions are local to a site.
                let Dirent::Inode { ino, kind } = entry.dirent else { continue };
                let Some(attr) = entry.attr.clone() else { continue };
                sum.update(format!("{} {ino} {}", entry.name, describe(attr)).as_bytes());
                match kind {
                    Kind::Directory => dirs.push_back(ino),
                    Kind::Symlink => sum.update(format!("{:?}", ask(Query::Readlink { ino })?).as_bytes()),
                    Kind::File => map(&mut sum, |offset| ask(Query::Map { ino, offset, limit: MAX_MAP }), origins)?,
                    _ => {}
                }
                let Answer::Names(names) = ask(Query::ListXattr { ino })? else {
                    return Err(format!("{ino} has no xattr list"));
                };
                for name in names {
                    let name = XattrName::parse(name).map_err(|refusal| refusal.to_string())?;
                    sum.update(format!("{name:?} {:?}", ask(Query::GetXattr { ino, name: name.clone() })?).as_bytes());
                }
            }
            after = entries.last().map(|last| last.name.clone());
            if end || after.is_none() {
                break;
            }
        }
    }
    Ok(sum.finalize())
}

/// The attributes that are mirrored. `allocated` is omitted: it includes extents whose truncation is still pending.
fn describe(attr: Attr) -> String {
    format!("{:?}", Attr { volume: VolumeId(0), generation: 0, version: 0, allocated: 0, ..attr })
}

/// Hashes a file's extents, regardless of how they are split into records.
fn map(
    sum: &mut crc32fast::Hasher,
    ask: impl Fn(u64) -> Result<Answer, String>,
    origins: &BTreeMap<ChunkId, ChunkId>,
) -> Result<(), String> {
    let mut last: Option<Extent> = None;
    let mut from = Some(0);
    while let Some(offset) = from {
        let Answer::Map { extents, more_from, .. } = ask(offset)? else {
            return Err("a file without an extent map".into());
        };
        for mut extent in extents {
            if let ExtentBody::Chunk { chunk, .. } = &mut extent.body {
                *chunk = origins.get(chunk).copied().unwrap_or(*chunk);
            }
            let begins = last.as_ref().is_none_or(|last| !is_contiguous(last, &extent));
            if begins {
                let end = last.map_or(0, |last| last.span().end);
                sum.update(&end.to_be_bytes());
                sum.update(&extent.offset.to_be_bytes());
                match &extent.body {
                    ExtentBody::Chunk { chunk, at, .. } => sum.update(format!("{chunk} {at}").as_bytes()),
                    ExtentBody::Inline(_) => sum.update(b"bytes"),
                    ExtentBody::Zero => sum.update(b"zeroes"),
                }
            }
            if let ExtentBody::Inline(bytes) = &extent.body {
                sum.update(bytes);
            }
            last = Some(extent);
        }
        from = more_from;
    }
    sum.update(&last.map_or(0, |last| last.span().end).to_be_bytes());
    Ok(())
}

/// Whether `next` is contiguous with `last`, both in the file and in its backing data.
fn is_contiguous(last: &Extent, next: &Extent) -> bool {
    let same = match (&last.body, &next.body) {
        (ExtentBody::Inline(_), ExtentBody::Inline(_)) | (ExtentBody::Zero, ExtentBody::Zero) => true,
        (ExtentBody::Chunk { chunk: a, at, .. }, ExtentBody::Chunk { chunk: b, at: next, .. }) => {
            (a, at + last.len) == (b, *next)
        }
        _ => false,
    };
    same && last.span().end == next.offset
}
