//! Flushing: uploads the chunks, then commits the extents that reference them, which makes the writes durable and
//! visible.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::Instant;
use weft_core::access;
use weft_core::entry::Cred;
use weft_core::namespace::inode::{Attr, Extent};
use weft_core::namespace::op::{Commit, Op, SetAttr, SetTime};
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::{Reason, Refusal};
use weft_core::span::Span;

use super::map::Map;
use super::plan::{self, Planner};
use super::state::{FileState, Inner, Pending, changes_permissions, merge_setattr};
use crate::error::{Error, Result};
use crate::lease::Uploading;

impl FileState {
    /// Commits all earlier writes. Runs to completion even if the future is dropped, so that commits stay in order.
    pub(super) async fn flush(self: &Arc<Self>) -> Result<()> {
        self.flush_by(plan::at_flush).await
    }

    /// Like `flush`, with `planning` choosing between chunks and inline data.
    pub(super) async fn flush_by(self: &Arc<Self>, planning: Planner) -> Result<()> {
        if self.lock().is_clean() && self.commit.try_lock().is_ok() {
            return Ok(());
        }
        let state = self.clone();
        run_to_completion(async move {
            let _alone = state.commit.lock().await;
            // Group commit: the previous holder of the lock may have committed this caller's writes.
            let clean = state.lock().is_clean();
            if clean { Ok(()) } else { state.flush_locked(planning).await }
        })
        .await
    }

    /// Whether a flush needs no upload and would not wait for one or for another commit.
    pub(super) fn flushes_without_waiting(&self) -> bool {
        let free = self.commit.try_lock().is_ok();
        let inner = self.lock();
        free && !inner.dirty.is_uploading() && plan::at_flush(&inner.dirty.runs()).chunks.is_empty()
    }

    /// Flushes in a background task. An error is reported by the next write or flush.
    pub(super) fn flush_in_background(self: &Arc<Self>) {
        self.flush_with_guard(None);
    }

