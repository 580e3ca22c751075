//! The check with which a server passes on each piece of a file that it has read for its user.
//!
//! A download has one state of the file, or fails before its last piece. A change that leaves the extents of its range alone
//! does no harm. A file that has grown may be a log whose extents were compacted, so it is then read a second time, and the
//! checksums must agree.

use std::ops::Range;

use bytes::Bytes;
use weft_core::namespace::inode::Attr;
use weft_core::span::Span;

use super::File;
use crate::error::{Error, Result};

const REREAD_BYTES: u64 = 1 << 20;

/// What tells one state of a file's bytes from another.
#[derive(Clone, Copy)]
pub(super) struct Contents {
    generation: u32,
    version: u64,
    size: u64,
}

/// The sending of a range of a file, in order.
#[non_exhaustive]
pub struct Download {
    file: File,
    range: Range<u64>,
    position: u64,
    /// Of the bytes so far. `None` if the file cannot change.
    sum: Option<crc32fast::Hasher>,
    /// The fingerprint of the range's extents, as the file was opened.
    extents: Option<u64>,
    /// A later version of the file that has the same extents.
    harmless_version: Option<u64>,
}

impl Contents {
    pub(super) fn of(attr: &Attr) -> Contents {
        Contents { generation: attr.generation, version: attr.version, size: attr.size }
    }
}

impl Download {
    /// Begins at the start of `range`, with the state that the file had when it was opened.
    pub fn new(file: File, range: Range<u64>) -> Download {
        let may_change = file.volume().is_live() && !file.is_sealed();
        let sum = may_change.then(crc32fast::Hasher::new);
        Download { position: range.start, sum, extents: None, harmless_version: None, file, range }
    }

    /// Checks that the next piece, which was read from the file, may be sent.
    ///
    /// # Errors
    /// The file is erased or closed to the user by now, or was truncated or overwritten.
    pub async fn confirm(&mut self, piece: &[Bytes]) -> Result<()> {
        let attr = self.file.attr().await;
        // An erasure also explains a denial.
        self.file.check_not_erased().await?;
        let now = Contents::of(&attr?);

        for part in piece {
            self.position += part.len() as u64;
            self.sum.iter_mut().for_each(|sum| sum.update(part));
        }

        let Some(opened) = self.file.handle.contents else { return Ok(()) };
        let is_last = self.position >= self.range.end;
        if opened.version == now.version {
            if !is_last && self.sum.is_some() && self.extents.is_none() {
                let extents = self.fingerprint().await?;
                let is_unchanged = self.file.cached_attr().is_some_and(|attr| attr.version == opened.version);
                self.extents = is_unchanged.then_some(extents);
            }
            return Ok(());
        }

        if self.is_harmless(opened, now, is_last).await? {
            return Ok(());
        }
        Err(Error::Local { what: "cannot read", why: "it was truncated or overwritten meanwhile".into() })
    }

    async fn is_harmless(&mut self, opened: Contents, now: Contents, is_last: bool) -> Result<bool> {
        if now.generation != opened.generation || now.size < self.range.end {
            return Ok(false);
        }

        // A log changes all the time, so it is checked once, at the end.
        let has_grown = now.size > opened.size;
        if has_grown && !is_last || self.harmless_version == Some(now.version) {
            return Ok(true);
        }

        if self.extents == Some(self.fingerprint().await?) {
            self.harmless_version = Some(now.version);
            return Ok(true);
        }
        Ok(has_grown && self.reads_the_same().await?)
    }

    async fn fingerprint(&self) -> Result<u64> {
        let span = Span { start: self.range.start, end: self.range.end };
        self.file.state().fingerprint(self.file.cred(), span).await
    }

    async fn reads_the_same(&self) -> Result<bool> {
        let mut again = crc32fast::Hasher::new();
        for offset in self.range.clone().step_by(REREAD_BYTES as usize) {
            let len = REREAD_BYTES.min(self.range.end - offset) as usize;
            self.file.read_unreported(offset, len).await?.iter().for_each(|part| again.update(part));
        }
        Ok(self.sum.clone().is_some_and(|sum| sum.finalize() == again.finalize()))
    }
}
