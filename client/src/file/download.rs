//! The check with which a server or a copy passes on each piece of a file that it has read.
//!
//! A download has the bytes of its [`Baseline`], or fails. Once the file has changed, each piece is compared with that.

use std::ops::Range;

use bytes::Bytes;
use weft_core::span::Span;

use super::{Baseline, File};
use crate::buffers;
use crate::error::{Error, Result};

const COMPARED_BYTES: u64 = 1 << 20;

/// The sending of a range of a file, in order.
#[non_exhaustive]
pub struct Download {
    baseline: Baseline,
    left: Span,
}

impl Download {
    /// `range` lies within the one that the baseline was taken for, and none of it has been read yet.
    pub fn new(baseline: Baseline, range: Range<u64>) -> Download {
        Download { baseline, left: Span { start: range.start, end: range.end } }
    }

    /// Checks that the next piece, which was read from the file, may be sent. An empty one marks the end of the file.
    ///
    /// # Errors
    /// The file is erased or closed to the user by now, or the piece was truncated or overwritten.
    pub async fn confirm(&mut self, piece: &[Bytes]) -> Result<()> {
        let has_changed = self.has_changed().await?;
        let offset = self.left.start;
        self.left.start += piece.iter().map(|part| part.len() as u64).sum::<u64>();

        let ends_early = self.left.start == offset && offset < self.left.end;
        if ends_early || has_changed && !self.baseline.has(offset, &buffers::joined(piece.to_vec())).await? {
            return Err(overwritten());
        }
        Ok(())
    }

    /// As [`Download::confirm`], for a hole that was skipped.
    ///
    /// # Errors
    /// The same.
    pub async fn confirm_hole(&mut self, len: u64) -> Result<()> {
        let hole = Span { start: self.left.start, end: self.left.start + len };
        self.left.start = hole.end;

        if self.has_changed().await? && !self.baseline.has_zeroes(hole).await? {
            return Err(overwritten());
        }
        Ok(())
    }

    /// Whether a finished copy has the bytes of the range. It is read only if the file has changed.
    ///
    /// # Errors
    /// Either file could not be read.
    pub async fn matches(self, copy: &File) -> Result<bool> {
        // The servers may have shared newer chunks than the cached attributes tell.
        let file = self.baseline.file();
        if !self.baseline.may_change()
            || !self.baseline.is_outdated(&file.volume().getattr(file.cred(), file.ino()).await?)
        {
            return Ok(true);
        }

        for done in (0..self.left.len()).step_by(COMPARED_BYTES as usize) {
            let len = COMPARED_BYTES.min(self.left.len() - done) as usize;
            let piece = buffers::joined(copy.read_unreported(done, len).await?);
            if piece.len() < len || !self.baseline.has(self.left.start + done, &piece).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn has_changed(&self) -> Result<bool> {
        let file = self.baseline.file();
        let attr = file.attr().await;
        // An erasure also explains a denial.
        file.check_not_erased().await?;
        Ok(self.baseline.is_outdated(&attr?))
    }
}

fn overwritten() -> Error {
    Error::Local {
        what: "cannot read",
        why: "it was truncated or overwritten meanwhile, or written to while its replication changed".into(),
    }
}
