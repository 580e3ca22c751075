//! The check with which a server or a copy passes on each piece of a file that it has read.
//!
//! A download has one state of the file, or fails before its last piece. It goes on after a change only if the extents of
//! its range are the same, or if the file has grown, as a log does whose extents are compacted meanwhile. The range is then
//! read a second time at the end, and the checksums must agree.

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
    range: Span,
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
        let range = Span { start: range.start, end: range.end };
        let mut download =
            Download { file, range, position: range.start, sum: None, extents: None, harmless_version: None };

        let file = &download.file;
        if file.volume().is_live() && !file.is_sealed() {
            download.sum = Some(crc32fast::Hasher::new());
            download.extents = file.handle.contents.and_then(|at| file.state().cached_fingerprint(range, at.version));
        }
        download
    }

    /// Checks that the next piece, which was read from the file, may be sent.
    ///
    /// # Errors
    /// The file is erased or closed to the user by now, or was truncated or overwritten.
    pub async fn confirm(&mut self, piece: &[Bytes]) -> Result<()> {
        for part in piece {
            self.position += part.len() as u64;
            self.sum.iter_mut().for_each(|sum| sum.update(part));
        }
        self.check().await
    }

    /// As [`Download::confirm`], for a hole that was skipped.
    ///
    /// # Errors
    /// The same.
    pub async fn confirm_hole(&mut self, len: u64) -> Result<()> {
        self.position += len;
        self.sum.iter_mut().for_each(|sum| add_zeroes(sum, len));
        self.check().await
    }

    async fn check(&mut self) -> Result<()> {
        let attr = self.file.attr().await;
        // An erasure also explains a denial.
        self.file.check_not_erased().await?;
        let now = Contents::of(&attr?);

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

        if self.may_go_on(opened, now).await? && (!is_last || self.reads_the_same().await?) {
            return Ok(());
        }
        Err(Error::Local { what: "cannot read", why: "it was truncated or overwritten meanwhile".into() })
    }

    async fn may_go_on(&mut self, opened: Contents, now: Contents) -> Result<bool> {
        if now.generation != opened.generation || now.size < self.range.end {
            return Ok(false);
        }
        if now.size > opened.size || self.harmless_version == Some(now.version) {
            return Ok(true);
        }

        let is_harmless = self.extents == Some(self.fingerprint().await?);
        self.harmless_version = is_harmless.then_some(now.version);
        Ok(is_harmless)
    }

    async fn fingerprint(&self) -> Result<u64> {
        self.file.state().fingerprint(self.file.cred(), self.range).await
    }

    async fn reads_the_same(&self) -> Result<bool> {
        let mut again = crc32fast::Hasher::new();
        for offset in (self.range.start..self.range.end).step_by(REREAD_BYTES as usize) {
            let len = REREAD_BYTES.min(self.range.end - offset) as usize;
            self.file.read_unreported(offset, len).await?.iter().for_each(|part| again.update(part));
        }
        Ok(self.sum.clone().is_some_and(|sum| sum.finalize() == again.finalize()))
    }
}

/// In a step for each bit of `len`.
fn add_zeroes(sum: &mut crc32fast::Hasher, len: u64) {
    let mut run = crc32fast::Hasher::new();
    run.update(&[0]);
    for bit in 0..u64::BITS - len.leading_zeros() {
        if bit > 0 {
            run.combine(&run.clone());
        }
        if len >> bit & 1 == 1 {
            sum.combine(&run);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hole_has_the_checksum_of_its_zeroes() {
        for len in [0, 1, 4096, 70_001] {
            let mut sum = crc32fast::Hasher::new();
            sum.update(b"data");
            add_zeroes(&mut sum, len);
            assert_eq!(sum.finalize(), crc32fast::hash(&[&b"data"[..], &vec![0; len as usize]].concat()));
        }
    }
}
