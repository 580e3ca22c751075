//! The write path: buffers data in memory, uploads full chunks in the background, and applies backpressure when the
//! buffer is full.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::limits::{MAX_CHUNK, MAX_FILE};
use weft_core::namespace::lock::Lock;
use weft_core::refusal::Refusal;
use weft_core::span::Span;

use super::dirty::Upload;
use super::plan;
use super::state::{FileState, Inner, without_suid};
use crate::error::{Error, Result};
use crate::retry::Retry;

/// Under memory pressure, runs shorter than this share a chunk.
const MIN_OWN_CHUNK: u64 = 64 << 10;
/// A buffer with more segments than this triggers a background flush.
const MAX_SEGMENTS: usize = 2048;

impl FileState {
    pub(super) fn write<'a>(
        self: &'a Arc<Self>,
        cred: &'a Cred,
        offset: u64,
        data: Bytes,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.session.check()?;
            self.shared.require_credential(&self.session).await?;
            self.wait_for_space(data.len() as u64).await?;
            self.buffer(cred, Some(offset), data).map(drop)
        })
    }

    /// Appends at the cluster-wide end of the file and returns the offset. With `more`, the rest of the write follows,
    /// and no other client may append in between.
    pub(super) fn append<'a>(
        self: &'a Arc<Self>,
        cred: &'a Cred,
        data: Bytes,
        more: bool,
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            self.session.check()?;
            self.shared.require_credential(&self.session).await?;
            self.revalidate(cred).await?;
            if data.is_empty() {
                return Ok(self.lock().size());
            }

            self.wait_for_space(data.len() as u64).await?;
            let locks = self.shared.locks.of(&self.session, self.volume.id, self.ino)?;
            loop {
                if let Some(written) = locks.at_end(more, || self.buffer(cred, None, data.clone())) {
                    return written;
                }
                // The previous holder of the append lock has committed its data, and the grant refreshes the cached
                // size.
                locks.lock(&self.shared, Lock::END, true).await?;
            }
        })
    }

    /// Buffers data at an offset, or at the cached end of the file, and returns the offset. The caller must have waited
    /// for buffer space.
    pub(super) fn buffer(self: &Arc<Self>, cred: &Cred, at: Option<u64>, data: Bytes) -> Result<u64> {
        let now = self.shared.write_time(self.volume.id, self.ino);
        let (offset, uploads, many) = self.change(|inner| {
            let offset = at.unwrap_or_else(|| inner.size());
            let len = data.len() as u64;
            let end = offset.checked_add(len).filter(|end| *end <= MAX_FILE);
            let Some(end) = end else {
                return Err(Error::Refused(Refusal::FileTooBig { size: offset.saturating_add(len) }));
            };
            if data.is_empty() {
                return Ok((offset, Vec::new(), false));
            }

            inner.dirty.write(offset, data);
            inner.pending.mtime = Some(now);
            inner.pending.ctime = inner.pending.ctime.max(Some(now));
            inner.pending.set.mtime = None;
            if cred.uid != 0 {
                clear_suid_on_commit(inner);
            }

            inner.writer = cred.clone();
            let instant = Instant::now();
            inner.last_write = Some(instant);
            inner.dirty_since.get_or_insert(instant);

            Ok((offset, full_chunks(inner, Span { start: offset, end }), inner.dirty.len() > MAX_SEGMENTS))
        })?;

        self.start(uploads);
        if many && self.commit.try_lock().is_ok() {
            self.flush_in_background();
        }
        Ok(offset)
    }

    /// Makes the next commit clear the set-user-ID and set-group-ID bits.
    pub(crate) fn clear_suid_on_commit(&self) {
        self.change(clear_suid_on_commit);
    }

    /// Backpressure: waits until `len` more bytes fit in the buffer, and uploads buffered data to make space.
    pub(super) async fn wait_for_space(self: &Arc<Self>, len: u64) -> Result<()> {
        let options = &self.shared.options;
        let budget = &self.shared.budget;
        let mut entered: Option<(Retry, u64)> = None;

        loop {
            let shrunk = budget.shrunk().notified();
            tokio::pin!(shrunk);
            shrunk.as_mut().enable();

            let (mine, failures, last) = {
                let inner = self.lock();
                let held = inner.dirty.held() + inner.committing.held();
                (held, inner.errors.failures, inner.errors.last.clone())
            };
            let all = budget.held();
            let fits = |held: u64, limit: u64| held == 0 || held + len <= limit;
            if fits(mine, options.file_dirty_bytes) && fits(all, options.client_dirty_bytes) {
                return Ok(());
            }

            // No upload can make space without a credential.
            self.shared.require_credential(&self.session).await?;

            let (retry, failures_then) = entered.get_or_insert_with(|| (Retry::new(options), failures));
            if failures > *failures_then
                && let Some(error) = last
            {
                return Err(error);
            }

            self.relieve_pressure();
            if !fits(all, options.client_dirty_bytes) {
                for other in self.shared.files.all() {
                    other.relieve_pressure();
                }
            }

            if tokio::time::timeout(retry.left(), shrunk).await.is_err() {
                return Err(retry.over("the write buffer is full and earlier data is still not uploaded"));
            }
        }
    }

    /// Uploads buffered data to free memory, unless an upload is already in flight.
    fn relieve_pressure(self: &Arc<Self>) {
        let uploads = self.change(|inner| {
            if inner.dirty.is_uploading() || inner.committing.is_uploading() {
                return Vec::new();
            }

            let runs = inner.dirty.runs();
            let large: Vec<Vec<Span>> =
                runs.iter().filter(|run| run.len() >= MIN_OWN_CHUNK).map(|run| vec![*run]).collect();
            let chunks = if large.is_empty() { plan::packed(&runs) } else { large };
            chunks.iter().map(|spans| inner.dirty.upload(spans)).collect()
        });
        self.start(uploads);
    }

    /// Starts uploads in the background.
    pub(super) fn start(self: &Arc<Self>, uploads: Vec<Upload>) {
        for upload in uploads {
            let state = self.clone();
            tokio::spawn(async move {
                let permit = state.uploads.clone().acquire_owned().await;
                let factor =
                    state.shared.topology.replication_of(state.volume.space).unwrap_or(state.volume.replication);
                let stored = state.shared.put_chunk(&state.session, factor, upload.data).await;
                drop(permit);

                state.change(|inner| match stored {
                    Ok(stored) => inner.uploaded(upload.id, Some(stored)),
                    Err(error) => {
                        tracing::warn!(volume = %state.volume.id, ino = %state.ino, %error, "chunk upload failed");
                        inner.uploaded(upload.id, None);
                        inner.fail(error);
                    }
                });

                state.changed.notify_waiters();
                state.shared.budget.shrunk().notify_waiters();
            });
        }
    }
}

fn clear_suid_on_commit(inner: &mut Inner) {
    inner.pending.clear_suid = true;
    inner.pending.set.mode = inner.pending.set.mode.map(without_suid);
}

/// Prepares uploads for the chunk-aligned regions that a write has completed.
fn full_chunks(inner: &mut Inner, written: Span) -> Vec<Upload> {
    let chunk = u64::from(MAX_CHUNK);
    let mut uploads = Vec::new();
    let mut start = written.start / chunk * chunk;
    while start < written.end {
        if let Some(run) = inner.dirty.run_ending_at(start + chunk)
            && run.start == start
        {
            uploads.push(inner.dirty.upload(&[run]));
        }
        start += chunk;
    }
    uploads
}
