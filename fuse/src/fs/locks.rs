//! Advisory locks, which apply across all mounts of the cluster. The mount tracks the handles through which they were
//! acquired, because the kernel does not always report that their owner has closed the file.

use std::time::Duration;

use weft_client::{File, Lock, LockKind, Span};

use super::{FsResult, State};
use crate::handles::OpenFile;
use crate::request::{Errno, FileLock, HandleId, Interrupted, NodeId};

/// The delay before a conflicting non-blocking `flock` is retried once. The kernel reports the last close
/// asynchronously, so the conflicting lock may be about to be released.
const FLOCK_RETRY_DELAY: Duration = Duration::from_millis(10);
const ALL: Span = Span { start: 0, end: u64::MAX };

impl State {
    pub(super) async fn test_lock(&self, handle: HandleId, wanted: FileLock) -> FsResult<Option<FileLock>> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        let Some(lock) = wanted_lock(&wanted) else { return Ok(None) };
        self.claim_shm(open.node, &open.file).await?;
        Ok(open.file.conflicting_lock(lock).await?.map(|(found, own)| FileLock {
            flock: wanted.flock,
            owner: found.owner,
            first: found.span.start,
            // The kernel represents "to the end of the file" as `i64::MAX`.
            last: (found.span.end - 1).min(i64::MAX as u64),
            write: Some(found.write),
            // A pid from another machine is meaningless here.
            pid: if own { found.pid } else { 0 },
        }))
    }

    pub(super) async fn set_lock(
        &self,
        node: NodeId,
        handle: HandleId,
        wanted: FileLock,
        wait: bool,
        interrupted: Interrupted,
    ) -> FsResult<()> {
        let open = self.handles.file(handle).ok_or(Errno(libc::EBADF))?;
        let lock = wanted_lock(&wanted);
        let signal = async {
            match wait && lock.is_some() {
                true => interrupted.wait().await,
                false => interrupted.wait_until_freed().await,
            }
        };
        let Some(lock) = lock else {
            let (kind, span) = kind_and_span(&wanted);
            return tokio::select! {
                biased;
                gone = open.file.unlock(kind, wanted.owner, span) => Ok(gone?),
                // The lock is already released locally, and the cluster will be told.
                () = signal => Ok(()),
            };
        };
        if lock.kind == LockKind::Range {
            self.claim_shm(node, &open.file).await?;
            open.lockers.lock().insert(lock.owner);
        }
        let asked = tokio::select! {
            biased;
            taken = take(&open.file, lock, wait) => taken?,
            () = signal => return Err(Errno(libc::EINTR)),
        };
        if asked {
            self.revalidate_after_lock(node, &open).await;
        }
        Ok(())
    }

    /// Invalidates the kernel's cache of a newly locked file, if a previous holder changed the file.
    async fn revalidate_after_lock(&self, node: NodeId, open: &OpenFile) {
        let version = match open.file.attr().await {
            Ok(attr) => attr.version,
            Err(error) => {
                // The lock was acquired; a later read will report the error.
                tracing::debug!(node = node.0, %error, "could not revalidate a locked file");
                return self.invalidator.drop_pages(node).await;
            }
        };
        self.claim_own_changes(node);
        let known = self.inodes.cache_validity(node, version);
        if !known.pages {
            self.invalidator.drop_pages(node).await;
        } else if !known.attributes {
            self.invalidator.drop_attributes(node).await;
        }
        self.inodes.cached(node, version);
    }

    /// Releases all locks of an owner that has closed the file.
    pub(super) async fn release_locks(&self, file: &File, kind: LockKind, owner: u64) {
        if file.holds_locks(kind, owner)
            && let Err(error) = file.unlock(kind, owner, ALL).await
        {
            tracing::debug!(ino = %file.ino(), %error, "could not release locks on close");
        }
    }
}

async fn take(file: &File, lock: Lock, wait: bool) -> weft_client::Result<bool> {
    match file.lock(lock, wait).await {
        Err(error) if !wait && lock.kind == LockKind::Whole && error.errno() == libc::EAGAIN => {
            tokio::time::sleep(FLOCK_RETRY_DELAY).await;
            file.lock(lock, wait).await
        }
        taken => taken,
    }
}

fn kind_and_span(lock: &FileLock) -> (LockKind, Span) {
    match lock.flock {
        true => (LockKind::Whole, ALL),
        false => (LockKind::Range, Span { start: lock.first, end: lock.last.max(lock.first).saturating_add(1) }),
    }
}

/// Returns `None` for an unlock request.
fn wanted_lock(wanted: &FileLock) -> Option<Lock> {
    let (kind, span) = kind_and_span(wanted);
    let FileLock { owner, pid, .. } = *wanted;
    wanted.write.map(|write| Lock { kind, owner, span, write, pid })
}
