//! The check with which a server passes on each piece of a file that it has read for its user.

use weft_core::namespace::inode::Attr;

use super::File;
use crate::error::{Error, Result};

/// What tells one state of a file's bytes from another.
#[derive(Clone, Copy)]
pub(super) struct Contents {
    generation: u32,
    version: u64,
    size: u64,
}

impl Contents {
    pub(super) fn of(attr: &Attr) -> Contents {
        Contents { generation: attr.generation, version: attr.version, size: attr.size }
    }

    /// Growth counts as an append, so that a log can be downloaded while it is written.
    fn continues(self, earlier: Contents) -> bool {
        self.generation == earlier.generation && (self.version == earlier.version || self.size > earlier.size)
    }
}

impl File {
    /// Checks that bytes which were read through this handle may still be sent, and fit those that were sent before.
    ///
    /// # Errors
    /// The file is erased or closed to the user by now, or was truncated or overwritten since the open.
    pub async fn confirm_download(&self) -> Result<()> {
        let attr = self.attr().await;
        // An erasure also explains a denial.
        self.check_not_erased().await?;

        let now = Contents::of(&attr?);
        let mut last = self.handle.contents.lock();
        if last.is_some_and(|earlier| !now.continues(earlier)) {
            return Err(Error::Local { what: "cannot read", why: "it was truncated or overwritten meanwhile".into() });
        }
        *last = Some(now);
        Ok(())
    }
}