    /// Like `flush_in_background`. `closed` is the guard of a file whose close has returned already. It is held until
    /// the flush ends, or while the file is [kept](super::kept).
    pub(super) fn flush_with_guard(self: &Arc<Self>, mut closed: Option<Uploading>) {
        let state = self.clone();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                // Hold the lock until the error is recorded, so that a later truncation to zero does not inherit it.
                let _alone = state.commit.lock().await;
                if state.is_dirty()
                    && let Err(error) = state.flush_locked(plan::at_flush).await
                {
                    tracing::warn!(volume = %state.volume.id, ino = %state.ino, %error, "background flush failed");
                    // Data that is still dirty is retried. It counts as lost only when the last handle is dropped.
                    if !state.is_dirty() {
                        state.shared.record_write_back_error(state.volume.id, state.ino, &error);
                    }

                    if !error.reason().needs_new_credential() {
                        state.stop_keeping();
                    } else if let Some(uploading) = closed.take() {
                        state.keep(Some(uploading));
                    }
                    state.change(|inner| inner.fail(error));
                }
                drop(closed);
            });
        }
    }

    /// Flushes before another client may write to the file. No buffered write may be committed later, over that
    /// client's data, so rejected writes are discarded and the next sync or close reports the loss. Returns `false` if
    /// the outcome is unknown, or the writes wait for a new credential; the other client must then keep waiting.
    pub(crate) fn hand_over(self: &Arc<Self>) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            if self.lock().is_clean() && self.commit.try_lock().is_ok() {
                return true;
            }

            let state = self.clone();
            let flushed = run_to_completion(async move {
                let _alone = state.commit.lock().await;
                if state.lock().is_clean() {
                    return Ok(());
                }

                let mut flushed = state.flush_locked(plan::at_flush).await;
                if let Err(error) = &flushed
                    && is_attr_change_denied(error)
                {
                    // The piggybacked attribute change was denied. Retry the data without it.
                    state.shared.record_write_back_error(state.volume.id, state.ino, error);
                    state.change(|inner| inner.fail(error.clone()));
                    flushed = state.flush_locked(plan::at_flush).await;
                }

                if let Err(error) = &flushed
                    && error.refusal().is_some()
                    && !error.reason().needs_new_credential()
                {
                    state.change(|inner| {
                        if !inner.is_clean() {
                            inner.lose(error.clone())
                        }
                    });
                }
                flushed
            });

            let Err(error) = flushed.await else { return true };
            if error.reason().needs_new_credential() {
                return false;
            }

            tracing::warn!(volume = %self.volume.id, ino = %self.ino, %error, "flush before a lock handover failed");
            self.shared.record_write_back_error(self.volume.id, self.ino, &error);
            error.refusal().is_some()
        })
    }

    /// Starts a background flush if data has been dirty for `flush_after`, so that other clients can follow a busy
    /// writer.
    pub(crate) fn flush_if_idle(self: &Arc<Self>) {
        let after = self.shared.options.flush_after;
        let due = {
            let inner = self.lock();
            let since = |at: Option<Instant>| at.map(|at| at.elapsed()).unwrap_or_default();
            !inner.is_clean() && (since(inner.last_write) >= after || since(inner.dirty_since) >= after)
        };
        if due {
            self.flush_if_possible();
        }
    }

    /// Starts a background flush of any dirty data, unless a commit is in progress or a new credential is needed.
    pub(crate) fn flush_if_possible(self: &Arc<Self>) {
        if self.is_dirty() && !self.shared.awaits_credential(&self.session) && self.commit.try_lock().is_ok() {
            self.flush_in_background();
        }
    }

    /// `flush`, for callers outside this module.
    pub(crate) async fn settle(self: &Arc<Self>) -> Result<()> {
        self.flush().await
    }

    /// Flushes. The caller must hold the commit lock.
    fn flush_locked(self: &Arc<Self>, planning: Planner) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if let Err(error) = self.session.check() {
                if self.is_dirty() {
                    self.change(|inner| inner.lose(error.clone()));
                    return Err(error);
                }
                return Ok(());
            }
            self.check_kept().await?;

            // Freeze the buffer. New writes go into a fresh one for the next flush, so that a concurrent overwrite
            // cannot remove data from this commit.
            let uploads = self.change(|inner| {
                let plan = planning(&inner.dirty.runs());
                let uploads: Vec<_> = plan.chunks.iter().map(|spans| inner.dirty.upload(spans)).collect();
                inner.dirty.seal(&plan.inline);
                inner.committing = inner.dirty.take();
                // The next write restarts the timer.
                inner.dirty_since = None;
                uploads
            });
            self.start(uploads);

            loop {
                let changed = self.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                if !self.lock().committing.is_uploading() {
                    break;
                }
                changed.await;
            }

            let (extents, pending, writer) = self.change(|inner| {
                if !inner.committing.is_ready() {
                    let left = std::mem::take(&mut inner.committing);
                    inner.dirty.restore(left);
                    return Err(inner.errors.last.clone().unwrap_or(Error::Closed));
                }
                inner.committing_pending = std::mem::take(&mut inner.pending);
                Ok((inner.committing.extents(), inner.committing_pending.clone(), inner.writer.clone()))
            })?;

            let result = self.commit_all(&writer, extents, pending).await;
            self.change(|inner| match &result {
                Ok(()) => {
                    let made = std::mem::take(&mut inner.committing_pending);
                    // The commit also carried the timestamps of concurrent writes. Keep them for the data that is still
                    // dirty.
                    if !inner.dirty.is_empty() && inner.pending.mtime.is_none() {
                        inner.pending.mtime = made.mtime;
                        inner.pending.ctime = inner.pending.ctime.max(made.ctime);
                        inner.pending.set.mtime = inner.pending.set.mtime.or(made.set.mtime);
                    }
                }
                Err(error) if is_permanent(error) => inner.lose(error.clone()),
                Err(error) => {
                    if is_attr_change_denied(error) {
                        // Drop the piggybacked attribute change, so that its denial does not block the data.
                        inner.committing_pending.set = SetAttr::default();
                        inner.committing_pending.ctime = None;
                    }

                    let left = std::mem::take(&mut inner.committing);
                    inner.dirty.restore(left);
                    let newer = std::mem::take(&mut inner.pending);
                    inner.pending = std::mem::take(&mut inner.committing_pending);
                    inner.pending.absorb(newer);
                }
            });

            if result.is_ok() {
                self.stop_keeping();
            }
            result
        })
    }

    /// Commits the extents in as few requests as possible. Each successful one removes its extents from `committing`.
    async fn commit_all(&self, writer: &Cred, extents: Vec<Extent>, pending: Pending) -> Result<()> {
        let parts = plan::commits(extents);
        let last = parts.len() - 1;
        let ctime = self.change_time(writer, &pending);

        for (at, extents) in parts.into_iter().enumerate() {
            let end = extents.iter().map(|extent| extent.offset + u64::from(extent.len)).max().unwrap_or(0);
            let set = if at == last { pending.set.clone() } else { SetAttr::default() };
            let commit = Commit {
                ino: self.ino,
                extents: extents.clone(),
                size_at_least: end,
                mtime: pending.mtime,
                set: SetAttr { ctime: set.ctime.or(ctime), ..set },
                clear_suid: pending.clear_suid,
            };

            let asked = Instant::now();
            match self.apply(writer, &Op::Commit(commit)).await? {
                Outcome::Attr(attr) => self.change(|inner| committed(inner, asked, attr, extents)),
                _ => return Err(Error::unexpected("a commit")),
            }
        }
        Ok(())
    }

    /// The ctime for a commit. If no other client can have seen the file without these writes, it is the ctime that
    /// this client already reports, so that a reader such as `tar` does not see the file change. Otherwise it is
    /// `None`, meaning the commit time, because other clients use ctime to detect changes.
    fn change_time(&self, writer: &Cred, pending: &Pending) -> Option<SetTime> {
        if !self.shared.is_new_under_lease(self.volume.id, self.ino) {
            return None;
        }
        let inner = self.lock();
        let attr = inner.attr.as_ref().filter(|attr| access::owns(writer, attr.uid))?;
        pending.ctime.map(|ctime| SetTime::To(ctime.max(attr.ctime)))
    }

    /// Sets the size, ordered after all earlier writes.
    pub(crate) fn truncate<'a>(
        self: &'a Arc<Self>,
        cred: &'a Cred,
        size: u64,
        set: SetAttr,
        opened: bool,
    ) -> BoxFuture<'a, Result<Attr>> {
        Box::pin(async move {
            let state = self.clone();
            let cred = cred.clone();
            run_to_completion(async move {
                let _alone = state.commit.lock().await;
                state.session.check()?;
                state.shared.require_credential(&state.session).await?;

                let (cut, losses) = state.change(|inner| (inner.dirty.cut(size), inner.errors.losses));
                // If the truncation fails, restore the buffered data beyond `size`.
                let put_back = |cut| {
                    state.change(|inner| {
                        if inner.errors.losses == losses {
                            inner.dirty.restore(cut);
                        }
                    });
                };

                if (size > 0 || !opened && state.has_pending_permissions())
                    && let Err(error) = state.flush_locked(plan::at_flush).await
                {
                    put_back(cut);
                    return Err(error);
                }

                // If no dirty data remains, send the pending attribute changes with the truncation.
                let pending = state.change(|inner| match inner.dirty.is_empty() {
                    true => std::mem::take(&mut inner.pending),
                    false => Pending::default(),
                });
                let set = merge_setattr(SetAttr { mtime: None, ..pending.set.clone() }, set);
                let op = Op::Truncate { ino: state.ino, size, set, opened };
                let asked = Instant::now();
                let applied = state.apply(&cred, &op).await;

                if size == 0 && applied.is_ok() {
                    // Any data lost earlier would have been truncated anyway.
                    state.shared.take_write_back_error(state.volume.id, state.ino);
                    state.change(|inner| inner.errors.last = None);
                }

                match applied {
                    Ok(Outcome::Attr(attr)) => Ok(state.change(|inner| {
                        let known = inner.attr.as_ref().map_or(0, |known| known.version);
                        if attr.version > known + 1 {
                            inner.sole_writer_since = attr.version;
                        }

                        match attr.version {
                            version if version < known => inner.map.invalidate(),
                            _ if size == 0 => inner.map = Map::empty(),
                            version if version == known + 1 => inner.map.cut(size),
                            _ => inner.map.invalidate(),
                        }

                        inner.checked = Some(asked);
                        newest(inner, attr.clone());
                        inner.with_uncommitted(attr)
                    })),
                    Ok(_) => Err(Error::unexpected("truncate")),
                    Err(error) => {
                        state.change(|inner| {
                            let newer = std::mem::replace(&mut inner.pending, pending);
                            inner.pending.absorb(newer);
                        });
                        put_back(cut);
                        Err(error)
                    }
                }
            })
            .await
        })
    }

    /// Sets attributes. A change that is certain to be permitted is piggybacked on the next commit. Any other is sent
    /// immediately, after earlier writes, and so is a change of mode or owner on a file with committed data.
    pub(crate) fn setattr<'a>(self: &'a Arc<Self>, cred: &'a Cred, mut set: SetAttr) -> BoxFuture<'a, Result<Attr>> {
        Box::pin(async move {
            let spoken = self.shared.speak(cred)?;
            let cred = &*spoken;
            let now = self.shared.write_time(self.volume.id, self.ino);
            let may_defer = self.shared.may_defer(&self.session);

            let rode = self.change(|inner| {
                let (owner, size) = inner.attr.as_ref().map(|attr| (attr.uid, attr.size))?;
                let granted = cred.uid == 0 || cred.uid == owner && set.uid.is_none() && set.gid.is_none();
                let urgent = size > 0 && changes_permissions(&set);
                let commits = !inner.dirty.is_empty() || inner.committing.is_uploading();
                if !may_defer || !commits || inner.writer.uid != cred.uid || !granted || urgent || inner.attrs_stale {
                    return None;
                }

                for time in [&mut set.atime, &mut set.mtime, &mut set.ctime] {
                    if *time == Some(SetTime::Now) {
                        *time = Some(SetTime::To(now));
                    }
                }

                let older = std::mem::take(&mut inner.pending.set);
                inner.pending.set = merge_setattr(older, set.clone());
                inner.pending.ctime = inner.pending.ctime.max(Some(now));
                inner.attr.clone().map(|attr| inner.with_uncommitted(attr))
            });
            if let Some(attr) = rode {
                return Ok(attr);
            }

            let state = self.clone();
            let cred = cred.clone();
            run_to_completion(async move {
                let _alone = state.commit.lock().await;
                if state.is_dirty() {
                    state.flush_locked(plan::at_flush).await?;
                }
                match state.apply(&cred, &Op::Setattr { ino: state.ino, set }).await? {
                    Outcome::Attr(attr) => Ok(state.observe(attr)),
                    _ => Err(Error::unexpected("setattr")),
                }
            })
            .await
        })
    }

    async fn apply(&self, cred: &Cred, op: &Op) -> Result<Outcome> {
        self.session.check()?;
        let target = self.lock().target;
        self.shared.apply_in(&self.session, cred, target, op).await.map_err(Error::from)
    }
}

