//! Whether an entry of a volume equals one in its snapshot.
//!
//! An equal size and time prove nothing: archives and reproducible builds give many contents the same. The proof is the
//! same revision, the same extents or equal bytes, in order of cost.

use std::ops::Range;

use weft_core::entry::Cred;
use weft_core::limits::MAX_MAP;
use weft_core::namespace::inode::{Attr, Extent, Kind};
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::switch::Revision;
use weft_core::refusal::Refusal;

use super::STEP;
use crate::{Error, Result, Volume};

/// An inode of a snapshot, and one of the live volume.
pub(super) struct Comparison<'a> {
    pub(super) cred: &'a Cred,
    pub(super) then: &'a Volume,
    pub(super) source: &'a Attr,
    pub(super) now: &'a Volume,
    pub(super) existing: &'a Attr,
}

impl Comparison<'_> {
    /// Whether both have the same type, modification time and content. False if the caller may not compare them.
    pub(super) async fn is_same(&self) -> Result<bool> {
        let outline = |attr: &Attr| (attr.kind, attr.size, attr.mtime, attr.rdev);
        if outline(self.source) != outline(self.existing) {
            return Ok(false);
        }
        if Revision::from(self.source) == Revision::from(self.existing) {
            return Ok(true);
        }

        let compared = match self.source.kind {
            Kind::File => self.has_same_data().await,
            Kind::Symlink => self.has_same_target().await,
            Kind::Fifo | Kind::Socket | Kind::CharDevice | Kind::BlockDevice => Ok(true),
            Kind::Directory => Ok(false),
        };
        match compared {
            Err(error) if error.refusal() == Some(&Refusal::Denied) => Ok(false),
            compared => compared,
        }
    }

    async fn has_same_target(&self) -> Result<bool> {
        let wanted = self.then.readlink(self.cred, self.source.ino).await?;
        Ok(self.now.readlink(self.cred, self.existing.ino).await? == wanted)
    }

    /// Reads only the ranges that the files do not share, so nothing of a file that has been restored.
    async fn has_same_data(&self) -> Result<bool> {
        let Some(old_map) = extent_map(self.then, self.cred, self.source).await? else { return Ok(false) };
        let Some(new_map) = extent_map(self.now, self.cred, self.existing).await? else { return Ok(false) };
        let ranges = unshared(&old_map, &new_map);
        if ranges.is_empty() {
            return Ok(true);
        }

        let old = self.then.open(self.cred, self.source.ino, true, false).await?;
        let new = self.now.open(self.cred, self.existing.ino, true, false).await?;
        for range in ranges {
            for offset in (range.start..range.end).step_by(STEP) {
                let len = (range.end - offset).min(STEP as u64) as usize;
                // A file that cannot be read may be replaced, but never by one that cannot.
                let wanted = old.read_metadata_at(offset, len).await?;
                if !new.read_metadata_at(offset, len).await.is_ok_and(|found| found == wanted) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

/// All extents of a file; `None` if it has been written to meanwhile.
async fn extent_map(volume: &Volume, cred: &Cred, file: &Attr) -> Result<Option<Vec<Extent>>> {
    let mut all = Vec::new();
    let mut offset = 0;
    let mut query = Query::Open { ino: file.ino, read: true, write: false };
    loop {
        let Answer::Map { attr, extents, more_from } = volume.query(cred, &query).await? else {
            return Err(Error::unexpected("an extent map query"));
        };
        if attr.version != file.version {
            return Ok(None);
        }

        all.extend(extents);
        match more_from {
            None => return Ok(Some(all)),
            Some(next) if next > offset => offset = next,
            // A guarded volume withholds the extents of a file that the caller may not read.
            Some(_) => return Err(Refusal::Denied.into()),
        }
        query = Query::Map { ino: file.ino, offset, limit: MAX_MAP };
    }
}

/// The ranges of the extents that only one of two maps has, merged and in order. Elsewhere the files are equal.
fn unshared(one: &[Extent], other: &[Extent]) -> Vec<Range<u64>> {
    let mut ranges = Vec::new();
    for (map, opposite) in [(one, other), (other, one)] {
        for extent in map {
            let found = opposite.binary_search_by_key(&extent.offset, |each| each.offset);
            if !found.is_ok_and(|at| opposite[at] == *extent) {
                ranges.push(extent.offset..extent.offset + u64::from(extent.len));
            }
        }
    }
    ranges.sort_by_key(|range| range.start);

    let mut merged: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => merged.push(range),
        }
    }
    merged
}
