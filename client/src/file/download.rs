//! The check with which a server passes on each piece of a file that it has read for its user.
//!
//! A download has one state of the file, or fails before its last piece. A file that has grown may be a log, so it is then
//! read a second time, and the checksums must agree.

use std::ops::Range;

use bytes::Bytes;
use weft_core::namespace::inode::Attr;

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
        Download { position: range.start, sum: may_change.then(crc32fast::Hasher::new), file, range }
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

        let Some(opened) = self.file.handle.contents.filter(|opened| opened.version != now.version) else {
            return Ok(());
        };
        let has_grown = now.generation == opened.generation && now.size > opened.size;
        if has_grown && (self.position < self.range.end || self.reads_the_same().await?) {
            return Ok(());
        }
        Err(Error::Local { what: "cannot read", why: "it was truncated or overwritten meanwhile".into() })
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
