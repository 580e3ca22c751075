//! Pages that the kernel writes back for a shared mapping.
//!
//! The program's stores have completed, and the kernel drops a page whose write-back fails. So these writes are
//! buffered even while the credential has ended, and are [kept](super::kept) after the last close.
//!
//! Invariant: once a page is lost, every read, write, sync and close fails through the handles that were open for
//! writing. One report would not do: the program could repeat its `msync`, or read the page's former contents.

use std::sync::Arc;

use bytes::Bytes;
use weft_core::entry::Cred;

use super::File;
use super::state::FileState;
use crate::error::{Error, Result};

impl FileState {
    pub(crate) async fn write_pages(self: &Arc<Self>, cred: &Cred, offset: u64, data: Bytes) -> Result<()> {
        let Err(error) = self.buffer_pages(cred, offset, data).await else { return Ok(()) };

        let earlier = self.change(|inner| {
            inner.errors.page_losses += 1;
            inner.errors.page_error.replace(error.clone())
        });
        if earlier.as_ref() != Some(&error) {
            tracing::error!(volume = %self.volume.id, ino = %self.ino, %error, "writes through a mapping are lost");
        }

        let lost = page_loss(&error);
        self.shared.record_write_back_error(self.volume.id, self.ino, &lost);
        Err(lost)
    }

    async fn buffer_pages(self: &Arc<Self>, cred: &Cred, offset: u64, data: Bytes) -> Result<()> {
        self.session.check()?;
        if let Err(error) = self.shared.check_credential(&self.session)
            && !error.reason().needs_new_credential()
        {
            return Err(error);
        }

        self.wait_for_space(data.len() as u64).await?;
        self.buffer(cred, Some(offset), data)?;
        self.change(|inner| inner.has_pages = true);
        Ok(())
    }

    /// Keeps buffered pages for a new credential, after the last flush of a handle was rejected.
    pub(crate) async fn keep_pages(self: &Arc<Self>) {
        let _alone = self.commit.lock().await;
        let has_pages = self.lock().has_pages;
        if has_pages {
            self.keep(None);
        }
    }
}

impl File {
    /// Fails if this handle is writable, and pages were lost since it was opened.
    pub(super) fn check_pages(&self) -> Result<()> {
        if !self.handle.write {
            return Ok(());
        }

        let inner = self.handle.state.lock();
        match &inner.errors.page_error {
            Some(error) if inner.errors.page_losses > self.handle.page_losses => Err(page_loss(error)),
            _ => Ok(()),
        }
    }
}

fn page_loss(cause: &Error) -> Error {
    Error::Local { what: "writes through a mapping were lost", why: cause.to_string() }
}