/// Runs `work` to completion even if the returned future is dropped. It is polled inline first: under a write lease it
/// usually finishes without waiting, and spawning a task would cost two thread wakeups.
async fn run_to_completion<T: Send + 'static>(work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
    let mut work = Box::pin(work);
    if let Some(done) = work.as_mut().now_or_never() {
        return done;
    }
    match tokio::spawn(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => Err(Error::Closed),
    }
}

/// Whether the error is permanent, so that retrying the commit cannot help.
pub(super) fn is_permanent(error: &Error) -> bool {
    if error.reason() == Reason::Replaced {
        return true;
    }

    matches!(
        error.refusal(),
        Some(
            Refusal::NoInode { .. }
                | Refusal::SessionEnded { .. }
                | Refusal::NoSession { .. }
                | Refusal::ChunkNotYours { .. }
                | Refusal::Sealed
        )
    )
}

/// Whether the piggybacked attribute change was denied. The data itself needs no permission beyond the check at open.
fn is_attr_change_denied(error: &Error) -> bool {
    matches!(error.refusal(), Some(Refusal::Denied | Refusal::NotPermitted | Refusal::Invalid { .. }))
}

/// Applies the reply to a commit: overlays its extents on the cached map, which is invalidated first if another client
/// changed the file in between.
fn committed(inner: &mut Inner, asked: Instant, attr: Attr, extents: Vec<Extent>) {
    for extent in &extents {
        inner.committing.drop_span(Span { start: extent.offset, end: extent.offset + u64::from(extent.len) });
    }

    let known = inner.attr.as_ref().map_or(0, |known| known.version);
    // If this version or a newer one is already cached, the cache includes this commit.
    if attr.version > known {
        // A commit without data does not bump the version, so a higher version means another client wrote.
        if attr.version != known + 1 || extents.is_empty() {
            inner.map.invalidate();
            inner.sole_writer_since = attr.version;
        }
        extents.into_iter().for_each(|extent| inner.map.overlay(extent));
        inner.checked = inner.checked.max(Some(asked));
    }

    newest(inner, attr);
}

/// Caches `attr` unless a newer version is already cached.
fn newest(inner: &mut Inner, attr: Attr) {
    if inner.attr.as_ref().is_none_or(|known| attr.version >= known.version) {
        inner.learn(attr);
    }
}
