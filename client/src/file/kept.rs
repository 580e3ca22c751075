//! Closed files that wait for a new credential.
//!
//! Under a write lease, a file's upload goes on after its close has returned. If the cluster rejects the credential
//! meanwhile, the data stays in the write buffer. It is committed under the next credential, unless another client has
//! written to the file by then. The same holds for the [pages of a mapping](super::mapped).

use std::sync::Arc;

use weft_core::namespace::query::{Answer, Query};

use super::flush::is_permanent;
use super::state::FileState;
use crate::error::{Error, Result};
use crate::expiry::REJECTED_POLL_INTERVAL;
use crate::lease::Uploading;

/// Marks a write buffer as kept. It is dropped once the data is committed, truncated or lost.
pub(super) struct Kept {
    /// Under a write lease, renames and the release of the lease go on waiting for the file.
    _uploading: Option<Uploading>,
    /// The file's `sole_writer_since` when the upload failed.
    sole_writer_since: u64,
}

impl FileState {
    /// Keeps the write buffer after a rejected upload. The caller must hold the commit lock.
    pub(super) fn keep(self: &Arc<Self>, uploading: Option<Uploading>) {
        if self.is_kept() {
            return;
        }

        self.change(|inner| {
            inner.kept = Some(Kept { _uploading: uploading, sole_writer_since: inner.sole_writer_since });
        });
        tokio::spawn(self.clone().retry_while_kept());
    }

    pub(super) fn stop_keeping(&self) {
        let kept = self.lock().kept.take();
        // This takes the lock of the leases, so the file's must be free.
        drop(kept);
    }

    fn is_kept(&self) -> bool {
        self.lock().kept.is_some()
    }

    /// This task's reference keeps the file open.
    async fn retry_while_kept(self: Arc<Self>) {
        while self.is_kept() && self.shared.open().is_ok() {
            self.flush_if_possible();
            tokio::time::sleep(REJECTED_POLL_INTERVAL).await;
        }
    }

    /// Discards kept data if another client has written to the file: that write was the later one.
    pub(super) async fn check_kept(&self) -> Result<()> {
        let Some(since) = self.lock().kept.as_ref().map(|kept| kept.sole_writer_since) else { return Ok(()) };
        let writer = self.lock().writer.clone();

        // At the server, because a query under a lease that is being released would wait for this very upload.
        self.shared.flush_leases(self.volume.id).await?;
        let query = Query::Getattr { ino: self.ino };
        let attr = match self.shared.query_at_server(&self.session, &writer, self.volume.id, &query).await {
            Ok(Answer::Attr(attr)) => attr,
            Ok(_) => return Err(Error::unexpected("getattr")),
            Err(error) if is_permanent(&error) => return Err(self.discard(error)),
            Err(error) => return Err(error),
        };

        self.observe(attr);
        if self.versions().1 != since {
            let why = "another client wrote to it while this one had no valid credential".into();
            return Err(self.discard(Error::Local { what: "cannot store a closed file", why }));
        }
        Ok(())
    }

    fn discard(&self, error: Error) -> Error {
        tracing::error!(volume = %self.volume.id, ino = %self.ino, %error, "the data of a closed file is lost");
        self.change(|inner| inner.lose(error.clone()));
        error
    }
}
